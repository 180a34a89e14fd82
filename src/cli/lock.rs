//! `annulus lock`: runs a program while it holds a lock.
//!
//! Invariant: the lock is released only after the program has ended. If the lock is lost, the program is killed before
//! the key expires. `watchdog.rs` stops or kills it if this process is stopped or killed.

mod c_library;
mod program;
mod terminal;
mod watchdog;

use std::process::{Command, ExitStatus};
use std::time::Duration;

use annulus_client::{BlockingLock, Error, LockOptions};

use crate::cli::arguments::LockArguments;
use crate::cli::lock::program::Program;
use crate::cli::output::print_error;
use crate::cli::remote::{TIMEOUT_LONG, connect_to_namespace, failure};
use crate::cli::signals::Signals;
use crate::cli::{Cause, Exit, Failure, Outcome, data};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest time for which the program runs while this process is stopped.
const PATIENCE_MAX: Duration = Duration::from_secs(1);

/// The default timeout of requests follows `--wait` down to this.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

pub(super) fn run(arguments: LockArguments) -> Outcome {
    let key = data::key(&arguments.key)?;
    let mut options = LockOptions::default()
        .with_ttl(arguments.ttl.0)
        .with_owner(arguments.owner.unwrap_or_default());
    options.wait = arguments.wait.map(|span| span.0);
    let timeout = options.wait.map_or(TIMEOUT_LONG, |wait| wait.clamp(TIMEOUT_MIN, TIMEOUT_LONG));
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, timeout)?;
    let key = &data::stored_key(&namespace, key, arguments.item.as_deref())?;
    let lock = namespace.lock(key, &options).map_err(failure_to_acquire)?;
    let signals = Signals::catch_with_hangup()?;
    let name = arguments.program[0].display();
    let mut command = Command::new(&arguments.program[0]);
    command.args(&arguments.program[1..]).env("ANNULUS_LOCK_TOKEN", lock.token().to_string());
    // The key outlives the loss by at least a tenth of the TTL.
    let started = Program::start(command, (options.ttl / 10).min(PATIENCE_MAX));
    let ended = started.map(|it| supervise(it, &lock, &signals, options.ttl / 20));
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

/// `grace` is the time from SIGTERM to SIGKILL after a loss. A program that is stopped must end with all its processes.
#[expect(clippy::disallowed_methods, reason = "a tool may sleep; no shard runs here")]
fn supervise(
    mut program: Program,
    lock: &BlockingLock,
    signals: &Signals,
    grace: Duration,
) -> ExitStatus {
    let mut is_stopping = false;
    while !lock.lost_within(POLL_INTERVAL) {
        let status = program.status();
        if signals.has_arrived() && !std::mem::replace(&mut is_stopping, true) {
            program.signal(libc::SIGTERM);
            // It may be waiting for the terminal.
            program.signal(libc::SIGCONT);
        }
        if let Some(status) = status.filter(|_| !(is_stopping && program.has_processes())) {
            return status;
        }
        if lock.is_held() {
            program.let_run();
        }
    }
    program.signal(libc::SIGTERM);
    for _ in 0..grace.min(Duration::from_secs(5)).as_millis() / POLL_INTERVAL.as_millis() {
        program.report();
        std::thread::sleep(POLL_INTERVAL);
    }
    loop {
        program.signal(libc::SIGKILL);
        std::thread::sleep(POLL_INTERVAL);
        if let Some(status) = program.status().filter(|_| !program.has_processes()) {
            return status;
        }
    }
}
