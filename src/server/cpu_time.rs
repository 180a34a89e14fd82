//! The CPU time of a shard's thread, by which Redis scripts are limited. Unlike elapsed time, it does not advance while
//! other programs use the core.

use std::time::Duration;

/// The CPU time that the calling thread has used.
pub(super) fn of_thread() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a writable timespec that outlives the call.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    assert_eq!(result, 0, "Linux has this clock");
    Duration::new(time.tv_sec.cast_unsigned(), u32::try_from(time.tv_nsec).unwrap_or(0))
}
