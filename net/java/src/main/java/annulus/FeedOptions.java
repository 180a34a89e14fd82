package annulus;

import annulus.internal.Wire;
import java.util.EnumSet;
import java.util.Objects;
import java.util.Set;

/** Where a change feed begins and ends. Options are immutable: each method returns a changed copy. */
public final class FeedOptions {
    /** Null for a full copy. */
    final Cursor since;
    final byte[] prefix;

    private final EnumSet<Flag> flags;

    enum Flag {
        ENDS_WHEN_CAUGHT_UP,
        ALLOWS_MISSING_NODES,
        REPORTS_EXPIRY,
        /** Repeats a failed request until it is refused. */
        PERSISTS,
        /** Requests exceptions if the nodes support them, so that keys expire while a node is down. */
        PREFERS_EXCEPTIONS,
        /** No caller waits for the pages, so they complete on the driver's own threads. */
        RUNS_IN_BACKGROUND
    }

    /** Creates the options of a feed that begins with a full copy, and then follows all changes. */
    public FeedOptions() {
        this(null, Wire.EMPTY, EnumSet.of(Flag.PERSISTS));
    }

    private FeedOptions(Cursor since, byte[] prefix, EnumSet<Flag> flags) {
        this.since = since;
        this.prefix = prefix;
        this.flags = flags;
    }

    /** Continues from a cursor, which must have been issued for the same prefix or a shorter one. */
    public FeedOptions since(Cursor cursor) {
        return new FeedOptions(Objects.requireNonNull(cursor, "cursor"), prefix, flags);
    }

    /** Keeps the keys, or the groups of ordered items, that begin with a prefix. */
    public FeedOptions prefix(byte[] bytes) {
        return new FeedOptions(since, Objects.requireNonNull(bytes, "prefix").clone(), flags);
    }

    /** Keeps the keys, or the groups of ordered items, that begin with a prefix in UTF-8. */
    public FeedOptions prefix(String text) {
        return prefix(Checks.utf8(text, "prefix"));
    }

    /**
     * Ends after all writes that were acknowledged before the first page. From format version 6, a linearizable feed
     * requires only a majority for that. Any other feed delivers its changes while a node has crashed, but then fails
     * instead of ending.
     */
    public FeedOptions untilCaughtUp() {
        return with(Flag.ENDS_WHEN_CAUGHT_UP).without(Flag.PERSISTS);
    }

    /**
     * Continues, and ends, without the writes that only a crashed or unreachable node may have. The cursor then names
     * {@linkplain Cursor#missingNodes those nodes}, and a reader that continues from it receives their writes later.
     */
    public FeedOptions allowMissingNodes() {
        return with(Flag.ALLOWS_MISSING_NODES);
    }

    /**
     * Delivers a delete when a value {@linkplain FeedPage#expiredAt has expired}, and omits the puts that only renew a
     * TTL. A read confirms each expiry, so nothing expires during an outage. The reader keeps every key with a TTL in
     * memory. With {@link #since}, it first reads a full copy to find those keys, and delivers the copy's deletes.
     */
    public FeedOptions reportExpiry() {
        return with(Flag.REPORTS_EXPIRY);
    }

    boolean has(Flag flag) {
        return flags.contains(flag);
    }

    FeedOptions with(Flag... added) {
        EnumSet<Flag> changed = flags.clone();
        changed.addAll(Set.of(added));
        return new FeedOptions(since, prefix, changed);
    }

    FeedOptions without(Flag removed) {
        EnumSet<Flag> changed = flags.clone();
        changed.remove(removed);
        return new FeedOptions(since, prefix, changed);
    }

    FeedOptions fromStart() {
        return new FeedOptions(null, prefix, flags);
    }
}
