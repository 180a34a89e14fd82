//! Decides whether a watched key has changed, also if it was absent and is absent again.
//!
//! ```text
//! WATCH -> a value:  its version
//!       -> no value: a timestamp up to which the read reflects all writes, with `Dot::ABSENT`
//! EXEC  -> the same version, or no value and no deletion above that timestamp
//! ```
//! A deletion leaves a tombstone. Once that is purged, a read reports the newest purged timestamp of the partition
//! instead (`context/absence.rs`). FLUSHDB leaves nothing, but changes the ID of the namespace. The write of EXEC has
//! the same form of version as its condition, so it also fails after a deletion that follows the read of EXEC.
//!
//! Invariant: in doubt, the key counts as changed.

use annulus_engine::model::{Dot, Timestamp, WallMicros};
use annulus_net::wire::fields::Version;

/// Stands for the result of a read if the database was emptied after WATCH. No watched version holds for it.
pub(crate) const FLUSHED: Version = Version { timestamp: Timestamp(u64::MAX), dot: Dot::ABSENT };

/// Twice the allowed skew between clocks, in milliseconds.
const SKEW_MARGIN_MS: u64 = 1_000;

/// A timestamp below those of all writes that follow a read with this `as_of`.
///
/// A replica that has started while another is down has no `as_of`. With zero, every earlier purge on another replica
/// would abort the transaction, on each retry too.
pub(crate) fn seen_up_to(as_of: Timestamp, now_ms: u64) -> Timestamp {
    match as_of == Timestamp::ZERO {
        true => Timestamp::new(WallMicros(now_ms.saturating_sub(SKEW_MARGIN_MS) * 1000), 0),
        false => as_of,
    }
}

/// The version to watch, given the `version_of` a read and its `as_of`.
pub(crate) fn version_to_watch(found: Version, as_of: Timestamp) -> Version {
    match found.dot == Dot::default() {
        true => Version { timestamp: found.timestamp.max(as_of), dot: Dot::ABSENT },
        false => found,
    }
}

/// Whether a key is unchanged, given the `version_of` a later read.
pub(crate) fn holds(watched: Version, found: Version) -> bool {
    match watched.dot {
        Dot::ABSENT => found.dot == Dot::default() && found.timestamp <= watched.timestamp,
        _ => watched == found,
    }
}
