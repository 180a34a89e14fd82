package annulus.internal;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** All threads of one client. {@link Workers} limits their number, and idle threads end. */
class Threads {
    private static final AtomicInteger NUMBER = new AtomicInteger();

    private final Set<Thread> all = ConcurrentHashMap.newKeySet();
    /** Callbacks must also run after the shutdown, so a rejected task gets a thread of its own. */
    private final ThreadPoolExecutor pool = new ThreadPoolExecutor(0, Integer.MAX_VALUE, 10, TimeUnit.SECONDS,
            new SynchronousQueue<>(), this::newThread, (task, executor) -> newThread(task).start());

    void execute(Runnable task) {
        pool.execute(task);
    }

    /** Returns false if the process may have no more threads. */
    boolean tryExecute(Runnable task) {
        try {
            pool.execute(task);
            return true;
        } catch (OutOfMemoryError e) {
            all.removeIf(thread -> thread.getState() == Thread.State.NEW);
            return false;
        }
    }

    /** Returns how many further tasks, up to {@code count}, can run at once. Their threads remain idle for a while. */
    int prepare(int count) {
        Semaphore end = new Semaphore(0);
        int started = 0;
        try {
            while (started < count && tryExecute(end::acquireUninterruptibly)) {
                started++;
            }
        } finally {
            end.release(count);
        }
        return started;
    }

    void shutDown() {
        pool.shutdown();
    }

    /** Waits until all threads have ended or the deadline has passed, unless the caller is one of them. */
    void join(long deadline) {
        boolean isInterrupted = false;
        while (!all.contains(Thread.currentThread()) && Loop.time() < deadline) {
            Thread thread = all.stream().filter(Thread::isAlive).findAny().orElse(null);
            if (thread == null) {
                break;
            }
            try {
                TimeUnit.NANOSECONDS.timedJoin(thread, deadline - Loop.time());
            } catch (InterruptedException e) {
                isInterrupted = true;
            }
        }
        if (isInterrupted) {
            Thread.currentThread().interrupt();
        }
    }

    private Thread newThread(Runnable task) {
        all.removeIf(thread -> thread.getState() == Thread.State.TERMINATED);
        Thread thread = new Thread(null, task, "annulus-" + NUMBER.incrementAndGet(), 0, false);
        thread.setDaemon(true);
        all.add(thread);
        return thread;
    }
}
