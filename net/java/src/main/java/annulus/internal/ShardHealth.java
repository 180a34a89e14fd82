package annulus.internal;

/** Whether a shard is slow. A stranded request, which is overdue and still unanswered, serves as the probe. */
final class ShardHealth {
    int strandedRequests;
    long slowUntil;
    long receivedAt;
    private long strandedSentAt = Long.MIN_VALUE;
    private long lateEndAt = Long.MIN_VALUE;

    boolean isSlow(long now) {
        return strandedRequests > 0 || now < slowUntil;
    }

    /** A shard that answers late requests is working off a queue, which hedges would only copy to another. */
    boolean isStalledSince(long time) {
        return strandedRequests > 0 && lateEndAt <= time;
    }

    /** Delays differ, so every request that was sent before a stranded one counts as late. */
    void onEnd(long sentAt, long delay, long now) {
        if (now - sentAt >= delay || sentAt <= strandedSentAt) {
            lateEndAt = now;
        }
    }

    void onStranded(long sentAt) {
        strandedRequests++;
        strandedSentAt = Math.max(strandedSentAt, sentAt);
    }

    void onStrandedEnd(long duration, long now) {
        strandedRequests--;
        slowUntil = Math.max(slowUntil, now + Math.min(8 * duration, 2 * Loop.SECOND));
    }
}
