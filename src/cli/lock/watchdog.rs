//! The leader of the program's process group, which protects the lock when `annulus lock` cannot.
//!
//! Invariant: the program's groups are killed when this process ends, and stopped while this process does not report that it holds the
//! lock. The signals that a terminal sends to the group reach this process's group too.

use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use libc::pid_t;

use super::c_library::{check, kill};

/// The process group of `annulus lock`, for the signal handler of the watchdog.
static OUTER_GROUP: AtomicI32 = AtomicI32::new(0);

/// Most further groups that a report names. A report is then written as a whole.
const GROUPS_MAX: usize = 64;

/// The further process groups that the program has created, padded with zeros.
type Report = [[u8; size_of::<pid_t>()]; GROUPS_MAX];

pub(super) struct Watchdog {
    /// Also the ID of the group.
    pub(super) pid: pid_t,
    pipe: PipeWriter,
}

impl Watchdog {
    /// It stops the group after `patience` without a [report](Watchdog::report).
    pub(super) fn start(patience: Duration) -> io::Result<Watchdog> {
        let (reader, writer) = io::pipe()?;
        let patience_ms = i32::try_from(patience.as_millis()).unwrap_or(i32::MAX);
        // SAFETY: the calls take only integers.
        unsafe {
            check(libc::fcntl(writer.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK))?;
            OUTER_GROUP.store(libc::getpgrp(), Ordering::SeqCst);
        }
        // SAFETY: the child makes only async-signal-safe system calls, and never returns.
        let pid = check(unsafe { libc::fork() })?;
        if pid == 0 {
            drop(writer);
            watch(reader, patience_ms);
        }
        // SAFETY: the call takes only integers.
        check(unsafe { libc::setpgid(pid, pid) })?;
        Ok(Watchdog { pid, pipe: writer })
    }

    /// The lock is still held, and the program has these further groups.
    pub(super) fn report(&mut self, groups: &[pid_t]) {
        let report: Report = std::array::from_fn(|at| groups.get(at).unwrap_or(&0).to_le_bytes());
        // The pipe is full only if the watchdog is stopped.
        let _ = self.pipe.write(report.as_flattened());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        kill(self.pid, libc::SIGKILL);
        // SAFETY: the pointer may be null.
        unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), 0) };
    }
}

fn watch(mut reader: PipeReader, patience_ms: i32) -> ! {
    // SAFETY: all zeros are a valid `sigaction`, its pointer is valid during the calls, and the handler is async-signal-safe.
    unsafe {
        libc::setpgid(0, 0);
        let mut action: libc::sigaction = std::mem::zeroed();
        (action.sa_sigaction, action.sa_flags) = (relay as *const () as usize, libc::SA_SIGINFO);
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
    let group = std::process::id().cast_signed();
    let mut wanted = libc::pollfd { fd: reader.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut report: Report = [[0; _]; _];
    loop {
        // SAFETY: the pointer is valid during the call.
        let signal = match unsafe { libc::poll(&raw mut wanted, 1, patience_ms) } {
            0 => libc::SIGSTOP,
            1 if reader.read_exact(report.as_flattened_mut()).is_err() => libc::SIGKILL,
            _ => continue,
        };
        let others = report.into_iter().map(pid_t::from_le_bytes).take_while(|it| *it > 1);
        others.chain([group]).for_each(|group| kill(-group, signal));
    }
}

extern "C" fn relay(signal: i32, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid pointer to a handler with `SA_SIGINFO`.
    let is_from_terminal = unsafe { (*info).si_code } == libc::SI_KERNEL;
    // The kernel also sends SIGHUP to a stopped group when `annulus lock` is killed.
    if is_from_terminal && signal != libc::SIGHUP {
        kill(-OUTER_GROUP.load(Ordering::SeqCst), signal);
    }
}
