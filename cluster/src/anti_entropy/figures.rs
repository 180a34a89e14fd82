//! How far the replicas agree, for `repair --status`, and which nodes hold back the purge.

use std::collections::BTreeMap;

use annulus_engine::model::placement_group::bits_within;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{PartitionId, Timestamp};

use super::{Replica, Tracking};
use crate::member::NodeId;
use crate::repair::RepairCensus;

/// So many partitions that no namespace uses are as much work for a census as one that is used.
const UNUSED_PER_USED: usize = 64;

/// Figures of one shard's partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Convergence {
    /// Partitions of which this node is a replica. The next four add up to it.
    pub held: u32,
    /// All replicas have seen the same writes, as far as they have announced.
    pub in_sync: u32,
    /// Another replica has writes that this one lacks.
    pub behind: u32,
    /// Only other replicas lack writes.
    pub ahead: u32,
    /// A replica has announced nothing since it or this node started.
    pub unknown: u32,
    /// Partitions of which this node is a fallback replica.
    pub hosted: u32,
    /// Writes that this node lacks.
    pub writes_lacked: u64,
    /// Catch-ups in progress.
    pub syncs: u32,
}

impl Convergence {
    /// Adds another shard's figures.
    pub fn add(&mut self, other: &Convergence) {
        self.held += other.held;
        self.in_sync += other.in_sync;
        self.behind += other.behind;
        self.ahead += other.ahead;
        self.unknown += other.unknown;
        self.hosted += other.hosted;
        self.writes_lacked = self.writes_lacked.saturating_add(other.writes_lacked);
        self.syncs += other.syncs;
    }
}

/// Figures of all partitions of a shard, counted in parts so that requests do not wait for it: see
/// [`Tracking::count`].
#[derive(Clone, Debug, Default)]
pub struct Census {
    /// Partitions counted so far.
    counted: usize,
    /// How far the replicas agree.
    pub convergence: Convergence,
    /// Nodes that may hold back the purge of tombstones, each with the number of partitions.
    pub waiting_for: BTreeMap<NodeId, u32>,
    /// Records that this node keeps as hints and some replica has not announced.
    pub hints_owed: u64,
    /// The least [`Tracking::as_of`] of the partitions of which this node is a replica, if there are any.
    pub as_of: Option<Timestamp>,
    /// The figures of the Merkle trees and their comparisons.
    #[doc(hidden)]
    pub repair: RepairCensus,
}

impl Tracking {
    /// Counts up to `at_once` more partitions, a microsecond or two each. Returns whether the census is
    /// complete.
    pub fn count(&self, census: &mut Census, at_once: usize, replica: &impl Replica) -> bool {
        let mut left = at_once.saturating_mul(UNUSED_PER_USED);
        while left > 0
            && let Some(local) = self.locals.get(census.counted)
        {
            let partition = self.partition_at(census.counted);
            census.counted += 1;
            if local.holders.is_empty() {
                left -= 1;
                continue;
            }
            left = left.saturating_sub(UNUSED_PER_USED);
            let seen = replica.seen(partition);
            if self.is_holder(partition) {
                self.count_held(census, partition, &seen);
                let as_of = self.as_of(partition, replica);
                census.as_of = Some(census.as_of.map_or(as_of, |least| least.min(as_of)));
            } else {
                census.convergence.hosted += u32::from(!seen.is_empty());
                let lacked = self.announced(partition).map(|(_, _, theirs)| theirs.lacked(&seen));
                // A seen-set also lists overwritten writes, and that of a former replica lists all writes ever made.
                let lacked = lacked.max().filter(|count| *count > 0);
                let owed = lacked.map_or(0, |count| count.min(replica.records_max(partition)));
                census.hints_owed = census.hints_owed.saturating_add(owed);
            }
        }
        census.convergence.syncs = u32::try_from(self.syncs()).unwrap_or(u32::MAX);
        census.counted >= self.locals.len()
    }

    /// The number of the shard's partitions, used or not.
    #[doc(hidden)]
    #[must_use]
    pub fn partition_count(&self) -> usize {
        self.locals.len()
    }

    /// The shard's partition at this position, which must be below [`Tracking::partition_count`].
    #[doc(hidden)]
    #[must_use]
    pub fn partition_at(&self, position: usize) -> PartitionId {
        let position = u32::try_from(position).expect("at most 2^19 partitions");
        let ((first, end), bits) = (self.shared.run, bits_within(self.shared.cut.bits));
        PartitionId((position / (end - first)) << bits | (first + position % (end - first)))
    }

    /// A complete census in one call, for threads without requests.
    #[must_use]
    pub fn census(&self, replica: &impl Replica) -> Census {
        let mut census = Census::default();
        self.count(&mut census, self.locals.len(), replica);
        census
    }

    fn count_held(&self, census: &mut Census, partition: PartitionId, seen: &SeenSet) {
        let figures = &mut census.convergence;
        figures.held += 1;
        let entries = self.others(partition).filter_map(|(_, p)| p.entries.get(&partition));
        let lacked = entries.map(|entry| seen.lacked(&entry.seen)).max().unwrap_or(0);
        let others = || self.announced(partition).filter(|(node, ..)| *node != self.own);
        if lacked > 0 {
            figures.behind += 1;
            figures.writes_lacked = figures.writes_lacked.saturating_add(lacked);
        } else if others().any(|(node, ..)| !self.has_announced(node, partition)) {
            figures.unknown += 1;
        } else if others().any(|(_, _, theirs)| !theirs.covers(seen)) {
            figures.ahead += 1;
        } else {
            figures.in_sync += 1;
        }
        for node in self.tombstone_blockers(partition, seen.newest()) {
            *census.waiting_for.entry(node).or_insert(0) += 1;
        }
    }

    /// Whether the node has completed a round of announcements that covers the partition.
    fn has_announced(&self, node: NodeId, partition: PartitionId) -> bool {
        self.peer(node, partition).is_some_and(|peer| peer.clock > Timestamp::ZERO)
    }

    /// Nodes that may hold back the purge of a partition's tombstones.
    fn tombstone_blockers(&self, partition: PartitionId, newest: Timestamp) -> Vec<NodeId> {
        if self.purge_floor(partition) >= newest {
            return Vec::new();
        }
        let silent = |node: &NodeId| {
            let peer = self.peer(*node, partition);
            peer.is_none_or(|peer| peer.promise < newest)
        };
        let members = self.shared.members.keys().copied().filter(|node| *node != self.own);
        let to_blame: Vec<NodeId> = members.filter(silent).collect();
        if !to_blame.is_empty() {
            return to_blame;
        }
        // All could be announced, so it is the replicas that have not applied it.
        let late = self.announced(partition).filter(|(_, complete, _)| *complete < newest);
        late.map(|(node, ..)| node).collect()
    }

    /// The last promise received from each peer shard.
    pub fn promises(&self) -> impl Iterator<Item = (NodeId, Timestamp)> {
        self.peers.iter().map(|(peer, known)| (peer.node, known.promise))
    }

    /// The last promise received from the shard of another node that has the partition.
    #[must_use]
    pub fn promise_of(&self, node: NodeId, partition: PartitionId) -> Option<Timestamp> {
        Some(self.peer(node, partition)?.promise)
    }

    /// Whether one of the other replicas that `counts` accepts has announced the writes of `seen` up to this timestamp.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stored_elsewhere(
        &self,
        partition: PartitionId,
        seen: &SeenSet,
        until: Timestamp,
        counts: impl Fn(NodeId) -> bool,
    ) -> bool {
        let mut others = self.announced(partition).filter(|it| it.0 != self.own && counts(it.0));
        seen.is_empty()
            || others.any(|(_, _, theirs)| theirs.lacks(seen).is_none_or(|after| after >= until))
    }

    /// The other replicas of the partition that lack writes which this node has seen.
    #[must_use]
    pub fn lagging(&self, partition: PartitionId, replica: &impl Replica) -> Vec<NodeId> {
        let seen = replica.seen(partition);
        let holders = self.announced(partition).filter(|(node, ..)| *node != self.own);
        holders.filter(|(_, _, theirs)| !theirs.covers(&seen)).map(|(node, ..)| node).collect()
    }
}
