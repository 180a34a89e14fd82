//! Selects the partitions that begin to move, so that every shard that receives data has work.
//!
//! A partition that moves costs more: its writes go to two sets of replicas, and its tombstones are not purged.
//! So the number that move at a time is limited. Each receiving shard gets as many as fit a budget of bytes.
//! If that is less than one partition in `MOVING_PARTS`, more are added, evenly over those shards.
//!
//! Invariant: the selection decides only when a move begins; no safety rule of [`super::plan`] depends on it.
//! Pure.

use std::collections::BTreeMap;

use annulus_engine::model::PartitionId;

use crate::member::{NodeId, PeerShard};
use crate::topology::Topology;

/// The usual budget of a receiving shard: a few seconds of transfer, which is longer than the stages before and
/// after the transfer take.
pub const BYTES_PER_SHARD: u64 = 256 << 20;
/// Partitions of a receiving shard, however large they are: one is copied while the next is prepared.
const PER_SHARD_MIN: usize = 2;
/// One in this many partitions may always move, and at least [`MOVING_MIN`].
const MOVING_PARTS: usize = 16;
const MOVING_MIN: usize = 4;

/// How many partitions may move at a time. The default knows neither sizes nor shards: one partition in sixteen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Window {
    /// A node without an entry counts as having one shard.
    shard_counts: BTreeMap<NodeId, u32>,
    partitions_per_shard: usize,
}

/// A partition that could begin to move.
pub(super) struct Candidate {
    pub(super) partition: PartitionId,
    /// The lowest moves first.
    pub(super) urgency: u8,
    /// The nodes whose budget it uses.
    pub(super) receivers: Vec<NodeId>,
}

/// The moves in progress.
#[derive(Default)]
pub(super) struct Moving {
    /// Partitions in any stage of a move.
    pub(super) count: usize,
    /// Those whose data is still to be copied, each with its receivers.
    pub(super) copying: Vec<(PartitionId, Vec<NodeId>)>,
}

impl Window {
    /// The window in which each shard receives about `bytes_per_shard` at a time. `data_bytes`: the size of the
    /// data on each node that has reported it. Without any report, partitions count as large.
    #[must_use]
    pub fn new(
        topology: &Topology,
        shard_counts: BTreeMap<NodeId, u32>,
        data_bytes: &BTreeMap<NodeId, u64>,
        bytes_per_shard: u64,
    ) -> Window {
        let replicas = topology.partitions().flat_map(|partition| topology.replicas(partition));
        let replica_count = replicas.filter(|node| data_bytes.contains_key(node)).count() as u64;
        let bytes = data_bytes.values().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
        let fitting =
            bytes.checked_div(replica_count).map_or(0, |each| bytes_per_shard / each.max(1));
        let partitions_per_shard =
            usize::try_from(fitting).unwrap_or(usize::MAX).max(PER_SHARD_MIN);
        Window { shard_counts, partitions_per_shard }
    }

    /// The candidates that begin to move now. `partition_count`: the number of partitions in use.
    pub(super) fn select(
        &self,
        topology: &Topology,
        partition_count: usize,
        moving: &Moving,
        mut candidates: Vec<Candidate>,
    ) -> Vec<PartitionId> {
        let mut queues: BTreeMap<PeerShard, usize> = BTreeMap::new();
        // Returns the position of the partition in the shortest queue among its receiving shards.
        let mut enqueue = |partition: PartitionId, receivers: &[NodeId]| {
            let positions = receivers.iter().map(|&node| {
                let shard_count = self.shard_counts.get(&node).copied().unwrap_or(1);
                let shard = topology.partitioning().shard_of(partition, shard_count);
                let length = queues.entry(PeerShard { node, shard }).or_default();
                *length += 1;
                *length - 1
            });
            positions.min().unwrap_or(0)
        };
        for (partition, receivers) in &moving.copying {
            enqueue(*partition, receivers);
        }
        candidates.sort_unstable_by_key(|candidate| (candidate.urgency, candidate.partition));
        let (mut selected, mut rest) = (Vec::new(), Vec::new());
        for Candidate { partition, urgency, receivers } in candidates {
            match enqueue(partition, &receivers) {
                position if position < self.partitions_per_shard => selected.push(partition),
                position => rest.push((urgency, position, partition)),
            }
        }
        let always = (partition_count / MOVING_PARTS).max(MOVING_MIN);
        let room = always.saturating_sub(moving.count + selected.len());
        rest.sort_unstable();
        selected.extend(rest.into_iter().take(room).map(|(_, _, partition)| partition));
        selected
    }
}
