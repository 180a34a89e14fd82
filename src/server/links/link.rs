//! One link: the dialling end of a connection, and its queued output.
//!
//! Invariant: it has a `dialer` in every state in which it accepts messages, and none in the others.

use std::net::SocketAddr;
use std::{fmt, io, mem};

use annulus_engine::model::Instant;
use annulus_net::driver::{ConnId, Connections};
use annulus_net::peer_connection::{LocalPeerInfo, PeerDialer, PeerTarget};
use annulus_net::wire::peer::PeerRefusal;
use annulus_node::Lane;

use crate::links::delta::Base;

/// Most unsent bytes that a socket is given; the rest waits here, where a short message can still overtake a
/// long one.
const SOCKET_BYTES_MAX: usize = 512 << 10;
/// Buffers above this capacity are not kept.
const BUFFER_KEPT: usize = 64 << 10;

/// The state of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// To be dialled at this time, or with its first message.
    Asleep(Instant),
    /// To be dialled in the next loop iteration.
    Begun,
    Dialling(ConnId),
    /// Waits for the welcome.
    Greeting(ConnId),
    /// Up, since this time.
    Up(ConnId, Instant),
    /// Never dialled again: the node was removed, or has no such shard.
    Gone,
}

impl State {
    pub(super) fn is_up(self) -> bool {
        matches!(self, State::Up(..))
    }

    pub(super) fn is_connected(self) -> bool {
        matches!(self, State::Greeting(_) | State::Up(..))
    }

    pub(super) fn connection(self) -> Option<ConnId> {
        match self {
            State::Dialling(id) | State::Greeting(id) | State::Up(id, _) => Some(id),
            State::Asleep(_) | State::Begun | State::Gone => None,
        }
    }
}

/// Why a link ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// Its name cannot be resolved yet.
    Nowhere,
    /// The other end closed it without a reason.
    ByPeer,
    /// This node closed it, to connect with another address or certificate.
    Outdated,
    /// A network error, as an errno.
    Network(i32),
    /// A reason of the protocol, from either end.
    Refused(PeerRefusal),
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ended::Nowhere => f.write_str("its host name does not resolve"),
            Ended::ByPeer => f.write_str("it closed the connection"),
            Ended::Outdated => {
                f.write_str("an address or a certificate has changed; connecting again")
            }
            Ended::Network(libc::EPROTO) => f.write_str(
                "certificate verification failed: the two nodes have different cluster secrets",
            ),
            Ended::Network(errno) => io::Error::from_raw_os_error(*errno).fmt(f),
            Ended::Refused(refusal) => refusal.fmt(f),
        }
    }
}

/// A link to one shard of another node, for one lane.
#[derive(Debug)]
pub(super) struct Link {
    /// Its index among the peers.
    pub(super) peer: usize,
    pub(super) lane: Lane,
    pub(super) target: PeerTarget,
    pub(super) state: State,
    /// The address of its connection.
    pub(super) dialled: Option<SocketAddr>,
    pub(super) dialer: Option<PeerDialer>,
    /// Frames that were not passed to the socket yet.
    pub(super) out: Vec<u8>,
    pub(super) base: Base,
    /// Whether a delta of several frames may still wait here.
    pub(super) has_long_delta: bool,
    /// Whether it has accepted a message since it was last dialled.
    pub(super) has_messages: bool,
    /// Consecutive failures.
    pub(super) failures: u32,
    /// Whether it was dialled early because its node had just dialled; not again until it has been up for a
    /// while.
    pub(super) hastened: bool,
    /// Whether it is in the list of links with something to do.
    pub(super) dirty: bool,
}

impl Link {
    pub(super) fn new(peer: usize, lane: Lane, target: PeerTarget) -> Link {
        Link {
            peer,
            lane,
            target,
            state: State::Asleep(Instant(0)),
            dialled: None,
            dialer: None,
            out: Vec::new(),
            base: Base::default(),
            has_long_delta: false,
            has_messages: false,
            failures: 0,
            hastened: false,
            dirty: false,
        }
    }

    /// Starts to accept messages.
    pub(super) fn begin(&mut self, now: Instant, peer_info: &LocalPeerInfo) {
        self.out.clear();
        self.dialer = Some(PeerDialer::new(now, peer_info, self.target, &mut self.out));
        self.base = Base::default();
        self.state = State::Begun;
    }

    /// Bytes that wait here, besides those that the socket has.
    pub(super) fn queued(&self) -> usize {
        let in_dialer = self.dialer.as_ref().map_or(0, PeerDialer::queued_bytes);
        self.out.len() + in_dialer
    }

    /// Whether there is output that could be passed to a socket.
    pub(super) fn has_output(&self) -> bool {
        let waits = |dialer: &PeerDialer| dialer.welcome().is_some() && dialer.queued_bytes() > 0;
        !self.out.is_empty() || self.dialer.as_ref().is_some_and(waits)
    }

    /// Passes as much output to the socket as it accepts. Returns whether there was any.
    pub(super) fn flush(&mut self, id: ConnId, connections: &mut Connections) -> bool {
        let room = SOCKET_BYTES_MAX.saturating_sub(connections.unsent(id));
        if room == 0 {
            return false;
        }
        if let Some(dialer) = &mut self.dialer {
            // At least one slice, so that short messages never keep a long one back for ever.
            let until = room.max(self.out.len() + 1);
            dialer.fill_output(&mut self.out, until);
        }
        if self.out.is_empty() {
            return false;
        }
        let Some(socket) = connections.out(id) else { return false };
        if socket.is_empty() {
            mem::swap(socket, &mut self.out);
        } else {
            socket.extend_from_slice(&self.out);
            self.out.clear();
        }
        if self.out.capacity() > BUFFER_KEPT {
            self.out = Vec::new();
        }
        true
    }

    /// Drops the output of a link whose connection is gone.
    pub(super) fn drop_output(&mut self) {
        self.dialer = None;
        self.out = Vec::new();
    }
}
