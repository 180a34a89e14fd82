package annulus.internal;

/** Completes once the earlier calls on a key have ended, and can then hold the key for a sequence of calls. */
public final class Gate extends LocalCall {
    public Gate(Catalog.Entry namespace, Object key, Order order, long timeout) {
        super(namespace, timeout);
        orderBy(key, order);
    }

    /** Lets later calls begin. Call this after the future has completed. */
    public void open() {
        engine.loop.submit(() -> engine.dispatcher.releaseKey(this));
    }
}
