package annulus;

import annulus.internal.Engine;
import java.util.Iterator;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/**
 * The states of one linearizable key: the present one, and then a new one after each write, delete or expiry. States
 * can be skipped, but never go back. A wait has no timeout, and outlasts failures of nodes.
 */
public final class KeyWatch implements Iterable<Entry>, AutoCloseable {
    private final Engine engine;
    private final Watcher watcher;
    private final PageHandover<Entry> handover = new PageHandover<>(new Source());
    private volatile Sequence<Entry> wait;
    private volatile boolean isClosed;

    KeyWatch(Namespace namespace, Key key) {
        engine = namespace.engine;
        watcher = new Watcher(namespace, key, "watch", Long.MAX_VALUE);
    }

    /** Waits for the next state. An absent key has no values. */
    public Entry next() {
        return engine.await(handover::next, false);
    }

    /** Starts {@link #next}. The previous future must be done. A cancelled future loses no state. */
    public CompletableFuture<Entry> nextAsync() {
        return handover.next();
    }

    /** Returns a blocking iterator over the next states, which ends when the watch is closed. */
    @Override
    public Iterator<Entry> iterator() {
        return Stream.generate(this::nextUnlessClosed).takeWhile(Objects::nonNull).iterator();
    }

    /** Stops watching. A wait in progress fails with {@link NotStartedException}. */
    @Override
    public void close() {
        isClosed = true;
        if (wait != null) {
            wait.fail(new NotStartedException(Status.NONE, "the watch is closed"));
        }
    }

    private Entry nextUnlessClosed() {
        try {
            return next();
        } catch (NotStartedException error) {
            if (isClosed) {
                return null;
            }
            throw error;
        }
    }

    private final class Source implements PageSource<Entry> {
        @Override
        public CompletableFuture<Entry> fetch() {
            wait = new Sequence<>(engine);
            if (isClosed) {
                close();
            } else {
                watcher.next(wait, wait.result::complete);
            }
            return wait.result;
        }

        @Override
        public boolean hasEnded() {
            return false;
        }
    }
}
