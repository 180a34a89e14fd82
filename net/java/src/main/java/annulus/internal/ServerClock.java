package annulus.internal;

/** An estimate of a server's monotonic clock that is never ahead of that clock (rule 14). */
final class ServerClock {
    /** Clocks drift by at most one part in this many. */
    private static final long DRIFT = 5000;

    private boolean isKnown;
    private long estimateNs;
    private long reportedAt;

    /** {@code delayNsMax} bounds the age of the report. */
    void report(long clockNs, long delayNsMax, long now) {
        long lead = estimate(now) - clockNs;
        estimateNs = isKnown && lead > 0 && lead <= delayNsMax ? clockNs + lead : clockNs;
        reportedAt = now;
        isKnown = true;
    }

    /** Returns the time field of a request with an absolute deadline. */
    int encode(long now, long remainingNs) {
        if (!isKnown || (now - reportedAt) / DRIFT > remainingNs / 8) {
            return 0;
        }
        int time = (int) Long.divideUnsigned(estimate(now) + remainingNs, 100_000);
        return time == 0 ? -1 : time;
    }

    private long estimate(long now) {
        long elapsed = now - reportedAt;
        return estimateNs + elapsed - elapsed / DRIFT;
    }
}
