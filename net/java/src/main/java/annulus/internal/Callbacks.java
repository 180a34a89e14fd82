package annulus.internal;

import java.util.Arrays;

/**
 * The completions of futures. Completing a future runs the application's code, which may block. With a single limit of
 * threads, blocked callbacks would keep the calls that they wait for from completing, so there are several pools.
 */
final class Callbacks {
    private final CallbackPool[] pools;

    enum Pool {
        /** The callbacks for which no other callback is known to wait. */
        OUTER(128),
        /** The calls of a callback that is still running, and so on. */
        NESTED(32), NESTED_TWICE(16), INNERMOST(16),
        /** The steps of blocking calls. */
        BLOCKING(8),
        /** The driver's own work, such as the renewal of locks. */
        BACKGROUND(16);

        private final int callbacksMax;

        Pool(int callbacksMax) {
            this.callbacksMax = callbacksMax;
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
        pools = Arrays.stream(Pool.values()).map(pool -> new CallbackPool(threads, pool.callbacksMax, pool.inner()))
                .toArray(CallbackPool[]::new);
    }

    void allowGrowth(boolean isAllowed) {
        for (CallbackPool pool : pools) {
            pool.growth.isAllowed = isAllowed;
        }
    }

    void add(Runnable completion) {
        add(completion, null);
    }

    /** The {@code origin} has started the call, or is null. */
    void add(Runnable completion, Scope origin) {
        pools[Scope.poolFor(origin).ordinal()].add(completion, origin);
    }

    boolean isEmpty() {
        for (CallbackPool pool : pools) {
            if (!pool.workers.queue.isEmpty()) {
                return false;
            }
        }
        return true;
    }

    /** Returns whether a thread is running callbacks, and so may be blocked in one. */
    boolean isBusy() {
        for (CallbackPool pool : pools) {
            if (pool.workers.isBusy()) {
                return true;
            }
        }
        return false;
    }

    /** Runs the queues on the calling thread, beginning with those that are least likely to block. */
    void runHere() {
        for (int i = pools.length - 1; i >= 0; i--) {
            pools[i].workers.runHere();
        }
    }

    void runElsewhere() {
        for (CallbackPool pool : pools) {
            pool.workers.runElsewhere();
        }
    }
}
