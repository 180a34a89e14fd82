package annulus;

import java.util.concurrent.CompletableFuture;

/** Produces pages, one at a time. Its futures are never cancelled. */
interface PageSource<P> {
    CompletableFuture<P> fetch();

    /** Returns whether the last page was fetched. */
    boolean hasEnded();
}
