//! The table of a shard's connections: what is being sent, which are paused, which are closing.
//!
//! Invariant: a connection's slot and its buffer in flight are released only when neither a receive
//! nor a send of it is in flight, so a completion always finds its own connection; ids also carry a
//! generation, so an old id matches no connection. An idle connection holds no buffer. On the write
//! path: replies are gathered in `out` and sent with one send in flight per connection; what is
//! gathered meanwhile forms the next. `dialing.rs` opens connections, `leaving.rs` closes them,
//! `receiving.rs` rations what they receive, `security.rs` has their TLS, `signing.rs` moves slow
//! signatures off the shard, `surplus.rs` handles clients above the limit.

mod coalescing;
mod dialing;
mod leaving;
mod receiving;
mod security;
pub(crate) mod signing;
mod surplus;

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use annulus_engine::driver::Ring;
use annulus_engine::io_backend::IoBackend;
use annulus_engine::model::Instant;
use io_uring::{opcode, types};

use super::connection::{
    ClientSlots, ClosedBy, ConnId, Connection, Detached, GENERATION_MASK, Layer, Limits,
    ListenerKind, Notice, Phase, Purpose, SocketStats, tag,
};

use super::owned::own;
pub(super) use receiving::BUFFER_SIZE;
pub use security::ListenerTls;

#[doc(hidden)]
pub use crate::compat::connections::*;

pub(super) use security::HANDSHAKE_BYTES_MAX;

/// Longest piece of one send, so that a slow reader's progress is visible.
const SEND_PIECE: usize = 256 << 10;
/// Longest output that is first offered to the socket without waiting for room. A socket that is read has that room.
const IMMEDIATE_SEND_MAX: usize = 8 << 10;
/// Buffers above this capacity are freed after a burst.
const BUFFER_KEPT: usize = 64 << 10;
/// First capacity of a buffer.
const BUFFER_FIRST: usize = 4 << 10;
/// Empty buffers kept for the next connections that need one.
const POOL_SIZE: usize = 256;
/// Longest wait for the peer to close its side, in milliseconds.
const LINGER_MS: u64 = 2_000;
/// Longest time without progress in sending the rest of a closing connection, in milliseconds.
const CLOSE_TIMEOUT_MS: u64 = 5_000;
/// Most durations of delayed sends that are kept until the owner takes them.
const DELAYED_SENDS_MAX: usize = 64;

/// What a send does if the socket has no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WhenFull {
    Wait,
    /// It ends with what the socket has accepted, and a waiting send follows.
    Return,
}

/// The connections of one shard. Calls with a stale id have no effect.
pub struct Connections {
    ring: Ring,
    limits: Limits,
    group: u16,
    table: Vec<Connection>,
    free: Vec<u32>,
    /// Connections whose `out` was requested since the last flush.
    dirty: Vec<u32>,
    /// The memory that [`Connections::flush_coalescing`] reuses.
    deferred: Vec<u32>,
    /// Connections with held bytes to deliver.
    ready: Vec<u32>,
    /// Connections whose receive found no buffer.
    starved: Vec<u32>,
    /// Until then clients receive one buffer at a time.
    rationed_until: Instant,
    pool: Vec<Vec<u8>>,
    /// By door.
    tls: [Option<ListenerTls>; 4],
    /// Connections whose handshake has a step to do, in order.
    handshakes: VecDeque<u32>,
    /// The last connections that have begun a handshake, oldest first.
    half_open: VecDeque<ConnId>,
    signing: signing::SigningQueue,
    notices: VecDeque<Notice>,
    now: Instant,
    /// The time of the previous loop iteration.
    previous_now: Instant,
    /// The durations of sends to clients that the kernel did not accept at once, in nanoseconds.
    delayed_sends: Vec<u64>,
    /// Connections that the tick watches: connecting, sending, closing, lingering.
    dialing: usize,
    sending: usize,
    leaving: usize,
    /// Connections between nodes, which have a separate limit.
    reserved: usize,
    client_slots: Arc<ClientSlots>,
    /// Whether other shards count theirs in `client_slots` too.
    shares_client_slots: bool,
    /// Sent to clients above the limit.
    refusal_frame: Vec<u8>,
    surplus: surplus::Surplus,
    stats: SocketStats,
}

impl Connections {
    pub(super) fn new(ring: &Ring, group: u16, limits: Limits) -> Connections {
        Connections {
            ring: ring.clone(),
            limits,
            group,
            table: Vec::new(),
            free: Vec::new(),
            dirty: Vec::new(),
            deferred: Vec::new(),
            ready: Vec::new(),
            starved: Vec::new(),
            rationed_until: Instant(0),
            pool: Vec::new(),
            tls: [const { None }; 4],
            handshakes: VecDeque::new(),
            half_open: VecDeque::new(),
            signing: signing::SigningQueue::new(),
            notices: VecDeque::new(),
            now: Instant(0),
            previous_now: Instant(0),
            delayed_sends: Vec::new(),
            dialing: 0,
            sending: 0,
            leaving: 0,
            reserved: 0,
            client_slots: Arc::default(),
            shares_client_slots: false,
            refusal_frame: Vec::new(),
            surplus: surplus::Surplus::new(),
            stats: SocketStats::default(),
        }
    }

    /// Shares the limit of client connections with all shards that have these slots. Clients above
    /// it are sent `refusal_frame`.
    pub fn share_client_slots(&mut self, client_slots: Arc<ClientSlots>, refusal_frame: Vec<u8>) {
        debug_assert_eq!(self.stats.open - self.reserved, 0, "before the first client");
        (self.client_slots, self.shares_client_slots, self.refusal_frame) =
            (client_slots, true, refusal_frame);
    }

    /// When the peer last accepted bytes of the send in flight, to a second; `None` when there is none.
    #[must_use]
    pub fn taken_at(&self, id: ConnId) -> Option<Instant> {
        let connection = self.table.get(id.index as usize)?;
        let is_sending = connection.generation == id.generation && connection.sending;
        is_sending.then_some(connection.progress)
    }

    #[inline]
    fn find(&mut self, id: ConnId) -> Option<&mut Connection> {
        self.table
            .get_mut(id.index as usize)
            .filter(|c| c.generation == id.generation && c.phase != Phase::Free)
    }

    #[inline]
    fn find_open(&mut self, id: ConnId) -> Option<&mut Connection> {
        self.find(id).filter(|c| c.phase == Phase::Open)
    }

    fn id(&self, index: u32) -> ConnId {
        ConnId { index, generation: self.table[index as usize].generation }
    }

    /// Whether the connection is open.
    #[must_use]
    pub fn is_open(&self, id: ConnId) -> bool {
        self.table
            .get(id.index as usize)
            .is_some_and(|c| c.generation == id.generation && c.phase == Phase::Open)
    }

    /// The buffer that replies are appended to; the next [`Connections::flush`] sends it. `None`
    /// when the connection is closed.
    #[inline]
    pub fn out(&mut self, id: ConnId) -> Option<&mut Vec<u8>> {
        let index = id.index;
        let connection = self
            .table
            .get_mut(index as usize)
            .filter(|c| c.generation == id.generation && c.phase == Phase::Open)?;
        if !connection.dirty {
            connection.dirty = true;
            self.dirty.push(index);
        }
        if connection.out.capacity() == 0 {
            let fresh = || Vec::with_capacity(BUFFER_FIRST);
            connection.out = self.pool.pop().unwrap_or_else(fresh);
        }
        Some(&mut connection.out)
    }

    /// Bytes appended to `out` that the kernel has not accepted.
    #[must_use]
    pub fn unsent(&self, id: ConnId) -> usize {
        match self.table.get(id.index as usize) {
            Some(c) if c.generation == id.generation => c.unsent(),
            _ => 0,
        }
    }

    /// [`Connections::unsent`] of all connections. Iterates over them.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.table.iter().map(Connection::unsent).sum()
    }

    /// Queues a send for each connection that has something to send and none in flight. Called once
    /// at the end of each loop iteration.
    pub fn flush(&mut self) {
        self.ring.await_immediate();
        self.queue_sends(WhenFull::Wait);
    }

    /// As [`Connections::flush`], for an owner that does not wait for [`Connections::unsent`] to fall. The end of a short
    /// send then causes no loop iteration of its own.
    #[doc(hidden)]
    #[inline]
    pub fn flush_unawaited(&mut self) {
        if self.leaving > 0 {
            self.flush();
        } else if !self.dirty.is_empty() {
            self.queue_sends(WhenFull::Return);
        }
    }

    fn queue_sends(&mut self, when_full: WhenFull) {
        let mut dirty = mem::take(&mut self.dirty);
        for index in dirty.drain(..) {
            let connection = &mut self.table[index as usize];
            (connection.dirty, connection.deferrals) = (false, 0);
            if connection.phase == Phase::Free {
                continue;
            }
            let unsent = connection.unsent();
            if unsent > self.limits.out_shed_bytes {
                self.stats.shed += 1;
                self.fail(index, ClosedBy::SlowReader);
                continue;
            }
            // A Redis client may send a whole pipeline before it reads. The shard server pauses such connections.
            let is_redis = matches!(
                connection.listener_kind,
                ListenerKind::Redis | ListenerKind::RedisCluster
            );
            if unsent > self.limits.out_pause_bytes && !connection.choked && !is_redis {
                connection.choked = true;
                self.settle(index);
            }
            match self.table[index as usize].sending {
                // The new output follows the end of that send.
                true => self.ring.await_immediate(),
                false => self.send_next(index, when_full),
            }
        }
        self.dirty = dirty;
    }

    /// Stops receiving from a connection. Bytes in transit are kept and delivered after
    /// [`Connections::resume`].
    pub fn pause(&mut self, id: ConnId) {
        if let Some(connection) = self.find_open(id) {
            connection.paused = true;
            self.note_pause();
            self.settle(id.index);
        }
    }

    /// Receives again.
    pub fn resume(&mut self, id: ConnId) {
        if let Some(connection) = self.find_open(id) {
            connection.paused = false;
            if !connection.held.is_empty() || connection.ended.is_some() {
                self.set_ready(id.index);
            }
            self.settle(id.index);
        }
    }

    /// Ends a connection after what is in `out` has been sent. No event follows.
    pub fn close(&mut self, id: ConnId) {
        self.notices.retain(|notice| notice.id() != id);
        match self.find(id).map(|c| c.phase) {
            Some(Phase::Open) => self.start_closing(id.index),
            Some(Phase::Connecting) => self.start_aborting(id.index),
            _ => {}
        }
    }

    /// Ends a connection at once. No event follows.
    pub fn abort(&mut self, id: ConnId) {
        self.notices.retain(|notice| notice.id() != id);
        if self.find(id).is_some_and(|c| c.phase != Phase::Aborting) {
            self.start_aborting(id.index);
        }
    }

    /// Takes a connection out of this shard: when `out` is sent and no receive is in flight, the
    /// event `Detached` returns it with all bytes that were not handled, `unhandled` first. No
    /// other event of it follows, except `Closed` if it fails meanwhile.
    pub fn detach(&mut self, id: ConnId, unhandled: &[u8]) {
        let Some(connection) = self.find_open(id) else { return };
        connection.phase = Phase::Detaching;
        connection.held.splice(0..0, unhandled.iter().copied());
        if !connection.dirty {
            connection.dirty = true;
            self.dirty.push(id.index);
        }
        self.settle(id.index);
    }

    /// Takes over a connection that another shard has detached. Its bytes are delivered in the next
    /// loop iteration.
    ///
    /// # Errors
    /// The connection, when the limit is reached.
    #[cold]
    pub fn adopt(&mut self, detached: Detached) -> Result<ConnId, Detached> {
        // With shared slots it had one, and released it when it was detached. Only a tool may have had none.
        let is_tool = self.shares_client_slots
            && surplus::is_tool(detached.door, &detached.received) == Some(true);
        let max =
            if self.shares_client_slots && !is_tool { usize::MAX } else { self.limits.connections };
        let has_slot = self.take_connection_slot(detached.door, max);
        if !has_slot && !is_tool {
            self.stats.refused += 1;
            return Err(detached);
        }
        let id = self.open(detached.socket.into_raw_fd(), Phase::Open, detached.door);
        if !has_slot {
            self.add_surplus_tool(id);
        }
        let connection = &mut self.table[id.index as usize];
        connection.has_client_slot = has_slot && detached.door != ListenerKind::Peers;
        connection.layer = detached.tls.map_or(Layer::Plain, Layer::Tls);
        if !detached.received.is_empty() {
            connection.held = detached.received;
            self.set_ready(id.index);
        }
        Ok(id)
    }

    /// The ring on which the connections send and receive.
    pub(super) fn ring(&self) -> &Ring {
        &self.ring
    }

    /// The peer's address.
    ///
    /// # Errors
    /// When the connection is closed.
    pub fn peer(&mut self, id: ConnId) -> io::Result<SocketAddr> {
        let gone = || io::Error::from(io::ErrorKind::NotConnected);
        let fd = self.find(id).ok_or_else(gone)?.fd;
        // SAFETY: the descriptor is open, and `ManuallyDrop` leaves it to the table.
        let stream = mem::ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(fd) });
        stream.peer_addr()
    }

    /// Counters. Iterates over all connections.
    #[must_use]
    pub fn stats(&self) -> SocketStats {
        let of = |c: &Connection| c.out.capacity() + c.in_flight.capacity() + c.held.capacity();
        let pooled: usize = self.pool.iter().map(Vec::capacity).sum();
        SocketStats {
            unsent_bytes: self.unsent_bytes(),
            buffer_bytes: pooled + self.table.iter().map(of).sum::<usize>(),
            ..self.stats
        }
    }

    /// How many connections there are, closing ones included.
    #[must_use]
    pub fn count(&self) -> usize {
        self.stats.open
    }

    /// Ids of all open connections.
    pub fn ids(&self) -> impl Iterator<Item = ConnId> {
        (0u32..)
            .zip(&self.table)
            .filter(|(_, c)| c.phase == Phase::Open)
            .map(|(index, c)| ConnId { index, generation: c.generation })
    }

    // The rest is called by `Sockets`.

    /// Adds an accepted connection. `None` when a limit is reached; then it is closed, or admitted later.
    pub(super) fn accept(&mut self, fd: RawFd, listener_kind: ListenerKind) -> Option<ConnId> {
        let is_client = listener_kind != ListenerKind::Peers;
        let is_surplus = (is_client && fd >= self.limits.descriptors)
            || !self.take_connection_slot(listener_kind, self.limits.connections);
        if is_client {
            self.client_slots.set_exhausted(is_surplus);
        }
        if is_surplus {
            self.accept_surplus(fd, listener_kind);
            return None;
        }
        let id = self.open_accepted(fd, listener_kind);
        self.table[id.index()].has_client_slot = is_client;
        Some(id)
    }

    fn open_accepted(&mut self, fd: RawFd, listener_kind: ListenerKind) -> ConnId {
        let id = self.open(fd, Phase::Open, listener_kind);
        if self.tls[listener_kind as usize].is_some() {
            self.table[id.index()].layer = Layer::Unknown(Vec::new());
        }
        id
    }

    /// Whether one more may come in by this listener. Clients never use the limit of other nodes.
    fn take_connection_slot(&self, listener_kind: ListenerKind, clients_max: usize) -> bool {
        match listener_kind {
            ListenerKind::Clients | ListenerKind::Redis | ListenerKind::RedisCluster => {
                self.client_slots.take(clients_max)
            }
            ListenerKind::Peers => self.reserved < self.limits.reserve,
        }
    }

    fn open(&mut self, fd: RawFd, phase: Phase, listener_kind: ListenerKind) -> ConnId {
        own(fd);
        let index = self.free.pop().unwrap_or_else(|| {
            let fresh = Connection::new(-1, 0, ListenerKind::Clients);
            self.table.push(Connection { phase: Phase::Free, ..fresh });
            u32::try_from(self.table.len() - 1).expect("fewer connections than 2^32")
        });
        let place = &mut self.table[index as usize];
        let progress = self.now;
        *place =
            Connection { phase, progress, ..Connection::new(fd, place.generation, listener_kind) };
        self.reserved += usize::from(listener_kind == ListenerKind::Peers);
        self.stats.open += 1;
        self.stats.opened += 1;
        self.settle(index);
        self.id(index)
    }

    #[inline]
    pub(super) fn set_now(&mut self, now: Instant) {
        if now != self.now {
            (self.previous_now, self.now) = (self.now, now);
        }
    }

    /// Passes on the durations of the sends to clients that have taken more than one loop iteration, in nanoseconds.
    #[doc(hidden)]
    #[inline]
    pub fn take_delayed_sends(&mut self, take: impl FnMut(u64)) {
        if !self.delayed_sends.is_empty() {
            self.delayed_sends.drain(..).for_each(take);
        }
    }

    #[inline]
    pub(super) fn next_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    /// Whether the tick has something to watch.
    #[inline]
    pub(super) fn needs_tick(&self) -> bool {
        self.dialing + self.sending + self.leaving > 0 || self.surplus.needs_tick()
    }

    fn notify(&mut self, notice: Notice) {
        self.notices.push_back(notice);
        self.ring.wake();
    }

    fn set_ready(&mut self, index: u32) {
        let connection = &mut self.table[index as usize];
        if !mem::replace(&mut connection.ready, true) {
            self.ready.push(index);
            self.ring.wake();
        }
    }

    /// Connections whose held bytes may be delivered now.
    #[inline]
    pub(super) fn take_ready(&mut self) -> Vec<(ConnId, Vec<u8>)> {
        if self.ready.is_empty() { Vec::new() } else { self.take_held_bytes() }
    }

    #[inline(never)]
    fn take_held_bytes(&mut self) -> Vec<(ConnId, Vec<u8>)> {
        let mut deliver = Vec::new();
        for index in mem::take(&mut self.ready) {
            let id = self.id(index);
            let connection = &mut self.table[index as usize];
            connection.ready = false;
            if connection.is_surplus_arrival {
                self.screen(id);
            } else if connection.phase == Phase::Open && !connection.paused {
                deliver.push((id, mem::take(&mut connection.held)));
            }
        }
        deliver
    }

    /// After held bytes were delivered: ends the connection if that had to wait for them.
    pub(super) fn delivered(&mut self, id: ConnId) {
        let Some(connection) = self.find_open(id) else { return };
        if !connection.paused
            && connection.held.is_empty()
            && let Some(by) = connection.ended
        {
            self.end(id.index, by);
        }
    }

    /// A receive ended, with 0 or a negated errno, or because the kernel dropped the multishot.
    pub(super) fn receive_ended(&mut self, id: ConnId, result: i32) {
        let Some(connection) = self.find(id) else { return };
        connection.receiving = false;
        connection.cancelling = false;
        let ended = match -result {
            0 => Some(ClosedBy::Peer),
            libc::ENOBUFS => {
                if !mem::replace(&mut connection.starved, true) {
                    self.starved.push(id.index);
                    self.stats.starved += 1;
                }
                return;
            }
            libc::ECANCELED | libc::EINTR | libc::EAGAIN => None,
            errno if errno > 0 => Some(ClosedBy::Error(errno)),
            _ => None,
        };
        if let Some(by) = ended {
            match connection.phase {
                Phase::Open
                    if connection.held.is_empty()
                        && !connection.paused
                        && !connection.in_handshakes =>
                {
                    self.end(id.index, by);
                    return;
                }
                // The end of a detached connection is left to the next shard's receive.
                Phase::Detaching => {}
                _ => connection.ended = Some(by),
            }
        }
        self.settle(id.index);
    }

    /// Buffers are free again: starved connections receive again.
    #[inline]
    pub(super) fn resume_starved(&mut self) {
        for index in mem::take(&mut self.starved) {
            self.table[index as usize].starved = false;
            self.settle(index);
        }
    }

    /// A send ended, with the bytes sent or a negated errno.
    pub(super) fn send_ended(&mut self, id: ConnId, result: i32) {
        let now = self.now;
        let Some(connection) = self.find(id) else { return };
        connection.sending = false;
        connection.progress = now;
        self.sending -= 1;
        let index = id.index;
        match usize::try_from(result) {
            Ok(sent) => {
                let connection = &mut self.table[index as usize];
                connection.sent += sent;
                self.stats.sent_bytes += sent as u64;
                if connection.send_began < self.previous_now
                    && !connection.is_immediate
                    && connection.sent == connection.in_flight.len()
                    && connection.listener_kind != ListenerKind::Peers
                    && self.delayed_sends.len() < DELAYED_SENDS_MAX
                {
                    self.delayed_sends.push(now.nanos_since(connection.send_began));
                }
            }
            Err(_) if matches!(-result, libc::EINTR | libc::EAGAIN) => {}
            Err(_) => {
                self.drop_output(index);
                if self.table[index as usize].phase == Phase::Aborting {
                    self.settle(index);
                } else {
                    self.fail(index, ClosedBy::Error(-result));
                }
                return;
            }
        }
        if self.table[index as usize].phase == Phase::Aborting {
            self.drop_output(index);
            self.settle(index);
            return;
        }
        self.send_next(index, WhenFull::Wait);
        let connection = &mut self.table[index as usize];
        if connection.choked && connection.unsent() <= self.limits.out_pause_bytes / 2 {
            connection.choked = false;
            if connection.phase == Phase::Open {
                let id = self.id(index);
                self.notify(Notice::Drained(id));
            }
        }
        self.settle(index);
    }

    /// Queues the next piece to send, if there is one; releases the buffers if there is none.
    fn send_next(&mut self, index: u32, when_full: WhenFull) {
        let id = self.id(index);
        let connection = &mut self.table[index as usize];
        debug_assert!(!connection.sending);
        if matches!(connection.phase, Phase::Free | Phase::Aborting) {
            return;
        }
        if connection.sent == connection.in_flight.len() {
            connection.in_flight.clear();
            connection.sent = 0;
            connection.send_began = self.now;
            match &mut connection.layer {
                Layer::Tls(session) => {
                    if connection.in_flight.capacity() == 0 {
                        connection.in_flight = self.pool.pop().unwrap_or_default();
                    }
                    if session.send(&connection.out, &mut connection.in_flight).is_err() {
                        return self.fail(index, ClosedBy::Error(libc::EPROTO));
                    }
                    connection.out.clear();
                }
                // Only a refusal can be there, and there is no key to encrypt it with.
                Layer::Signing(_) => connection.out.clear(),
                Layer::Unknown(_) | Layer::Plain => {
                    mem::swap(&mut connection.in_flight, &mut connection.out);
                }
            }
        }
        if connection.in_flight.is_empty() {
            let buffers = [mem::take(&mut connection.in_flight), mem::take(&mut connection.out)];
            for buffer in buffers {
                self.give_back(buffer);
            }
            self.settle(index);
            return;
        }
        let piece = &connection.in_flight[connection.sent..];
        let len = u32::try_from(piece.len().min(SEND_PIECE)).expect("SEND_PIECE fits in 32 bits");
        connection.is_immediate = when_full == WhenFull::Return
            && piece.len() <= IMMEDIATE_SEND_MAX
            && connection.phase == Phase::Open
            && self.ring.backend() == IoBackend::Uring;
        let mode = if connection.is_immediate { libc::MSG_DONTWAIT } else { libc::MSG_WAITALL };
        let entry = opcode::Send::new(types::Fd(connection.fd), piece.as_ptr(), len)
            .flags(mode | libc::MSG_NOSIGNAL)
            .build()
            .user_data(tag(Purpose::Send, id));
        connection.sending = true;
        connection.progress = self.now;
        self.sending += 1;
        // SAFETY: `in_flight` is neither grown, shrunk, swapped nor dropped while `sending` is
        // set: this function and `drop_output` are the only ones that touch it, and both run
        // only after the completion. Growing `table` moves the vector's header, not its heap
        // memory; the table itself goes to `Ring::retain` when `Sockets` is dropped.
        unsafe {
            match connection.is_immediate {
                true => self.ring.push_immediate(entry),
                false => self.ring.push(entry),
            }
        }
    }

    pub(super) fn give_back(&mut self, mut buffer: Vec<u8>) {
        let capacity = buffer.capacity();
        if capacity > 0 && capacity <= BUFFER_KEPT && self.pool.len() < POOL_SIZE {
            buffer.clear();
            self.pool.push(buffer);
        }
    }

    fn drop_output(&mut self, index: u32) {
        let connection = &mut self.table[index as usize];
        debug_assert!(!connection.sending);
        connection.sent = 0;
        connection.out = Vec::new();
        connection.in_flight = Vec::new();
    }

    /// Starts or stops the receive as the state requires, and completes phases that waited until
    /// nothing was in flight.
    fn settle(&mut self, index: u32) {
        let id = self.id(index);
        let is_rationed = self.is_rationed(self.table[index as usize].listener_kind);
        let connection = &mut self.table[index as usize];
        let wants = connection.wants_bytes() && !connection.starved;
        if wants && !connection.receiving {
            return self.begin_receive(index);
        }
        let takes_too_much =
            is_rationed && connection.is_multishot && connection.phase == Phase::Open;
        if (!wants || takes_too_much) && connection.receiving && !connection.cancelling {
            connection.cancelling = true;
            let entry = opcode::AsyncCancel::new(tag(Purpose::Receive, id))
                .build()
                .user_data(tag(Purpose::Cancel, id));
            // SAFETY: the entry points to no memory.
            unsafe { self.ring.push(entry) };
            return;
        }
        if connection.connecting
            || connection.sending
            || (connection.receiving && connection.phase != Phase::Closing)
        {
            return;
        }
        match connection.phase {
            Phase::Closing if connection.unsent() == 0 => {
                if connection.ended.is_some() {
                    if !connection.receiving {
                        self.release(index);
                    }
                    return;
                }
                connection.phase = Phase::Lingering;
                connection.progress = self.now;
                // SAFETY: an open descriptor and no memory.
                unsafe { libc::shutdown(connection.fd, libc::SHUT_WR) };
            }
            Phase::Lingering if connection.ended.is_some() => self.release(index),
            Phase::Aborting => self.release(index),
            Phase::Detaching if connection.unsent() == 0 => {
                let (received, listener_kind) =
                    (mem::take(&mut connection.held), connection.listener_kind);
                let fd = mem::replace(&mut connection.fd, -1);
                // SAFETY: the table owned the open descriptor and has just forgotten it.
                let socket = unsafe { OwnedFd::from_raw_fd(fd) };
                let tls = match mem::replace(&mut connection.layer, Layer::Plain) {
                    Layer::Tls(session) => Some(session),
                    Layer::Unknown(_) | Layer::Plain | Layer::Signing(_) => None,
                };
                self.forget(index);
                self.notify(Notice::Detached(
                    id,
                    Detached { socket, received, door: listener_kind, tls },
                ));
            }
            _ => {}
        }
    }
}
