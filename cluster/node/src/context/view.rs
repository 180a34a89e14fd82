//! The shard's store as the anti-entropy state machine reads it.

use std::rc::Rc;

use annulus_cluster::anti_entropy::Replica;
use annulus_engine::disk::Disk;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{PartitionId, Timestamp, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;

/// How current a replica's answer about a key is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaStatus {
    /// The replica has all writes up to this timestamp.
    pub(crate) as_of: Timestamp,
    /// Whether the node is a replica of the key's partition, as opposed to a fallback replica.
    pub(crate) is_primary: bool,
}

/// The shard as tracking sees it.
pub(crate) struct View<'a, D: Disk, R: Runtime> {
    pub(crate) shard: &'a Shard<D, R>,
    pub(crate) wall: WallMicros,
}

impl<D: Disk, R: Runtime> Replica for View<'_, D, R> {
    fn seen(&self, partition: PartitionId) -> Rc<SeenSet> {
        self.shard.seen(partition)
    }

    fn take_changed(&mut self) -> Vec<PartitionId> {
        self.shard.take_changed()
    }

    fn clock(&self) -> Timestamp {
        self.shard.clock_now(self.wall)
    }

    fn lost_after(&self) -> Option<Timestamp> {
        self.shard.lost_in_crash_after().or_else(|| self.shard.parked_after())
    }

    fn has_gap(&self, partition: PartitionId) -> bool {
        self.shard.has_gap(partition)
    }

    fn is_founded(&self, partition: PartitionId) -> bool {
        self.shard.is_founded(partition)
    }

    fn records_max(&self, partition: PartitionId) -> u64 {
        self.shard.partition_records(partition)
    }

    fn gaps(&self) -> Vec<PartitionId> {
        self.shard.gaps()
    }

    fn is_busy(&self, partition: PartitionId) -> bool {
        self.shard.is_busy(partition)
    }

    fn appended(&self) -> u64 {
        self.shard.appended().0
    }

    fn visible(&self) -> u64 {
        self.shard.visible().0
    }

    fn durable(&self) -> u64 {
        self.shard.durable().0
    }
}
