package annulus;

/** Produces the pages of a feed. */
interface FeedSource extends PageSource<FeedPage> {
    /** Stops all requests, and fails a fetch in progress. */
    void close();
}
