package annulus;

import annulus.WriteOptions.Expiry;
import annulus.internal.Call;
import annulus.internal.Hello;
import annulus.internal.Reader;
import annulus.internal.Wire;
import java.nio.ByteBuffer;
import java.util.Optional;
import java.util.function.Function;

/** A GET, PUT or DELETE, alone or in a batch. */
final class KeyCall<T> extends Call<T> {
    /** The only conversion that needs no context. */
    static final Function<Object, Optional<byte[]>> TO_BYTES = answer -> ((Entry) answer).value().map(Value::bytes);
    static final Function<Object, Entry> TO_ENTRY = Entry.class::cast;
    /** Makes a GET omit the values. The version is {@link Watcher#ABSENT} if the key has none. */
    static final Function<Object, Version> TO_VERSION = answer -> Watcher.versionOf((Entry) answer);
    static final Function<Object, WriteResult> TO_WRITTEN = WriteResult.class::cast;
    /** Makes a PUT an ADD, whose value is the delta, and whose reply has the sum as its context. */
    static final Function<Object, Long> TO_SUM = answer -> new Reader(((WriteResult) answer).context()).i64();

    private static final int IF_ABSENT = 1 << 4;
    private static final int IF_VERSION = 1 << 5;
    private static final int TTL = 1 << 6;
    private static final int CONTEXT = 1 << 7;
    private static final int ONCE = 1 << 8;
    private static final int VERSION_ONLY = 1 << 9;
    private static final int STALE_OK = 1 << 10;
    private static final int NO_CONTEXT = 1 << 11;
    private static final int ADD = 1 << 15;

    private Operation operation;
    private final Namespace.Extras extras;
    private final Level level;
    private final Function<Object, T> conversion;

    KeyCall(Namespace namespace, Operation operation, Function<Object, T> conversion, long timeout, long now) {
        super(operation.verb(), namespace.entry, timeout, now + timeout);
        this.operation = operation;
        this.conversion = conversion;
        extras = namespace.extras;
        level = operation.verb() == Wire.GET ? namespace.readLevel : namespace.writeLevel;
        if (isAdd()) {
            idempotencyFeatures |= Hello.COORDINATION;
            requireLinearizable("add");
        }
    }

    private boolean isAdd() {
        return TO_SUM.equals(conversion);
    }

    @Override
    protected long token(long hashSeed) {
        Key key = operation.key();
        WriteOptions options = operation.options();
        if (key.isItem() != binding.hasItems()) {
            throw new RefusedException(Status.ITEMS_MISMATCH, key.isItem() ? "the namespace has no ordered items"
                    : "the namespace has ordered items, so a key requires a group and an item");
        }
        Checks.require(!key.hasEmptyPart(), "a key, group or item must not be empty");
        Checks.require(options.expiry != Expiry.AFTER || options.expiryMs > 0, "a TTL must be at least 1 ms");
        Checks.require(operation.verb() == Wire.PUT
                || options.expiry == Expiry.DEFAULT && options.condition != Condition.IF_ABSENT,
                "a delete accepts neither an expiry nor ifAbsent");
        Checks.require(!isAdd() || options.condition == Condition.NONE && options.context.length == 0,
                "add accepts neither a condition nor a context");
        return key.isItem() ? Wire.token(binding.id(), key.encoded, 2, key.groupSize, hashSeed)
                : Wire.token(binding.id(), key.encoded, 0, key.encoded.length, hashSeed);
    }

    @Override
    protected byte[] encode(Hello server) {
        byte[] key = operation.key().encoded;
        byte[] value = operation.value();
        WriteOptions options = operation.options();
        if (binding.hasItems()) {
            Checks.limit("combined size of group and item", key.length - 2, server.keySizeMax - 2);
        } else {
            Checks.limit("key size", key.length, server.keySizeMax);
        }
        Checks.limit("value size", value.length, server.valueSizeMax);
        Checks.limit("context size", options.context.length, server.contextSizeMax);
        Checks.items(binding, server);
        int flags = options.condition == Condition.IF_ABSENT ? IF_ABSENT : 0;
        int size = 16 + key.length + value.length;
        if (options.condition == Condition.IF_VERSION) {
            flags |= IF_VERSION;
            size += 20;
        }
        if (options.expiry != Expiry.DEFAULT) {
            flags |= TTL;
            size += 8;
        }
        if (options.context.length > 0) {
            flags |= CONTEXT;
            size += 2 + options.context.length;
        }
        if (idempotencyKey != null || hasBounds) {
            flags |= ONCE;
            size += 16;
        }
        flags |= conversionFlags(server);
        int stalenessMs = operation.verb() == Wire.GET ? extras.stalenessMs() : 0;
        flags |= stalenessMs > 0 && extras.acceptsStale() ? STALE_OK : 0;
        ByteBuffer body = Wire.buffer(size).putInt(binding.id()).putInt(level.code | operation.verb() << 24)
                .putInt(flags | key.length << 16).putInt(stalenessMs > 0 ? stalenessMs : value.length);
        if ((flags & IF_VERSION) != 0) {
            body.putLong(options.version.timestamp()).putLong(options.version.sequence())
                    .putInt(options.version.origin());
        }
        if ((flags & TTL) != 0) {
            body.putLong(ttlField(options, server));
        }
        if ((flags & CONTEXT) != 0) {
            body.putShort((short) options.context.length).put(options.context);
        }
        if (hasBounds) {
            body.putLong(0).putLong(0);
        } else if (idempotencyKey != null) {
            body.putLong(idempotencyKey.client()).putLong(idempotencyKey.number());
        }
        return body.put(key).put(value).array();
    }

    private int conversionFlags(Hello server) {
        if (isAdd()) {
            Checks.feature(server, Hello.ADD, "add");
            return ADD;
        }
        int noContext = server.has(Hello.NO_CONTEXT) ? NO_CONTEXT : 0;
        return TO_VERSION.equals(conversion) ? VERSION_ONLY | noContext : TO_BYTES.equals(conversion) ? noContext : 0;
    }

    private static long ttlField(WriteOptions options, Hello server) {
        if (options.expiry == Expiry.NEVER) {
            return -1;
        }
        boolean isAbsolute = options.expiry == Expiry.AT;
        if (isAbsolute && server.has(Hello.MOMENT)) {
            return Long.MIN_VALUE + options.expiryMs;
        }
        long ttlMs = Math.max(1, options.expiryMs - (isAbsolute ? System.currentTimeMillis() - Wire.EPOCH_MS : 0));
        Checks.limit("TTL in milliseconds", ttlMs, server.ttlMsMax);
        return ttlMs;
    }

    @Override
    protected Object decode(int status, Reader reply) {
        if (operation.verb() == Wire.GET) {
            return Replies.entry(operation.key(), status, reply);
        }
        WriteResult written = Replies.written(reply);
        if (status == Wire.OK) {
            Reader.check(!isAdd() || written.context().length == Long.BYTES, "the sum has the wrong size");
            return written;
        }
        Version current = written.version().equals(Watcher.ABSENT) ? null : written.version();
        Version expected = operation.options().version;
        return new Conflict(new ConditionFailedException(current), current != null && expected != null
                && Long.compareUnsigned(current.timestamp(), expected.timestamp()) < 0);
    }

    @Override
    protected T toResult(Object answer) {
        return conversion.apply(answer);
    }

    @Override
    protected void onEnd() {
        if (operation.value().length > 0) {
            operation = new Operation(operation.verb(), operation.key(), Wire.EMPTY, operation.options());
        }
    }

    @Override
    protected int size() {
        return 16 + operation.key().encoded.length + operation.value().length;
    }

    @Override
    protected int levelCode() {
        return level.code;
    }

    @Override
    protected boolean needsAllReplicas() {
        return level.equals(Level.ALL);
    }

    @Override
    protected Condition condition() {
        return operation.options().condition;
    }
}
