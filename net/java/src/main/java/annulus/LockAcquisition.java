package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Call;
import annulus.internal.Engine;
import annulus.internal.LockRegistry;
import annulus.internal.Loop;
import annulus.internal.Waiter;
import java.util.concurrent.CompletableFuture;

/**
 * Takes a lock (rule 56). It never writes while the key has another value, so it cannot delay the holder. If it ends
 * without the lock, it awaits its last write, and then removes its value and its place in the queue.
 */
final class LockAcquisition {
    /** A call whose wait is over gives up after this many writes that have used up half of their lease. */
    private static final int LATE_GRANTS_MAX = 3;

    /** While its own write may still arrive, a call reads the key this often, so that it does not wait for itself. */
    private static final long UNKNOWN_WRITE_WAIT = 2 * Loop.SECOND;

    private final LockClaim claim;
    private final Engine engine;
    private final Sequence<KeyLock> sequence;
    private final Waiter waiter = new Waiter();
    private final LockRegistry.Member member = new LockRegistry.Member(this::failAsClosed, this::finish);
    /** Done once the call has ended and has left nothing behind. */
    private final CompletableFuture<Void> settled = new CompletableFuture<>();
    private final long startedAt = Loop.time();
    private final long until;
    private long backoff = 5 * MS;
    private int lateGrants;
    private int queueFailures;
    private boolean isQueueRepeated;
    private volatile QueueCall lastQueueCall;
    private volatile KeyLock granted;

    // Guarded by this object, because any thread can end the call.
    private Writes writes = Writes.NOT_APPLIED;
    private long writeDeadline;
    private long unknownAt;
    private boolean isWriting;
    private boolean isFinished;

    /** What the call's writes may have left in the key. */
    private enum Writes { NOT_APPLIED, ANSWERED, UNKNOWN }

    /** How an attempt waits for the key. */
    private enum Wait { IN_QUEUE, WATCHING }

    private LockAcquisition(LockClaim claim, long wait) {
        this.claim = claim;
        until = startedAt + wait;
        engine = claim.engine;
        sequence = new Sequence<>(engine);
    }

    static CompletableFuture<KeyLock> start(Namespace namespace, Key key, LockOptions options) {
        if (options.ttl < 2 * Loop.SECOND) {
            return CompletableFuture.failedFuture(
                    new RefusedException(Status.BAD_REQUEST, "the TTL of a lock must be at least 2 s"));
        }
        return new LockAcquisition(new LockClaim(namespace, key, options), options.wait).run();
    }

    private CompletableFuture<KeyLock> run() {
        if (engine.locks.add(member)) {
            engine.locks.track(settled);
            Futures.onEnd(sequence.result, (lock, error) -> finish());
            read(Wait.IN_QUEUE);
        } else {
            failAsClosed();
        }
        return sequence.result;
    }

    private void read(Wait wait) {
        awaitVacancy(new Watcher(claim.namespace, claim.key, "lock", until), wait);
    }

    private void awaitVacancy(Watcher watcher, Wait wait) {
        watcher.next(sequence, entry -> {
            Version version = Watcher.versionOf(entry);
            boolean hasTime = Loop.time() < until;
            if (claim.isStoredIn(entry)) {
                write(version, Wait.WATCHING);
            } else if (hasTime && wait == Wait.IN_QUEUE && engine.offersCoordination()) {
                joinQueue(version);
            } else if (entry.values().isEmpty()) {
                write(version, Wait.WATCHING);
            } else if (hasTime) {
                awaitVacancy(watcher, wait);
            } else {
                sequence.fail(new ConditionFailedException("the lock is held", version));
            }
        });
    }

    private void joinQueue(Version seen) {
        isQueueRepeated = false;
        awaitTurn(seen);
    }

    private void awaitTurn(Version seen) {
        long began = Loop.time();
        if (began >= until) {
            read(Wait.WATCHING);
            return;
        }
        boolean isUncertain = mayWaitForItself(began);
        long wait = isUncertain ? Math.min(until - began, UNKNOWN_WRITE_WAIT) : until - began;
        QueueCall call = QueueCall.queue(claim.namespace, claim.key, seen, waiter, startedAt, wait);
        call.requireLinearizable("lock");
        call.joinWatch(queueFailures);
        lastQueueCall = call;
        sequence.run(call, (hasTurn, error) -> {
            long left = until - Loop.time();
            queueFailures = error == null ? 0 : call.watchFailures();
            if (error == null && hasTurn) {
                write(Watcher.ABSENT, Wait.IN_QUEUE);
            } else if (error == null && isUncertain) {
                sequence.pause(Math.min(began + Watcher.INTERVAL_MIN - Loop.time(), left), () -> read(Wait.IN_QUEUE));
            } else if (error == null) {
                long pause = isQueueRepeated ? began + Watcher.INTERVAL_MIN - Loop.time() : 0;
                isQueueRepeated = true;
                sequence.pause(Math.min(pause, left), () -> awaitTurn(seen));
            } else if (Watcher.cannotWait(error)) {
                read(Wait.WATCHING);
            } else if (error instanceof NotStartedException) {
                sequence.pause(Math.min(call.watchPause(), left), () -> awaitTurn(seen));
            } else {
                sequence.fail(error);
            }
        });
    }

    private synchronized boolean mayWaitForItself(long now) {
        return writes == Writes.UNKNOWN && now < unknownAt + claim.lease;
    }

    /** The write is no part of the sequence, so that its reply still arrives after the call has ended. */
    private void write(Version expected, Wait waited) {
        long began = engine.clock.now();
        synchronized (this) {
            if (sequence.result.isDone()) {
                return;
            }
            isWriting = true;
        }
        Call<WriteResult> put = claim.put(expected, claim.lease);
        Futures.then(put.future, sequence.result, (written, error) -> {
            Writes outcome = noteWrite(began, error);
            if (sequence.result.isDone()) {
                finish();
            } else if (error == null) {
                grant(written.version(), began);
            } else if (error instanceof ConditionFailedException conflict && outcome == Writes.NOT_APPLIED
                    && waited == Wait.IN_QUEUE) {
                joinQueue(conflict.currentVersion().orElse(Watcher.ABSENT));
            } else {
                retry(error);
            }
        });
        engine.submit(put);
    }

    private synchronized Writes noteWrite(long began, Throwable error) {
        isWriting = false;
        if (error instanceof MayBeAppliedException) {
            writes = Writes.UNKNOWN;
            unknownAt = Loop.time();
            writeDeadline = began + claim.putTimeout();
        } else if (error == null && (writes != Writes.UNKNOWN || began >= writeDeadline)) {
            writes = Writes.ANSWERED;
        }
        return writes;
    }

    private void grant(Version version, long began) {
        if (engine.clock.now() > began + claim.lease / 2) {
            if (++lateGrants < LATE_GRANTS_MAX) {
                read(Wait.IN_QUEUE);
            } else {
                retry(new NotStartedException(Status.EXPIRED, "writes are too slow for the lock's TTL"));
            }
            return;
        }
        KeyLock lock = new KeyLock(claim, version, began);
        granted = lock;
        // Completing the result runs the application's code, so the renewals must begin first.
        if (!lock.keep()) {
            failAsClosed();
        } else if (!sequence.result.complete(lock)) {
            lock.end();
        }
    }

    private void retry(Throwable error) {
        if (error instanceof RefusedException || Loop.time() >= until) {
            sequence.fail(error);
        } else {
            long pause = Sequence.random(0, backoff);
            backoff = Math.min(2 * backoff, 250 * MS);
            sequence.pause(pause, () -> read(Wait.IN_QUEUE));
        }
    }

    private void failAsClosed() {
        sequence.fail(new NotStartedException(Status.NONE, "the client is closed"));
    }

    /** Cleans up once the call has ended and no write is unanswered. Any other invocation does nothing. */
    private void finish() {
        CompletableFuture<KeyLock> result = sequence.result;
        synchronized (this) {
            if (!result.isDone() || isWriting || isFinished) {
                return;
            }
            isFinished = true;
        }
        engine.locks.remove(member);
        if (granted == null || result.isCompletedExceptionally() || result.join() != granted) {
            leaveQueue();
            if (writes != Writes.NOT_APPLIED) {
                engine.locks.track(writes == Writes.ANSWERED ? LockRelease.afterAnswer(claim)
                        : LockRelease.afterUnknownWrite(claim, writeDeadline));
            }
        }
        settled.complete(null);
    }

    private void leaveQueue() {
        if (lastQueueCall != null) {
            // Otherwise a retry of the request could follow its CANCEL.
            lastQueueCall.future.cancel(false);
            engine.locks.track(engine.submit(QueueCall.cancel(claim.namespace, claim.key, waiter)));
        }
    }
}
