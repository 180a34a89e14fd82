//! Targets: the announcements that an incomplete replica must catch up with before it counts as complete.
//!
//! An incomplete replica accepts no linearizable write, and receives those only by catch-up. While a key is written
//! without pause, the replica may therefore never have all of a peer's *latest* announcement. So it keeps one
//! announcement of each peer as a fixed target. That is safe because announcements may be late: the replica decides
//! as it would if the later ones had not arrived yet.
//!
//! Invariant: a target was announced after the peer's reply to this boot epoch, and is no older than anything else that
//! the decision relies on. It is discarded when the peer restarts, confirms a topology or makes its first promise, and
//! when the topology changes here.

use std::rc::Rc;

use annulus_engine::model::PartitionId;
use annulus_engine::model::seen::SeenSet;

use super::{Peer, PeerShard, Replica, Tracking};

#[doc(hidden)]
impl Tracking {
    /// Makes the latest announcement of each peer its target for the partition, unless the peer has one already.
    pub fn set_targets(&mut self, partition: PartitionId, replica: &impl Replica) {
        let seen = replica.seen(partition);
        for (node, shard_count) in &self.shared.members {
            let shard = self.shared.cut.shard_of(partition, *shard_count);
            if let Some(peer) = self.peers.get_mut(&PeerShard { node: *node, shard })
                && peer.has_answered()
                && let Some(entry) = peer.entries.get(&partition)
                && !seen.covers(&entry.seen)
            {
                peer.targets.entry(partition).or_insert_with(|| Rc::clone(&entry.seen));
            }
        }
    }

    /// Whether this replica has seen the target or the latest announcement of every peer.
    #[must_use]
    pub fn has_reached_targets(&self, partition: PartitionId, replica: &impl Replica) -> bool {
        let seen = replica.seen(partition);
        self.others(partition).all(|(_, peer)| peer.is_target_reached(partition, &seen))
    }

    /// Frees the targets of a partition whose gap is closed.
    pub fn forget_targets(&mut self, partition: PartitionId) {
        for peer in self.peers.values_mut() {
            peer.targets.remove(&partition);
        }
    }
}

impl Peer {
    /// Whether its announcements were made after its first reply to this boot epoch.
    pub(super) fn has_answered(&self) -> bool {
        self.knows_us_since.is_some_and(|at| self.clock > at)
    }

    /// Whether `seen` covers its target or its latest announcement of the partition.
    pub(super) fn is_target_reached(&self, partition: PartitionId, seen: &SeenSet) -> bool {
        self.entries.get(&partition).is_none_or(|entry| seen.covers(&entry.seen))
            || self.targets.get(&partition).is_some_and(|target| seen.covers(target))
    }
}
