package annulus;

import annulus.internal.Engine;
import java.util.concurrent.CompletableFuture;

/**
 * A reader of a namespace's change feed. It repeats a failed request until it is refused, even if all nodes are down.
 * With {@link FeedOptions#untilCaughtUp}, it reports the error after 30 s, and the next call then continues at the same
 * place. After a {@link Status} that begins with {@code CURSOR_}, discard all changes and begin a full copy.
 */
public final class Feed implements AutoCloseable {
    private final Engine engine;
    private final FeedSource reader;
    private final PageHandover<FeedPage> handover;

    Feed(Namespace namespace, FeedOptions options) {
        engine = namespace.engine;
        reader = options.has(FeedOptions.Flag.REPORTS_EXPIRY) ? TrackedReader.forFeed(namespace, options)
                : new FeedReader(namespace, options);
        handover = new PageHandover<>(reader);
    }

    /** Returns false once the feed is closed or {@linkplain FeedOptions#untilCaughtUp has caught up}. */
    public boolean hasMore() {
        return handover.hasMore();
    }

    /** Returns the next page. Without changes, an empty page arrives within about 1 s. Requires {@link #hasMore}. */
    public FeedPage nextPage() {
        return engine.await(handover::next, false);
    }

    /** Starts {@link #nextPage}. The previous page must have arrived. A cancelled future loses no change. */
    public CompletableFuture<FeedPage> nextPageAsync() {
        return handover.next();
    }

    /** Stops reading. A wait in progress fails with {@link NotStartedException}. */
    @Override
    public void close() {
        reader.close();
    }
}
