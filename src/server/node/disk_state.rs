//! The health of one drive. Its probe and the main thread write it (`watch.rs`).
//!
//! Invariant: reading never waits for the drive.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};
use std::time::Instant;

use annulus_node::health::{DiskSpeed, Fault, Faults};

/// The errors that mean a failed disk. A lack of space, memory or file descriptors is reported elsewhere.
const DISK_ERRORS: [i32; 8] = [
    libc::EIO,
    libc::EROFS,
    libc::ENOENT,
    libc::ENODEV,
    libc::ENXIO,
    libc::ESTALE,
    libc::ENOTCONN,
    libc::EUCLEAN,
];

pub(crate) fn is_disk_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| DISK_ERRORS.contains(&code))
}

/// What the disk probe and the main thread have found out about the disk.
#[derive(Default)]
pub(crate) struct DiskState {
    /// Counts the beginnings and the ends of probes, so it is odd during one.
    probe_steps: AtomicU64,
    /// 0 unless the drive counts as stalled.
    stalled_seconds: AtomicU32,
    has_failed: AtomicBool,
    speed: RwLock<DiskSpeed>,
}

impl DiskState {
    /// Runs a probe, which is pending until it returns.
    #[expect(clippy::disallowed_methods, reason = "the probe has its own thread")]
    pub(crate) fn while_probing<T>(&self, probe: impl FnOnce() -> T) -> T {
        self.probe_steps.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let result = probe();
        self.speed.write().unwrap_or_else(PoisonError::into_inner).note_probe(began.elapsed());
        self.probe_steps.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// A number that identifies the pending probe, if there is one.
    pub(crate) fn pending_probe(&self) -> Option<u64> {
        Some(self.probe_steps.load(Ordering::Relaxed)).filter(|steps| steps % 2 == 1)
    }

    /// Returns the previous value.
    pub(crate) fn set_stalled_seconds(&self, seconds: u32) -> u32 {
        self.stalled_seconds.swap(seconds, Ordering::Relaxed)
    }

    pub(crate) fn stalled_seconds(&self) -> u32 {
        self.stalled_seconds.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub(crate) fn set_failed(&self, has_failed: bool) -> bool {
        self.has_failed.swap(has_failed, Ordering::Relaxed)
    }

    pub(crate) fn faults(&self) -> Faults {
        Faults::default()
            .with(Fault::DiskStalled, self.stalled_seconds() > 0)
            .with(Fault::DiskFailed, self.has_failed.load(Ordering::Relaxed))
            .with(
                Fault::DiskSlow,
                self.speed.read().unwrap_or_else(PoisonError::into_inner).is_slow(),
            )
    }
}
