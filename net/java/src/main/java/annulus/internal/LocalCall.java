package annulus.internal;

/** A call that sends nothing. Like every call, it ends by its deadline, and fails when the client is closed. */
public abstract class LocalCall extends Call<Void> {
    LocalCall(Catalog.Entry namespace, long timeout) {
        super(0, namespace, timeout, Loop.time() + timeout);
    }

    @Override
    protected long token(long hashSeed) {
        throw new AssertionError("a local call sends nothing");
    }

    @Override
    protected byte[] encode(Hello server) {
        throw new AssertionError("a local call sends nothing");
    }

    @Override
    protected Object decode(int status, Reader reply) {
        throw new AssertionError("a local call sends nothing");
    }

    @Override
    protected Void toResult(Object answer) {
        return null;
    }
}
