package annulus.internal;

/** Whether a shard is slow. A stranded request, which is overdue and still unanswered, serves as the probe. */
final class ShardHealth {
    int strandedRequests;
    long slowUntil;
    long receivedAt;

    boolean isSlow(long now) {
        return strandedRequests > 0 || now < slowUntil;
    }

    void onStrandedEnd(long duration, long now) {
        strandedRequests--;
        slowUntil = Math.max(slowUntil, now + Math.min(8 * duration, 2 * Loop.SECOND));
    }
}
