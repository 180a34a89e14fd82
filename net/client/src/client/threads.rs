//! Starts the client's permanent threads, keeps them alive, and locks the state that they share.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use futures_channel::oneshot;

/// A thread that has not started after this time never will.
const START_TIME_MAX: Duration = Duration::from_secs(10);

/// Starts a thread, and waits until it runs.
///
/// After a fork, new threads block if the fork caught a lock of the standard library held.
/// Operations would then hang, so that is reported as an error.
pub(super) fn start(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let (started, has_started) = mpsc::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _ = started.send(());
        run();
    })?;
    has_started.recv_timeout(START_TIME_MAX).map_err(|_| {
        io::Error::other(format!("the client's thread {name} did not start; restart the process"))
    })
}

/// Runs code that may call the application's wakers. Returns `None` if one of them panicked, which
/// must not end a thread that other tasks and clients depend on.
pub(super) fn contain_panic<T>(run: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(run)).ok()
}

/// Locks a mutex, even if a thread panicked while it held the lock.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adds a waiter to a list, and removes the cancelled ones in amortized constant time.
pub(super) fn push_waiter<T>(list: &mut Vec<oneshot::Sender<T>>, waiter: oneshot::Sender<T>) {
    if list.len() == list.capacity() {
        list.retain(|it| !it.is_canceled());
        list.reserve(list.len());
    }
    list.push(waiter);
}
