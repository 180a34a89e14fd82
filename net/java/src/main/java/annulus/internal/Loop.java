package annulus.internal;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.util.PriorityQueue;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;
import java.util.function.LongSupplier;

/**
 * The event loop. One thread at a time runs it, and owns the client's state.
 *
 * <p>That thread also runs the callbacks, between iterations, so an asynchronous chain of calls never changes threads.
 * If a callback blocks, the loop moves to another thread, and leaves callbacks to further threads until all have
 * returned.
 */
public final class Loop {
    public static final long MS = 1_000_000;
    public static final long SECOND = 1000 * MS;

    private static final long ORIGIN = System.nanoTime();
    private static final long WATCH_INTERVAL = 10 * MS;
    private static final int TASKS_PER_ITERATION_MAX = 4096;
    private static final int DIAL_THREADS_MAX = 32;

    final Threads threads = new Threads();
    final Callbacks callbacks = new Callbacks(threads);
    final Workers dials = new Workers(threads, DIAL_THREADS_MAX);
    final Selector selector;
    /** A recent value of {@link #time}. */
    long now = time();
    /** The loop has looked at all sockets since this time. */
    long selectedAt;

    private final Queue<Task> tasks = new ConcurrentLinkedQueue<>();
    private final Queue<Task> urgentTasks = new ConcurrentLinkedQueue<>();
    private final PriorityQueue<Timer> timers = new PriorityQueue<>();
    private final AtomicBoolean isSleeping = new AtomicBoolean();
    /** Odd while the loop's thread runs callbacks. Whichever thread makes it even again owns the loop. */
    private final AtomicLong phase = new AtomicLong();
    private final Consumer<SelectionKey> onReady = key -> {
        now = time();
        ((Connection) key.attachment()).onReady(key);
    };
    private LongSupplier poll;
    private Runnable onStop;
    private volatile Thread owner;
    private volatile Thread watchdog;
    private volatile boolean isWatchdogIdle;
    private volatile boolean isStopping;
    private volatile boolean isStopped;

    /** Work for the loop. Exactly one of the methods is called. */
    interface Task {
        void start();

        /** Called, on any thread, if the loop has stopped. */
        default void abort() { }
    }

    private record Timer(long at, Runnable action) implements Comparable<Timer> {
        @Override
        public int compareTo(Timer other) {
            return Long.compare(at, other.at);
        }
    }

    Loop() {
        try {
            selector = Selector.open();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** Returns monotonic nanoseconds, which are never negative. All times in this package use this clock. */
    public static long time() {
        return System.nanoTime() - ORIGIN;
    }

    /** Starts the loop. {@code poll} runs before each wait, and returns the time at which it must run again. */
    void start(LongSupplier poll, Runnable onStop) {
        this.poll = poll;
        this.onStop = onStop;
        threads.execute(this::run);
        threads.execute(this::watch);
    }

    /** Any thread may call this. */
    void submit(Task task) {
        tasks.add(task);
        onSubmitted();
    }

    /** The same for a task that must not wait behind a burst of calls. */
    void submitUrgent(Task task) {
        urgentTasks.add(task);
        onSubmitted();
    }

    private void onSubmitted() {
        if (isStopped) {
            abortTasks();
        } else if (isSleeping.get() && isSleeping.compareAndSet(true, false)) {
            selector.wakeup();
        }
    }

    void schedule(long at, Runnable action) {
        timers.add(new Timer(at, action));
    }

    /** Moves the loop to another thread if the calling thread, which is about to block, owns it. */
    void beforeBlocking() {
        if (owner == Thread.currentThread()) {
            takeOver(phase.get());
        }
    }

    void stop() {
        submit(() -> isStopping = true);
        beforeBlocking();
        threads.join(time() + 5 * SECOND);
    }

    private void run() {
        owner = Thread.currentThread();
        boolean isOwner = true;
        try {
            while (isOwner && !isStopping) {
                iterate();
                isOwner = runCallbacks();
            }
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        } finally {
            if (isOwner) {
                terminate();
            }
        }
    }

    void runTasks() {
        run(urgentTasks);
        run(tasks);
    }

    private static void run(Queue<Task> queue) {
        for (int i = 0; i < TASKS_PER_ITERATION_MAX && !queue.isEmpty(); i++) {
            queue.remove().start();
        }
    }

    void runTimers() {
        while (!timers.isEmpty() && timers.peek().at <= now) {
            timers.remove().action.run();
        }
    }

    private void iterate() throws IOException {
        now = time();
        runTasks();
        now = time();
        runTimers();
        long wakeAt = Math.min(poll.getAsLong(), timers.isEmpty() ? Long.MAX_VALUE : timers.peek().at);
        selectedAt = now;
        isSleeping.set(true);
        if (wakeAt <= now || isStopping || !tasks.isEmpty() || !urgentTasks.isEmpty()
                || !callbacks.isEmpty() && !callbacks.isBusy()) {
            selector.selectNow(onReady);
        } else {
            callbacks.runElsewhere();
            // A thread may have failed to start.
            wakeAt = callbacks.isEmpty() ? wakeAt : Math.min(wakeAt, now + WATCH_INTERVAL);
            selector.select(onReady, (wakeAt - now) / MS + 1);
        }
        isSleeping.set(false);
    }

    /** Returns whether this thread still owns the loop. */
    private boolean runCallbacks() {
        if (callbacks.isEmpty() || callbacks.isBusy()) {
            callbacks.runElsewhere();
            return true;
        }
        long current = phase.incrementAndGet();
        if (isWatchdogIdle) {
            LockSupport.unpark(watchdog);
        }
        callbacks.runHere();
        return phase.compareAndSet(current, current + 1);
    }

    private void takeOver(long seen) {
        // The new thread takes the loop, so the old one keeps it if no thread can start.
        if (seen % 2 == 1 && phase.get() == seen) {
            threads.tryExecute(() -> {
                if (phase.compareAndSet(seen, seen + 1)) {
                    run();
                }
            });
        }
    }

    /** Takes the loop from a thread that stays in callbacks for a whole interval. Sleeps while the client is idle. */
    private void watch() {
        watchdog = Thread.currentThread();
        int quietIntervals = 0;
        while (!isStopped) {
            long seen = phase.get();
            isWatchdogIdle = quietIntervals > 100;
            if (isWatchdogIdle && seen % 2 == 0 && phase.get() == seen) {
                LockSupport.park(this);
                quietIntervals = 0;
            } else {
                LockSupport.parkNanos(this, WATCH_INTERVAL);
                quietIntervals = phase.get() == seen ? quietIntervals + 1 : 0;
                takeOver(seen);
            }
            Thread.interrupted();
        }
    }

    private void terminate() {
        owner = null;
        try (selector) {
            onStop.run();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        } finally {
            isStopped = true;
            LockSupport.unpark(watchdog);
            callbacks.runElsewhere();
            threads.shutDown();
            abortTasks();
        }
    }

    private void abortTasks() {
        abort(urgentTasks);
        abort(tasks);
    }

    private static void abort(Queue<Task> queue) {
        for (Task task = queue.poll(); task != null; task = queue.poll()) {
            task.abort();
        }
    }
}
