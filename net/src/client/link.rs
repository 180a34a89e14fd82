//! One connection of the client: a socket, a reader thread, a writer thread, and the
//! [`ClientConnection`] between them.
//!
//! Invariant: every request that was sent ends: with its reply, at its deadline, or with the loss
//! of the connection. One thread at a time writes to the socket (`flushing`), in the order in which
//! the frames were made. Dropping the link closes the socket, which ends both threads.
//!
//! Requests that do not fit into the server's window wait here ([`Waiters`]): an overloaded server
//! closes its windows, so the queue is on the client.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use annulus_engine::model::{Instant, OriginId};
use futures_channel::oneshot;

use super::Access;
use super::fork::Process;
use super::stream::{ReadBuffer, Stream};
use super::timer::{Clock, Ticked, Timer};
use super::types::Error;
use crate::address;
use crate::client_connection::{ClientConnection, Event, Lost, Unsent, detect_protocol};
use crate::wire::hello::{Hello, Welcome};
use crate::wire::request::Outgoing;
use crate::wire::status::Status;

/// Frames gathered for one write to the socket, in bytes.
const WRITE_SIZE: usize = 128 << 10;
/// Most that a calling thread writes itself, in bytes.
const CALLER_SIZE_MAX: usize = 64 << 10;

/// An answer that owns its bytes.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: Status,
    pub(crate) body: Vec<u8>,
}

/// How a request ended.
pub(crate) type Outcome = Result<Answer, Ended>;

/// Why there is no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The deadline passed.
    TimedOut,
    /// The connection was lost.
    Lost,
}

/// Which thread writes to the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flush {
    /// The calling thread: saves a thread switch, may block briefly.
    Caller,
    /// The writer thread: never blocks the caller.
    Writer,
}

/// Called when the node has a newer partition map than the one with this hint.
pub(crate) type OnOldMap = Box<dyn Fn(OriginId, u16) + Send + Sync>;

pub(crate) struct Link {
    shared: Arc<Shared>,
    timer: Timer,
    process: Process,
    /// Completes when the socket is closed.
    closed: Option<oneshot::Receiver<()>>,
    /// The server's answer to the HELLO.
    pub(crate) welcome: Arc<Welcome>,
}

struct Shared {
    stream: Stream,
    state: Mutex<State>,
    /// Notified when the writer thread has work.
    work: Condvar,
    /// The node at the other end.
    node: OriginId,
    on_old_map: OnOldMap,
    /// Dropped after `stream`, which completes [`Link::closed`].
    _open: oneshot::Sender<()>,
}

struct State {
    connection: ClientConnection,
    out: Vec<u8>,
    /// Swapped with `out` at each write, so that both keep their memory.
    spare: Vec<u8>,
    answers: BTreeMap<u32, oneshot::Sender<Outcome>>,
    waiting: Waiters,
    /// A thread is writing to the socket, and continues until `out` is empty.
    flushing: bool,
    /// The writer thread has been notified to do so.
    writer_notified: bool,
    lost: bool,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the connection: every request in flight ends as lost.
    fn lose(&self) {
        let mut state = self.lock();
        state.lost = true;
        let answers = std::mem::take(&mut state.answers);
        state.waiting.0.clear();
        drop(state);
        for sender in answers.into_values() {
            let _ = sender.send(Err(Ended::Lost));
        }
        self.stream.close();
        self.work.notify_all();
    }

    /// Writes until nothing is left. The caller has set `flushing`. A calling thread leaves the rest
    /// to the writer thread when the socket is full, so that it can still meet its deadline.
    fn flush(&self, by: Flush) {
        loop {
            let mut state = self.lock();
            let State { connection, out, .. } = &mut *state;
            connection.fill_output(out, WRITE_SIZE);
            if state.out.is_empty() || state.lost {
                state.flushing = false;
                return;
            }
            let mut bytes = std::mem::take(&mut state.spare);
            std::mem::swap(&mut bytes, &mut state.out);
            drop(state);
            let written = match by {
                Flush::Caller => self.stream.write_briefly(&bytes),
                Flush::Writer => self.stream.write_all(&bytes).map(|()| true),
            };
            bytes.clear();
            bytes.shrink_to(2 * WRITE_SIZE);
            self.lock().spare = bytes;
            match written {
                Ok(true) => {}
                Ok(false) => {
                    self.lock().writer_notified = true;
                    self.work.notify_one();
                    return;
                }
                Err(_) => self.lose(),
            }
        }
    }
}

/// Requests that wait for room in the window, oldest first.
///
/// They are served in order until the oldest has waited for half of its time. From then on there
/// are more than can be served, and the newest go first: the oldest would hardly be answered in
/// time, and in order neither would any behind it (Maurer, "Fail at Scale", 2015).
#[derive(Default)]
struct Waiters(VecDeque<Waiter>);

struct Waiter {
    since: Instant,
    deadline: Instant,
    wake: oneshot::Sender<()>,
}

impl Waiters {
    /// Wakes one that still waits. Returns whether there was one.
    fn wake_one(&mut self, now: Instant) -> bool {
        loop {
            // Removes those that have timed out.
            while self.0.pop_front_if(|oldest| oldest.wake.is_canceled()).is_some() {}
            let Some(oldest) = self.0.front() else { return false };
            let newest_first = now.nanos_since(oldest.since) > oldest.deadline.nanos_since(now);
            let next = if newest_first { self.0.pop_back() } else { self.0.pop_front() };
            if next.is_some_and(|next| next.wake.send(()).is_ok()) {
                return true;
            }
        }
    }
}

impl State {
    /// Wakes as many waiting requests as there is room for.
    fn wake_waiting(&mut self, now: Instant) {
        for _ in 0..self.connection.room() {
            if !self.waiting.wake_one(now) {
                return;
            }
        }
    }
}

impl Ticked for Shared {
    fn tick(&self, now: Instant) -> bool {
        let mut guard = self.lock();
        let State { connection, answers, .. } = &mut *guard;
        let mut late = Vec::new();
        let outcome = connection.handle_timeout(now, &mut |event| {
            if let Event::TimedOut { id } = event {
                late.extend(answers.remove(&id));
            }
        });
        guard.wake_waiting(now);
        let waits = guard.connection.waiting() > 0 || !guard.waiting.0.is_empty();
        drop(guard);
        for sender in late {
            let _ = sender.send(Err(Ended::TimedOut));
        }
        if outcome.is_err() {
            self.lose();
        }
        waits
    }
}

impl Link {
    /// Connects, sends HELLO, and waits for the welcome. Blocks: call it on a separate thread.
    pub(crate) fn connect(
        address: &str,
        access: &Access,
        hello: &Hello<'_>,
        timeout: Duration,
        timer: &Timer,
        on_old_map: OnOldMap,
    ) -> Result<Link, Error> {
        let deadline = timer.clock.after(timeout);
        let unreachable = |what: &dyn std::fmt::Display| Error::Unreachable {
            what: format!("{address}: {what}"),
        };
        let left = || Duration::from_nanos(deadline.nanos_since(timer.clock.now()));
        let stream = open(address, access, timeout, &left).map_err(|error| unreachable(&error))?;
        let mut out = Vec::new();
        let mut connection = ClientConnection::new(hello, deadline, &mut out);
        stream.write_all(&out).map_err(|error| unreachable(&error))?;
        out.clear();
        let mut buffer = ReadBuffer::new();
        let mut welcome = None;
        // The first bytes identify a server that never answers HELLO.
        let mut first = Vec::new();
        while welcome.is_none() {
            let left = left();
            let read = match left.is_zero() {
                true => Err(ErrorKind::TimedOut.into()),
                false => {
                    stream.set_read_timeout(Some(left)).and_then(|()| stream.read(&mut buffer))
                }
            };
            let bytes = match read {
                Ok(bytes) => bytes,
                // A socket returns WouldBlock when its read times out.
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
                {
                    return Err(unreachable(&silence(&first, timeout)));
                }
                Err(error) => return Err(unreachable(&error)),
            };
            if bytes.is_empty() {
                return Err(match detect_protocol(&first) {
                    Some(who) => unreachable(&Lost::Stranger(who.to_owned())),
                    None => unreachable(&"the server closed the connection during the handshake"),
                });
            }
            first.extend_from_slice(&bytes[..bytes.len().min(64)]);
            connection
                .receive(bytes, &mut |event| {
                    if let Event::Welcome(found) = event {
                        welcome = Some(Arc::new(found));
                    }
                })
                .map_err(|lost| unreachable(&lost))?;
        }
        let welcome = welcome.ok_or_else(|| unreachable(&"no HELLO reply"))?;
        stream.set_read_timeout(None).map_err(|error| unreachable(&error))?;
        let (open, closed) = oneshot::channel();
        let shared = Arc::new(Shared {
            stream,
            state: Mutex::new(State {
                connection,
                out,
                spare: Vec::new(),
                answers: BTreeMap::new(),
                waiting: Waiters::default(),
                flushing: false,
                writer_notified: false,
                lost: false,
            }),
            work: Condvar::new(),
            node: welcome.node,
            on_old_map,
            _open: open,
        });
        let weak = Arc::downgrade(&shared);
        timer.register(weak);
        let reader = Arc::clone(&shared);
        let clock = timer.clock;
        let writer = Arc::clone(&shared);
        spawn("annulus-read", move || read_loop(&reader, clock, buffer))
            .and_then(|()| spawn("annulus-write", move || write_loop(&writer)))
            .map_err(|error| {
                shared.lose();
                unreachable(&error)
            })?;
        let process = Process::current();
        Ok(Link { shared, timer: timer.clone(), process, closed: Some(closed), welcome })
    }

    /// Sends a request. The outcome comes through the receiver. `known`: see
    /// [`ClientConnection::send`].
    ///
    /// # Errors
    /// [`Unsent`]: nothing was sent.
    pub(crate) fn send(
        &self,
        deadline: Instant,
        known: u16,
        request: &Outgoing<'_>,
        flush: Flush,
    ) -> Result<oneshot::Receiver<Outcome>, Unsent> {
        let now = self.timer.clock.now();
        let mut guard = self.shared.lock();
        let state = &mut *guard;
        if state.lost {
            return Err(Unsent::Closing);
        }
        let first = state.answers.is_empty();
        let id = state.connection.send(now, deadline, known, request, &mut state.out)?;
        let (sender, receiver) = oneshot::channel();
        state.answers.insert(id, sender);
        // Long output could block the caller, beyond its deadline if the server does not read.
        let is_short = state.out.len() + state.connection.queued_bytes() <= CALLER_SIZE_MAX;
        let flush_here = !state.flushing && flush == Flush::Caller && is_short;
        if !state.flushing {
            state.flushing = true;
            if !flush_here {
                state.writer_notified = true;
                self.shared.work.notify_one();
            }
        }
        drop(guard);
        if first {
            self.timer.wake();
        }
        if flush_here {
            self.shared.flush(Flush::Caller);
        }
        Ok(receiver)
    }

    /// Completes when there may be room in the window for a request with this deadline.
    pub(crate) fn wait_for_room(&self, deadline: Instant) -> oneshot::Receiver<()> {
        let since = self.timer.clock.now();
        let (sender, receiver) = oneshot::channel();
        let mut state = self.shared.lock();
        if state.connection.room() > 0 && state.answers.is_empty() {
            // No reply is outstanding that would wake it.
            let _ = sender.send(());
        } else {
            state.waiting.0.push_back(Waiter { since, deadline, wake: sender });
        }
        receiver
    }

    /// Ends the connection: requests in flight on it end as lost.
    pub(crate) fn end(&self) {
        self.shared.lose();
    }

    /// Drops the link. The receiver completes when its threads have released the socket.
    pub(crate) fn close(mut self) -> Option<oneshot::Receiver<()>> {
        self.closed.take()
    }

    /// Whether requests can still be sent.
    pub(crate) fn is_usable(&self) -> bool {
        let state = self.shared.lock();
        !state.lost && !state.connection.is_closing()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // A shutdown in a child process would end the parent's connection.
        if self.process.is_current() {
            self.shared.lose();
        }
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// Why a server that accepted the connection has not answered the HELLO.
fn silence(first: &[u8], timeout: Duration) -> String {
    match detect_protocol(first) {
        Some(who) => Lost::Stranger(who.to_owned()).to_string(),
        None => format!(
            "timed out: connected, but received no response in {timeout:?}. The node is stopped or overloaded, \
             or this is not its client port (`--listen`) but, for example, its peer port (`--peer-listen`)"
        ),
    }
}

/// Connects, by TLS if the client uses it. `left` returns the time that is left for its handshake.
fn open(
    address: &str,
    access: &Access,
    timeout: Duration,
    left: &dyn Fn() -> Duration,
) -> std::io::Result<Stream> {
    let socket = connect_socket(address, timeout)?;
    let host = address::split(address).map_or(address, |(host, _)| host);
    let tls = access.tls.as_ref();
    if access.login.is_some() && tls.is_none() && !socket.peer_addr()?.ip().is_loopback() {
        let what = "a login requires TLS (`--tls-ca`), except on localhost";
        return Err(std::io::Error::other(what));
    }
    let session = tls.map(|tls| tls.handshake(&socket, host, left)).transpose()?;
    Stream::new(socket, session)
}

fn connect_socket(address: &str, timeout: Duration) -> std::io::Result<TcpStream> {
    let mut last = None;
    let address = address::of_server(address).map_err(std::io::Error::other)?;
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(socket) => {
                socket.set_nodelay(true)?;
                socket.set_write_timeout(Some(Duration::from_secs(10)))?;
                return Ok(socket);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| std::io::Error::other("the host name does not resolve")))
}

fn read_loop(shared: &Shared, clock: Clock, mut buffer: ReadBuffer) {
    let mut done = Vec::new();
    while let Ok(bytes @ [_, ..]) = shared.stream.read(&mut buffer) {
        let mut guard = shared.lock();
        let State { connection, answers, .. } = &mut *guard;
        let mut old_map = None;
        let outcome = connection.receive(bytes, &mut |event| match event {
            Event::Reply(reply) => {
                if let Some(sender) = answers.remove(&reply.id) {
                    let answer = Answer { status: reply.status, body: reply.body.to_vec() };
                    done.push((sender, answer));
                }
            }
            Event::OldMap { known } => old_map = Some(known),
            Event::Welcome(_) | Event::TimedOut { .. } | Event::Goodbye { .. } => {}
        });
        if !guard.waiting.0.is_empty() {
            guard.wake_waiting(clock.now());
        }
        let finished = guard.lost || (guard.connection.is_closing() && guard.answers.is_empty());
        drop(guard);
        // Outside the lock, because a woken task may send its next request at once.
        for (sender, answer) in done.drain(..) {
            let _ = sender.send(Ok(answer));
        }
        if let Some(known) = old_map {
            (shared.on_old_map)(shared.node, known);
        }
        if outcome.is_err() || finished {
            break;
        }
    }
    shared.lose();
}

fn write_loop(shared: &Shared) {
    loop {
        let mut state = shared.lock();
        while !state.writer_notified && !state.lost {
            state = shared.work.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if state.lost {
            return;
        }
        state.writer_notified = false;
        drop(state);
        if shared.stream.write_unsent().is_err() {
            shared.lose();
        }
        shared.flush(Flush::Writer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// A request that waits from `since` on and has 100 ms.
    fn wait(waiters: &mut Waiters, since: u64) -> oneshot::Receiver<()> {
        let (wake, woken) = oneshot::channel();
        let deadline = Instant((since + 100) * MS);
        waiters.0.push_back(Waiter { since: Instant(since * MS), deadline, wake });
        woken
    }

    fn is_woken(woken: &mut oneshot::Receiver<()>) -> bool {
        matches!(woken.try_recv(), Ok(Some(())))
    }

    #[test]
    fn queue_is_fifo_until_the_oldest_has_used_half_its_timeout() {
        let mut waiters = Waiters::default();
        let mut all: Vec<_> = (0..5).map(|at| wait(&mut waiters, at)).collect();
        assert!(waiters.wake_one(Instant(40 * MS)) && is_woken(&mut all[0]));
        assert!(waiters.wake_one(Instant(60 * MS)) && is_woken(&mut all[4]), "the newest");
        assert!(waiters.wake_one(Instant(60 * MS)) && is_woken(&mut all[3]));
        // The two that are left time out, and a new one arrives.
        all.clear();
        let mut last = wait(&mut waiters, 110);
        assert!(waiters.wake_one(Instant(110 * MS)) && is_woken(&mut last));
        assert!(!waiters.wake_one(Instant(111 * MS)));
    }
}
