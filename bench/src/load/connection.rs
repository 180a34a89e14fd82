//! One connection of the load, with its outstanding requests.

use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant, SystemTime};

use annulus_net::tls::TlsSession;
use mio::net::TcpStream;
use mio::{Interest, Poll, Token};

use super::{HANDSHAKE_TIMEOUT, Load, arrival, now, wall};
use crate::accuracy::Delay;
use crate::report::Kind;
use crate::target::{Reply, Target};

#[derive(Clone, Copy, Debug)]
pub(super) struct Outstanding {
    pub(super) kind: Kind,
    /// The key's id in the stripe.
    pub(super) id: u64,
    /// Read: the minimum valid version. Write: the version written.
    pub(super) version: u32,
    pub(super) intended: Instant,
    /// Size of key and value of a write.
    pub(super) bytes: usize,
    /// Whether the write of a read-modify-write follows the reply.
    pub(super) write_after: bool,
    /// A verified read: from when the key may have expired.
    pub(super) expiry: Option<Instant>,
    pub(super) delay: Delay,
}

impl Outstanding {
    pub(super) fn new(kind: Kind, id: u64, intended: Instant) -> Outstanding {
        let (expiry, delay) = (None, Delay::default());
        Outstanding { kind, id, version: 0, intended, bytes: 0, write_after: false, expiry, delay }
    }
}

/// TLS of a connection.
pub(super) struct Encryption {
    session: TlsSession,
    /// Records to send.
    records: Vec<u8>,
    /// Plaintext received.
    plain: Vec<u8>,
}

impl From<TlsSession> for Encryption {
    fn from(session: TlsSession) -> Encryption {
        Encryption { session, records: Vec::new(), plain: Vec::new() }
    }
}

/// A new socket, after the handshake of TLS if the load uses it.
pub(super) struct Socket {
    stream: TcpStream,
    tls: Option<Encryption>,
}

impl Socket {
    /// Connects to the load's address with this index, and blocks meanwhile. `None` leaves the timeout to the kernel.
    pub(super) fn dial(
        load: &Load,
        server: usize,
        timeout: Option<Duration>,
    ) -> io::Result<Socket> {
        let address = &load.addresses[server];
        let stream = match timeout {
            Some(timeout) => std::net::TcpStream::connect_timeout(address, timeout)?,
            None => std::net::TcpStream::connect(address)?,
        };
        stream.set_nodelay(true)?;
        arrival::enable(stream.as_raw_fd());
        let tls = match &load.tls {
            None => None,
            Some((tls, hosts)) => {
                let left = || timeout.unwrap_or(HANDSHAKE_TIMEOUT);
                Some(tls.handshake(&stream, &hosts[server % hosts.len()], &left)?.into())
            }
        };
        stream.set_nonblocking(true)?;
        Ok(Socket { stream: TcpStream::from_std(stream), tls })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// It takes no new requests, and is replaced when it has all replies.
    Draining,
    Closed,
}

/// `S` is `()` if the target has its own sockets.
pub(super) struct Connection<T, S = TcpStream> {
    pub(super) state: State,
    /// Since when it has outstanding requests and no reply. Maintained only for a failover.
    pub(super) silent_since: Option<Instant>,
    pub(super) stream: S,
    pub(super) tls: Option<Encryption>,
    pub(super) target: T,
    pub(super) out: Vec<u8>,
    pub(super) out_sent: usize,
    pub(super) slots: Vec<Option<Outstanding>>,
    pub(super) free: Vec<u32>,
    /// The slots that were taken since the last [`Connection::record_send_delays`].
    pub(super) unsent: Vec<u32>,
    /// Waiting until the socket is writable.
    pub(super) blocked: bool,
}

impl<T: Target> Connection<T> {
    /// Begins the handshake of the protocol.
    pub(super) fn start(socket: Socket, target: T, depth: usize) -> io::Result<Connection<T>> {
        let mut connection =
            Connection { tls: socket.tls, ..Connection::new(socket.stream, target, depth) };
        connection.target.start(&mut connection.out);
        connection.flush()?;
        Ok(connection)
    }

    /// Like [`Connection::start`], but the handshake always needs a reply: the kernel accepts connections for a server
    /// that is frozen.
    pub(super) fn start_confirmed(
        socket: Socket,
        target: T,
        depth: usize,
    ) -> io::Result<Connection<T>> {
        let mut connection = Connection::start(socket, target, depth)?;
        if connection.target.ready() {
            let id = connection.take(Outstanding::new(Kind::Read, 0, now()));
            connection.unsent.clear();
            connection.target.ping(id, &mut connection.out);
            connection.flush()?;
        }
        Ok(connection)
    }

    /// Continues the handshake, and returns whether it is complete.
    pub(super) fn shake_hands(&mut self, input: &mut [u8]) -> io::Result<bool> {
        self.blocked = false;
        self.receive(input, wall(), &mut |_, _| {})?;
        self.flush()?;
        Ok(self.target.ready() && !self.has_outstanding())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.target.flush(&mut self.out);
        let out = match &mut self.tls {
            None => &mut self.out,
            Some(tls) => {
                tls.session.send(&self.out, &mut tls.records).map_err(io::Error::other)?;
                self.out.clear();
                &mut tls.records
            }
        };
        while !self.blocked && self.out_sent < out.len() {
            match self.stream.write(&out[self.out_sent..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => self.out_sent += sent,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.blocked = true,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.out_sent == out.len() {
            out.clear();
            self.out_sent = 0;
        }
        Ok(())
    }

    /// Passes on the complete replies. Their latencies end at `wall_time`.
    pub(super) fn receive(
        &mut self,
        input: &mut [u8],
        wall_time: SystemTime,
        done: &mut dyn FnMut(Outstanding, Reply<'_>),
    ) -> io::Result<()> {
        loop {
            let (size, arrived) = match arrival::read(self.stream.as_raw_fd(), input) {
                Ok((0, _)) => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the server closed a connection",
                    ));
                }
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            let delay = arrived.map(|at| wall_time.duration_since(at).unwrap_or_default());
            let (slots, free) = (&mut self.slots, &mut self.free);
            let mut finish = |id: u32, reply: Reply<'_>| {
                let slot = slots.get_mut(id as usize).and_then(Option::take);
                if let Some(mut slot) = slot {
                    slot.delay.receive = delay;
                    free.push(id);
                    done(slot, reply);
                }
            };
            let received = match &mut self.tls {
                None => &input[..size],
                Some(tls) => {
                    tls.plain.clear();
                    let outcome = tls.session.receive(&mut input[..size], &mut tls.plain);
                    outcome.map_err(io::Error::other)?;
                    &tls.plain
                }
            };
            self.target
                .receive(received, &mut self.out, &mut finish)
                .map_err(|what| io::Error::new(io::ErrorKind::InvalidData, what))?;
            if size < input.len() {
                return Ok(());
            }
        }
    }
}

impl<T> Connection<T> {
    pub(super) fn register(&mut self, poll: &Poll, index: usize) -> io::Result<()> {
        poll.registry().register(
            &mut self.stream,
            Token(index),
            Interest::READABLE | Interest::WRITABLE,
        )
    }
}

impl<T, S> Connection<T, S> {
    pub(super) fn new(stream: S, target: T, depth: usize) -> Connection<T, S> {
        Connection {
            state: State::Open,
            silent_since: None,
            stream,
            tls: None,
            target,
            out: Vec::new(),
            out_sent: 0,
            slots: vec![None; depth],
            free: (0..u32::try_from(depth).expect("a depth fits 32 bits")).rev().collect(),
            unsent: Vec::with_capacity(depth),
            blocked: false,
        }
    }

    pub(super) fn has_outstanding(&self) -> bool {
        self.state != State::Closed && self.free.len() < self.slots.len()
    }

    pub(super) fn take(&mut self, slot: Outstanding) -> u32 {
        // The write of a read-modify-write may find all slots taken: it gets an additional one.
        let request = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("a depth fits 32 bits")
        });
        self.slots[request as usize] = Some(slot);
        self.unsent.push(request);
        request
    }

    /// Records how late the new requests are; call it just before they are written to the socket. No request
    /// could be sent before `slots_free_since`.
    pub(super) fn record_send_delays(&mut self, slots_free_since: Instant) {
        if self.unsent.is_empty() {
            return;
        }
        let time = now();
        for request in self.unsent.drain(..) {
            if let Some(slot) = &mut self.slots[request as usize] {
                let earliest = slot.intended.max(slots_free_since);
                slot.delay.slot_wait = earliest - slot.intended;
                slot.delay.send = time.saturating_duration_since(earliest);
            }
        }
    }
}
