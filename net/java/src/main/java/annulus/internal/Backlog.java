package annulus.internal;

/**
 * The waiting attempts of a share, and the order in which they are sent (rule 60).
 *
 * <p>Under overload, the oldest attempt has no time left for its reply, so strict order would fail every call. A
 * backlog therefore passes over attempts with less time than a margin. Only a request that was sent too late raises the
 * margin above zero, so calls that would all succeed in order stay in order. Attempts that expire unsent do not raise
 * it: passing over them would then sustain itself.
 */
final class Backlog {
    private static final long LATENCY_SAMPLES = 16;
    /** The margin falls to about a third in this many round trips. Finding it too low costs one of them. */
    private static final long MARGIN_ROUND_TRIPS = 64;

    Attempt oldest;

    /** The oldest attempt that was not passed over, or null. */
    private Attempt first;
    private Attempt newest;
    /** A moving mean of the answered requests. */
    private long latency;
    private long margin;

    void add(Attempt attempt) {
        attempt.older = newest;
        if (newest == null) {
            oldest = attempt;
            margin = 0;
        } else {
            newest.newer = attempt;
        }
        newest = attempt;
        first = first == null ? attempt : first;
    }

    void remove(Attempt attempt) {
        first = first == attempt ? attempt.newer : first;
        if (attempt.older == null) {
            oldest = attempt.newer;
        } else {
            attempt.older.newer = attempt.newer;
        }
        if (attempt.newer == null) {
            newest = attempt.older;
        } else {
            attempt.newer.older = attempt.older;
        }
        attempt.older = null;
        attempt.newer = null;
    }

    /** Returns the oldest attempt that has the margin or half of its time left, or else the newest, or null. */
    Attempt next(long now) {
        while (first != null && first.call.deadline - now < Math.min(margin, now - first.routedAt)) {
            first = first.newer;
        }
        return first == null ? newest : first;
    }

    /** Adjusts the margin to the reply to one of the outstanding requests. */
    void onReply(Request request, Object[] outcomes, int outstanding, long now) {
        long deadline = request.first.call.deadline;
        boolean hasFailed = now >= deadline;
        for (Object outcome : outcomes) {
            hasFailed |= outcome instanceof Failure failure && !failure.isRefusal();
        }
        if (hasFailed) {
            onFailure(request.sentAt - request.first.routedAt, deadline - request.sentAt);
        } else {
            latency += (now - request.sentAt - latency) / LATENCY_SAMPLES;
            margin -= margin / (MARGIN_ROUND_TRIPS * outstanding);
        }
    }

    /** Raises the margin, unless the request was sent with ample time left. */
    private void onFailure(long waited, long left) {
        if (left < waited && left <= Math.max(2 * Math.max(margin, latency), waited / 8)) {
            margin = Math.max(margin, Math.min(2 * Math.max(left, latency), (waited + left) / 2));
        }
    }
}
