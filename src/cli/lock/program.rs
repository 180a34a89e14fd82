//! The program of `annulus lock`, together with all processes that it starts.
//!
//! Invariant: this process adopts their orphans, so they remain its descendants until they end.

use std::io::{self, IsTerminal as _, PipeWriter, Read as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};

use libc::pid_t;

pub(super) struct Program {
    pid: pid_t,
    status: Option<ExitStatus>,
    watchdog: Option<Watchdog>,
}

impl Program {
    pub(super) fn start(mut command: Command) -> io::Result<Program> {
        // SAFETY: the call takes only integers.
        check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) })?;
        // A group of its own could not read from the terminal.
        let watchdog = (!io::stdin().is_terminal()).then(Watchdog::start).transpose()?;
        if let Some(watchdog) = &watchdog {
            command.process_group(watchdog.pid);
        }
        // SAFETY: one system call with integer arguments, which neither allocates nor takes a lock.
        let end_with_parent =
            || check(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) }).map(drop);
        // SAFETY: between fork and exec only that system call is made.
        unsafe { command.pre_exec(end_with_parent) };
        Ok(Program { pid: command.spawn()?.id().cast_signed(), status: None, watchdog })
    }

    /// Reaps the processes that have ended, and returns the status of the first one if it is among them.
    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        let mut status = 0;
        // SAFETY: the pointer is valid during the call.
        while let pid @ 1.. = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            if pid == self.pid {
                self.status.get_or_insert(ExitStatus::from_raw(status));
            }
            // Its ID may be reused, so it must not be killed.
            std::mem::forget(self.watchdog.take_if(|it| it.pid == pid));
        }
        self.status
    }

    pub(super) fn has_processes(&self) -> bool {
        !self.processes().is_empty()
    }

    pub(super) fn signal(&self, signal: i32) {
        for pid in self.processes() {
            kill(pid, signal);
        }
    }

    /// Parents come before their children.
    fn processes(&self) -> Vec<pid_t> {
        let with_parent = |entry: std::fs::DirEntry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let stat = std::fs::read(entry.path().join("stat")).ok()?;
            let parent = String::from_utf8_lossy(&stat)
                .rsplit(')')
                .next()?
                .split(' ')
                .nth(2)?
                .parse()
                .ok()?;
            Some((pid, parent))
        };
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let mut others: Vec<(pid_t, pid_t)> = entries.filter_map(with_parent).collect();
        let mut found = vec![std::process::id().cast_signed()];
        found.extend(self.status.is_none().then_some(self.pid));
        others.retain(|(pid, _)| {
            !found.contains(pid) && self.watchdog.as_ref().is_none_or(|it| it.pid != *pid)
        });
        while let Some(at) = others.iter().position(|(_, parent)| found.contains(parent)) {
            found.push(others.swap_remove(at).0);
        }
        found.split_off(1)
    }
}

/// The leader of the program's process group. It kills the group if this process is killed, which closes the pipe.
struct Watchdog {
    pid: pid_t,
    _pipe: PipeWriter,
}

impl Watchdog {
    fn start() -> io::Result<Watchdog> {
        let (mut reader, writer) = io::pipe()?;
        // SAFETY: the child makes only async-signal-safe system calls, and never returns.
        let pid = check(unsafe { libc::fork() })?;
        if pid == 0 {
            drop(writer);
            let _ = reader.read_exact(&mut [0]);
            kill(-std::process::id().cast_signed(), libc::SIGKILL);
            signal_hook::low_level::exit(0);
        }
        // SAFETY: the call takes only integers.
        check(unsafe { libc::setpgid(pid, pid) })?;
        Ok(Watchdog { pid, _pipe: writer })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        kill(self.pid, libc::SIGKILL);
        // SAFETY: the pointer may be null.
        unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), 0) };
    }
}

fn kill(pid: pid_t, signal: i32) {
    // SAFETY: the call takes only integers.
    unsafe { libc::kill(pid, signal) };
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
