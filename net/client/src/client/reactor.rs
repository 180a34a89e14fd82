//! The client's I/O thread: reads the replies of all open connections, and writes the requests that
//! callers leave to it.
//!
//! Invariants: the thread never blocks on a socket. A connection gets one read and one write per
//! loop iteration, so a busy one does not starve the others. The work of an iteration depends on the
//! connections that are ready, not on those that are open.

use std::io;
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ahash::AHashMap;

use super::poller::{Mailbox, Poller};
use super::stream::ReadBuffer;
use super::threads;

/// A connection, as the I/O thread sees it.
pub(super) trait Served: Send + Sync {
    fn socket(&self) -> &TcpStream;

    /// Reads and writes at most once each, and clears the readiness that it has used up.
    fn serve(&self, readiness: &mut Readiness, buffer: &mut ReadBuffer) -> Next;

    /// Ends the connection and its requests.
    fn lose(&self);
}

/// The means by which one connection reaches what serves it.
pub(super) trait Registration: Send + Sync + RefUnwindSafe + UnwindSafe {
    /// Hands the connection over, until it returns [`Next::Never`].
    fn add(&self, connection: Arc<dyn Served>);

    /// Has the connection served soon.
    fn notify(&self);
}

/// Serves connections in place of the I/O thread.
pub(super) trait Executor: Send + Sync + RefUnwindSafe + UnwindSafe {
    /// `None` if it cannot serve a connection.
    fn registration(&self) -> Option<Box<dyn Registration>>;
}

/// What a socket can do without blocking, as far as is known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Readiness {
    pub(super) is_readable: bool,
    pub(super) is_writable: bool,
    /// The end of the stream, or an error, follows the unread bytes. No further event reports it.
    pub(super) is_ending: bool,
}

/// When to serve a connection again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    AfterEvent,
    AtOnce,
    Never,
}

/// Handle of the I/O thread. Dropping it ends the thread and its connections.
pub(super) struct Reactor {
    mailbox: Arc<Mailbox<Message>>,
    next_id: AtomicUsize,
}

struct OnThread {
    mailbox: Arc<Mailbox<Message>>,
    id: usize,
}

enum Message {
    Add(usize, Arc<dyn Served>),
    Serve(usize),
}

struct Entry {
    connection: Arc<dyn Served>,
    readiness: Readiness,
}

impl Reactor {
    pub(super) fn start() -> io::Result<Reactor> {
        let poller = Poller::new()?;
        let mailbox = Arc::clone(poller.mailbox());
        let reactor = Reactor { mailbox, next_id: AtomicUsize::new(0) };
        threads::start("annulus-io", move || run(poller))?;
        Ok(reactor)
    }

    pub(super) fn registration(&self) -> Box<dyn Registration> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        Box::new(OnThread { mailbox: Arc::clone(&self.mailbox), id })
    }
}

impl Drop for Reactor {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}

impl Registration for OnThread {
    fn add(&self, connection: Arc<dyn Served>) {
        if !self.mailbox.post(Message::Add(self.id, Arc::clone(&connection))) {
            connection.lose();
        }
    }

    fn notify(&self) {
        // A thread that has ended has also ended its connections.
        self.mailbox.post(Message::Serve(self.id));
    }
}

fn run(mut poller: Poller<Message>) {
    let mut entries: AHashMap<usize, Entry> = AHashMap::new();
    let (mut messages, mut ready) = (Vec::new(), Vec::new());
    let mut buffer = ReadBuffer::new();
    let mut is_open = true;
    while is_open {
        is_open = poller.wait((!ready.is_empty()).then_some(Duration::ZERO), &mut messages);
        for message in messages.drain(..) {
            match message {
                Message::Add(id, connection) => match poller.add(connection.socket(), id) {
                    Ok(()) => {
                        entries.insert(id, Entry { connection, readiness: Readiness::default() });
                    }
                    Err(_) => connection.lose(),
                },
                Message::Serve(id) => ready.push(id),
            }
        }
        for (id, event) in poller.events() {
            let Some(Entry { readiness, .. }) = entries.get_mut(&id) else { continue };
            readiness.is_ending |= event.is_read_closed() || event.is_error();
            readiness.is_readable |= event.is_readable() || readiness.is_ending;
            readiness.is_writable |= event.is_writable();
            ready.push(id);
        }
        ready.sort_unstable();
        ready.dedup();
        ready.retain(|id| {
            let Some(Entry { connection, readiness }) = entries.get_mut(id) else { return false };
            // Serving runs the application's wakers. A panic in one ends only this connection.
            let served =
                catch_unwind(AssertUnwindSafe(|| connection.serve(readiness, &mut buffer)));
            let next = served.unwrap_or(Next::Never);
            if next == Next::Never {
                poller.remove(connection.socket());
                let _ = catch_unwind(AssertUnwindSafe(|| connection.lose()));
                entries.remove(id);
            }
            next == Next::AtOnce
        });
    }
    entries.values().for_each(|entry| entry.connection.lose());
}
