//! One open connection of the client: a socket, and the [`ClientConnection`] that callers, the I/O
//! thread and the timer share.
//!
//! Invariant: every request that was sent ends: with its reply, at its deadline, or with the loss
//! of the connection. One thread at a time writes to the socket (`State::writer`), in the order in
//! which the frames were made. Dropping the link closes the socket. An idle link costs no periodic
//! work and holds only small buffers.
//!
//! Requests that do not fit into the server's window wait here ([`Waiters`]): an overloaded server
//! closes its windows, so the queue is on the client.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use annulus_model::{Instant, OriginId};
use annulus_wire::hello::Replica;
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::features::LateFeatures;
use super::fork::Process;
use super::handshake::Opened;
use super::reactor::{Next, Readiness, Registration, Served};
use super::slots::Pooled;
use super::stream::{Input, Output, ReadBuffer, Stream};
use super::threads::{contain_panic, lock};
use super::timer::{Clock, Ticked, Timer};
use crate::client_connection::{ClientConnection, Event, Unsent};
pub(crate) use crate::hedging::Answer;
use crate::hedging::{Connection, Route};
use crate::shares::Share;

/// Frames gathered for one write to the socket, in bytes.
const WRITE_SIZE: usize = 128 << 10;
/// Most output that a calling thread begins to write itself, in bytes.
const CALLER_SIZE_MAX: usize = 64 << 10;
/// Most writes of a calling thread, which also writes what other threads add meanwhile.
const CALLER_WRITES_MAX: usize = 4;
/// Capacity that each buffer of an idle link keeps, in bytes.
const IDLE_BUFFER_SIZE: usize = 4 << 10;
/// A socket that accepts nothing for this long, in nanoseconds, has failed.
const STALL_NANOS_MAX: u64 = 10_000_000_000;
/// Least time between two requests for a feature that a connection lacks, in nanoseconds.
const NEGOTIATION_NANOS: u64 = 1_000_000_000;
/// The value of `Shared::full_since` while the socket accepts bytes.
const NOT_FULL: u64 = u64::MAX;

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
    /// The calling thread: saves a thread switch.
    Caller,
    /// The I/O thread: combines the requests of many callers in one write.
    Writer,
}

/// Called when the node has a newer partition map than the one with this hint.
pub(crate) type OnOldMap = Box<dyn Fn(OriginId, u16) + Send + Sync>;

/// Called when the node closes the connection because its login is no longer valid.
pub(crate) type OnDenied = Box<dyn Fn() + Send + Sync>;

pub(crate) struct Link {
    shared: Arc<Shared>,
    timer: Timer,
    process: Process,
    /// Completes when the socket is closed.
    closed: Option<oneshot::Receiver<()>>,
    /// Features that both ends support.
    pub(crate) features: u64,
    /// See [`Opened::login_number`].
    pub(super) login_number: u64,
}

struct Shared {
    stream: Stream,
    state: Mutex<State>,
    /// Locked before `state`.
    output: Mutex<Output>,
    /// Neither lost nor closing. Written under the lock of `state`.
    is_usable: AtomicBool,
    late_features: LateFeatures,
    /// Since when the socket has accepted nothing.
    full_since: AtomicU64,
    registration: Box<dyn Registration>,
    clock: Clock,
    /// The node at the other end.
    node: OriginId,
    on_old_map: OnOldMap,
    on_denied: OnDenied,
    /// Dropped after `stream`, which completes [`Link::closed`].
    _open: oneshot::Sender<()>,
}

struct State {
    connection: ClientConnection,
    out: Vec<u8>,
    answers: BTreeMap<u32, oneshot::Sender<Outcome>>,
    /// Replies on their way to their callers. Empty between reads, and kept for its memory.
    arrived: Vec<(oneshot::Sender<Outcome>, Answer)>,
    waiting: BTreeMap<Share, Waiters>,
    /// Reads from the socket that returned bytes.
    read_count: u64,
    /// When the last of them happened, or the connection was lost.
    received_at: Instant,
    /// When a request last found no other one outstanding.
    busy_since: Instant,
    next_negotiation: Instant,
    /// The thread that writes to the socket, and continues until `out` is empty.
    writer: Option<Flush>,
    /// The timer has this link on its list.
    is_ticked: bool,
    lost: bool,
}

/// What is left after one write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flushed {
    All,
    Part,
    SocketFull,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Writes once. The calling thread is `State::writer`, until this returns [`Flushed::All`].
    fn flush(&self) -> io::Result<Flushed> {
        let mut output = lock(&self.output);
        if !self.refill(&mut output)? {
            return Ok(Flushed::All);
        }
        if !self.stream.write(&mut output)? {
            self.full_since.fetch_min(self.clock.now().0, Ordering::Relaxed);
            return Ok(Flushed::SocketFull);
        }
        self.full_since.store(NOT_FULL, Ordering::Relaxed);
        Ok(if self.refill(&mut output)? { Flushed::Part } else { Flushed::All })
    }

    /// Returns whether there is something to write. If not, gives up the role of the writer.
    fn refill(&self, output: &mut Output) -> io::Result<bool> {
        if !output.is_empty() {
            return Ok(true);
        }
        output.shrink_to(2 * WRITE_SIZE);
        let mut guard = self.lock();
        let state = &mut *guard;
        debug_assert!(state.writer.is_some());
        state.connection.fill_output(&mut state.out, WRITE_SIZE);
        if state.out.is_empty() || state.lost {
            state.writer = None;
            return Ok(false);
        }
        output.take_from(&mut state.out);
        drop(guard);
        self.stream.encode(output).map(|()| true)
    }

    /// Writes on a calling thread, and leaves to the I/O thread what would delay the caller.
    fn flush_inline(&self) {
        for _ in 0..CALLER_WRITES_MAX {
            match self.flush() {
                Ok(Flushed::All) => return,
                Ok(Flushed::Part) => {}
                Ok(Flushed::SocketFull) => break,
                Err(_) => return self.lose(),
            }
        }
        self.lock().writer = Some(Flush::Writer);
        self.registration.notify();
    }

    /// Delivers the replies in these bytes. Returns whether the connection continues.
    fn receive(&self, bytes: &[u8]) -> bool {
        let mut guard = self.lock();
        let now = self.clock.now();
        guard.read_count += 1;
        guard.received_at = now;
        let mut arrived = std::mem::take(&mut guard.arrived);
        let State { connection, answers, .. } = &mut *guard;
        let (mut old_map, mut is_denied) = (None, false);
        let outcome = connection.receive(bytes, &mut |event| match event {
            Event::Reply(reply) => {
                if let Some(sender) = answers.remove(&reply.id) {
                    let answer = Answer { status: reply.status, body: reply.body.to_vec() };
                    arrived.push((sender, answer));
                }
            }
            Event::OldMap { known } => old_map = Some(known),
            Event::Goodbye { status, .. } => {
                is_denied = status == Status::DENIED;
                self.is_usable.store(false, Ordering::Relaxed);
            }
            Event::Welcome(_) | Event::TimedOut { .. } => {}
        });
        guard.connection.note_arrival(|| now);
        self.late_features.add(guard.connection.features());
        if !guard.waiting.is_empty() {
            guard.wake_waiting(now);
        }
        let is_drained = guard.connection.is_closing() && guard.answers.is_empty();
        drop(guard);
        if is_denied {
            (self.on_denied)();
        }
        // Outside the lock, because a woken task may send its next request at once.
        for (sender, answer) in arrived.drain(..) {
            let _ = sender.send(Ok(answer));
        }
        self.lock().arrived = arrived;
        if let Some(known) = old_map {
            (self.on_old_map)(self.node, known);
        }
        outcome.is_ok() && !is_drained
    }
}

impl Served for Shared {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    fn serve(&self, readiness: &mut Readiness, buffer: &mut ReadBuffer) -> Next {
        if readiness.is_readable {
            readiness.is_readable = match self.stream.read(buffer) {
                // After a short read, new bytes cause a new event: that saves a read that would block.
                Ok(Input::Bytes { plain, is_all }) if self.receive(plain) => {
                    !is_all || readiness.is_ending
                }
                Ok(Input::WouldBlock) => false,
                Ok(Input::Bytes { .. } | Input::Closed) | Err(_) => return Next::Never,
            };
        }
        let state = self.lock();
        if state.lost {
            return Next::Never;
        }
        let must_write = state.writer == Some(Flush::Writer);
        drop(state);
        if must_write && readiness.is_writable {
            match self.flush() {
                Ok(Flushed::All) => {}
                Ok(Flushed::Part) => return Next::AtOnce,
                Ok(Flushed::SocketFull) => readiness.is_writable = false,
                Err(_) => return Next::Never,
            }
        }
        if readiness.is_readable { Next::AtOnce } else { Next::AfterEvent }
    }

    /// Every request in flight ends as lost.
    fn lose(&self) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.lost, true) {
            return;
        }
        self.is_usable.store(false, Ordering::Relaxed);
        state.received_at = self.clock.now();
        let answers = std::mem::take(&mut state.answers);
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        self.stream.close();
        self.registration.notify();
        drop(waiting);
        for sender in answers.into_values() {
            contain_panic(|| sender.send(Err(Ended::Lost)));
        }
    }
}

/// Requests that wait for room in the window, oldest first.
///
/// They are served in order until the oldest has used seven eighths of its time. From then on there
/// are more than can be served, and the newest go first: the oldest would hardly be answered in
/// time, and in order neither would any behind it (Maurer, "Fail at Scale", 2015). An earlier change
/// would starve callers that would all succeed in order.
#[derive(Default)]
struct Waiters(VecDeque<Waiter>);

struct Waiter {
    since: Instant,
    deadline: Instant,
    wake: oneshot::Sender<()>,
}

impl Waiters {
    fn push(&mut self, waiter: Waiter) {
        // Any number can be cancelled behind one that still waits.
        if self.0.len() == self.0.capacity() {
            self.0.retain(|it| !it.wake.is_canceled());
            self.0.reserve(self.0.len());
        }
        self.0.push_back(waiter);
    }

    /// Wakes at most `count`, and returns how many it has woken.
    fn wake(&mut self, count: usize, now: Instant) -> usize {
        self.prune();
        (0..count).take_while(|_| self.wake_one(now)).count()
    }

    /// Removes the oldest ones if they have timed out.
    fn prune(&mut self) {
        while self.0.pop_front_if(|oldest| oldest.wake.is_canceled()).is_some() {}
    }

    /// Wakes one that still waits. Returns whether there was one.
    fn wake_one(&mut self, now: Instant) -> bool {
        loop {
            self.prune();
            let Some(oldest) = self.0.front() else { return false };
            let newest_first = now.nanos_since(oldest.since) / 7 > oldest.deadline.nanos_since(now);
            let next = if newest_first { self.0.pop_back() } else { self.0.pop_front() };
            if next.is_some_and(|next| next.wake.send(()).is_ok()) {
                return true;
            }
        }
    }
}

impl State {
    fn silent_since(&self) -> Option<Instant> {
        self.connection.awaits_prompt_reply().then(|| self.received_at.max(self.busy_since))
    }

    /// Wakes as many waiting requests as there is room for.
    fn wake_waiting(&mut self, now: Instant) {
        let mut room = self.connection.room();
        for (share, waiters) in &mut self.waiting {
            let count = waiters.wake(self.connection.reserve(*share), now);
            room = room.saturating_sub(if share.is_feed() { 0 } else { count });
        }
        self.waiting.retain(|share, waiters| {
            room -= waiters.wake(if share.is_feed() { 0 } else { room }, now);
            !waiters.0.is_empty()
        });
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
        let has_work =
            !guard.answers.is_empty() || !guard.waiting.is_empty() || guard.writer.is_some();
        let is_ticked = has_work && !guard.lost;
        guard.is_ticked = is_ticked;
        if !is_ticked {
            guard.out.shrink_to(IDLE_BUFFER_SIZE);
            guard.arrived.shrink_to(1);
        }
        drop(guard);
        if !is_ticked {
            lock(&self.output).shrink_to(IDLE_BUFFER_SIZE);
        }
        for sender in late {
            contain_panic(|| sender.send(Err(Ended::TimedOut)));
        }
        let full_since = self.full_since.load(Ordering::Relaxed);
        if outcome.is_err() || now.0.saturating_sub(full_since) >= STALL_NANOS_MAX {
            self.lose();
        }
        is_ticked
    }
}

impl Link {
    /// Hands a new connection to the I/O thread.
    pub(super) fn new(
        opened: Opened,
        registration: Box<dyn Registration>,
        timer: &Timer,
        on_old_map: OnOldMap,
        on_denied: OnDenied,
    ) -> Link {
        let Opened { stream, mut connection, welcome, login_number, .. } = opened;
        connection.note_arrival(|| timer.clock.now());
        let (open, closed) = oneshot::channel();
        let shared = Arc::new(Shared {
            stream,
            is_usable: AtomicBool::new(!connection.is_closing()),
            late_features: LateFeatures::of(connection.features()),
            state: Mutex::new(State {
                connection,
                out: Vec::new(),
                answers: BTreeMap::new(),
                arrived: Vec::new(),
                waiting: BTreeMap::new(),
                read_count: 0,
                received_at: timer.clock.now(),
                busy_since: Instant(0),
                next_negotiation: Instant(0),
                writer: None,
                is_ticked: false,
                lost: false,
            }),
            output: Mutex::default(),
            full_since: AtomicU64::new(NOT_FULL),
            registration,
            clock: timer.clock,
            node: welcome.node,
            on_old_map,
            on_denied,
            _open: open,
        });
        shared.registration.add(Arc::<Shared>::clone(&shared));
        let (process, features) = (Process::current(), welcome.features);
        Link { shared, timer: timer.clone(), process, closed: Some(closed), features, login_number }
    }

    /// The node at the other end.
    pub(crate) fn node(&self) -> OriginId {
        self.shared.node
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
        self.send_with_id(deadline, known, 0, request, flush).map(|(_, receiver)| receiver)
    }

    /// As [`Link::send`], and also returns the request's ID. `flags`: see [`ClientConnection::send_with_flags`].
    pub(crate) fn send_with_id(
        &self,
        deadline: Instant,
        known: u16,
        flags: u8,
        request: &Outgoing<'_>,
        flush: Flush,
    ) -> Result<(u32, oneshot::Receiver<Outcome>), Unsent> {
        let now = self.timer.clock.now();
        let mut guard = self.shared.lock();
        let state = &mut *guard;
        if state.lost {
            return Err(Unsent::Closing);
        }
        if !state.connection.awaits_prompt_reply() {
            state.busy_since = now;
        }
        let id = state.connection.send_with_flags(
            now,
            deadline,
            known,
            flags,
            request,
            &mut state.out,
        )?;
        let (sender, receiver) = oneshot::channel();
        state.answers.insert(id, sender);
        // Encrypting and copying long output would delay the caller.
        let is_short = state.out.len() + state.connection.queued_bytes() <= CALLER_SIZE_MAX;
        let new_writer =
            state.writer.is_none().then_some(if is_short { flush } else { Flush::Writer });
        state.writer = state.writer.or(new_writer);
        self.keep_ticking(guard);
        match new_writer {
            Some(Flush::Caller) => self.shared.flush_inline(),
            Some(Flush::Writer) => self.shared.registration.notify(),
            None => {}
        }
        Ok((id, receiver))
    }

    pub(super) fn is_hedging(&self) -> bool {
        self.shared.late_features.is_hedging()
    }

    pub(super) fn is_coordinating(&self) -> bool {
        self.shared.late_features.is_coordinating()
    }

    pub(super) fn lacks_any_of(&self, features: &LateFeatures) -> bool {
        self.shared.late_features.lacks_any_of(features)
    }

    /// Whether to request a missing feature again. If so, the request counts as sent.
    pub(super) fn begin_negotiation(&self, now: Instant) -> bool {
        let mut state = self.shared.lock();
        let is_due = state.next_negotiation <= now && state.connection.room() > 0;
        if is_due {
            state.next_negotiation = now.after_nanos(NEGOTIATION_NANOS);
        }
        is_due
    }

    pub(super) fn route_to(&self, replica: Replica, request: &Outgoing<'_>) -> Route {
        let state = self.shared.lock();
        Route {
            replica,
            is_avoided: false,
            has_feature: self.is_hedging(),
            has_room: state.connection.room() > 0
                || state.connection.reserve(Share::of(request)) > 0,
            received_at: state.received_at,
            silent_since: state.silent_since(),
        }
    }

    /// Completes when there may be room in the window for a request with this deadline.
    pub(crate) fn wait_for_room(
        &self,
        request: &Outgoing<'_>,
        deadline: Instant,
    ) -> oneshot::Receiver<()> {
        let since = self.timer.clock.now();
        let (sender, receiver) = oneshot::channel();
        let mut state = self.shared.lock();
        if state.lost || state.connection.is_idle() {
            // No reply is outstanding that would wake it.
            let _ = sender.send(());
        } else {
            let share = state.connection.share_of(request);
            state.waiting.entry(share).or_default().push(Waiter { since, deadline, wake: sender });
            self.keep_ticking(state);
        }
        receiver
    }

    /// Changes whenever the node has sent something.
    pub(super) fn read_count(&self) -> u64 {
        self.shared.lock().read_count
    }

    /// When the node last sent something.
    pub(super) fn received_at(&self) -> Instant {
        self.shared.lock().received_at
    }

    /// Releases the lock, and makes sure that the timer checks the link's deadlines.
    fn keep_ticking(&self, mut state: MutexGuard<'_, State>) {
        let was_ticked = std::mem::replace(&mut state.is_ticked, true);
        drop(state);
        if !was_ticked {
            self.timer.tick_until_idle(Arc::<Shared>::downgrade(&self.shared));
        }
    }

    /// Ends the connection: requests in flight on it end as lost.
    pub(crate) fn end(&self) {
        self.shared.lose();
    }

    /// Drops the link. The receiver completes when the I/O thread has released the socket.
    pub(crate) fn close(mut self) -> Option<oneshot::Receiver<()>> {
        self.closed.take()
    }
}

impl Pooled for Arc<Link> {
    fn is_usable(&self) -> bool {
        self.shared.is_usable.load(Ordering::Relaxed)
    }

    fn is_busy(&self) -> bool {
        !self.shared.lock().answers.is_empty()
    }
}

/// Weak, because a stranded request must not keep its connection open.
impl Connection for Weak<Link> {
    fn silent_since(&self) -> Option<Instant> {
        self.upgrade()?.shared.lock().silent_since()
    }

    fn ended_at(&self, request_id: u32, now: Instant) -> Option<Instant> {
        let Some(link) = self.upgrade() else { return Some(now) };
        let state = link.shared.lock();
        (state.lost || !state.connection.is_outstanding(request_id)).then_some(state.received_at)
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

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// A request that waits from `since` on and has 100 ms.
    fn wait(waiters: &mut Waiters, since: u64) -> oneshot::Receiver<()> {
        let (wake, woken) = oneshot::channel();
        let deadline = Instant((since + 100) * MS);
        waiters.push(Waiter { since: Instant(since * MS), deadline, wake });
        woken
    }

    fn is_woken(woken: &mut oneshot::Receiver<()>) -> bool {
        matches!(woken.try_recv(), Ok(Some(())))
    }

    #[test]
    fn cancelled_requests_do_not_accumulate() {
        let mut waiters = Waiters::default();
        let _oldest = wait(&mut waiters, 0);
        (0..1000).for_each(|_| drop(wait(&mut waiters, 1)));
        assert!(waiters.0.len() < 10);
    }

    #[test]
    fn queue_is_fifo_until_the_oldest_has_little_time_left() {
        let mut waiters = Waiters::default();
        let mut all: Vec<_> = (0..5).map(|at| wait(&mut waiters, at)).collect();
        assert!(waiters.wake_one(Instant(85 * MS)) && is_woken(&mut all[0]));
        assert!(waiters.wake_one(Instant(90 * MS)) && is_woken(&mut all[4]), "the newest");
        assert!(waiters.wake_one(Instant(90 * MS)) && is_woken(&mut all[3]));
        // The two that are left time out, and a new one arrives.
        all.clear();
        let mut last = wait(&mut waiters, 110);
        assert!(waiters.wake_one(Instant(110 * MS)) && is_woken(&mut last));
        assert!(!waiters.wake_one(Instant(111 * MS)));
    }
}
