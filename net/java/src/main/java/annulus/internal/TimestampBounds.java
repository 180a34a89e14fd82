package annulus.internal;

/**
 * Chooses the floor and the cap of each attempt of an lww write. An attempt is stamped above the client's earlier
 * writes and above all that its call's earlier attempts can receive, so a late attempt replaces no later write.
 */
final class TimestampBounds {
    private static final long LAPSE = 2 * Loop.SECOND;
    /** A cap can become a floor, and nodes refuse a floor that is far ahead of their clocks. */
    private static final long LEAD_MAX = 100 * Loop.MS;
    private static final long NO_CAP = -1;

    boolean repeatsWrites;

    private final Engine engine;
    private final Loop loop;
    private long floor;
    private long floorLapsesAt;
    private long floorNeededUntil;
    private int strandedRequests;

    TimestampBounds(Engine engine) {
        this.engine = engine;
        loop = engine.loop;
    }

    /** Converts nanoseconds to the unit of timestamps. */
    static long ticks(long nanoseconds) {
        return nanoseconds / 1000 << 12;
    }

    boolean areNeeded(Attempt attempt) {
        return attempt.connection.hasHedging && attempt.call.binding.isLww()
                && (repeatsWrites || attempt.isDetour || strandedRequests > 0 || loop.now < floorNeededUntil);
    }

    /** Fills in the bounds directly before the write is sent. */
    void write(Attempt attempt) {
        Call<?> call = attempt.call;
        long above = Math.max(floor(), call.latest == null ? 0 : call.latest.cap);
        if (call.isCapped()
                || repeatsWrites && call.condition() == Call.Condition.NONE && engine.router.hasSeveralReplicas(call)) {
            long estimate = attempt.connection.timestampOffset + ticks(loop.now);
            long cap = Math.max(above, estimate) + ticks(attempt.delay);
            if (call.latest != null || call.pastCaps == 0) {
                cap = Math.min(cap, estimate + ticks(LEAD_MAX));
            }
            attempt.cap = Math.max(cap, above + ticks(HedgeDelay.MIN));
        }
        Wire.setBounds(call.body, above, attempt.cap == 0 ? NO_CAP : attempt.cap);
    }

    /** Updates the estimate of a shard's timestamp from a reply. A late reply gives only a lower bound. */
    void onReported(Attempt attempt, long timestamp) {
        Connection connection = attempt.connection;
        long sentAt = attempt.request.sentAt;
        connection.timestampOffset = loop.now - sentAt <= attempt.delay ? timestamp - ticks(sentAt)
                : Math.max(connection.timestampOffset, timestamp - ticks(loop.now));
    }

    void raiseFloor(long timestamp) {
        if (timestamp > floor()) {
            floor = timestamp;
            floorLapsesAt = loop.now + LAPSE;
        }
    }

    /** Notes that writes can reach other replicas than usual until the given time. */
    void onRerouting(long until) {
        floorNeededUntil = Math.max(floorNeededUntil, until + LAPSE);
    }

    void onStranded() {
        strandedRequests++;
    }

    void onStrandedEnd(long slowUntil) {
        strandedRequests--;
        onRerouting(slowUntil);
    }

    private long floor() {
        return loop.now < floorLapsesAt ? floor : 0;
    }
}
