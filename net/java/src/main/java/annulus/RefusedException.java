package annulus;

/** Nothing was written, and the same call would be refused again. */
public final class RefusedException extends AnnulusException {
    private static final long serialVersionUID = 1;

    /** Creates the exception. */
    public RefusedException(Status status, String message) {
        super(status, message);
    }
}
