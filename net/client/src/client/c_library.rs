//! The functions of the C library that the standard library does not offer: `atexit`, and the clock since boot.
//!
//! Invariant: they have safe wrappers here, so that no other file of the client contains `unsafe`.

#![expect(unsafe_code, reason = "the standard library offers neither function")]

use std::ffi::c_int;

// SAFETY: this is the signature in the C standard, and any function may be registered from any thread.
unsafe extern "C" {
    safe fn atexit(function: extern "C" fn()) -> c_int;
}

/// Registers `function`, which runs before the destructors of C libraries. Functions run in the reverse order of their
/// registration. Returns whether that has succeeded.
#[must_use]
pub(super) fn at_exit(function: extern "C" fn()) -> bool {
    atexit(function) == 0
}

/// Reads `CLOCK_BOOTTIME`, which continues while the host is suspended, and ignores steps of the wall clock.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
pub(super) fn boot_nanos() -> Option<u64> {
    const CLOCK_BOOTTIME: c_int = 7;
    // SAFETY: on 64-bit Linux, a `timespec` consists of two 64-bit integers. The function writes only those.
    unsafe extern "C" {
        safe fn clock_gettime(clock: c_int, time: &mut [u64; 2]) -> c_int;
    }
    let mut time = [0; 2];
    (clock_gettime(CLOCK_BOOTTIME, &mut time) == 0).then(|| time[0] * 1_000_000_000 + time[1])
}

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
pub(super) fn boot_nanos() -> Option<u64> {
    None
}
