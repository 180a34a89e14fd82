package annulus;

import annulus.internal.Call;
import annulus.internal.Hello;
import annulus.internal.Loop;
import annulus.internal.Reader;
import annulus.internal.Wire;

/** Reads a key as soon as it differs from a known state, or when the wait ends. */
final class WatchCall extends Call<Entry> {
    /** The flag of CHANGES that selects this request. */
    private static final int WATCH = 8;

    private final Key key;
    private final Version version;
    private final long waitEnd;

    WatchCall(Namespace namespace, Entry known, long wait) {
        super(Wire.CHANGES, namespace.entry, namespace.timeout + wait, Loop.time() + namespace.timeout + wait);
        key = known.key();
        version = Watcher.versionOf(known);
        waitEnd = Loop.time() + wait;
    }

    @Override
    protected long token(long hashSeed) {
        return Wire.token(binding.id(), key.encoded, 0, key.encoded.length, hashSeed);
    }

    @Override
    protected byte[] encode(Hello server) {
        Checks.feature(server, Hello.WATCH, "watches");
        int waitMs = (int) (Math.max(0, waitEnd - Loop.time()) / Loop.MS + 1);
        return Wire.buffer(36 + key.encoded.length).putInt(binding.id()).putInt(waitMs).putInt(key.encoded.length << 16)
                .putInt(WATCH).putLong(version.timestamp()).putLong(version.sequence()).putInt(version.origin())
                .put(key.encoded).array();
    }

    @Override
    protected Object decode(int status, Reader reply) {
        return Replies.entry(key, status, reply);
    }

    @Override
    protected Entry toResult(Object answer) {
        return (Entry) answer;
    }
}
