package annulus.internal;

import annulus.AnnulusException;
import annulus.NotStartedException;
import annulus.RefusedException;
import annulus.Status;

/** Why an attempt failed: an error reply, or with the code -1 a reason that the driver has observed. */
record Failure(int code, int retryAfterMs, long detail, String message) {
    static Failure decode(int code, Reader body) {
        int retryAfterMs = body.u31();
        body.skip(3);
        body.reserved(1);
        return new Failure(code, retryAfterMs, body.i64(), body.text(Math.min(body.remaining(), 1024)));
    }

    static Failure local(String message) {
        return new Failure(-1, 0, 0, message);
    }

    Status status() {
        return Status.of(code);
    }

    long retryAfter() {
        return retryAfterMs * Loop.MS;
    }

    boolean isRefusal() {
        return code >= 0 && code < 96;
    }

    boolean isOutcomeUnknown() {
        return code < 0 || code >= 128;
    }

    Failure prefixed(String prefix) {
        return new Failure(code, retryAfterMs, detail, prefix + ": " + message);
    }

    Failure suffixed(String suffix) {
        return new Failure(code, retryAfterMs, detail, message + "; " + suffix);
    }

    String describe() {
        return code < 0 ? message : message + " (" + (status() == Status.OTHER ? "status " + code : status()) + ")";
    }

    /** Returns the error of a call that has written nothing. */
    AnnulusException toException() {
        return isRefusal() ? new RefusedException(code, describe()) : new NotStartedException(status(), describe());
    }
}
