//! Scheduler time slice of a shard's thread where it shares its core with others.
//!
//! Linux lets a thread that has just woken wait until the running one has used its slice, 1.4 ms and
//! more, unless its own is shorter. A shard works for some microseconds and sleeps again, so it
//! requests the shortest slice and alternates with the other threads instead of waiting for them. That
//! costs them only context switches; each keeps its share of the core. Measured with three nodes on two
//! cores with other load: p99 of gets 8.3 ms, with short slices 4.8; of puts 36 and 14.
//!
//! Invariant: nothing else about the thread's scheduling changes. Kernels before 6.12 do not
//! support the request, and ignore it.

use std::mem::{size_of, zeroed};

/// The shortest slice that the kernel grants, in nanoseconds.
const SLICE_NANOS: u64 = 100_000;

/// Scheduling attributes of the calling thread; `None` where the kernel does not report them.
fn scheduling() -> Option<libc::sched_attr> {
    // SAFETY: plain numbers, for which zero is a value.
    let mut attributes: libc::sched_attr = unsafe { zeroed() };
    let size = size_of::<libc::sched_attr>();
    // SAFETY: the kernel fills at most `size` bytes of the struct, which lives until it returns.
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    (result == 0).then_some(attributes)
}

/// Requests short slices for the calling thread, if it has the normal scheduling policy.
pub(super) fn shorten() {
    let Some(mut attributes) = scheduling() else { return };
    if attributes.sched_policy == libc::SCHED_OTHER.cast_unsigned() {
        attributes.sched_runtime = SLICE_NANOS;
        // SAFETY: the kernel reads the struct, whose size is in it. A refusal changes nothing.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortening_the_time_slice_keeps_other_settings() {
        std::thread::spawn(|| {
            let before = scheduling().unwrap();
            shorten();
            let after = scheduling().unwrap();
            assert_eq!(
                (after.sched_policy, after.sched_nice),
                (before.sched_policy, before.sched_nice)
            );
            // 0: the kernel does not support such slices.
            let is_known = before.sched_runtime > 0;
            assert_eq!(after.sched_runtime, if is_known { SLICE_NANOS } else { 0 });
        })
        .join()
        .unwrap();
    }
}
