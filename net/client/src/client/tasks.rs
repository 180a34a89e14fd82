//! Serves each connection in a task of the application's Tokio runtime, in place of the I/O thread.
//!
//! Invariants: as on that thread, a connection gets one read and one write at a time. It ends with its task. After the
//! runtime has dropped a task, it gets no further connection. A forked process never polls or frees the tasks that it has inherited.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use super::fork::Process;
use super::reactor::{Executor, Next, Readiness, Registration, Served};
use super::stream::ReadBuffer;
use super::threads::{contain_panic, lock};

thread_local! {
    /// Shared by the connections that a thread of the runtime serves.
    static BUFFER: Cell<Option<ReadBuffer>> = const { Cell::new(None) };
}

/// A runtime that serves connections.
pub(super) struct Tasks(Arc<Runtime>);

struct Runtime {
    handle: AssertUnwindSafe<Handle>,
    process: Process,
    /// It has shut down, or has no I/O driver.
    is_unusable: AtomicBool,
}

struct OnRuntime {
    runtime: Arc<Runtime>,
    signal: Arc<Signal>,
}

/// Wakes the task of a connection.
#[derive(Default)]
struct Signal {
    waker: Mutex<Option<Waker>>,
    is_set: AtomicBool,
}

/// Dropping it ends the connection.
struct Task {
    connection: Arc<dyn Served>,
    /// Set when the task first runs.
    socket: Option<AsyncFd<Socket>>,
    runtime: Arc<Runtime>,
    signal: Arc<Signal>,
    readiness: Readiness,
    has_ended: bool,
}

/// Keeps a socket open while the runtime watches it.
struct Socket(Arc<dyn Served>);

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.0.socket().as_raw_fd()
    }
}

impl Tasks {
    pub(super) fn new(handle: Handle) -> Tasks {
        Tasks(Arc::new(Runtime {
            handle: AssertUnwindSafe(handle),
            process: Process::current(),
            is_unusable: AtomicBool::new(false),
        }))
    }
}

impl Executor for Tasks {
    fn registration(&self) -> Option<Box<dyn Registration>> {
        if self.0.is_unusable.load(Ordering::Relaxed) {
            return None;
        }
        Some(Box::new(OnRuntime { runtime: Arc::clone(&self.0), signal: Arc::default() }))
    }
}

impl Registration for OnRuntime {
    fn add(&self, connection: Arc<dyn Served>) {
        let (runtime, signal) = (Arc::clone(&self.runtime), Arc::clone(&self.signal));
        let mut task = Task {
            connection,
            socket: None,
            runtime,
            signal,
            readiness: Readiness::default(),
            has_ended: false,
        };
        self.runtime.handle.spawn(std::future::poll_fn(move |context| task.poll(context)));
    }

    fn notify(&self) {
        self.signal.is_set.store(true, Ordering::Relaxed);
        let waker = lock(&self.signal.waker).take();
        waker.into_iter().for_each(Waker::wake);
    }
}

impl Task {
    /// Is ready when the connection has ended. An error means that the runtime cannot serve it.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.runtime.process.is_current() {
            return Poll::Pending;
        }
        // A runtime with several threads runs a task right after the one that has woken it. Yielding lets the other
        // callers add their requests to the same write.
        if self.signal.is_set.swap(false, Ordering::Relaxed) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        lock(&self.signal.waker)
            .get_or_insert_with(|| context.waker().clone())
            .clone_from(context.waker());
        self.take_readiness(context)?;
        let mut buffer = BUFFER.take().unwrap_or_else(ReadBuffer::new);
        // Serving runs the application's wakers. A panic in one ends only this connection.
        let next = contain_panic(|| self.connection.serve(&mut self.readiness, &mut buffer));
        BUFFER.set(Some(buffer));
        match next.unwrap_or(Next::Never) {
            Next::Never => {
                self.has_ended = true;
                return Poll::Ready(Ok(()));
            }
            Next::AtOnce => context.waker().wake_by_ref(),
            Next::AfterEvent => {}
        }
        Poll::Pending
    }

    /// Moves the readiness from the runtime to `self`, so that the next event wakes the task. The runtime never forgets
    /// that a socket is closed.
    fn take_readiness(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let socket = match &self.socket {
            Some(socket) => socket,
            #[expect(
                deprecated,
                reason = "`Socket` keeps its descriptor open, which is all that the unsafe successor requires"
            )]
            None => self.socket.insert(AsyncFd::new(Socket(Arc::clone(&self.connection)))?),
        };
        while !self.readiness.is_ending
            && let Poll::Ready(mut event) = socket.poll_read_ready(context)?
        {
            (self.readiness.is_readable, self.readiness.is_ending) =
                (true, event.ready().is_read_closed());
            event.clear_ready();
        }
        while !self.readiness.is_ending
            && let Poll::Ready(mut event) = socket.poll_write_ready(context)?
        {
            (self.readiness.is_writable, self.readiness.is_ending) =
                (true, event.ready().is_write_closed());
            event.clear_ready();
        }
        self.readiness.is_readable |= self.readiness.is_ending;
        Ok(())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if !self.runtime.process.is_current() {
            return std::mem::forget((self.socket.take(), Arc::clone(&self.connection)));
        }
        self.runtime.is_unusable.fetch_or(!self.has_ended, Ordering::Relaxed);
        contain_panic(|| self.connection.lose());
    }
}
