//! Outgoing links of a shard to the shards of other nodes: dialled when first needed, dialled again when they
//! break. [`incoming`] has the other direction.
//!
//! ```text
//! asleep --first message, or timer--> dialling --connected--> greeting --welcome--> up
//!    ^------- after a random delay of up to 50 ms to 2 s ---- any failure -----------'
//!             or as soon as its node dials us
//! ```
//!
//! Invariants: a link buffers a bounded number of bytes, and a message that it does not accept is refused at
//! once; a message is sent once, so those under way when a link breaks are lost, and for a foreground link that
//! is always reported as a [`LinkChange`]. Without other nodes nothing here is called.
//! On the write path: after the shard server, before the sockets.

mod candidates;
mod delay;
mod delta;
mod incoming;
mod link;
mod redial;
mod slots;
mod sockets;
mod source;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::rebalance::MEMBERS_MAX;
use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Instant, OriginId};
use annulus_net::driver::{ClosedBy, ConnId, Connections};
use annulus_net::peer_connection::{LocalPeerInfo, PeerTarget};
use annulus_net::wire::boots::{BOOTS_MAX, Boot, BootInfo, BootList};
use annulus_net::wire::frame::FRAME_BODY_MAX;
use annulus_net::wire::peer::PeerRefusal;
use annulus_node::internal::Remembered;

use crate::links::candidates::Candidates;
use crate::links::delay::Delay;
use crate::links::delta::Bases;
pub(crate) use crate::links::incoming::IncomingSet;
#[cfg(test)]
use crate::links::incoming::IncomingStats;
use annulus_node::{Lane, LinkDown, Links};

use crate::links::link::{Ended, Link, State};
use crate::links::slots::Slots;
pub(crate) use crate::links::sockets::PeerSockets;
use crate::links::source::Source;

const NANOS_PER_MS: u64 = 1_000_000;
/// The refusal that a node receives that was removed while it was away.
const REMOVED: Ended = Ended::Refused(PeerRefusal::Removed);
/// Links that are found without a search.
const RECENT_LINKS: usize = 32;

/// Most connections of a shard from and to other nodes. A node with as many shards needs four: two lanes in
/// each direction. The rest is for nodes with more shards, and for connections that are being replaced.
pub(crate) const CONNECTIONS_MAX: usize = 32 * MEMBERS_MAX;

/// The addresses of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerAddress {
    pub(crate) node: NodeId,
    /// In the order in which to try them; empty while its name cannot be resolved.
    pub(crate) addresses: Vec<SocketAddr>,
}

/// Limits of a shard's links.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkOptions {
    /// Upper bound of the first random delay before a link is dialled again, in milliseconds.
    pub(crate) back_off_ms_min: u64,
    /// The bound doubles with each failure, up to this.
    pub(crate) back_off_ms_max: u64,
    /// Most bytes that wait for one link; a single message may be longer.
    pub(crate) queue_bytes_max: usize,
    /// Whether links begin with TLS; else only to nodes that have asked for it.
    pub(crate) by_tls: bool,
    /// How long a new link sends each message in its own frame, in milliseconds. A node that was downgraded and has
    /// missed `finalize` can then read the schema, which makes it exit with an explanation.
    pub(crate) unpacked_ms: u64,
}

impl Default for LinkOptions {
    fn default() -> LinkOptions {
        LinkOptions {
            back_off_ms_min: 50,
            back_off_ms_max: 2_000,
            queue_bytes_max: 16 << 20,
            by_tls: false,
            unpacked_ms: 1_000,
        }
    }
}

/// Counters of a shard's links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkStats {
    /// Links that are up.
    pub(crate) up: usize,
    /// Links that were established.
    pub(crate) opened: u64,
    /// Links that could not be established, or broke.
    pub(crate) broken: u64,
    /// Messages sent.
    pub(crate) sent: u64,
    /// Messages that were refused.
    pub(crate) refused: u64,
    /// Links ended for a reason of the protocol, by the reason's number.
    pub(crate) refusals: [u64; PeerRefusal::COUNT],
}

/// A change of a node, for the shard server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkChange {
    /// A foreground link is up. The node has this many shards.
    Up(NodeId, u32),
    /// The last foreground link is down.
    Down(NodeId),
    /// An attempt to dial a node that has not been reached since the start has failed.
    Unreachable(NodeId),
    /// A foreground connection to or from the node broke while another link to it stays up: requests or
    /// replies may be lost.
    Interrupted(NodeId),
    /// Another node reports that this node was removed from the cluster.
    Removed,
    /// This member remembers a later state of this node than its directory has.
    Copy(NodeId),
}

/// What it means that another node has last seen this boot.
fn remembered_of(seen: Option<Boot>, own: &BootList) -> Remembered {
    // A full list has dropped its first boots.
    let first = own.iter().next().filter(|_| own.iter().count() < BOOTS_MAX);
    match seen.filter(|seen| Some(*seen) != own.present()) {
        None => Remembered::Nothing,
        Some(seen) if first.is_some_and(|it| seen.epoch < it.boot.epoch) => {
            Remembered::LostDirectory
        }
        Some(_) => Remembered::ThisDirectory,
    }
}

/// A node with links to it.
#[derive(Debug)]
struct Peer {
    node: NodeId,
    addresses: Candidates,
    source: Source,
    /// Known from its first welcome.
    shard_count: Option<u32>,
    /// The latest boot epoch in which it has dialled.
    boot_epoch: u64,
    /// Foreground links that are up.
    up: usize,
    /// Whether it was removed from the cluster.
    is_removed: bool,
    /// Whether it is reached by TLS only.
    by_tls: bool,
    /// The last reason that was logged for each address, so that a node that stays away is logged once.
    last_logged: BTreeMap<Option<SocketAddr>, Ended>,
}

impl Peer {
    fn new(peer: &PeerAddress, options: &LinkOptions) -> Peer {
        Peer {
            node: peer.node,
            addresses: Candidates::new(&peer.addresses),
            source: Source::default(),
            shard_count: None,
            boot_epoch: 0,
            up: 0,
            is_removed: false,
            by_tls: options.by_tls,
            last_logged: BTreeMap::new(),
        }
    }

    /// The address to dial.
    fn target(&self) -> Option<SocketAddr> {
        self.source.target(self.addresses.current())
    }
}

/// The outgoing links of one shard.
#[derive(Debug)]
pub(crate) struct LinkSet {
    peer_info: LocalPeerInfo,
    options: LinkOptions,
    /// In the order in which they were added; removed ones stay, because links refer to them by index.
    peers: Vec<Peer>,
    links: Vec<Link>,
    index: BTreeMap<(NodeId, u32, Lane), usize>,
    /// Results of `index`, by a hash of the key. They may be outdated.
    recent: [usize; RECENT_LINKS],
    slots: Slots<usize>,
    /// Links with something to send or to begin.
    dirty: Vec<usize>,
    /// When the links must be checked even if nothing happens.
    due: Option<Instant>,
    changes: Vec<LinkChange>,
    /// The nodes to which a link could not be established, or broke, since the last [`LinkSet::take_failed`].
    failed: Vec<NodeId>,
    /// What nodes have remembered in the handshakes since the last [`LinkSet::take_remembered`].
    remembered: Vec<(NodeId, Remembered)>,
    /// Whether dialling waits until it is known that this node's directory is no copy.
    is_held: bool,
    /// The last durable record of the shard's log.
    log_end: u64,
    now: Instant,
    rng: Rng,
    /// Whether all nodes support frames with several messages.
    may_pack: bool,
    bases: Bases,
    /// Messages that are delayed, for tests.
    delay: Delay,
    stats: LinkStats,
}

impl LinkSet {
    /// Links to these nodes; one to each is dialled in the first loop iteration. `seed` is for the random
    /// delays.
    pub(crate) fn new(
        peer_info: LocalPeerInfo,
        peers: &[PeerAddress],
        options: LinkOptions,
        seed: u64,
    ) -> LinkSet {
        let mut peers: Vec<Peer> = peers.iter().map(|peer| Peer::new(peer, &options)).collect();
        peers.sort_by_key(|peer| peer.node);
        let own = peer_info.shard;
        let mut set = LinkSet {
            peer_info,
            options,
            peers,
            links: Vec::new(),
            index: BTreeMap::new(),
            recent: [0; RECENT_LINKS],
            slots: Slots::default(),
            dirty: Vec::new(),
            due: None,
            changes: Vec::new(),
            failed: Vec::new(),
            remembered: Vec::new(),
            is_held: false,
            log_end: 0,
            now: Instant(0),
            rng: Rng::new(seed),
            may_pack: false,
            bases: Bases::default(),
            delay: Delay::default(),
            stats: LinkStats::default(),
        };
        // If a node has as many shards as this one, the shard of the same number has the same partitions.
        for peer in 0..set.peers.len() {
            set.add(peer, own, Lane::Foreground);
        }
        set
    }

    /// Dials no node until [`LinkSet::release`].
    pub(crate) fn hold(&mut self) {
        self.is_held = true;
    }

    /// Dials all nodes. The links accept messages at once, so that no reply to a waiting request is lost.
    pub(crate) fn release(&mut self, now: Instant) {
        if std::mem::take(&mut self.is_held) {
            self.now = now;
            (0..self.peers.len()).for_each(|peer| self.wake(peer));
        }
    }

    /// Whether messages are refused because of [`LinkSet::hold`].
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// A foreground connection with the node broke. A node without links is reported as down instead.
    #[cold]
    pub(crate) fn interrupted(&mut self, node: NodeId) {
        if self.is_up(node) {
            self.changes.push(LinkChange::Interrupted(node));
        }
    }

    /// Sets the last durable record of this shard's log, which messages report.
    pub(crate) fn set_log_end(&mut self, log_end: u64) {
        self.log_end = log_end;
    }

    /// Sets whether the short messages that a loop iteration sends over a link share a frame.
    pub(crate) fn set_packing(&mut self, may_pack: bool) {
        self.may_pack = may_pack;
    }

    /// Sets what is known of the boots of the shard whose welcome is about to be received.
    #[cold]
    pub(crate) fn learn_boots(&mut self, known: BootInfo) {
        self.peer_info.boots = known;
    }

    /// The other end of the connection, if that is a link that waits for its welcome.
    pub(crate) fn greeted(&self, id: ConnId) -> Option<PeerTarget> {
        let link = &self.links[*self.slots.get(id)?];
        matches!(link.state, State::Greeting(_)).then_some(link.target)
    }

    /// Delays messages to these nodes by this time, as if they were far away.
    pub(crate) fn hold_back(&mut self, far: BTreeSet<NodeId>, nanos: u64) {
        self.delay.set(far, nanos);
    }

    /// Whether there is no other node.
    pub(crate) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Whether the connection is a link of this set.
    pub(crate) fn owns(&self, id: ConnId) -> bool {
        self.slots.get(id).is_some()
    }

    pub(crate) fn stats(&self) -> LinkStats {
        let up = self.links.iter().filter(|link| link.state.is_up()).count();
        LinkStats { up, ..self.stats }
    }

    /// The changes of nodes since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<LinkChange> {
        std::mem::take(&mut self.changes)
    }

    /// The nodes to which a link could not be established, or broke, since the last call.
    pub(crate) fn take_failed(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.failed)
    }

    /// What other nodes have remembered of this one in the handshakes since the last call.
    pub(crate) fn take_remembered(&mut self) -> Vec<(NodeId, Remembered)> {
        std::mem::take(&mut self.remembered)
    }

    /// When [`LinkSet::turn`] must be called even if nothing arrives.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        if self.is_held {
            return None;
        }
        self.due.into_iter().chain(self.delay.next_due()).min()
    }

    /// A dialled connection was established.
    #[cold]
    pub(crate) fn connected(&mut self, id: ConnId) {
        let Some(&mut index) = self.slots.get_mut(id) else { return };
        self.links[index].state = State::Greeting(id);
        self.set_dirty(index);
    }

    /// Handles bytes that arrived on a link: the welcome, or a goodbye.
    #[cold]
    pub(crate) fn received(&mut self, id: ConnId, bytes: &[u8], connections: &mut Connections) {
        let Some(&mut index) = self.slots.get_mut(id) else { return };
        let link = &mut self.links[index];
        let Some(dialer) = &mut link.dialer else { return };
        match dialer.receive(bytes, &self.peer_info, &mut link.out) {
            Ok(false) => {}
            Ok(true) => {
                let welcome = *dialer.welcome().expect("just welcomed");
                let remembered = remembered_of(dialer.remembered_boot(), &self.peer_info.boots.own);
                self.remembered.push((NodeId::from(welcome.node), remembered));
                link.state = State::Up(id, self.now);
                self.stats.opened += 1;
                self.peer_info.note_boot_epoch(welcome.node, welcome.life);
                self.raise(index, welcome.shard_count);
                self.set_dirty(index);
            }
            Err(refusal) => {
                if refusal == PeerRefusal::Version {
                    let (node, reason) = (link.target.node.0, dialer.close_reason());
                    tracing::error!(node, said = reason, "upgrade the older of the two nodes");
                }
                let is_copy = dialer.is_copy();
                connections.abort(id);
                let peer = link.peer;
                self.end(index, Ended::Refused(refusal));
                if refusal == PeerRefusal::NoTls && !self.peers[peer].by_tls {
                    self.peers[peer].by_tls = true;
                    self.dial_soon(peer);
                }
                // Links to other nodes prove nothing: those may run on copies too.
                if is_copy {
                    let node = self.peers[self.links[index].peer].node;
                    self.changes.push(LinkChange::Copy(node));
                }
            }
        }
    }

    /// Handles the end of a link's connection.
    #[cold]
    pub(crate) fn closed(&mut self, id: ConnId, by: ClosedBy) {
        let Some(&mut index) = self.slots.get_mut(id) else { return };
        let ended = match by {
            ClosedBy::Peer => Ended::ByPeer,
            ClosedBy::Error(errno) => Ended::Network(errno),
            ClosedBy::SlowReader => Ended::Network(libc::ETIMEDOUT),
        };
        self.end(index, ended);
    }

    /// Dials the links that are due, and passes output to the sockets. Returns whether there was any work.
    /// Called once per loop iteration, before the sockets' flush.
    pub(crate) fn turn(&mut self, now: Instant, connections: &mut Connections) -> bool {
        self.now = now;
        if self.is_held {
            return false;
        }
        let mut worked = false;
        if self.due.is_some_and(|due| due <= now) {
            worked = true;
            self.sweep(connections);
        }
        self.delay.begin_waiting(now);
        while let Some(held) = self.delay.pop_due(now) {
            self.send_now(held.to, held.lane, &held.message);
        }
        let mut position = 0;
        while position < self.dirty.len() {
            let index = self.dirty[position];
            let link = &mut self.links[index];
            match link.state {
                State::Begun => {
                    worked = true;
                    self.dial(index, connections);
                }
                State::Greeting(id) | State::Up(id, _) => worked |= link.flush(id, connections),
                State::Asleep(_) | State::Dialling(_) | State::Gone => {}
            }
            let link = &mut self.links[index];
            if link.has_output() && link.state.is_connected() {
                position += 1;
            } else {
                link.dirty = false;
                self.dirty.swap_remove(position);
            }
        }
        worked
    }

    /// Ends all connections, to be dialled again.
    #[cold]
    pub(crate) fn end_all(&mut self, connections: &mut Connections) {
        for index in 0..self.links.len() {
            if let Some(id) = self.links[index].state.connection() {
                connections.abort(id);
                self.end(index, Ended::Outdated);
            }
        }
    }

    fn peer(&self, node: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.node == node)
    }

    /// Lets the node's sleeping links accept messages, and dials them.
    fn wake(&mut self, peer: usize) {
        for index in 0..self.links.len() {
            if self.links[index].peer == peer && matches!(self.links[index].state, State::Asleep(_))
            {
                self.begin(index);
            }
        }
    }

    fn set_dirty(&mut self, index: usize) {
        if !std::mem::replace(&mut self.links[index].dirty, true) {
            self.dirty.push(index);
        }
    }

    /// Adds a link, which is dialled in the next loop iteration.
    fn add(&mut self, peer: usize, shard: u32, lane: Lane) -> usize {
        let node = self.peers[peer].node;
        let index = self.links.len();
        let target = PeerTarget { node: OriginId(node.0), shard, lane: lane.as_u8() };
        self.links.push(Link::new(peer, lane, target));
        self.index.insert((node, shard, lane), index);
        self.wait(index, self.now);
        index
    }

    /// Lets the link sleep until that time.
    fn wait(&mut self, index: usize, until: Instant) {
        self.links[index].state = State::Asleep(until);
        self.note_due(until);
    }

    fn note_due(&mut self, when: Instant) {
        self.due = Some(self.due.map_or(when, |due| due.min(when)));
    }

    /// Checks all links: dials those that are due, and ends those that have timed out.
    #[cold]
    fn sweep(&mut self, connections: &mut Connections) {
        self.due = None;
        for index in 0..self.links.len() {
            let link = &mut self.links[index];
            match link.state {
                State::Asleep(until) if until <= self.now => self.begin(index),
                State::Asleep(until) => self.note_due(until),
                State::Begun | State::Dialling(_) | State::Greeting(_) => {
                    let Some(dialer) = &mut link.dialer else { continue };
                    if let Err(refusal) = dialer.handle_timeout(self.now, &self.peer_info) {
                        if let Some(id) = link.state.connection() {
                            connections.abort(id);
                        }
                        self.end(index, Ended::Refused(refusal));
                    } else if let Some(when) = dialer.next_timeout(&self.peer_info) {
                        self.note_due(when);
                    }
                }
                State::Up(..) | State::Gone => {}
            }
        }
    }

    /// Lets the link accept messages; it is dialled in this loop iteration or the next.
    fn begin(&mut self, index: usize) {
        self.links[index].begin(self.now, &self.peer_info);
        let timeout =
            self.links[index].dialer.as_ref().and_then(|d| d.next_timeout(&self.peer_info));
        if let Some(when) = timeout {
            self.note_due(when);
        }
        self.set_dirty(index);
    }

    #[cold]
    fn dial(&mut self, index: usize, connections: &mut Connections) {
        let Some(address) = self.peers[self.links[index].peer].target() else {
            return self.end(index, Ended::Nowhere);
        };
        self.links[index].dialled = Some(address);
        let dialled = match self.peers[self.links[index].peer].by_tls {
            true => connections.dial_by_tls(address),
            false => connections.dial(address),
        };
        match dialled {
            Ok(id) => {
                self.links[index].state = State::Dialling(id);
                self.slots.insert(id, index);
            }
            Err(error) => {
                self.end(index, Ended::Network(error.raw_os_error().unwrap_or(libc::EMFILE)));
            }
        }
    }

    /// The link has broken, or could not be established.
    #[cold]
    fn end(&mut self, index: usize, ended: Ended) {
        self.stats.broken += 1;
        if let Ended::Refused(refusal) = ended {
            self.stats.refusals[usize::from(refusal.number())] += 1;
        }
        let link = &mut self.links[index];
        let (was_up, target, dialled) = (link.state.is_up(), link.target, link.dialled.take());
        if let Some(id) = link.state.connection() {
            self.slots.take(id);
        }
        let held_ms = match link.state {
            State::Up(_, since) => self.now.nanos_since(since) / NANOS_PER_MS,
            _ => 0,
        };
        let may_have_lost = std::mem::take(&mut link.has_messages) && link.lane == Lane::Foreground;
        link.drop_output();
        // A link that breaks as soon as it is up must not be dialled all the time.
        if held_ms >= self.options.back_off_ms_max {
            (link.failures, link.hastened) = (0, false);
        }
        let most = self.options.back_off_ms_min << link.failures.min(16);
        link.failures += 1;
        let wait_ms = self.rng.up_to(most.min(self.options.back_off_ms_max) * 1000);
        let (peer, lane) = (link.peer, link.lane);
        let is_address_suspect = !matches!(
            ended,
            Ended::Outdated | Ended::Refused(PeerRefusal::NoTls | PeerRefusal::Shard)
        );
        if is_address_suspect && !self.failed.contains(&self.peers[peer].node) {
            self.failed.push(self.peers[peer].node);
        }
        let has_next_address = is_address_suspect
            && !was_up
            && self.peers[peer].up == 0
            && dialled.is_some_and(|it| self.peers[peer].addresses.note_failure(it));
        let wait_nanos = if has_next_address { 0 } else { wait_ms * (NANOS_PER_MS / 1000) };
        self.wait(index, self.now.after_nanos(wait_nanos));
        if was_up {
            self.lower(peer, lane);
        } else if ended != Ended::Refused(PeerRefusal::Shard) {
            self.peers[peer].source.prefer(false);
            if self.peers[peer].shard_count.is_none() && is_address_suspect && !has_next_address {
                self.changes.push(LinkChange::Unreachable(self.peers[peer].node));
            }
        }
        if may_have_lost {
            self.interrupted(self.peers[peer].node);
        }
        // Expected if the node has fewer shards: their number is unknown before its first welcome.
        if ended == Ended::Refused(PeerRefusal::Shard) && target.shard != 0 {
            let node = self.peers[peer].node.0;
            tracing::debug!(node, wanted_shard = target.shard, "node has fewer shards");
        } else {
            self.log_end(peer, dialled, ended);
        }
        // One report is enough: after a recovery, a single survivor faces a majority of removed nodes. The reporter has
        // checked the cluster ID and its own node ID.
        if ended == REMOVED && !self.peers[peer].is_removed {
            self.changes.push(LinkChange::Removed);
        }
        if self.peers[peer].is_removed {
            self.links[index].state = State::Gone;
            self.index.remove(&(self.peers[peer].node, target.shard, lane));
        } else if ended == Ended::Refused(PeerRefusal::Shard) {
            self.forget(index, target.shard);
        }
    }

    /// The node has no such shard: the link is not used again. The shard with half that number is tried next,
    /// so that the shards of a larger node do not all connect to the same one.
    fn forget(&mut self, index: usize, shard: u32) {
        let (peer, lane) = (self.links[index].peer, self.links[index].lane);
        self.links[index].state = State::Gone;
        self.index.remove(&(self.peers[peer].node, shard, lane));
        let lower = (self.peers[peer].node, shard / 2, Lane::Foreground);
        if shard != 0 && !self.index.contains_key(&lower) {
            self.add(peer, shard / 2, Lane::Foreground);
        }
    }

    fn raise(&mut self, index: usize, shard_count: u32) {
        let Link { peer: number, lane, dialled, .. } = self.links[index];
        let peer = &mut self.peers[number];
        if let Some(address) = dialled {
            peer.addresses.note_success(address);
        }
        peer.shard_count = Some(shard_count);
        if lane == Lane::Foreground {
            peer.up += 1;
            if peer.up == 1 {
                tracing::info!(
                    node = peer.node.0,
                    address = dialled.map(display),
                    "connected to node"
                );
                peer.last_logged.clear();
                self.changes.push(LinkChange::Up(peer.node, shard_count));
                // From now on all its shards are sent requests, which a sleeping link would drop.
                self.wake(number);
            }
        }
    }

    fn lower(&mut self, peer: usize, lane: Lane) {
        let peer = &mut self.peers[peer];
        if lane == Lane::Foreground {
            peer.up -= 1;
            if peer.up == 0 {
                self.changes.push(LinkChange::Down(peer.node));
            }
        }
    }

    /// Logs each reason once, until the node is up again.
    fn log_end(&mut self, peer: usize, dialled: Option<SocketAddr>, ended: Ended) {
        let peer = &mut self.peers[peer];
        if peer.last_logged.insert(dialled, ended) != Some(ended) {
            tracing::warn!(node = peer.node.0, address = dialled.map(display), reason = %ended, "cannot \
                 connect to node");
        }
    }
}

impl Links for LinkSet {
    fn send(&mut self, to: PeerShard, lane: Lane, message: &[u8]) -> Result<(), LinkDown> {
        if self.delay.is_for(to.node) {
            let bytes_max = self.options.queue_bytes_max;
            let is_held = self.is_up(to.node) && self.delay.hold(to, lane, message, bytes_max);
            return if is_held { Ok(()) } else { Err(LinkDown) };
        }
        self.send_now(to, lane, message).ok_or(LinkDown)
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(|peer| self.peers[peer].up > 0)
    }
}

impl LinkSet {
    fn send_now(&mut self, to: PeerShard, lane: Lane, message: &[u8]) -> Option<()> {
        let sent = self.try_send(to.node, to.shard, lane, message);
        match sent {
            Some(()) => self.stats.sent += 1,
            None => self.stats.refused += 1,
        }
        sent
    }

    fn try_send(&mut self, to: NodeId, shard: u32, lane: Lane, message: &[u8]) -> Option<()> {
        if self.is_held {
            return None;
        }
        let index = self.link_to(to, shard, lane)?;
        let link = &mut self.links[index];
        let up_nanos = match link.state {
            // A link that waits for its next dial has just failed.
            State::Asleep(_) | State::Gone => return None,
            State::Begun | State::Dialling(_) | State::Greeting(_) => 0,
            State::Up(_, since) => self.now.nanos_since(since),
        };
        let waits = link.queued();
        if message.len() > self.peer_info.options.message_size_max
            || (waits > 0 && waits + message.len() > self.options.queue_bytes_max)
        {
            return None;
        }
        let dialer = link.dialer.as_mut()?;
        dialer.set_log_end(self.log_end);
        let may_pack = self.may_pack && up_nanos >= self.options.unpacked_ms * NANOS_PER_MS;
        dialer.set_packing(may_pack);
        // A short delta would overtake a long one that still waits.
        link.has_long_delta &= waits > 0;
        if may_pack
            && !link.has_long_delta
            && let Some(delta) = self.bases.encode(&mut link.base, message)
        {
            link.has_long_delta = delta.len() > FRAME_BODY_MAX;
            dialer.send(&delta, &mut link.out);
        } else {
            dialer.send(message, &mut link.out);
        }
        link.has_messages = true;
        self.set_dirty(index);
        Some(())
    }

    /// Finds the link, or adds and begins it. `None` if there is no such node or shard.
    #[inline]
    fn link_to(&mut self, to: NodeId, shard: u32, lane: Lane) -> Option<usize> {
        let target = PeerTarget { node: OriginId(to.0), shard, lane: lane.as_u8() };
        let hash = to.0.wrapping_add(shard.wrapping_mul(7)) << 1 | u32::from(target.lane);
        let place = hash as usize % RECENT_LINKS;
        // `index` contains exactly the links that are not gone.
        let is_wanted = |link: &Link| link.target == target && link.state != State::Gone;
        if !self.links.get(self.recent[place]).is_some_and(is_wanted) {
            self.recent[place] = self.search_or_add(to, shard, lane)?;
        }
        Some(self.recent[place])
    }

    #[inline(never)]
    fn search_or_add(&mut self, to: NodeId, shard: u32, lane: Lane) -> Option<usize> {
        if let Some(index) = self.index.get(&(to, shard, lane)) {
            return Some(*index);
        }
        let peer = self.peer(to)?;
        if self.peers[peer].shard_count.is_some_and(|count| shard >= count) {
            return None;
        }
        let index = self.add(peer, shard, lane);
        self.begin(index);
        Some(index)
    }
}
