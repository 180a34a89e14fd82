//! Decides what `/ready` reports.
//!
//! An operator stops the next node as soon as `/ready` succeeds. So a node that has started also waits until the cluster
//! can rely on it. A replica on a new data directory votes only after all members have replied to it, and a cluster that
//! grows to three nodes survives a stop only when the partitions and the metadata have moved.
//!
//! Invariant: those waits are bounded, and end for good. No safety rule depends on readiness, and the node serves
//! requests meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_cluster::Topology;
use annulus_cluster::rebalance::MemberState;

use crate::health::{Assessment, Fault, Faults, NodeCondition, Reach};
use crate::lifecycle::observation::{Observation, Phase};
use crate::metadata::namespaces::Schema;
use crate::units::off_by;

/// How long a node that has started waits for its connections to all members.
const CONNECTING_MAX: Duration = Duration::from_secs(10);
/// The longest wait for votes while all members are reachable. A move or a rebuild of much data takes longer.
const VOTES_MAX: Duration = Duration::from_secs(60);
/// The longest wait for the rebuild of damage with which the node has started.
const REBUILD_MAX: Duration = Duration::from_secs(1_800);

/// Why a node is not ready. A full disk is no reason: the node serves reads and deletes, and forwards other writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unready {
    #[error("starting")]
    Starting,
    #[error("draining")]
    Draining,
    #[error("cluster conflict")]
    Conflict,
    #[error("this node has {}", .0.description())]
    Breakdown(Fault),
    #[error("this node cannot store the cluster's metadata; free space on its disk")]
    Metadata,
    #[error("this host's clock is {}: reads are served, but writes are refused until it is corrected", off_by(*.0))]
    Clock(i64),
    #[error("no quorum: this node reaches too few working replicas")]
    NoQuorum,
    #[error("connecting to the other nodes")]
    Connecting,
    #[error("waiting for the DNS record of this node")]
    Dns,
    #[error("catching up with the other nodes before voting")]
    KeyVotes,
    #[error("waiting for the other nodes before voting on metadata")]
    MetadataVote,
    #[error("joining: the cluster needs this node's replicas to survive a stop")]
    Partitions,
    #[error("waiting for the archive to include this node")]
    Archive,
    #[error("rebuilding damaged data from the other nodes")]
    Rebuilding,
}

/// The cluster as shard 0 has last seen it: the arguments and the result of [`crate::health::assess`].
#[derive(Clone, Copy)]
pub struct ClusterObservation<'a> {
    pub topology: &'a Topology,
    pub schema: &'a Schema,
    pub nodes: &'a [NodeCondition],
    pub assessment: &'a Assessment,
}

/// What a node waits for besides its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    /// The time since it began to serve.
    pub serving: Duration,
    /// Another cluster expects a node at its address.
    pub has_conflict: bool,
    /// Its own name does not lead to it yet.
    pub awaits_dns: bool,
    /// The archive does not include it yet.
    pub awaits_archive: bool,
}

/// The waits that have ended since the node started.
#[derive(Debug, Default)]
pub struct Readiness {
    has_reached_all: AtomicBool,
    has_awaited_votes: AtomicBool,
    has_awaited_rebuild: AtomicBool,
}

impl Readiness {
    /// Records the conditions of the members, whenever shard 0 has collected them.
    pub fn note_members(&self, nodes: &[NodeCondition]) {
        if nodes.iter().all(|it| it.reach != Reach::Unreachable) {
            self.has_reached_all.store(true, Ordering::Relaxed);
        }
    }

    /// The first reason for which the node is not ready, if there is one.
    pub fn obstacle(
        &self,
        node: &Observation,
        cluster: Option<ClusterObservation<'_>>,
        waits: Waits,
    ) -> Option<Unready> {
        let faults = node.faults();
        let stops_node = |it: &Fault| *it == Fault::ShardStalled || !node.tolerates_failed_drives();
        // A quorum is not enough: the next node of a rolling restart may be the only one that this one has reached.
        let is_connecting = !self.has_reached_all.load(Ordering::Relaxed)
            && cluster.is_some()
            && waits.serving < CONNECTING_MAX;
        let reasons = [
            (node.phase == Phase::Starting).then_some(Unready::Starting),
            (node.phase == Phase::Draining).then_some(Unready::Draining),
            waits.has_conflict.then_some(Unready::Conflict),
            faults.breakdown().filter(stops_node).map(Unready::Breakdown),
            faults.contains(Fault::MetadataOutdated).then_some(Unready::Metadata),
            (node.clock_off_us != 0).then_some(Unready::Clock(node.clock_off_us)),
            cluster.is_some_and(|it| !it.assessment.can_serve).then_some(Unready::NoQuorum),
            is_connecting.then_some(Unready::Connecting),
            waits.awaits_dns.then_some(Unready::Dns),
        ];
        let awaited_vote = || {
            let is_waiting = !self.has_awaited_votes.load(Ordering::Relaxed)
                && waits.serving < cluster.map_or(VOTES_MAX, votes_max);
            let missing = missing_vote(node, faults, cluster).filter(|_| is_waiting);
            self.has_awaited_votes.fetch_or(missing.is_none(), Ordering::Relaxed);
            missing
        };
        let awaited_rebuild = || {
            let is_waiting =
                waits.serving < REBUILD_MAX && cluster.is_some_and(|it| is_rebuilding(faults, it));
            let has_ended = self.has_awaited_rebuild.fetch_or(!is_waiting, Ordering::Relaxed);
            (is_waiting && !has_ended).then_some(Unready::Rebuilding)
        };
        reasons
            .into_iter()
            .flatten()
            .next()
            .or_else(awaited_vote)
            .or_else(awaited_rebuild)
            .or(waits.awaits_archive.then_some(Unready::Archive))
    }
}

/// The votes require replies from all members, so waiting longer for one that is down or broken would not help.
fn votes_max(cluster: ClusterObservation<'_>) -> Duration {
    let member = |id| cluster.schema.map().and_then(|map| map.member(id));
    // No reply is expected of a node that is being replaced.
    let is_replaced = |id| member(id).is_some_and(|it| it.state == MemberState::Dead);
    let mut awaited = cluster.nodes.iter().filter(|it| !is_replaced(it.node));
    match awaited.any(|it| it.reach == Reach::Unreachable || it.faults.breakdown().is_some()) {
        true => CONNECTING_MAX,
        false => VOTES_MAX,
    }
}

/// Whether the node has damage that other nodes can repair, and all of them can take its clients meanwhile.
fn is_rebuilding(faults: Faults, cluster: ClusterObservation<'_>) -> bool {
    let works = |it: &NodeCondition| {
        it.reach != Reach::Unreachable
            && it.faults.breakdown().is_none()
            && !it.faults.may_have_lost_data()
    };
    faults.contains(Fault::Damaged)
        && faults.stores_data()
        && !faults.contains(Fault::MajorityLost)
        && !cluster.topology.is_alone()
        && cluster.schema.iter().all(|it| it.n > 1)
        && cluster.nodes.iter().filter(|it| it.node != cluster.topology.own()).all(works)
}

fn missing_vote(
    node: &Observation,
    faults: Faults,
    cluster: Option<ClusterObservation<'_>>,
) -> Option<Unready> {
    // A node with a full disk cannot catch up, but it serves and forwards requests.
    if !node.has_other_members || faults.contains(Fault::DiskFull) {
        return None;
    }
    let can_vote = |generation| node.shards.iter().all(|it| u64::from(generation) < it.votes_below);
    let Some(cluster) = cluster.filter(|it| can_vote(it.topology.generation())) else {
        return Some(Unready::KeyVotes);
    };
    let (own, map) = (cluster.topology.own(), cluster.schema.map()?);
    let is_voter = map.voters().iter().any(|voters| voters.contains(&own));
    if is_voter && faults.contains(Fault::NoMetadata) {
        return Some(Unready::MetadataVote);
    }
    // A cluster that survives any stop without this node need not wait for its move.
    let is_joining = map.member(own).is_some_and(|it| it.state == MemberState::Joining);
    (is_joining && !cluster.assessment.stop_blockers.is_empty()).then_some(Unready::Partitions)
}
