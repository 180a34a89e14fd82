package annulus.internal;

/**
 * Derives the hedge delay of one class of requests from their recent latency (rule 45). The delay is at least a floor,
 * which begins high because one sample says little. A needless hedge raises the floor again, until later calls or a
 * useful hedge have made up for it.
 */
final class HedgeDelay {
    static final long MIN = 2 * Loop.MS;
    static final long TRANSFER_PER_BYTE = 50;

    /** The mean and the deviation are those of about this many samples. */
    private static final int SAMPLES_MAX = 32;
    /** A needless hedge is made up for by this many calls, and by this multiple of its bytes. */
    private static final int DEBT_FACTOR = 100;

    private int sampleCount;
    private long mean;
    private long deviation;
    private long floor;
    private long debtCalls;
    private long debtBytes;

    HedgeDelay(long first) {
        floor = first;
    }

    long get() {
        return Math.max(Math.max(MIN, floor), 2 * mean + 4 * deviation);
    }

    /** Records an answered attempt. The bytes are those of its request and its reply. */
    void add(long latency, long bytes, boolean isUsefulHedge) {
        long sample = Math.min(latency, 2 * get());
        sampleCount = Math.min(sampleCount + 1, SAMPLES_MAX);
        if (sampleCount > 1) {
            deviation += (Math.abs(sample - mean) - deviation) / sampleCount;
        }
        mean += (sample - mean) / sampleCount;
        int weight = isUsefulHedge ? DEBT_FACTOR : 1;
        debtCalls = Math.max(0, debtCalls - weight);
        debtBytes = Math.max(0, debtBytes - weight * bytes);
        if (debtCalls == 0 && debtBytes == 0) {
            floor /= 2;
        }
    }

    /** Records that the given delay was too short for an attempt, and has caused a needless hedge. */
    void onNeedlessHedge(long delay, long latency, long bytes) {
        // The size of a reply is not known beforehand, so the delay of its whole class must cover it.
        floor = Math.max(floor, Math.min(2 * delay + bytes * TRANSFER_PER_BYTE, 2 * latency));
        debtCalls += DEBT_FACTOR;
        debtBytes += DEBT_FACTOR * bytes;
    }
}
