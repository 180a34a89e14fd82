package annulus;

import static annulus.internal.Loop.MS;

import annulus.internal.Alarm;
import annulus.internal.Call;
import annulus.internal.Call.Order;
import annulus.internal.CallbackExecutor;
import annulus.internal.Catalog;
import annulus.internal.Engine;
import annulus.internal.Gate;
import annulus.internal.Loop;
import annulus.internal.Scope;
import annulus.internal.Stage;
import java.util.Comparator;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.BiConsumer;
import java.util.function.Function;

/** Reads a key, and writes a function of it on the condition that the key is unchanged (rule 35). */
final class Update {
    /** How long the function may keep the turn. It could be waiting for another update of the key. */
    private static final long TURN_CALLBACK_MAX = 25 * MS;
    /** The blocking update that the thread is in. */
    private static final ThreadLocal<Update> BLOCKING = new ThreadLocal<>();

    private final CompletableFuture<Optional<byte[]>> result = new Stage<>();
    private final Namespace namespace;
    private final Key key;
    private final Function<Entry, byte[]> function;
    private final WriteOptions expiry;
    private final long deadline;
    private volatile Gate turn;
    private Executor executor;
    private boolean isBlocking;
    private int conflicts;

    /** The name of a second line for the key, in which only updates wait. */
    private record Turn(Key key) { }

    Update(Namespace namespace, Key key, Function<Entry, byte[]> function, WriteOptions expiry) {
        this.namespace = namespace;
        this.key = Objects.requireNonNull(key, "key");
        this.function = Objects.requireNonNull(function, "function");
        this.expiry = Objects.requireNonNull(expiry, "options");
        if (expiry.condition != Call.Condition.NONE || expiry.context.length > 0) {
            throw new IllegalArgumentException("invalid options: update sets the condition and the context itself");
        }
        deadline = Loop.time() + namespace.updateTimeout;
        turn = newTurn();
    }

    private Gate newTurn() {
        return new Gate(namespace.engine, namespace.entry, new Turn(key), Order.HOLD, slack());
    }

    /**
     * Returns whether the thread runs the function of a blocking update of the key. Its blocking calls must not wait in
     * the key's line, because an asynchronous update may hold that line while it waits for its turn.
     */
    static boolean isCalledBack(Catalog.Entry entry, Key key) {
        Update update = BLOCKING.get();
        return update != null && update.namespace.entry == entry && update.key.equals(key);
    }

    /** Holds the key from the first read to the last write, so that the caller's later calls see the update. */
    CompletableFuture<Optional<byte[]>> start() {
        executor = new CallbackExecutor(function);
        return takeTurn(Order.HOLD);
    }

    /** Runs the function on the calling thread. */
    Optional<byte[]> run() {
        namespace.engine.beforeBlocking();
        BlockingQueue<Runnable> steps = new LinkedBlockingQueue<>();
        executor = steps::add;
        isBlocking = true;
        Futures.onEnd(result, (value, error) -> steps.add(() -> { }));
        if (isCalledBack(namespace.entry, key)) {
            read(0);
        } else {
            takeTurn(Order.WAIT);
        }
        Update outer = BLOCKING.get();
        BLOCKING.set(this);
        try {
            while (!result.isDone()) {
                steps.take().run();
            }
        } catch (InterruptedException e) {
            throw Engine.interrupted(result, true);
        } finally {
            BLOCKING.set(outer);
        }
        return Engine.resultOf(result, true);
    }

    /** Returns a future that completes after the gates have opened, because its callbacks may block. */
    private CompletableFuture<Optional<byte[]>> takeTurn(Order amongCalls) {
        Gate line = new Gate(namespace.engine, namespace.entry, key, namespace.order(amongCalls), slack());
        CompletableFuture<Optional<byte[]>> ended = new Stage<>();
        Futures.onEnd(Futures.partOf(ended, result), (value, error) -> {
            turn.open();
            line.open();
            Futures.forward(result, ended);
        });
        pass(line, () -> pass(turn, () -> read(0)));
        return ended;
    }

    private void pass(Gate gate, Runnable next) {
        submit(gate, (nothing, error) -> {
            if (error != null) {
                result.completeExceptionally(error);
            } else if (result.isDone()) {
                gate.open();
            } else {
                next.run();
            }
        });
    }

    private void read(long pause) {
        submit(Operation.read(key), KeyCall.TO_ENTRY, pause, (entry, error) -> {
            if (error == null) {
                executor.execute(() -> Futures.run(result, () -> write(entry)));
            } else {
                result.completeExceptionally(error);
            }
        });
    }

    private byte[] callBack(Entry entry) {
        Alarm lapse = new Alarm(TURN_CALLBACK_MAX);
        lapse.completeIn(Scope.BACKGROUND);
        namespace.engine.submit(lapse).thenRun(turn::open);
        try {
            return function.apply(entry);
        } catch (RuntimeException e) {
            turn.noteSkip();
            throw e;
        } finally {
            lapse.future.cancel(false);
        }
    }

    private void write(Entry entry) {
        byte[] value = callBack(entry);
        Value latest = entry.values().stream().max(Comparator.comparing(Value::version)).orElse(null);
        if (value == null && latest == null) {
            turn.noteSkip();
            result.complete(Optional.empty());
            return;
        }
        turn.noteWrite();
        WriteOptions options = (value == null ? WriteOptions.NONE : expiry).context(entry.context());
        options = latest == null ? options.ifAbsent() : options.ifVersion(latest.version());
        if (value != null && latest != null && expiry.expiry == WriteOptions.Expiry.DEFAULT) {
            options = latest.expiresAt().map(options::expiresAt).orElse(options.neverExpires());
        }
        Operation write = value == null ? Operation.delete(key, options) : Operation.put(key, value, options);
        submit(write, KeyCall.TO_WRITTEN, 0, (written, error) -> {
            if (error == null) {
                result.complete(Optional.ofNullable(value));
            } else if (!(isConflict(error) && readAgain())) {
                result.completeExceptionally(error);
            }
        });
    }

    private static boolean isConflict(Throwable error) {
        return error instanceof ConditionFailedException
                || error instanceof RefusedException refusal && refusal.status() == Status.BAD_CONTEXT;
    }

    /** Returns how long the update can wait, so that its last write does not time out with an unknown outcome. */
    private long slack() {
        return deadline - Loop.time() - namespace.updateTimeout / 10;
    }

    private boolean readAgain() {
        long slack = slack();
        if (slack > 0 && turn.isEarly()) {
            turn = newTurn();
            pass(turn, () -> read(0));
        } else if (slack > 0) {
            read(ThreadLocalRandom.current().nextLong(Math.min(slack, 2 * MS << Math.min(conflicts++, 7))));
        }
        return slack > 0;
    }

    private <T> void submit(Operation operation, Function<Object, T> conversion, long pause,
            BiConsumer<T, Throwable> next) {
        long start = Loop.time() + pause;
        long timeout = Math.max(0, Math.min(namespace.timeout, deadline - start));
        KeyCall<T> call = new KeyCall<>(namespace, operation, conversion, timeout, start);
        call.delay(pause);
        call.orderBy(key, Order.NONE);
        Futures.partOf(result, call.future);
        submit(call, next);
    }

    /** Registers the next step first, so that the step never runs on this thread. */
    private <T> void submit(Call<T> call, BiConsumer<T, Throwable> next) {
        if (isBlocking) {
            call.completeIn(Scope.BLOCKING);
        }
        Futures.then(call.future, result, next);
        namespace.engine.submit(call);
    }
}
