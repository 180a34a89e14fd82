//! The shard's raw io_uring ring: submits all requests to the kernel and collects all completions,
//! once per loop iteration with one `io_uring_enter`. Where io_uring is not available, `fallback.rs` takes the
//! kernel's part.
//!
//! Invariant: memory that an operation in flight points to outlives the operation, even when its
//! future is dropped: the future's `keep` value then moves into the operation's slot, and a slot is
//! reused only after its completion. So a completion always matches its own operation. Network
//! completions (bit [`NETWORK`]) are returned to the caller, who tags them with generations.
//!
//! On the read and write path: the log's writes, block reads, and `net`'s sockets all use it.
//! Follows Axboe, "Efficient IO with io_uring" (2019).

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::os::fd::RawFd;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::task::{Context, Poll, Waker};

use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue, types};

use super::bulk::BulkWork;
use super::executor::monotonic;
use super::fallback::{Fallback, selected_group};
use super::ledger::{Held, Ledger};
use super::refusal;
use super::signal::{RingWaker, Signal};
use crate::error::{Error, Result};
use crate::io_backend::{self, IoBackend};
use crate::kernel;

/// Bit of `user_data` that marks an entry whose completions are returned by [`Ring::turn`].
pub const NETWORK: u64 = 1 << 63;

/// `user_data` of entries whose completion is ignored.
const IGNORED_COMPLETION: u64 = NETWORK - 1;

/// `user_data` of the poll that ends a sleep.
const WAKE: u64 = NETWORK - 2;

/// Longest sleep that begins with immediate entries, in nanoseconds. Their results are only seen afterwards.
const IMMEDIATE_SLEEP_NANOS_MAX: u64 = 20_000_000;

/// How long shutdown waits for file operations, and again for the rest, in nanoseconds.
const DRAIN_NANOS: u64 = 10_000_000_000;

/// The least limit on the kernel's workers for file operations. The default is four for each CPU. A stalled drive can
/// block them all, and the shard must still write the node's metadata to other drives.
const FILE_WORKERS_MIN: u32 = 64;

/// Sizes of the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingConfig {
    /// Entries that can be queued per loop iteration before another system call is needed.
    pub submission_entries: u32,
    /// Completions that fit before the kernel must buffer them separately.
    pub completion_entries: u32,
}

impl Default for RingConfig {
    fn default() -> RingConfig {
        RingConfig { submission_entries: 1024, completion_entries: 8192 }
    }
}

/// Completion of one network entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// Tag of the entry.
    pub user_data: u64,
    /// Result, or a negated errno.
    pub result: i32,
    /// Flags of the completion.
    pub flags: u32,
}

impl Completion {
    /// Whether a multishot entry stays armed.
    #[must_use]
    pub fn more(&self) -> bool {
        cqueue::more(self.flags)
    }

    /// The provided buffer that holds the bytes.
    #[must_use]
    pub fn buffer(&self) -> Option<u16> {
        cqueue::buffer_select(self.flags)
    }
}

/// Data that must outlive an operation; notified when it completes after its future was dropped.
pub trait KeepAlive: 'static {
    /// The future was dropped, and the operation has completed with `result`.
    fn abandoned(&mut self, _result: i32) {}
}

impl KeepAlive for () {}

/// How the host treats an operation while it is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weight {
    /// Nothing special.
    Plain,
    /// A durable write: the shard yields its core between loop iterations, or the block layer's
    /// worker, which may run on the same core, starves (4 ms instead of 0.1 ms a commit).
    LogWrite,
}

/// One shard's ring. Clones share it; it never leaves its thread.
#[derive(Clone)]
pub struct Ring(Rc<Inner>);

/// A weak handle, for what the ring itself holds.
#[derive(Clone)]
pub(crate) struct WeakRing(Weak<Inner>);

impl WeakRing {
    pub(crate) fn upgrade(&self) -> Option<Ring> {
        self.0.upgrade().map(Ring)
    }
}

/// What executes the entries.
enum Io {
    Uring(IoUring),
    Threads(Fallback),
}

struct Inner {
    io: RefCell<Io>,
    /// Entries that did not fit into the submission queue, in order.
    backlog: RefCell<VecDeque<squeue::Entry>>,
    /// Entries of [`Ring::push_immediate`] that are not submitted yet.
    immediate: Cell<usize>,
    /// Whether a queued entry must be submitted by the next loop iteration.
    is_urgent: Cell<bool>,
    slots: RefCell<Slots>,
    /// Reused by each iteration: what its completions released.
    settled: Cell<Vec<Settled>>,
    signal: Arc<Signal>,
    files_in_flight: Cell<usize>,
    network_in_flight: Cell<usize>,
    log_writes: Cell<usize>,
    bulk: BulkWork,
    /// Whether a poll is in flight that a wake-up from another thread completes.
    wake_polled: Cell<bool>,
    /// Memory of closed sockets that the kernel may still use.
    retained: RefCell<Vec<Box<dyn Any>>>,
    ledger: RefCell<Ledger>,
}

enum Slot {
    Free { next: u32 },
    Waiting(Option<Waker>),
    Done(i32),
    Abandoned(Box<dyn KeepAlive>),
}

struct Slots {
    slots: Vec<(Slot, Weight)>,
    free: u32,
}

const NO_SLOT: u32 = u32::MAX;

impl Slots {
    fn take(&mut self, weight: Weight) -> u32 {
        if self.free == NO_SLOT {
            let index = u32::try_from(self.slots.len()).expect("fewer operations than 2^32");
            self.slots.push((Slot::Waiting(None), weight));
            return index;
        }
        let index = self.free;
        let slot = &mut self.slots[index as usize];
        if let Slot::Free { next } = slot.0 {
            self.free = next;
        }
        *slot = (Slot::Waiting(None), weight);
        index
    }

    fn give_back(&mut self, index: u32) -> Slot {
        let next = std::mem::replace(&mut self.free, index);
        std::mem::replace(&mut self.slots[index as usize].0, Slot::Free { next })
    }
}

enum Settled {
    Wake(Waker),
    Abandoned(Box<dyn KeepAlive>, i32),
}

impl Ring {
    /// Sets up the ring of the calling thread.
    ///
    /// # Errors
    /// `Io` that names the system's rule that refused it and how to allow it; see [`refusal`]. By default, a refusal of
    /// io_uring is not an error: see [`io_backend`].
    pub fn new(config: RingConfig) -> Result<Ring> {
        io_backend::try_uring(|| Ring::with_uring(config))?.map_or_else(Ring::with_threads, Ok)
    }

    /// A ring that uses epoll and threads.
    pub(super) fn with_threads() -> Result<Ring> {
        let build = || {
            let signal = Signal::new()?;
            Ok(Ring::with_io(Io::Threads(Fallback::new(&signal)?), signal))
        };
        build().map_err(|source| Error::io("set up epoll and I/O threads for", "a shard", source))
    }

    /// A ring of the kernel.
    pub(super) fn with_uring(config: RingConfig) -> Result<Ring> {
        let mut builder = IoUring::builder();
        builder
            .setup_cqsize(config.completion_entries)
            .setup_submit_all()
            .setup_coop_taskrun()
            .setup_single_issuer()
            .setup_taskrun_flag()
            .setup_defer_taskrun();
        let build = || io::Result::Ok((builder.build(config.submission_entries)?, Signal::new()?));
        let (io, signal) = build().map_err(|source| refusal::error(&source))?;
        // A seccomp filter may refuse any one of the three system calls.
        io.submit().map_err(|source| refusal::error(&source))?;
        let mut probe = io_uring::Probe::new();
        io.submitter().register_probe(&mut probe).map_err(|source| refusal::error(&source))?;
        if let Some(missing) = kernel::missing(|operation| probe.is_supported(operation)) {
            return Err(refusal::lacking(&missing));
        }
        // Zeros only read the limits. The ring also works with the defaults.
        let mut limits = [0, 0];
        if io.submitter().register_iowq_max_workers(&mut limits).is_ok()
            && limits[0] < FILE_WORKERS_MIN
        {
            let _ = io.submitter().register_iowq_max_workers(&mut [FILE_WORKERS_MIN, 0]);
        }
        Ok(Ring::with_io(Io::Uring(io), signal))
    }

    fn with_io(io: Io, signal: Arc<Signal>) -> Ring {
        Ring(Rc::new(Inner {
            io: RefCell::new(io),
            backlog: RefCell::default(),
            immediate: Cell::new(0),
            is_urgent: Cell::new(false),
            slots: RefCell::new(Slots { slots: Vec::new(), free: NO_SLOT }),
            settled: Cell::default(),
            signal,
            files_in_flight: Cell::new(0),
            network_in_flight: Cell::new(0),
            log_writes: Cell::new(0),
            bulk: BulkWork::default(),
            wake_polled: Cell::new(false),
            retained: RefCell::default(),
            ledger: RefCell::default(),
        }))
    }

    /// How this ring performs I/O.
    #[inline]
    #[must_use]
    pub fn backend(&self) -> IoBackend {
        match *self.0.io.borrow() {
            Io::Uring(_) => IoBackend::Uring,
            Io::Threads(_) => IoBackend::Threads,
        }
    }

    /// Queues an entry; the next iteration submits it. Its `user_data` includes [`NETWORK`], and
    /// its completions are returned by [`Ring::turn`].
    ///
    /// # Safety
    /// What the entry points to stays valid until its last completion (one without `MORE`);
    /// [`Ring::retain`] helps an owner that is dropped earlier.
    pub unsafe fn push(&self, entry: squeue::Entry) {
        let is_network = entry.get_user_data() & NETWORK != 0;
        self.0.start(entry);
        self.0.is_urgent.set(self.0.is_urgent.get() || is_network);
    }

    /// As [`Ring::push`], for an entry that completes while it is submitted, such as a send with `MSG_DONTWAIT`. The
    /// shard may submit it with the system call in which it sleeps, and its completion does not end that sleep.
    ///
    /// # Safety
    /// As [`Ring::push`].
    #[doc(hidden)]
    #[inline]
    pub unsafe fn push_immediate(&self, entry: squeue::Entry) {
        self.0.start(entry);
        self.0.immediate.set(self.0.immediate.get() + 1);
    }

    /// Requests the completions of the queued immediate entries before the shard sleeps.
    #[doc(hidden)]
    #[inline]
    pub fn await_immediate(&self) {
        self.0.is_urgent.set(self.0.is_urgent.get() || self.0.immediate.get() > 0);
    }

    /// Whether the kernel has no completions, and [`Ring::sleep`] may submit all queued entries.
    #[inline]
    pub(super) fn may_submit_in_sleep(&self) -> bool {
        let inner = &*self.0;
        let Io::Uring(io) = &mut *inner.io.borrow_mut() else { return false };
        let (_, submission, completion) = io.split();
        !inner.is_urgent.get()
            && !submission.taskrun()
            && completion.is_empty()
            && inner.backlog.borrow().is_empty()
    }

    /// Whether a network entry with this tag still awaits its last completion. Anyone can construct
    /// a [`Completion`], so only this proves that the kernel has released the entry's memory.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_in_flight(&self, user_data: u64) -> bool {
        self.0.ledger.borrow().is_in_flight(user_data)
    }

    /// Starts an operation; the future returns its result (or negated errno) and `keep`.
    ///
    /// # Safety
    /// What the entry points to is owned by `keep`, on the heap: valid and not moved until `keep`
    /// is dropped, even when `keep` itself moves.
    pub unsafe fn operation<K: KeepAlive>(
        &self,
        entry: squeue::Entry,
        weight: Weight,
        keep: K,
    ) -> Operation<K> {
        let slot = self.0.slots.borrow_mut().take(weight);
        if weight == Weight::LogWrite {
            self.0.log_writes.set(self.0.log_writes.get() + 1);
        }
        // SAFETY: `keep` lives in the future until the completion, or else in the slot
        // (`Operation::drop`); the slot outlives the operation.
        unsafe { self.push(entry.user_data(u64::from(slot))) };
        Operation { ring: self.clone(), slot, keep: Some(keep) }
    }

    /// Closes a descriptor without waiting, on a kernel worker: the last close of a removed file
    /// frees its blocks.
    pub fn close(&self, fd: RawFd) {
        let entry = opcode::Close::new(types::Fd(fd)).build().flags(squeue::Flags::ASYNC);
        // SAFETY: the entry points to no memory.
        unsafe { self.push(entry.user_data(IGNORED_COMPLETION)) };
    }

    /// One loop iteration: submits queued entries, runs the kernel's deferred work, wakes the
    /// futures of completed operations, and appends network completions. Never blocks; io_uring
    /// needs no system call when there is nothing to do. Returns the number of completions.
    #[inline]
    pub fn turn(&self, network: &mut Vec<Completion>) -> usize {
        let inner = &*self.0;
        inner.enter();
        inner.reap(network)
    }

    /// Whether entries are queued, the kernel has completions, or an iteration was requested. With
    /// io_uring, it reads shared memory only.
    #[inline]
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let ready = match &mut *self.0.io.borrow_mut() {
            Io::Uring(io) => {
                let (_, submission, completion) = io.split();
                submission.taskrun() || !completion.is_empty() || !submission.is_empty()
            }
            Io::Threads(fallback) => fallback.is_ready(),
        };
        ready || self.0.signal.is_pending() || !self.0.backlog.borrow().is_empty()
    }

    /// Submits queued entries, before the shard yields its core.
    pub fn submit(&self) {
        match &mut *self.0.io.borrow_mut() {
            Io::Uring(io) => {
                if !io.submission().is_empty() {
                    self.0.enter_uring(io);
                }
            }
            Io::Threads(fallback) => fallback.submit(),
        }
    }

    /// A handle that wakes this shard from any thread.
    #[must_use]
    pub fn waker(&self) -> RingWaker {
        RingWaker(Arc::clone(&self.0.signal))
    }

    /// Requests another iteration before the shard sleeps.
    #[inline]
    pub fn wake(&self) {
        self.0.signal.wake();
    }

    #[inline]
    pub(crate) fn signal(&self) -> &Arc<Signal> {
        &self.0.signal
    }

    /// Whether durable writes are in flight, so that a busy shard yields its core.
    #[inline]
    #[must_use]
    pub fn log_writes_in_flight(&self) -> bool {
        self.0.log_writes.get() > 0
    }

    /// Bulk disk work of this shard.
    pub(super) fn bulk(&self) -> &BulkWork {
        &self.0.bulk
    }

    /// Operations in flight on files, and entries in flight on sockets.
    #[inline]
    #[must_use]
    pub fn in_flight(&self) -> (usize, usize) {
        (self.0.files_in_flight.get(), self.0.network_in_flight.get())
    }

    /// Keeps memory until no network entry is in flight, or forever if the kernel does not release
    /// it.
    pub fn retain(&self, memory: Box<dyn Any>) {
        self.0.retained.borrow_mut().push(memory);
    }

    /// Submits queued entries, and sleeps until a completion, a wake-up from any thread, or for `nanos` if there are
    /// any, with one system call and without the executor: no background task may be runnable.
    pub(crate) fn sleep(&self, nanos: Option<u64>) {
        let inner = &*self.0;
        if !inner.wake_polled.get() && self.backend() == IoBackend::Uring {
            let readable = u32::try_from(libc::POLLIN).expect("a small positive flag");
            let entry = opcode::PollAdd::new(types::Fd(inner.signal.eventfd()), readable).build();
            inner.enqueue(entry.user_data(WAKE));
            inner.wake_polled.set(true);
        }
        check_entered(inner.wait(nanos).err());
    }

    pub(crate) fn downgrade(&self) -> WeakRing {
        WeakRing(Rc::downgrade(&self.0))
    }

    /// Allocates a number for a group of provided buffers and registers it.
    ///
    /// # Safety
    /// `entries` points to `count` entries of a buffer ring that stay valid until unregistered,
    /// as do the buffers that they will point to.
    pub(crate) unsafe fn register_buffers(
        &self,
        entries: u64,
        count: u16,
        held: Held,
    ) -> io::Result<u16> {
        let group = self.0.ledger.borrow().next_group().ok_or(io::ErrorKind::OutOfMemory)?;
        match &mut *self.0.io.borrow_mut() {
            // SAFETY: promised by the caller.
            Io::Uring(io) => unsafe {
                io.submitter().register_buf_ring_with_flags(entries, count, group, 0)?;
            },
            // SAFETY: promised by the caller.
            Io::Threads(fallback) => unsafe { fallback.register_buffers(entries, count, group) },
        }
        self.0.ledger.borrow_mut().add_group(held);
        Ok(group)
    }

    pub(crate) fn unregister_buffers(&self, group: u16) -> io::Result<()> {
        self.0.ledger.borrow_mut().remove_group(group);
        match &mut *self.0.io.borrow_mut() {
            Io::Uring(io) => return io.submitter().unregister_buf_ring(group),
            Io::Threads(fallback) => fallback.unregister_buffers(group),
        }
        Ok(())
    }

    /// Waits, blocking the thread, until every file operation has ended (10 s at most); then
    /// cancels the rest. Only for the end of a shard's thread.
    pub fn drain(&self) {
        self.0.drain();
    }
}

impl Inner {
    /// Counts an entry as in flight, and queues it.
    fn start(&self, entry: squeue::Entry) {
        let tag = entry.get_user_data();
        let count = if tag & NETWORK == 0 {
            &self.files_in_flight
        } else {
            self.ledger.borrow_mut().note_entry(tag, selected_group(&entry));
            &self.network_in_flight
        };
        count.set(count.get() + 1);
        self.enqueue(entry);
    }

    fn enqueue(&self, entry: squeue::Entry) {
        let mut io = self.io.borrow_mut();
        let io = match &mut *io {
            Io::Uring(io) => io,
            // SAFETY: callers of `Ring::push` promise that what the entry points to stays valid until its completion.
            Io::Threads(fallback) => return unsafe { fallback.push(entry) },
        };
        if !self.backlog.borrow().is_empty() {
            self.backlog.borrow_mut().push_back(entry);
            return;
        }
        // SAFETY: as above.
        let push = |io: &mut IoUring| unsafe { io.submission().push(&entry) };
        if push(io).is_err() {
            self.enter_uring(io);
            if push(io).is_err() {
                self.backlog.borrow_mut().push_back(entry);
            }
        }
    }

    /// Submits, and continues the operations in flight.
    #[inline]
    fn enter(&self) {
        match &mut *self.io.borrow_mut() {
            Io::Uring(io) => self.enter_uring(io),
            Io::Threads(fallback) => fallback.enter(),
        }
    }

    /// Waits for a completion or a wake-up, unless an iteration was requested.
    fn wait(&self, nanos: Option<u64>) -> io::Result<()> {
        let mut waited = Ok(());
        self.signal.set_asleep(true);
        fence(Ordering::SeqCst);
        if !self.signal.is_pending() {
            match &mut *self.io.borrow_mut() {
                Io::Uring(io) => {
                    let immediate = self.immediate.take();
                    let limit = (immediate > 0).then_some(IMMEDIATE_SLEEP_NANOS_MAX);
                    let nanos = nanos.into_iter().chain(limit).min();
                    let mut timeout = types::Timespec::new();
                    let mut arguments = types::SubmitArgs::new();
                    if let Some(nanos) = nanos {
                        let rest =
                            u32::try_from(nanos % 1_000_000_000).expect("less than a second");
                        timeout = timeout.sec(nanos / 1_000_000_000).nsec(rest);
                        arguments = arguments.timespec(&timeout);
                    }
                    // Wake on the first other completion. Waiting 20 to 100 us for 16 or 32 completions gained
                    // nothing beyond the 10% measurement noise.
                    let wanted = u32::try_from(immediate + 1).expect("fewer entries than 2^32");
                    let queued = u32::try_from(io.submission().len())
                        .expect("the queue has at most 2^15 entries");
                    let flags = self.sleep_flags(io.params()).bits();
                    // SAFETY: `arguments` is the structure that `EXT_ARG` announces, and `timeout` outlives the call.
                    let entered =
                        unsafe { io.submitter().enter(queued, wanted, flags, Some(&arguments)) };
                    waited = entered.map(drop);
                }
                Io::Threads(fallback) => fallback.sleep(nanos),
            }
        }
        self.signal.set_asleep(false);
        waited
    }

    /// The kernel counts a sleep as iowait if any entry is in flight, and an accept always is. Since Linux 6.15, a shard
    /// can limit that to sleeps in which it waits for the disk.
    #[inline]
    fn sleep_flags(&self, kernel: &io_uring::Parameters) -> EnterFlags {
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        let is_disk_idle = self.files_in_flight.get() == 0;
        flags.set(EnterFlags::NO_IOWAIT, is_disk_idle && kernel.is_feature_no_iowait());
        flags
    }

    /// Submits and runs deferred work; a system call only when there is some.
    fn enter_uring(&self, io: &mut IoUring) {
        let (submitter, mut submission, _) = io.split();
        let mut backlog = self.backlog.borrow_mut();
        while let Some(entry) = backlog.front() {
            // SAFETY: as in `enqueue`.
            if unsafe { submission.push(entry) }.is_err() {
                break;
            }
            backlog.pop_front();
        }
        submission.sync();
        self.immediate.set(0);
        self.is_urgent.set(false);
        let queued = u32::try_from(submission.len()).expect("the queue has at most 2^15 entries");
        if queued == 0 && !submission.taskrun() && !submission.cq_overflow() {
            return;
        }
        let flags = EnterFlags::GETEVENTS.bits();
        // SAFETY: no argument structure is passed.
        let entered = unsafe { submitter.enter::<libc::sigset_t>(queued, 0, flags, None) };
        check_entered(entered.err());
    }

    fn reap(&self, network: &mut Vec<Completion>) -> usize {
        let mut settled = self.settled.take();
        let mut count = 0;
        {
            let mut slots = self.slots.borrow_mut();
            let mut ledger = self.ledger.borrow_mut();
            let mut handle = |completion @ Completion { user_data, result, flags }| {
                count += 1;
                if user_data & NETWORK != 0 {
                    ledger.note_completion(&completion);
                    if !cqueue::more(flags) {
                        self.network_in_flight.set(self.network_in_flight.get() - 1);
                    }
                    network.push(completion);
                    return;
                }
                if user_data == WAKE {
                    self.wake_polled.set(false);
                    self.signal.reset();
                    return;
                }
                self.files_in_flight.set(self.files_in_flight.get() - 1);
                if user_data != IGNORED_COMPLETION {
                    let index = u32::try_from(user_data).expect("slots are numbered in 32 bits");
                    settled.extend(self.settle(&mut slots, index, result));
                }
            };
            match &mut *self.io.borrow_mut() {
                Io::Uring(io) => {
                    for cqe in io.completion() {
                        let (result, flags) = (cqe.result(), cqe.flags());
                        handle(Completion { user_data: cqe.user_data(), result, flags });
                    }
                    // A shard that never sleeps does not receive EBADR.
                    check_lost(io.completion().overflow());
                }
                Io::Threads(fallback) => fallback.completions().for_each(handle),
            }
        }
        // No borrow is held here: wakers and `keep` values may run any code.
        for done in settled.drain(..) {
            match done {
                Settled::Wake(waker) => waker.wake(),
                Settled::Abandoned(mut keep, result) => keep.abandoned(result),
            }
        }
        self.settled.set(settled);
        if self.network_in_flight.get() == 0 && !self.retained.borrow().is_empty() {
            drop(self.retained.take());
        }
        count
    }

    fn settle(&self, slots: &mut Slots, index: u32, result: i32) -> Option<Settled> {
        let (slot, weight) = &mut slots.slots[index as usize];
        if *weight == Weight::LogWrite {
            self.log_writes.set(self.log_writes.get() - 1);
        }
        match slot {
            Slot::Waiting(waker) => {
                let waker = waker.take();
                *slot = Slot::Done(result);
                waker.map(Settled::Wake)
            }
            Slot::Abandoned(_) => match slots.give_back(index) {
                Slot::Abandoned(keep) => Some(Settled::Abandoned(keep, result)),
                _ => None,
            },
            Slot::Free { .. } | Slot::Done(_) => {
                unreachable!("one completion an operation, and a slot per operation in flight")
            }
        }
    }

    fn drain(&self) {
        let mut network = Vec::new();
        let mut cancelled = false;
        let began = monotonic();
        loop {
            let waited_nanos = monotonic().nanos_since(began);
            if waited_nanos >= 2 * DRAIN_NANOS {
                return;
            }
            self.signal.clear();
            self.enter();
            self.reap(&mut network);
            if !cancelled && (self.files_in_flight.get() == 0 || waited_nanos >= DRAIN_NANOS) {
                cancelled = true;
                let all = opcode::AsyncCancel2::new(types::CancelBuilder::any()).build();
                self.network_in_flight.set(self.network_in_flight.get() + 1);
                self.ledger.borrow_mut().note_entry(NETWORK, None);
                self.enqueue(all.user_data(NETWORK));
                continue;
            }
            if self.files_in_flight.get() + self.network_in_flight.get() == 0 {
                return;
            }
            // An error is a timeout or a signal; the loop is bounded either way.
            let waited = self.wait(Some(100_000_000));
            if waited.is_err_and(|error| error.raw_os_error() == Some(libc::EBADR)) {
                // All acknowledged writes are durable here: only the ring's shutdown is incomplete.
                tracing::error!("the kernel lost a completion; abandoning the ring");
                return;
            }
        }
    }
}

/// Panics if `io_uring_enter` failed for good; transient errors are retried by the next iteration.
fn check_entered(failed: Option<io::Error>) {
    let Some(error) = failed else { return };
    let errno = error.raw_os_error().unwrap_or(0);
    check_lost(u32::from(errno == libc::EBADR));
    // A signal, a timeout, lack of memory, or completions that were not collected.
    let transient = [libc::EINTR, libc::ETIME, libc::EAGAIN, libc::EBUSY, libc::ENOMEM];
    assert!(transient.contains(&errno), "io_uring_enter must not fail: {error}");
}

/// The kernel buffers completions that do not fit, but needs memory for it. Without memory it drops
/// one, counts it, and returns EBADR to a waiting thread (io_uring_enter(2)). It is unknown which
/// one was lost: a write would wait forever, or a buffer be used twice. So the process ends, and
/// acknowledged writes are recovered from the log.
fn check_lost(completions: u32) {
    assert!(
        completions == 0,
        "the kernel ran out of memory and lost a completion (EBADR from io_uring_enter); restart the node with \
         a lower --memory, or on a machine with more memory"
    );
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.drain();
        if self.files_in_flight.get() + self.network_in_flight.get() > 0 {
            // The kernel did not finish in time: leak what it may still write to.
            std::mem::forget(self.retained.take());
            let none = Slots { slots: Vec::new(), free: NO_SLOT };
            std::mem::forget(self.slots.replace(none));
        }
    }
}

/// An operation in flight. Dropping it does not cancel the operation.
#[must_use = "the operation runs anyway, but its result is lost"]
pub struct Operation<K: KeepAlive> {
    ring: Ring,
    slot: u32,
    /// Taken when the result is returned.
    keep: Option<K>,
}

// Nothing in `Operation` is pinned: what the kernel points to is on the heap.
impl<K: KeepAlive> Unpin for Operation<K> {}

impl<K: KeepAlive> Future for Operation<K> {
    type Output = (i32, K);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<(i32, K)> {
        // The slot may belong to another operation by now.
        assert!(self.keep.is_some(), "polled after it was ready");
        let index = self.slot;
        let result = {
            let mut slots = self.ring.0.slots.borrow_mut();
            match &mut slots.slots[index as usize].0 {
                Slot::Done(result) => {
                    let result = *result;
                    slots.give_back(index);
                    result
                }
                Slot::Waiting(waker) => {
                    match waker {
                        Some(known) => known.clone_from(context.waker()),
                        None => *waker = Some(context.waker().clone()),
                    }
                    return Poll::Pending;
                }
                _ => unreachable!("the slot is reserved until the result is returned"),
            }
        };
        let keep = self.keep.take().expect("given out once, with the result");
        Poll::Ready((result, keep))
    }
}

impl<K: KeepAlive> Drop for Operation<K> {
    fn drop(&mut self) {
        let Some(mut keep) = self.keep.take() else { return };
        let mut slots = self.ring.0.slots.borrow_mut();
        let slot = &mut slots.slots[self.slot as usize].0;
        if let Slot::Done(result) = *slot {
            slots.give_back(self.slot);
            drop(slots);
            keep.abandoned(result);
        } else {
            let waiting = std::mem::replace(slot, Slot::Abandoned(Box::new(keep)));
            drop(slots);
            drop(waiting);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probed_operations_match_the_submitted_ones() {
        let sent = [
            opcode::Fsync::CODE,
            opcode::PollAdd::CODE,
            opcode::Timeout::CODE,
            opcode::AcceptMulti::CODE,
            opcode::AsyncCancel::CODE,
            opcode::Connect::CODE,
            opcode::Fallocate::CODE,
            opcode::OpenAt::CODE,
            opcode::Close::CODE,
            opcode::Read::CODE,
            opcode::Write::CODE,
            opcode::Send::CODE,
            opcode::RecvMulti::CODE,
            opcode::RenameAt::CODE,
            opcode::UnlinkAt::CODE,
            opcode::LinkAt::CODE,
        ];
        assert_eq!(kernel::OPERATIONS.map(|(number, _)| number), sent);
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn sleep_counts_as_iowait_only_during_a_file_operation() {
        let ring = Ring::with_uring(RingConfig::default()).unwrap();
        let kernel = match &*ring.0.io.borrow() {
            Io::Uring(io) => io.params().clone(),
            _ => unreachable!("the ring uses io_uring"),
        };
        let is_iowait = || !ring.0.sleep_flags(&kernel).contains(EnterFlags::NO_IOWAIT);
        // Kernels before Linux 6.15 refuse the flag.
        assert_eq!(is_iowait(), !kernel.is_feature_no_iowait());
        ring.sleep(Some(1));
        ring.close(std::os::fd::IntoRawFd::into_raw_fd(tempfile::tempfile().unwrap()));
        assert!(is_iowait());
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn blocked_file_operations_leave_a_worker_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = std::ffi::CString::new(dir.path().join("pipe").to_str().unwrap()).unwrap();
        // SAFETY: a terminated path.
        assert_eq!(unsafe { libc::mkfifo(pipe.as_ptr(), 0o600) }, 0);
        let ring = Ring::with_uring(RingConfig::default()).unwrap();
        // Opening a pipe blocks until it has a writer. The last operation fails as soon as it runs.
        for (tag, path) in (1..).zip([&*pipe; 16].into_iter().chain([c"/dev/null/x"])) {
            let entry = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr()).build();
            // SAFETY: the paths outlive the ring.
            unsafe { ring.push(entry.flags(squeue::Flags::ASYNC).user_data(NETWORK | tag)) };
        }
        let (began, mut done) = (monotonic(), Vec::new());
        while ring.turn(&mut done) == 0 && monotonic().nanos_since(began) < DRAIN_NANOS {
            ring.sleep(Some(10_000_000));
        }
        assert_eq!(Vec::from_iter(done.iter().map(|it| it.result)), [-libc::ENOTDIR]);
    }

    #[test]
    fn transient_enter_errors_are_not_failures() {
        check_entered(None);
        for errno in [libc::EINTR, libc::ETIME, libc::EAGAIN, libc::EBUSY, libc::ENOMEM] {
            check_entered(Some(io::Error::from_raw_os_error(errno)));
        }
    }

    #[test]
    #[should_panic(expected = "lost a completion (EBADR")]
    fn lost_completion_aborts_the_process() {
        check_entered(Some(io::Error::from_raw_os_error(libc::EBADR)));
    }
}
