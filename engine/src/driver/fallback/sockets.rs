//! Accepts, connects, receives and sends with epoll and non-blocking system calls.
//!
//! Invariant: a descriptor is in the epoll set exactly while an operation waits for it. After its last completion,
//! the owner may therefore close it or pass it to another shard. A socket has at most one operation in each direction.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::Arc;

use ahash::AHashMap;
use io_uring::opcode;
use io_uring::types::BufRingEntry;

use super::entry::{
    ACCEPT_MULTISHOT, BUFFER_SHIFT, Entry, HAS_BUFFER, HAS_MORE, RECEIVE_MULTISHOT, completion,
    pointer, result_of,
};
use crate::driver::signal::Signal;
use crate::driver::uring::Completion;

/// Most sockets that are served in one loop iteration. epoll reports the others first in the next one.
const EVENTS_MAX: usize = 256;
/// Most completions of a multishot operation in one loop iteration.
const SHOTS_MAX: usize = 8;
const NANOS_PER_MS: u64 = 1_000_000;
/// The events that an operation waits for, by direction: input, then output.
const EVENTS: [u32; 2] = [libc::EPOLLIN.cast_unsigned(), libc::EPOLLOUT.cast_unsigned()];
/// Events that end the wait in both directions.
const ENDED: u32 = (libc::EPOLLERR | libc::EPOLLHUP).cast_unsigned();

/// An operation that waits for its socket.
struct Waiting {
    entry: Entry,
    /// Bytes that a send has sent so far.
    sent: u32,
}

/// The operations of one socket.
#[derive(Default)]
struct Watched {
    /// By direction.
    waiting: [Option<Waiting>; 2],
    /// The events for which it is in the epoll set.
    registered: u32,
}

/// The consumer's end of a [`BufferRing`](crate::driver::BufferRing).
struct BufferGroup {
    id: u16,
    entries: *const BufRingEntry,
    count: u16,
    head: u16,
}

/// The sockets of one ring.
pub(super) struct Sockets {
    epoll: OwnedFd,
    signal: Arc<Signal>,
    watched: AHashMap<RawFd, Watched>,
    /// The socket and direction of each waiting operation, by tag.
    by_tag: AHashMap<u64, (RawFd, usize)>,
    /// Events that were fetched and not yet served. They may be outdated, which only costs a system call.
    ready: Vec<libc::epoll_event>,
    groups: Vec<BufferGroup>,
}

impl Sockets {
    pub(super) fn new(signal: Arc<Signal>) -> io::Result<Sockets> {
        // SAFETY: no pointers are passed; the result is checked.
        let fd = unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and has no other owner.
        let epoll = unsafe { OwnedFd::from_raw_fd(fd) };
        if control(&epoll, libc::EPOLL_CTL_ADD, signal.eventfd(), EVENTS[0]) < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Sockets {
            epoll,
            signal,
            watched: AHashMap::new(),
            by_tag: AHashMap::new(),
            ready: Vec::with_capacity(EVENTS_MAX),
            groups: Vec::new(),
        })
    }

    /// Adds a group of receive buffers.
    ///
    /// # Safety
    /// `entries` points to `count` entries of a buffer ring that only this thread changes. They and their buffers stay
    /// valid until they are unregistered.
    pub(super) unsafe fn register_buffers(&mut self, entries: u64, count: u16, id: u16) {
        self.groups.push(BufferGroup { id, entries: pointer(entries), count, head: 0 });
    }

    pub(super) fn unregister_buffers(&mut self, id: u16) {
        self.groups.retain(|group| group.id != id);
    }

    /// Starts an accept, connect, receive or send.
    pub(super) fn start(&mut self, entry: Entry, completed: &mut Vec<Completion>) {
        let (fd, tag) = (entry.fd, entry.tag);
        let mut waiting = Waiting { entry, sent: 0 };
        let last = |result: Option<i32>| result.map(|result| completion(tag, result));
        let (direction, last) = match waiting.entry.opcode {
            opcode::Accept::CODE => (0, last(Some(set_nonblocking(fd)).filter(|it| *it < 0))),
            opcode::Connect::CODE => (1, last(begin_connect(&waiting.entry))),
            opcode::Send::CODE => (1, last(send(&mut waiting))),
            // At once, as the kernel does: a receive that is always cancelled in the same iteration would starve.
            _ => (0, receive(&waiting.entry, &mut self.groups, completed)),
        };
        if let Some(last) = last {
            return completed.push(last);
        }
        let slot = &mut self.watched.entry(fd).or_default().waiting[direction];
        if slot.is_some() {
            return completed.push(completion(tag, -libc::EBUSY));
        }
        *slot = Some(waiting);
        self.by_tag.insert(tag, (fd, direction));
        let result = self.register(fd);
        if result < 0 {
            self.end(fd, direction, result, completed);
        }
    }

    /// Cancels the operation with this tag, or all operations.
    pub(super) fn cancel(&mut self, tag: Option<u64>, completed: &mut Vec<Completion>) {
        let cancelled: Vec<(RawFd, usize)> = match tag {
            Some(tag) => self.by_tag.get(&tag).copied().into_iter().collect(),
            None => self.by_tag.values().copied().collect(),
        };
        for (fd, direction) in cancelled {
            self.end(fd, direction, -libc::ECANCELED, completed);
        }
    }

    /// Cancels the operations of a descriptor.
    pub(super) fn cancel_descriptor(&mut self, fd: RawFd, completed: &mut Vec<Completion>) {
        for direction in 0..EVENTS.len() {
            self.end(fd, direction, -libc::ECANCELED, completed);
        }
    }

    /// Whether [`Sockets::serve_ready`] has something to do.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Fetches events, and waits for the first for at most `nanos`. It may return early without any.
    pub(super) fn wait(&mut self, nanos: Option<u64>) {
        debug_assert!(self.ready.is_empty(), "events are served before more are fetched");
        let epoll = self.epoll.as_raw_fd();
        if let Some(nanos @ 1..NANOS_PER_MS) = nanos {
            // epoll_wait counts in milliseconds, and epoll_pwait2 needs Linux 5.11.
            let mut watched = libc::pollfd { fd: epoll, events: libc::POLLIN, revents: 0 };
            let timeout = libc::timespec { tv_sec: 0, tv_nsec: nanos.cast_signed() };
            // SAFETY: one descriptor and a time, which both outlive the call.
            if unsafe { libc::ppoll(&raw mut watched, 1, &raw const timeout, ptr::null()) } <= 0 {
                return;
            }
        }
        let timeout_ms =
            nanos.map_or(-1, |it| i32::try_from(it / NANOS_PER_MS).unwrap_or(i32::MAX));
        let room = i32::try_from(EVENTS_MAX).expect("a small number");
        // SAFETY: the vector has room for that many events.
        let result = result_of(unsafe {
            libc::epoll_wait(epoll, self.ready.as_mut_ptr(), room, timeout_ms)
        });
        assert!(
            result >= 0 || result == -libc::EINTR,
            "epoll_wait must not fail: errno {}",
            -result
        );
        // SAFETY: the kernel has filled that many events.
        unsafe { self.ready.set_len(usize::try_from(result).unwrap_or(0)) };
    }

    /// Continues the operations of the sockets that were reported as ready.
    pub(super) fn serve_ready(&mut self, completed: &mut Vec<Completion>) {
        let mut ready = std::mem::take(&mut self.ready);
        for event in ready.drain(..) {
            let fd = RawFd::try_from(event.u64).expect("it was made from a descriptor");
            if fd == self.signal.eventfd() {
                self.signal.reset();
                continue;
            }
            for (direction, wanted) in EVENTS.into_iter().enumerate() {
                if event.events & (wanted | ENDED) != 0 {
                    self.serve(fd, direction, completed);
                }
            }
        }
        self.ready = ready;
    }

    fn serve(&mut self, fd: RawFd, direction: usize, completed: &mut Vec<Completion>) {
        // The operation was cancelled after the event had been fetched.
        let Some(waiting) = self.watched.get_mut(&fd).and_then(|it| it.waiting[direction].as_mut())
        else {
            return;
        };
        let tag = waiting.entry.tag;
        let last = match waiting.entry.opcode {
            opcode::Accept::CODE => accept(&waiting.entry, completed).map(|it| completion(tag, it)),
            opcode::Connect::CODE => finish_connect(&waiting.entry).map(|it| completion(tag, it)),
            opcode::Send::CODE => send(waiting).map(|it| completion(tag, it)),
            _ => receive(&waiting.entry, &mut self.groups, completed),
        };
        if let Some(last) = last {
            self.remove(fd, direction);
            completed.push(last);
        }
    }

    /// Ends an operation with an error, if it still waits. A send reports the bytes that it has sent instead.
    fn end(&mut self, fd: RawFd, direction: usize, error: i32, completed: &mut Vec<Completion>) {
        if let Some(Waiting { entry, sent }) = self.remove(fd, direction) {
            completed.push(completion(entry.tag, if sent > 0 { result_of(sent) } else { error }));
        }
    }

    fn remove(&mut self, fd: RawFd, direction: usize) -> Option<Waiting> {
        let waiting = self.watched.get_mut(&fd)?.waiting[direction].take()?;
        self.by_tag.remove(&waiting.entry.tag);
        // Reducing the events fails only if the descriptor was closed, which has removed it from the set.
        self.register(fd);
        Some(waiting)
    }

    /// Makes the epoll set match the operations of a socket. Returns zero or the negated errno.
    fn register(&mut self, fd: RawFd) -> i32 {
        let watched = self.watched.get_mut(&fd).expect("the caller has just used it");
        let directions = watched.waiting.iter().zip(EVENTS);
        let wanted = directions.filter(|(it, _)| it.is_some()).fold(0, |all, (_, one)| all | one);
        let result = match (watched.registered, wanted) {
            (registered, _) if registered == wanted => 0,
            (0, _) => control(&self.epoll, libc::EPOLL_CTL_ADD, fd, wanted),
            (_, 0) => control(&self.epoll, libc::EPOLL_CTL_DEL, fd, 0),
            _ => control(&self.epoll, libc::EPOLL_CTL_MOD, fd, wanted),
        };
        if wanted == 0 {
            self.watched.remove(&fd);
        } else if result == 0 {
            watched.registered = wanted;
        }
        result
    }
}

fn control(epoll: &OwnedFd, operation: i32, fd: RawFd, events: u32) -> i32 {
    let mut event = libc::epoll_event { events, u64: u64::from(fd.cast_unsigned()) };
    // SAFETY: the event outlives the call.
    result_of(unsafe { libc::epoll_ctl(epoll.as_raw_fd(), operation, fd, &raw mut event) })
}

fn set_nonblocking(fd: RawFd) -> i32 {
    // SAFETY: no pointers are passed. A socket has no other flag that this call could clear.
    result_of(unsafe { libc::fcntl(fd, libc::F_SETFL, libc::O_NONBLOCK) })
}

/// Whether a result means that the call must be repeated when the socket is ready.
fn must_wait(result: i32) -> bool {
    matches!(-result, libc::EAGAIN | libc::EINTR)
}

// Each function below returns the result of its operation, or `None` while the operation continues.

fn accept(entry: &Entry, completed: &mut Vec<Completion>) -> Option<i32> {
    for _ in 0..SHOTS_MAX {
        // SAFETY: no address is requested.
        let accepted =
            unsafe { libc::accept4(entry.fd, ptr::null_mut(), ptr::null_mut(), entry.flags) };
        match result_of(accepted) {
            result if must_wait(result) => break,
            result if result < 0 || entry.options & ACCEPT_MULTISHOT == 0 => return Some(result),
            result => completed.push(Completion { user_data: entry.tag, result, flags: HAS_MORE }),
        }
    }
    None
}

fn begin_connect(entry: &Entry) -> Option<i32> {
    Some(set_nonblocking(entry.fd)).filter(|result| *result < 0).or_else(|| finish_connect(entry))
}

/// A repeated `connect` reports the outcome of the first, so an outdated event does no harm.
fn finish_connect(entry: &Entry) -> Option<i32> {
    let len = libc::socklen_t::try_from(entry.offset).unwrap_or(0);
    // SAFETY: the entry points to an address of that length.
    match -result_of(unsafe { libc::connect(entry.fd, pointer(entry.address), len) }) {
        libc::EINPROGRESS | libc::EALREADY | libc::EINTR => None,
        libc::EISCONN => Some(0),
        errno => Some(-errno),
    }
}

fn send(Waiting { entry, sent }: &mut Waiting) -> Option<i32> {
    let (rest, len) = (pointer(entry.address + u64::from(*sent)), (entry.len - *sent) as usize);
    // SAFETY: the entry points to `entry.len` bytes, and these are the last of them.
    let result =
        result_of(unsafe { libc::send(entry.fd, rest, len, entry.flags | libc::MSG_DONTWAIT) });
    match u32::try_from(result) {
        Ok(more) => {
            *sent += more;
            (*sent == entry.len || entry.flags & libc::MSG_WAITALL == 0).then(|| result_of(*sent))
        }
        Err(_) if must_wait(result) => None,
        Err(_) => Some(result),
    }
}

fn receive(
    entry: &Entry,
    groups: &mut [BufferGroup],
    completed: &mut Vec<Completion>,
) -> Option<Completion> {
    let Some(group) = groups.iter_mut().find(|group| group.id == entry.buffer_group) else {
        return Some(completion(entry.tag, -libc::ENOBUFS));
    };
    for shot in 0..SHOTS_MAX {
        // SAFETY: the entries are registered, and only this thread changes them.
        if group.head == unsafe { BufRingEntry::tail(group.entries).read() } {
            return (shot == 0).then(|| completion(entry.tag, -libc::ENOBUFS));
        }
        // SAFETY: as above; the index is below the number of entries.
        let buffer = unsafe { &*group.entries.add(usize::from(group.head & (group.count - 1))) };
        let len = if entry.len == 0 { buffer.len() } else { entry.len.min(buffer.len()) };
        let flags = entry.flags | libc::MSG_DONTWAIT;
        // SAFETY: the buffer has that size, and its owner does not access it until a completion names it.
        let result =
            result_of(unsafe { libc::recv(entry.fd, pointer(buffer.addr()), len as usize, flags) });
        if result <= 0 {
            return (!must_wait(result)).then(|| completion(entry.tag, result));
        }
        group.head = group.head.wrapping_add(1);
        let flags = HAS_BUFFER | u32::from(buffer.bid()) << BUFFER_SHIFT;
        if entry.options & RECEIVE_MULTISHOT == 0 {
            return Some(Completion { user_data: entry.tag, result, flags });
        }
        completed.push(Completion { user_data: entry.tag, result, flags: flags | HAS_MORE });
        if result.cast_unsigned() < len {
            break;
        }
    }
    None
}
