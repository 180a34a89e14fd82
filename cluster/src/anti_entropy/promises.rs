//! Computes the watermark of a change feed, and the first timestamp of a new data directory, from the members' promises.
//! A *promise* is a timestamp at or below which a member will assign no further write.
//!
//! A reader of a change feed never reads below its cursor again, so no new write may get a timestamp at or below a
//! watermark. A node keeps its promise across restarts through the clock ceiling in its data directory. A new data
//! directory has no ceiling, although it may replace a lost one, or belong to a node that some members do not know yet.
//! Such a node must therefore learn from the other members which timestamps it may use.
//!
//! Invariant: a replica's watermark never exceeds its own promise. Once a member has replied to this boot epoch, that
//! member's watermarks also wait for the promises of this boot epoch. The greatest clock in the replies of all members is
//! therefore an upper bound of every earlier watermark.

use annulus_engine::model::{PartitionId, Timestamp};

use super::{Replica, Tracking};
use crate::member::NodeId;
use crate::timeouts::{ANNOUNCE_NANOS_MAX, HEARTBEAT_NANOS};

/// A peer whose last announcement is older than this is silent, in microseconds.
const SILENT_US: u64 = (ANNOUNCE_NANOS_MAX + HEARTBEAT_NANOS) / 1000;

impl Tracking {
    /// A timestamp at or above every `as_of` and every watermark of the partition that does not rest on a promise of this
    /// boot epoch. `None` until all members have replied.
    #[must_use]
    pub fn earlier_promises_max(&self, partition: PartitionId) -> Option<Timestamp> {
        let mut replies = self.others(partition).map(|(_, peer)| peer.knows_us_since);
        replies.try_fold(Timestamp::ZERO, |greatest, clock| Some(greatest.max(clock?)))
    }

    /// Whether every shard that has partitions in common with this one has replied to this boot epoch.
    #[doc(hidden)]
    #[must_use]
    pub fn have_all_replied(&self) -> bool {
        self.peers.values().all(|peer| peer.knows_us_since.is_some())
    }

    /// A timestamp that the clock of every member has passed for good.
    #[must_use]
    pub fn least_promise(&self, replica: &impl Replica) -> Timestamp {
        self.promises().map(|(_, promise)| promise).fold(self.own_promise(replica), Timestamp::min)
    }

    /// A timestamp that the clocks of more than half of the members have passed.
    #[doc(hidden)]
    #[must_use]
    pub fn majority_clock(&self) -> Timestamp {
        let mut clocks = std::collections::BTreeMap::from([(self.own, self.visible)]);
        for (shard, peer) in &self.peers {
            let clock = clocks.entry(shard.node).or_default();
            *clock = peer.clock.max(*clock);
        }
        let mut clocks: Vec<Timestamp> = clocks.into_values().collect();
        clocks.sort_unstable();
        clocks[(clocks.len() - 1) / 2]
    }

    /// Whether a peer has confirmed a topology that this node does not have. Its promises may then leave out writes that it
    /// has sent to other replicas.
    #[must_use]
    pub fn lacks_topology(&self) -> bool {
        self.peers.values().any(|peer| peer.epoch > self.shared.moves.generation)
    }

    /// Whether a partition of this shard is moving to this node.
    #[doc(hidden)]
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        !self.shared.moves.here_from.is_empty()
    }

    /// The member that keeps this shard's completeness at `watermark`. A silent member comes first, because a node that
    /// has restarted promises nothing until all members have replied.
    #[must_use]
    pub fn slowest_member(&self, watermark: Timestamp, replica: &impl Replica) -> NodeId {
        let now_us = self.visible.wall().0;
        // The promise of a node that has handed over waits for any other silent one.
        let stopped = self.handover().map(|handover| handover.node);
        let running = self.peers.iter().filter(|(shard, _)| Some(shard.node) != stopped);
        let silent = running
            .min_by_key(|(_, peer)| peer.clock)
            .filter(|(_, peer)| now_us.saturating_sub(peer.clock.wall().0) > SILENT_US);
        if let Some((shard, _)) = silent {
            return shard.node;
        }
        let own = (self.own, self.own_promise(replica));
        let least = self.promises().chain([own]).min_by_key(|(_, promise)| *promise);
        // Otherwise this replica lacks writes that were announced.
        least.filter(|(_, promise)| *promise <= watermark).map_or(self.own, |(node, _)| node)
    }
}
