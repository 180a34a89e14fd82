//! Outgoing connections: the connect goes through the ring, then they are like any other.
//!
//! Invariant: the address that the kernel reads stays in place, in the connection, until the
//! connect has completed, whatever happens to the connection meanwhile.

use std::io;
use std::mem;
use std::net::SocketAddr;
use std::os::fd::IntoRawFd;

use annulus_engine::driver::descriptors::note_shortage;
use io_uring::{opcode, types};

use super::{ClosedBy, ConnId, Connections, Layer, ListenerKind, Notice, Phase, Purpose, tag};
use crate::driver::tcp::prepare_peer;

impl Connections {
    /// Starts to connect to an address. `Connected` follows when the connection is established,
    /// `Closed` when that fails or takes longer than `Limits::dial_timeout_ms`, up to a second
    /// more. Until then the connection has no output, and [`Connections::abort`] cancels it.
    ///
    /// # Errors
    /// When no socket can be opened, or the limit is reached.
    pub fn dial(&mut self, address: SocketAddr) -> io::Result<ConnId> {
        self.dial_over(address, Layer::Plain)
    }

    /// As [`Connections::dial`], by TLS. What is sent before the handshake is complete waits for that.
    ///
    /// # Errors
    /// As there, and when there is no TLS for the connections of nodes.
    pub fn dial_by_tls(&mut self, address: SocketAddr) -> io::Result<ConnId> {
        let session = self.secure_dial()?;
        self.dial_over(address, Layer::Tls(session))
    }

    fn dial_over(&mut self, address: SocketAddr, layer: Layer) -> io::Result<ConnId> {
        if self.reserved >= self.limits.reserve {
            self.stats.refused += 1;
            return Err(io::Error::other("too many connections to other nodes"));
        }
        let domain = socket2::Domain::for_address(address);
        let socket =
            socket2::Socket::new(domain, socket2::Type::STREAM, None).inspect_err(|error| {
                note_shortage(error.raw_os_error().unwrap_or(0));
            })?;
        prepare_peer(&socket)?;
        let id = self.open(socket.into_raw_fd(), Phase::Connecting, ListenerKind::Peers);
        self.stats.dials += 1;
        self.dialing += 1;
        let now = self.now;
        let connection = &mut self.table[id.index as usize];
        connection.connecting = true;
        connection.progress = now;
        connection.layer = layer;
        let address = connection.address.insert(Box::new(socket2::SockAddr::from(address)));
        let entry =
            opcode::Connect::new(types::Fd(connection.fd), address.as_ptr().cast(), address.len())
                .build()
                .user_data(tag(Purpose::Connect, id));
        // SAFETY: the address is on the heap and neither changed nor dropped while `connecting`
        // is set: `connect_ended` and `forget` drop it, which run after the completion only. The
        // table itself goes to `Ring::retain` when `Sockets` is dropped.
        unsafe { self.ring.push(entry) };
        Ok(id)
    }

    /// A connect ended, with 0 or a negated errno.
    pub(in crate::driver) fn connect_ended(&mut self, id: ConnId, result: i32) {
        let now = self.now;
        let Some(connection) = self.find(id) else { return };
        connection.connecting = false;
        connection.address = None;
        connection.progress = now;
        self.dialing -= 1;
        match self.table[id.index as usize].phase {
            Phase::Connecting if result == 0 => {
                let connection = &mut self.table[id.index as usize];
                connection.phase = Phase::Open;
                if connection.unsent() > 0 && !mem::replace(&mut connection.dirty, true) {
                    // The first message of a handshake.
                    self.dirty.push(id.index);
                }
                self.notify(Notice::Connected(id));
                self.settle(id.index);
            }
            Phase::Connecting => self.fail(id.index, ClosedBy::Error(-result)),
            _ => self.settle(id.index),
        }
    }
}
