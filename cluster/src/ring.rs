//! The hash ring: which nodes are replicas of which partition. A pure function of the members.
//!
//! The ring is divided into `P = 2^q` equal arcs, the partitions. Every node has virtual nodes on it in
//! proportion to its weight. The replicas of an arc are the first N distinct nodes on the walk clockwise
//! from its start, without those that have reached their cap ("consistent hashing with bounded loads",
//! Mirrokni, Thorup, Zadimoghaddam, 2018). The rest of the walk is the order of the fallback replicas.
//!
//! Invariant: each partition has N distinct nodes, in distinct data centres while there are unused ones,
//! then in distinct racks while there are unused ones, and no node holds more than its cap, 1.02 of its
//! share. Shares are by weight as far as that allows, see `ring/spread.rs`; why the walk always finds
//! enough nodes, see `ring/capacity.rs`.
//!
//! That is placement version 1. Version 2 builds on it and also considers hosts and shards, see
//! `ring/balanced.rs`.

use std::collections::BTreeSet;

use annulus_engine::model::placement_group::bits_within;
use annulus_engine::model::token::PARTITION_BITS_MAX;
use annulus_engine::model::{PartitionId, Token};

use crate::member::{Member, NodeId, Weight};

mod balanced;
mod capacity;
mod first;
mod shards;
mod spread;

use capacity::FreeCapacity;
use spread::{Spread, distinct, locations};

/// A point of a node on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VirtualNode {
    /// Its position: XXH3-64 of the node's id and the point's number.
    pub token: Token,
    /// The node.
    pub node: NodeId,
}

impl VirtualNode {
    /// The `index`-th point of a node. It does not depend on other nodes, so few partitions move when a node
    /// joins or leaves.
    #[must_use]
    pub fn new(node: NodeId, index: u32) -> VirtualNode {
        let mut name = [0; 8];
        name[..4].copy_from_slice(&node.0.to_le_bytes());
        name[4..].copy_from_slice(&index.to_le_bytes());
        VirtualNode { token: Token::of_key(&name, 0), node }
    }
}

/// Why there is no ring of these members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingError {
    /// More than 65,536 partitions.
    TooManyPartitions,
    /// A partition needs at least one replica.
    NoReplicas,
    /// Two members have the same id.
    DuplicateMember(NodeId),
    /// A weight above [`Weight::MAX`].
    TooHeavy(NodeId),
    /// There are fewer members with a weight than replicas.
    TooFewMembers,
}

/// Placement of every partition. Immutable; a change of members makes a new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    /// Binary logarithm of the number of placed partitions.
    partition_bits: u32,
    /// How often they were split since: halves have the replicas of their whole.
    splits: u32,
    replica_count: usize,
    /// Members with a weight, by id.
    members: Vec<Member>,
    /// All virtual nodes, in ring order.
    points: Vec<VirtualNode>,
    /// `replica_count` nodes for each partition, in order of preference.
    replicas: Vec<NodeId>,
}

impl Ring {
    /// Places `2^partition_bits` partitions, each on `replica_count` of the members. The order of
    /// the members does not matter. About 1 ms for 12 nodes and 4,096 partitions, 33 ms for 48 in
    /// 6 racks and 65,536.
    ///
    /// # Errors
    /// [`RingError`] when no such placement exists.
    pub fn new(
        partition_bits: u32,
        replica_count: usize,
        members: &[Member],
    ) -> Result<Ring, RingError> {
        let mut ring = Ring::unassigned(partition_bits, replica_count, members)?;
        ring.assign_replicas();
        Ok(ring)
    }

    /// The members and their points, without replicas.
    fn unassigned(
        partition_bits: u32,
        replica_count: usize,
        members: &[Member],
    ) -> Result<Ring, RingError> {
        if partition_bits > bits_within(PARTITION_BITS_MAX) {
            return Err(RingError::TooManyPartitions);
        }
        if replica_count == 0 {
            return Err(RingError::NoReplicas);
        }
        let mut seen = BTreeSet::new();
        for member in members {
            if !seen.insert(member.id) {
                return Err(RingError::DuplicateMember(member.id));
            }
            if member.weight > Weight::MAX {
                return Err(RingError::TooHeavy(member.id));
            }
        }
        let mut members: Vec<Member> =
            members.iter().filter(|member| member.weight > Weight(0)).cloned().collect();
        members.sort_unstable_by_key(|member| member.id);
        if members.len() < replica_count {
            return Err(RingError::TooFewMembers);
        }
        let mut points: Vec<VirtualNode> = members
            .iter()
            .flat_map(|member| (0..member.weight.0).map(|i| VirtualNode::new(member.id, i)))
            .collect();
        points.sort_unstable();
        Ok(Ring { partition_bits, splits: 0, replica_count, members, points, replicas: Vec::new() })
    }

    /// Places this many replicas of each partition in each of these data centres. Each has its own walk, so
    /// every property of the ring holds inside each.
    ///
    /// # Errors
    /// [`RingError`] when a data centre has no such placement, or none is named.
    pub fn in_data_centres(
        partition_bits: u32,
        copies: &[(&str, usize)],
        members: &[Member],
    ) -> Result<Ring, RingError> {
        let of_dc = |(dc, copies): &(&str, usize)| {
            let there: Vec<Member> = members.iter().filter(|it| it.dc == *dc).cloned().collect();
            Ring::new(partition_bits, *copies, &there)
        };
        let rings = copies.iter().map(of_dc).collect::<Result<Vec<Ring>, _>>()?;
        let mut joined = Ring::unassigned_union(partition_bits, &rings)?;
        for partition in (0..joined.partition_count()).map(PartitionId) {
            // In the order of the walk, so that the first replicas are in each data centre in turn.
            let mut shared: Vec<NodeId> =
                rings.iter().flat_map(|ring| ring.replicas(partition)).copied().collect();
            joined.sort_by_walk(partition, &mut shared);
            joined.replicas.extend(shared);
        }
        Ok(joined)
    }

    /// The members and points of all these rings, without replicas.
    fn unassigned_union(partition_bits: u32, rings: &[Ring]) -> Result<Ring, RingError> {
        let mut joined = Ring {
            partition_bits,
            splits: 0,
            replica_count: rings.iter().map(|ring| ring.replica_count).sum(),
            members: rings.iter().flat_map(|ring| ring.members.iter().cloned()).collect(),
            points: rings.iter().flat_map(|ring| ring.points.iter().copied()).collect(),
            replicas: vec![],
        };
        if joined.replica_count == 0 {
            return Err(RingError::NoReplicas);
        }
        joined.members.sort_unstable_by_key(|member| member.id);
        joined.points.sort_unstable();
        Ok(joined)
    }

    /// Sorts nodes into the order in which the partition's walk reaches them.
    fn sort_by_walk(&self, partition: PartitionId, nodes: &mut [NodeId]) {
        let mut met = 0;
        for node in self.walk(partition) {
            if let Some(at) = nodes[met..].iter().position(|other| *other == node) {
                nodes.swap(met, met + at);
                met += 1;
            }
            if met == nodes.len() {
                break;
            }
        }
    }

    /// The same replicas for the partitions that these are split into.
    #[must_use]
    pub fn split(self, splits: u32) -> Ring {
        Ring { splits: self.splits + splits, ..self }
    }

    /// Number of partitions.
    #[must_use]
    pub fn partition_count(&self) -> u32 {
        1 << (self.partition_bits + self.splits)
    }

    /// The replicas of a partition, in order of preference.
    ///
    /// # Panics
    /// If the ring has no such partition.
    #[must_use]
    pub fn replicas(&self, partition: PartitionId) -> &[NodeId] {
        let first = partition.whole(self.splits).0 as usize * self.replica_count;
        &self.replicas[first..first + self.replica_count]
    }

    /// The replicas of a token.
    #[must_use]
    pub fn replicas_of(&self, token: Token) -> &[NodeId] {
        self.replicas(token.partition(self.partition_bits + self.splits))
    }

    /// All nodes: the replicas of the partition, then the fallback replicas, in order.
    #[must_use]
    pub fn preference(&self, partition: PartitionId) -> Vec<NodeId> {
        self.replicas(partition).iter().copied().chain(self.fallbacks(partition)).collect()
    }

    /// The nodes that are no replicas of the partition, in order. The ring is walked as far as they are taken.
    pub(crate) fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        let mut seen: BTreeSet<NodeId> = self.replicas(partition).iter().copied().collect();
        let count = self.members.len() - seen.len();
        self.walk(partition).filter(move |node| seen.insert(*node)).take(count)
    }

    /// How many partitions have two replicas in one data centre or rack while another one has none: 0, unless
    /// a data centre or rack is too light for its part.
    #[must_use]
    pub fn crowded(&self) -> u32 {
        let locations = locations(&self.members);
        let dcs =
            distinct(locations.iter().map(|location| location.dc)).len().min(self.replica_count);
        let racks =
            distinct(locations.iter().map(|location| location.rack)).len().min(self.replica_count);
        let crowded = |partition: u32| {
            let replicas = self.replicas(PartitionId(partition)).iter();
            let of = distinct(replicas.map(|node| locations[self.index_of(*node)]));
            of.len() < racks || distinct(of.iter().map(|location| location.dc)).len() < dcs
        };
        (0..self.partition_count()).map(|p| u32::from(crowded(p))).sum()
    }

    /// The nodes of the points from the start of the partition's arc once around the ring, with repeats.
    fn walk(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        let start = partition.whole(self.splits).range(self.partition_bits).first;
        let first = self.points.partition_point(|point| point.token < start);
        let (before, after) = self.points.split_at(first);
        after.iter().chain(before).map(|point| point.node)
    }

    fn assign_replicas(&mut self) {
        let partitions = self.partition_count();
        let spread = Spread::new(&self.members, partitions.into(), self.replica_count as u64);
        let mut capacity = FreeCapacity::new(&spread);
        let mut replicas = Vec::with_capacity(partitions as usize * self.replica_count);
        for partition in 0..partitions {
            capacity.begin(u64::from(partitions - partition));
            let walk = self.walk(PartitionId(partition));
            replicas.extend(
                walk.filter(|node| capacity.take(self.index_of(*node))).take(self.replica_count),
            );
        }
        assert_eq!(
            replicas.len(),
            partitions as usize * self.replica_count,
            "a choice remains, see the proof in ring/capacity.rs"
        );
        self.replicas = replicas;
    }

    fn index_of(&self, node: NodeId) -> usize {
        self.members
            .binary_search_by_key(&node, |member| member.id)
            .expect("points are of members only")
    }
}

#[cfg(test)]
mod tests;
