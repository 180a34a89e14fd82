package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Engine;
import annulus.internal.LockRegistry;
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
    private final LockRegistry.Member member = new LockRegistry.Member(this::end, this::release);
    private volatile boolean awaitsRelease;
    private volatile Version version;
    /** By the clock that includes suspensions. */
    private volatile long renewedAt;
    /** The latest release, or null. Guarded by the claim. */
    private CompletableFuture<Void> release;

    KeyLock(LockClaim claim, Version version, long renewedAt) {
        this.claim = claim;
        this.version = version;
        this.renewedAt = renewedAt;
        engine = claim.engine;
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

    /** Returns whether the lock is still held. This is correct directly after a pause or a suspension. */
    public boolean isHeld() {
        synchronized (claim) {
            return leaseLeft() > 0 && !renewals.result.isDone() && !engine.locks.isClosing() && !engine.isClosed();
        }
    }

    /** Returns a future that completes when the lock is lost or closed, or the client is closed. */
    public CompletableFuture<Void> lost() {
        return renewals.result.exceptionally(error -> null);
    }

    /** Releases the lock. This also succeeds if the lock is lost or closed. After an error, the TTL frees the key. */
    @Override
    public void close() {
        endForRelease();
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
        endForRelease();
        CompletableFuture<Void> started = release();
        engine.locks.remove(member);
        CompletableFuture<Void> result = new Stage<>();
        Futures.forward(started, result);
        return result;
    }

    /** Starts the renewals. Returns false if the client is closing. */
    boolean keep() {
        if (!engine.locks.add(member)) {
            return false;
        }
        Futures.onEnd(renewals.result, (nothing, error) -> {
            if (!awaitsRelease) {
                engine.locks.remove(member);
            }
        });
        Futures.partOf(renewals.result, expiry.result);
        checkLease();
        awaitRenewal();
        return true;
    }

    /** Stops the renewals and reports the loss. */
    void end() {
        renewals.result.complete(null);
    }

    /** The lock stays registered, because a callback of the loss may close the client before the release begins. */
    private void endForRelease() {
        awaitsRelease = true;
        end();
    }

    private CompletableFuture<Void> release() {
        synchronized (claim) {
            if (release == null || release.isCompletedExceptionally()) {
                release = engine.locks.track(LockRelease.ofHolder(claim, version, renewedAt + claim.ttl));
            }
            return release;
        }
    }

    private long leaseLeft() {
        return renewedAt + claim.lease - engine.clock.now();
    }

    private void checkLease() {
        if (isHeld()) {
            expiry.pause(leaseLeft(), this::checkLease);
        } else {
            end();
        }
    }

    private void awaitRenewal() {
        renewals.pause(renewedAt + claim.lease / 3 - engine.clock.now(), this::renew);
    }

    /** A request's timeout ends with the lease, so that no pause that a node requires can outlast the lease. */
    private void renew() {
        long began = engine.clock.now();
        if (!isHeld()) {
            end();
            return;
        }
        renewals.run(claim.put(version, leaseLeft()), (written, error) -> {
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
        renewals.run(claim.read(leaseLeft()), (entry, error) -> {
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
}
