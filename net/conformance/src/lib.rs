//! The conformance kit: tests a client driver, wrapped in a test program, against mock servers on loopback.
//! `docs/reference/conformance.md` specifies the test program.
//!
//! Invariant: a scenario fails only if the driver breaks a MUST of the rules for drivers. Checks follow from the order of
//! messages or from lower bounds of time, so a slow host delays a scenario without failing it.

#![forbid(unsafe_code)]
#![expect(clippy::disallowed_methods, reason = "the kit is a tool with threads, not a shard")]

mod check;
mod mock;
mod program;
mod scenarios;
mod session;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::{fmt, io, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::scenarios::{GROUPS, Scenario};
use crate::session::{START_PATIENCE, Session, Setup, StartError};

/// The commands that a test program knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commands {
    /// All commands, tags and options.
    All,
    /// `get`, `put`, `delete` and `sleep`, with a fixed timeout. Most scenarios need more, and are left out.
    Basic,
}

/// What the kit runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// The test program and its arguments.
    pub program: Vec<OsString>,
    /// The name of the only scenario to run.
    pub only: Option<String>,
    /// The commands that the program knows.
    pub commands: Commands,
}

/// The result of one scenario.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The name of the scenario.
    pub scenario: &'static str,
    /// The broken rule and what the server saw, or `None` if the driver has passed.
    pub failure: Option<String>,
    /// After a failure, the last lines that the program wrote to standard error. Otherwise, a line if the
    /// scenario does not apply to the driver.
    pub log: String,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.failure {
            None => write!(f, "ok      {}", self.scenario),
            Some(failure) => write!(f, "FAILED  {}: {failure}", self.scenario),
        }
    }
}

/// Why the kit has not run to its end.
#[derive(Debug, thiserror::Error)]
pub enum KitError {
    /// [`Options::program`] is empty.
    #[error("no program given: name the program that runs your driver")]
    NoProgram,
    /// [`Options::only`] names no scenario.
    #[error("unknown scenario `{0}`: expected one of `{names}`", names = scenario_names().join("`, `"))]
    UnknownScenario(String),
    /// The test program cannot be started.
    #[error("cannot start `{}`: {error}", .program.display())]
    Start {
        /// The first word of [`Options::program`].
        program: OsString,
        /// The error of the system.
        error: io::Error,
    },
    /// The signal handlers cannot be installed.
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    /// The stop flag was set.
    #[error("interrupted before all scenarios had run")]
    Interrupted,
}

/// The names of all scenarios, in the order of their verdicts.
#[must_use]
pub fn scenario_names() -> Vec<&'static str> {
    GROUPS.iter().flat_map(|group| group.scenarios).map(|scenario| scenario.name).collect()
}

/// A flag for [`run`] that SIGINT, SIGTERM and SIGHUP set, instead of ending the process.
///
/// # Errors
/// [`KitError::Signals`].
pub fn stop_on_signals() -> Result<Arc<AtomicBool>, KitError> {
    let stop = Arc::default();
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&stop)).map_err(KitError::Signals)?;
    }
    Ok(stop)
}

/// Runs the scenarios, reports each verdict, and returns the number of failures. All programs have ended when it returns.
///
/// # Errors
/// The options are invalid, the program cannot be started, or `stop` was set.
pub fn run(
    options: &Options,
    stop: &AtomicBool,
    report: &mut dyn FnMut(&Verdict),
) -> Result<usize, KitError> {
    if options.program.is_empty() {
        return Err(KitError::NoProgram);
    }
    let is_selected = |scenario: &&Scenario| {
        options.only.as_ref().is_none_or(|name| name == scenario.name)
            && (options.commands == Commands::All || scenario.needs == Commands::Basic)
    };
    let (sender, verdicts) = mpsc::channel();
    let (mut count, mut failures) = (0, 0);
    let started = thread::scope(|scope| {
        let mut groups = Vec::new();
        for group in GROUPS {
            let scenarios: Vec<&Scenario> = group.scenarios.iter().filter(is_selected).collect();
            let (mut index, sender) = (count, sender.clone());
            count += scenarios.len();
            groups.push(scope.spawn(move || {
                run_group(options, stop, group.setup, &scenarios, &mut |verdict| {
                    // The receiver is gone only after a panic.
                    let _ = sender.send((index, verdict));
                    index += 1;
                })
            }));
        }
        drop(sender);
        let (mut waiting, mut next) = (BTreeMap::new(), 0);
        for (index, verdict) in verdicts {
            waiting.insert(index, verdict);
            while let Some(verdict) = waiting.remove(&next) {
                failures += usize::from(verdict.failure.is_some());
                report(&verdict);
                next += 1;
            }
        }
        groups.into_iter().try_for_each(|group| group.join().expect("a scenario has panicked"))
    });
    started.map_err(|error| KitError::Start { program: options.program[0].clone(), error })?;
    match &options.only {
        _ if stop.load(Ordering::Relaxed) => Err(KitError::Interrupted),
        Some(name) if count == 0 => Err(KitError::UnknownScenario(name.clone())),
        _ => Ok(failures),
    }
}

/// Runs scenarios one after another. They share a program until one fails, because starting a program can be expensive.
/// Returns an error only if the program cannot be started.
fn run_group(
    options: &Options,
    stop: &AtomicBool,
    setup: Setup,
    scenarios: &[&Scenario],
    report: &mut dyn FnMut(Verdict),
) -> io::Result<()> {
    // Only `load` restores a client's retry budget quickly.
    let is_shared = options.commands == Commands::All;
    let (mut kept, mut start_failure) = (None, None);
    for (index, scenario) in scenarios.iter().enumerate() {
        if kept.is_none() && start_failure.is_none() {
            start_failure = match Session::start(options, setup, stop) {
                Ok(session) => kept.insert(session).connect(START_PATIENCE).err(),
                Err(StartError::Mock(violation)) => Some(violation),
                Err(StartError::Program(error)) => return Err(error),
            };
        }
        let mut failure = start_failure.clone();
        if let (None, Some(session)) = (&failure, &mut kept) {
            failure = session.play(scenario.script).err();
            if failure.is_none() && is_shared && index + 1 == scenarios.len() {
                failure = session.end().err();
            }
        }
        if stop.load(Ordering::Relaxed) {
            return Ok(());
        }
        let exemption = kept.as_mut().and_then(|session| session.exemption.take());
        let note = exemption.map(|reason| format!("        not applicable: {reason}\n"));
        let ended = kept.take_if(|_| failure.is_some() || !is_shared);
        let log =
            ended.filter(|_| failure.is_some()).map(Session::into_log).or(note).unwrap_or_default();
        report(Verdict { scenario: scenario.name, failure: failure.map(|it| it.to_string()), log });
    }
    Ok(())
}
