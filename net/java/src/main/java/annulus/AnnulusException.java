package annulus;

/** A failed call. The subclass states whether anything was written, across all attempts of the call. */
public abstract sealed class AnnulusException extends RuntimeException
        permits ConditionFailedException, MayBeAppliedException, NotStartedException, RefusedException {
    private static final long serialVersionUID = 1;

    private final Status status;
    private long deletedCount;

    AnnulusException(Status status, String message) {
        super(message);
        this.status = status;
    }

    /** Returns the status of the last attempt. */
    public Status status() {
        return status;
    }

    /** Returns whether the write may have been applied, or may still be. */
    public boolean mayBeApplied() {
        return this instanceof MayBeAppliedException;
    }

    /** Returns how many items {@link Namespace#deleteRange} had deleted before this error, or 0 for other calls. */
    public long deletedCount() {
        return deletedCount;
    }

    @Override
    public String getMessage() {
        return super.getMessage() + (deletedCount == 0 ? "" : "; " + deletedCount + " items were deleted before");
    }

    AnnulusException afterDeleting(long count) {
        deletedCount = count;
        return this;
    }
}
