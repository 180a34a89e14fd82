//! The connections of clients, and the mesh between the shards of a node, in memory.
//!
//! Invariant: a connection is two ordered streams of bytes. They arrive in pieces of any size after
//! any delay, none is lost while the connection is open, and both ends are notified when it closes,
//! the client perhaps late, perhaps never.

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::model::Instant;
use annulus_engine::sim::Rng;
use annulus_node::{ConnectionKey, Lane, LinkDown, Links, Message, Peers, Wires};

use crate::network::ShardAddress;

/// Number of messages in a shard's inbox from which on others are refused.
const INBOX_MAX: usize = 4096;

/// Input of a shard.
#[derive(Debug)]
pub(super) enum Input {
    /// A client has connected.
    Opened(ConnectionKey),
    /// Bytes from a client.
    Bytes(ConnectionKey, Vec<u8>),
    /// A client has disconnected.
    Closed(ConnectionKey),
}

/// Input of a client.
#[derive(Debug)]
pub(super) enum Output {
    /// Bytes from the server.
    Bytes(Vec<u8>),
    /// The connection was closed.
    Closed,
}

/// A delivery in transit between a client and a shard.
#[derive(Debug)]
pub(super) enum Delivery {
    ToShard(ShardAddress, Input),
    ToClient(u32, ConnectionKey, Output),
}

/// The streams of all connections.
#[derive(Debug)]
pub(super) struct Streams {
    rng: Rng,
    /// The longest delay of a piece, in nanoseconds.
    delay_max: u64,
    /// If not 0, bytes reach the shards only at multiples of this many nanoseconds.
    gather_nanos: u64,
    under_way: BTreeMap<(Instant, u64), Delivery>,
    next: u64,
    /// When the last piece of a stream arrives; true is the direction to the shard.
    ends: BTreeMap<(ConnectionKey, bool), Instant>,
}

impl Streams {
    pub(super) fn new(seed: u64, delay_max: u64, gather_nanos: u64) -> Streams {
        Streams {
            rng: Rng::new(seed ^ 0x57EA_0000_0000_0001),
            delay_max,
            gather_nanos,
            under_way: BTreeMap::new(),
            next: 0,
            ends: BTreeMap::new(),
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.under_way.keys().next().map(|(arrival, _)| *arrival)
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Delivery> {
        let entry = self.under_way.first_entry().filter(|entry| entry.key().0 <= now)?;
        Some(entry.remove())
    }

    /// Connects a client to the shard.
    pub(super) fn open(&mut self, now: Instant, key: ConnectionKey, address: ShardAddress) {
        self.launch(now, key, true, Delivery::ToShard(address, Input::Opened(key)));
    }

    /// Sends bytes to the shard.
    pub(super) fn send_up(
        &mut self,
        now: Instant,
        key: ConnectionKey,
        address: ShardAddress,
        bytes: Vec<u8>,
    ) {
        for piece in self.pieces(bytes) {
            self.launch(now, key, true, Delivery::ToShard(address, Input::Bytes(key, piece)));
        }
    }

    /// Sends bytes to the client.
    pub(super) fn send_down(
        &mut self,
        now: Instant,
        key: ConnectionKey,
        client: u32,
        bytes: Vec<u8>,
    ) {
        for piece in self.pieces(bytes) {
            let delivery = Delivery::ToClient(client, key, Output::Bytes(piece));
            self.launch(now, key, false, delivery);
        }
    }

    /// The shard closed the connection, or crashed: the client is notified after all bytes sent
    /// earlier.
    pub(super) fn closed_by_shard(&mut self, now: Instant, key: ConnectionKey, client: u32) {
        self.launch(now, key, false, Delivery::ToClient(client, key, Output::Closed));
    }

    /// The client closed the connection: the shard is notified after all bytes sent earlier.
    pub(super) fn closed_by_client(
        &mut self,
        now: Instant,
        key: ConnectionKey,
        address: ShardAddress,
    ) {
        self.launch(now, key, true, Delivery::ToShard(address, Input::Closed(key)));
    }

    fn pieces(&mut self, mut bytes: Vec<u8>) -> Vec<Vec<u8>> {
        let mut pieces = Vec::new();
        // Usually in one piece, sometimes cut anywhere.
        while bytes.len() > 1 && pieces.len() < 4 && self.rng.one_in(16) {
            let rest = bytes.split_off(self.rng.index(bytes.len() - 1) + 1);
            pieces.push(std::mem::replace(&mut bytes, rest));
        }
        pieces.push(bytes);
        pieces
    }

    fn launch(&mut self, now: Instant, key: ConnectionKey, up: bool, delivery: Delivery) {
        let delay = self.rng.between(5_000, self.delay_max.max(5_000));
        let end = self.ends.entry((key, up)).or_default();
        let arrival = match now.after_nanos(delay) {
            // Pieces with the same time arrive in the order of sending.
            at if up && self.gather_nanos > 0 => {
                Instant(at.0.next_multiple_of(self.gather_nanos)).max(*end)
            }
            at => at.max(end.after_nanos(1)),
        };
        *end = arrival;
        if self.ends.len() > 1024 {
            self.ends.retain(|_, end| *end > now);
        }
        self.under_way.insert((arrival, self.next), delivery);
        self.next += 1;
    }
}

/// The sockets of one shard.
#[derive(Debug, Default)]
pub(super) struct SimWires {
    /// Output of open connections.
    out: BTreeMap<ConnectionKey, Vec<u8>>,
    /// Connections to close when their output is sent.
    closing: Vec<ConnectionKey>,
    /// Pieces held back because the shard server paused the connection.
    held: BTreeMap<ConnectionKey, Vec<Vec<u8>>>,
    resumed: Vec<ConnectionKey>,
}

impl SimWires {
    pub(super) fn open(&mut self, key: ConnectionKey) {
        self.out.insert(key, Vec::new());
    }

    pub(super) fn is_open(&self, key: ConnectionKey) -> bool {
        self.out.contains_key(&key)
    }

    pub(super) fn forget(&mut self, key: ConnectionKey) {
        self.out.remove(&key);
        self.held.remove(&key);
    }

    /// Receives nothing from the connection until the shard server resumes it.
    pub(super) fn pause(&mut self, key: ConnectionKey) {
        self.held.entry(key).or_default();
    }

    /// Holds back bytes of a paused connection; returns them if it is not paused.
    pub(super) fn hold(&mut self, key: ConnectionKey, bytes: Vec<u8>) -> Option<Vec<u8>> {
        match self.held.get_mut(&key) {
            Some(held) => {
                held.push(bytes);
                None
            }
            None => Some(bytes),
        }
    }

    /// Returns the held bytes of connections that were resumed.
    pub(super) fn take_resumed(&mut self) -> Vec<(ConnectionKey, Vec<u8>)> {
        let mut taken = Vec::new();
        for key in std::mem::take(&mut self.resumed) {
            for bytes in self.held.remove(&key).unwrap_or_default() {
                taken.push((key, bytes));
            }
        }
        taken
    }

    /// Returns the output since the last call, by connection; then the connections to close.
    pub(super) fn flush(&mut self) -> (Vec<(ConnectionKey, Vec<u8>)>, Vec<ConnectionKey>) {
        let sent = self
            .out
            .iter_mut()
            .filter(|(_, out)| !out.is_empty())
            .map(|(key, out)| (*key, std::mem::take(out)))
            .collect();
        let closing = std::mem::take(&mut self.closing);
        closing.iter().for_each(|key| self.forget(*key));
        (sent, closing)
    }

    /// All open connections.
    pub(super) fn keys(&self) -> Vec<ConnectionKey> {
        self.out.keys().copied().collect()
    }
}

impl Wires for SimWires {
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        self.out.get_mut(&connection)
    }

    fn unsent(&self, connection: ConnectionKey) -> usize {
        self.out.get(&connection).map_or(0, Vec::len)
    }

    fn resume(&mut self, connection: ConnectionKey) {
        self.resumed.push(connection);
    }

    fn close(&mut self, connection: ConnectionKey) {
        self.closing.push(connection);
    }
}

/// A set of nodes of a simulated cluster: a bit for each, so at most 64. Built for each loop
/// iteration.
#[derive(Clone, Copy, Default)]
pub(super) struct NodeSet(u64);

impl NodeSet {
    pub(super) fn contains(self, node: NodeId) -> bool {
        self.0 >> node.0 & 1 == 1
    }

    /// The nodes that are in exactly one of the two sets, in order.
    pub(super) fn differences(self, other: NodeSet) -> impl Iterator<Item = NodeId> {
        let differing = NodeSet(self.0 ^ other.0);
        (0..u64::BITS).map(NodeId).filter(move |node| differing.contains(*node))
    }
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<T: IntoIterator<Item = NodeId>>(nodes: T) -> NodeSet {
        NodeSet(nodes.into_iter().fold(0, |set, node| set | 1 << node.0))
    }
}

/// The links to other nodes during one loop iteration of a shard.
pub(super) struct SimLinks {
    /// Nodes with established links.
    pub(super) up: NodeSet,
    pub(super) sent: Vec<(PeerShard, Lane, Vec<u8>)>,
}

impl Links for SimLinks {
    fn send(&mut self, to: PeerShard, lane: Lane, message: &[u8]) -> Result<(), LinkDown> {
        if !self.is_up(to.node) {
            return Err(LinkDown);
        }
        self.sent.push((to, lane, message.to_vec()));
        Ok(())
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(node)
    }
}

/// The mesh between the shards of a node during one loop iteration of a shard.
pub(super) struct SimMesh<'a> {
    /// Number of waiting messages, by shard.
    pub(super) waiting: &'a [usize],
    pub(super) sent: Vec<(u32, Message)>,
    /// Chooses messages that are refused although the inbox has room.
    pub(super) rng: Option<&'a mut Rng>,
}

impl Peers for SimMesh<'_> {
    fn send(&mut self, shard: u32, message: Message) -> Result<(), Message> {
        let waiting = self.waiting.get(shard as usize).copied().unwrap_or(INBOX_MAX);
        if waiting >= INBOX_MAX || self.rng.as_mut().is_some_and(|rng| rng.one_in(1000)) {
            return Err(message);
        }
        self.sent.push((shard, message));
        Ok(())
    }
}
