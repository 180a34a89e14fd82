//! Keeps a client usable, and its parent's connections intact, in a process that was forked.
//!
//! A child process inherits the client's sockets and memory, but none of its threads, and any lock
//! may have been held at the moment of the fork. So a pool belongs to the process that created it.
//! The first operation in a child creates a successor, with its own connections and idempotency IDs.
//!
//! Invariant: a process never waits for a lock of an inherited pool, never reads, writes or shuts
//! down its sockets, never uses its pollers, and never frees it.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::task::Poll;

use annulus_wire::status::Status;

use super::c_library::word_cleared_by_fork;
use super::pool::Pool;
use super::types::{Error, Result};
use super::{Client, Effect};

/// The process that created something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process(u32);

impl Process {
    /// Remembers the ID where that is safe, because every operation asks for it twice.
    #[inline]
    pub(super) fn current() -> Process {
        let Some(known) = word_cleared_by_fork() else { return Process(std::process::id()) };
        if known.load(Ordering::Relaxed) == 0 {
            known.store(std::process::id(), Ordering::Relaxed);
        }
        Process(known.load(Ordering::Relaxed))
    }

    pub(super) fn is_current(self) -> bool {
        self == Process::current()
    }

    /// Locks a mutex of this process from a destructor, which a child process runs too. Returns
    /// `None` if the lock would never be released.
    pub(super) fn lock_for_drop<T>(self, mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
        match mutex.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => {
                self.is_current().then(|| mutex.lock().unwrap_or_else(PoisonError::into_inner))
            }
        }
    }
}

/// Owns a pool on behalf of the clones of a client. The pool's threads do not share it.
pub(super) struct Owner {
    pool: Arc<Pool>,
    /// ID of the first process that began to set `successor`, or 0. No other process may wait for
    /// that to finish: the thread that does it exists only there.
    claimed_by: AtomicU32,
    successor: OnceLock<Arc<Owner>>,
}

impl Owner {
    pub(super) fn new(pool: Arc<Pool>) -> Arc<Owner> {
        Arc::new(Owner { pool, claimed_by: AtomicU32::new(0), successor: OnceLock::new() })
    }

    /// This pool, and those that replaced it after forks, oldest first.
    pub(super) fn pools(&self) -> impl Iterator<Item = &Pool> {
        std::iter::successors(Some(self), |owner| owner.successor.get().map(Arc::as_ref))
            .map(|owner| &*owner.pool)
    }

    fn successor(&self, process: Process) -> Result<&Arc<Owner>> {
        if let Some(successor) = self.successor.get() {
            return Ok(successor);
        }
        let created = Owner::new(self.pool.unconnected_copy()?);
        match self.claimed_by.compare_exchange(0, process.0, Ordering::AcqRel, Ordering::Acquire) {
            Err(other) if other != process.0 => Err(Error::Unreachable {
                what: "the process was forked while this client was reconnecting; create a new \
                       client"
                    .to_owned(),
            }),
            _ => Ok(self.successor.get_or_init(|| created)),
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if !self.pool.process.is_current() {
            std::mem::forget(Arc::clone(&self.pool));
        }
    }
}

impl Client {
    /// This client with the pool of the current process. Every operation begins here. In a child
    /// process the pool may have no connection yet.
    pub(super) fn local(&self) -> Result<Cow<'_, Client>> {
        self.pool.check_open()?;
        let process = Process::current();
        if self.pool.process == process {
            return Ok(Cow::Borrowed(self));
        }
        let mut owner = &self.owner;
        while owner.pool.process != process {
            owner = owner.successor(process)?;
        }
        let (pool, owner) = (Arc::clone(&owner.pool), Arc::clone(owner));
        Ok(Cow::Owned(Client { pool, flush: self.flush, owner }))
    }

    /// Runs an operation of a [local](Client::local) client. If the process forks meanwhile, the
    /// child's copy of the operation fails instead of using the parent's pool.
    pub(super) async fn in_this_process<T>(
        &self,
        effect: Effect,
        mut operation: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T> {
        let mut has_begun = false;
        std::future::poll_fn(|context| {
            if std::mem::replace(&mut has_begun, true) && !self.pool.process.is_current() {
                let what = "the operation began before a fork; only the parent process receives \
                            its result";
                return Poll::Ready(Err(match effect {
                    Effect::None => Error::not_started(Status::UNAVAILABLE, what),
                    Effect::Write => Error::may_be_applied(what),
                }));
            }
            operation.as_mut().poll(context).map(Ok)
        })
        .await
    }
}
