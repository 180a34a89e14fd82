package annulus.internal;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Executor;
import java.util.function.BiConsumer;
import java.util.function.BiFunction;
import java.util.function.Consumer;
import java.util.function.Function;

/** A future that the application can receive. It can complete while its callbacks wait in a {@link CallbackPool}. */
public class Stage<T> extends CompletableFuture<T> {
    /** Adds a step of the driver. The step must not block, and runs even if the pool is full. */
    public void addStep(BiConsumer<? super T, ? super Throwable> step) {
        super.whenComplete(step);
    }

    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        return new Stage<>();
    }

    @Override
    public <U> CompletableFuture<U> thenApply(Function<? super T, ? extends U> callback) {
        return thenApplyAsync(callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<Void> thenAccept(Consumer<? super T> callback) {
        return thenAcceptAsync(callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<Void> thenRun(Runnable callback) {
        return thenRunAsync(callback, executorFor(callback));
    }

    @Override
    public <U> CompletableFuture<U> thenCompose(Function<? super T, ? extends CompletionStage<U>> callback) {
        return thenComposeAsync(callback, executorFor(callback));
    }

    @Override
    public <U, V> CompletableFuture<V> thenCombine(CompletionStage<? extends U> other,
            BiFunction<? super T, ? super U, ? extends V> callback) {
        return thenCombineAsync(other, callback, executorFor(callback, other));
    }

    @Override
    public <U> CompletableFuture<Void> thenAcceptBoth(CompletionStage<? extends U> other,
            BiConsumer<? super T, ? super U> callback) {
        return thenAcceptBothAsync(other, callback, executorFor(callback, other));
    }

    @Override
    public CompletableFuture<Void> runAfterBoth(CompletionStage<?> other, Runnable callback) {
        return runAfterBothAsync(other, callback, executorFor(callback, other));
    }

    @Override
    public <U> CompletableFuture<U> applyToEither(CompletionStage<? extends T> other, Function<? super T, U> callback) {
        return applyToEitherAsync(other, callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<Void> acceptEither(CompletionStage<? extends T> other, Consumer<? super T> callback) {
        return acceptEitherAsync(other, callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<Void> runAfterEither(CompletionStage<?> other, Runnable callback) {
        return runAfterEitherAsync(other, callback, executorFor(callback));
    }

    @Override
    public <U> CompletableFuture<U> handle(BiFunction<? super T, Throwable, ? extends U> callback) {
        return handleAsync(callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<T> whenComplete(BiConsumer<? super T, ? super Throwable> callback) {
        return whenCompleteAsync(callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<T> exceptionally(Function<Throwable, ? extends T> callback) {
        return exceptionallyAsync(callback, executorFor(callback));
    }

    @Override
    public CompletableFuture<T> exceptionallyCompose(Function<Throwable, ? extends CompletionStage<T>> callback) {
        return exceptionallyComposeAsync(callback, executorFor(callback));
    }

    private Executor executorFor(Object callback) {
        return executorFor(callback, this);
    }

    /** The callback of complete futures runs at once, on the thread that adds it. */
    private Executor executorFor(Object callback, CompletionStage<?> other) {
        return isDone() && other.toCompletableFuture().isDone() ? Runnable::run : new CallbackExecutor(callback);
    }
}
