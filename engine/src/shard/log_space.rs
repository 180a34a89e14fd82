//! Frees log segments that no full memtable would free: after restarts, and on a quiet shard.
//!
//! Each start of the log begins a new segment, and a segment is in use until a flush covers its last
//! record. A segment may hold nothing but ceilings, so these flushes may write no table at all.
//!
//! Invariant: segments are released only by a regular flush, which first logs the ceiling again.

use futures_util::future::select;

use super::Shard;
use crate::disk::Disk;
use crate::runtime::Runtime;

/// A start flushes if this many earlier boot epochs have left segments in use.
const OLD_BOOT_EPOCHS_MIN: usize = 2;
/// A start waits for that flush if it writes at most this many bytes for each such epoch. A
/// process that keeps ending right after its start would otherwise never complete the flush.
const AWAITED_BYTES_PER_EPOCH: usize = 4 << 20;
/// Longest wait of a start for the flush, in nanoseconds.
const START_NANOS: u64 = 1_000_000_000;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Whether more records wait for the disk than the log writes at once.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_log_backlog(&self) -> bool {
        self.state.log.pending_bytes() > self.state.options.log.batch_size
    }

    /// Starts a flush that covers every visible record of the log, unless one is waiting already.
    pub(super) fn seal_log(&self) {
        let state = &*self.state;
        let mut memory = state.memory.borrow_mut();
        if memory.sealed_count() == 0 && !state.log.is_poisoned() && !state.log.is_full() {
            memory.seal_through(state.log.visible());
        }
    }

    /// Waits until no memtable is sealed or a flush has failed, for at most `nanos`.
    pub(super) async fn wait_for_flush(&self, nanos: u64) {
        let state = &*self.state;
        let changed = std::rc::Rc::clone(&state.memory.borrow().changed);
        let until = state.runtime.now().after_nanos(nanos);
        while state.memory.borrow().sealed_count() > 0
            && state.background_error.borrow().is_none()
            && !state.stop.get()
            && state.runtime.now() < until
        {
            let flushed = std::pin::pin!(changed.changed(changed.ticket()));
            select(flushed, std::pin::pin!(state.runtime.sleep_until(until))).await;
        }
    }

    /// At a start: releases the segments of earlier boot epochs, if they accumulate.
    pub(crate) async fn release_old_segments(&self) {
        let count = self.state.old_boot_epochs;
        if count < OLD_BOOT_EPOCHS_MIN {
            return;
        }
        let is_small = self.state.memory.borrow().bytes() <= count * AWAITED_BYTES_PER_EPOCH;
        self.seal_log();
        if is_small {
            self.wait_for_flush(START_NANOS).await;
        }
    }

    /// Works towards a log of two segments, the current one and the next: starts a flush if that
    /// frees a segment, and removes the free ones.
    pub(super) fn shrink_log(&self) {
        if self.state.log.stats().segments_live > 1 {
            self.seal_log();
        }
        self.state.log.remove_free_segments();
    }
}
