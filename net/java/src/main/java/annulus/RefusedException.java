package annulus;

/** Nothing was written, and the same call would be refused again. */
public final class RefusedException extends AnnulusException {
    /** The {@link #code} of {@link Namespace#add} on a value that is not a decimal integer. */
    public static final int NOT_INTEGER = 80;
    /** The {@link #code} of {@link Namespace#add} if the sum exceeds a {@code long}. */
    public static final int OVERFLOW = 81;

    private static final long serialVersionUID = 1;

    private final int code;

    /** Creates the exception. */
    public RefusedException(Status status, String message) {
        super(status, message);
        code = status == null ? Status.NONE.code() : status.code();
    }

    /** Creates the exception for a status number of the protocol. */
    public RefusedException(int code, String message) {
        super(Status.of(code), message);
        this.code = code;
    }

    /** Returns the number of the status, also if {@link #status} is {@link Status#OTHER}. */
    public int code() {
        return code;
    }
}
