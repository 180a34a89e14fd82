package annulus.internal;

import java.util.concurrent.ThreadLocalRandom;

/** A HELLO on an open connection, which fetches the map, the nodes and the namespaces. */
final class Lookup extends Call<Catalog.Entry> {
    /** The namespace to return, or null. */
    final String name;
    /** Runs on the loop when the call has ended, or null. */
    Runnable onEnd;

    Lookup(Engine engine, String name, long timeout) {
        super(Wire.HELLO, null, timeout, Loop.time() + timeout);
        this.engine = engine;
        this.name = name;
    }

    @Override
    protected long token(long hashSeed) {
        return ThreadLocalRandom.current().nextLong();
    }

    @Override
    protected byte[] encode(Hello server) {
        int lists = Hello.ALL_LISTS | (server.has(Hello.IPS) ? Hello.LIST_IPS : 0);
        // A new login retires all connections, so this is the credential with which the connection was opened.
        return Hello.request(server.shard, server.cluster, lists, engine.login.credential);
    }

    @Override
    protected Object decode(int status, Reader reply) {
        return new Hello(reply);
    }

    @Override
    protected Catalog.Entry toResult(Object answer) {
        return name == null ? null : engine.catalog.find(name);
    }
}
