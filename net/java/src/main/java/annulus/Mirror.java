package annulus;

import annulus.internal.CallbackExecutor;
import annulus.internal.Engine;
import annulus.internal.Loop;
import annulus.internal.Stage;
import java.time.Duration;
import java.time.Instant;
import java.util.Collections;
import java.util.HashMap;
import java.util.Iterator;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * A local copy of the keys under a prefix, which the change feed keeps current. It is thread-safe.
 *
 * <pre>{@code
 * try (Mirror services = registry.mirror("service/")) {
 *     services.onChange(change -> System.out.println(change));
 *     Optional<Value> address = services.get(Key.of("service/a"));
 * }
 * }</pre>
 *
 * <p>The mirror is <i>ready</i> once it contains every write that was acknowledged before it started. Lookups wait
 * until then. It removes expired keys, and outlasts outages, during which it keeps its keys and its
 * {@linkplain #staleness staleness} grows. After a truncation, a new namespace of the same name or an expired cursor,
 * it builds a new copy, and then switches to that copy. Versions can be lower afterwards. A refusal, a dropped
 * namespace or a closed client ends the mirror, and lookups then return its last state.
 *
 * <p>One consumer receives the changes, from either {@link #onChange} or {@link #next}. The first copy arrives as one
 * change per key, so a consumer that applies the changes equals the mirror. The changes of one key are in order, but
 * <b>those of different keys can arrive in any order</b>. Changes that wait for a slow consumer are combined, so it can
 * skip states. A put that only renews a TTL updates the mirror without a change.
 */
public final class Mirror implements Iterable<MirrorChange>, AutoCloseable {
    private static final long FOREVER = Long.MAX_VALUE / 2;

    private final Engine engine;
    private final String namespaceName;
    private final MirrorSync sync;
    private final CompletableFuture<Void> ready = new Stage<>();
    private final CompletableFuture<Void> ended = new Stage<>();

    /** Also guards the following fields. */
    private final MirrorStore store = new MirrorStore();
    private boolean isReady;
    private boolean isClosed;
    /** Why the mirror has ended by itself, or null. */
    private AnnulusException finalError;
    private Consumer<? super MirrorChange> listener;
    private boolean isListenerRunning;

    Mirror(Namespace namespace, MirrorOptions options) {
        engine = namespace.engine;
        namespaceName = namespace.name();
        sync = new MirrorSync(this, namespace, options.feed);
        sync.start();
    }

    /** Waits until the mirror is ready, also through an outage. Throws the error that has ended the mirror. */
    public void waitReady() {
        waitReady(FOREVER);
    }

    /** Calls {@link #waitReady()}, but returns false if the mirror is not ready in time. */
    public boolean waitReady(Duration timeout) {
        return waitReady(nanoseconds(timeout));
    }

    /** Returns a future that completes when the mirror is ready, or fails if the mirror ends before. */
    public CompletableFuture<Void> ready() {
        return copyOf(ready);
    }

    /** Returns a future that completes when the mirror is closed, or fails with the error that has ended it. */
    public CompletableFuture<Void> ended() {
        return copyOf(ended);
    }

    /** Returns a key's value, or nothing if the key is absent. Do not modify the value's bytes. */
    public Optional<Value> get(Key key) {
        Objects.requireNonNull(key, "key");
        awaitFirstCopy();
        synchronized (store) {
            return Optional.ofNullable(store.values().get(key));
        }
    }

    /** Returns an unmodifiable copy of all keys and values. It need not be a state that the namespace ever had. */
    public Map<Key, Value> snapshot() {
        awaitFirstCopy();
        synchronized (store) {
            return Collections.unmodifiableMap(new HashMap<>(store.values()));
        }
    }

    /** Returns the number of keys. */
    public int size() {
        awaitFirstCopy();
        synchronized (store) {
            return store.values().size();
        }
    }

    /**
     * Returns how old a write can be that the mirror lacks. That is up to about 2 s in a healthy cluster, although most
     * writes arrive within milliseconds. Until the mirror is ready, this returns the time since its start.
     */
    public Duration staleness() {
        return Duration.ofNanos(sync.staleness());
    }

    /** Returns the error that has ended the mirror, or else the last failure from which it has not yet recovered. */
    public Optional<AnnulusException> error() {
        synchronized (store) {
            if (hasEnded()) {
                return Optional.ofNullable(finalError);
            }
        }
        return sync.failure();
    }

    /**
     * Passes each change to a listener, one at a time, beginning with those that no consumer has taken. The listener
     * runs as a {@linkplain annulus callback}: it may block, and use or close the mirror and the client. Its exceptions
     * are logged.
     *
     * @throws IllegalStateException if the mirror already has a listener
     */
    public void onChange(Consumer<? super MirrorChange> consumer) {
        Objects.requireNonNull(consumer, "consumer");
        update(() -> {
            requireNoListener();
            listener = consumer;
        });
    }

    /**
     * Waits for the next change. After the last change of a mirror that has ended, this throws its error.
     *
     * @throws IllegalStateException if the mirror has a listener
     */
    public MirrorChange next() {
        return next(FOREVER).orElseThrow();
    }

    /** Calls {@link #next()}, but returns nothing if no change arrives in time. */
    public Optional<MirrorChange> next(Duration timeout) {
        return next(nanoseconds(timeout));
    }

    /** Returns a blocking iterator over the next changes, which ends when the mirror is closed. */
    @Override
    public Iterator<MirrorChange> iterator() {
        return Stream.generate(this::nextUnlessClosed).takeWhile(Objects::nonNull).iterator();
    }

    /** Stops the mirror, and drops the changes that were not delivered. Waits fail with {@link NotStartedException}. */
    @Override
    public void close() {
        update(() -> {
            isClosed = true;
            store.dropUndelivered();
        });
        sync.stop();
        completeFutures();
    }

    void apply(FeedPage page) {
        update(() -> {
            if (!isClosed) {
                store.apply(page);
            }
        });
    }

    void replace(Map<Key, Value> copy, Instant reach) {
        update(() -> {
            if (!isClosed) {
                store.replace(copy, reach);
                isReady = true;
            }
        });
        engine.execute(null, this::completeFutures);
    }

    void onFinalError(Throwable error) {
        AnnulusException reason = error instanceof AnnulusException known ? known
                : (AnnulusException) new RefusedException(Status.NONE, "the mirror failed: " + error).initCause(error);
        update(() -> finalError = reason);
        engine.execute(null, () -> {
            completeFutures();
            if (!engine.isClosed()) {
                warn("has ended", reason);
            }
        });
    }

    /** Changes the state under the lock, and wakes the consumer. */
    private void update(Runnable change) {
        boolean startsListener;
        synchronized (store) {
            change.run();
            store.notifyAll();
            startsListener = listener != null && !isListenerRunning && store.hasUndelivered();
            isListenerRunning |= startsListener;
        }
        if (startsListener) {
            engine.execute(null, () -> new CallbackExecutor(listener).execute(this::runListener));
        }
    }

    private void runListener() {
        for (MirrorChange change = takeForListener(); change != null; change = takeForListener()) {
            try {
                listener.accept(change);
            } catch (Throwable error) {
                warn("has a listener that threw an exception", error);
            }
        }
    }

    private MirrorChange takeForListener() {
        synchronized (store) {
            isListenerRunning = store.hasUndelivered();
            return isListenerRunning ? store.takeOldest() : null;
        }
    }

    /** The future keeps an exception of the logger from stopping the client's loop. */
    private void warn(String event, Throwable error) {
        CompletableFuture.runAsync(() -> System.getLogger("annulus").log(System.Logger.Level.WARNING,
                "a mirror of namespace `" + namespaceName + "` " + event, error), Runnable::run);
    }

    private void completeFutures() {
        boolean hasCopy;
        AnnulusException reason;
        AnnulusException error;
        synchronized (store) {
            hasCopy = isReady;
            reason = hasEnded() ? reasonOfEnd() : null;
            error = finalError;
        }
        if (hasCopy) {
            ready.complete(null);
        } else if (reason != null) {
            ready.completeExceptionally(reason);
        }
        if (error != null) {
            ended.completeExceptionally(error);
        } else if (reason != null) {
            ended.complete(null);
        }
    }

    private boolean waitReady(long timeout) {
        boolean isInTime = await(() -> isReady || hasEnded(), timeout);
        synchronized (store) {
            if (hasEnded()) {
                throw reasonOfEnd();
            }
        }
        return isInTime;
    }

    private void awaitFirstCopy() {
        await(() -> isReady || hasEnded(), FOREVER);
        synchronized (store) {
            if (!isReady) {
                throw reasonOfEnd();
            }
        }
    }

    private Optional<MirrorChange> next(long timeout) {
        long deadline = Loop.time() + timeout;
        while (await(() -> listener != null || store.hasUndelivered() || hasEnded(), deadline - Loop.time())) {
            synchronized (store) {
                requireNoListener();
                if (store.hasUndelivered()) {
                    return Optional.of(store.takeOldest());
                }
                if (hasEnded()) {
                    throw reasonOfEnd();
                }
            }
        }
        return Optional.empty();
    }

    private MirrorChange nextUnlessClosed() {
        try {
            return next();
        } catch (AnnulusException error) {
            synchronized (store) {
                if (isClosed) {
                    return null;
                }
            }
            throw error;
        }
    }

    /** Returns whether the condition became true in time. It is evaluated under the lock. */
    private boolean await(BooleanSupplier condition, long timeout) {
        long deadline = Loop.time() + timeout;
        synchronized (store) {
            while (!condition.getAsBoolean()) {
                if (Loop.time() >= deadline) {
                    return false;
                }
                engine.beforeBlocking();
                try {
                    TimeUnit.NANOSECONDS.timedWait(store, deadline - Loop.time());
                } catch (InterruptedException e) {
                    // The next iteration throws.
                    Thread.currentThread().interrupt();
                }
            }
            return true;
        }
    }

    private boolean hasEnded() {
        return isClosed || finalError != null;
    }

    private AnnulusException reasonOfEnd() {
        return finalError != null ? finalError : new NotStartedException(Status.NONE, "the mirror is closed");
    }

    private void requireNoListener() {
        if (listener != null) {
            throw new IllegalStateException("the mirror has a listener, which receives all its changes");
        }
    }

    private static CompletableFuture<Void> copyOf(CompletableFuture<Void> source) {
        CompletableFuture<Void> copy = new Stage<>();
        Futures.forward(source, copy);
        return copy;
    }

    private static long nanoseconds(Duration timeout) {
        return Objects.requireNonNull(timeout, "timeout").isNegative() || timeout.isZero() ? 0
                : Checks.timeout(timeout);
    }
}
