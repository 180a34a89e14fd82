package annulus;

import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;

/** Chains futures without wrapping their exceptions. */
final class Futures {
    private Futures() { }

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
        source.whenComplete((value, error) -> run(result, () -> step.accept(value, error)));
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
        whole.whenComplete((value, error) -> {
            if (!part.isDone()) {
                part.cancel(false);
            }
        });
        return part;
    }
}
