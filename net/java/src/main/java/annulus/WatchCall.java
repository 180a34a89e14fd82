package annulus;

import annulus.internal.Hello;
import annulus.internal.Reader;
import annulus.internal.Waiter;

/** Reads a key as soon as it differs from a known state, or when the wait ends. */
final class WatchCall extends WaitCall<Entry> {
    private final Entry known;

    WatchCall(Namespace namespace, Entry known, Waiter waiter, long wait) {
        super(namespace, known.key(), Watcher.versionOf(known), waiter, wait, namespace.timeout + wait);
        this.known = known;
    }

    @Override
    protected byte[] encode(Hello server) {
        Checks.feature(server, Hello.WATCH, "watches");
        return encode(server.has(Hello.COORDINATION) ? Kind.CHANGE : Kind.PLAIN, 0);
    }

    @Override
    protected Object decode(int status, Reader reply) {
        return Replies.entry(key, status, reply);
    }

    /** An unchanged reply can lack the value, so the known state replaces it. */
    @Override
    protected Entry toResult(Object answer) {
        return Watcher.versionOf((Entry) answer).equals(version) ? known : (Entry) answer;
    }
}
