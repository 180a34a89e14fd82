//! How much a connection receives at a time.
//!
//! A multishot receive takes all that the socket has, megabytes perhaps, before a pause can cancel it. Hundreds of
//! clients with long values would so bring more into memory than the node may use. Once a paused connection has got
//! much that way, clients receive one buffer in a loop iteration, until none has been paused for a while; the rest
//! waits in their sockets.
//!
//! Invariant: a connection has at most one receive in flight, of either kind.

use std::os::fd::BorrowedFd;

use io_uring::{opcode, squeue, types};

use super::{ConnId, Connection, Connections, ListenerKind, Purpose, tag};

/// Size of a receive buffer, in bytes.
pub(in crate::driver) const BUFFER_SIZE: u32 = 16 << 10;
/// Bytes that a paused connection may hold before receives are rationed.
const HELD_MAX: usize = 64 << 10;
/// How long they stay so after the last pause, in nanoseconds.
const RATIONED_NANOS: u64 = 1_000_000_000;
/// Receives from another node after which delayed acknowledgements are requested again.
const DELAY_ACKS_EVERY: u8 = 64;

impl Connections {
    /// Counts a receive, and keeps the kernel from acknowledging every segment of another node.
    ///
    /// Messages between nodes flow one way, so no reply carries the acknowledgement, and Linux sends a packet for each.
    /// With delayed acknowledgements it sends one for every second segment. It leaves that mode after a pause or a loss.
    /// The sender does not wait for them, because it has `TCP_NODELAY`.
    #[inline]
    pub(in crate::driver) fn delay_acks(&mut self, id: ConnId) {
        let is_peer = |it: &&mut Connection| it.listener_kind == ListenerKind::Peers;
        let Some(connection) = self.find_open(id).filter(is_peer) else { return };
        connection.receives = connection.receives.wrapping_add(1);
        if connection.receives.is_multiple_of(DELAY_ACKS_EVERY) {
            // SAFETY: the table owns the descriptor of an open connection, and is borrowed meanwhile.
            let socket = unsafe { BorrowedFd::borrow_raw(connection.fd) };
            // A failure only costs packets.
            let _ = socket2::SockRef::from(&socket).set_tcp_quickack(false);
        }
    }

    /// Whether connections of this door receive one buffer at a time.
    pub(super) fn is_rationed(&self, listener_kind: ListenerKind) -> bool {
        self.now < self.rationed_until && listener_kind != ListenerKind::Peers
    }

    /// Queues the receive of a connection that has none in flight.
    pub(super) fn begin_receive(&mut self, index: u32) {
        let (id, is_rationed) =
            (self.id(index), self.is_rationed(self.table[index as usize].listener_kind));
        let connection = &mut self.table[index as usize];
        (connection.receiving, connection.is_multishot) = (true, !is_rationed);
        let socket = types::Fd(connection.fd);
        let entry = match is_rationed {
            true => opcode::Recv::new(socket, std::ptr::null_mut(), BUFFER_SIZE)
                .buf_group(self.group)
                .build()
                .flags(squeue::Flags::BUFFER_SELECT),
            false => opcode::RecvMulti::new(socket, self.group).build(),
        };
        // SAFETY: the entry points to no memory; the buffers of the group are `Sockets`',
        // which hands them to `Ring::retain` when it is dropped.
        unsafe { self.ring.push(entry.user_data(tag(Purpose::Receive, id))) };
    }

    /// Whether the peer has closed its side or reset the connection, even if bytes before that are still unread. Costs a
    /// system call.
    #[doc(hidden)]
    pub fn has_peer_closed(&mut self, id: ConnId) -> bool {
        let Some(connection) = self.find(id) else { return true };
        let mut socket = libc::pollfd { fd: connection.fd, events: libc::POLLRDHUP, revents: 0 };
        // SAFETY: the pointer is to one `pollfd`, and the call does not wait.
        unsafe { libc::poll(&raw mut socket, 1, 0) > 0 }
    }

    /// A connection was paused: rationing lasts, if it has begun.
    pub(super) fn note_pause(&mut self) {
        if self.now < self.rationed_until {
            self.rationed_until = self.now.after_nanos(RATIONED_NANOS);
        }
    }

    /// Whether received plaintext goes to the owner now. If much has to be kept, rationing begins; that iterates
    /// over all connections.
    #[inline]
    pub(super) fn passes_on(&mut self, id: ConnId, bytes: &[u8]) -> bool {
        let Some(connection) = self.find(id) else { return false };
        let passes_on = connection.passes_on(bytes);
        if connection.is_surplus_arrival {
            self.screen(id);
        } else if connection.held.len() > HELD_MAX && self.now >= self.rationed_until {
            self.rationed_until = self.now.after_nanos(RATIONED_NANOS);
            for id in self.ids().collect::<Vec<_>>() {
                self.settle(id.index);
            }
        }
        passes_on
    }
}
