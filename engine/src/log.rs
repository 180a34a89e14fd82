//! The commit log: makes acknowledged writes durable until they are flushed to a table.
//!
//! ```text
//! log/0000000007.log            one segment, zeroed once, then recycled under new ids
//! +---------+---------+---------+-------+-- -- -- -----------+
//! | segment | batch   | batch   | batch |   zeros, or stale  |
//! | header  |         |         |       |   batches of older |
//! | 4 KiB   |         |         |       |   boot epochs      |
//! +---------+---------+---------+-------+-- -- -- -----------+
//!           |         |
//!           | header 40 B | record | record | ... | zeros to the device's alignment |
//! ```
//!
//! A batch holds all records that arrived while earlier writes were in progress: one device write,
//! one fsync. Several batches are in flight at once, but they are acknowledged in order, so a crash
//! loses a suffix of the log and never leaves a hole. A long record is a batch of its own, copied
//! and checksummed in steps (`large.rs`).
//!
//! # Life cycle of a segment
//! `N.tmp` (being zeroed, or a free segment being recycled) -> header written and synced -> renamed
//! to `N.log`, directory synced: *ready* -> receives batches: *current* -> full: *used* -> all its
//! records are in tables: *free* -> renamed to `M.tmp` and recycled. A file whose name ends in
//! `.log` therefore always has a header with the same id; leftover `.tmp` files are removed at the
//! next start.
//!
//! # Boot epochs
//! Each start of the log begins a new boot epoch (`life` in the file format). It never appends to a
//! segment of an earlier epoch, and its segment headers store the last valid record of the earlier
//! epochs. Batches beyond that record (a crash kept them although an earlier one was lost) are
//! ignored from then on.
//!
//! Invariant: a record with number `n` is acknowledged only when it and all records before it are
//! durable (`Sync`). Replay returns exactly a prefix of what was appended, with at least every
//! acknowledged record, or fails.

pub mod format;
mod lag;
mod large;
pub mod loss;
mod ordered;
mod prepare;
pub mod replay;
mod segments;
mod state;
mod task;
mod wait;
pub mod writer;

pub use format::{Control, LogIdentity, ReplayItem};
pub use loss::{Loss, OnDamage, keep_aside, remove_damaged};
pub(crate) use replay::first_kept;
pub use replay::{Relief, ReplayEnd, replay, replay_with};
pub use writer::{CommitLog, LogStats, Sink};

/// Number of a record in its shard's log: from 1, strictly increasing, never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(transparent)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Before every record.
    pub const ZERO: Lsn = Lsn(0);

    /// The number after this one.
    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0 + 1)
    }
}

#[cfg(test)]
mod tests;
