//! Lets a shard close cleanly that was opened without other replicas and has got some since, like the first node of a
//! cluster. Otherwise its next start would count as a crash.
//!
//! Such a shard has declared all its earlier sequences void, but only in memory. After a clean close, sequences continue
//! from what the disk has seen, and another replica that knows of the void would ignore those writes.
//!
//! Invariant: the log is closed cleanly only when it contains the void of every partition that other nodes may know.

use super::{FIRST_INCARNATION, Shard};
use crate::disk::Disk;
use crate::model::placement_group::PlacementGroup;
use crate::model::{PartitionId, SeenSet};
use crate::runtime::Runtime;
use crate::{Error, Result};

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Records that other nodes may learn what the partitions of this placement group have seen. Call it before they can.
    #[doc(hidden)]
    pub fn note_shared(&self, group: PlacementGroup) {
        let shared = &self.state.shared_groups;
        shared.set(shared.get() | 1 << group.index());
    }

    /// Logs the voids that are only in memory. Returns whether sequences can then continue after a clean close.
    pub(super) async fn log_voids(&self) -> bool {
        if !self.state.options.alone {
            return true;
        }
        let (bits, shared) = (self.partition_bits(), self.state.shared_groups.get());
        let is_shared = |it: &PartitionId| shared >> it.placement_group(bits).index() & 1 == 1;
        for partition in (0..1 << bits).map(PartitionId).filter(is_shared) {
            let mut logged = self.log_void(partition);
            if matches!(logged, Err(Error::Busy { .. })) {
                let synced = self.wait_durable(self.appended()).await;
                logged = synced.and_then(|()| self.log_void(partition));
            }
            if logged.is_err() {
                return false;
            }
        }
        shared != 0
    }

    fn log_void(&self, partition: PartitionId) -> Result<()> {
        let versions = self.state.versions.borrow();
        // Those belong to other shards, or never continue their sequences.
        if versions.is_forgotten(partition) || versions.incarnation(partition) > FIRST_INCARNATION {
            return Ok(());
        }
        let ((end, stamp), mut void) = (versions.void_end(partition), SeenSet::new());
        drop(versions);
        void.void_up_to(self.state.identity.node, end, stamp);
        self.adopt_seen(partition, &void).map(drop)
    }
}
