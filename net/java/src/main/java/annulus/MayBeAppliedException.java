package annulus;

/**
 * The write is applied once or not at all, possibly later. Repeat it only if applying it twice is harmless. With
 * {@link Client.Builder#repeatWrites}, the client may already have repeated an {@code lww} write.
 */
public final class MayBeAppliedException extends AnnulusException {
    private static final long serialVersionUID = 1;

    /** Creates the exception. */
    public MayBeAppliedException(Status status, String message) {
        super(status, message);
    }
}
