//! Runs a function when the process exits, for crates that forbid `unsafe`.
//!
//! Invariant: the function runs before the destructors of C libraries.

use std::ffi::c_int;

// SAFETY: this is the signature in the C standard, and any function may be registered from any thread.
unsafe extern "C" {
    safe fn atexit(function: extern "C" fn()) -> c_int;
}

/// Registers `function`. Functions run in the reverse order of their registration. Returns whether that has succeeded.
#[must_use]
pub fn at_exit(function: extern "C" fn()) -> bool {
    atexit(function) == 0
}
