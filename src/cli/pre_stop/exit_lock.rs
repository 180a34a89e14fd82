//! Lets a decommissioned node outlive its `preStop` hook. The node is the container's first process, so its exit would
//! kill the hook, and Kubernetes would report a successful scale-down like a crash.
//!
//! The hook holds a shared lock on the data directory itself, which nothing else locks.
//!
//! Invariant: the lock only delays the exit of a node that has closed its files and ports, for a bounded time.

use std::fs::File;
use std::os::fd::IntoRawFd as _;
use std::path::Path;

/// Holds the lock until this process has exited. Without it, only the hook's exit code can be lost.
pub(super) fn hold(data_dir: &Path) {
    if let Ok(dir) = File::open(data_dir)
        && dir.lock_shared().is_ok()
    {
        let _never_closed = dir.into_raw_fd();
    }
}

/// Waits until no hook holds the lock, for at most 5 s.
#[cfg(feature = "uring")]
pub(in crate::cli) fn wait_for_hook(data_dir: &Path) {
    let Ok(dir) = File::open(data_dir) else { return };
    for _ in 0..100 {
        if !matches!(dir.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            return;
        }
        crate::cli::wait::pause(std::time::Duration::from_millis(50));
    }
}
