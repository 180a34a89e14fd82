package annulus;

/** The options of {@link Namespace#mirror}. Options are immutable: each method returns a changed copy. */
public final class MirrorOptions {
    final FeedOptions feed;

    /** Creates the options of a mirror of the whole namespace. */
    public MirrorOptions() {
        this(new FeedOptions());
    }

    private MirrorOptions(FeedOptions feed) {
        this.feed = feed;
    }

    /** Keeps the keys, or the groups of ordered items, that begin with a prefix. */
    public MirrorOptions prefix(byte[] bytes) {
        return new MirrorOptions(feed.prefix(bytes));
    }

    /** Keeps the keys, or the groups of ordered items, that begin with a prefix in UTF-8. */
    public MirrorOptions prefix(String text) {
        return new MirrorOptions(feed.prefix(text));
    }

    /**
     * Lets the mirror of an {@code lww} namespace become ready, and count as current, without the writes that only a
     * crashed or unreachable node may have. A linearizable mirror continues with a majority without this option.
     */
    public MirrorOptions allowMissingNodes() {
        return new MirrorOptions(feed.allowMissingNodes());
    }
}
