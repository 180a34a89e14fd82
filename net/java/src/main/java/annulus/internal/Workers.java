package annulus.internal;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/** A queue of tasks that may block, with a limited number of threads. Any thread may call the methods. */
final class Workers {
    final Queue<Runnable> queue = new ConcurrentLinkedQueue<>();

    private final AtomicInteger runningThreads = new AtomicInteger();
    private final AtomicBoolean isThreadStarting = new AtomicBoolean();
    private final Threads threads;
    private volatile int threadsMax;

    Workers(Threads threads, int threadsMax) {
        this.threads = threads;
        this.threadsMax = threadsMax;
    }

    void execute(Runnable task) {
        queue.add(task);
        runElsewhere();
    }

    /** Only one thread at a time may call this. */
    void changeLimit(int change) {
        threadsMax += change;
    }

    int runningCount() {
        return runningThreads.get();
    }

    /** Returns whether a thread is running tasks, and so may be blocked in one. */
    boolean isBusy() {
        return runningThreads.get() > 0;
    }

    /** Runs the queue on the calling thread. */
    void runHere() {
        if (!queue.isEmpty()) {
            runningThreads.incrementAndGet();
            drain(false);
        }
    }

    /** Runs the queue on other threads. Each thread starts the next before its task, so none delays the rest. */
    void runElsewhere() {
        while (!queue.isEmpty() && runningThreads.get() < threadsMax && isThreadStarting.compareAndSet(false, true)) {
            // Another thread may have started since the check.
            if (runningThreads.get() < threadsMax) {
                if (!threads.tryExecute(this::work)) {
                    isThreadStarting.set(false);
                }
                return;
            }
            isThreadStarting.set(false);
        }
    }

    private void work() {
        runningThreads.incrementAndGet();
        isThreadStarting.set(false);
        try {
            drain(true);
        } finally {
            // A task may have arrived while this thread still counted against the limit.
            runElsewhere();
        }
    }

    private void drain(boolean startsThreads) {
        try {
            for (Runnable task = queue.poll(); task != null; task = queue.poll()) {
                if (startsThreads) {
                    runElsewhere();
                }
                task.run();
            }
        } finally {
            runningThreads.decrementAndGet();
        }
    }
}
