//! Closing of connections: gracefully, or by an abort.
//!
//! Invariant: a slot is released only when nothing of its connection is in flight. A close sends
//! what is left, shuts down the write side and waits for the peer to close; an abort ends what is
//! in flight at once.

use std::mem;
use std::os::fd::RawFd;

use super::{
    CLOSE_TIMEOUT_MS, ClosedBy, Connection, Connections, GENERATION_MASK, LINGER_MS, Layer,
    ListenerKind, Notice, Phase,
};
use super::{Purpose, tag};
use crate::driver::owned::unmark_owned;
use io_uring::opcode;

/// A send that made progress within this time is not checked, in nanoseconds.
const TICK_NANOS: u64 = 900_000_000;

/// Bytes that the peer's kernel has acknowledged so far: `tcpi_bytes_acked` of the `struct tcp_info` in
/// `linux/tcp.h`, at offset 120, since Linux 4.1.
fn acked_bytes(fd: RawFd) -> Option<u64> {
    let mut info = [0u64; 16];
    let whole = libc::socklen_t::try_from(size_of_val(&info)).expect("128 bytes");
    let mut size = whole;
    // SAFETY: an open descriptor, and memory of the size given that any bytes may fill.
    let result = unsafe {
        let info = (&raw mut info).cast();
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, info, &raw mut size)
    };
    (result == 0 && size == whole).then_some(info[15])
}

impl Connections {
    /// Sheds connections that do not read, and ends those that are not established, or not closed
    /// by the peer, in time.
    pub(in crate::driver) fn tick(&mut self) {
        self.expire_arrivals();
        let (now, stall) = (self.now, self.limits.stall_ms * 1_000_000);
        for index in 0..u32::try_from(self.table.len()).expect("fewer connections than 2^32") {
            let connection = &mut self.table[index as usize];
            // A send ends when its whole piece is accepted, which takes minutes with a slow reader.
            if connection.sending
                && now.nanos_since(connection.progress) > TICK_NANOS
                && let Some(acked) = acked_bytes(connection.fd)
                && mem::replace(&mut connection.acked, acked) != acked
            {
                connection.progress = now;
            }
            let waited = now.nanos_since(connection.progress);
            match connection.phase {
                Phase::Connecting if waited > self.limits.dial_timeout_ms * 1_000_000 => {
                    self.fail(index, ClosedBy::Error(libc::ETIMEDOUT));
                }
                Phase::Lingering if waited > LINGER_MS * 1_000_000 => self.start_aborting(index),
                // A connection that is already closing gets less time.
                Phase::Closing
                    if connection.sending && waited > stall.min(CLOSE_TIMEOUT_MS * 1_000_000) =>
                {
                    self.stats.shed += 1;
                    self.fail(index, ClosedBy::SlowReader);
                }
                Phase::Open | Phase::Detaching if connection.sending && waited > stall => {
                    self.stats.shed += 1;
                    self.fail(index, ClosedBy::SlowReader);
                }
                _ => {}
            }
        }
    }

    /// Closes at most `count` idle client connections, longest idle first, and none that was sent
    /// something within `quiet_nanos`: files and other nodes need their descriptors.
    pub(in crate::driver) fn close_idle_clients(&mut self, count: usize, quiet_nanos: u64) {
        let is_quiet = |it: &Connection| {
            let is_client = it.phase == Phase::Open && it.listener_kind != ListenerKind::Peers;
            let is_idle = !it.sending && it.unsent() == 0 && it.held.is_empty();
            is_client && is_idle && self.now.nanos_since(it.progress) >= quiet_nanos
        };
        let all = (0u32..).zip(&self.table).filter(|(_, connection)| is_quiet(connection));
        let mut quiet: Vec<_> = all.map(|(index, it)| (it.progress, index)).collect();
        quiet.sort_unstable();
        for (_, index) in quiet.into_iter().take(count) {
            self.stats.shed += 1;
            self.fail(index, ClosedBy::Error(libc::EMFILE));
        }
    }

    /// The peer or the network ended it: notifies the owner, and sends what is left if possible.
    pub(super) fn end(&mut self, index: u32, by: ClosedBy) {
        if by == ClosedBy::Peer {
            let id = self.id(index);
            self.notify(Notice::Closed(id, by));
            self.table[index as usize].ended = Some(by);
            self.start_closing(index);
        } else {
            self.fail(index, by);
        }
    }

    /// Notifies the owner, unless it has released the connection already, and aborts.
    pub(super) fn fail(&mut self, index: u32, by: ClosedBy) {
        if matches!(
            self.table[index as usize].phase,
            Phase::Connecting | Phase::Open | Phase::Detaching
        ) {
            let id = self.id(index);
            self.notify(Notice::Closed(id, by));
        }
        self.start_aborting(index);
    }

    pub(super) fn start_closing(&mut self, index: u32) {
        let connection = &mut self.table[index as usize];
        connection.phase = Phase::Closing;
        connection.held = Vec::new();
        if let Layer::Tls(session) = &mut connection.layer {
            session.finish(&connection.out);
            connection.out.clear();
        }
        if !connection.sending {
            connection.progress = self.now;
        }
        self.leaving += 1;
        if !connection.dirty {
            connection.dirty = true;
            self.dirty.push(index);
        }
        self.settle(index);
    }

    pub(super) fn start_aborting(&mut self, index: u32) {
        let connection = &mut self.table[index as usize];
        match connection.phase {
            Phase::Free | Phase::Aborting => return,
            // Counted when the closing began.
            Phase::Closing | Phase::Lingering => {}
            Phase::Connecting => {
                self.leaving += 1;
                self.stats.dials_failed += 1;
            }
            Phase::Open | Phase::Detaching => self.leaving += 1,
        }
        connection.phase = Phase::Aborting;
        connection.held = Vec::new();
        // A reset at close frees the kernel's buffers at once; the shutdown ends both the
        // receive and the send in flight.
        let linger = libc::linger { l_onoff: 1, l_linger: 0 };
        // SAFETY: an open descriptor, and a readable struct of the size given. Failures need no
        // answer: the socket is then already dead.
        unsafe {
            let size = libc::socklen_t::try_from(size_of_val(&linger)).expect("eight bytes");
            let option = (&raw const linger).cast();
            libc::setsockopt(connection.fd, libc::SOL_SOCKET, libc::SO_LINGER, option, size);
            libc::shutdown(connection.fd, libc::SHUT_RDWR);
        }
        if connection.connecting {
            let id = self.id(index);
            let entry = opcode::AsyncCancel::new(tag(Purpose::Connect, id))
                .build()
                .user_data(tag(Purpose::Cancel, id));
            // SAFETY: the entry points to no memory.
            unsafe { self.ring.push(entry) };
        }
        if !self.table[index as usize].sending {
            self.drop_output(index);
        }
        self.settle(index);
    }

    pub(super) fn release(&mut self, index: u32) {
        let fd = self.table[index as usize].fd;
        self.leaving -= 1;
        unmark_owned(fd);
        self.ring.close(fd);
        self.forget(index);
    }

    /// Frees the slot: nothing of the connection is in flight.
    pub(super) fn forget(&mut self, index: u32) {
        let connection = &mut self.table[index as usize];
        debug_assert!(!connection.sending && !connection.receiving && !connection.connecting);
        let generation = connection.generation.wrapping_add(1) & GENERATION_MASK;
        let (dirty, ready, starved) = (connection.dirty, connection.ready, connection.starved);
        self.reserved -= usize::from(connection.listener_kind == ListenerKind::Peers);
        if connection.has_client_slot {
            self.client_slots.leave();
        }
        let buffers = [mem::take(&mut connection.in_flight), mem::take(&mut connection.out)];
        *connection = Connection {
            phase: Phase::Free,
            dirty,
            ready,
            starved,
            ..Connection::new(-1, generation, ListenerKind::Clients)
        };
        for buffer in buffers {
            self.give_back(buffer);
        }
        self.stats.open -= 1;
        self.free.push(index);
    }

    /// Closes all descriptors, for the end of the shard's sockets.
    pub(in crate::driver) fn close_all(&mut self) {
        for connection in &mut self.table {
            if connection.phase != Phase::Free {
                // SAFETY: an open descriptor and no memory; ends what is in flight on it.
                unsafe { libc::shutdown(connection.fd, libc::SHUT_RDWR) };
                self.ring.close(mem::replace(&mut connection.fd, -1));
            }
        }
    }
}
