//! `annulus doctor`: checks the host, reports problems and proposes a configuration.
//!
//! Invariant: changes nothing but a probe file that it removes. The checks are in `tuning`; this file prints
//! them. Exits with 0 if a node can run with this configuration, else with 1.

use std::io::{self, Write};

use annulus_engine::io_backend::IoMode;
use annulus_node::units::Size;
use annulus_tuning::findings::{Choice, Finding, Grade, SystemInfo, evaluate, propose};
use annulus_tuning::host::Host;
use annulus_tuning::kernel::Kernel;
use annulus_tuning::{Budget, disk_profile};
use serde_json::json;

use crate::cli::arguments::DoctorArguments;
use crate::cli::output::{Output, finish};
use crate::cli::{Exit, Failure, Outcome, plan};
use crate::config::Config;

pub(super) fn run(arguments: DoctorArguments) -> Outcome {
    if arguments.plan.plan {
        let ratio = arguments.flags.upper_ratio.unwrap_or_default();
        return plan::run(&arguments.plan, ratio, arguments.json);
    }
    let flags = arguments.flags.over_file(arguments.config.as_deref()).map_err(Failure::usage)?;
    let host = Host::probe();
    let kernel = Kernel::probe();
    let resolved = Config::resolve(flags.clone(), &host);
    let requested = resolved
        .as_ref()
        .ok()
        .and_then(|config| Some(config.budget(config.shard_count(None)).ok()?.connections_max));
    // As `serve` does.
    let resolved = resolved.map(|config| Config { open_files: kernel.open_files_hard, ..config });
    let io = flags.io.unwrap_or_default();
    let data_dir = flags.data_dir.unwrap_or_else(|| "./annulus-data".into());
    let system = SystemInfo { host, kernel, disk: disk_profile::probe(&data_dir) };
    let usable = u32::try_from(system.host.cores_usable().len()).unwrap_or(u32::MAX);
    let shards = resolved.as_ref().map_or(usable, |config| config.shard_count(None));
    let budget = resolved.as_ref().ok().and_then(|config| config.budget(shards).ok());
    let reserve = resolved
        .as_ref()
        .map_or(0, |config| config.disk_reserve(system.disk.total_bytes.unwrap_or(0)));
    let mut findings = evaluate(&system, shards, requested.unwrap_or(0), reserve);
    apply_io(&mut findings, io);
    if let Err(refusal) = &resolved {
        findings.push(Finding {
            area: "configuration",
            grade: Grade::Fatal,
            fact: refusal.clone(),
            remedy: "correct the option; see `annulus serve --help`".to_owned(),
        });
    }
    if let Some(fact) = resolved.as_ref().ok().and_then(Config::memory_warning) {
        let remedy = "lower --memory".to_owned();
        findings.push(Finding { area: "memory", grade: Grade::Costly, fact, remedy });
    }
    let disk = resolved.as_ref().ok().zip(system.disk.total_bytes).map(|(config, total)| Shares {
        disk: total,
        reserve,
        hint_size_max: config.hint_size_max(total),
    });
    let can_serve = findings.iter().all(|f| f.grade != Grade::Fatal);
    let report = Report { can_serve, findings, budget, disk };
    let choices = propose(&system);
    let mut output = Output::stdout();
    let written = if arguments.json {
        output.json(&json!({
            "can_serve": report.can_serve,
            "findings": report.findings,
            "proposal": choices,
            "budget": report.budget,
            "disk": report.disk,
            "facts": system,
        }))
    } else {
        print(&mut output, &report, &choices)
    };
    finish(output, written)?;
    Ok(if report.can_serve { Exit::Success } else { Exit::Negative })
}

/// Adds the back end that a node would use. Without io_uring a node is only slower, unless `io` requires it.
fn apply_io(findings: &mut Vec<Finding>, io: IoMode) {
    let mut is_refused = false;
    for finding in findings.iter_mut() {
        if finding.grade == Grade::Fatal
            && ["kernel", "io_uring", "memlock"].contains(&finding.area)
        {
            is_refused = true;
            if io != IoMode::Uring {
                finding.grade = Grade::Costly;
            }
        }
    }
    let slower = "threads: epoll and I/O threads, which are slower than io_uring";
    let (grade, fact, remedy) = match (io, is_refused) {
        (IoMode::Threads, _) => (Grade::Costly, slower, "set --io auto"),
        (IoMode::Uring, true) => {
            (Grade::Fatal, "uring is required, but not available", "set --io auto")
        }
        (_, true) => (Grade::Costly, slower, "enable io_uring, as described above"),
        (_, false) => (Grade::Good, "uring", ""),
    };
    let after = findings.iter().position(|it| it.area == "memlock").map_or(0, |at| at + 1);
    findings.insert(after, Finding { area: "io", grade, fact: fact.into(), remedy: remedy.into() });
}

struct Report {
    can_serve: bool,
    findings: Vec<Finding>,
    budget: Option<Budget>,
    disk: Option<Shares>,
}

/// How the disk is divided, in bytes.
#[derive(Clone, Copy, serde::Serialize)]
struct Shares {
    disk: u64,
    reserve: u64,
    hint_size_max: u64,
}

fn print(output: &mut Output, report: &Report, choices: &[Choice]) -> io::Result<()> {
    let colour = output.is_terminal() && std::env::var_os("NO_COLOR").is_none();
    for finding in &report.findings {
        let (mark, style) = match finding.grade {
            Grade::Good => ("ok", "\x1b[32m"),
            Grade::Costly => ("WARN", "\x1b[33m"),
            Grade::Fatal => ("FAIL", "\x1b[31m"),
        };
        let (style, reset) = if colour { (style, "\x1b[0m") } else { ("", "") };
        output.control(style)?;
        write!(output, "{mark:<5}")?;
        output.control(reset)?;
        writeln!(output, " {:<13} {}", finding.area, finding.fact)?;
        if !finding.remedy.is_empty() {
            writeln!(output, "      {:<13} fix: {}", "", finding.remedy)?;
        }
    }
    writeln!(output, "\nProposed configuration:")?;
    for choice in choices {
        writeln!(
            output,
            "  {:<28} # {}",
            format!("{} = {}", choice.option, choice.value),
            choice.reason
        )?;
    }
    if let Some(budget) = &report.budget {
        let (memory, shards) = (Size(budget.memory).rounded(), budget.shards);
        writeln!(output, "\nMemory budget ({memory}, {shards} shards):")?;
        for (name, bytes, what) in budget.parts() {
            writeln!(output, "  {name:<12} {:>10}  {what}", Size(bytes).rounded())?;
        }
    }
    if let Some(shares) = &report.disk {
        writeln!(output, "\nDisk budget ({}):", Size(shares.disk).rounded())?;
        let parts = [
            ("reserve", shares.reserve, "kept free (disk-reserve)"),
            (
                "hints",
                shares.hint_size_max,
                "limit for writes kept for unavailable nodes (hint-size-max)",
            ),
        ];
        for (name, bytes, what) in parts {
            writeln!(output, "  {name:<12} {:>10}  {what}", Size(bytes).rounded())?;
        }
    }
    let verdict =
        if report.can_serve { "This host can run a node." } else { "This host cannot run a node." };
    writeln!(output, "\n{verdict}")
}
