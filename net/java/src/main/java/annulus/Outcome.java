package annulus;

import java.util.Optional;

/** The outcome of one operation of a {@link Batch}. */
public final class Outcome {
    private final Object result;

    Outcome(Object result) {
        this.result = result;
    }

    /** Returns the error, or nothing if the operation has succeeded. */
    public Optional<AnnulusException> error() {
        return result instanceof AnnulusException error ? Optional.of(error) : Optional.empty();
    }

    /** Returns the result of a read, or throws its error. */
    public Entry entry() {
        return as(Entry.class);
    }

    /** Returns the result of a put or delete, or throws its error. */
    public WriteResult written() {
        return as(WriteResult.class);
    }

    private <T> T as(Class<T> type) {
        if (result instanceof AnnulusException error) {
            throw error;
        }
        if (!type.isInstance(result)) {
            throw new IllegalStateException("use entry() for a read, and written() for a write");
        }
        return type.cast(result);
    }

    @Override
    public String toString() {
        return result.toString();
    }
}
