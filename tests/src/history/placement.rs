//! Which nodes and shards store the keys of a history.
//!
//! Invariant: a node can use an outdated topology for any time, so every topology up to a given time counts. Without
//! recorded topologies, every shard of every node may store every key.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::{PartitionId, Token};

use super::origin_of;

/// Some of the shards of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shards {
    bits: u64,
    shard_count: u32,
}

impl Shards {
    /// These shards of a node with `shard_count` shards.
    #[must_use]
    pub fn of(shards: impl IntoIterator<Item = u32>, shard_count: u32) -> Shards {
        Shards { bits: shards.into_iter().fold(0, |bits, shard| bits | 1 << shard), shard_count }
    }

    /// Whether the shard is one of them.
    #[must_use]
    pub fn contains(self, shard: u32) -> bool {
        self.bits >> shard & 1 == 1
    }
}

/// The topologies of a run, and the tokens of a namespace's keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    /// Each with the time at which the first node had it.
    pub(crate) topologies: Vec<(u64, Arc<Topology>)>,
    pub(crate) tokens: BTreeMap<u32, Token>,
}

impl Placement {
    /// The topologies up to this time, each with the key's partition.
    pub(crate) fn until(
        &self,
        key: u32,
        time: u64,
    ) -> impl Iterator<Item = (&Topology, PartitionId)> {
        let token = self.tokens.get(&key);
        let known = self.topologies.iter().take_while(move |(since, _)| *since <= time);
        known.filter_map(move |(_, it)| Some((&**it, token?.partition(it.partition_bits()))))
    }

    /// Whether the node may have been a replica of the key by this time.
    pub(crate) fn may_be_replica(&self, key: u32, node: u32, time: u64) -> bool {
        let mut known = self.until(key, time).peekable();
        known.peek().is_none()
            || known.any(|(it, partition)| it.is_replica_of(partition, NodeId(origin_of(node).0)))
    }

    /// Whether the key may belong to one of these shards. A split does not change the shard of a key.
    pub(crate) fn may_be_on(&self, key: u32, shards: Shards) -> bool {
        self.until(key, u64::MAX).next().is_none_or(|(topology, partition)| {
            shards.contains(topology.partitioning().shard_of(partition, shards.shard_count))
        })
    }
}
