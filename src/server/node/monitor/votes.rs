//! Keeps a node that has started or joined unready until the cluster can rely on its votes.
//!
//! An operator stops the next node as soon as `/ready` succeeds. A replica on a new data directory votes only after all
//! members have replied to it, so a node that stops too early would leave it without a vote until that node returns.
//! A cluster that grows to three nodes also survives a stop only when the partitions and the metadata have moved.
//!
//! Invariant: the wait is bounded, and ends for good. It decides only what `/ready` reports, so no safety rule depends
//! on it, and the node serves requests meanwhile.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use annulus_cluster::rebalance::MemberState;
use annulus_node::health::{Fault, Reach};

use super::{CONNECTING_MAX, Monitor};
use crate::node::Node;

/// The longest wait while all members are reachable. A move or a rebuild of much data takes longer.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// What a node still lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missing {
    KeyVotes,
    MetadataVote,
    Partitions,
}

impl Monitor {
    /// Why the cluster cannot rely on this node yet; `None` if it can, or if the wait is over.
    pub(super) fn vote_reason(&self, node: &Node) -> Option<String> {
        if self.has_awaited_votes.load(Ordering::Relaxed) {
            return None;
        }
        let serving = self.serving_since.get().map_or(Duration::ZERO, Instant::elapsed);
        let missing = self.missing(node).filter(|_| serving < self.wait_max(node));
        self.has_awaited_votes.fetch_or(missing.is_none(), Ordering::Relaxed);
        missing.map(|it| it.reason().to_owned())
    }

    /// The votes require replies from all members, so waiting longer for one that is down or broken would not help.
    fn wait_max(&self, node: &Node) -> Duration {
        let Some((view, _)) = self.assess(node) else { return WAIT_MAX };
        let member = |id| view.schema.map().and_then(|map| map.member(id));
        // No reply is expected of a node that is being replaced.
        let is_replaced = |id| member(id).is_some_and(|it| it.state == MemberState::Dead);
        let mut awaited = view.nodes.iter().filter(|it| !is_replaced(it.node));
        match awaited.any(|it| it.reach == Reach::Unreachable || it.faults.breakdown().is_some()) {
            true => CONNECTING_MAX,
            false => WAIT_MAX,
        }
    }

    fn missing(&self, node: &Node) -> Option<Missing> {
        // A node with a full disk cannot catch up, but it serves and forwards requests.
        if !node.has_other_members() || self.faults(node).contains(Fault::DiskFull) {
            return None;
        }
        let can_vote = |generation| node.health().iter().all(|shard| shard.can_vote(generation));
        let assessed = self.assess(node).filter(|(view, _)| can_vote(view.topology.generation()));
        let Some((view, assessment)) = assessed else {
            return Some(Missing::KeyVotes);
        };
        let (own, map) = (view.topology.own(), view.schema.map()?);
        let is_voter = map.voters().iter().any(|voters| voters.contains(&own));
        if is_voter && self.faults(node).contains(Fault::NoMetadata) {
            return Some(Missing::MetadataVote);
        }
        // A cluster that survives any stop without this node need not wait for its move.
        let is_joining = map.member(own).is_some_and(|it| it.state == MemberState::Joining);
        (is_joining && !assessment.stop_blockers.is_empty()).then_some(Missing::Partitions)
    }
}

impl Missing {
    fn reason(self) -> &'static str {
        match self {
            Missing::KeyVotes => "catching up with the other nodes before voting",
            Missing::MetadataVote => "waiting for the other nodes before voting on metadata",
            Missing::Partitions => {
                "joining: the cluster needs this node's replicas to survive a stop"
            }
        }
    }
}
