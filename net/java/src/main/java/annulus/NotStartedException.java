package annulus;

/** Nothing was written, and a later call may succeed. The driver has already retried. */
public final class NotStartedException extends AnnulusException {
    private static final long serialVersionUID = 1;

    /** Creates the exception. */
    public NotStartedException(Status status, String message) {
        super(status, message);
    }
}
