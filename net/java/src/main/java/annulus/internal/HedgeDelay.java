package annulus.internal;

/** Derives the hedge delay of one class of requests from their recent latency. */
final class HedgeDelay {
    static final long MIN = 2 * Loop.MS;

    private static final long INITIAL = 20 * Loop.MS;
    private static final int INVERSE_GAIN = 32;

    /** Negative before the first sample. */
    private long mean = -1;
    private long deviation;

    long get() {
        return mean < 0 ? INITIAL : Math.max(MIN, 2 * mean + 4 * deviation);
    }

    void add(long latency) {
        long sample = Math.min(latency, 2 * get());
        if (mean < 0) {
            mean = sample;
        } else {
            deviation += (Math.abs(sample - mean) - deviation) / INVERSE_GAIN;
            mean += (sample - mean) / INVERSE_GAIN;
        }
    }
}
