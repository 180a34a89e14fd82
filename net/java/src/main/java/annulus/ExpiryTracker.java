package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;

import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableSet;
import java.util.TreeSet;

/**
 * Keeps the latest record of each key of a feed, to filter the changes and to find the keys that may have expired. It
 * does no I/O, and is not thread-safe.
 *
 * <p>No clock of the client decides an expiry: a key is <i>due</i> once the cursor's reach has passed its expiry time,
 * and has expired once a read has then found it absent. Each record is in at most one queue, so no step scans the keys.
 */
final class ExpiryTracker {
    private static final long RECHECK_MIN = 100 * MS;
    private static final long RECHECK_MAX = 5 * SECOND;
    /** In the unit of timestamps. The read can make a node store the expiry, which then arrives as another delete. */
    private static final long EXPIRED_KEPT = 5_000_000L << 12;
    private static final Comparator<Tracked> BY_TIME = (left, right) -> left.time != right.time
            ? Long.compareUnsigned(left.time, right.time) : left.key.compareTo(right.key);

    private final Purpose purpose;
    private final Map<Key, Tracked> records = new HashMap<>();
    /** By the expiry time in milliseconds. */
    private final NavigableSet<Tracked> expiring = new TreeSet<>(BY_TIME);
    /** The due keys that a read has still found, and those whose read has failed, by the time of the next read. */
    private final NavigableSet<Tracked> surviving = new TreeSet<>(BY_TIME);
    private final NavigableSet<Tracked> unread = new TreeSet<>(BY_TIME);
    /** By the timestamp after which no older record of the key can arrive. */
    private final NavigableSet<Tracked> forgettable = new TreeSet<>(BY_TIME);
    private final MessageDigest sha256;
    private long reach;

    /** A mirror keeps the values, so it receives the renewals too, and recognizes them itself. */
    enum Purpose { FEED, MIRROR }

    /** The latest record of a key. A newer record replaces this object. */
    static final class Tracked {
        final Key key;

        private final Version version;
        /** 0 for a delete, and for a put without a TTL. */
        private long expiryMs;
        private boolean isDeleted;
        private boolean isDelivered;
        /** Of a put with a TTL that a feed has delivered, and otherwise null. */
        private byte[] digest;
        private NavigableSet<Tracked> queue;
        /** The place in the queue. */
        private long time;
        private long recheckPause = RECHECK_MIN;

        private Tracked(Change change) {
            key = change.key();
            version = change.version();
            isDeleted = change.value().isEmpty();
            expiryMs = isDeleted ? 0 : change.value().get().expiryMs;
        }
    }

    ExpiryTracker(Purpose purpose) {
        this.purpose = purpose;
        try {
            sha256 = purpose == Purpose.FEED ? MessageDigest.getInstance("SHA-256") : null;
        } catch (NoSuchAlgorithmException e) {
            throw new AssertionError("every Java platform provides SHA-256", e);
        }
    }

    /** Tracks a record, and appends it to the output unless it is outdated or a renewal. */
    void apply(Change change, TrackedChanges output) {
        Tracked old = records.get(change.key());
        if (!supersedes(change, old)) {
            return;
        }
        Tracked tracked = replace(old, change);
        tracked.isDelivered = true;
        if (tracked.expiryMs != 0 && purpose == Purpose.FEED) {
            tracked.digest = sha256.digest(change.value().orElseThrow().bytes());
        }
        if (tracked.isDeleted && old != null && old.expiryMs != 0 && old.version.equals(tracked.version)) {
            output.appendExpiry(tracked.key, tracked.version, old.expiryMs);
        } else if (old == null || tracked.digest == null || !Arrays.equals(old.digest, tracked.digest)) {
            output.append(change);
        }
    }

    /** Tracks a record of the copy that precedes a feed with a cursor. Only a delete is delivered. */
    void survey(Change change, TrackedChanges output) {
        Tracked old = records.get(change.key());
        if (change.value().isEmpty()) {
            apply(change, output);
        } else if ((old != null || change.value().get().expiryMs != 0) && supersedes(change, old)) {
            replace(old, change);
        }
    }

    /** Notes that all records that the cursor covers were applied. */
    void advance(Cursor cursor) {
        reach = cursor.watermark.reach();
        while (!forgettable.isEmpty() && Long.compareUnsigned(forgettable.first().time, cursor.timestamp()) <= 0) {
            records.remove(forgettable.pollFirst().key);
        }
    }

    /** Returns the keys to read now. Each must be passed to {@link #onRead} or {@link #onReadFailed}. */
    List<Tracked> takeDue(long now, int countMax) {
        List<Tracked> due = new ArrayList<>();
        take(expiring, reachMs(), countMax, due);
        take(unread, now, countMax, due);
        take(surviving, now, countMax, due);
        return due;
    }

    /** Returns whether a due key has not been read successfully, apart from those that were taken. */
    boolean hasUnchecked() {
        return !unread.isEmpty() || hasReached(expiring, reachMs());
    }

    /**
     * The version is {@link Watcher#ABSENT} if the read has found no value. A key with a newer version is read again
     * too, because a crash can lose that version before the feed delivers it.
     */
    void onRead(Tracked tracked, Version found, long now, TrackedChanges output) {
        if (!isCurrent(tracked)) {
            return;
        }
        if (found.equals(Watcher.ABSENT)) {
            output.appendExpiry(tracked.key, tracked.version, tracked.expiryMs);
            tracked.isDeleted = true;
            tracked.isDelivered = true;
            tracked.expiryMs = 0;
            tracked.digest = null;
            long keptUntil = reach + EXPIRED_KEPT;
            long timestamp = tracked.version.timestamp();
            enqueue(tracked, forgettable, Long.compareUnsigned(keptUntil, timestamp) > 0 ? keptUntil : timestamp);
        } else {
            recheck(tracked, surviving, now);
        }
    }

    void onReadFailed(Tracked tracked, long now) {
        if (isCurrent(tracked)) {
            recheck(tracked, unread, now);
        }
    }

    int size() {
        return records.size();
    }

    /** A stored expiry arrives as a delete with the version of the put. */
    private static boolean supersedes(Change change, Tracked old) {
        int order = old == null ? 1 : change.version().compareTo(old.version);
        return order > 0 || order == 0 && !old.isDeleted && (change.value().isEmpty() || !old.isDelivered);
    }

    private Tracked replace(Tracked old, Change change) {
        if (old != null && old.queue != null) {
            old.queue.remove(old);
        }
        Tracked tracked = new Tracked(change);
        records.put(tracked.key, tracked);
        if (tracked.expiryMs != 0) {
            enqueue(tracked, expiring, tracked.expiryMs);
        } else if (tracked.isDeleted || purpose == Purpose.FEED) {
            enqueue(tracked, forgettable, tracked.version.timestamp());
        }
        return tracked;
    }

    private boolean isCurrent(Tracked tracked) {
        return records.get(tracked.key) == tracked;
    }

    private long reachMs() {
        return Watermark.toMicros(reach) / 1000;
    }

    private static void recheck(Tracked tracked, NavigableSet<Tracked> queue, long now) {
        enqueue(tracked, queue, now + tracked.recheckPause);
        tracked.recheckPause = Math.min(2 * tracked.recheckPause, RECHECK_MAX);
    }

    private static void enqueue(Tracked tracked, NavigableSet<Tracked> queue, long time) {
        assert tracked.queue == null;
        tracked.queue = queue;
        tracked.time = time;
        queue.add(tracked);
    }

    private static void take(NavigableSet<Tracked> queue, long time, int countMax, List<Tracked> taken) {
        while (taken.size() < countMax && hasReached(queue, time)) {
            Tracked tracked = queue.pollFirst();
            tracked.queue = null;
            taken.add(tracked);
        }
    }

    private static boolean hasReached(NavigableSet<Tracked> queue, long time) {
        return !queue.isEmpty() && Long.compareUnsigned(queue.first().time, time) <= 0;
    }
}
