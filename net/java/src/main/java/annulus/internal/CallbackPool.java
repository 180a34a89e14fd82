package annulus.internal;

import java.util.ArrayDeque;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Completes futures, and limits how many of their callbacks run at once. Any thread may call the methods.
 *
 * <p>The driver cannot see which calls a blocked callback awaits through {@code allOf} or a latch. At the limit, spare
 * threads therefore keep completing futures, and only the callbacks wait. A blocked callback may also await the result
 * of another callback, so each class of callback, which is usually one lambda expression, has a lane with one thread.
 * If that is not enough for any callback to return, {@link PoolGrowth} raises the limit.
 */
final class CallbackPool {
    static final int SPARE_THREADS = 4;
    private static final int LANE_THREADS_MAX = 16;

    final Workers workers;
    final PoolGrowth growth;

    private final Callbacks.Pool inner;
    private final Semaphore permits;
    private final Workers laneWorkers;
    /** A lane exists while its task is queued or running. Guarded by this object. */
    private final Map<Class<?>, Queue<Deferred>> lanes = new LinkedHashMap<>();
    private final AtomicLong finishedCount = new AtomicLong();
    private volatile int deferredCount;
    private long nextNumber;

    private record Deferred(long number, Runnable callback, Scope origin) { }

    CallbackPool(Threads threads, int callbacksMax, Callbacks.Pool inner) {
        this.inner = inner;
        permits = new Semaphore(callbacksMax);
        workers = new Workers(threads, callbacksMax + SPARE_THREADS);
        laneWorkers = new Workers(threads, LANE_THREADS_MAX);
        growth = new PoolGrowth(this, threads, callbacksMax);
    }

    void add(Runnable completion, Scope origin) {
        workers.queue.add(() -> {
            if (permits.tryAcquire()) {
                runAndRelease(completion, origin);
            } else {
                growth.watch();
                Scope.callBack(inner, origin, this, completion);
            }
            runDeferred();
        });
    }

    /** Queues a callback that has become ready on a thread without a permit. */
    void defer(Class<?> kind, Runnable callback, Scope origin) {
        synchronized (this) {
            if (!lanes.containsKey(kind)) {
                lanes.put(kind, new ArrayDeque<>());
                laneWorkers.queue.add(() -> runLane(kind));
            }
            lanes.get(kind).add(new Deferred(nextNumber++, callback, origin));
            deferredCount++;
        }
        laneWorkers.runElsewhere();
        growth.watch();
        // Otherwise the next thread that releases a permit finds the callback.
        if (permits.availablePermits() > 0) {
            workers.execute(this::runDeferred);
        }
    }

    /** Counts only the tasks that held a permit, because lanes keep running while those are deadlocked. */
    long finishedCount() {
        return finishedCount.get();
    }

    boolean isFull() {
        return permits.availablePermits() == 0;
    }

    boolean hasWaiting() {
        return deferredCount > 0 || !workers.queue.isEmpty();
    }

    /** Takes linear time. */
    int countWaiting() {
        return deferredCount + workers.queue.size();
    }

    void raiseLimit(int count) {
        workers.changeLimit(count);
        permits.release(count);
        for (int i = 0; i < count; i++) {
            workers.queue.add(this::runDeferred);
        }
        workers.runElsewhere();
    }

    /** Lowers the limit by one, unless all permits are in use. */
    boolean tryLowerLimit() {
        if (!permits.tryAcquire()) {
            return false;
        }
        workers.changeLimit(-1);
        return true;
    }

    private void runAndRelease(Runnable task, Scope origin) {
        try {
            Scope.callBack(inner, origin, null, task);
        } finally {
            finishedCount.incrementAndGet();
            permits.release();
        }
    }

    private void runDeferred() {
        while (deferredCount > 0 && permits.tryAcquire()) {
            Deferred next = takeOldest();
            if (next == null) {
                permits.release();
            } else {
                runAndRelease(next.callback, next.origin);
            }
        }
    }

    private void runLane(Class<?> kind) {
        for (Deferred next = takeOrClose(kind); next != null; next = takeOrClose(kind)) {
            Scope.callBack(inner, next.origin, this, next.callback);
        }
    }

    private synchronized Deferred takeOldest() {
        Queue<Deferred> best = null;
        for (Queue<Deferred> lane : lanes.values()) {
            if (!lane.isEmpty() && (best == null || lane.peek().number < best.peek().number)) {
                best = lane;
            }
        }
        if (best == null) {
            return null;
        }
        deferredCount--;
        return best.remove();
    }

    private synchronized Deferred takeOrClose(Class<?> kind) {
        Deferred next = lanes.get(kind).poll();
        if (next == null) {
            lanes.remove(kind);
        } else {
            deferredCount--;
        }
        return next;
    }
}
