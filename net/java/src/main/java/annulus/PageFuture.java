package annulus;

import annulus.internal.Stage;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The future of a page. A thread that is interrupted or times out first stops waiting, and then cancels. The page can
 * arrive between the two, so that cancellation succeeds even then, unless the application has read the page since.
 */
final class PageFuture<P> extends Stage<P> {
    private volatile boolean isAbandoned;
    private volatile boolean isRead;

    /** Returns whether this is the result, without counting as a read. */
    boolean holds(P page) {
        return isDone() && !isCompletedExceptionally() && super.getNow(null) == page;
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
        if (!super.cancel(mayInterrupt) && isAbandoned && !isRead && !isCompletedExceptionally()) {
            obtrudeException(new CancellationException());
        }
        return isCancelled();
    }

    @Override
    public P get() throws InterruptedException, ExecutionException {
        try {
            return read(super.get());
        } catch (InterruptedException e) {
            isAbandoned = true;
            throw e;
        }
    }

    @Override
    public P get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        try {
            return read(super.get(timeout, unit));
        } catch (InterruptedException | TimeoutException e) {
            isAbandoned = true;
            throw e;
        }
    }

    @Override
    public P join() {
        return read(super.join());
    }

    @Override
    public P getNow(P absent) {
        return isDone() ? join() : absent;
    }

    @Override
    public P resultNow() {
        if (!isDone() || isCompletedExceptionally()) {
            throw new IllegalStateException("the future has no page");
        }
        return join();
    }

    /** Every dependent stage is created here, and receives the page. */
    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        return read(new Stage<>());
    }

    private <T> T read(T result) {
        isRead = true;
        return result;
    }
}
