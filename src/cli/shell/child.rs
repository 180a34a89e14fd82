//! Runs a command of the interactive shell in a child process.
//!
//! Invariant: Ctrl-C ends the command exactly as it does outside the shell, and the shell survives. Signal handlers and
//! priorities that a command sets do not affect later commands.

use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use crate::cli::Exit;

/// Whether this process has one thread, which [`run`] requires. A program that embeds the command line may have more.
pub(super) fn is_available() -> bool {
    std::fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() == 1)
}

/// Runs `command` in a copy of this process, and waits for it. Unlike a new program, a copy needs no arguments, which
/// are limited in size and would show keys and values to other users of the host.
pub(super) fn run(command: impl FnOnce() -> Exit) -> io::Result<ExitStatus> {
    assert!(is_available(), "only a process with one thread can be copied");
    io::stdout().flush()?;
    let _ignored = IgnoredInterrupt::new();
    // SAFETY: there is no other thread, so the child inherits no held lock and may run any code.
    let pid = unsafe { libc::fork() };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    if pid == 0 {
        // The line editor catches both signals.
        for signal in [libc::SIGINT, libc::SIGWINCH] {
            // SAFETY: the default action installs no handler.
            unsafe { libc::signal(signal, libc::SIG_DFL) };
        }
        std::process::exit(command() as i32);
    }
    let mut status = 0;
    // SAFETY: `status` is valid for the duration of the call.
    while unsafe { libc::waitpid(pid, &raw mut status, 0) } < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(ExitStatus::from_raw(status))
}

/// Ignores SIGINT until it is dropped. The terminal sends that signal to both processes.
struct IgnoredInterrupt {
    previous: libc::sigaction,
}

impl IgnoredInterrupt {
    fn new() -> IgnoredInterrupt {
        // SAFETY: all zeros are a valid `sigaction`, both pointers are valid, and ignoring installs no handler.
        unsafe {
            let mut previous = std::mem::zeroed();
            let ignore = libc::sigaction { sa_sigaction: libc::SIG_IGN, ..std::mem::zeroed() };
            libc::sigaction(libc::SIGINT, &raw const ignore, &raw mut previous);
            IgnoredInterrupt { previous }
        }
    }
}

impl Drop for IgnoredInterrupt {
    fn drop(&mut self) {
        // SAFETY: this restores the action that the kernel reported.
        unsafe { libc::sigaction(libc::SIGINT, &raw const self.previous, std::ptr::null_mut()) };
    }
}
