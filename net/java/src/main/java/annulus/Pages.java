package annulus;

import annulus.internal.Engine;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * The entries of a scan or a range, which are fetched on demand and can be read once. Each page has its own timeout.
 * After an error or a cancellation, the next call continues at the same place. Pages need not be closed.
 */
public final class Pages implements Iterable<Entry> {
    private final Engine engine;
    private final PageHandover<List<Entry>> handover;
    private final Scanner scanner;
    private Iterator<Entry> page = Collections.emptyIterator();
    private final Iterator<Entry> iterator = new Iterator<>() {
        @Override
        public boolean hasNext() {
            while (!page.hasNext() && hasMore()) {
                page = nextPage().iterator();
            }
            return page.hasNext();
        }

        @Override
        public Entry next() {
            hasNext();
            return page.next();
        }
    };

    Pages(Engine engine, Scanner scanner) {
        this.engine = engine;
        this.scanner = scanner;
        handover = new PageHandover<>(scanner);
    }

    /** Returns whether another page follows. That page can be empty. */
    public boolean hasMore() {
        return handover.hasMore();
    }

    /** Returns the next page, which can be empty although more follow. Requires {@link #hasMore}. */
    public List<Entry> nextPage() {
        return engine.await(handover::next, false);
    }

    /** Starts {@link #nextPage}. The previous page must have arrived. */
    public CompletableFuture<List<Entry>> nextPageAsync() {
        return handover.next();
    }

    /**
     * Returns opaque text, which can contain a key, from which {@link ScanOptions#from} continues this scan. If the
     * iterator is within a page, that page is read again.
     *
     * @throws IllegalStateException if these are the pages of a range
     */
    public String position() {
        return page.hasNext() || handover.isPageLeft() ? scanner.positionBeforePage() : scanner.positionAfterPage();
    }

    /** Returns the iterator over the remaining entries. It blocks while it fetches a page. */
    @Override
    public Iterator<Entry> iterator() {
        return iterator;
    }

    /** Returns the remaining entries as a blocking stream. */
    public Stream<Entry> stream() {
        return StreamSupport.stream(
                Spliterators.spliteratorUnknownSize(iterator, Spliterator.ORDERED | Spliterator.NONNULL), false);
    }
}
