package annulus;

import annulus.internal.Wire;
import java.util.Objects;

/** Where a change feed begins and ends. Options are immutable: each method returns a changed copy. */
public final class FeedOptions {
    /** Null for a full copy. */
    final Cursor since;
    final byte[] prefix;
    final boolean endsWhenCaughtUp;
    final boolean allowsMissingNodes;

    /** Creates the options of a feed that begins with a full copy, and then follows all changes. */
    public FeedOptions() {
        this(null, Wire.EMPTY, false, false);
    }

    private FeedOptions(Cursor since, byte[] prefix, boolean endsWhenCaughtUp, boolean allowsMissingNodes) {
        this.allowsMissingNodes = allowsMissingNodes;
        this.since = since;
        this.prefix = prefix;
        this.endsWhenCaughtUp = endsWhenCaughtUp;
    }

    /** Continues from a cursor, which must have been issued for the same prefix or a shorter one. */
    public FeedOptions since(Cursor cursor) {
        return new FeedOptions(Objects.requireNonNull(cursor, "cursor"), prefix, endsWhenCaughtUp, allowsMissingNodes);
    }

    /** Keeps the keys, or the groups of ordered items, that begin with a prefix. */
    public FeedOptions prefix(byte[] bytes) {
        return new FeedOptions(since, Objects.requireNonNull(bytes, "prefix").clone(), endsWhenCaughtUp,
                allowsMissingNodes);
    }

    /** Keeps the keys, or the groups of ordered items, that begin with a prefix in UTF-8. */
    public FeedOptions prefix(String text) {
        return prefix(Checks.utf8(text, "prefix"));
    }

    /**
     * Ends after all writes that were acknowledged before the first page. While a node has crashed, the changes arrive,
     * but the feed then fails instead of ending.
     */
    public FeedOptions untilCaughtUp() {
        return new FeedOptions(since, prefix, true, allowsMissingNodes);
    }

    /**
     * Continues, and ends, without the writes that only a crashed or unreachable node may have. The cursor then names
     * {@linkplain Cursor#missingNodes those nodes}, and a reader that continues from it receives their writes later.
     */
    public FeedOptions allowMissingNodes() {
        return new FeedOptions(since, prefix, endsWhenCaughtUp, true);
    }
}
