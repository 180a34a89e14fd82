//! The functions of the C library that the standard library does not offer: `atexit`, the clock since boot, and
//! memory that a fork clears.
//!
//! Invariant: they have safe wrappers here, so that no other file of the client contains `unsafe`.

#![expect(unsafe_code, reason = "the standard library offers none of these functions")]

use std::ffi::c_int;
use std::sync::atomic::AtomicU32;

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

/// A word that is zero at first, and again in each child process. `None` if the kernel cannot provide that.
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
#[inline]
pub(super) fn word_cleared_by_fork() -> Option<&'static AtomicU32> {
    use std::ptr::{dangling_mut, null_mut};
    use std::sync::atomic::{AtomicPtr, Ordering};

    /// Null before the first call, and dangling if that has failed. A fork could leave a lock held, so threads that
    /// race may each map a page.
    static WORD: AtomicPtr<AtomicU32> = AtomicPtr::new(null_mut());

    #[cold]
    fn map() -> *mut AtomicU32 {
        const READ_AND_WRITE: c_int = 3;
        const PRIVATE_AND_ANONYMOUS: c_int = 0x22;
        const MADV_WIPEONFORK: c_int = 18;
        // The kernel rounds it up to a page.
        const SIZE: usize = 4;
        unsafe extern "C" {
            fn mmap(
                at: *mut AtomicU32,
                size: usize,
                protection: c_int,
                flags: c_int,
                fd: c_int,
                offset: i64,
            ) -> *mut AtomicU32;
            fn madvise(at: *mut AtomicU32, size: usize, advice: c_int) -> c_int;
        }
        // SAFETY: the kernel chooses the address, and the advice concerns only that new page.
        let word = unsafe {
            let page = mmap(null_mut(), SIZE, READ_AND_WRITE, PRIVATE_AND_ANONYMOUS, -1, 0);
            // An emulator that accepts invalid advice may ignore the valid one too.
            let is_cleared = page.addr() != usize::MAX
                && madvise(page, SIZE, -1) != 0
                && madvise(page, SIZE, MADV_WIPEONFORK) == 0;
            if is_cleared { page } else { dangling_mut() }
        };
        WORD.store(word, Ordering::Release);
        word
    }

    let word = Some(WORD.load(Ordering::Acquire)).filter(|it| !it.is_null()).unwrap_or_else(map);
    // SAFETY: any other pointer is the start of a zeroed page that is never unmapped, and is accessed only atomically.
    (word != dangling_mut()).then(|| unsafe { &*word })
}

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
pub(super) fn word_cleared_by_fork() -> Option<&'static AtomicU32> {
    None
}
