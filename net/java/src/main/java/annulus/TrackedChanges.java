package annulus;

import java.time.Instant;
import java.util.AbstractList;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * The changes of a page, and which of them are expiries. The list carries that fact, because another component of
 * {@link Change} or {@link FeedPage} would break the record patterns of applications.
 */
final class TrackedChanges extends AbstractList<Change> {
    private final List<Change> changes = new ArrayList<>();
    private final Map<Change, Instant> expiries = new HashMap<>();

    @Override
    public Change get(int index) {
        return changes.get(index);
    }

    @Override
    public int size() {
        return changes.size();
    }

    void append(Change change) {
        changes.add(change);
    }

    void appendExpiry(Key key, Version version, long expiryMs) {
        Change delete = new Change(key, version, Optional.empty());
        changes.add(delete);
        expiries.put(delete, Value.toInstant(expiryMs));
    }

    Optional<Instant> expiredAt(Change change) {
        return Optional.ofNullable(expiries.get(change));
    }
}
