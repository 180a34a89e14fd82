//! `annulus lock`: runs a program while it holds a lock.
//!
//! Invariant: the lock is released only after the program has ended. If the lock is lost, the program is killed before
//! the key expires, provided that this process is running.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use annulus_client::{BlockingLock, Error, LockOptions};

use crate::cli::arguments::LockArguments;
use crate::cli::output::print_error;
use crate::cli::remote::{TIMEOUT_LONG, connect_to_namespace, failure};
use crate::cli::signals::Signals;
use crate::cli::{Cause, Exit, Failure, Outcome, data};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn run(arguments: LockArguments) -> Outcome {
    let key = data::key(&arguments.key)?;
    let mut options = LockOptions::default()
        .with_ttl(arguments.ttl.0)
        .with_owner(arguments.owner.unwrap_or_default());
    options.wait = arguments.wait.map(|span| span.0);
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_LONG)?;
    let lock = namespace.lock(key, &options).map_err(failure_to_acquire)?;
    let signals = Signals::catch()?;
    let name = arguments.program[0].display();
    let mut command = Command::new(&arguments.program[0]);
    command.args(&arguments.program[1..]).env("ANNULUS_LOCK_TOKEN", lock.token().to_string());
    // The key outlives the loss by at least a tenth of the TTL.
    let ended =
        Program::start(command).and_then(|it| it.supervise(&lock, &signals, options.ttl / 20));
    let is_lost = !lock.is_held();
    if let Err(error) = lock.release() {
        print_error(&format!("warning: cannot release the lock, which will expire: {error}"));
    }
    signals.raise_again();
    match ended {
        Err(error) => Err(Failure::usage(format!("cannot run {name}: {error}"))),
        Ok(_) if is_lost => {
            Err(Failure::new(Exit::MayBeApplied, format!("the lock was lost while {name} ran")))
        }
        Ok(status) if status.success() => Ok(Exit::Success),
        Ok(status) => Err(Failure::negative(format!("{name} failed: {status}"))),
    }
}

fn failure_to_acquire(error: Error) -> Failure {
    let message = match error {
        Error::ConditionFailed { .. } => {
            "the lock is taken; `annulus get` shows its owner".to_owned()
        }
        // The exit code describes the program, which has not run.
        Error::MayBeApplied { message, .. } => format!("cannot acquire the lock: {message}"),
        error => return failure(error),
    };
    Failure { exit: Exit::NotStarted, cause: Cause::NotStarted, message }
}

struct Program {
    child: Child,
    /// Signals then reach its children too. Such a group could not read from the terminal.
    has_own_group: bool,
}

impl Program {
    fn start(mut command: Command) -> io::Result<Program> {
        let has_own_group = !io::stdin().is_terminal();
        if has_own_group {
            command.process_group(0);
        }
        // SAFETY: one system call with integer arguments, which neither allocates nor takes a lock.
        let end_with_parent = || match unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) }
        {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        };
        // SAFETY: between fork and exec only that system call is made.
        unsafe { command.pre_exec(end_with_parent) };
        Ok(Program { child: command.spawn()?, has_own_group })
    }

    /// `grace` is the time from SIGTERM to SIGKILL after a loss.
    #[expect(clippy::disallowed_methods, reason = "a tool may sleep; no shard runs here")]
    fn supervise(
        mut self,
        lock: &BlockingLock,
        signals: &Signals,
        grace: Duration,
    ) -> io::Result<ExitStatus> {
        let mut is_stopping = false;
        while !lock.lost_within(POLL_INTERVAL) {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if signals.has_arrived() && !std::mem::replace(&mut is_stopping, true) {
                self.signal(libc::SIGTERM);
            }
        }
        self.signal(libc::SIGTERM);
        std::thread::sleep(grace.min(Duration::from_secs(5)));
        self.signal(libc::SIGKILL);
        self.child.wait()
    }

    fn signal(&self, signal: i32) {
        let pid = libc::pid_t::try_from(self.child.id()).expect("a process id");
        // SAFETY: the call takes only integers. The child has not been reaped, so no other process has its ID.
        unsafe { libc::kill(if self.has_own_group { -pid } else { pid }, signal) };
    }
}
