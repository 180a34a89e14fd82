package annulus;

import annulus.internal.Binding;
import annulus.internal.Call.Order;
import annulus.internal.Catalog;
import annulus.internal.Engine;
import annulus.internal.Loop;
import annulus.internal.Scope;
import annulus.internal.Stage;
import annulus.internal.Wire;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/**
 * Reads and writes the keys of one namespace. A handle is immutable, thread-safe and cheap to derive.
 *
 * <p>If the namespace is dropped and created again, the handle switches to the new one. If only one of the two has
 * ordered items, the handle's calls fail with {@link Status#NO_NAMESPACE} instead, and you must open it again.
 *
 * <p>One caller's calls on one key take effect in the order in which they started, even if they are asynchronous. A
 * blocking call waits at most 50 ms for the calls of other threads. Scans, ranges and
 * {@linkplain #deleteRange range deletes} are not part of this order. Calls copy the arrays that they are given.
 * The {@linkplain annulus package} describes errors, callbacks and cancellation.
 */
public final class Namespace {
    final Engine engine;
    final Catalog.Entry entry;
    final long timeout;
    final long updateTimeout;
    final Level readLevel;
    final Level writeLevel;

    final Extras extras;
    private final String name;

    /** The settings that few handles change. A {@code stalenessMs} of 0 is no limit. */
    record Extras(int stalenessMs, boolean acceptsStale, boolean isOrdered) { }

    Namespace(Engine engine, String name, Catalog.Entry entry, long timeout, long updateTimeout, Level readLevel,
            Level writeLevel) {
        this(engine, name, entry, timeout, updateTimeout, readLevel, writeLevel, new Extras(0, false, true));
    }

    private Namespace(Engine engine, String name, Catalog.Entry entry, long timeout, long updateTimeout,
            Level readLevel, Level writeLevel, Extras extras) {
        this.extras = extras;
        this.engine = engine;
        this.name = name;
        this.entry = entry;
        this.timeout = timeout;
        this.updateTimeout = updateTimeout;
        this.readLevel = Objects.requireNonNull(readLevel, "readLevel");
        this.writeLevel = Objects.requireNonNull(writeLevel, "writeLevel");
    }

    /** Returns the namespace's name. */
    public String name() {
        return name;
    }

    /** Returns the namespace's mode. */
    public NamespaceMode mode() {
        return entry.mode();
    }

    /** Returns whether the keys consist of a group and an item. */
    public boolean hasItems() {
        return entry.hasItems();
    }

    /** Returns a handle with another timeout for each call, page and {@link #update}. */
    public Namespace withTimeout(Duration time) {
        long nanoseconds = Checks.timeout(time);
        return new Namespace(engine, name, entry, nanoseconds, nanoseconds, readLevel, writeLevel, extras);
    }

    /** Returns a handle that reads keys and ranges at another consistency level. */
    public Namespace withReadLevel(Level level) {
        return new Namespace(engine, name, entry, timeout, updateTimeout, level, writeLevel, extras);
    }

    /** Returns a handle that writes at another consistency level. */
    public Namespace withWriteLevel(Level level) {
        return new Namespace(engine, name, entry, timeout, updateTimeout, readLevel, level, extras);
    }

    /** Returns a handle whose reads of keys fail unless they reflect every write that is older than this time. */
    public Namespace withMaxStaleness(Duration time) {
        if (Objects.requireNonNull(time, "time").isNegative() || time.isZero()) {
            throw new IllegalArgumentException("invalid staleness " + time + ": expected a positive duration");
        }
        int millis = (int) Math.min((Checks.timeout(time) - 1) / Loop.MS + 1, Integer.MAX_VALUE);
        return with(new Extras(millis, extras.acceptsStale, extras.isOrdered));
    }

    /** Returns a handle whose reads return the freshest data if they cannot meet {@link #withMaxStaleness}. */
    public Namespace withStaleOk() {
        return with(new Extras(extras.stalenessMs, true, extras.isOrdered));
    }

    /**
     * Returns a handle whose calls neither wait for the client's other calls on their key nor delay them. Use it if
     * asynchronous callers share keys, and each waits for a call before it starts the next.
     */
    public Namespace unordered() {
        return with(new Extras(extras.stalenessMs, extras.acceptsStale, false));
    }

    /**
     * Returns a key's value, or nothing if the key is absent.
     *
     * @throws RefusedException if the key has several siblings; use {@link #read} in such a namespace
     */
    public Optional<byte[]> get(Key key) {
        return call(Operation.read(key), KeyCall.TO_BYTES);
    }

    /** Starts {@link #get}. */
    public CompletableFuture<Optional<byte[]>> getAsync(Key key) {
        return start(Operation.read(key), KeyCall.TO_BYTES, Order.HOLD);
    }

    /** Returns all values of a key, with their versions, expiry times and context. */
    public Entry read(Key key) {
        return call(Operation.read(key), KeyCall.TO_ENTRY);
    }

    /** Starts {@link #read}. */
    public CompletableFuture<Entry> readAsync(Key key) {
        return start(Operation.read(key), KeyCall.TO_ENTRY, Order.HOLD);
    }

    /** Stores a value. */
    public WriteResult put(Key key, byte[] value) {
        return put(key, value, WriteOptions.NONE);
    }

    /**
     * Stores a value with a condition, an expiry or a context.
     *
     * @throws ConditionFailedException if the condition is false
     */
    public WriteResult put(Key key, byte[] value, WriteOptions options) {
        return call(Operation.put(key, value, options), KeyCall.TO_WRITTEN);
    }

    /** Starts {@link #put(Key, byte[])}. */
    public CompletableFuture<WriteResult> putAsync(Key key, byte[] value) {
        return putAsync(key, value, WriteOptions.NONE);
    }

    /** Starts {@link #put(Key, byte[], WriteOptions)}. */
    public CompletableFuture<WriteResult> putAsync(Key key, byte[] value, WriteOptions options) {
        return start(Operation.put(key, value, options), KeyCall.TO_WRITTEN, Order.HOLD);
    }

    /** Deletes a key. Deleting an absent key succeeds. */
    public WriteResult delete(Key key) {
        return delete(key, WriteOptions.NONE);
    }

    /**
     * Deletes a key with a version condition or a context.
     *
     * @throws ConditionFailedException if the condition is false
     */
    public WriteResult delete(Key key, WriteOptions options) {
        return call(Operation.delete(key, options), KeyCall.TO_WRITTEN);
    }

    /** Starts {@link #delete(Key)}. */
    public CompletableFuture<WriteResult> deleteAsync(Key key) {
        return deleteAsync(key, WriteOptions.NONE);
    }

    /** Starts {@link #delete(Key, WriteOptions)}. */
    public CompletableFuture<WriteResult> deleteAsync(Key key, WriteOptions options) {
        return start(Operation.delete(key, options), KeyCall.TO_WRITTEN, Order.HOLD);
    }

    /**
     * Replaces a key's values with a function of them, keeps the expiry time, and returns the new value. After a
     * conflict with another write, the update starts again. In a cluster, it is exact only in a linearizable namespace.
     * A client's updates of one key take turns, and the wait counts against their timeout. While the updates write
     * nothing, they overlap.
     *
     * @param function returns the new value, or null to delete the key; runs on the calling thread, possibly many times
     * @throws ConditionFailedException if conflicts persist until the {@linkplain Client.Builder#updateTimeout timeout}
     */
    public Optional<byte[]> update(Key key, Function<Entry, byte[]> function) {
        return update(key, function, WriteOptions.NONE);
    }

    /** Calls {@link #update(Key, Function)}, but gives the new value the expiry of the options, if they have one. */
    public Optional<byte[]> update(Key key, Function<Entry, byte[]> function, WriteOptions options) {
        return new Update(this, key, function, options).run();
    }

    /** Starts {@link #update}. The function runs as a callback, and must not wait for other calls on the same key. */
    public CompletableFuture<Optional<byte[]>> updateAsync(Key key, Function<Entry, byte[]> function) {
        return updateAsync(key, function, WriteOptions.NONE);
    }

    /** Starts {@link #update(Key, Function, WriteOptions)}. */
    public CompletableFuture<Optional<byte[]>> updateAsync(Key key, Function<Entry, byte[]> function,
            WriteOptions options) {
        return new Update(this, key, function, options).start();
    }

    /** Calls {@link #add(Key, long, WriteOptions)} with the namespace's default TTL. */
    public long add(Key key, long delta) {
        return add(key, delta, WriteOptions.NONE);
    }

    /**
     * Atomically adds to a key of a linearizable namespace, and returns the sum. The key stores decimal text, and
     * counts as 0 if it is absent. From format version 6, the call is retried and hedged like a put, and still applied
     * at most once.
     *
     * @param options the expiry of a new key; an existing key keeps its own
     * @throws RefusedException with {@link RefusedException#NOT_INTEGER} or {@link RefusedException#OVERFLOW}
     */
    public long add(Key key, long delta, WriteOptions options) {
        return call(Operation.add(key, delta, options), KeyCall.TO_SUM);
    }

    /** Starts {@link #add(Key, long)}. */
    public CompletableFuture<Long> addAsync(Key key, long delta) {
        return addAsync(key, delta, WriteOptions.NONE);
    }

    /** Starts {@link #add(Key, long, WriteOptions)}. */
    public CompletableFuture<Long> addAsync(Key key, long delta, WriteOptions options) {
        return start(Operation.add(key, delta, options), KeyCall.TO_SUM, Order.HOLD);
    }

    /** Returns a watch of a key in a linearizable namespace. */
    public KeyWatch watch(Key key) {
        return new KeyWatch(this, Objects.requireNonNull(key, "key"));
    }

    /** Calls {@link #lock(Key, LockOptions)} with a TTL of 10 s and an unlimited wait. */
    public KeyLock lock(Key key) {
        return lock(key, new LockOptions());
    }

    /**
     * Waits until a key of a linearizable namespace is absent, and then holds it. Locks are not reentrant. From format
     * version 6, waiters are served in order. A call that fails or is cancelled does not leave the lock taken.
     *
     * @throws ConditionFailedException if the lock is still held after {@link LockOptions#maxWait}
     */
    public KeyLock lock(Key key, LockOptions options) {
        engine.beforeBlocking();
        return Scope.blocking(() -> awaitLock(lockAsync(key, options)));
    }

    private static KeyLock awaitLock(CompletableFuture<KeyLock> future) {
        try {
            return Engine.resultOf(future, false);
        } catch (NotStartedException error) {
            // The lock may have arrived together with an interrupt, and would then renew itself without a holder.
            future.thenAccept(KeyLock::closeAsync);
            throw error;
        }
    }

    /** Starts {@link #lock(Key, LockOptions)}. If cancelling the future returns false, close the lock that it has. */
    public CompletableFuture<KeyLock> lockAsync(Key key, LockOptions options) {
        Objects.requireNonNull(key, "key");
        return LockAcquisition.start(this, key, Objects.requireNonNull(options, "options"));
    }

    /** Executes a batch within one timeout, and returns the outcomes in the order of the operations. */
    public List<Outcome> execute(Batch batch) {
        Objects.requireNonNull(batch, "batch");
        return engine.await(() -> execute(batch, null, Order.WAIT), batch.hasWrites());
    }

    /** Starts {@link #execute}. */
    public CompletableFuture<List<Outcome>> executeAsync(Batch batch) {
        Objects.requireNonNull(batch, "batch");
        return execute(batch, null);
    }

    /** Returns all entries of the namespace, in no useful order. A scan is not a snapshot. */
    public Pages scan() {
        return scan(new ScanOptions());
    }

    /**
     * Returns a part of the entries, or continues an earlier scan.
     *
     * @throws IllegalArgumentException if the position is not from a scan of this namespace and segment
     */
    public Pages scan(ScanOptions options) {
        return new Pages(engine, new Scanner(this, Objects.requireNonNull(options, "options")));
    }

    /** Returns the items of a range in order. A range is not a snapshot. */
    public Pages range(Range range) {
        return new Pages(engine, new Scanner(this, Objects.requireNonNull(range, "range"), false));
    }

    /**
     * Deletes the items of a range, and returns their number. This is not atomic: an error concerns only the last page,
     * and {@link AnnulusException#deletedCount} reports the progress. Repeating the call is safe.
     *
     * <p>A range delete is not ordered with other calls. Wait for earlier writes to the range, or it can miss them.
     *
     * @throws RefusedException if all bounds are missing or empty, without {@link Range#allowWholeGroup}
     */
    public long deleteRange(Range range) {
        RangeDelete delete = new RangeDelete(this, range);
        try {
            return engine.await(delete::start, true);
        } catch (AnnulusException error) {
            throw error.afterDeleting(delete.deletedCount());
        }
    }

    /** Starts {@link #deleteRange}. Wait for the result before you write to the range, or the write can be deleted. */
    public CompletableFuture<Long> deleteRangeAsync(Range range) {
        return new RangeDelete(this, range).start();
    }

    /** Returns a reader of the namespace's change feed. */
    public Feed feed(FeedOptions options) {
        Objects.requireNonNull(options, "options");
        return new Feed(this, options);
    }

    /** Calls {@link #mirror(MirrorOptions)} for the keys, or the groups of ordered items, with a prefix in UTF-8. */
    public Mirror mirror(String prefix) {
        return mirror(new MirrorOptions().prefix(prefix));
    }

    /** Starts a local copy that the change feed keeps current, and returns without waiting for it. */
    public Mirror mirror(MirrorOptions options) {
        return new Mirror(this, Objects.requireNonNull(options, "options"));
    }

    /** With a {@code binding}, the batch does not follow a namespace that is created again. */
    CompletableFuture<List<Outcome>> execute(Batch batch, Binding binding) {
        return execute(batch, binding, Order.HOLD);
    }

    private CompletableFuture<List<Outcome>> execute(Batch batch, Binding binding, Order order) {
        if (batch.size() == 0) {
            return CompletableFuture.completedFuture(List.of());
        }
        CompletableFuture<List<Outcome>> result = new Stage<>();
        Outcome[] outcomes = new Outcome[batch.size()];
        AtomicInteger missing = new AtomicInteger(outcomes.length);
        List<KeyCall<Object>> calls = new ArrayList<>(outcomes.length);
        // The entries on one key keep their order in any case.
        Map<Key, Order> orders = new HashMap<>();
        if (order(order) != Order.HOLD) {
            batch.operations.forEach(it -> orders.merge(it.key(), order(order), (first, second) -> Order.HOLD));
        }
        long now = Loop.time();
        for (Operation operation : batch.operations) {
            int index = calls.size();
            KeyCall<Object> call = new KeyCall<>(this, operation, Function.identity(), timeout, now);
            call.orderBy(operation.key(), orders.getOrDefault(operation.key(), Order.HOLD));
            if (order == Order.WAIT) {
                call.markBlocking();
            }
            call.pin(binding);
            Futures.onEnd(Futures.partOf(result, call.future), (value, error) -> {
                outcomes[index] = new Outcome(error == null ? value : error);
                if (missing.decrementAndGet() == 0) {
                    result.complete(List.of(outcomes));
                }
            });
            calls.add(call);
        }
        engine.submitBatch(calls);
        return result;
    }

    Order order(Order usual) {
        return extras.isOrdered ? usual : Order.NONE;
    }

    /** Returns a handle for the driver's own reads, to which the application's limit of staleness does not apply. */
    Namespace withoutExtras() {
        return with(new Extras(0, false, false));
    }

    private Namespace with(Extras changed) {
        return new Namespace(engine, name, entry, timeout, updateTimeout, readLevel, writeLevel, changed);
    }

    private <T> T call(Operation operation, Function<Object, T> conversion) {
        Order order = Update.isCalledBack(entry, operation.key()) ? Order.NONE : Order.WAIT;
        return engine.await(() -> start(operation, conversion, order), operation.verb() != Wire.GET);
    }

    private <T> CompletableFuture<T> start(Operation operation, Function<Object, T> conversion, Order order) {
        return engine.submit(newCall(operation, conversion, order));
    }

    <T> KeyCall<T> newCall(Operation operation, Function<Object, T> conversion, Order order) {
        KeyCall<T> call = new KeyCall<>(this, operation, conversion, timeout, Loop.time());
        call.orderBy(operation.key(), order(order));
        return call;
    }
}
