package annulus.internal;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;

/** The future of a call, or a stage that depends on it. It reports cancellations and waiting callbacks to the loop. */
final class CallFuture<T> extends Stage<T> {
    /** Empty once the call has completed, so that a future that the application keeps holds only its own result. */
    private final AtomicReference<Call<?>> call;
    private final boolean isDependent;

    CallFuture(Call<?> call) {
        this.call = new AtomicReference<>(call);
        isDependent = false;
    }

    private CallFuture(CallFuture<?> source) {
        call = source.call;
        isDependent = true;
    }

    void detach() {
        call.set(null);
    }

    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        return new CallFuture<>(this);
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
        return stopCallIf(super.cancel(mayInterrupt));
    }

    @Override
    public boolean complete(T value) {
        return stopCallIf(super.complete(value));
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
        return stopCallIf(super.completeExceptionally(error));
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        beforeWaiting();
        return super.get();
    }

    @Override
    public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        beforeWaiting();
        return super.get(timeout, unit);
    }

    @Override
    public T join() {
        beforeWaiting();
        return super.join();
    }

    private boolean stopCallIf(boolean isDone) {
        Call<?> running = call.get();
        if (isDone && !isDependent && running != null && running.engine != null) {
            running.engine.loop.submit(() -> running.engine.dispatcher.cancel(running));
        }
        return isDone;
    }

    /** A callback can wait for a call that it has not started, whose completion would be queued behind it. */
    private void beforeWaiting() {
        Call<?> awaited = call.get();
        Scope scope = Scope.current();
        if (awaited != null && scope != null && awaited.origin != scope) {
            awaited.engine.loop.submit(() -> {
                awaited.origin = scope;
                if (awaited.hasEnded) {
                    awaited.engine.loop.callbacks.add(awaited, scope);
                }
            });
        }
    }
}
