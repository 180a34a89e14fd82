package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Engine;
import annulus.internal.Loop;
import annulus.internal.Scope;
import annulus.internal.Stage;
import java.util.concurrent.CompletableFuture;

/** A lock that renews itself until it is closed or lost. It is thread-safe, and belongs to no thread. */
public final class KeyLock implements AutoCloseable {
    private final LockClaim claim;
    private final Engine engine;
    private final long token;
    /** Its result is done once the lock is no longer held. */
    private final Sequence<Void> renewals;
    private final Sequence<Void> expiry;
    private volatile Version version;
    private volatile long renewedAt;
    private volatile boolean isReleased;

    KeyLock(LockClaim claim, Version version, long renewedAt) {
        this.claim = claim;
        this.version = version;
        this.renewedAt = renewedAt;
        engine = claim.namespace.engine;
        token = version.timestamp();
        renewals = new Sequence<>(engine, Scope.BACKGROUND);
        expiry = new Sequence<>(engine, Scope.BACKGROUND);
    }

    /**
     * Returns the fencing token, which exceeds those of the key's earlier holders. A holder can be paused beyond the
     * loss of its lock, so the protected resource should reject a token below the highest that it has seen.
     */
    public long token() {
        return token;
    }

    /** Returns whether the lock is still held. This reads the clock, so it is correct directly after a pause. */
    public boolean isHeld() {
        synchronized (claim) {
            return Loop.time() < renewedAt + claim.lease && !renewals.result.isDone() && !engine.isClosed();
        }
    }

    /** Returns a future that completes when the lock is lost or closed, or the client is closed. */
    public CompletableFuture<Void> lost() {
        return renewals.result.exceptionally(error -> null);
    }

    /** Releases the lock. This also succeeds if the lock is lost or closed. After an error, the TTL frees the key. */
    @Override
    public void close() {
        end();
        // Interrupting the holder is a usual way to stop it, and must not fail the release.
        boolean isInterrupted = Thread.interrupted();
        try {
            engine.await(this::closeAsync, true);
        } finally {
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Starts {@link #close}. Cancelling the future does not stop the release. */
    public CompletableFuture<Void> closeAsync() {
        end();
        if (isReleased) {
            return CompletableFuture.completedFuture(null);
        }
        CompletableFuture<Void> release = claim.release(version);
        CompletableFuture<Void> result = new Stage<>();
        Futures.onEnd(release, (nothing, error) -> {
            if (error == null) {
                isReleased = true;
            }
            Futures.forward(release, result);
        });
        return result;
    }

    void keep() {
        Futures.partOf(renewals.result, expiry.result);
        checkLease();
        awaitRenewal();
    }

    private void checkLease() {
        if (isHeld()) {
            expiry.pause(renewedAt + claim.lease - Loop.time(), this::checkLease);
        } else {
            end();
        }
    }

    private void awaitRenewal() {
        renewals.pause(renewedAt + claim.lease / 3 - Loop.time(), this::renew);
    }

    private void renew() {
        long began = Loop.time();
        if (!isHeld()) {
            end();
            return;
        }
        renewals.run(claim.put(version), (written, error) -> {
            if (error == null) {
                version = written.version();
                synchronized (claim) {
                    renewedAt = isHeld() ? began : renewedAt;
                }
                awaitRenewal();
            } else if (error instanceof ConditionFailedException) {
                findVersion();
            } else {
                retry(error);
            }
        });
    }

    /** An uncertain renewal may have been applied. Its time is unknown, so the next one is due at once. */
    private void findVersion() {
        renewals.run(claim.read(), (entry, error) -> {
            if (error != null) {
                retry(error);
            } else if (claim.isStoredIn(entry)) {
                version = Watcher.versionOf(entry);
                renew();
            } else {
                end();
            }
        });
    }

    private void retry(Throwable error) {
        if (error instanceof RefusedException) {
            end();
        } else {
            renewals.pause(Sequence.random(50 * MS, 150 * MS), this::renew);
        }
    }

    private void end() {
        renewals.result.complete(null);
    }
}
