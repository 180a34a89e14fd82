package annulus;

import java.time.Instant;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.Map;

/**
 * The values of a mirror, and the changes that its consumer has not taken. The consumer's state plus those changes
 * always equals the values. Each key has at most one such change. This class is not thread-safe.
 */
final class MirrorStore {
    private final Map<Key, MirrorChange> undelivered = new LinkedHashMap<>();
    private Map<Key, Value> values = new HashMap<>();

    Map<Key, Value> values() {
        return values;
    }

    void apply(FeedPage page) {
        for (Change change : page.changes()) {
            Value previous = apply(change, values);
            note(change.key(), change.value().orElse(null), previous, page.expiredAt(change).isPresent());
        }
    }

    /** Returns the previous value, or null. */
    static Value apply(Change change, Map<Key, Value> target) {
        return change.value().isPresent() ? target.put(change.key(), change.value().get())
                : target.remove(change.key());
    }

    /** Switches to a new copy, which is complete up to the time {@code reach}, and notes the difference. */
    void replace(Map<Key, Value> copy, Instant reach) {
        values.forEach((key, previous) -> {
            if (!copy.containsKey(key)) {
                note(key, null, previous, previous.expiresAt().filter(time -> !time.isAfter(reach)).isPresent());
            }
        });
        copy.forEach((key, value) -> note(key, value, values.get(key), false));
        values = copy;
    }

    boolean hasUndelivered() {
        return !undelivered.isEmpty();
    }

    /** Requires {@link #hasUndelivered}. */
    MirrorChange takeOldest() {
        Iterator<MirrorChange> changes = undelivered.values().iterator();
        MirrorChange oldest = changes.next();
        changes.remove();
        return oldest;
    }

    void dropUndelivered() {
        undelivered.clear();
    }

    private void note(Key key, Value value, Value previous, boolean isExpired) {
        MirrorChange earlier = undelivered.get(key);
        if (earlier == null ? isSilent(value, previous) : value == null && previous == null) {
            return;
        }
        Value known = earlier == null ? previous : earlier.previous().orElse(null);
        if (value == null && known == null) {
            undelivered.remove(key);
        } else {
            undelivered.put(key, new MirrorChange(key, value, known, isExpired));
        }
    }

    /** Returns whether nothing has changed, or only a TTL was renewed. */
    private static boolean isSilent(Value value, Value previous) {
        if (value == null || previous == null) {
            return value == previous;
        }
        return (value.expiryMs != 0 && previous.expiryMs != 0 || value.version().equals(previous.version()))
                && Arrays.equals(value.bytes(), previous.bytes());
    }
}
