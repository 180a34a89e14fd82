package annulus;

import annulus.internal.Call;
import annulus.internal.Loop;
import annulus.internal.Waiter;
import annulus.internal.Wire;
import java.nio.ByteBuffer;

/** The request that all kinds of WATCH share. Each attempt requests only the wait that remains. */
abstract class WaitCall<T> extends Call<T> {
    /** The flag of CHANGES that selects this request. */
    private static final int WATCH = 8;

    final Key key;
    final Version version;

    private final long waitEnd;

    /** In the order of their numbers. All kinds but the first require COORDINATION. */
    enum Kind { PLAIN, CHANGE, QUEUE, CANCEL }

    WaitCall(Namespace namespace, Key key, Version version, Waiter waiter, long wait, long timeout) {
        super(Wire.CHANGES, namespace.entry, timeout, Loop.time() + timeout);
        this.key = key;
        this.version = version;
        this.waiter = waiter;
        waitEnd = Loop.time() + wait;
    }

    @Override
    protected final long token(long hashSeed) {
        return key.isItem() ? Wire.token(binding.id(), key.encoded, 2, key.groupSize, hashSeed)
                : Wire.token(binding.id(), key.encoded, 0, key.encoded.length, hashSeed);
    }

    final byte[] encode(Kind kind, long waitedUs) {
        int waitMs = (int) (Math.max(0, waitEnd - Loop.time()) / Loop.MS + 1);
        ByteBuffer body = Wire.buffer((kind == Kind.PLAIN ? 36 : 52) + key.encoded.length).putInt(binding.id())
                .putInt(waitMs).putInt(key.encoded.length << 16).putInt(WATCH | kind.ordinal() << 16)
                .putLong(version.timestamp()).putLong(version.sequence()).putInt(version.origin());
        if (kind != Kind.PLAIN) {
            body.putLong(waiter.id).putLong(waitedUs);
        }
        return body.put(key.encoded).array();
    }
}
