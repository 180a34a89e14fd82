package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Call;
import annulus.internal.Loop;
import annulus.internal.Wire;
import java.io.ByteArrayOutputStream;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** The unique value of one call of {@link Namespace#lock}, and the requests that store and remove it (rule 55). */
final class LockClaim {
    private static final SecureRandom RANDOM = new SecureRandom();
    private static final long CLOCK_OFFSET_MAX = 500 * MS;

    final Namespace namespace;
    final Key key;
    /** Counts from before a write, and so ends before the key expires on any node. */
    final long lease;

    private final byte[] value;
    private final WriteOptions expiry;

    LockClaim(Namespace namespace, Key key, LockOptions options) {
        this.namespace = namespace;
        this.key = key;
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

    Call<Entry> read() {
        return call(Operation.read(key), KeyCall.TO_ENTRY);
    }

    Call<WriteResult> put(Version expected) {
        WriteOptions options = expected.equals(Watcher.ABSENT) ? expiry.ifAbsent() : expiry.ifVersion(expected);
        return call(Operation.put(key, value, options), KeyCall.TO_WRITTEN);
    }

    /** Deletes the key if it has this value. The version is null if it is unknown. */
    CompletableFuture<Void> release(Version version) {
        Sequence<Void> sequence = new Sequence<>(namespace.engine);
        if (version == null) {
            findAndDelete(sequence);
        } else {
            delete(sequence, version);
        }
        return sequence.result;
    }

    private void delete(Sequence<Void> sequence, Version version) {
        Operation delete = Operation.delete(key, WriteOptions.NONE.ifVersion(version));
        sequence.run(call(delete, KeyCall.TO_WRITTEN), (written, error) -> {
            if (error == null) {
                sequence.result.complete(null);
            } else if (error instanceof ConditionFailedException) {
                findAndDelete(sequence);
            } else {
                sequence.fail(error);
            }
        });
    }

    private void findAndDelete(Sequence<Void> sequence) {
        sequence.run(read(), (entry, error) -> {
            if (error != null) {
                sequence.fail(error);
            } else if (isStoredIn(entry)) {
                delete(sequence, Watcher.versionOf(entry));
            } else {
                sequence.result.complete(null);
            }
        });
    }

    private <T> Call<T> call(Operation operation, Function<Object, T> conversion) {
        // One lost request must not use up the lease.
        long timeout = operation.verb() == Wire.PUT ? Math.min(namespace.timeout, lease / 2) : namespace.timeout;
        Call<T> call = new KeyCall<>(namespace, operation, conversion, timeout, Loop.time());
        call.orderBy(key, Call.Order.NONE);
        call.requireLinearizable("lock");
        return call;
    }
}
