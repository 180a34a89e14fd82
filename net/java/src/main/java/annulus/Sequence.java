package annulus;

import annulus.internal.Alarm;
import annulus.internal.Call;
import annulus.internal.Engine;
import annulus.internal.Scope;
import annulus.internal.Stage;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.BiConsumer;

/** Runs any number of calls, one after another and in constant memory, until its result is completed or cancelled. */
final class Sequence<R> {
    final CompletableFuture<R> result = new Stage<>();
    final Engine engine;

    private final Scope scope;
    private volatile Call<?> current;

    Sequence(Engine engine) {
        this(engine, null);
    }

    /** Unless the scope is null, it selects the threads of all steps. */
    Sequence(Engine engine, Scope scope) {
        this.scope = scope;
        this.engine = engine;
        Futures.onEnd(result, (value, error) -> {
            if (current != null) {
                current.future.cancel(false);
            }
        });
    }

    static long random(long from, long to) {
        return ThreadLocalRandom.current().nextLong(from, to);
    }

    <T> void run(Call<T> call, BiConsumer<T, Throwable> next) {
        if (scope != null) {
            call.completeIn(scope);
        }
        current = call;
        if (!result.isDone()) {
            Futures.then(call.future, result, (value, error) -> {
                if (!result.isDone()) {
                    next.accept(value, error);
                }
            });
            engine.submit(call);
        }
    }

    /** Fails the sequence if the client is closed, so a loop with a pause cannot outlive the client. */
    void pause(long nanoseconds, Runnable next) {
        run(new Alarm(nanoseconds), (nothing, error) -> {
            if (error == null) {
                next.run();
            } else {
                fail(error);
            }
        });
    }

    void fail(Throwable error) {
        result.completeExceptionally(error);
    }
}
