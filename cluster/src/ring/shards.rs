//! The shards of all members of a ring, numbered consecutively, and the load that each of them may have.
//!
//! Invariant: a shard's cap is at least its node's share of the shard's partitions, so the caps leave room for
//! all replicas.

use annulus_engine::model::PartitionId;
use annulus_engine::model::placement_group::bits_within;

use super::spread::ONE;
use crate::partitioning::Partitioning;

/// A member as the balancing sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardedNode {
    /// The partitions that it should hold, in units of [`ONE`].
    pub(super) share: u128,
    pub(super) shard_count: u32,
}

/// A cap in thousandths of a share. The higher of the two limits applies.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    /// Of the mean share of the node's shards, rounded down.
    pub(super) of_mean: u128,
    /// Of the shard's own share, rounded up. It decides where shares are small.
    pub(super) of_own: u128,
}

/// The shards of all members of a ring, each with its cap of replicas.
pub(super) struct Shards<'a> {
    partitioning: Partitioning,
    nodes: &'a [ShardedNode],
    /// By member: the number of its first shard.
    offsets: Vec<usize>,
}

impl<'a> Shards<'a> {
    pub(super) fn new(partitioning: Partitioning, nodes: &'a [ShardedNode]) -> Shards<'a> {
        let mut next = 0;
        let offset = |node: &ShardedNode| {
            next += node.shard_count as usize;
            next - node.shard_count as usize
        };
        Shards { partitioning, nodes, offsets: nodes.iter().map(offset).collect() }
    }

    /// The number of the shard on which a member stores a partition.
    pub(super) fn of(&self, member: usize, partition: u32) -> usize {
        let shard_count = self.nodes[member].shard_count;
        self.offsets[member]
            + self.partitioning.shard_of(PartitionId(partition), shard_count) as usize
    }

    /// The cap of each shard, for a load that is one in `parts` of its replicas.
    pub(super) fn caps(&self, limit: Limit, parts: usize) -> Vec<u32> {
        let unit = 1000 * ONE * parts as u128;
        let partitions = 1u128 << bits_within(self.partitioning.bits);
        let mut caps = Vec::new();
        for &ShardedNode { share, shard_count } in self.nodes {
            let of_mean = limit.of_mean * share / (unit * u128::from(shard_count));
            caps.extend((0..shard_count).map(|shard| {
                let (first, end) = self.partitioning.run_of(shard, shard_count);
                let of_own = limit.of_own * share * u128::from(end - first);
                let cap = of_mean.max(of_own.div_ceil(unit * partitions));
                u32::try_from(cap).expect("near the number of partitions")
            }));
        }
        caps
    }
}
