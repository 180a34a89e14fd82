//! Keeps a shard from sleeping, or ends its sleep.
//!
//! Invariant (Dekker's): the waker sets `pending`, then reads `asleep`; the shard sets `asleep`,
//! then reads `pending`; both sequentially consistent. So at least one of them sees the other's
//! store, and no wake-up is lost. A shard that is awake costs the waker one swap, no syscall.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};

/// State that the ring, the mesh and the tasks of one shard share with other threads.
#[derive(Debug)]
pub(crate) struct Signal {
    /// Ends a sleep in the ring, which polls and reads it.
    eventfd: OwnedFd,
    owner: ThreadId,
    pending: AtomicBool,
    asleep: AtomicBool,
}

impl Signal {
    /// A signal owned by the calling thread.
    pub(crate) fn new() -> io::Result<Arc<Signal>> {
        // SAFETY: no pointers are passed; the result is checked.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Arc::new(Signal {
            // SAFETY: the descriptor was just created and has no other owner.
            eventfd: unsafe { OwnedFd::from_raw_fd(fd) },
            owner: thread::current().id(),
            pending: AtomicBool::new(false),
            asleep: AtomicBool::new(false),
        }))
    }

    /// Requests another loop iteration of the shard. From any thread.
    pub(crate) fn wake(&self) {
        if !self.pending.swap(true, Ordering::SeqCst) && self.asleep.load(Ordering::SeqCst) {
            let one = 1u64;
            // SAFETY: eight readable bytes and an open descriptor. The result can be ignored: the
            // write fails only when the counter is full, and then the reader wakes as well.
            unsafe { libc::write(self.eventfd(), (&raw const one).cast(), size_of::<u64>()) };
        }
    }

    /// As [`Signal::wake`], for work that the shard checks before it sleeps anyway: free on its own
    /// thread.
    pub(crate) fn wake_from_elsewhere(&self) {
        if thread::current().id() != self.owner {
            self.wake();
        }
    }

    /// The eventfd that ends a sleep.
    pub(crate) fn eventfd(&self) -> RawFd {
        self.eventfd.as_raw_fd()
    }

    /// Resets the eventfd, so that it can end another sleep.
    pub(crate) fn reset(&self) {
        let mut count = 0u64;
        // SAFETY: eight writable bytes and an open descriptor. It does not block, and a failure
        // means that there was nothing to reset.
        unsafe { libc::read(self.eventfd(), (&raw mut count).cast(), size_of::<u64>()) };
    }

    /// Whether a loop iteration was requested.
    #[inline]
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.load(Ordering::SeqCst)
    }

    /// Clears all requests so far. The work that they announced is checked after this call.
    #[inline]
    pub(crate) fn clear(&self) {
        if self.pending.load(Ordering::Relaxed) {
            self.pending.swap(false, Ordering::SeqCst);
        }
    }

    /// Sets whether the shard sleeps; it checks for work once more before it does.
    pub(crate) fn set_asleep(&self, asleep: bool) {
        self.asleep.store(asleep, Ordering::SeqCst);
    }
}

/// Wakes a shard from any thread.
#[derive(Clone, Debug)]
pub struct RingWaker(pub(crate) Arc<Signal>);

impl RingWaker {
    /// Requests another loop iteration of the shard. Cheap when it is awake or already requested.
    pub fn wake(&self) {
        self.0.wake();
    }
}
