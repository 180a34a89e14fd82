package annulus.internal;

/** Completes once the earlier calls on a key have ended, and can then hold the key for a sequence of calls. */
public final class Gate extends LocalCall {
    volatile boolean isEarly;

    public Gate(Engine engine, Catalog.Entry namespace, Object key, Order order, long timeout) {
        super(namespace, timeout);
        this.engine = engine;
        orderBy(key, order);
    }

    /** Returns whether the gate has completed without holding the key. */
    public boolean isEarly() {
        return isEarly;
    }

    /** Reports that the gate's sequence writes the key. */
    public void noteWrite() {
        engine.loop.submit(() -> namespace.order.noteWrite(this));
    }

    /** Reports that the gate's sequence has ended without a write. A series of those lets gates complete early. */
    public void noteSkip() {
        engine.loop.submit(() -> engine.dispatcher.noteSkip(this));
    }

    /** Lets later calls begin. A gate that still waits fails. */
    public void open() {
        engine.loop.submit(() -> engine.dispatcher.open(this));
    }
}
