//! The processes of a comparison's servers.
//!
//! Invariant: a process runs in a directory of its own, without the user's configuration, and is killed when its
//! [`Process`] is dropped or the thread that started it ends.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::words;
use crate::clock::now;
use crate::run::{Failed, is_interrupted, shell_line};

const POLL: Duration = Duration::from_millis(100);
pub(super) const START_TIME_MAX: Duration = Duration::from_secs(60);

pub(super) fn failed(message: String) -> Failed {
    Failed { message, code: 3 }
}

pub(super) fn pause() -> Result<(), Failed> {
    pause_until(now() + POLL)
}

/// Fails soon after an interrupt.
#[expect(clippy::disallowed_methods, reason = "it waits for other processes")]
pub(super) fn pause_until(end: Instant) -> Result<(), Failed> {
    while !is_interrupted() {
        let Some(left) = end.checked_duration_since(now()) else { return Ok(()) };
        std::thread::sleep(left.min(POLL));
    }
    Err(failed("interrupted".to_owned()))
}

/// Converts the result of a system call.
pub(super) fn check_call(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(super) fn free_ports(count: usize) -> Result<Vec<u16>, Failed> {
    let ports = || -> io::Result<_> {
        let bind = |_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let listeners = (0..count).map(bind).collect::<io::Result<Vec<_>>>()?;
        listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
    };
    ports().map_err(|error| failed(format!("cannot find free ports: {error}")))
}

/// A command without the variables that could direct it to the user's own cluster.
pub(super) fn isolated_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (variable, _) in std::env::vars_os() {
        let name = variable.as_encoded_bytes();
        if name.starts_with(b"ANNULUS_") || name.starts_with(b"ETCD_") {
            command.env_remove(variable);
        }
    }
    command.stdin(Stdio::null());
    command
}

pub(super) struct Process {
    child: Child,
    command: Command,
    log_path: PathBuf,
    pub(super) command_line: String,
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl Process {
    /// Creates `dir`, and starts the program in it.
    pub(super) fn spawn(
        program: &Path,
        options: Vec<String>,
        dir: &Path,
        cores: Option<String>,
        group: Option<u32>,
    ) -> io::Result<Process> {
        let mut line = cores.map_or_else(Vec::new, |list| words(&format!("taskset -c {list}")));
        line.push(program.to_string_lossy().into_owned());
        line.extend(options);
        let log_path = dir.join("output.txt");
        let log = fs::create_dir_all(dir).and_then(|()| File::create(&log_path))?;
        let mut command = isolated_command(Path::new(&line[0]));
        command.args(&line[1..]).current_dir(dir).stdout(log.try_clone()?).stderr(log);
        if let Some(group) = group {
            command.gid(group);
        }
        // SAFETY: between the fork and the exec, the closure makes one system call, which takes no pointer.
        unsafe {
            command.pre_exec(|| {
                check_call(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong))
            });
        }
        Ok(Process { child: command.spawn()?, command, log_path, command_line: shell_line(line) })
    }

    pub(super) fn signal(&mut self, signal: libc::c_int) -> io::Result<()> {
        if let Some(exit) = self.exit() {
            return Err(io::Error::other(format!("the node has ended {exit}")));
        }
        // SAFETY: the call takes no pointer. The child has not been reaped, so no other process has its ID.
        check_call(unsafe { libc::kill(self.id().cast_signed(), signal) })
    }

    /// Moves all its threads to the cores, a list for `taskset`. Fails if a thread ends meanwhile.
    pub(super) fn pin(&self, cores: &str) -> io::Result<()> {
        // A thread that starts during the first pass may inherit the earlier cores.
        for _ in 0..2 {
            let line = format!("--all-tasks --pid --cpu-list {cores} {}", self.id());
            let output = isolated_command(Path::new("taskset")).args(words(&line)).output()?;
            if !output.status.success() {
                return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
            }
        }
        Ok(())
    }

    /// Starts the program again. Fails while it is still running.
    pub(super) fn respawn(&mut self) -> io::Result<()> {
        self.child.try_wait()?.ok_or_else(|| io::Error::other("its process has not ended"))?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status and the reason that it has printed, if it has ended.
    fn exit(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        let log = fs::read_to_string(&self.log_path).unwrap_or_default();
        // A usage error is followed by the usage.
        let reason =
            log.lines().find(|line| line.starts_with("error:")).or(log.lines().next_back());
        Some(format!("({status}): {}", reason.unwrap_or_default()))
    }
}

/// Repeats `attempt` until it succeeds, while the processes of the server `name` start.
pub(super) fn retry<R>(
    name: &str,
    processes: &mut [Process],
    attempt: impl FnMut() -> io::Result<R>,
) -> Result<R, Failed> {
    retry_within(START_TIME_MAX, name, processes, attempt)
}

pub(super) fn retry_within<R>(
    time_max: Duration,
    name: &str,
    processes: &mut [Process],
    mut attempt: impl FnMut() -> io::Result<R>,
) -> Result<R, Failed> {
    let begin = now();
    loop {
        if let Some(exit) = processes.iter_mut().find_map(Process::exit) {
            return Err(failed(format!("{name} failed to start {exit}")));
        }
        match attempt() {
            Ok(result) => return Ok(result),
            Err(error) if begin.elapsed() > time_max => {
                return Err(failed(format!("{name} is not ready after {time_max:?}: {error}")));
            }
            Err(_) => pause()?,
        }
    }
}
