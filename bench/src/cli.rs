//! The command line of `annulus-bench`: a load generator for servers (`run`, `sweep`), a measurement of
//! the host (`limits`), a benchmark of the engine without a server (`embed`), and one of how long values block
//! a shard (`turns`).

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use annulus_tuning::months;
use annulus_tuning::terminal::{
    CommonOptions, is_help, redact, stderr_width, stdout_width, with_short_help, wrap,
};
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::terminal::{escape, print_message};
#[cfg(feature = "uring")]
use crate::{bare, embed, turns};
use crate::{compare, run};

/// Measure the performance of Annulus, and of other databases in the same way.
#[derive(Debug, Parser)]
// `main` wraps the lines, so clap lays them out for an unlimited width.
#[command(name = "annulus-bench", version, term_width = 0)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate load against a server and measure throughput and latency.
    Run(Box<run::RunCommand>),
    /// Raise the rate until a latency target is missed, and plot latency against throughput.
    Sweep(Box<run::sweep::SweepArgs>),
    /// Measure the limits of this host: a bare echo, a raw read and a raw durable write.
    #[cfg(feature = "uring")]
    Limits(bare::LimitsArgs),
    /// Compare Annulus with the other databases installed on this host.
    Compare(Box<compare::CompareCommand>),
    /// Measure latency and errors while one node of a local cluster fails.
    Failover(compare::failover::FailoverArgs),
    /// Measure the engine of one shard in this process, without a network.
    #[cfg(feature = "uring")]
    Embed(embed::EmbedArgs),
    /// Measure how long values of each size block other requests of a shard.
    #[cfg(feature = "uring")]
    Turns(turns::TurnsArgs),
}

/// The options that `-h` shows, for the commands that have too many for one screen.
#[doc(hidden)]
pub const COMMON_OPTIONS: CommonOptions<'_> = &[
    ("run", "addr workload keys conns depth duration preload json"),
    ("sweep", "latency addr workload keys preload html"),
    ("limits", "dir duration save json"),
    ("compare", "with keys value-size duration dir html nodes"),
    ("failover", "events duration rate svg json"),
    ("embed", "dir keys value-size inflight core"),
];

/// The definition of the command line, for the reference manual.
#[must_use]
pub fn definition() -> clap::Command {
    Cli::command()
}

/// Runs the program and returns its exit code.
pub fn main() -> ExitCode {
    main_with_version(env!("CARGO_PKG_VERSION").to_owned())
}

/// Like [`main`], with the text that `--version` prints after the program's name.
#[doc(hidden)]
pub fn main_with_version(version: String) -> ExitCode {
    let matches = Cli::command().version(version).try_get_matches().inspect(warn_of_months);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return print_usage(error),
    };
    match cli.command {
        Command::Run(args) => run::execute(&args),
        Command::Sweep(args) => run::sweep::main(&args),
        #[cfg(feature = "uring")]
        Command::Limits(args) => bare::main(&args),
        Command::Compare(args) => compare::execute(&args),
        Command::Failover(args) => compare::failover::main(&args),
        #[cfg(feature = "uring")]
        Command::Embed(args) => with_backend(|| embed::main(&args)),
        #[cfg(feature = "uring")]
        Command::Turns(args) => with_backend(|| turns::main(&args)),
    }
}

/// Warns about every duration with the unit `M`.
fn warn_of_months(matches: &ArgMatches) {
    for id in matches.ids().map(clap::Id::as_str) {
        if matches.try_get_one::<Duration>(id).is_ok() {
            let texts = matches.get_raw(id).into_iter().flatten().filter_map(|text| text.to_str());
            for warning in texts.filter_map(|text| months::warning(&id.replace('_', "-"), text)) {
                print_message(&format!("warning: {warning}"));
            }
        }
    }
    if let Some((_, below)) = matches.subcommand() {
        warn_of_months(below);
    }
}

/// Runs a command that contains a shard, with the I/O back end that `ANNULUS_IO` selects. Reports a fallback.
#[cfg(feature = "uring")]
fn with_backend(command: impl FnOnce() -> ExitCode) -> ExitCode {
    use annulus_engine::io_backend::{IoMode, fallback_reason};

    let wanted = std::env::var("ANNULUS_IO").ok().filter(|text| !text.is_empty());
    match wanted.map_or(Ok(IoMode::Auto), |text| text.parse()) {
        Ok(mode) => {
            mode.select();
        }
        Err(error) => {
            print_message(&format!("invalid ANNULUS_IO: {error}"));
            return ExitCode::from(2);
        }
    }
    let code = command();
    if let Some(reason) = fallback_reason() {
        print_message(&format!("measured with the slower I/O back end `threads`: {reason}"));
    }
    code
}

/// Prints help to stdout or a usage error to stderr, and returns the exit code.
fn print_usage(error: clap::Error) -> ExitCode {
    let error = match is_help(&error) {
        true => {
            with_short_help(definition(), COMMON_OPTIONS).try_get_matches().err().unwrap_or(error)
        }
        false => error,
    };
    // A usage error repeats the invalid argument.
    let text = escape(&redact(&error.render().to_string()));
    if error.use_stderr() {
        eprint!("{}", if is_help(&error) { wrap(&text, stderr_width()) } else { text });
        return ExitCode::from(2);
    }
    // A closed pipe does not change the exit code.
    let _ = std::io::stdout().write_all(wrap(&text, stdout_width()).as_bytes());
    ExitCode::SUCCESS
}
