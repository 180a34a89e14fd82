package annulus;

import static annulus.internal.Loop.MS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.ExpiryTracker.Tracked;
import annulus.internal.Wire;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** Which records reach the consumer of a feed or a mirror. All times are in milliseconds. */
class ExpiryTrackerTest {
    private static final Key KEY = Key.of("k");

    private final ExpiryTracker tracker = new ExpiryTracker(ExpiryTracker.Purpose.FEED);
    private final TrackedChanges output = new TrackedChanges();

    @Test
    void renewalsAndOutdatedRecordsAreDropped() {
        Stream.of(put(2, 1, 50), put(1, 9, 50), put(2, 1, 50), put(3, 1, 60), put(4, 2, 60), put(5, 2, 0),
                put(6, 2, 70), delete(6), put(6, 2, 70)).forEach(change -> tracker.apply(change, output));
        assertEquals(List.of("put 2", "put 4", "put 5", "put 6", "expired 6"), delivered());
    }

    @Test
    void dueKeyIsReadWithGrowingPausesUntilItIsAbsent() {
        tracker.apply(put(1, 1, 50), output);
        advance(49);
        assertEquals(List.of(), tracker.takeDue(0, 10));
        advance(50);
        tracker.onReadFailed(tracker.takeDue(0, 10).get(0), 0);
        assertTrue(tracker.hasUnchecked() && tracker.takeDue(99 * MS, 10).isEmpty());
        tracker.onRead(tracker.takeDue(100 * MS, 10).get(0), version(1), 100 * MS, output);
        assertTrue(!tracker.hasUnchecked() && tracker.takeDue(299 * MS, 10).isEmpty());
        tracker.onRead(tracker.takeDue(300 * MS, 10).get(0), Watcher.ABSENT, 0, output);
        advance(51);
        tracker.apply(delete(1), output);
        assertEquals(List.of("put 1", "expired 1"), delivered());
        advance(6000);
        assertEquals(0, tracker.size());
    }

    @Test
    void readDoesNotExpireANewerRecord() {
        tracker.apply(put(1, 1, 50), output);
        advance(50);
        Tracked due = tracker.takeDue(0, 10).get(0);
        tracker.apply(put(60, 2, 0), output);
        tracker.onRead(due, Watcher.ABSENT, 0, output);
        assertEquals(List.of("put 1", "put 60"), delivered());
        advance(60);
        assertEquals(0, tracker.size());
    }

    @Test
    void keyExpiresIfItsNewerVersionIsLost() {
        tracker.apply(put(1, 1, 50), output);
        advance(50);
        tracker.onRead(tracker.takeDue(0, 10).get(0), put(60, 2, 0).version(), 0, output);
        assertEquals(1, tracker.takeDue(Long.MAX_VALUE / 2, 10).size());
    }

    @Test
    void surveyedPutIsStillDelivered() {
        tracker.survey(put(2, 1, 50), output);
        assertEquals(List.of(), delivered());
        Stream.of(put(1, 1, 40), put(2, 1, 50), put(3, 1, 60)).forEach(change -> tracker.apply(change, output));
        assertEquals(List.of("put 2"), delivered());
    }

    @Test
    void mirrorCombinesTheChangesOfAKey() {
        MirrorStore store = new MirrorStore();
        store.apply(new FeedPage(List.of(put(1, 1, 0), delete(2)), Optional.empty()));
        assertFalse(store.hasUndelivered());
        store.apply(new FeedPage(List.of(put(3, 1, 0), put(4, 2, 50)), Optional.empty()));
        assertTrue(store.takeOldest().previous().isEmpty());
        store.apply(new FeedPage(List.of(put(5, 2, 60)), Optional.empty()));
        assertTrue(!store.hasUndelivered() && store.values().get(KEY).version().equals(version(5)));
        store.apply(new FeedPage(List.of(delete(6)), Optional.empty()));
        store.replace(Map.of(KEY, put(1, 3, 0).value().orElseThrow()), Instant.EPOCH);
        MirrorChange change = store.takeOldest();
        assertEquals(List.of(version(5), version(1)),
                List.of(change.previous().orElseThrow().version(), change.value().orElseThrow().version()));
    }

    private List<String> delivered() {
        return output.stream().map(change -> (change.value().isPresent() ? "put "
                : output.expiredAt(change).isPresent() ? "expired " : "delete ")
                + Watermark.toMicros(change.version().timestamp()) / 1000).toList();
    }

    private void advance(long time) {
        tracker.advance(new Cursor(new Watermark(0, 0, 0, 0, version(time).timestamp(), 0), Wire.EMPTY));
    }

    private static Version version(long time) {
        return new Version(time * 1000 << 12, 0, 1);
    }

    private static Change put(long time, int value, long expiry) {
        return new Change(KEY, version(time), Optional.of(new Value(new byte[] {(byte) value}, version(time), expiry)));
    }

    private static Change delete(long time) {
        return new Change(KEY, version(time), Optional.empty());
    }
}
