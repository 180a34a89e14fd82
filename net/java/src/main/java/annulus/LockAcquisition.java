package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Loop;
import java.util.concurrent.CompletableFuture;

/** Takes a lock. It never writes while the key has another value, so it cannot delay the holder (rule 56). */
final class LockAcquisition {
    /** A call whose wait is over gives up after this many writes that have used up half of their lease. */
    private static final int LATE_GRANTS_MAX = 3;

    private final LockClaim claim;
    private final Sequence<KeyLock> sequence;
    private final long until;
    private volatile boolean mayOwnKey;
    private long backoff = 5 * MS;
    private int lateGrants;

    private LockAcquisition(LockClaim claim, long until) {
        this.claim = claim;
        this.until = until;
        sequence = new Sequence<>(claim.namespace.engine);
    }

    static CompletableFuture<KeyLock> start(Namespace namespace, Key key, LockOptions options) {
        if (options.ttl < 2 * Loop.SECOND) {
            return CompletableFuture.failedFuture(
                    new RefusedException(Status.BAD_REQUEST, "the TTL of a lock must be at least 2 s"));
        }
        return new LockAcquisition(new LockClaim(namespace, key, options), Loop.time() + options.wait).run();
    }

    private CompletableFuture<KeyLock> run() {
        Futures.onEnd(sequence.result, (lock, error) -> {
            if (lock == null && mayOwnKey) {
                claim.release(null);
            }
        });
        read();
        return sequence.result;
    }

    private void read() {
        awaitVacancy(new Watcher(claim.namespace, claim.key, "lock", until));
    }

    private void awaitVacancy(Watcher watcher) {
        watcher.next(sequence, entry -> {
            if (entry.values().isEmpty() || claim.isStoredIn(entry)) {
                write(Watcher.versionOf(entry));
            } else if (Loop.time() >= until) {
                sequence.fail(new ConditionFailedException("the lock is held", Watcher.versionOf(entry)));
            } else {
                awaitVacancy(watcher);
            }
        });
    }

    private void write(Version expected) {
        long began = Loop.time();
        boolean mayHaveOwnedKey = mayOwnKey;
        mayOwnKey = true;
        sequence.run(claim.put(expected), (written, error) -> {
            if (error != null) {
                mayOwnKey = mayHaveOwnedKey || error instanceof MayBeAppliedException;
                retry(error);
            } else if (Loop.time() <= began + claim.lease / 2) {
                KeyLock lock = new KeyLock(claim, written.version(), began);
                // Completing the result runs the application's code, so the renewals must begin first.
                lock.keep();
                if (!sequence.result.complete(lock)) {
                    lock.closeAsync();
                }
            } else if (++lateGrants < LATE_GRANTS_MAX) {
                read();
            } else {
                retry(new NotStartedException(Status.EXPIRED, "writes are too slow for the lock's TTL"));
            }
        });
    }

    private void retry(Throwable error) {
        if (error instanceof RefusedException || Loop.time() >= until) {
            sequence.fail(error);
        } else {
            long pause = Sequence.random(0, backoff);
            backoff = Math.min(2 * backoff, 250 * MS);
            sequence.pause(pause, this::read);
        }
    }
}
