package annulus;

import annulus.internal.Call.Condition;
import annulus.internal.Wire;
import java.time.Duration;
import java.time.Instant;
import java.util.Objects;

/**
 * The condition, expiry and context of a write, as in {@code new WriteOptions().ifAbsent().ttl(Duration.ofHours(1))}.
 * Options are immutable: each method returns a changed copy. In a cluster, conditions are exact only in a linearizable
 * namespace.
 */
public final class WriteOptions {
    static final WriteOptions NONE = new WriteOptions();

    final Condition condition;
    final Version version;
    final Expiry expiry;
    /** The TTL, or the expiry time since the protocol's epoch. */
    final long expiryMs;
    final byte[] context;

    enum Expiry { DEFAULT, AFTER, AT, NEVER }

    /** Creates the options of an unconditional write with the namespace's default TTL. */
    public WriteOptions() {
        this(Condition.NONE, null, Expiry.DEFAULT, 0, Wire.EMPTY);
    }

    private WriteOptions(Condition condition, Version version, Expiry expiry, long expiryMs, byte[] context) {
        this.condition = condition;
        this.version = version;
        this.expiry = expiry;
        this.expiryMs = expiryMs;
        this.context = context;
    }

    /** Puts only if the key has no value. Replaces an earlier condition. */
    public WriteOptions ifAbsent() {
        return new WriteOptions(Condition.IF_ABSENT, null, expiry, expiryMs, context);
    }

    /** Writes only if the key's value has this version. Replaces an earlier condition. */
    public WriteOptions ifVersion(Version expected) {
        Objects.requireNonNull(expected, "expected");
        return new WriteOptions(Condition.IF_VERSION, expected, expiry, expiryMs, context);
    }

    /** Lets the value expire after a time. The call is refused if that time is below 1 ms. */
    public WriteOptions ttl(Duration ttl) {
        Objects.requireNonNull(ttl, "ttl");
        return new WriteOptions(condition, version, Expiry.AFTER, toMillis(ttl), context);
    }

    /** Lets the value expire at a time, or at once if that time has passed. */
    public WriteOptions expiresAt(Instant time) {
        Objects.requireNonNull(time, "time");
        long sinceEpochMs = toMillis(Duration.between(Instant.ofEpochMilli(Wire.EPOCH_MS), time));
        return new WriteOptions(condition, version, Expiry.AT, Math.max(1, sinceEpochMs), context);
    }

    /** Keeps the value from expiring, even if the namespace has a default TTL. */
    public WriteOptions neverExpires() {
        return new WriteOptions(condition, version, Expiry.NEVER, 0, context);
    }

    /** Replaces the values that a read of the same key has returned. An empty context has no effect. */
    public WriteOptions context(byte[] readContext) {
        Objects.requireNonNull(readContext, "readContext");
        return new WriteOptions(condition, version, expiry, expiryMs, readContext.clone());
    }

    /** Saturates far above the server's limit. */
    private static long toMillis(Duration time) {
        return time.isNegative() ? 0 : time.getSeconds() > 1L << 50 ? 1L << 60 : time.toMillis();
    }
}
