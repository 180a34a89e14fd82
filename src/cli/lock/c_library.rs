//! Safe wrappers of the calls that the parts of `annulus lock` share.

use std::io;

use libc::pid_t;

pub(super) fn kill(pid: pid_t, signal: i32) {
    // SAFETY: the call takes only integers.
    unsafe { libc::kill(pid, signal) };
}

pub(super) fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
