//! Runs file operations as blocking system calls on a few threads of the shard.
//!
//! The calls and their flags are those that io_uring would use, so direct I/O and durability are the same. Reads have
//! their own threads, so that a slow sync never delays them. Threads start on demand and end when they are idle.
//!
//! Invariant: each lane always has a thread, so every operation completes even if no further thread can start. The
//! owner of an operation keeps its descriptor open until the completion.

#![expect(clippy::disallowed_types, reason = "the shard shares these queues with its threads")]

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use io_uring::opcode;

use super::entry::{Entry, SYNC_DATA_ONLY, completion, pointer, result_of};
use crate::driver::affinity::Affinity;
use crate::driver::signal::Signal;
use crate::driver::uring::Completion;

/// Most threads of a shard for reads, and for all other operations.
const THREADS_MAX: [usize; 2] = [16, 8];
/// How long a thread waits for work before it ends.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// A thread only makes system calls.
const STACK_BYTES: usize = 128 << 10;

/// The threads of one ring.
pub(super) struct Workers {
    shared: Arc<Shared>,
    /// Operations of this loop iteration, by lane.
    started: [Vec<Entry>; 2],
}

struct Shared {
    lanes: [Lane; 2],
    completed: Mutex<Vec<Completion>>,
    has_completed: AtomicBool,
    signal: Arc<Signal>,
    /// The cores of the shard's thread before it was pinned.
    affinity: Affinity,
}

#[derive(Default)]
struct Lane {
    state: Mutex<LaneState>,
    has_work: Condvar,
}

#[derive(Default)]
struct LaneState {
    queue: VecDeque<Entry>,
    threads: usize,
    /// Threads that are in a system call.
    busy: usize,
    is_closed: bool,
}

impl Workers {
    pub(super) fn new(signal: Arc<Signal>) -> io::Result<Workers> {
        let shared = Arc::new(Shared {
            lanes: Default::default(),
            completed: Mutex::default(),
            has_completed: AtomicBool::new(false),
            signal,
            affinity: Affinity::current()?,
        });
        let workers = Workers { shared, started: Default::default() };
        (0..THREADS_MAX.len()).try_for_each(|lane| workers.add_thread(lane))?;
        Ok(workers)
    }

    /// Queues an operation for the next [`Workers::submit`].
    pub(super) fn start(&mut self, entry: Entry) {
        // A read may have to open its table first. Creating a file can wait for the file system's journal.
        let is_read = entry.opcode == opcode::Read::CODE
            || (entry.opcode == opcode::OpenAt::CODE && entry.flags & libc::O_CREAT == 0);
        self.started[usize::from(!is_read)].push(entry);
    }

    /// Closes a socket at once, so that a stalled disk does not keep connections open. Queues any other close, because
    /// the last close of a removed file frees its blocks.
    pub(super) fn start_close(&mut self, entry: Entry, completed: &mut Vec<Completion>) {
        let (mut kind, mut size): (i32, libc::socklen_t) = (0, 4);
        // SAFETY: the number is writable and has the given size.
        let is_socket = unsafe {
            let kind = (&raw mut kind).cast();
            libc::getsockopt(entry.fd, libc::SOL_SOCKET, libc::SO_TYPE, kind, &raw mut size) == 0
        };
        match is_socket {
            true => completed.push(completion(entry.tag, execute(&entry))),
            false => self.start(entry),
        }
    }

    /// Passes the queued operations to the threads.
    pub(super) fn submit(&mut self) {
        for (index, threads_max) in THREADS_MAX.into_iter().enumerate() {
            let count = self.started[index].len();
            if count == 0 {
                continue;
            }
            let lane = &self.shared.lanes[index];
            let mut state = lock(&lane.state);
            state.queue.extend(self.started[index].drain(..));
            let idle = state.threads - state.busy;
            let missing = state.queue.len().saturating_sub(idle).min(threads_max - state.threads);
            drop(state);
            (0..count.min(idle)).for_each(|_| lane.has_work.notify_one());
            // At the limit of processes, the existing threads do the work.
            let _ = (0..missing).try_for_each(|_| self.add_thread(index));
        }
    }

    pub(super) fn has_completed(&self) -> bool {
        self.shared.has_completed.load(Ordering::SeqCst)
    }

    /// Appends the completions so far.
    pub(super) fn take_completed(&self, into: &mut Vec<Completion>) {
        if self.has_completed() {
            let mut completed = lock(&self.shared.completed);
            self.shared.has_completed.store(false, Ordering::SeqCst);
            into.append(&mut completed);
        }
    }

    fn add_thread(&self, lane: usize) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        // Held so that the new thread is counted before it takes an operation.
        let mut state = lock(&self.shared.lanes[lane].state);
        let builder = thread::Builder::new().name("annulus-io".to_owned()).stack_size(STACK_BYTES);
        builder.spawn(move || shared.work(lane))?;
        state.threads += 1;
        Ok(())
    }
}

impl Drop for Workers {
    /// Does not wait for the threads, because one may be blocked on a stalled disk.
    fn drop(&mut self) {
        for lane in &self.shared.lanes {
            lock(&lane.state).is_closed = true;
            lane.has_work.notify_all();
        }
    }
}

impl Shared {
    fn work(&self, lane: usize) {
        // If that fails, the thread shares the core of its shard.
        let _ = self.affinity.apply();
        let lane = &self.lanes[lane];
        let (mut state, mut has_idled) = (lock(&lane.state), false);
        loop {
            if let Some(entry) = state.queue.pop_front() {
                state.busy += 1;
                drop(state);
                let done = completion(entry.tag, execute(&entry));
                // Counted as idle before the shard can submit its next operation, which would start another thread.
                lock(&lane.state).busy -= 1;
                self.complete(done);
                (state, has_idled) = (lock(&lane.state), false);
            } else if state.is_closed || (has_idled && state.threads > 1) {
                state.threads -= 1;
                return;
            } else {
                let waited = lane.has_work.wait_timeout(state, IDLE_MAX);
                let (guard, result) = waited.unwrap_or_else(PoisonError::into_inner);
                (state, has_idled) = (guard, result.timed_out());
            }
        }
    }

    fn complete(&self, done: Completion) {
        let mut completed = lock(&self.completed);
        completed.push(done);
        self.has_completed.store(true, Ordering::SeqCst);
        drop(completed);
        self.signal.wake();
    }
}

/// No code under these locks can leave the data inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes the system call that corresponds to an entry. Returns its result or the negated errno.
fn execute(entry: &Entry) -> i32 {
    let Entry { fd, address, len, flags, .. } = *entry;
    let offset = entry.offset.cast_signed();
    let bytes = || libc::iovec { iov_base: pointer(address), iov_len: len as usize };
    // SAFETY: the memory of an entry is valid while the entry exists, and its owner does not access it meanwhile. Each
    // call receives the fields that io_uring_enter(2) defines for the operation.
    unsafe {
        match entry.opcode {
            opcode::Read::CODE => result_of(libc::preadv2(fd, &bytes(), 1, offset, flags)),
            opcode::Write::CODE => result_of(libc::pwritev2(fd, &bytes(), 1, offset, flags)),
            opcode::Fsync::CODE if flags & SYNC_DATA_ONLY != 0 => result_of(libc::fdatasync(fd)),
            opcode::Fsync::CODE => result_of(libc::fsync(fd)),
            opcode::Fallocate::CODE => {
                result_of(libc::fallocate(fd, len.cast_signed(), offset, address.cast_signed()))
            }
            opcode::Ftruncate::CODE => result_of(libc::ftruncate(fd, offset)),
            opcode::OpenAt::CODE => result_of(libc::openat(fd, pointer(address), flags, len)),
            opcode::Close::CODE => result_of(libc::close(fd)),
            opcode::UnlinkAt::CODE => result_of(libc::unlinkat(fd, pointer(address), flags)),
            opcode::RenameAt::CODE if flags == 0 => result_of(libc::renameat(
                fd,
                pointer(address),
                len.cast_signed(),
                pointer(entry.offset),
            )),
            opcode::LinkAt::CODE => {
                let (from, to) = (pointer(address), pointer(entry.offset));
                result_of(libc::linkat(fd, from, len.cast_signed(), to, flags))
            }
            _ => -libc::EINVAL,
        }
    }
}
