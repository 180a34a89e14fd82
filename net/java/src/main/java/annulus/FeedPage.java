package annulus;

import java.util.List;
import java.util.Optional;

/**
 * One page of a change feed.
 *
 * @param changes the changes, of which there may be none
 * @param cursor where to continue, absent during a full copy; store it only after this page and all earlier ones
 */
public record FeedPage(List<Change> changes, Optional<Cursor> cursor) { }
