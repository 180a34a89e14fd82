//! A shard's listeners, and the loop iteration that turns the ring's completions into events.
//!
//! Invariant: completions are handled, then their buffers go back to the kernel together, then starved
//! connections receive again; so the kernel runs out of buffers only for the length of an iteration. On
//! the read path: the first step after the network.

use std::any::Any;
use std::borrow::Cow;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::time::Duration;

use annulus_engine::driver::descriptors::{note_shortage, shortages};
use annulus_engine::driver::{BufferRing, Completion, Ring};
use annulus_engine::model::Instant;
use annulus_engine::{Error, Result};
use io_uring::{opcode, types};

use super::connection::{
    ClosedBy, ConnId, Detached, Limits, ListenerKind, NO_CONNECTION, Notice, Purpose, tag, untag,
};
use super::connections::{BUFFER_SIZE, Connections};
use super::owned::is_new_connection;

/// Receive buffers of a shard.
const BUFFER_COUNT: u16 = 256;
/// Connections that the kernel accepts in advance.
const BACKLOG: i32 = 4096;

/// Interval of the checks for a shortage of descriptors, in nanoseconds.
const CHECK_INTERVAL_NANOS: u64 = 100_000_000;
/// Client connections that are closed at such a check, if they have been idle for `QUIET_NANOS`.
const IDLE_CLOSES_MAX: usize = 16;
const QUIET_NANOS: u64 = 1_000_000_000;

/// A client that vanished without closing is detected after about two minutes.
const KEEPALIVE: socket2::TcpKeepalive = socket2::TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(10));

/// A node that vanished without closing is detected after about five seconds.
const PEER_KEEPALIVE: socket2::TcpKeepalive = socket2::TcpKeepalive::new()
    .with_time(Duration::from_secs(2))
    .with_interval(Duration::from_secs(1))
    .with_retries(3);
/// A connection to a node that acknowledges no bytes for this long is closed.
const PEER_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Errors after which the next accept may succeed at once: they were of one connection, which is
/// gone (accept(2)), or of the operation. After all others, an immediate retry would loop forever.
const ACCEPT_ON: [i32; 13] = [
    libc::EAGAIN,
    libc::EINTR,
    libc::ECANCELED,
    libc::ECONNABORTED,
    libc::EPERM,
    libc::EPROTO,
    libc::ENOPROTOOPT,
    libc::ENETDOWN,
    libc::ENETUNREACH,
    libc::EHOSTDOWN,
    libc::EHOSTUNREACH,
    libc::ENONET,
    libc::EOPNOTSUPP,
];

/// Sets the options of sockets between nodes.
pub(super) fn prepare_peer(socket: &socket2::Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&PEER_KEEPALIVE)?;
    socket.set_tcp_user_timeout(Some(PEER_ACK_TIMEOUT))
}

/// A listening socket whose address several shards may share (`SO_REUSEPORT`); the kernel
/// distributes the connections. Accepted connections inherit its options.
///
/// # Errors
/// `Io` that names the address.
pub fn listen(address: SocketAddr) -> Result<TcpListener> {
    listen_at(address, ListenerKind::Clients)
}

/// [`listen`] for other nodes, which detects sooner that one has vanished.
///
/// # Errors
/// `Io` that names the address.
pub fn listen_for_peers(address: SocketAddr) -> Result<TcpListener> {
    listen_at(address, ListenerKind::Peers)
}

fn listen_at(address: SocketAddr, listener_kind: ListenerKind) -> Result<TcpListener> {
    let open = || -> io::Result<TcpListener> {
        let domain = socket2::Domain::for_address(address);
        let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        socket.set_tcp_nodelay(true)?;
        match listener_kind {
            ListenerKind::Clients | ListenerKind::Redis | ListenerKind::RedisCluster => {
                socket.set_tcp_keepalive(&KEEPALIVE)?
            }
            ListenerKind::Peers => prepare_peer(&socket)?,
        }
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    open().map_err(|source| Error::io("listen on", address.to_string(), source))
}

/// What happened to a connection.
#[derive(Debug)]
pub enum Event<'a> {
    /// It was accepted, by the listener for clients or for other nodes.
    Opened(ConnId, ListenerKind),
    /// It was dialled, and is established.
    Connected(ConnId),
    /// Bytes arrived, in order, split anywhere.
    Received(ConnId, &'a [u8]),
    /// Receiving had stopped because too much was unsent, and has resumed.
    Drained(ConnId),
    /// It ended, but not by its owner.
    Closed(ConnId, ClosedBy),
    /// It has left this shard, as requested.
    Detached(ConnId, Detached),
}

/// All sockets of one shard.
pub struct Sockets {
    ring: Ring,
    /// `None` only while being dropped.
    parts: Option<Parts>,
}

/// What the kernel may still use when `Sockets` is dropped.
struct Parts {
    connections: Connections,
    buffers: BufferRing,
    /// An accept is tagged with the index of its listener.
    listeners: Vec<Listener>,
    ticking: bool,
    tick: Box<types::Timespec>,
    /// When to check next for a shortage of descriptors, and the count at the last check.
    next_check: Instant,
    shortages: u64,
}

/// A listening socket, or its state after it was closed.
struct Listener {
    listener_kind: ListenerKind,
    socket: Option<TcpListener>,
    accepting: bool,
    /// The last accept failed for lack of a resource; the tick retries.
    accept_later: bool,
}

impl Sockets {
    /// Sockets on a ring; accepts clients from `listener` if there is one.
    ///
    /// # Errors
    /// `Io` when the receive buffers cannot be allocated.
    pub fn new(ring: &Ring, listener: Option<TcpListener>, limits: Limits) -> Result<Sockets> {
        let buffers = BufferRing::new(ring, BUFFER_COUNT, BUFFER_SIZE)?;
        let parts = Parts {
            connections: Connections::new(ring, buffers.group(), limits),
            buffers,
            listeners: Vec::new(),
            ticking: false,
            tick: Box::new(types::Timespec::new().sec(1)),
            next_check: Instant(0),
            shortages: shortages(),
        };
        let mut sockets = Sockets { ring: ring.clone(), parts: Some(parts) };
        if let Some(listener) = listener {
            sockets.accept_from(listener, ListenerKind::Clients);
        }
        Ok(sockets)
    }

    /// Accepts from one more listening socket.
    pub fn accept_from(&mut self, listener: TcpListener, listener_kind: ListenerKind) {
        let ring = self.ring.clone();
        let parts = self.parts_mut();
        let socket = Some(listener);
        parts.listeners.push(Listener {
            listener_kind,
            socket,
            accepting: false,
            accept_later: false,
        });
        parts.accept(&ring, parts.listeners.len() - 1);
    }

    /// The connections, for the owner's calls between iterations.
    #[inline]
    pub fn connections(&mut self) -> &mut Connections {
        &mut self.parts_mut().connections
    }

    /// Passes to `visit` the bytes that the next [`Sockets::turn`] with the same completions will
    /// deliver, before any of them is handled: for prefetching.
    pub fn peek_received(&self, completions: &[Completion], mut visit: impl FnMut(&[u8])) {
        let Some(parts) = &self.parts else { return };
        for completion in completions {
            if let (Some(Purpose::Receive), id) = untag(completion.user_data)
                && parts.connections.is_plain(id)
                && let Some(buffer) = completion.buffer()
                && let Ok(len) = usize::try_from(completion.result)
            {
                visit(parts.buffers.filled(buffer, len));
            }
        }
    }

    /// Handles the completions of one loop iteration; `handler` gets the connections to answer
    /// with. Replies are sent at [`Connections::flush`]. Returns whether anything happened.
    pub fn turn(
        &mut self,
        now: Instant,
        completions: &[Completion],
        mut handler: impl FnMut(&mut Connections, Event<'_>),
    ) -> bool {
        let mut any = self.handle(now, completions, &mut handler);
        let ring = self.ring.clone();
        let parts = self.parts_mut();
        if now >= parts.next_check {
            parts.next_check = now.after_nanos(CHECK_INTERVAL_NANOS);
            if std::mem::replace(&mut parts.shortages, shortages()) != parts.shortages {
                parts.connections.close_idle_clients(IDLE_CLOSES_MAX, QUIET_NANOS);
            }
        }
        any |= parts.connections.collect_signatures();
        any |= parts.connections.continue_handshake();
        any |= parts.deliver_notices(&mut handler);
        parts.arm_tick(&ring);
        any
    }

    /// Handles the next part of an iteration's completions; [`Sockets::turn`] follows with the rest, which may be
    /// empty. Returns whether anything happened.
    pub fn handle(
        &mut self,
        now: Instant,
        completions: &[Completion],
        mut handler: impl FnMut(&mut Connections, Event<'_>),
    ) -> bool {
        let ring = self.ring.clone();
        let parts = self.parts_mut();
        parts.connections.set_now(now);
        let mut any = false;
        for (id, held) in parts.connections.take_ready() {
            any = true;
            if !held.is_empty() {
                handler(&mut parts.connections, Event::Received(id, &held));
            }
            parts.connections.delivered(id);
        }
        for completion in completions {
            parts.complete(&ring, *completion, &mut handler);
        }
        if !completions.is_empty() {
            parts.buffers.publish();
            parts.connections.resume_starved();
        }
        any || !completions.is_empty()
    }

    /// Whether the completion only reports the end of a send. The owner's work in the same iteration sees its effects.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_send(completion: &Completion) -> bool {
        untag(completion.user_data).0 == Some(Purpose::Send)
    }

    /// Accepts no further connections, and closes the listening sockets.
    pub fn stop_accepting(&mut self) {
        self.close_listeners(|_| true);
    }

    /// The same for all but other nodes. Those dial a link when they first need it, which may be during a stop.
    #[doc(hidden)]
    pub fn stop_accepting_clients(&mut self) {
        self.close_listeners(|kind| kind != ListenerKind::Peers);
    }

    fn close_listeners(&mut self, is_selected: fn(ListenerKind) -> bool) {
        let ring = self.ring.clone();
        for (index, listener) in self.parts_mut().listeners.iter_mut().enumerate() {
            let Some(socket) = listener.socket.take_if(|_| is_selected(listener.listener_kind))
            else {
                continue;
            };
            // Wakes the accept in flight, which holds the socket open until then.
            // SAFETY: an open descriptor and no memory.
            unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_RDWR) };
            if listener.accepting {
                let entry = opcode::AsyncCancel::new(tag(Purpose::Accept, listener_id(index)))
                    .build()
                    .user_data(tag(Purpose::Cancel, NO_CONNECTION));
                // SAFETY: the entry points to no memory.
                unsafe { ring.push(entry) };
            }
        }
    }

    #[inline]
    fn parts_mut(&mut self) -> &mut Parts {
        self.parts.as_mut().expect("there until dropped")
    }
}

impl Parts {
    fn accept(&mut self, ring: &Ring, index: usize) {
        let listener = &mut self.listeners[index];
        let Some(socket) = &listener.socket else { return };
        listener.accepting = true;
        let entry = opcode::AcceptMulti::new(types::Fd(socket.as_raw_fd()))
            .flags(libc::SOCK_CLOEXEC)
            .build()
            .user_data(tag(Purpose::Accept, listener_id(index)));
        // SAFETY: the entry points to no memory.
        unsafe { ring.push(entry) };
    }

    fn complete(
        &mut self,
        ring: &Ring,
        completion: Completion,
        handler: &mut impl FnMut(&mut Connections, Event<'_>),
    ) {
        let (purpose, id) = untag(completion.user_data);
        match purpose {
            Some(Purpose::Receive) => self.receive(id, completion, handler),
            // Callers can construct or repeat a completion, but the memory is still in use.
            Some(Purpose::Send | Purpose::Connect)
                if self.connections.ring().is_in_flight(completion.user_data) => {}
            Some(Purpose::Send) => self.connections.send_ended(id, completion.result),
            Some(Purpose::Connect) => self.connections.connect_ended(id, completion.result),
            Some(Purpose::Accept) => self.accepted(ring, id, completion, handler),
            Some(Purpose::Tick) => {
                self.ticking = false;
                self.connections.tick();
                for index in 0..self.listeners.len() {
                    let listener = &mut self.listeners[index];
                    if listener.accept_later && !listener.accepting {
                        listener.accept_later = false;
                        self.accept(ring, index);
                    }
                }
            }
            Some(Purpose::Cancel) | None => {}
        }
    }

    fn receive(
        &mut self,
        id: ConnId,
        completion: Completion,
        handler: &mut impl FnMut(&mut Connections, Event<'_>),
    ) {
        if let (Some(buffer), Ok(len)) = (completion.buffer(), usize::try_from(completion.result)) {
            self.connections.delay_acks(id);
            let bytes = self.buffers.claim(buffer, len);
            if len > 0
                && let Some(bytes) = self.connections.received(id, bytes)
            {
                handler(&mut self.connections, Event::Received(id, &bytes));
                if let Cow::Owned(buffer) = bytes {
                    self.connections.give_back(buffer);
                }
            }
            self.buffers.recycle(buffer);
        }
        if !completion.more() {
            // A receive that ended after data did not end because of the connection.
            let result = if completion.result > 0 { -libc::EAGAIN } else { completion.result };
            self.connections.receive_ended(id, result);
        }
    }

    #[cold]
    fn accepted(
        &mut self,
        ring: &Ring,
        place: ConnId,
        completion: Completion,
        handler: &mut impl FnMut(&mut Connections, Event<'_>),
    ) {
        let index = place.index();
        let listener = &mut self.listeners[index];
        let address = || listener.socket.as_ref().and_then(|socket| socket.local_addr().ok());
        let is_lost = completion.result >= 0
            && !completion.more()
            && !is_new_connection(completion.result, address());
        if is_lost {
            tracing::warn!(
                number = completion.result,
                "the kernel dropped an accepted connection; the client must reconnect"
            );
        } else if completion.result >= 0 {
            if listener.socket.is_none() {
                ring.close(completion.result);
            } else if let Some(id) =
                self.connections.accept(completion.result, listener.listener_kind)
            {
                handler(&mut self.connections, Event::Opened(id, listener.listener_kind));
            }
        }
        if completion.more() {
            return;
        }
        listener.accepting = false;
        let errno = -completion.result;
        if errno <= 0 || ACCEPT_ON.contains(&errno) {
            return self.accept(ring, index);
        }
        // Idle clients are closed to free descriptors for files and other nodes, not for more clients.
        if listener.listener_kind == ListenerKind::Peers {
            note_shortage(errno);
        }
        if listener.socket.is_some() {
            let error = io::Error::from_raw_os_error(errno);
            tracing::warn!(%error, "cannot accept a connection; trying again in a second");
            listener.accept_later = true;
        }
    }

    /// Passes notices to the owner, including those that it causes meanwhile.
    fn deliver_notices(&mut self, handler: &mut impl FnMut(&mut Connections, Event<'_>)) -> bool {
        let mut any = false;
        while let Some(notice) = self.connections.next_notice() {
            any = true;
            let event = match notice {
                Notice::Connected(id) => Event::Connected(id),
                Notice::Admitted(id, listener_kind) => {
                    self.connections.resume(id);
                    Event::Opened(id, listener_kind)
                }
                Notice::Closed(id, by) => Event::Closed(id, by),
                Notice::Drained(id) => Event::Drained(id),
                Notice::Detached(id, detached) => Event::Detached(id, detached),
            };
            handler(&mut self.connections, event);
        }
        any
    }

    #[inline]
    fn arm_tick(&mut self, ring: &Ring) {
        let accepts_later = self.listeners.iter().any(|listener| listener.accept_later);
        if !self.ticking && (accepts_later || self.connections.needs_tick()) {
            self.ticking = true;
            let entry = opcode::Timeout::new(&raw const *self.tick)
                .build()
                .user_data(tag(Purpose::Tick, NO_CONNECTION));
            // SAFETY: the time is on the heap, never changed, and goes to `Ring::retain` when
            // `Sockets` is dropped.
            unsafe { ring.push(entry) };
        }
    }
}

/// Id of a listener's entries: its index.
fn listener_id(index: usize) -> ConnId {
    ConnId { index: u32::try_from(index).expect("a few listeners"), generation: 0 }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.stop_accepting();
        if let Some(Parts { mut connections, buffers, listeners, tick, .. }) = self.parts.take() {
            connections.close_all();
            // Sends and receives in flight may still use the buffers. The connections name their
            // own ring, because callers can swap them between two `Sockets`.
            connections.ring().clone().retain(Box::new(connections) as Box<dyn Any>);
            self.ring.retain(Box::new((buffers, listeners, tick)));
        }
    }
}
