package annulus;

import java.util.NoSuchElementException;
import java.util.concurrent.CompletableFuture;

/** Passes pages to the application. If the application cancels its wait, the next wait receives the page. */
final class PageHandover<P> {
    private final PageSource<P> source;
    private CompletableFuture<P> fetched;
    private PageFuture<P> offered;

    PageHandover(PageSource<P> source) {
        this.source = source;
    }

    synchronized boolean hasMore() {
        return !source.hasEnded() || isPageLeft();
    }

    synchronized CompletableFuture<P> next() {
        if (offered != null && !offered.isDone()) {
            throw new IllegalStateException("the previous result has not arrived yet");
        }
        if (!hasMore()) {
            throw new NoSuchElementException("there are no more pages");
        }
        boolean isLeft = isPageLeft();
        CompletableFuture<P> page = isLeft ? fetched : source.fetch();
        fetched = page;
        offered = new PageFuture<>();
        // A watch can outlast any number of cancelled waits, so they share one callback.
        if (!isLeft || page.isDone()) {
            Futures.onEnd(page, (value, error) -> offer(page));
        }
        return offered;
    }

    private void offer(CompletableFuture<P> page) {
        CompletableFuture<P> target;
        synchronized (this) {
            target = page == fetched ? offered : null;
        }
        if (target != null) {
            Futures.forward(page, target);
        }
    }

    /** Returns whether the application has not received the last page that was requested. */
    synchronized boolean isPageLeft() {
        return offered != null
                && (!fetched.isDone() || !fetched.isCompletedExceptionally() && !offered.holds(fetched.join()));
    }
}
