//! What the client's I/O thread and its dialer thread wait on: sockets, and messages from other
//! threads.
//!
//! Invariant: a message wakes the thread only if it sleeps, so a burst of messages costs one system
//! call. Readiness is edge-triggered.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};

use super::threads::lock;

const MAILBOX: Token = Token(usize::MAX);
const EVENTS_MAX: usize = 256;

/// The end of the thread that waits. Dropping it closes the mailbox.
pub(super) struct Poller<T> {
    poll: Poll,
    events: Events,
    mailbox: Arc<Mailbox<T>>,
}

/// The end of the other threads.
pub(super) struct Mailbox<T> {
    queue: Mutex<Queue<T>>,
    waker: Waker,
}

struct Queue<T> {
    messages: Vec<T>,
    is_sleeping: bool,
    is_closed: bool,
}

impl<T> Mailbox<T> {
    /// Returns false, and drops the message, if the mailbox is closed.
    pub(super) fn post(&self, message: T) -> bool {
        let mut queue = lock(&self.queue);
        if queue.is_closed {
            return false;
        }
        queue.messages.push(message);
        let is_sleeping = std::mem::take(&mut queue.is_sleeping);
        drop(queue);
        if is_sleeping {
            self.wake();
        }
        true
    }

    /// Ends the thread. It still receives the messages that were posted before.
    pub(super) fn close(&self) {
        if !std::mem::replace(&mut lock(&self.queue).is_closed, true) {
            self.wake();
        }
    }

    fn wake(&self) {
        // Writing to an open event descriptor does not fail.
        let _ = self.waker.wake();
    }
}

impl<T> Poller<T> {
    pub(super) fn new() -> io::Result<Poller<T>> {
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), MAILBOX)?;
        let queue = Queue { messages: Vec::new(), is_sleeping: false, is_closed: false };
        let mailbox = Arc::new(Mailbox { queue: Mutex::new(queue), waker });
        Ok(Poller { poll, events: Events::with_capacity(EVENTS_MAX), mailbox })
    }

    pub(super) fn mailbox(&self) -> &Arc<Mailbox<T>> {
        &self.mailbox
    }

    /// The first event reports the readiness that the socket already has.
    pub(super) fn add(&self, socket: &TcpStream, id: usize) -> io::Result<()> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut SourceFd(&socket.as_raw_fd()), Token(id), interest)
    }

    /// Closing a socket is not enough: it stays registered while a forked process has a copy.
    pub(super) fn remove(&self, socket: &TcpStream) {
        // Fails only if it was never added.
        let _ = self.poll.registry().deregister(&mut SourceFd(&socket.as_raw_fd()));
    }

    /// Waits for an event, a message or the timeout, and appends the messages. Returns false when
    /// the thread must end; no message arrives after that.
    pub(super) fn wait(&mut self, timeout: Option<Duration>, messages: &mut Vec<T>) -> bool {
        let mut queue = lock(&self.mailbox.queue);
        let has_work = queue.is_closed || !queue.messages.is_empty();
        let timeout = if has_work { Some(Duration::ZERO) } else { timeout };
        queue.is_sleeping = timeout != Some(Duration::ZERO);
        drop(queue);
        let polled = self.poll.poll(&mut self.events, timeout);
        let mut queue = lock(&self.mailbox.queue);
        queue.is_sleeping = false;
        queue.is_closed |= polled.is_err_and(|error| error.kind() != ErrorKind::Interrupted);
        messages.append(&mut queue.messages);
        !queue.is_closed
    }

    /// The events of the last wait, each with the ID of its socket.
    pub(super) fn events(&self) -> impl Iterator<Item = (usize, &mio::event::Event)> {
        let of_sockets = self.events.iter().filter(|event| event.token() != MAILBOX);
        of_sockets.map(|event| (event.token().0, event))
    }
}

impl<T> Drop for Poller<T> {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}
