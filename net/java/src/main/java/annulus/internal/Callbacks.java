package annulus.internal;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/** The completions of futures. Completing a future runs the application's code, which may block. */
final class Callbacks {
    private final Queue<Runnable> queue = new ConcurrentLinkedQueue<>();
    private final AtomicInteger runningThreads = new AtomicInteger();
    private final AtomicBoolean isThreadStarting = new AtomicBoolean();
    private final Threads threads;

    Callbacks(Threads threads) {
        this.threads = threads;
    }

    void add(Runnable completion) {
        queue.add(completion);
    }

    boolean isEmpty() {
        return queue.isEmpty();
    }

    /** Returns whether a thread is running callbacks, and so may be blocked in one. */
    boolean isBusy() {
        return runningThreads.get() > 0;
    }

    /** Runs the queue on the calling thread. */
    void runHere() {
        drain(false);
    }

    /** Runs the queue on other threads. Each thread starts the next before its callback, so none delays the rest. */
    void runElsewhere() {
        if (!queue.isEmpty() && isThreadStarting.compareAndSet(false, true)) {
            threads.execute(() -> {
                isThreadStarting.set(false);
                drain(true);
            });
        }
    }

    private void drain(boolean startsThreads) {
        runningThreads.incrementAndGet();
        try {
            for (Runnable completion = queue.poll(); completion != null; completion = queue.poll()) {
                if (startsThreads) {
                    runElsewhere();
                }
                completion.run();
                // An interrupt that a callback leaves behind must reach neither the next callback nor the selector.
                Thread.interrupted();
            }
        } finally {
            runningThreads.decrementAndGet();
        }
    }
}
