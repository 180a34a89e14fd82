//! Executes a ring's entries where io_uring is not available: sockets with epoll, and files on threads.
//!
//! It reads the same submission entries as the kernel and produces the same completions, so everything above
//! [`Ring`](super::Ring) is one piece of code. It supports the operations that Annulus submits. Any other entry fails
//! with `EINVAL`, as an unknown operation does in the kernel.
//!
//! Invariant: each entry has exactly one last completion, and its memory is not accessed after that.

mod entry;
mod sockets;
mod workers;

use std::io;
use std::sync::Arc;

use io_uring::{opcode, squeue};

pub(super) use self::entry::selected_group;
use self::entry::{Entry, completion};
use self::sockets::Sockets;
use self::workers::Workers;
use super::executor::monotonic;
use super::signal::Signal;
use super::uring::Completion;
use crate::model::Instant;

/// After a check of the sockets that found nothing, the next one is skipped within this many nanoseconds. The loop
/// checks several times before it sleeps, and each check is a system call. A sleep always checks.
const POLL_PAUSE_NANOS: u64 = 20_000;

/// The back end of one ring.
pub(super) struct Fallback {
    queued: Vec<Entry>,
    completed: Vec<Completion>,
    /// The deadline and tag of each timeout. A shard has one or two.
    timeouts: Vec<(Instant, u64)>,
    sockets: Sockets,
    workers: Workers,
    next_poll: Instant,
}

impl Fallback {
    pub(super) fn new(signal: &Arc<Signal>) -> io::Result<Fallback> {
        Ok(Fallback {
            queued: Vec::new(),
            completed: Vec::new(),
            timeouts: Vec::new(),
            sockets: Sockets::new(Arc::clone(signal))?,
            workers: Workers::new(Arc::clone(signal))?,
            next_poll: Instant(0),
        })
    }

    /// Queues an entry.
    ///
    /// # Safety
    /// What the entry points to stays valid until its last completion has been taken.
    pub(super) unsafe fn push(&mut self, entry: squeue::Entry) {
        // SAFETY: promised by the caller.
        self.queued.push(unsafe { Entry::new(entry) });
    }

    /// Starts the queued entries, in order.
    pub(super) fn submit(&mut self) {
        let mut queued = std::mem::take(&mut self.queued);
        for entry in queued.drain(..) {
            self.start(entry);
        }
        self.queued = queued;
        self.workers.submit();
    }

    /// Starts the queued entries, and continues all operations that can make progress. Never blocks.
    pub(super) fn enter(&mut self) {
        self.submit();
        let now = monotonic();
        self.poll(now);
        self.sockets.serve_ready(&mut self.completed);
        self.workers.take_completed(&mut self.completed);
        let due = self.timeouts.extract_if(.., |(deadline, _)| *deadline <= now);
        self.completed.extend(due.map(|(_, tag)| completion(tag, -libc::ETIME)));
    }

    /// Removes the completions so far.
    pub(super) fn completions(&mut self) -> impl Iterator<Item = Completion> {
        self.completed.drain(..)
    }

    /// Whether [`Fallback::enter`] has something to do.
    pub(super) fn is_ready(&mut self) -> bool {
        let now = monotonic();
        self.has_work()
            || self.timeouts.iter().any(|(deadline, _)| *deadline <= now)
            || self.poll(now)
    }

    /// Sleeps until there is something to do or the signal's eventfd is written, for at most `nanos`.
    pub(super) fn sleep(&mut self, nanos: Option<u64>) {
        if !self.has_work() {
            let timeouts = self.timeouts.iter().map(|(due, _)| due.nanos_since(monotonic()));
            self.sockets.wait(timeouts.chain(nanos).min());
        }
    }

    /// See [`Sockets::register_buffers`].
    ///
    /// # Safety
    /// As there.
    pub(super) unsafe fn register_buffers(&mut self, entries: u64, count: u16, group: u16) {
        // SAFETY: promised by the caller.
        unsafe { self.sockets.register_buffers(entries, count, group) };
    }

    pub(super) fn unregister_buffers(&mut self, group: u16) {
        self.sockets.unregister_buffers(group);
    }

    fn has_work(&self) -> bool {
        !self.queued.is_empty()
            || !self.completed.is_empty()
            || self.workers.has_completed()
            || self.sockets.has_ready()
    }

    /// Checks the sockets if that is due. Returns whether any is ready.
    fn poll(&mut self, now: Instant) -> bool {
        if !self.sockets.has_ready() && now >= self.next_poll {
            self.sockets.wait(Some(0));
            if !self.sockets.has_ready() {
                self.next_poll = now.after_nanos(POLL_PAUSE_NANOS);
            }
        }
        self.sockets.has_ready()
    }

    fn start(&mut self, entry: Entry) {
        let completed = &mut self.completed;
        match entry.opcode {
            opcode::Accept::CODE
            | opcode::Connect::CODE
            | opcode::Recv::CODE
            | opcode::Send::CODE => self.sockets.start(entry, completed),
            opcode::Timeout::CODE => {
                self.timeouts.push((monotonic().after_nanos(entry.timeout_nanos()), entry.tag));
            }
            opcode::AsyncCancel::CODE => {
                let is_found = self.cancel(entry.cancelled_tag());
                let result = if is_found { 0 } else { -libc::ENOENT };
                self.completed.push(completion(entry.tag, result));
            }
            opcode::Close::CODE => {
                // Before the number of the descriptor can be used again.
                self.sockets.cancel_descriptor(entry.fd, completed);
                self.workers.start_close(entry, completed);
            }
            opcode::Nop::CODE => completed.push(completion(entry.tag, 0)),
            _ => self.workers.start(entry),
        }
    }

    /// Cancels the socket operation or timeout with this tag, or all of them. Returns whether there was any. File
    /// operations cannot be cancelled.
    fn cancel(&mut self, tag: Option<u64>) -> bool {
        let before = self.completed.len();
        let cancelled = self.timeouts.extract_if(.., |(_, it)| tag.is_none_or(|tag| tag == *it));
        self.completed.extend(cancelled.map(|(_, tag)| completion(tag, -libc::ECANCELED)));
        self.sockets.cancel(tag, &mut self.completed);
        self.completed.len() > before
    }
}
