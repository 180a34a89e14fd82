//! Records in the manifest how far the commit log is durable. Without that evidence, a log whose end was zeroed or rolled
//! back would look like one that a crash has interrupted.
//!
//! Invariant: a mark never exceeds the durable part of the log. A shard without writes makes no marks.

use super::{Shard, SpaceLevel};
use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::Instant;
use crate::runtime::Runtime;

/// Shortest time between two marks.
const MARK_NANOS: u64 = 1_000_000_000;

/// The progress of one shard's marks.
pub(super) struct LogMark {
    due: Instant,
    /// The number of writes that the shard had taken when its log ended at `wanted`.
    writes: u64,
    wanted: Lsn,
    marked: Lsn,
}

impl LogMark {
    pub(super) fn new(now: Instant) -> LogMark {
        LogMark {
            due: now.after_nanos(MARK_NANOS),
            writes: 0,
            wanted: Lsn::ZERO,
            marked: Lsn::ZERO,
        }
    }

    pub(super) async fn advance<D: Disk, R: Runtime>(&mut self, shard: &Shard<D, R>) {
        let state = &*shard.state;
        let (now, writes) = (state.runtime.now(), state.unsettled.borrow().count());
        if std::mem::replace(&mut self.writes, writes) != writes {
            self.wanted = shard.appended();
        }
        let durable = shard.durable();
        // The last free blocks are reserved for the flush that makes room.
        let has_space = state.space.level() < SpaceLevel::RefuseData;
        if now >= self.due
            && self.marked < self.wanted.min(durable)
            && has_space
            && !state.stop.get()
        {
            self.due = now.after_nanos(MARK_NANOS);
            match state.tables.mark_logged(durable).await {
                Ok(()) => self.marked = durable,
                Err(error) => tracing::debug!(%error, "cannot record the end of the commit log"),
            }
        }
    }
}
