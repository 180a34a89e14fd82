//! The condition of every node, as this shard knows it. Links, gossip, stop notices and replies update the table, and
//! requests choose their nodes with `can` and `best` of `context/abilities.rs`.
//!
//! Invariant: the table affects only cost and availability. Fencing, purge floors and forced removals have their own
//! evidence, so an outdated row costs at most a forward or a refusal.

pub(crate) mod lateness;
pub(crate) mod links;
pub(crate) mod outbox;

use annulus_cluster::coordinator::health::SILENT_NANOS;
use annulus_cluster::coordinator::{Health, PeerStatus};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::Instant;

use crate::health::Faults;
use crate::health::abilities::{
    self, ANSWERS, Abilities, FAULTLESS, MAY_RUN, PRESENT, STORES_PROMPTLY, TAKES_FORWARDS,
    TAKES_REDIS_CHANGES, TIMELY, TRUSTED,
};
use crate::timeouts::{
    FIRST_MESSAGE_NANOS, ISOLATED_NANOS, SPLIT_WAIT_NANOS, STOPPING_NANOS, UNSUPPORTED_NANOS,
};

/// What a shard learns about another node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PeerEvent {
    /// With its number of shards.
    LinkUp(u32),
    /// Its link is down, or an attempt to reach it has failed.
    LinkDown,
    /// Messages to or from it may be lost.
    Interrupted,
    StopAnnounced,
    RedisChangeRefused,
    /// This shard has split its partitions, and does not know whether the node has.
    SplitAwaited,
    SplitReported,
}

#[derive(Clone, Copy, Debug, Default)]
enum Contact {
    #[default]
    Running,
    /// This shard has just started, and its first attempt to reach the node has not ended.
    Dialling,
    /// There is no link to it, and it has sent nothing since.
    Lost,
    /// Its link is up again, but it has sent nothing: a node that starts accepts connections before it dials.
    Quiet(Instant),
    Stopping(Instant),
}

#[derive(Debug, Default)]
struct Peer {
    /// As its last link has reported it.
    shard_count: Option<u32>,
    is_linked: bool,
    contact: Contact,
    /// As gossip has last delivered them.
    faults: Faults,
    /// The abilities that those faults take from the node as a whole.
    lacks: Abilities,
    /// The first linearizable request since its last message. `Health` counts the requests of the other modes.
    unanswered_since: Option<Instant>,
    received_at: Instant,
    redis_refused_until: Instant,
    /// Until when it is expected to report its split. It counts as unreachable until it does.
    split_due: Option<Instant>,
    /// A linearizable read that a spare has answered in its place.
    stranded: Option<lateness::Awaited>,
    ping: Option<lateness::Awaited>,
    round_trip_nanos: Option<u64>,
}

/// One row for each node that is or was a member or linked, including this one.
#[derive(Debug, Default)]
pub(crate) struct PeerTable {
    /// Ordered by ID.
    rows: Vec<(NodeId, Peer)>,
    /// Latencies and request windows, which the quorum operations borrow.
    pub(crate) health: Health,
    /// The abilities that any row lacks.
    pub(crate) lacks: Abilities,
    /// Whether any row has a `split_due`.
    is_splitting: bool,
    /// Whether any member is in another data centre.
    pub(crate) has_far: bool,
    delays: lateness::Delays,
    /// For how long this shard has waited for replies without a message from any node.
    pub(crate) silence_nanos: u64,
}

#[cold]
pub(crate) fn taken_by(faults: Faults) -> Abilities {
    FAULTLESS & !abilities::with_faults(faults)
}

impl PeerTable {
    /// For a shard that has no links yet.
    pub(crate) fn new(topology: &Topology) -> PeerTable {
        let mut table = PeerTable::default();
        table.follow(topology);
        table.rows.iter_mut().for_each(|(_, peer)| peer.contact = Contact::Dialling);
        table.row_mut(topology.own());
        table
    }

    /// Adds the new members of a topology, and updates which nodes are in other data centres.
    pub(crate) fn follow(&mut self, topology: &Topology) {
        for node in topology.nodes().iter().map(|it| it.id).filter(|it| *it != topology.own()) {
            self.update_reach(node);
            self.health.set_far(node, !topology.is_near(node));
        }
        self.has_far = topology.nodes().iter().any(|it| self.health.is_far(it.id));
        self.measure_again();
    }

    pub(crate) fn note(&mut self, now: Instant, node: NodeId, event: PeerEvent) {
        let peer = self.row_mut(node);
        (peer.unanswered_since, peer.stranded) = (None, None);
        match event {
            PeerEvent::LinkUp(count) => {
                (peer.is_linked, peer.shard_count) = (true, Some(count));
                if !matches!(peer.contact, Contact::Running) {
                    peer.contact = Contact::Quiet(now);
                }
            }
            PeerEvent::LinkDown if peer.is_linked || matches!(peer.contact, Contact::Dialling) => {
                (peer.is_linked, peer.contact) = (false, Contact::Lost);
            }
            PeerEvent::LinkDown | PeerEvent::Interrupted => {}
            PeerEvent::StopAnnounced => peer.contact = Contact::Stopping(now),
            PeerEvent::RedisChangeRefused => {
                peer.redis_refused_until = now.after_nanos(UNSUPPORTED_NANOS)
            }
            PeerEvent::SplitAwaited => peer.split_due = Some(now.after_nanos(SPLIT_WAIT_NANOS)),
            PeerEvent::SplitReported => peer.split_due = None,
        }
        self.is_splitting = self.rows.iter().any(|(_, peer)| peer.split_due.is_some());
        if matches!(event, PeerEvent::LinkUp(_)) && self.health.is_far(node) {
            self.measure_again();
        }
        self.update_reach(node);
    }

    /// The node has sent a message, so it can reply.
    #[inline]
    pub(crate) fn note_message(&mut self, now: Instant, node: NodeId) {
        self.silence_nanos = 0;
        let peer = self.row_mut(node);
        (peer.unanswered_since, peer.received_at) = (None, now);
        if !matches!(peer.contact, Contact::Stopping(_)) {
            peer.contact = Contact::Running;
        }
    }

    /// The time since the last message of a node, in nanoseconds.
    pub(crate) fn unheard_nanos(&self, now: Instant, node: NodeId) -> u64 {
        self.row(node).map_or(0, |it| now.nanos_since(it.received_at))
    }

    /// Whether this shard has just started, and does not know yet whether it can reach the node.
    pub(crate) fn is_dialling(&self, node: NodeId) -> bool {
        // A message of the node can end `Contact::Dialling` before the first link is up.
        let is_unknown =
            |it: &Peer| it.shard_count.is_none() && !matches!(it.contact, Contact::Lost);
        self.row(node).is_some_and(is_unknown)
    }

    /// Whether this shard seems to be cut off from all other nodes.
    #[inline]
    pub(crate) fn is_isolated(&self) -> bool {
        self.silence_nanos >= ISOLATED_NANOS
    }

    /// The node was sent a round of a linearizable key. Forwarded requests do not count, because they may be long polls.
    #[inline]
    pub(crate) fn note_round(&mut self, now: Instant, node: NodeId) {
        self.row_mut(node).unanswered_since.get_or_insert(now);
    }

    /// Takes over the faults from gossip. Returns whether that can change which replica coordinates a write.
    pub(crate) fn set_faults(&mut self, faults_of: impl Fn(NodeId) -> Faults) -> bool {
        let (mut changed, mut all) = (0, 0);
        for (node, peer) in &mut self.rows {
            let (faults, lacks) = (faults_of(*node), taken_by(faults_of(*node)));
            // A second drive can fail without changing what the whole node lacks.
            changed |= abilities::only_if(faults != peer.faults, lacks | peer.lacks);
            (peer.faults, peer.lacks) = (faults, lacks);
            all |= peer.lacks;
        }
        self.lacks = all;
        changed & STORES_PROMPTLY != 0
    }

    /// As [`Context::all_can`], for faults that only gossip reports.
    #[inline]
    pub(crate) fn all_report(&self, needed: Abilities) -> bool {
        self.lacks & needed == 0
    }

    /// The number of shards of a node to which a link is up.
    #[inline]
    pub(crate) fn link(&self, node: NodeId) -> Option<u32> {
        self.row(node).filter(|it| it.is_linked)?.shard_count
    }

    pub(crate) fn is_linked(&self, node: NodeId) -> bool {
        self.link(node).is_some()
    }

    /// The nodes to which a link is up, with their numbers of shards.
    pub(crate) fn links(&self) -> impl Iterator<Item = (NodeId, u32)> {
        self.rows
            .iter()
            .filter_map(|(node, it)| Some((*node, it.shard_count.filter(|_| it.is_linked)?)))
    }

    pub(crate) fn linked(&self) -> impl Iterator<Item = NodeId> {
        self.links().map(|(node, _)| node)
    }

    /// The number of shards of a node that has been linked since the start.
    pub(crate) fn shard_count(&self, node: NodeId) -> Option<u32> {
        self.row(node)?.shard_count
    }

    /// Whether some node may not have split its partitions as often as this shard.
    #[inline]
    pub(crate) fn is_splitting(&self) -> bool {
        self.is_splitting
    }

    /// If the node is one of those, until when it is expected to report its split.
    #[inline]
    pub(crate) fn split_due(&self, node: NodeId) -> Option<Instant> {
        if self.is_splitting { self.row(node)?.split_due } else { None }
    }

    /// The faults that a node has reported.
    #[inline]
    pub(crate) fn faults_of(&self, node: NodeId) -> Faults {
        self.row(node).map(|it| it.faults).unwrap_or_default()
    }

    /// The abilities that those faults take from the node as a whole.
    #[inline]
    pub(crate) fn lacks_of(&self, node: NodeId) -> Abilities {
        self.row(node).map_or(0, |it| it.lacks)
    }

    /// Whether the node has those of these abilities that do not depend on its faults.
    #[inline]
    pub(crate) fn is_in_contact(&self, now: Instant, node: NodeId, needed: Abilities) -> bool {
        let (peer, health) = (self.row(node), &self.health);
        let contact = peer.map(|it| it.contact).unwrap_or_default();
        let is_trusted = || health.peer_status(node) == PeerStatus::Healthy;
        let can_reply = || match contact {
            Contact::Running => true,
            Contact::Dialling | Contact::Lost => false,
            Contact::Quiet(since) => now.nanos_since(since) >= FIRST_MESSAGE_NANOS && is_trusted(),
            Contact::Stopping(since) => now.nanos_since(since) >= STOPPING_NANOS,
        };
        // A round trip to another data centre can take longer than that.
        let is_late = |at| now.nanos_since(at) >= SILENT_NANOS && !health.is_far(node);
        let is_silent = || {
            health.is_silent(now, node)
                || peer.and_then(|it| it.unanswered_since).is_some_and(is_late)
        };
        (needed & PRESENT == 0 || health.peer_status(node) != PeerStatus::Down)
            && (needed & TRUSTED == 0 || is_trusted())
            && (needed & TIMELY == 0 || health.lateness(now, node) == 0)
            && (needed & ANSWERS == 0 || !is_silent())
            && (needed & TAKES_FORWARDS == 0 || (health.is_responsive(now, node) && can_reply()))
            && (needed & TAKES_REDIS_CHANGES == 0
                || peer.is_none_or(|it| it.redis_refused_until <= now))
            && (needed & MAY_RUN == 0 || !matches!(contact, Contact::Lost | Contact::Stopping(_)))
    }

    fn update_reach(&mut self, node: NodeId) {
        let Peer { is_linked, split_due, .. } = *self.row_mut(node);
        self.health.set_linked(node, is_linked && split_due.is_none());
    }

    #[inline(always)]
    fn position(&self, node: NodeId) -> Result<usize, usize> {
        // The IDs of most clusters have no holes.
        let guess = (node.0 as usize).wrapping_sub(1);
        match self.rows.get(guess) {
            Some((found, _)) if *found == node => Ok(guess),
            _ => self.rows.binary_search_by_key(&node, |(it, _)| *it),
        }
    }

    #[inline]
    fn row(&self, node: NodeId) -> Option<&Peer> {
        Some(&self.rows[self.position(node).ok()?].1)
    }

    #[inline]
    fn row_mut(&mut self, node: NodeId) -> &mut Peer {
        let (Ok(at) | Err(at)) =
            self.position(node).inspect_err(|at| self.rows.insert(*at, (node, Peer::default())));
        &mut self.rows[at].1
    }
}
