package annulus;

import java.time.Instant;
import java.util.List;
import java.util.Optional;

/**
 * One page of a change feed.
 *
 * @param changes the changes, of which there may be none
 * @param cursor where to continue, absent during a full copy; store it only after this page and all earlier ones
 */
public record FeedPage(List<Change> changes, Optional<Cursor> cursor) {
    /**
     * Returns when the value expired, if a change of this page is the delete for an expiry. Requires
     * {@link FeedOptions#reportExpiry}. Such a delete has the version of the expired value, and takes precedence.
     */
    public Optional<Instant> expiredAt(Change change) {
        return changes instanceof TrackedChanges tracked ? tracked.expiredAt(change) : Optional.empty();
    }
}
