package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Call;
import annulus.internal.Engine;
import annulus.internal.Loop;
import java.io.ByteArrayOutputStream;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.function.Function;

/** The unique value of one call of {@link Namespace#lock}, and the requests that store and remove it (rule 55). */
final class LockClaim {
    private static final SecureRandom RANDOM = new SecureRandom();
    private static final long CLOCK_OFFSET_MAX = 500 * MS;

    final Namespace namespace;
    /** All requests of a lock use this engine instead of the namespace's. */
    final Engine engine;
    final Key key;
    final long ttl;
    /** Counts from before a write, and so ends before the key expires on any node. */
    final long lease;

    private final byte[] value;
    private final WriteOptions expiry;

    LockClaim(Namespace namespace, Key key, LockOptions options) {
        this.namespace = namespace.unordered();
        this.key = key;
        engine = namespace.engine.lockEngine();
        ttl = options.ttl;
        lease = options.ttl - options.ttl / 10 - CLOCK_OFFSET_MAX;
        expiry = WriteOptions.NONE.ttl(Duration.ofNanos(options.ttl));
        byte[] id = new byte[16];
        RANDOM.nextBytes(id);
        ByteArrayOutputStream text = new ByteArrayOutputStream();
        text.writeBytes(HexFormat.of().formatHex(id).getBytes(StandardCharsets.US_ASCII));
        if (options.owner.length > 0) {
            text.write(' ');
            text.writeBytes(options.owner);
        }
        value = text.toByteArray();
    }

    boolean isStoredIn(Entry entry) {
        return entry.value().filter(stored -> Arrays.equals(stored.bytes(), value)).isPresent();
    }

    /** Each request ends after {@code timeoutMax}, if that is below the namespace's timeout. */
    Call<Entry> read(long timeoutMax) {
        return call(Operation.read(key), KeyCall.TO_ENTRY, timeoutMax);
    }

    Call<WriteResult> put(Version expected, long timeoutMax) {
        WriteOptions options = expected.equals(Watcher.ABSENT) ? expiry.ifAbsent() : expiry.ifVersion(expected);
        return call(Operation.put(key, value, options), KeyCall.TO_WRITTEN, Math.min(timeoutMax, putTimeout()));
    }

    Call<WriteResult> delete(Version expected, long timeoutMax) {
        return call(Operation.delete(key, WriteOptions.NONE.ifVersion(expected)), KeyCall.TO_WRITTEN, timeoutMax);
    }

    /** One lost request must not use up the lease. */
    long putTimeout() {
        return Math.min(namespace.timeout, lease / 2);
    }

    private <T> Call<T> call(Operation operation, Function<Object, T> conversion, long timeoutMax) {
        long timeout = Math.max(MS, Math.min(namespace.timeout, timeoutMax));
        Call<T> call = new KeyCall<>(namespace, operation, conversion, timeout, Loop.time());
        call.orderBy(key, Call.Order.NONE);
        call.requireLinearizable("lock");
        return call;
    }
}
