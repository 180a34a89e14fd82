//! Runs a function when the process exits.
//!
//! Invariant: the function runs before the destructors of C libraries.

#![expect(unsafe_code, reason = "the standard library does not offer `atexit`")]

use std::ffi::c_int;

// SAFETY: this is the signature in the C standard, and any function may be registered from any thread.
unsafe extern "C" {
    safe fn atexit(function: extern "C" fn()) -> c_int;
}

/// Registers `function`. Functions run in the reverse order of their registration. Returns whether that has succeeded.
#[must_use]
pub(super) fn at_exit(function: extern "C" fn()) -> bool {
    atexit(function) == 0
}
