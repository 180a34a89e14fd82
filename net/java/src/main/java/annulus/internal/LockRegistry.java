package annulus.internal;

import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/**
 * The locks that a client holds or acquires, so that closing the client can free them (rule 58). All locks count as
 * lost before the first is released. Any thread may call the methods.
 */
public final class LockRegistry {
    /** How long the releases wait for the callbacks of the losses, which may block. */
    private static final long NOTICE_MAX = 100 * Loop.MS;

    private final Engine engine;
    private final Set<Member> members = Collections.newSetFromMap(new IdentityHashMap<>());
    private int trackedCount;
    private int unnotifiedCount;
    private long closeDeadline;
    private volatile boolean isClosing;

    /** {@code end} runs the application's callbacks. {@code release} must not block, and tracks what it starts. */
    public record Member(Runnable end, Runnable release) { }

    LockRegistry(Engine engine) {
        this.engine = engine;
    }

    /** Returns false, and adds nothing, if the client is closing. */
    public synchronized boolean add(Member member) {
        return !isClosing && members.add(member);
    }

    public synchronized void remove(Member member) {
        members.remove(member);
    }

    public boolean isClosing() {
        return isClosing;
    }

    /** Makes {@link #close} wait for the future. */
    public <T> CompletableFuture<T> track(CompletableFuture<T> work) {
        count(1, 0);
        if (work instanceof Stage<T> stage) {
            stage.addStep((value, error) -> count(-1, 0));
        } else {
            work.whenComplete((value, error) -> count(-1, 0));
        }
        return work;
    }

    /** Ends and releases all members, within the timeout. A concurrent call waits for the same releases. */
    public void close(long timeout) {
        List<Member> ending;
        synchronized (this) {
            ending = isClosing ? List.of() : List.copyOf(members);
            closeDeadline = isClosing ? closeDeadline : Loop.time() + timeout;
            isClosing = true;
            count(ending.size(), ending.size());
        }
        engine.loop.beforeBlocking();
        if (!ending.isEmpty()) {
            ending.forEach(member -> engine.execute(Scope.BACKGROUND, () -> {
                member.end.run();
                count(0, -1);
            }));
            await(() -> unnotifiedCount == 0, Loop.time() + Math.min(NOTICE_MAX, timeout / 10));
            Scope.blocking(() -> {
                ending.forEach(member -> member.release.run());
                return null;
            });
            count(-ending.size(), 0);
        }
        await(() -> trackedCount == 0, closeDeadline);
    }

    private synchronized void count(int tracked, int unnotified) {
        trackedCount += tracked;
        unnotifiedCount += unnotified;
        if (trackedCount == 0 || unnotified < 0 && unnotifiedCount == 0) {
            notifyAll();
        }
    }

    /** An interrupt is a usual reason to close a client, so it does not end the wait, and stays set. */
    private synchronized void await(BooleanSupplier condition, long deadline) {
        boolean isInterrupted = false;
        while (!condition.getAsBoolean() && Loop.time() < deadline) {
            try {
                TimeUnit.NANOSECONDS.timedWait(this, deadline - Loop.time());
            } catch (InterruptedException e) {
                isInterrupted = true;
            }
        }
        if (isInterrupted) {
            Thread.currentThread().interrupt();
        }
    }
}
