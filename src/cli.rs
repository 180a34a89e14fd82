//! The command line: parses the arguments, runs the command, returns its exit code.
//!
//! Invariant: only results go to stdout, everything else to stderr. The exit code is one of [`Exit`], whose
//! numbers scripts rely on. Each command shows an example under `--help`.

mod add;
mod admin;
mod backup;
mod backup_check;
mod cert;
mod changes;
mod compact;
mod compat;
mod config;
mod conformance;
mod data;
#[cfg(feature = "uring")]
mod dev;
mod doctor;
mod drain;
mod export;
mod extras;
mod handover;
mod health_check;
mod help;
mod hot;
mod http;
mod import;
mod init;
mod lines;
mod lock;
mod login;
mod members;
mod metadata;
mod months;
mod moves;
mod namespace;
mod nodes;
mod output;
mod plan;
mod pre_stop;
mod probe;
mod range;
mod recover;
#[cfg(feature = "uring")]
mod reference;
mod remote;
mod restore;
mod restore_observer;
mod restore_users;
mod scan;
#[cfg(feature = "uring")]
mod serve;
mod shell;
mod signals;
mod slow;
mod systemd;
mod tips;
mod top;
mod user;
mod wait;
mod watch;

use std::cell::RefCell;
use std::ffi::OsString;

use std::path::PathBuf;
use std::process::ExitCode;

use annulus_arguments::internal as arguments;

use annulus_cluster::NodeId;
use annulus_cluster::map::MemberState;
use annulus_tuning::terminal::redact_paths;
use clap::FromArgMatches;
use clap::error::{ContextKind, ContextValue};

use crate::cli::arguments::{Arguments, Command};

/// Exit code of a command. Scripts rely on the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Exit {
    /// Success.
    Success = 0,
    /// Not found, a condition that does not hold, or damage found.
    Negative = 1,
    /// Bad usage or bad input.
    Usage = 2,
    /// No node could be reached.
    Unreachable = 3,
    /// Refused; nothing was started.
    NotStarted = 4,
    /// The change may have been applied.
    MayBeApplied = 5,
}

impl Exit {
    /// Every exit code with its meaning, for `--help` and the reference manual.
    const MEANINGS: [(Exit, &str); 6] = [
        (Exit::Success, "Success"),
        (
            Exit::Negative,
            "Not found, condition failed, siblings found, or a check or admin command failed",
        ),
        (Exit::Usage, "Invalid arguments or input"),
        (Exit::Unreachable, "No node could be reached, or the login was refused"),
        (
            Exit::NotStarted,
            "A request was not applied (refused or not started); earlier ones may have been",
        ),
        (Exit::MayBeApplied, "The change may have been applied"),
    ];
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// Why a command ended without a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    exit: Exit,
    cause: Cause,
    message: String,
}

/// The causes of a [`Failure`] that a command handles in a special way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// No address could be reached. Each field is set if it applies to at least one address.
    Unreachable {
        has_closed_port: bool,
        has_bad_certificate: bool,
    },
    /// `has_advice`: the node's message explains how to log in.
    LoginRefused {
        has_advice: bool,
    },
    PermissionDenied,
    /// The node does not know the command, because it runs an earlier release.
    UnknownCommand,
    /// The node does not know an argument, usually for the same reason.
    UnknownArgument,
    /// The change would leave the cluster without an administrator.
    LastAdministrator,
    /// The node cannot determine yet whether other nodes are lost.
    NotYetLost,
    /// An earlier command has begun to remove this node.
    AlreadyRemoved {
        node: NodeId,
        state: MemberState,
    },
    /// The node has not started the request, and a retry can succeed.
    NotStarted,
    Other,
}

impl Failure {
    fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure { exit, cause: Cause::Other, message: message.into() }
    }

    fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    fn negative(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Negative, message)
    }

    /// The exit code of the process. `retry_code` is the value of `--retry-exit-code`.
    fn code(&self, retry_code: Option<u8>) -> u8 {
        let may_retry = self.exit == Exit::NotStarted && self.cause == Cause::NotStarted;
        retry_code.filter(|_| may_retry).unwrap_or(self.exit as u8)
    }

    /// The same failure after the command has changed something: only this exit code says so.
    fn after_change(self) -> Failure {
        Failure::new(Exit::MayBeApplied, format!("the change was applied, but: {}", self.message))
    }

    /// The failure of an invalid option, from an error of the configuration.
    #[cfg(feature = "uring")]
    fn of_option(error: String) -> Failure {
        match compat::option_of(&error) {
            Some((option, what)) if variable_of(option).is_some() => {
                Failure::usage(format!("{}: {what}", name_of(option)))
            }
            _ => Failure::usage(error),
        }
    }
}

/// Result of a command.
type Outcome = Result<Exit, Failure>;

thread_local! {
    /// The arguments of the line that `annulus shell` is running.
    static SHELL_LINE: RefCell<Vec<OsString>> = const { RefCell::new(Vec::new()) };
}

/// Whether an option is among the arguments of the process or of the shell's current line.
fn is_flag_given(option: &str) -> bool {
    let flag = format!("--{option}");
    let is_flag = |given: OsString| {
        let given = given.to_string_lossy();
        given.strip_prefix(&flag).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    };
    std::env::args_os().chain(SHELL_LINE.with_borrow(Vec::clone)).any(is_flag)
}

/// The environment variable that an option's value comes from, if any. A flag takes precedence over it.
fn variable_of(option: &str) -> Option<String> {
    let variable = format!("ANNULUS_{}", option.to_uppercase().replace('-', "_"));
    let is_set = std::env::var_os(&variable).is_some();
    (is_set && !is_flag_given(option)).then_some(variable)
}

/// The source of an option's value, for messages: its environment variable or its flag.
fn name_of(option: &str) -> String {
    match variable_of(option) {
        Some(variable) => format!("the environment variable {variable}"),
        None => format!("--{option}"),
    }
}

/// The message for an invalid value of an environment variable; the parser's own would name the flag.
fn error_of_variable(error: &clap::Error) -> Option<String> {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    let flag = text(ContextKind::InvalidArg)?;
    let option = flag.strip_prefix("--")?.split([' ', '=']).next()?;
    let variable = variable_of(option)?;
    let name = format!("the environment variable {variable}");
    Some(match std::env::var_os(&variable).is_some_and(|value| value.is_empty()) {
        true => {
            format!("error: {name} is empty; unset it, or set it to a valid value for --{option}\n")
        }
        false => error.to_string().replace(&format!("'{flag}'"), &name),
    })
}

/// A suggestion for an unknown command.
fn tip_for(error: &clap::Error, line: &[OsString]) -> Option<String> {
    let words: Vec<_> = line.iter().skip(1).map(|word| word.to_string_lossy()).collect();
    tips::for_error(error, &words).map(|tip| format!("error: {tip}\n"))
}

/// Runs a command line and returns the exit code of the process.
pub fn run(line: impl IntoIterator<Item = OsString>) -> ExitCode {
    let line: Vec<OsString> = line.into_iter().collect();
    let parsed = help::parser().try_get_matches_from(&line).and_then(|matches| {
        for warning in months::warnings(&matches) {
            output::print_error(&format!("warning: {warning}"));
        }
        Ok((Arguments::from_arg_matches(&matches)?, matches))
    });
    let (arguments, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => {
            let Some(text) = error_of_variable(&error).or_else(|| tip_for(&error, &line)) else {
                return help::print(error, help::parser(), &line).into();
            };
            output::print_to_stderr(&text);
            return Exit::Usage.into();
        }
    };
    match dispatch(arguments.command) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            output::print_error(&redact_paths(&failure.message, &matches));
            failure.code(arguments.retry_exit_code).into()
        }
    }
}

/// The path of a per-user file: in the directory that `variable` names, or else in the subdirectory
/// `own` of the home directory.
fn user_file(variable: &str, own: &str, name: &str) -> Option<PathBuf> {
    let named = std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let directory = named.or_else(|| {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty())?;
        Some(PathBuf::from(home).join(own))
    });
    Some(directory?.join("annulus").join(name))
}

fn dispatch(command: Command) -> Outcome {
    match command {
        // These stop their nodes first.
        #[cfg(feature = "uring")]
        Command::Serve(_) | Command::Dev(_) => {}
        _ => signals::exit_on_signal()?,
    }
    match command {
        #[cfg(feature = "uring")]
        Command::Serve(arguments) => serve::run(*arguments),
        #[cfg(feature = "uring")]
        Command::Dev(arguments) => dev::run(arguments),
        Command::Init(arguments) => init::run(arguments),
        Command::Doctor(arguments) => doctor::run(*arguments),
        Command::Probe(arguments) => probe::run(arguments),
        Command::PreStop(arguments) => pre_stop::run(&arguments),
        Command::Put(arguments) => data::put(arguments),
        Command::Get(arguments) => data::get(arguments),
        Command::Del(arguments) => data::del(arguments),
        Command::Add(arguments) => add::run(&arguments),
        Command::Watch(arguments) => watch::run(&arguments),
        Command::Lock(arguments) => lock::run(arguments),
        Command::Range(arguments) => range::run(arguments),
        Command::Scan(arguments) => scan::run(arguments),
        Command::Shell(arguments) => shell::run(arguments),
        Command::Import(arguments) => import::run(arguments),
        Command::Export(arguments) => export::run(arguments),
        Command::Changes(arguments) => changes::run(arguments),
        Command::Ns(arguments) => namespace::run(arguments),
        Command::User(arguments) => user::run(arguments),
        Command::Login(arguments) => login::run(arguments),
        Command::Logout => login::logout(),
        Command::Invite(arguments) => user::invite(&arguments),
        Command::Cert(arguments) => cert::run(arguments),
        Command::Ring(arguments) => admin::ring(arguments),
        Command::Stats(arguments) => admin::stats(arguments),
        Command::Repair(arguments) => admin::repair(arguments),
        Command::Compact(arguments) => compact::run(arguments),
        Command::Status(arguments) => admin::status(arguments),
        Command::Top(arguments) => top::run(arguments),
        Command::Hot(arguments) => hot::run(arguments),
        Command::Slow(arguments) => slow::run(arguments),
        Command::Config(arguments) => config::run(arguments),
        Command::Decommission(arguments) => members::decommission(arguments),
        Command::Finalize(arguments) => admin::finalize(arguments),
        Command::Replace(arguments) => members::replace(arguments),
        Command::Recover(arguments) => recover::run(arguments),
        Command::Drain(arguments) => drain::run(arguments),
        Command::Weight(arguments) => admin::weight(arguments),
        Command::Moves(arguments) => moves::run(arguments),
        Command::Metadata(arguments) => metadata::run(arguments),
        Command::Rebalance(arguments) => admin::rebalance(arguments),
        Command::Split(arguments) => admin::split(arguments),
        Command::Snapshot(arguments) => admin::snapshot(arguments),
        Command::Completions(arguments) => extras::completions(arguments.shell),
        Command::Conformance(arguments) => conformance::run(arguments),
        Command::Extras(arguments) => extras::run(&arguments),
        Command::Backup(arguments) => backup::backup(arguments),
        Command::Restore(arguments) => restore::fill(&arguments),
        Command::Inspect(arguments) => {
            let arguments::InspectArguments { verify, json, records, .. } = arguments;
            let options = crate::inspect::Options { verify, json, records };
            crate::inspect::run(&arguments.path, options, &mut output::Output::stdout())
                .map(|clean| if clean { Exit::Success } else { Exit::Negative })
                .map_err(|error| Failure::usage(error.to_string()))
        }
    }
}
