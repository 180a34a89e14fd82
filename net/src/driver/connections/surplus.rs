//! Client connections above the limit. Each one may complete its TLS handshake and send its first message. Backups, the
//! command line and joining nodes are then served, and all other clients receive an error that they can read.
//!
//! A tool is recognized by the name in its HELLO. The name grants no permission: the owner still checks the login.
//!
//! Invariant: the number of these connections is bounded, and the newest displaces the oldest, so no leak can use them
//! up. The owner receives no bytes of one before it is admitted.

use std::collections::VecDeque;
use std::mem;
use std::os::fd::RawFd;

use super::{ClosedBy, ConnId, Connections, Layer, ListenerKind, Notice, Phase};
use crate::wire::decoder::FrameDecoder;
use crate::wire::frame::Opcode;
use crate::wire::hello::{CREDENTIAL_SIZE_MAX, HELLO_HEADER_SIZE, Hello, NAME_SIZE_MAX};

const TOOL_NAMES: [&str; 3] = ["annulus-backup", "annulus-cli", "annulus-join"];
/// The bounds of [`Surplus::size_max`]. The coordinator of a backup needs several connections at once.
const SIZE_MIN: usize = 4;
const SIZE_MAX: usize = 128;
/// A client that has sent no message after this time is refused.
const SILENCE_NANOS: u64 = 5_000_000_000;
const REDIS_REFUSAL: &[u8] = b"-ERR max number of clients reached\r\n";

/// The connections of a shard above the limit. The lists can contain some that have ended.
pub(super) struct Surplus {
    /// The limit of each list.
    size_max: usize,
    /// Those that have not sent their first message or were refused, oldest first.
    arrivals: VecDeque<ConnId>,
    tools: Vec<ConnId>,
}

impl Surplus {
    pub(super) fn new() -> Surplus {
        Surplus { size_max: SIZE_MAX, arrivals: VecDeque::new(), tools: Vec::new() }
    }

    #[inline]
    pub(super) fn needs_tick(&self) -> bool {
        !self.arrivals.is_empty()
    }
}

/// Whether the first bytes of a connection are the HELLO of a tool; `None` if they are too few.
pub(super) fn is_tool(listener_kind: ListenerKind, mut bytes: &[u8]) -> Option<bool> {
    if listener_kind != ListenerKind::Clients {
        return (!bytes.is_empty()).then_some(false);
    }
    let mut decoder = FrameDecoder::new();
    decoder.set_body_size_max(HELLO_HEADER_SIZE + NAME_SIZE_MAX + CREDENTIAL_SIZE_MAX);
    Some(decoder.next(&mut bytes).transpose()?.is_ok_and(|frame| {
        frame.header.opcode == Opcode::Hello.request()
            && Hello::decode(frame.body).is_ok_and(|hello| TOOL_NAMES.contains(&hello.name))
    }))
}

impl Connections {
    /// Sets how many descriptors this shard can spare for clients above the limit.
    #[doc(hidden)]
    pub fn set_spare_descriptors(&mut self, count: usize) {
        self.surplus.size_max = (count / 2).clamp(SIZE_MIN, SIZE_MAX);
    }

    /// Adds an accepted connection for which there is no slot.
    #[cold]
    pub(super) fn accept_surplus(&mut self, fd: RawFd, listener_kind: ListenerKind) {
        if listener_kind == ListenerKind::Peers || self.refusal_frame.is_empty() {
            self.stats.refused += 1;
            return self.ring.close(fd);
        }
        self.expire_arrivals();
        if self.surplus.arrivals.len() >= self.surplus.size_max {
            // One that has received its error goes first.
            let refused = self.surplus.arrivals.iter().position(|id| !self.is_open(*id));
            let displaced = self.surplus.arrivals.remove(refused.unwrap_or(0));
            self.stats.refused += u64::from(refused.is_none());
            self.abort(displaced.expect("the list is full"));
        }
        let id = self.open_accepted(fd, listener_kind);
        self.table[id.index()].is_surplus_arrival = true;
        self.surplus.arrivals.push_back(id);
    }

    /// Admits or refuses an arrival once its first message is complete.
    #[cold]
    pub(super) fn screen(&mut self, id: ConnId) {
        let Some(connection) = self.find_open(id) else { return };
        let listener_kind = connection.listener_kind;
        match is_tool(listener_kind, &connection.held) {
            None => {}
            Some(false) => self.refuse_surplus(id),
            Some(true) => {
                // Its bytes stay held until the owner has received the notice.
                (connection.is_surplus_arrival, connection.paused) = (false, true);
                self.surplus.arrivals.retain(|it| *it != id);
                self.add_surplus_tool(id);
                self.notify(Notice::Admitted(id, listener_kind));
            }
        }
    }

    /// If there are too many, this closes the one that has been idle for longest.
    pub(super) fn add_surplus_tool(&mut self, id: ConnId) {
        let mut tools = mem::take(&mut self.surplus.tools);
        tools.retain(|it| self.is_in_use(*it));
        if tools.len() >= self.surplus.size_max
            && let Some(idle) = tools.iter().min_by_key(|it| self.table[it.index()].progress)
        {
            self.stats.shed += 1;
            self.fail(idle.index, ClosedBy::Error(libc::EMFILE));
        }
        tools.push(id);
        self.surplus.tools = tools;
    }

    /// Forgets the arrivals that have ended, and refuses those that stay silent.
    pub(super) fn expire_arrivals(&mut self) {
        let mut arrivals = mem::take(&mut self.surplus.arrivals);
        arrivals.retain(|it| self.is_in_use(*it));
        for id in &arrivals {
            let silent_nanos = self.now.nanos_since(self.table[id.index()].progress);
            if self.is_open(*id) && silent_nanos > SILENCE_NANOS {
                self.refuse_surplus(*id);
            }
        }
        self.surplus.arrivals = arrivals;
    }

    fn is_in_use(&mut self, id: ConnId) -> bool {
        self.find(id).is_some_and(|it| it.phase != Phase::Aborting)
    }

    fn refuse_surplus(&mut self, id: ConnId) {
        tracing::warn!(
            "refusing clients: too many connections; raise connections-max, or set idle-timeout"
        );
        self.stats.refused += 1;
        let connection = &mut self.table[id.index()];
        // A client that has begun a handshake would take plaintext for a server without TLS.
        if !matches!(&connection.layer, Layer::Unknown(first) if !first.is_empty()) {
            connection.out.extend_from_slice(match connection.listener_kind {
                ListenerKind::Redis | ListenerKind::RedisCluster => REDIS_REFUSAL,
                ListenerKind::Clients | ListenerKind::Peers => &self.refusal_frame,
            });
        }
        self.start_closing(id.index);
    }
}
