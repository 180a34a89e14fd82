package annulus.internal;

import java.util.concurrent.locks.LockSupport;

/**
 * Raises the limit of a {@link CallbackPool} while callbacks wait and none returns, because the running ones may be
 * waiting for the others. Lowers it again when the threads are no longer used.
 *
 * <p>A blocked callback never gives its thread back, so the pool grows only if the process could start further threads
 * afterwards. Those remain for the event loop, and for the calls that the callbacks make.
 */
final class PoolGrowth {
    private static final long TICK = 20 * Loop.MS;
    /** Counting ticks, a pause of the whole process does not look like a stall. */
    private static final int STALL_TICKS = 25;
    private static final int RESERVED_THREADS = 64;
    /** Each attempt briefly takes all threads that the process has left, and makes the JVM log a warning. */
    private static final long PAUSE_AFTER_FAILURE = 30 * Loop.SECOND;

    volatile boolean isAllowed = true;

    private final CallbackPool pool;
    private final Threads threads;
    private final int limitMin;
    /** Its only thread owns the fields below. */
    private final Workers watcher;
    private int limit;
    private long pausedUntil;

    PoolGrowth(CallbackPool pool, Threads threads, int limitMin) {
        this.pool = pool;
        this.threads = threads;
        this.limitMin = limitMin;
        watcher = new Workers(threads, 1);
        limit = limitMin;
    }

    /** Any thread calls this when it finds the pool full. */
    void watch() {
        if (isAllowed) {
            if (watcher.queue.isEmpty()) {
                watcher.queue.add(this::run);
            }
            watcher.runElsewhere();
        }
    }

    private void run() {
        int quietTicks = 0;
        while (pool.isFull() || pool.hasWaiting() || limit > limitMin) {
            long finished = pool.finishedCount();
            LockSupport.parkNanos(this, TICK);
            Thread.interrupted();
            quietTicks = pool.finishedCount() == finished ? Math.min(quietTicks + 1, STALL_TICKS) : 0;
            if (!pool.hasWaiting()) {
                shrink();
            } else if (quietTicks == STALL_TICKS && pool.workers.runningCount() >= limit) {
                grow();
                quietTicks = 0;
            } else {
                // A thread may have failed to start.
                pool.workers.runElsewhere();
            }
        }
    }

    /** At most doubles the limit. */
    private void grow() {
        if (Loop.time() >= pausedUntil) {
            int wanted = Math.min(limit, pool.countWaiting() + CallbackPool.SPARE_THREADS);
            int count = Math.max(0, threads.prepare(wanted + RESERVED_THREADS) - RESERVED_THREADS);
            if (count < wanted) {
                pausedUntil = Loop.time() + PAUSE_AFTER_FAILURE;
            }
            limit += count;
            pool.raiseLimit(count);
        }
    }

    private void shrink() {
        int needed = Math.max(limitMin, pool.workers.runningCount() + CallbackPool.SPARE_THREADS);
        while (limit > needed && pool.tryLowerLimit()) {
            limit--;
        }
    }
}
