//! Runs the test programs of drivers against three real nodes that are killed and paused in turn, and checks the results.
//!
//! All programs work on the same keys at the same time. `docs/reference/conformance.md` specifies a test program. The
//! seed determines the faults and the random choices, but not the timing, so a violation is printed with its history.
//!
//! | file | job |
//! | --- | --- |
//! | `sandbox.rs`, `cluster.rs`, `programs.rs` | the processes and files |
//! | `command.rs`, `reply.rs` | the lines to and from a test program |
//! | `workload.rs` | which command comes next |
//! | `run.rs` | the phases of a run |
//! | `progress.rs` | what each driver must achieve in a phase |
//! | `verify.rs` | the histories for the checkers |
//! | `export.rs` | the history for Porcupine |

#![forbid(unsafe_code)]
#![expect(clippy::disallowed_methods, reason = "real processes run in real time")]

mod cluster;
mod command;
mod export;
mod programs;
mod progress;
mod reply;
mod run;
mod sandbox;
#[cfg(test)]
mod tests;
mod verify;
mod workload;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use annulus_engine::model::rng::Rng;
use clap::Parser;

use crate::cluster::Cluster;
use crate::programs::Programs;
use crate::reply::{Exchange, Failure};
use crate::run::Run;
use crate::sandbox::Sandbox;
use crate::verify::Report;

type Fallible<T> = Result<T, Box<dyn Error>>;

/// Violations that are printed with their histories.
const VIOLATIONS_SHOWN_MAX: usize = 5;
/// A wrong history needs the longest search, so undecided registers can hide violations.
const UNDECIDED_PERCENT_MAX: usize = 2;

/// Test drivers against three real nodes that are killed and paused in turn.
#[derive(Parser)]
struct Options {
    /// The `annulus` program.
    annulus: PathBuf,
    /// The command line of each test program, as one argument for the shell.
    #[arg(required = true)]
    programs: Vec<String>,
    /// Seed of the faults and the commands [default: a new one].
    #[arg(long)]
    seed: Option<u64>,
    /// The first of nine ports on loopback [default: free ones].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..65_000))]
    base_port: Option<u16>,
    /// How long to wait for a result, and at least for the progress of the drivers in a phase.
    #[arg(long, default_value_t = 60)]
    patience_seconds: u64,
    /// Write the operations on linearizable keys to this file, for `tests/porcupine/check.sh`.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let seed = options.seed.unwrap_or_else(unix_micros);
    println!("seed {seed}");
    match test(&options, seed) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("FAILED with --seed {seed}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn unix_micros() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

fn test(options: &Options, seed: u64) -> Fallible<()> {
    let sandbox = Sandbox::new()?;
    let cluster = Cluster::start(&sandbox, &options.annulus, options.base_port)
        .inspect_err(|_| sandbox.print_logs())?;
    let programs = Programs::start(&sandbox, &options.programs, &cluster.addresses())?;
    let (names, zero_unix_us) = (programs.names.clone(), programs.zero_unix_us);
    let patience = Duration::from_secs(options.patience_seconds);
    let mut run = Run::new(cluster, programs, Rng::new(seed), patience);
    let ending = run.all_phases().inspect_err(|_| sandbox.print_logs());

    // The history of an incomplete run is checked too, because a violation can explain a lack of progress.
    let exchanges = run.into_exchanges();
    if let Some(file) = &options.history {
        std::fs::write(file, export::json_lines(&exchanges))?;
    }
    let began = Instant::now();
    let report = verify::check(&exchanges, &names, zero_unix_us);
    println!("checked {} commands in {:.1?}", exchanges.len(), began.elapsed());
    for finding in report.findings.iter().take(VIOLATIONS_SHOWN_MAX) {
        println!("\n{}", finding.text);
    }
    print_counts(&exchanges, &names, &report);
    ending?;
    if !report.findings.is_empty() {
        return Err(format!("{} violations", report.findings.len()).into());
    }
    let Report { registers, registers_undecided, .. } = report;
    println!(
        "{} of {registers} registers are proven linearizable",
        registers - registers_undecided
    );
    if registers_undecided * 100 > registers * UNDECIDED_PERCENT_MAX {
        return Err(format!("{registers_undecided} of {registers} registers are undecided").into());
    }
    Ok(())
}

fn print_counts(exchanges: &[Exchange], names: &[String], report: &Report) {
    println!("\n| driver | ok | condition-false | not-started | perhaps | refused | violations |");
    for (driver, name) in names.iter().enumerate() {
        let own = || exchanges.iter().filter(|it| it.driver == driver && it.is_answered());
        let count = |failure| own().filter(|it| it.reply.failure == failure).count();
        let failures = Failure::ALL.map(|it| count(Some(it)).to_string()).join(" | ");
        let violations = report.findings.iter().filter(|it| it.drivers.contains(&driver)).count();
        println!("| {name} | {} | {failures} | {violations} |", count(None));
    }
}
