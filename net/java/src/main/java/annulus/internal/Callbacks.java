package annulus.internal;

import java.util.Arrays;

/**
 * The completions of futures. Completing a future runs the application's code, which may block. With a single limit of
 * threads, blocked callbacks would keep the calls that they wait for from completing, so there are several pools.
 */
final class Callbacks {
    private final Workers[] pools;

    enum Pool {
        /** The callbacks for which no other callback is known to wait. */
        OUTER(128),
        /** The calls of a callback that is still running, and so on. */
        NESTED(32), NESTED_TWICE(16), INNERMOST(16),
        /** The steps of blocking calls. */
        BLOCKING(8),
        /** The driver's own work, such as the renewal of locks. */
        BACKGROUND(16);

        private final int threadsMax;

        Pool(int threadsMax) {
            this.threadsMax = threadsMax;
        }

        /** Returns the pool for the calls that a callback in this one may wait for. */
        Pool inner() {
            if (this == OUTER || this == BACKGROUND) {
                return NESTED;
            }
            return this == BLOCKING ? BLOCKING : this == NESTED ? NESTED_TWICE : INNERMOST;
        }
    }

    Callbacks(Threads threads) {
        pools = Arrays.stream(Pool.values()).map(pool -> new Workers(threads, pool.threadsMax)).toArray(Workers[]::new);
    }

    void add(Runnable completion) {
        add(completion, null);
    }

    /** The {@code origin} has started the call, or is null. */
    void add(Runnable completion, Scope origin) {
        Pool pool = Scope.poolFor(origin);
        pools[pool.ordinal()].queue.add(() -> Scope.callBack(pool.inner(), origin, completion));
    }

    boolean isEmpty() {
        for (Workers pool : pools) {
            if (!pool.queue.isEmpty()) {
                return false;
            }
        }
        return true;
    }

    /** Returns whether a thread is running callbacks, and so may be blocked in one. */
    boolean isBusy() {
        for (Workers pool : pools) {
            if (pool.isBusy()) {
                return true;
            }
        }
        return false;
    }

    /** Runs the queues on the calling thread, beginning with those that are least likely to block. */
    void runHere() {
        for (int i = pools.length - 1; i >= 0; i--) {
            pools[i].runHere();
        }
    }

    void runElsewhere() {
        for (Workers pool : pools) {
            pool.runElsewhere();
        }
    }
}
