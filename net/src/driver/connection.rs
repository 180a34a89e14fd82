//! One connection of a shard, its ids, and its limits.
//!
//! Invariant: a [`ConnId`] carries the generation of its slot, and so does the tag of each entry in
//! flight; a stale one matches no connection. The table that moves connections through their phases
//! is in `connections.rs`.

use std::os::fd::{OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use annulus_engine::driver::NETWORK;
use annulus_engine::model::Instant;

use super::connections::HANDSHAKE_BYTES_MAX;
use crate::tls::TlsSession;

#[doc(hidden)]
pub use crate::compat::connection::*;

/// Limits of a shard's sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum client connections, over all shards that share [`ClientSlots`]; further ones are sent an
    /// error and closed.
    pub connections: usize,
    /// Client connections with this descriptor or a higher one are refused. The system assigns the
    /// lowest free descriptor: the rest is for files, other nodes and everything else that the
    /// process opens.
    pub descriptors: RawFd,
    /// Maximum connections from and to other nodes.
    pub reserve: usize,
    /// Unsent bytes of one connection beyond which nothing more is received from it, unless it is a Redis client.
    pub out_pause_bytes: usize,
    /// Unsent bytes of one connection beyond which it is shed.
    pub out_shed_bytes: usize,
    /// Longest time without any progress of a send before the connection is shed, milliseconds.
    pub stall_ms: u64,
    /// Longest wait for an answer when a connection is dialled, in milliseconds.
    pub dial_timeout_ms: u64,
    /// TLS handshakes that may have begun later than an incomplete one before that one is ended.
    /// Each holds up to 18 KB.
    pub half_open: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 20_000,
            descriptors: RawFd::MAX,
            reserve: 4096,
            out_pause_bytes: 1 << 20,
            out_shed_bytes: 64 << 20,
            stall_ms: 30_000,
            dial_timeout_ms: 2_000,
            half_open: 4096,
        }
    }
}

/// Counts the clients' connections of all shards of a node.
#[derive(Debug, Default)]
pub struct ClientSlots {
    taken: AtomicUsize,
    are_exhausted: AtomicBool,
}

impl ClientSlots {
    /// Whether the last client found no slot or no descriptor, and none has left since.
    #[doc(hidden)]
    pub fn are_exhausted(&self) -> bool {
        self.are_exhausted.load(Ordering::Relaxed)
    }

    pub(super) fn set_exhausted(&self, are_exhausted: bool) {
        self.are_exhausted.store(are_exhausted, Ordering::Relaxed);
    }

    /// Takes one if fewer than `max` are taken.
    pub(super) fn take(&self, max: usize) -> bool {
        let one_more = |taken: usize| (taken < max).then_some(taken + 1);
        self.taken.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).is_ok()
    }

    pub(super) fn leave(&self) {
        self.taken.fetch_sub(1, Ordering::Relaxed);
        self.set_exhausted(false);
    }
}

/// Identifies one connection of one shard; a stale id matches no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    pub(super) index: u32,
    pub(super) generation: u32,
}

impl ConnId {
    /// Dense number of the connection's slot; slots are reused.
    #[must_use]
    pub fn index(self) -> usize {
        self.index as usize
    }

    /// The id as one number: the slot in the low half, the generation in the high half.
    #[must_use]
    pub fn key(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.index)
    }

    /// The id from [`ConnId::key`]; any other number matches no connection, or another one.
    #[must_use]
    pub fn from_key(key: u64) -> ConnId {
        #[expect(clippy::cast_possible_truncation, reason = "the halves are taken apart")]
        let (index, generation) = (key as u32, (key >> 32) as u32);
        ConnId { index, generation }
    }

    /// How often the slot had been used before, modulo 2^28.
    #[must_use]
    pub fn generation(self) -> u32 {
        self.generation
    }
}

/// The listener that a connection came in by, which determines its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// The address for clients.
    Clients,
    /// The address for other nodes; also for outgoing connections.
    Peers,
    /// The address for clients that speak the Redis protocol.
    Redis,
    /// The address for those of them that know clusters.
    RedisCluster,
}

/// What ended a connection that its owner did not end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosedBy {
    /// The peer closed its side. What is in `out` is still sent.
    Peer,
    /// A network error: an errno.
    Error(i32),
    /// This side: the peer does not read what it requested.
    SlowReader,
}

/// A connection on its way to another shard.
#[derive(Debug)]
pub struct Detached {
    /// The socket.
    pub socket: OwnedFd,
    /// Bytes received and not yet handled.
    pub received: Vec<u8>,
    /// The listener that it came in by.
    pub door: ListenerKind,
    /// Its TLS, if it has any.
    pub tls: Option<Box<TlsSession>>,
}

/// Counters of a shard's sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketStats {
    /// Open connections.
    pub open: usize,
    /// Connections accepted or adopted so far.
    pub opened: u64,
    /// Connections dialled so far.
    pub dials: u64,
    /// Of these, those that failed.
    pub dials_failed: u64,
    /// Connections refused because of the limit.
    pub refused: u64,
    /// Connections shed because they did not read.
    pub shed: u64,
    /// Times a receive found no free buffer.
    pub starved: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Unsent bytes.
    pub unsent_bytes: usize,
    /// Memory of the buffers that connections and the pool hold, in bytes.
    pub buffer_bytes: usize,
}

/// What the table reports to its owner besides received bytes.
#[derive(Debug)]
pub(super) enum Notice {
    Connected(ConnId),
    /// It was accepted above the limit, and is paused.
    Admitted(ConnId, ListenerKind),
    Closed(ConnId, ClosedBy),
    Drained(ConnId),
    Detached(ConnId, Detached),
}

impl Notice {
    pub(super) fn id(&self) -> ConnId {
        match *self {
            Notice::Connected(id)
            | Notice::Admitted(id, _)
            | Notice::Closed(id, _)
            | Notice::Drained(id)
            | Notice::Detached(id, _) => id,
        }
    }
}

/// Purpose of a ring entry; three bits of its `user_data`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Accept,
    Receive,
    Send,
    Cancel,
    Tick,
    Connect,
}

const PURPOSE_SHIFT: u32 = 60;
pub(super) const GENERATION_MASK: u32 = (1 << 28) - 1;

pub(super) fn tag(purpose: Purpose, id: ConnId) -> u64 {
    NETWORK
        | (purpose as u64) << PURPOSE_SHIFT
        | u64::from(id.generation) << 32
        | u64::from(id.index)
}

#[inline]
pub(super) fn untag(user_data: u64) -> (Option<Purpose>, ConnId) {
    let purpose = match user_data >> PURPOSE_SHIFT & 7 {
        0 => Some(Purpose::Accept),
        1 => Some(Purpose::Receive),
        2 => Some(Purpose::Send),
        3 => Some(Purpose::Cancel),
        4 => Some(Purpose::Tick),
        5 => Some(Purpose::Connect),
        _ => None,
    };
    #[expect(clippy::cast_possible_truncation, reason = "the halves of the tag are taken apart")]
    let (index, high) = (user_data as u32, (user_data >> 32) as u32);
    (purpose, ConnId { index, generation: high & GENERATION_MASK })
}

pub(super) const NO_CONNECTION: ConnId = ConnId { index: 0, generation: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Free,
    /// Dialled, and not answered yet.
    Connecting,
    Open,
    /// Sends what is in `out`, then shuts down the write side; bytes that still arrive are discarded.
    Closing,
    /// All is sent and the write side is shut down; waits for the peer to close, so that a reset
    /// does not destroy our last bytes.
    Lingering,
    /// Closes as soon as nothing is in flight.
    Aborting,
    /// Leaves the shard as soon as nothing is in flight and `out` is sent.
    Detaching,
}

/// What is between the socket and the protocol.
pub(super) enum Layer {
    /// A client may begin with TLS: its first bytes, too few to tell or waiting for the handshake.
    Unknown(Vec<u8>),
    Plain,
    Tls(Box<TlsSession>),
    Signing(Box<Signing>),
}

/// A handshake whose next step is left to the signer.
pub(super) struct Signing {
    /// `None` while the signer has it.
    pub(super) session: Option<Box<TlsSession>>,
    /// Bytes that have arrived for the following step.
    pub(super) later: Vec<u8>,
}

pub(super) struct Connection {
    pub(super) fd: RawFd,
    pub(super) generation: u32,
    pub(super) phase: Phase,
    pub(super) listener_kind: ListenerKind,
    pub(super) connecting: bool,
    pub(super) receiving: bool,
    /// Whether that receive goes on after its first bytes.
    pub(super) is_multishot: bool,
    pub(super) cancelling: bool,
    pub(super) sending: bool,
    /// Whether the last send was one that does not wait for room in the socket.
    pub(super) is_immediate: bool,
    /// Paused by the owner.
    pub(super) paused: bool,
    /// Paused because too much is unsent.
    pub(super) choked: bool,
    /// Its last receive found no buffer.
    pub(super) starved: bool,
    pub(super) dirty: bool,
    /// Flushes that have passed over its output.
    pub(super) deferrals: u8,
    /// Waits in `ready` for its held bytes to be delivered.
    pub(super) ready: bool,
    /// Waits in `handshakes` for the next step.
    pub(super) in_handshakes: bool,
    /// Its handshake may use a slow key, so the signer takes the steps up to the signature.
    pub(super) needs_signer: bool,
    pub(super) layer: Layer,
    /// The peer has closed, but held bytes are delivered first.
    pub(super) ended: Option<ClosedBy>,
    /// Address of the connect in flight.
    pub(super) address: Option<Box<socket2::SockAddr>>,
    /// When the connect or send in flight, or the closing, last made progress.
    pub(super) progress: Instant,
    /// When the first piece of `in_flight` was queued.
    pub(super) send_began: Instant,
    /// Bytes that the peer had acknowledged at the last check.
    pub(super) acked: u64,
    /// Counts the receives from another node, and wraps around.
    pub(super) receives: u8,
    /// Counted among the clients' connections.
    pub(super) has_client_slot: bool,
    /// It is above the limit, and not admitted.
    pub(super) is_surplus_arrival: bool,
    /// Nobody has asked for its certificate yet.
    pub(super) is_new: bool,
    pub(super) out: Vec<u8>,
    pub(super) in_flight: Vec<u8>,
    pub(super) sent: usize,
    pub(super) held: Vec<u8>,
}

impl Connection {
    pub(super) fn new(fd: RawFd, generation: u32, listener_kind: ListenerKind) -> Connection {
        Connection {
            fd,
            generation,
            phase: Phase::Open,
            listener_kind,
            connecting: false,
            receiving: false,
            is_multishot: false,
            cancelling: false,
            sending: false,
            is_immediate: false,
            paused: false,
            choked: false,
            starved: false,
            dirty: false,
            deferrals: 0,
            ready: false,
            in_handshakes: false,
            needs_signer: false,
            layer: Layer::Plain,
            ended: None,
            address: None,
            progress: Instant(0),
            send_began: Instant(0),
            acked: 0,
            receives: 0,
            has_client_slot: false,
            is_surplus_arrival: false,
            is_new: true,
            out: Vec::new(),
            in_flight: Vec::new(),
            sent: 0,
            held: Vec::new(),
        }
    }

    pub(super) fn unsent(&self) -> usize {
        let encrypted = match &self.layer {
            Layer::Tls(session) => session.unsent(),
            Layer::Unknown(_) | Layer::Plain | Layer::Signing(_) => 0,
        };
        self.out.len() + self.in_flight.len() - self.sent + encrypted
    }

    /// Whether received plaintext goes to the owner now; otherwise it is kept or discarded.
    pub(super) fn passes_on(&mut self, bytes: &[u8]) -> bool {
        match self.phase {
            Phase::Open if !self.paused && self.held.is_empty() && !self.is_surplus_arrival => true,
            Phase::Open | Phase::Detaching => {
                self.held.extend_from_slice(bytes);
                false
            }
            _ => false,
        }
    }

    /// Whether so much waits for the next step of the handshake that nothing more is received.
    fn is_handshake_full(&self) -> bool {
        let waiting = match &self.layer {
            Layer::Unknown(first) => first.len(),
            Layer::Tls(session) => session.unread(),
            Layer::Signing(signing) => return signing.later.len() > HANDSHAKE_BYTES_MAX,
            Layer::Plain => 0,
        };
        self.in_handshakes && waiting > HANDSHAKE_BYTES_MAX
    }

    pub(super) fn wants_bytes(&self) -> bool {
        let open = match self.phase {
            Phase::Open => !self.paused && !self.choked && !self.is_handshake_full(),
            Phase::Closing | Phase::Lingering => true,
            Phase::Free | Phase::Connecting | Phase::Aborting | Phase::Detaching => false,
        };
        open && self.ended.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn tag_round_trips(index: u32, generation in 0..=GENERATION_MASK) {
            let id = ConnId { index, generation };
            prop_assert_eq!(ConnId::from_key(id.key()), id);
            for purpose in [
                Purpose::Accept,
                Purpose::Receive,
                Purpose::Send,
                Purpose::Cancel,
                Purpose::Tick,
                Purpose::Connect,
            ] {
                let user_data = tag(purpose, id);
                prop_assert_eq!(user_data & NETWORK, NETWORK);
                prop_assert_eq!(untag(user_data), (Some(purpose), id));
            }
        }
    }
}
