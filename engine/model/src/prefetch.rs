//! Prefetches cache lines before they are needed.

use std::rc::Rc;
use std::slice;

const LINE_SIZE: usize = 64;
/// Lines with the header, key and value of a small record.
const RECORD_LINES: usize = 3;
/// The processor prefetches the rest of a longer record by itself.
const RECORD_LINES_MAX: usize = 18;

/// Starts to load `count` lines from the slice's first element on, without waiting.
#[inline]
pub fn lines<T>(slice: &[T], count: usize) {
    lines_at(slice.as_ptr().cast(), count);
}

/// Starts to load a small shared value, and the reference counts that are stored before it.
#[inline]
pub fn shared<T>(value: &Rc<T>) {
    const COUNTS_SIZE: usize = 2 * size_of::<usize>();
    let first = Rc::as_ptr(value).cast::<i8>().wrapping_sub(COUNTS_SIZE);
    lines_at(first, (first.addr() % LINE_SIZE + COUNTS_SIZE + size_of::<T>()).div_ceil(LINE_SIZE));
}

#[inline]
fn lines_at(first: *const i8, count: usize) {
    for index in 0..count {
        let address = first.wrapping_add(index * LINE_SIZE);
        #[cfg(target_arch = "x86_64")]
        {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            // SAFETY: a prefetch changes no state of the program and cannot fault, wherever the
            // address points.
            unsafe { _mm_prefetch::<_MM_HINT_T0>(address) };
        }
        #[cfg(target_arch = "aarch64")]
        // SAFETY: as above. The intrinsic for this instruction is not stable.
        unsafe {
            std::arch::asm!(
                "prfm pldl1keep, [{}]",
                in(reg) address,
                options(nostack, readonly, preserves_flags)
            );
        }
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let _ = address;
    }
}

/// Starts to load the whole slice.
#[inline]
pub fn all<T>(slice: &[T]) {
    let before = slice.as_ptr().addr() % LINE_SIZE;
    lines(slice, (before + size_of_val(slice)).div_ceil(LINE_SIZE));
}

/// Starts to load the record that `bytes` begin with, if it is small, or else its beginning.
#[inline]
pub fn record(bytes: &[u8]) {
    lines(bytes, RECORD_LINES);
}

/// The same for a record whose value has about `value_size` bytes.
#[doc(hidden)]
#[inline]
pub fn sized_record(bytes: &[u8], value_size: usize) {
    lines(bytes, (2 + value_size / LINE_SIZE).min(RECORD_LINES_MAX));
}

/// Starts to load the line where the value begins.
#[inline]
pub fn value<T>(value: &T) {
    lines(slice::from_ref(value), 1);
}
