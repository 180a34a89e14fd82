package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;

import annulus.internal.Scope;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * Removes a claim's value from its key, and never another value (rules 56 and 57). All times are those of the clock
 * that includes suspensions.
 */
final class LockRelease {
    /** An uncertain renewal may have extended a key that seems expired, so its holder still tries this long. */
    private static final long LATE_TRY = 250 * MS;

    private final LockClaim claim;
    private final Sequence<Void> sequence;
    private final long until;
    private long backoff = 100 * MS;

    private LockRelease(LockClaim claim, Scope scope, long until) {
        this.claim = claim;
        this.until = until;
        sequence = new Sequence<>(claim.engine, scope);
    }

    /** Tries once. A failure counts as a success if the key has expired by then. */
    static CompletableFuture<Void> ofHolder(LockClaim claim, Version version, long expiresAt) {
        LockRelease release = new LockRelease(claim, null, Math.max(expiresAt, claim.engine.clock.now() + LATE_TRY));
        release.delete(version, error -> {
            if (error == null || release.now() >= expiresAt) {
                release.sequence.result.complete(null);
            } else {
                release.sequence.fail(error);
            }
        });
        return release.sequence.result;
    }

    /** Tries for one TTL to remove the value of a call that has given up. All its writes were answered. */
    static CompletableFuture<Void> afterAnswer(LockClaim claim) {
        LockRelease release = inBackground(claim);
        release.deleteUntilDone();
        return release.sequence.result;
    }

    /** The same if a write has an unknown outcome. No node starts that write after its deadline. */
    static CompletableFuture<Void> afterUnknownWrite(LockClaim claim, long writeDeadline) {
        LockRelease release = inBackground(claim);
        release.writeAgain(writeDeadline);
        return release.sequence.result;
    }

    private static LockRelease inBackground(LockClaim claim) {
        return new LockRelease(claim, Scope.BACKGROUND, claim.engine.clock.now() + claim.ttl);
    }

    /** A read could miss a write that only a minority has accepted. An answered write decides its outcome. */
    private void writeAgain(long writeDeadline) {
        long began = now();
        sequence.run(claim.put(Watcher.ABSENT, until - began), (written, error) -> {
            boolean isDecided = !(error instanceof NotStartedException || error instanceof MayBeAppliedException);
            if (isDecided && began >= writeDeadline) {
                deleteUntilDone();
            } else {
                long deadline = error instanceof MayBeAppliedException ? began + claim.putTimeout() : writeDeadline;
                findAndDelete(failure -> retry(failure, isDecided && failure == null ? deadline - now() : nextPause(),
                        () -> writeAgain(deadline)));
            }
        });
    }

    private void deleteUntilDone() {
        findAndDelete(error -> {
            if (error == null) {
                sequence.result.complete(null);
            } else {
                retry(error, nextPause(), this::deleteUntilDone);
            }
        });
    }

    private void retry(Throwable error, long pause, Runnable step) {
        if (error instanceof RefusedException || now() + pause >= until) {
            sequence.result.complete(null);
        } else {
            sequence.pause(pause, step);
        }
    }

    private long nextPause() {
        long pause = Sequence.random(backoff / 2, backoff);
        backoff = Math.min(2 * backoff, SECOND);
        return pause;
    }

    /** {@code onEnd} receives the error, or null once the key does not have the claim's value. */
    private void delete(Version version, Consumer<Throwable> onEnd) {
        sequence.run(claim.delete(version, until - now()), (written, error) -> {
            if (error instanceof ConditionFailedException) {
                findAndDelete(onEnd);
            } else {
                onEnd.accept(error);
            }
        });
    }

    private void findAndDelete(Consumer<Throwable> onEnd) {
        sequence.run(claim.read(until - now()), (entry, error) -> {
            if (error == null && claim.isStoredIn(entry)) {
                delete(Watcher.versionOf(entry), onEnd);
            } else {
                onEnd.accept(error);
            }
        });
    }

    private long now() {
        return claim.engine.clock.now();
    }
}
