package annulus.internal;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The growth of a pool in a process that can start few threads. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class PoolGrowthTest {
    private static final int THREADS_MAX = 100;
    private static final int CALLBACKS = 200;

    private static final class FewThreads extends Threads {
        final Semaphore free = new Semaphore(THREADS_MAX);
        final AtomicInteger failures = new AtomicInteger();

        @Override
        boolean tryExecute(Runnable task) {
            if (!free.tryAcquire()) {
                failures.incrementAndGet();
                return false;
            }
            execute(() -> {
                task.run();
                free.release();
            });
            return true;
        }
    }

    @Test
    void growthLeavesThreadsForOtherWorkAndEnds() throws InterruptedException {
        FewThreads threads = new FewThreads();
        CallbackPool pool = new CallbackPool(threads, 20, Callbacks.Pool.NESTED);
        Semaphore begun = new Semaphore(0);
        Semaphore release = new Semaphore(0);
        for (int i = 0; i < CALLBACKS; i++) {
            pool.add(() -> {
                begun.release();
                release.acquireUninterruptibly();
            }, null);
        }
        pool.growth.isAllowed = false;
        pool.workers.runElsewhere();
        int beforeGrowth = 20 + CallbackPool.SPARE_THREADS;
        begun.acquire(beforeGrowth);
        pool.growth.isAllowed = true;
        pool.growth.watch();
        // All threads but the watcher and the reserve.
        int running = THREADS_MAX - 1 - 64;
        begun.acquire(running - beforeGrowth);
        threads.free.acquire(64);
        assertTrue(threads.failures.get() > 0);
        assertEquals(running, pool.workers.runningCount());

        release.release(CALLBACKS);
        begun.acquire(CALLBACKS - running);
        // The watcher ends only after it has restored the limit.
        threads.free.acquire(THREADS_MAX - 64);
        threads.shutDown();
        threads.join(Long.MAX_VALUE);
    }
}
