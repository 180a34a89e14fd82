//! Incoming connections from the shards of other nodes: the handshake, the transfer to the requested shard,
//! and the received messages.
//!
//! Invariants: a connection without a completed handshake costs at most 8 KiB and five seconds, and there are
//! at most a thousand of them; each shard and lane of another node has one connection, the newest. On the
//! write path at a replica: first after the sockets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use annulus_cluster::NodeId;
use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Instant, OriginId};
use annulus_net::driver::{ClosedBy, ConnId, Connections};
use annulus_net::peer_connection::{LocalPeerInfo, PeerListener, PeerMember, PeerReceived};
use annulus_net::wire::boots::BootInfo;
use annulus_net::wire::peer::{PeerHello, PeerRefusal};
use annulus_node::Lane;

use crate::boots::SharedBoots;
use crate::links::delta::{Base, Bases, is_delta};
use crate::links::slots::Slots;

/// Most connections with an unfinished handshake.
const HALF_OPEN_MAX: usize = 1000;
/// Interval at which the log ends of other nodes are reported to be saved, in nanoseconds.
const BOOTS_NANOS: u64 = 10_000_000_000;
/// How long later members may dial a node that only knows itself until its directory counts as outdated, in
/// nanoseconds: a node that lets another join knows of it at once.
const OUTGROWN_NANOS: u64 = 10_000_000_000;
/// Most log lines about refused connections per second.
const LINES_MAX: u32 = 10;
const SECOND_NANOS: u64 = 1_000_000_000;

/// Counters of a shard's incoming connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IncomingStats {
    /// Open connections.
    pub(crate) open: usize,
    /// Of these, those with an unfinished handshake.
    pub(crate) half_open: usize,
    /// Completed handshakes.
    pub(crate) welcomed: u64,
    /// Connections that were moved to another shard.
    pub(crate) handed_over: u64,
    /// Messages received.
    pub(crate) received: u64,
    /// Bytes received.
    pub(crate) received_bytes: u64,
    /// Connections refused or ended, by the reason's number.
    pub(crate) refusals: [u64; PeerRefusal::COUNT],
}

/// The incoming connections of one shard.
#[derive(Debug)]
pub(crate) struct IncomingSet {
    /// Of the boots of other nodes, it contains only what is not in `shared_boots` yet.
    peer_info: LocalPeerInfo,
    shared_boots: Arc<SharedBoots>,
    slots: Slots<PeerListener>,
    /// Connections with a completed handshake, by node, shard and lane.
    senders: BTreeMap<(OriginId, u32, u8), ConnId>,
    bases: Bases,
    /// Of the connections that have sent a delta.
    base_of: BTreeMap<ConnId, Base>,
    /// Connections that are moving to another shard.
    moving: BTreeMap<ConnId, u32>,
    half_open: usize,
    now: Instant,
    /// When the connections must be checked even if nothing happens.
    due: Option<Instant>,
    rng: Rng,
    /// The reply that is being sent.
    reply: Vec<u8>,
    lines: u32,
    lines_since: Instant,
    stats: IncomingStats,
    /// Nodes that have just completed the handshake, each with its boot epoch.
    arrived: Vec<(NodeId, u64)>,
    /// The addresses from which they have connected.
    sources: Vec<(NodeId, IpAddr)>,
    /// Nodes whose foreground connection has just ended.
    interrupted: Vec<NodeId>,
    /// When the boots of other nodes are reported next.
    next_boots: Instant,
    /// Since when later members that this node does not know have been dialling it.
    outgrown_since: Option<Instant>,
    /// Whether a node of another cluster has dialled since the last check.
    was_foreign: bool,
}

impl IncomingSet {
    /// `seed` must be secret: the first numbers of sessions depend on it.
    pub(crate) fn new(
        peer_info: LocalPeerInfo,
        shared_boots: Arc<SharedBoots>,
        seed: u64,
    ) -> IncomingSet {
        IncomingSet {
            peer_info,
            shared_boots,
            slots: Slots::default(),
            senders: BTreeMap::new(),
            bases: Bases::default(),
            base_of: BTreeMap::new(),
            moving: BTreeMap::new(),
            half_open: 0,
            now: Instant(0),
            due: None,
            rng: Rng::new(seed),
            reply: Vec::new(),
            lines: 0,
            lines_since: Instant(0),
            stats: IncomingStats::default(),
            arrived: Vec::new(),
            sources: Vec::new(),
            interrupted: Vec::new(),
            next_boots: Instant(0),
            outgrown_since: None,
            was_foreign: false,
        }
    }

    /// What is known of the boots of one shard of another node, up to date.
    #[cold]
    pub(crate) fn boots_about(&mut self, node: OriginId, shard: u32) -> BootInfo {
        self.refresh_boots();
        self.peer_info.boots.about(node, shard, self.shared_boots.last_seen(node, shard))
    }

    /// Calls [`IncomingSet::share_boots`] when a node has started, and at intervals: the log ends of other nodes are
    /// what reveals a copy that was made within a boot.
    pub(crate) fn share_boots_if_due(&mut self, now: Instant) {
        if now >= self.next_boots {
            // All shards choose the same moment, so that the file is written once for them.
            self.next_boots = now.after_nanos(BOOTS_NANOS - now.0 % BOOTS_NANOS);
            self.share_boots();
        }
    }

    /// Moves what this shard's connections have shown of other nodes to the table of the node.
    #[cold]
    pub(crate) fn share_boots(&mut self) {
        self.refresh_boots();
        let seen = std::mem::take(&mut self.peer_info.boots.last_seen);
        self.shared_boots.note_seen(seen.into_iter().collect());
    }

    #[cold]
    fn refresh_boots(&mut self) {
        let boots = &mut self.peer_info.boots;
        boots.connected.clear();
        self.slots.iter_mut().for_each(|(_, listener)| listener.note_boots(self.now, boots));
    }

    /// Applies a change of the members: unknown and removed nodes are refused from then on.
    pub(crate) fn set_members(&mut self, members: &[PeerMember], next_node: u32) {
        self.outgrown_since = None;
        self.peer_info.set_members(members);
        self.peer_info.next_node = next_node;
    }

    /// Whether the cluster has had members for long that this node does not know, though it is the only one
    /// that could have let them join: its directory is outdated.
    pub(crate) fn is_outgrown(&self) -> bool {
        self.outgrown_since.is_some_and(|since| self.now.nanos_since(since) >= OUTGROWN_NANOS)
    }

    /// Whether a node of another cluster has dialled since the last call.
    pub(crate) fn take_was_foreign(&mut self) -> bool {
        std::mem::take(&mut self.was_foreign)
    }

    /// The nodes that have completed the handshake since the last call, each with its boot epoch.
    pub(crate) fn take_arrived(&mut self) -> Vec<(NodeId, u64)> {
        std::mem::take(&mut self.arrived)
    }

    /// The source addresses of the handshakes since the last call.
    pub(crate) fn take_sources(&mut self) -> Vec<(NodeId, IpAddr)> {
        std::mem::take(&mut self.sources)
    }

    /// The nodes of which a foreground connection has ended since the last call, possibly with replies in it.
    pub(crate) fn take_interrupted(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.interrupted)
    }

    /// Whether the connection belongs to this set.
    pub(crate) fn owns(&self, id: ConnId) -> bool {
        self.slots.get(id).is_some()
    }

    pub(crate) fn stats(&self) -> IncomingStats {
        IncomingStats { open: self.slots.len(), half_open: self.half_open, ..self.stats }
    }

    /// When [`IncomingSet::turn`] must be called even if nothing arrives.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Adds a connection that was accepted, or moved here from another shard.
    #[cold]
    pub(crate) fn opened(&mut self, now: Instant, id: ConnId, connections: &mut Connections) {
        self.now = now;
        if self.half_open >= HALF_OPEN_MAX {
            self.note_refusal(PeerRefusal::TooMany, None, id, connections);
            connections.abort(id);
            return;
        }
        self.half_open += 1;
        let listener = PeerListener::new(now, &self.peer_info, self.rng.next_u64());
        self.note_due(listener.next_timeout(&self.peer_info));
        self.slots.insert(id, listener);
    }

    /// Handles received bytes. Each complete message goes to `receive`, with its sender.
    pub(crate) fn received(
        &mut self,
        id: ConnId,
        bytes: &[u8],
        connections: &mut Connections,
        receive: &mut impl FnMut(&PeerHello, &[u8]),
    ) {
        if self.slots.get(id).is_some_and(|listener| listener.peer().is_none()) {
            self.refresh_boots();
        }
        let Some(listener) = self.slots.get_mut(id) else { return };
        self.stats.received_bytes += bytes.len() as u64;
        let was_known = listener.peer().is_some();
        let (count, mut has_invalid_delta) = (&mut self.stats.received, false);
        let mut handler = |peer: &PeerHello, message: &[u8]| {
            *count += 1;
            if !is_delta(message) {
                receive(peer, message);
            } else if !has_invalid_delta
                && let Some(message) =
                    self.bases.decode(self.base_of.entry(id).or_default(), message)
            {
                receive(peer, &message);
            } else {
                has_invalid_delta = true;
            }
        };
        let stored = |node, shard| self.shared_boots.last_seen(node, shard);
        let mut received = listener.receive_with(
            self.now,
            bytes,
            &self.peer_info,
            &stored,
            &mut self.reply,
            &mut handler,
        );
        if has_invalid_delta {
            listener.refuse(PeerRefusal::Unexpected, &mut self.reply);
            received = Err(PeerRefusal::Unexpected);
        }
        let (peer, due) = (listener.peer().copied(), listener.next_timeout(&self.peer_info));
        let claimed = listener.claimed().copied();
        self.note_due(due);
        if let Some(peer) = peer.filter(|_| !was_known) {
            self.half_open -= 1;
            self.stats.welcomed += 1;
            self.replace_connection(id, &peer, connections);
        }
        self.send_reply(id, connections);
        match received {
            Ok(PeerReceived::Continue) => {}
            Ok(PeerReceived::HandOver { shard, bytes }) => {
                self.drop_slot(id);
                self.stats.handed_over += 1;
                self.moving.insert(id, shard);
                connections.detach(id, &bytes);
            }
            Err(refusal) => {
                if refusal == PeerRefusal::Newcomer && self.peer_info.members.is_empty() {
                    self.outgrown_since.get_or_insert(self.now);
                }
                self.was_foreign |= matches!(refusal, PeerRefusal::Cluster | PeerRefusal::Digest);
                self.note_refusal(refusal, claimed, id, connections);
                self.drop_slot(id);
                connections.close(id);
            }
        }
    }

    /// Ends all connections; the other nodes dial again.
    #[cold]
    pub(crate) fn end_all(&mut self, connections: &mut Connections) {
        let all: Vec<ConnId> = self.slots.iter_mut().map(|(id, _)| id).collect();
        for id in all {
            connections.abort(id);
            self.drop_slot(id);
        }
    }

    /// Removes a closed connection.
    #[cold]
    pub(crate) fn closed(&mut self, id: ConnId, by: ClosedBy, connections: &mut Connections) {
        if by == ClosedBy::Error(libc::EPROTO) {
            // Without TLS, or with a certificate of somebody else.
            self.note_refusal(PeerRefusal::NoTls, None, id, connections);
        }
        self.moving.remove(&id);
        self.drop_slot(id);
    }

    /// Whether the connection is moving to another shard.
    pub(crate) fn is_moving(&self, id: ConnId) -> bool {
        self.moving.contains_key(&id)
    }

    /// Removes and returns the shard to which a connection is moving.
    pub(crate) fn take_target(&mut self, id: ConnId) -> Option<u32> {
        self.moving.remove(&id)
    }

    /// Ends connections that have timed out. Returns whether any check was due. Called once per loop
    /// iteration.
    pub(crate) fn turn(&mut self, now: Instant, connections: &mut Connections) -> bool {
        self.now = now;
        let is_due = self.due.is_some_and(|due| due <= now);
        if is_due {
            self.sweep(now, connections);
        }
        is_due
    }

    #[cold]
    fn sweep(&mut self, now: Instant, connections: &mut Connections) {
        let (mut due, mut ending) = (None, Vec::new());
        for (id, listener) in self.slots.iter_mut() {
            let mut reply = Vec::new();
            match listener.handle_timeout(now, &self.peer_info, &mut reply) {
                Ok(()) => due = due.into_iter().chain(listener.next_timeout(&self.peer_info)).min(),
                Err(refusal) => ending.push((id, refusal, listener.peer().copied(), reply)),
            }
        }
        self.due = due;
        for (id, refusal, peer, reply) in ending {
            self.reply = reply;
            self.send_reply(id, connections);
            self.note_refusal(refusal, peer, id, connections);
            self.drop_slot(id);
            connections.close(id);
        }
    }

    fn note_due(&mut self, when: Option<Instant>) {
        self.due = self.due.into_iter().chain(when).min();
    }

    fn send_reply(&mut self, id: ConnId, connections: &mut Connections) {
        if !self.reply.is_empty() {
            if let Some(out) = connections.out(id) {
                out.extend_from_slice(&self.reply);
            }
            self.reply.clear();
        }
    }

    /// A new connection replaces the older one of the same shard and lane: that one is dead, or its node has
    /// restarted.
    #[cold]
    fn replace_connection(&mut self, id: ConnId, peer: &PeerHello, connections: &mut Connections) {
        self.peer_info.note_boot_epoch(peer.node, peer.life);
        self.arrived.push((NodeId::from(peer.node), peer.life));
        self.sources.extend(connections.peer(id).map(|from| (NodeId::from(peer.node), from.ip())));
        let known = self.shared_boots.last_seen(peer.node, peer.shard);
        if known.is_none_or(|seen| seen.boot.epoch != peer.life) {
            self.next_boots = self.now;
        }
        let before = self.senders.insert((peer.node, peer.shard, peer.lane), id);
        let Some(old) = before.filter(|old| *old != id) else { return };
        if let Some(mut listener) = self.slots.take(old) {
            self.note_interruption(peer);
            let refusal = PeerRefusal::Replaced;
            self.stats.refusals[usize::from(refusal.number())] += 1;
            if let Some(out) = connections.out(old) {
                listener.refuse(refusal, out);
            }
            connections.close(old);
        }
    }

    #[cold]
    fn drop_slot(&mut self, id: ConnId) {
        let Some(listener) = self.slots.take(id) else { return };
        self.base_of.remove(&id);
        listener.note_boots(self.now, &mut self.peer_info.boots);
        match listener.peer() {
            None => self.half_open -= 1,
            Some(peer) => {
                let key = (peer.node, peer.shard, peer.lane);
                if self.senders.get(&key) == Some(&id) {
                    self.senders.remove(&key);
                    self.note_interruption(peer);
                }
            }
        }
    }

    fn note_interruption(&mut self, peer: &PeerHello) {
        if peer.lane == Lane::Foreground.as_u8() {
            self.interrupted.push(NodeId::from(peer.node));
        }
    }

    /// Counts a refusal, and logs it unless it is expected or there are too many.
    #[cold]
    fn note_refusal(
        &mut self,
        refusal: PeerRefusal,
        peer: Option<PeerHello>,
        id: ConnId,
        connections: &mut Connections,
    ) {
        self.stats.refusals[usize::from(refusal.number())] += 1;
        // A node with more shards finds an existing one by trying. It warns if even shard 0 is refused.
        if refusal == PeerRefusal::Shard {
            return;
        }
        if self.now.nanos_since(self.lines_since) >= SECOND_NANOS {
            self.lines_since = self.now;
            self.lines = 0;
        }
        self.lines += 1;
        if self.lines > LINES_MAX {
            return;
        }
        let address = connections.peer(id).map_or_else(|_| String::new(), |from| from.to_string());
        let node = peer.map_or(0, |peer| peer.node.0);
        tracing::warn!(%address, node, reason = %refusal, "refused a connection on the peer port");
    }
}
