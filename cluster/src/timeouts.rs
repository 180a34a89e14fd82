//! The intervals of announcements, from which many timeouts are derived.

/// The interval at light load.
pub const ANNOUNCE_NANOS: u64 = 200_000_000;
/// The interval of a busy shard.
pub const ANNOUNCE_NANOS_MAX: u64 = 4_000_000_000;
/// The interval without changes.
pub const HEARTBEAT_NANOS: u64 = 1_000_000_000;
