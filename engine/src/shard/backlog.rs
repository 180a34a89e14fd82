//! Reports when a write should wait for the log or a flush, which would otherwise refuse it as busy.
//!
//! Delayed replies slow down only clients that wait for them. Deep pipelines and many connections can send more than
//! the memtables hold before they receive the first reply.
//!
//! Invariant: only a hint; `write.rs` and the log enforce the limits. A failed or full disk is not a backlog, because
//! waiting would only delay its error.

use super::Shard;
use crate::disk::Disk;
use crate::runtime::Runtime;

/// Divisor of a memtable: this part of the last one is left to writes that have already begun.
const RESERVED_PART: usize = 4;
/// Interval at which a task checks the backlog, in nanoseconds.
const CHECK_NANOS: u64 = 2_000_000;
/// Checks after which a task tries its write anyway.
const CHECKS_MAX: u32 = 1000;

/// How long a task has waited for the backlog.
#[derive(Debug, Default)]
pub(super) struct BacklogWait {
    checks: u32,
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Whether the log's queue is full or the memtables nearly are, and the disk is working on them.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_write_backlog(&self) -> bool {
        let (state, pending) = (&*self.state, self.state.log.pending_bytes());
        let is_possible = pending
            >= state.options.memtable_size.min(state.options.log.pending_size_max)
            || state.memory.borrow().sealed_count() > 0;
        is_possible && self.is_out_of_room()
    }

    /// Whether a task must [pause](Shard::pause_for_backlog) before it writes.
    #[inline]
    pub(super) fn must_wait(&self, wait: &BacklogWait) -> bool {
        self.has_write_backlog() && wait.checks < CHECKS_MAX && !self.state.stop.get()
    }

    /// Returns when [`Shard::must_wait`] is false.
    pub(super) async fn pause_for_backlog(&self, wait: &mut BacklogWait) {
        while self.must_wait(wait) {
            wait.checks += 1;
            self.pause(CHECK_NANOS).await;
        }
    }

    #[inline(never)]
    fn is_out_of_room(&self) -> bool {
        let (state, options) = (&*self.state, &self.state.options);
        let memtables = options.memtable_size.saturating_mul(options.memtables_sealed_max + 1);
        let is_full = state.log.pending_bytes() >= options.log.pending_size_max
            || state.memory.borrow().sealed_count() > options.memtables_sealed_max
            || self.unflushed_bytes() >= (memtables - options.memtable_size / RESERVED_PART) as u64;
        is_full && !self.has_disk_problem()
    }

    /// Whether writes are refused for a reason that waiting does not remove.
    pub(super) fn has_disk_problem(&self) -> bool {
        self.is_poisoned()
            || self.state.background_error.borrow().is_some()
            || self.state.space.refuses_data(0)
    }
}
