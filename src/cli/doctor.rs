//! `annulus doctor`: checks the host, reports problems and proposes a configuration.
//!
//! Invariant: creates nothing but a probe file that it removes. The checks are in `tuning`, and in the server's own start;
//! this file prints them. Exits with 0 if a node can run with this configuration, else with 1.

mod service;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use annulus_engine::io_backend::IoMode;
use annulus_node::units::Size;
use annulus_tuning::Budget;
use annulus_tuning::disk_profile::{self, DiskProfile};
use annulus_tuning::findings::{
    Choice, Finding, Grade, SystemInfo, evaluate, evaluate_disk, propose,
};
use annulus_tuning::host::{Host, format_core_list};
use annulus_tuning::interrupts::{Interrupts, Reservation};
use annulus_tuning::kernel::Kernel;
use annulus_tuning::numa::Numa;
use serde_json::json;

use crate::cli::arguments::DoctorArguments;
use crate::cli::doctor::service::Checker;
use crate::cli::output::{Output, finish, print_error};
use crate::cli::{Exit, Failure, Outcome, plan};
use crate::config::{Config, DATA_DIR_DEFAULT, Flags};

/// A probe that takes longer indicates a stalled drive.
const PROBE_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) fn run(arguments: DoctorArguments) -> Outcome {
    if arguments.plan.plan {
        let ratio = arguments.flags.upper_ratio.unwrap_or_default();
        return plan::run(&arguments.plan, ratio, arguments.json);
    }
    match service::delegate(&arguments) {
        Checker::Unit(outcome) => outcome,
        Checker::Caller(finding) => check(arguments, finding),
    }
}

fn check(arguments: DoctorArguments, service_finding: Option<Finding>) -> Outcome {
    let flags = arguments.flags.over_file(arguments.config.as_deref()).map_err(Failure::usage)?;
    let host = Host::probe();
    let kernel = Kernel::probe();
    let resolved = Config::resolve(flags.clone(), &host);
    let io = flags.io.unwrap_or_default();
    io.select();
    let data_dir = flags.data_dir.clone().unwrap_or_else(|| DATA_DIR_DEFAULT.into());
    let dirs = annulus_config::data_dirs::split(&data_dir);
    let (disks, stalls): (Vec<_>, Vec<_>) = dirs.iter().map(|dir| probe_disk(dir)).unzip();
    let (existing, start_findings) =
        resolved.as_ref().map(|config| check_start(config, &flags)).unwrap_or_default();
    let requested = resolved
        .as_ref()
        .ok()
        .and_then(|config| Some(config.budget(config.shard_count(existing)).ok()?.connections_max));
    // As `serve` does.
    let resolved = resolved.map(|config| Config { open_files: kernel.open_files_hard, ..config });
    let system = SystemInfo { host, kernel, disk: disks[0].clone() };
    let usable = u32::try_from(system.host.cores_usable().len()).unwrap_or(u32::MAX);
    let shards = resolved.as_ref().map_or(usable, |config| config.shard_count(existing));
    let budget = resolved.as_ref().ok().and_then(|config| config.budget(shards).ok());
    let reserve_of = |disk: &DiskProfile| {
        resolved.as_ref().map_or(0, |config| config.disk_reserve(disk.total_bytes.unwrap_or(0)))
    };
    let reserve = reserve_of(&system.disk);
    let mut findings = evaluate(&system, shards, requested.unwrap_or(0), reserve);
    findings.extend(disks[1..].iter().flat_map(|disk| evaluate_disk(disk, reserve_of(disk))));
    findings.extend(stalls.into_iter().flatten());
    apply_io(&mut findings, io);
    let (numa, interrupts) = (Numa::probe(), Interrupts::probe());
    let mut choices = accepted_proposal(&system, existing);
    let mut placement = interrupts.findings();
    if let Ok(config) = &resolved {
        if let Some(finding) = findings.iter_mut().find(|it| it.area == "numa") {
            // Under a CPU quota, the default `cores` are only a part of those on which shards run.
            let cores = flags.cores.as_ref().map_or(&system.host.cores_allowed, |_| &config.cores);
            *finding = numa.finding(cores, config.memory);
        }
        // Fewer shards leave cores free anyway.
        if let Some(reservation) = interrupts.reservation(&numa, &system.host.cores_allowed)
            && shards as usize >= reservation.shard_cores.len()
            && propose_cores(&mut choices, &reservation, existing)
        {
            placement.push(reservation.finding(&config.cores));
        }
    }
    findings.extend(placement);
    findings.extend(start_findings.into_iter().chain(service_finding));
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
    let device_of = |dir: &Path| disk_profile::file_system(dir).ok().map(|(device, _)| device);
    let sizes: BTreeMap<_, _> =
        dirs.iter().zip(&disks).map(|(dir, disk)| (device_of(dir), disk.total_bytes)).collect();
    let total: Option<u64> = sizes.values().copied().sum();
    let disk = resolved.as_ref().ok().zip(total).map(|(config, total)| Shares {
        disk: total,
        reserve: sizes.values().flatten().map(|size| config.disk_reserve(*size)).sum(),
        hint_size_max: config.hint_size_max(total),
    });
    let can_serve = findings.iter().all(|f| f.grade != Grade::Fatal);
    let report = Report { can_serve, findings, budget, disk };
    let mut output = Output::stdout();
    let written = if arguments.json {
        output.json(&json!({
            "can_serve": report.can_serve,
            "findings": report.findings,
            "proposal": choices,
            "budget": report.budget,
            "disk": report.disk,
            "facts": system,
            "numa": numa,
            "interrupts": interrupts,
        }))
    } else {
        print(&mut output, &report, &choices)
    };
    finish(output, written)?;
    Ok(if report.can_serve { Exit::Success } else { Exit::Negative })
}

/// Names the drive at once if its probe hangs. The process could not exit before the drive responds, so it waits.
fn probe_disk(dir: &Path) -> (DiskProfile, Option<Finding>) {
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let probe = scope.spawn(move || {
            let _running = running;
            disk_profile::probe(dir)
        });
        let is_late = ended.recv_timeout(PROBE_TIME_MAX) == Err(mpsc::RecvTimeoutError::Timeout);
        let stall = is_late.then(|| {
            let (dir, seconds) = (dir.display(), PROBE_TIME_MAX.as_secs());
            let fact = format!("the test of {dir} did not finish within {seconds} s");
            print_error(&format!("warning: {fact}; waiting for its drive"));
            let remedy = "check whether the drive stalls: dmesg, iostat -x 1".to_owned();
            Finding { area: "disk speed", grade: Grade::Costly, fact, remedy }
        });
        (probe.join().expect("a probe reports its errors in the profile"), stall)
    })
}

/// Runs the checks of a start. Returns the number of shards if the data directory fixes it.
#[cfg(feature = "uring")]
fn check_start(config: &Config, flags: &Flags) -> (Option<u32>, Vec<Finding>) {
    use crate::cli::systemd::volumes;
    use crate::server::Source;

    let (found, node_addresses) =
        annulus_server::internal::preflight(config, Source { given: flags.clone(), file: None });
    let finding = |grade, fact: &str, remedy: &str| Finding {
        area: "start",
        grade,
        fact: fact.to_owned(),
        remedy: remedy.to_owned(),
    };
    let dirs = annulus_config::data_dirs::split(&config.data_dir);
    let missing = service::is_inside().then(|| volumes::find_missing(&dirs)).flatten();
    let refusals = missing
        .iter()
        .map(ToString::to_string)
        .chain(found.refusals.iter().map(ToString::to_string));
    let mut findings: Vec<Finding> = refusals
        .map(|text| {
            let (fact, remedy) =
                text.split_once("; ").unwrap_or((&text, "correct the option or the file"));
            finding(Grade::Fatal, fact, remedy)
        })
        .collect();
    if !node_addresses.is_empty() {
        let addresses = Vec::from_iter(node_addresses.iter().map(ToString::to_string)).join(", ");
        let fact = format!("a node with another data directory is running on {addresses}");
        findings.push(finding(
            Grade::Costly,
            &fact,
            "stop that node before you start this one, or choose other ports",
        ));
    }
    if findings.is_empty() {
        let fact = match found.is_running {
            true => "a node is running in the data directory",
            false => "the ports, files and data directory can be used",
        };
        findings.push(finding(Grade::Good, fact, ""));
    }
    (found.shard_count, findings)
}

/// This build has no `serve`.
#[cfg(not(feature = "uring"))]
fn check_start(_: &Config, _: &Flags) -> (Option<u32>, Vec<Finding>) {
    (None, Vec::new())
}

/// The proposal, with the most shards that `serve` accepts; empty if there is no such number. `existing` is the number of
/// shards of the data directory.
fn accepted_proposal(system: &SystemInfo, existing: Option<u32>) -> Vec<Choice> {
    let mut choices = propose(system);
    let flags = flags_of(&choices);
    let space = system.disk.free_bytes.zip(system.disk.total_bytes).filter(|_| existing.is_none());
    let is_accepted = |shards: &u32| {
        Config::resolve(Flags { shards: Some(*shards), ..flags.clone() }, &system.host)
            .is_ok_and(|it| space.is_none_or(|(free, total)| it.check_room(free, total).is_ok()))
    };
    let (counts, reason) = match existing {
        Some(count) => (count..=count, "fixed when the data directory was created"),
        None => (1..=flags.shards.unwrap_or(1), "as many as the memory and the disk allow"),
    };
    let Some(shards) = counts.rev().find(is_accepted) else { return Vec::new() };
    if flags.shards != Some(shards)
        && let Some(choice) = choices.iter_mut().find(|it| it.option == "shards")
    {
        (choice.value, choice.reason) = (shards.to_string(), reason.to_owned());
    }
    choices
}

fn flags_of(choices: &[Choice]) -> Flags {
    let text: String = choices.iter().map(|it| format!("{} = {}\n", it.option, it.value)).collect();
    Flags::from_toml(&text).expect("a proposal is a configuration file")
}

/// Changes the proposal to one shard on each core that the reservation leaves. Returns false, and changes nothing, if the
/// host allows fewer shards or the data directory has another number.
fn propose_cores(
    choices: &mut Vec<Choice>,
    reservation: &Reservation,
    existing: Option<u32>,
) -> bool {
    let count = reservation.shard_cores.len();
    let Some(at) = choices.iter().position(|it| it.option == "shards") else { return false };
    let is_possible = choices[at].value.parse().is_ok_and(|most: usize| count <= most)
        && existing.is_none_or(|shards| shards as usize == count);
    if is_possible {
        choices[at].value = count.to_string();
        choices[at].reason = "one per core in `cores`".to_owned();
        let free = format_core_list(&reservation.free_cores);
        let cores = Choice {
            option: "cores",
            value: format!("\"{}\"", format_core_list(&reservation.shard_cores)),
            reason: format!("leaves cores {free} to the network's interrupts"),
        };
        choices.insert(at + 1, cores);
    }
    is_possible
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

/// How the space of all drives is divided, in bytes.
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
    if !choices.is_empty() {
        writeln!(output, "\nProposed configuration:")?;
    }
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

#[cfg(test)]
mod tests {
    use annulus_tuning::disk_profile::DiskProfile;

    use super::*;

    #[test]
    fn proposal_has_only_shards_that_serve_accepts() {
        let shards = |memory_gib: u64, free_mib: u64, existing| {
            let (cores_allowed, memory_machine) = ((0..384).collect(), Some(memory_gib << 30));
            let (free_bytes, total_bytes) = (Some(free_mib << 20), Some(500 << 30));
            let system = SystemInfo {
                host: Host { cores_allowed, memory_machine, ..Host::default() },
                kernel: Kernel::probe(),
                disk: DiskProfile { free_bytes, total_bytes, ..DiskProfile::default() },
            };
            accepted_proposal(&system, existing).first().map(|it| it.value.parse::<u32>().unwrap())
        };
        assert_eq!(shards(1024, 400_000, None), Some(256));
        assert!(shards(2, 400_000, None).is_some_and(|count| count < 64));
        assert!(shards(1024, 4_000, None).is_some_and(|count| count < 64));
        assert_eq!(shards(1024, 100, None), None);
        assert_eq!(shards(1024, 100, Some(8)), Some(8));
    }

    #[test]
    fn proposal_leaves_cores_free_only_if_serve_accepts_one_shard_on_each_other_core() {
        let proposal = |memory_gib: u64, cpu_quota_cores, existing| {
            let (cores_allowed, memory_machine) = ((0..64).collect(), Some(memory_gib << 30));
            let host = Host { cores_allowed, memory_machine, cpu_quota_cores, ..Host::default() };
            let system = SystemInfo { host, kernel: Kernel::probe(), disk: DiskProfile::default() };
            let reservation = Reservation {
                shard_cores: (4..64).collect(),
                free_cores: (0..4).collect(),
                commands: Vec::new(),
            };
            let mut choices = accepted_proposal(&system, existing);
            propose_cores(&mut choices, &reservation, existing).then(|| {
                let config = Config::resolve(flags_of(&choices), &system.host).unwrap();
                (config.shard_count(existing), config.cores)
            })
        };
        assert_eq!(proposal(256, None, None), Some((60, (4..64).collect())));
        assert_eq!(proposal(256, None, Some(60)), proposal(256, None, None));
        assert_eq!(proposal(256, None, Some(64)), None);
        assert_eq!(proposal(256, Some(8.0), None), None);
        assert_eq!(proposal(1, None, None), None);
    }
}
