package annulus.internal;

/** Completes once the earlier calls on a key have ended, and can then hold the key for a sequence of calls. */
public final class Gate extends LocalCall {
    public Gate(Engine engine, Catalog.Entry namespace, Object key, Order order, long timeout) {
        super(namespace, timeout);
        this.engine = engine;
        orderBy(key, order);
    }

    /** Lets later calls begin. A gate that still waits fails. */
    public void open() {
        engine.loop.submit(() -> engine.dispatcher.open(this));
    }
}
