//! Finds out when a replica has every acknowledged write of linearizable keys, although a minority of the nodes is missing.
//!
//! ```text
//! a round:  request the clocks of the other replicas
//!           -> wait for an announcement of each from after its clock -> wait until its writes are here
//!           -> a majority in every partition: the round is complete, and confirms the least clock of the previous round
//! ```
//! An acknowledged write is on a majority, so a round contains every write that was acknowledged before it began. A reader
//! cannot name a round, because it may change replicas. It takes the greatest clock of a majority instead, and waits until
//! that is confirmed. The majority of the previous round has a member in common with the reader's, so that round had not
//! ended when the reader began, and the confirming round began later.
//!
//! No ballot is refused, and no promise is made. A write that only a missing node has can still be chosen later, and the
//! exceptions of the cursor cover that.
//!
//! Invariant: if [`MajorityRounds::confirmed`] has reached the greatest clock of some majority, this replica has every
//! write that was acknowledged before those clocks were read. `tests/majority.rs` shows why each step is needed.

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{PartitionId, Timestamp};

use super::{PeerShard, Replica, Tracking};
use crate::member::{NodeId, majority};

/// A partition that the rounds cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voters {
    /// The partition.
    pub partition: PartitionId,
    /// Its replicas, including this node.
    pub replicas: Vec<NodeId>,
    /// Whether this replica counts towards a majority.
    pub counts_own: bool,
}

/// The rounds of one shard, for a fixed set of partitions and replicas.
#[derive(Debug)]
pub struct MajorityRounds {
    voters: Vec<Voters>,
    /// The partitions that lack a majority in this round, as indexes of `voters`.
    open: Vec<usize>,
    /// The replies of this round.
    clocks: BTreeMap<PeerShard, Timestamp>,
    /// Later announcements are not awaited, because a busy partition might never have the latest one.
    targets: BTreeMap<(PartitionId, NodeId), Rc<SeenSet>>,
    /// The number of this round.
    round: u64,
    /// Below the clocks of the previous round.
    pub(super) candidate: Timestamp,
    confirmed: Timestamp,
}

impl MajorityRounds {
    /// Begins the first round.
    #[must_use]
    pub fn new(voters: Vec<Voters>) -> MajorityRounds {
        MajorityRounds {
            open: (0..voters.len()).collect(),
            voters,
            clocks: BTreeMap::new(),
            targets: BTreeMap::new(),
            round: 0,
            candidate: Timestamp::ZERO,
            confirmed: Timestamp::ZERO,
        }
    }

    /// The partitions that it covers.
    #[must_use]
    pub fn voters(&self) -> &[Voters] {
        &self.voters
    }

    /// See the invariant of this module.
    #[must_use]
    pub fn confirmed(&self) -> Timestamp {
        self.confirmed
    }

    /// The round for which the clock of this shard must be requested, unless it has replied.
    #[must_use]
    pub fn awaits(&self, peer: PeerShard) -> Option<u64> {
        (!self.clocks.contains_key(&peer)).then_some(self.round)
    }

    /// A shard that votes in all its partitions has replied with the result of [`Tracking::announce_soon`].
    pub fn take_clock(&mut self, round: u64, from: PeerShard, clock: Timestamp) {
        if round == self.round {
            self.clocks.entry(from).or_insert(clock);
        }
    }

    /// Ends the round if that is possible, and begins the next one.
    pub fn advance(&mut self, tracking: &Tracking, replica: &impl Replica) {
        let MajorityRounds { voters, open, clocks, targets, .. } = self;
        open.retain(|&at| {
            let Voters { partition, ref replicas, counts_own } = voters[at];
            let seen = replica.seen(partition);
            let mut has_writes_of = |node: NodeId| {
                let clock = *clocks.get(&tracking.peer_shard(node, partition)?)?;
                let known = targets.get(&(partition, node)).cloned();
                let target = known.or_else(|| tracking.seen_after(node, partition, clock))?;
                let is_here = seen.covers(&target);
                targets.extend((!is_here).then_some(((partition, node), target)));
                is_here.then_some(())
            };
            let others = replicas.iter().filter(|node| has_writes_of(**node).is_some()).count();
            others + usize::from(counts_own) < majority(replicas.len())
        });
        if open.is_empty() {
            let least = clocks.values().copied().fold(replica.clock(), Timestamp::min);
            self.confirmed = self.confirmed.max(self.candidate);
            self.candidate = Timestamp(least.0.saturating_sub(1));
            self.round += 1;
            open.extend(0..voters.len());
            clocks.clear();
            targets.clear();
        }
    }
}

#[doc(hidden)]
impl Tracking {
    /// Returns this shard's clock, and makes the first announcement with a later clock due for the other shards.
    pub fn announce_soon(&mut self, replica: &impl Replica) -> Timestamp {
        let clock = replica.clock();
        for peer in self.peers.values_mut() {
            peer.awaits_round_after.get_or_insert(clock);
        }
        clock
    }

    /// At least what a replica had seen when its clock showed this time, once it has announced that.
    fn seen_after(
        &self,
        node: NodeId,
        partition: PartitionId,
        clock: Timestamp,
    ) -> Option<Rc<SeenSet>> {
        let is_usable = |it: &&super::Peer| it.clock > clock && !it.lost.contains(partition);
        let peer = self.peer(node, partition).filter(is_usable)?;
        Some(peer.entries.get(&partition).map(|it| Rc::clone(&it.seen)).unwrap_or_default())
    }
}
