package annulus;

import annulus.internal.Stage;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;

/** Chains futures without wrapping their exceptions. */
final class Futures {
    private Futures() { }

    /** Runs a step that never blocks, so it need not wait among the application's callbacks. */
    static <T> void onEnd(CompletableFuture<T> source, BiConsumer<T, Throwable> step) {
        if (source instanceof Stage<T> stage) {
            stage.addStep(step);
        } else {
            source.whenComplete(step);
        }
    }

    static <T> void forward(CompletableFuture<T> source, CompletableFuture<T> target) {
        then(source, target, (value, error) -> {
            if (error == null) {
                target.complete(value);
            } else {
                target.completeExceptionally(error);
            }
        });
    }

    /** Runs the next step of an operation. Whatever the step throws becomes the operation's result. */
    static <T> void then(CompletableFuture<T> source, CompletableFuture<?> result, BiConsumer<T, Throwable> step) {
        onEnd(source, (value, error) -> run(result, () -> step.accept(value, error)));
    }

    static void run(CompletableFuture<?> result, Runnable step) {
        try {
            step.run();
        } catch (Throwable error) {
            result.completeExceptionally(error);
        }
    }

    /** Cancels a part of an operation when the operation ends. */
    static <T> CompletableFuture<T> partOf(CompletableFuture<?> whole, CompletableFuture<T> part) {
        onEnd(whole, (value, error) -> {
            if (!part.isDone()) {
                part.cancel(false);
            }
        });
        return part;
    }
}
