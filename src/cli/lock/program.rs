//! The program of `annulus lock`, together with all processes that it starts.
//!
//! Invariant: this process adopts their orphans, so they remain its descendants until they end.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use libc::pid_t;

use super::c_library::{check, kill};
use super::terminal::Terminal;
use super::watchdog::Watchdog;

/// A process can stop itself just after its group was continued, so that is repeated this often.
const CONTINUATIONS: u32 = 5;

/// The pause between two searches for process groups, as a multiple of the duration of one.
const SEARCH_PAUSE_FACTOR: u32 = 50;

pub(super) struct Program {
    pid: pid_t,
    status: Option<ExitStatus>,
    terminal: Option<Terminal>,
    watchdog: Option<Watchdog>,
    /// The signal that has stopped the watchdog, and so the whole group.
    stopped_by: Option<i32>,
    /// It has the terminal whenever this process would.
    wants_terminal: bool,
    continuations: u32,
    /// The groups of its processes besides that of the watchdog. `timeout` creates one, for example.
    groups: Vec<pid_t>,
    next_search: Option<Instant>,
}

impl Program {
    /// The program is stopped after `patience` without a call of [`Program::let_run`].
    pub(super) fn start(mut command: Command, patience: Duration) -> io::Result<Program> {
        // SAFETY: the call takes only integers.
        check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) })?;
        let watchdog = Watchdog::start(patience)?;
        command.process_group(watchdog.pid);
        // SAFETY: one system call with integer arguments, which neither allocates nor takes a lock.
        let end_with_parent =
            || check(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) }).map(drop);
        // SAFETY: between fork and exec only that system call is made.
        unsafe { command.pre_exec(end_with_parent) };
        let mut program = Program {
            pid: command.spawn()?.id().cast_signed(),
            status: None,
            terminal: Terminal::open(),
            watchdog: Some(watchdog),
            stopped_by: None,
            // In a pipeline, another command may need the terminal.
            wants_terminal: io::stdin().is_terminal() && io::stdout().is_terminal(),
            continuations: 0,
            groups: Vec::new(),
            next_search: None,
        };
        program.let_run();
        Ok(program)
    }

    /// Reaps the processes that have ended, and returns the status of the first one if it is among them.
    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        let (mut raw, options) = (0, libc::WNOHANG | libc::WUNTRACED);
        // SAFETY: the pointer is valid during the call.
        while let pid @ 1.. = unsafe { libc::waitpid(-1, &raw mut raw, options) } {
            let status = ExitStatus::from_raw(raw);
            if let Some(signal) = status.stopped_signal() {
                let is_group = self.watchdog.as_ref().is_some_and(|it| it.pid == pid);
                self.stopped_by = is_group.then_some(signal).or(self.stopped_by);
                continue;
            }
            if pid == self.pid {
                self.status.get_or_insert(status);
            }
            // Its ID may be reused, so it must not be killed.
            std::mem::forget(self.watchdog.take_if(|it| it.pid == pid));
        }
        self.status
    }

    /// The lock was held just now. Does for a stopped program what a shell does for its job.
    pub(super) fn let_run(&mut self) {
        let Some(group) = self.watchdog.as_ref().map(|it| it.pid) else { return };
        self.find_groups(group);
        self.report();
        if self.stopped_by == Some(libc::SIGTSTP) {
            // Ctrl-Z. The lock is not renewed until this process continues, and the caller then checks it again.
            self.groups.iter().chain([&group]).for_each(|it| kill(-it, libc::SIGSTOP));
            self.terminal.iter_mut().for_each(Terminal::take_back);
            self.stopped_by = Some(libc::SIGSTOP);
            return kill(0, libc::SIGTSTP);
        }
        let needs_terminal = matches!(self.stopped_by, Some(libc::SIGTTIN | libc::SIGTTOU));
        self.wants_terminal |= needs_terminal;
        let has_terminal =
            self.wants_terminal && self.terminal.as_mut().is_some_and(|it| it.lend(group));
        if self.stopped_by.take_if(|_| has_terminal || !needs_terminal).is_some() {
            self.continuations = CONTINUATIONS;
        }
        if self.continuations > 0 {
            self.continuations -= 1;
            self.groups.iter().chain([&group]).for_each(|it| kill(-it, libc::SIGCONT));
        }
    }

    /// Keeps the watchdog from stopping the program. A stopped one stays stopped.
    pub(super) fn report(&mut self) {
        self.watchdog.iter_mut().for_each(|it| it.report(&self.groups));
    }

    #[expect(clippy::disallowed_methods, reason = "a tool may read the clock; no shard runs here")]
    fn find_groups(&mut self, known: pid_t) {
        let began = Instant::now();
        if self.next_search.is_some_and(|it| began < it) {
            return;
        }
        // SAFETY: the call takes only integers.
        let group_of = |pid| unsafe { libc::getpgid(pid) };
        let is_further = |it: &pid_t| *it > 1 && ![known, group_of(0)].contains(it);
        self.groups = self.processes().into_iter().map(group_of).filter(is_further).collect();
        self.groups.sort_unstable();
        self.groups.dedup();
        self.next_search = Some(began + SEARCH_PAUSE_FACTOR * began.elapsed());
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
