package annulus.internal;

import annulus.internal.Callbacks.Pool;
import java.util.function.Supplier;

/** A callback or a blocking call. While it runs, it may be waiting for its calls, and for those of their callbacks. */
public final class Scope {
    /** For {@link Call#completeIn}. These are never open, so they do not extend to further calls. */
    public static final Scope BLOCKING = new Scope(Pool.BLOCKING, true, null, null);
    public static final Scope BACKGROUND = new Scope(Pool.BACKGROUND, true, null, null);

    private static final ThreadLocal<Scope> CURRENT = new ThreadLocal<>();

    /** The pool in which further callbacks must wait, or null if this thread may run them. */
    final CallbackPool fullPool;

    private final Pool pool;
    /** Whether its own calls use the pool also after its end, as the pages that a blocking feed reads ahead. */
    private final boolean isLasting;
    private volatile Scope parent;
    private volatile boolean isOpen;

    private Scope(Pool pool, boolean isLasting, Scope parent, CallbackPool fullPool) {
        this.fullPool = fullPool;
        this.pool = pool;
        this.isLasting = isLasting;
        this.parent = parent;
    }

    /** Runs a blocking call, which blocked callbacks must not delay. */
    public static <T> T blocking(Supplier<T> call) {
        Scope scope = new Scope(Pool.BLOCKING, true, null, null);
        Scope previous = scope.open();
        try {
            return call.get();
        } finally {
            scope.close(previous);
        }
    }

    static void callBack(Pool inner, Scope origin, CallbackPool fullPool, Runnable callback) {
        Scope scope = new Scope(inner, false, origin, fullPool);
        Scope previous = scope.open();
        try {
            callback.run();
        } finally {
            // An interrupt that a callback leaves behind must reach neither the next callback nor the selector.
            Thread.interrupted();
            scope.close(previous);
        }
    }

    /** Returns null outside of callbacks and blocking calls. */
    static Scope current() {
        return CURRENT.get();
    }

    static Pool poolFor(Scope origin) {
        Scope scope = origin != null && origin.isLasting ? origin : nearestOpen(origin);
        return scope == null ? Pool.OUTER : scope.pool;
    }

    private static Scope nearestOpen(Scope start) {
        Scope scope = start;
        while (scope != null && !scope.isOpen) {
            scope = scope.parent;
        }
        return scope;
    }

    private Scope open() {
        Scope previous = CURRENT.get();
        isOpen = true;
        CURRENT.set(this);
        return previous;
    }

    private void close(Scope previous) {
        // An endless chain of calls must not keep all its scopes.
        parent = nearestOpen(parent);
        isOpen = false;
        CURRENT.set(previous);
    }
}
