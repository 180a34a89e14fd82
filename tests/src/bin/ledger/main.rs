//! Prints, records or checks the ledger of costs. `bench/ledger.md` describes it.
//!
//! Invariant: the exit code is 1 if a count has risen, and 2 if the ledger could not run or could not compare a
//! count that it measured.

mod measure;
mod meter;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::{fs, result};

use annulus_tests::ledger::check::{FALL_PERCENT_MAX, RISE_PERCENT_MAX, compare};
use annulus_tests::ledger::file::{ALL_BUILDS, LedgerFile, Section, Table};
use annulus_tests::ledger::rows::{GROUPS, Group};
use annulus_tests::ledger::{BUILD_COLUMNS, IO_COLUMNS};
use clap::Parser;

/// From `build.rs`.
const PROFILE: &str = env!("LEDGER_PROFILE");
const BUILD: &str = env!("LEDGER_BUILD");

type Result<T> = result::Result<T, Box<dyn std::error::Error>>;

/// Prints repeatable counts per request, per key in the rows `scan-*`, or per KiB in the rows `kib-*`.
#[derive(Parser)]
#[command(name = "ledger")]
struct Arguments {
    /// Measure only the rows whose names contain one of these texts.
    rows: Vec<String>,
    /// Fail if a count is more than 3% higher than in the file, or cannot be compared.
    #[arg(long)]
    check: bool,
    /// Write the counts to the file. Those of other profiles are kept.
    #[arg(long, conflicts_with_all = ["check", "rows"])]
    record: bool,
    /// The file with the counts.
    #[arg(long, default_value = "bench/ledger.txt")]
    file: PathBuf,
    /// Keep Callgrind's output for each row in this directory, as `callgrind.out.ROW`.
    #[arg(long, value_name = "DIR", conflicts_with = "no_valgrind")]
    keep: Option<PathBuf>,
    /// Count no instructions or cache misses. `--record` then writes only the counts that all builds share.
    #[arg(long)]
    no_valgrind: bool,
    /// Run this group of rows in this process.
    #[arg(long, hide = true)]
    child: Option<String>,
}

impl Arguments {
    fn selects(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|text| row.contains(text))
    }
}

fn main() -> ExitCode {
    run(Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::from(2)
    })
}

fn run(mut arguments: Arguments) -> Result<ExitCode> {
    if let Some(name) = &arguments.child {
        meter::run(*GROUPS.iter().find(|group| group.name == name).ok_or("unknown group")?);
        return Ok(ExitCode::SUCCESS);
    }
    let rows: Vec<String> = GROUPS.iter().flat_map(Group::rows).collect();
    if let Some(text) = arguments.rows.iter().find(|it| !rows.iter().any(|row| row.contains(*it))) {
        return Err(format!("no row contains `{text}`; the rows are:\n{}", rows.join("\n")).into());
    }
    if !meter::SUPPORTS_CALLGRIND && !arguments.no_valgrind {
        println!("running without Valgrind: the ledger can control it only on x86-64");
        arguments.no_valgrind = true;
    }
    let file = (arguments.check || arguments.record).then(|| read_file(&arguments)).transpose()?;
    println!("[{PROFILE}] {BUILD}");
    let measured = measure::measure(&arguments)?;
    print!("{measured}");
    match file {
        Some(file) if arguments.check => return check(&arguments, &measured, &file),
        Some(file) => record(&arguments, &measured, file)?,
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn read_file(arguments: &Arguments) -> Result<LedgerFile> {
    let path = arguments.file.display();
    let text = match fs::read_to_string(&arguments.file) {
        Err(error) if error.kind() == ErrorKind::NotFound && arguments.record => String::new(),
        text => text.map_err(|error| format!("cannot read {path}: {error}"))?,
    };
    Ok(text.parse().map_err(|error| format!("cannot read {path}: {error}"))?)
}

fn record(arguments: &Arguments, measured: &Table, mut file: LedgerFile) -> Result<()> {
    let mut sections = vec![(ALL_BUILDS, "", &IO_COLUMNS[..])];
    if !arguments.no_valgrind {
        sections.push((PROFILE, BUILD, &BUILD_COLUMNS));
    }
    for (name, build, columns) in &sections {
        let section = Section { build: build.to_string(), table: measured.select(columns) };
        file.0.insert(name.to_string(), section);
    }
    let path = arguments.file.display();
    let written = fs::write(&arguments.file, file.to_string());
    written.map_err(|error| format!("cannot write {path}: {error}"))?;
    sections.iter().for_each(|(name, ..)| println!("recorded [{name}] in {path}"));
    Ok(())
}

fn check(arguments: &Arguments, measured: &Table, file: &LedgerFile) -> Result<ExitCode> {
    let comparison = compare(measured, file, PROFILE, BUILD);
    let path = arguments.file.display();
    let print = |lines: &[String], heading: &str| {
        if !lines.is_empty() {
            println!("\n{heading}\n  {}", lines.join("\n  "));
        }
    };
    print(&comparison.skipped, "NOT COMPARED:");
    print(&comparison.changed_misses, "Cache misses changed, which does not fail the check:");
    print(
        &comparison.fallen,
        &format!("Fell by more than {FALL_PERCENT_MAX}%. Update the file with --record:"),
    );
    print(
        &comparison.risen,
        &format!(
            "ROSE by more than {RISE_PERCENT_MAX}%. Fix the cause, or accept it with --record:"
        ),
    );
    let total = measured.rows.len() * (BUILD_COLUMNS.len() + IO_COLUMNS.len());
    let (compared, risen) = (comparison.compared, comparison.risen.len());
    println!("\ncompared {compared} of {total} counts with {path}: {risen} rose");
    if risen > 0 {
        return Ok(ExitCode::FAILURE);
    }
    if !comparison.covers(measured) {
        let advice = "use the recorded compiler and options, or run --record";
        return Err(format!(
            "the check is incomplete: {path} lacks counts of this build; {advice}"
        )
        .into());
    }
    Ok(ExitCode::SUCCESS)
}
