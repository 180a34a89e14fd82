//! What replicas know about each other's data directories. A *successor* is a shard that was created in place of a lost
//! one, under the same node ID.
//!
//! A successor marks each partition that it has not copied yet, in the line that announces the partition. So whoever
//! relies on a seen-set also knows whether that set includes what the replica has acknowledged.
//!
//! Invariant: an unconfirmed successor announces these marks, but no clock and no topology. No other node therefore
//! concludes anything from its emptiness, and the lost shard can still return.

use annulus_engine::model::seen::{SeenOrigin, SeenSet};
use annulus_engine::model::{OriginId, PartitionId, Timestamp};

use super::{Replica, Tracking, origin_of};
use crate::member::NodeId;

/// The completeness with which a partition is marked. Earlier releases take it for a timestamp, below which there is no
/// write.
pub(super) const LOST: Timestamp = Timestamp(1);

/// Whether this shard may be a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Succession {
    /// It is none, or has caught up.
    None,
    /// It stores nothing, because it is not known yet that other replicas have the data.
    Unconfirmed,
    /// It copies the data.
    Rebuilding,
    /// The same, but an operator accepts the loss of what no other replica has. It marks no partition.
    LossAccepted,
}

#[doc(hidden)]
impl Tracking {
    /// Whether this shard may be a successor.
    #[inline]
    #[must_use]
    pub fn succession(&self) -> Succession {
        self.succession
    }

    /// Sets that. Call it before the first poll.
    pub fn set_succession(&mut self, succession: Succession) {
        if std::mem::replace(&mut self.succession, succession) != succession {
            self.dirty.extend(self.partitions().take(self.used_end));
            self.snapshot_at = None;
        }
    }

    /// Whether a replica, which may be this one, marks the partition as lost.
    #[must_use]
    pub fn has_lost(&self, node: NodeId, partition: PartitionId, replica: &impl Replica) -> bool {
        match node == self.own {
            true => {
                matches!(self.succession, Succession::Unconfirmed | Succession::Rebuilding)
                    && self.is_holder(partition)
                    && !replica.is_founded(partition)
            }
            false => self.peer(node, partition).is_some_and(|peer| peer.lost.contains(partition)),
        }
    }

    /// Whether another replica has announced the partition without a mark, or is complete without any write in it.
    /// `None` while its announcement may be on the way.
    #[must_use]
    pub fn has_kept(&self, node: NodeId, partition: PartitionId) -> Option<bool> {
        let peer = self.peer(node, partition)?;
        let has_kept = !peer.lost.contains(partition)
            && (peer.entries.contains_key(&partition) || peer.promise > Timestamp::ZERO);
        (has_kept || peer.has_answered()).then_some(has_kept)
    }

    /// Whether a node has replied to this boot epoch, and has thus discarded the announcements of earlier ones.
    #[must_use]
    pub fn has_replied(&self, node: NodeId, partition: PartitionId) -> bool {
        self.peer(node, partition).is_some_and(|peer| peer.knows_us_since.is_some())
    }

    /// Whether this replica has seen all that a node had when it replied.
    #[must_use]
    pub fn has_copied(&self, node: NodeId, partition: PartitionId, replica: &impl Replica) -> bool {
        self.peer(node, partition).is_some_and(|peer| {
            peer.has_answered() && peer.is_target_reached(partition, &replica.seen(partition))
        })
    }

    /// All writes that these nodes have announced, if each has done so since it replied to this boot epoch, and
    /// with a clock above `after`.
    #[must_use]
    pub fn seen_by(
        &self,
        nodes: &[NodeId],
        partition: PartitionId,
        after: Timestamp,
    ) -> Option<SeenSet> {
        let mut seen = SeenSet::new();
        for node in nodes {
            let peer = self
                .peer(*node, partition)
                .filter(|peer| peer.has_answered() && peer.clock > after)?;
            if let Some(entry) = peer.entries.get(&partition) {
                seen.union(&entry.seen);
            }
        }
        Some(seen)
    }

    /// The nodes of which some shard has not completed a round of announcements since this shard started.
    pub fn unheard_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.clock == Timestamp::ZERO)
            .map(|(shard, _)| shard.node)
    }

    /// The writes of this node in each announcement of a peer.
    pub fn announced_own_writes(&self) -> impl Iterator<Item = (PartitionId, &SeenOrigin)> {
        let entries = self.peers.values().flat_map(|peer| peer.entries.iter());
        entries.map(|(partition, entry)| (partition, entry.seen.of(origin_of(self.own))))
    }

    /// The greatest of their sequences in one partition.
    #[must_use]
    pub fn last_own_sequence(&self, partition: PartitionId) -> u64 {
        let entries = self.others(partition).filter_map(|(_, peer)| peer.entries.get(&partition));
        entries.map(|entry| entry.seen.last(origin_of(self.own))).max().unwrap_or(0)
    }

    /// Announces the sequence above which this data directory began. Every node must be able to read that signal.
    pub fn set_first_sequence(&mut self, sequence: u64) {
        self.first_sequence = Some(sequence);
    }

    /// The sequence above which the present data directory of another node began, if it has announced that.
    #[must_use]
    pub fn first_sequence_of(&self, origin: OriginId, partition: PartitionId) -> Option<u64> {
        self.peer(NodeId(origin.0), partition)?.first_sequence
    }
}
