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
            throw new IllegalStateException("the previous page has not arrived yet");
        }
        if (!hasMore()) {
            throw new NoSuchElementException("there are no more pages");
        }
        if (!isPageLeft()) {
            fetched = source.fetch();
        }
        offered = new PageFuture<>();
        Futures.forward(fetched, offered);
        return offered;
    }

    private boolean isPageLeft() {
        return offered != null
                && (!fetched.isDone() || !fetched.isCompletedExceptionally() && !offered.holds(fetched.join()));
    }
}
