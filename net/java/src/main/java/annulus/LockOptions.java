package annulus;

import annulus.internal.Loop;
import annulus.internal.Wire;
import java.time.Duration;
import java.util.Objects;

/** The options of {@link Namespace#lock}. Options are immutable: each method returns a changed copy. */
public final class LockOptions {
    final long ttl;
    final long wait;
    final byte[] owner;

    /** Creates the options of a lock with a TTL of 10 s, an unlimited wait and no owner. */
    public LockOptions() {
        this(10 * Loop.SECOND, Long.MAX_VALUE / 2, Wire.EMPTY);
    }

    private LockOptions(long ttl, long wait, byte[] owner) {
        this.ttl = ttl;
        this.wait = wait;
        this.owner = owner;
    }

    /** Sets how long a crashed holder blocks others. The call is refused if that time is below 2 s. */
    public LockOptions ttl(Duration time) {
        return new LockOptions(nanoseconds(time), wait, owner);
    }

    /** Fails with {@link ConditionFailedException} if the lock is still held after this time. Zero tries once. */
    public LockOptions maxWait(Duration time) {
        return new LockOptions(ttl, nanoseconds(time), owner);
    }

    /** Appends a space and a text, such as the holder's address, to the 32 random digits that the key stores. */
    public LockOptions owner(String text) {
        return new LockOptions(ttl, wait, Checks.utf8(text, "owner"));
    }

    private static long nanoseconds(Duration time) {
        return Objects.requireNonNull(time, "time").isNegative() || time.isZero() ? 0 : Checks.timeout(time);
    }
}
