package annulus.internal;

/** Holds a key for a sequence of calls. The future completes once the earlier calls on the key have ended. */
public final class Gate extends Call<Void> {
    public Gate(Catalog.Entry namespace, Object key, long timeout) {
        super(0, namespace, timeout, Loop.time() + timeout);
        orderBy(key, Order.HOLD);
    }

    /** Lets later calls begin. Call this after the future has completed. */
    public void open() {
        engine.loop.submit(() -> engine.dispatcher.releaseKey(this));
    }

    @Override
    protected long token(long hashSeed) {
        throw new AssertionError("a gate sends nothing");
    }

    @Override
    protected byte[] encode(Hello server) {
        throw new AssertionError("a gate sends nothing");
    }

    @Override
    protected Object decode(int status, Reader reply) {
        throw new AssertionError("a gate sends nothing");
    }

    @Override
    protected Void toResult(Object answer) {
        return null;
    }
}
