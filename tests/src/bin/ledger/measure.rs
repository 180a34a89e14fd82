//! Runs each group of rows in a child process, usually in Callgrind, and divides the totals by the requests.
//!
//! Invariant: a group always runs completely, so a row has the same counts whichever rows are selected.

use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::{env, fs};

use annulus_tests::ledger::file::Table;
use annulus_tests::ledger::rows::{GROUPS, Group};
use annulus_tests::ledger::{BUILD_COLUMNS, IO_COLUMNS};

use crate::{Arguments, Result};

/// The caches are the same on every host. The last level has the size of a core's L2 cache, because the small data sets
/// of the rows would fit into an L3 cache.
const CALLGRIND_OPTIONS: [&str; 8] = [
    "--tool=callgrind",
    "--quiet",
    "--instr-atstart=no",
    "--collect-atstart=no",
    "--cache-sim=yes",
    "--I1=32768,8,64",
    "--D1=32768,8,64",
    "--LL=1048576,16,64",
];
/// The events of Callgrind that add up to each of the first [`BUILD_COLUMNS`]. Misses of the instruction cache are left
/// out, because they change with the position of unrelated code.
const EVENTS: [&[&str]; 3] = [&["Ir"], &["D1mr", "D1mw"], &["DLmr", "DLmw"]];

/// A directory for Callgrind's output, which is removed when this is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // The counts are valid without this.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Measures the selected rows.
pub(crate) fn measure(arguments: &Arguments) -> Result<Table> {
    let path = env::temp_dir().join(format!("annulus-ledger-{}", process::id()));
    fs::create_dir(&path).map_err(|error| format!("cannot create {}: {error}", path.display()))?;
    let scratch = Scratch(path);
    let skipped = if arguments.no_valgrind { EVENTS.len() } else { 0 };
    let columns = BUILD_COLUMNS[skipped..].iter().chain(&IO_COLUMNS);
    let mut table = Table { columns: columns.map(|it| it.to_string()).collect(), rows: Vec::new() };
    for group in GROUPS.iter().filter(|it| it.rows().iter().any(|row| arguments.selects(row))) {
        let output = (!arguments.no_valgrind).then(|| scratch.0.join(group.name));
        let lines = run_child(group, output.as_deref())?;
        assert_eq!(lines.lines().count(), group.rows().len(), "each row prints a line");
        for ((number, row), line) in (1..).zip(group.rows()).zip(lines.lines()) {
            if !arguments.selects(&row) {
                continue;
            }
            let mut totals = Vec::new();
            if let Some(output) = &output {
                let profile = fs::read_to_string(output.with_extension(number.to_string()))?;
                totals.extend(event_totals(&profile).ok_or("Callgrind's output has no totals")?);
                if let Some(dir) = &arguments.keep {
                    let path = dir.join(format!("callgrind.out.{row}"));
                    let written = fs::create_dir_all(dir).and_then(|()| fs::write(&path, profile));
                    written.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
                }
            }
            let printed = numbers(line).ok_or("a row has printed something else than numbers")?;
            totals.extend(&printed[1..]);
            table.rows.push((row, totals.iter().map(|total| total / printed[0]).collect()));
        }
    }
    Ok(table)
}

/// Returns what the child has printed. With `output`, it runs in Callgrind, which appends `.1`, `.2`, ... to that path.
fn run_child(group: &Group, output: Option<&Path>) -> Result<String> {
    let program = env::current_exe()?;
    let mut command = Command::new(output.map_or(program.as_path(), |_| Path::new("valgrind")));
    if let Some(output) = output {
        let file = format!("--callgrind-out-file={}", output.display());
        command.args(CALLGRIND_OPTIONS).arg(file).arg(&program);
    }
    let result = command.args(["--child", group.name]).output();
    let result = result.map_err(|error| match output {
        Some(_) => format!("cannot run valgrind: {error}; install it, or use --no-valgrind"),
        None => format!("cannot run {}: {error}", program.display()),
    })?;
    if !result.status.success() {
        eprint!("{}", String::from_utf8_lossy(&result.stderr));
        return Err(format!("the rows {}-* failed: {}", group.name, result.status).into());
    }
    Ok(String::from_utf8(result.stdout)?)
}

/// The sums of [`EVENTS`] in a file of Callgrind.
fn event_totals(profile: &str) -> Option<[f64; 3]> {
    let line = |name| profile.lines().find_map(|line| line.strip_prefix(name));
    let (names, totals) = (line("events:")?, numbers(line("totals:")?)?);
    let sum = |events: &[&str]| {
        let named = names.split_whitespace().zip(&totals);
        named.filter(|(name, _)| events.contains(name)).fold(0.0, |sum, (_, total)| sum + total)
    };
    // Without instructions, Callgrind has not understood the meter's requests.
    Some(EVENTS.map(sum)).filter(|[instructions, ..]| *instructions > 0.0)
}

fn numbers(line: &str) -> Option<Vec<f64>> {
    line.split_whitespace().map(|word| word.parse().ok()).collect()
}
