//! Limits bulk disk work (log, flush, compaction, removal of tables) while clients wait for reads.
//!
//! A device does not serve reads during a large operation: a flush of its cache delays all reads
//! behind it until the cached bytes are on the medium, and so does freeing a file's blocks where
//! the file system is mounted with `discard`. On a virtual disk with 330 MiB/s the sync of a 64 MiB
//! table took 80 ms and its removal 52 ms; a sync every 4 MiB took 12 ms. So while clients wait for
//! reads, bulk work is done in small steps, one at a time.
//!
//! Invariant: a read waits for at most one step of this shard. Without reads bulk work runs at the
//! disk's full rate.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;

use futures_util::lock::{Mutex, MutexGuard};

use super::region::Region;
use crate::buffer::AlignedBuf;

/// Bytes written between two cache flushes, and bytes freed at once.
pub(super) const STEP: usize = 4 << 20;
/// Transfers below this many bytes are not bulk work: reads of this size are client reads.
const BULK_SIZE: usize = 64 << 10;
/// Smaller buffers come from the thread's pool instead of the [`Region`].
const REGION_BUFFER_MIN: usize = 32 << 10;
/// Bytes written since the last client read after which no further one is expected.
const READERS_GONE: usize = 256 << 20;

/// Disk activity of one shard.
#[derive(Debug)]
pub(super) struct BulkWork {
    /// Bytes written since the device's cache was flushed.
    unflushed: Cell<usize>,
    /// Bytes written since the last client read.
    since_read: Cell<usize>,
    turn: Mutex<()>,
    /// Mapped at its first use; `None` if that failed.
    region: OnceCell<Option<Arc<Region>>>,
}

impl Default for BulkWork {
    fn default() -> BulkWork {
        BulkWork {
            unflushed: Cell::new(0),
            since_read: Cell::new(READERS_GONE),
            turn: Mutex::new(()),
            region: OnceCell::new(),
        }
    }
}

impl BulkWork {
    /// An empty buffer for a transfer of `size` bytes: in huge pages if it is large and they have room.
    pub(super) fn buffer(&self, size: usize) -> AlignedBuf {
        let lend = || self.region.get_or_init(|| Region::new().ok()).as_ref()?.lend(size);
        (size >= REGION_BUFFER_MIN)
            .then(lend)
            .flatten()
            .unwrap_or_else(|| AlignedBuf::with_capacity(size))
    }

    /// Records the start of a read of `size` bytes.
    #[inline]
    pub(super) fn note_read(&self, size: usize) {
        if size < BULK_SIZE {
            self.since_read.set(0);
        }
    }

    /// Whether clients are reading.
    pub(super) fn has_readers(&self) -> bool {
        self.since_read.get() < READERS_GONE
    }

    /// Waits until a transfer of `size` bytes may start; it ends when the guard is dropped.
    pub(super) async fn turn(&self, size: usize) -> Option<MutexGuard<'_, ()>> {
        if size < BULK_SIZE || !self.has_readers() {
            return None;
        }
        Some(self.turn.lock().await)
    }

    /// Records `size` bytes written without a sync. Returns whether the device's cache must be
    /// flushed; then all written bytes count as flushed.
    pub(super) fn must_flush_after(&self, size: usize) -> bool {
        self.since_read.set(self.since_read.get().saturating_add(size).min(READERS_GONE));
        let unflushed = self.unflushed.get().saturating_add(size);
        let is_due = unflushed >= STEP && self.has_readers();
        self.unflushed.set(if is_due { 0 } else { unflushed });
        is_due
    }

    /// Records that a file is being synced for other reasons.
    pub(super) fn note_flush(&self) {
        self.unflushed.set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    /// The writes, of `writes` of 1 MiB each, after which the cache is flushed.
    fn flushes(work: &BulkWork, writes: usize) -> Vec<usize> {
        (1..=writes).filter(|_| work.must_flush_after(MIB)).collect()
    }

    #[test]
    fn long_write_runs_are_split_only_during_reads() {
        let work = BulkWork::default();
        work.note_read(MIB);
        assert_eq!(flushes(&work, 100), [], "compaction reads, but nobody waits");
        work.note_read(4096);
        // Bytes accumulated meanwhile are flushed first.
        assert_eq!(flushes(&work, 9), [1, 5, 9]);
        work.note_flush();
        assert_eq!(flushes(&work, 4), [4], "a sync that somebody asked for counts");
        assert_eq!(flushes(&work, 1000).last(), Some(&240), "the readers have gone");
    }

    #[test]
    fn bulk_work_yields_during_reads() {
        let work = BulkWork::default();
        let free = work.turn(MIB).now_or_never().expect("nobody reads");
        assert!(free.is_none());
        work.note_read(4096);
        let first = work.turn(MIB).now_or_never().expect("it is the first");
        assert!(first.is_some() && work.turn(MIB).now_or_never().is_none());
        assert!(work.turn(4096).now_or_never().is_some(), "small ones do not wait");
        drop(first);
        assert!(work.turn(MIB).now_or_never().is_some());
    }
}
