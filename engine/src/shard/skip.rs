//! Skips the sequences that a later state of this data directory may have used.
//!
//! A directory that was rolled back to a copy has forgotten its later writes and ceilings. The cluster layer holds back
//! all versions after a start, and skips unless the other nodes show that nothing was forgotten.
//!
//! Invariant: no partition receives one write per microsecond, so every used sequence is below the wall clock. The
//! skipped sequences are a gap, which closes like that of a crash.

use crate::Result;
use crate::disk::Disk;
use crate::model::blocks::block_end;
use crate::model::{PartitionId, WallMicros};
use crate::runtime::Runtime;
use crate::shard::Shard;

#[doc(hidden)]
impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Sets whether writes that need a version of this shard fail as busy, regardless of a handover.
    pub fn hold_versions(&self, is_held: bool) {
        self.state.handover.is_held.set(is_held);
    }

    /// The sequence above which this boot epoch writes to the partition.
    #[must_use]
    pub fn start_sequence(&self, partition: PartitionId) -> u64 {
        self.state.versions.borrow().void_end(partition).0
    }

    /// Continues every partition in a new block above the wall clock. No version may have been assigned since the start.
    /// Returns the next sequence, which can be used once it [is reserved](Shard::is_sequence_reserved).
    ///
    /// # Errors
    /// `Busy`, `Full`, `Poisoned`. State: unchanged.
    pub fn skip_sequences(&self, wall: WallMicros) -> Result<u64> {
        let state = &*self.state;
        assert!(state.handover.is_held.get(), "no write is in progress");
        let (wall, mut versions) = (state.runtime.stamping(wall), state.versions.borrow_mut());
        let last = block_end(versions.greatest_sequence().max(wall.0));
        let stamp = versions.durable_ceilings().0;
        state.reserve(&mut versions, stamp, last + 1, wall)?;
        versions.skip_to(last);
        *state.gaps.borrow_mut() = (0..1 << self.partition_bits()).map(PartitionId).collect();
        Ok(last + 1)
    }

    /// Whether a durable ceiling covers this sequence.
    #[must_use]
    pub fn is_sequence_reserved(&self, sequence: u64) -> bool {
        let mut versions = self.state.versions.borrow_mut();
        versions.settle(self.state.log.durable());
        sequence <= versions.durable_ceilings().1
    }
}
