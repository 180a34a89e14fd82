//! `annulus-bench run`: sends a load to a server and reports the results.
//!
//! ```text
//! flags -> Setup (pure) -> preload -> usage -> threads: load::run each -> usage -> summary
//! ```
//!
//! Invariant: stdout has only the result; messages go to stderr.

mod args;
mod files;
mod listener;
mod meter;
mod servers;
pub(crate) mod sweep;
mod table;
mod watcher;
mod workers;

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use clap::ValueEnum as _;
use serde::Serialize;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::accuracy::{Accuracy, CoreTimes, Waiting, Warning};
use crate::backend::Backend;
use crate::clock::now;
use crate::limits::{Limits, Loop, Multiple};
use crate::load::{Load, Until};
use crate::page;
use crate::report::{Outages, Report, Summary, Timeline};
use crate::terminal::{escape, print_message};
use crate::trace::{self, Feed, Pass};
use crate::verify::VALUE_SIZE_MIN;
pub use args::{Cores, RunArgs, Workload};
pub(crate) use args::{RunCommand, parse_cores};
use args::{check, flag_warnings};
pub(crate) use files::check_paths;
use files::write_files;
use listener::listener_warning;
pub(crate) use meter::DISK_WRITES;
use meter::Meter;
pub(crate) use servers::other_tls_config;
use servers::{Driven, Servers, find, resolve};
use table::table;
use watcher::Watcher;
use workers::{Worker, loads, preloading, run_all, warming_up};

/// A replay that waits for its file for more than this fraction of the time causes a warning.
const STARVED_FRACTION_MAX: f64 = 0.01;
/// A lower fraction of reads that find a value causes a warning.
const HITS_MIN: f64 = 0.99;
/// The code of that warning.
pub(crate) const MISSES: &str = "misses";

/// Set by ^C.
static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Lets the first ^C end the run, and the second the program.
pub(crate) fn catch_interrupt() -> Result<(), Failed> {
    // A second pair of handlers would see the flag that the first pair sets, and end the program at once.
    static REGISTERED: LazyLock<io::Result<()>> = LazyLock::new(|| {
        signal_hook::flag::register_conditional_default(SIGINT, Arc::clone(&INTERRUPTED))?;
        signal_hook::flag::register(SIGINT, Arc::clone(&INTERRUPTED)).map(drop)
    });
    REGISTERED.as_ref().copied().map_err(|error| Failed::of(error, "signals"))
}

/// Lets SIGTERM act like the first ^C, for a command that must stop its own servers.
pub(crate) fn catch_termination() -> Result<(), Failed> {
    let registered = signal_hook::flag::register(SIGTERM, Arc::clone(&INTERRUPTED));
    registered.map(drop).map_err(|error| Failed::of(&error, "signals"))
}

pub(crate) fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Why there is no result, with the exit code.
#[derive(Debug)]
pub struct Failed {
    /// Error message.
    pub message: String,
    /// Exit code: 2 or 3.
    pub code: u8,
}

pub(crate) fn usage_error(message: impl Into<String>) -> Failed {
    Failed { message: message.into(), code: 2 }
}

impl Failed {
    fn of(error: &io::Error, what: &str) -> Failed {
        let code = if error.kind() == io::ErrorKind::InvalidInput { 2 } else { 3 };
        Failed { message: format!("{what}: {error}"), code }
    }
}

/// Measures, prints the result and returns the exit code.
pub fn main(args: &RunArgs) -> ExitCode {
    execute(&args.into())
}

/// Like [`main`], with all flags.
pub(crate) fn execute(command: &RunCommand) -> ExitCode {
    match measure_and_print(command) {
        Ok(summary) => ExitCode::from(exit_code(&summary)),
        Err(failed) => {
            print_message(&failed.message);
            ExitCode::from(failed.code)
        }
    }
}

fn exit_code(summary: &Summary) -> u8 {
    if summary.wrong.is_some_and(|wrong| wrong > 0) {
        1
    } else if summary.may_be_applied > 0 {
        5
    } else if summary.lost.is_some() {
        3
    } else if summary.ops == 0 && summary.errors > 0 {
        4
    } else {
        0
    }
}

#[expect(clippy::disallowed_methods, reason = "a page says when it was measured")]
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

/// The results of a run. Serialized, it is the document that `--json` prints.
#[derive(Debug, Serialize)]
pub(crate) struct Measurement {
    #[serde(skip)]
    pub(crate) report: Report,
    /// Start time in UTC.
    #[serde(skip)]
    pub(crate) began: String,
    #[serde(flatten)]
    pub(crate) summary: Summary,
    /// Requests that were due and never sent. They are neither operations nor errors.
    unsent: u64,
    /// Requests that got no result in time, including the unsent ones. The percentiles contain their waiting times.
    expired: u64,
    /// In the workload `cas`: the completed writes that were not applied, because the key had changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<u64>,
    /// Operations in each request, with `--batch`.
    #[serde(skip_serializing_if = "Option::is_none")]
    batch: Option<u16>,
    /// Present with `--failover` or `--driver`.
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<Outages>,
    #[serde(flatten)]
    backend: Option<Backend>,
    generator: Accuracy,
    pub(crate) warnings: Vec<Warning>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Vec<Multiple>>,
    /// Why the replay ended before the end of its file.
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_error: Option<String>,
}

impl Measurement {
    /// The result of the verification, the reasons of errors, and why the run ended early.
    fn outcome(&self) -> page::Notes {
        let summary = &self.summary;
        let checked = match summary.reads_us.count {
            0 => "nothing was verified, because no key was read",
            _ => "all reads verified",
        };
        let first = summary.first_wrong.as_deref().unwrap_or(checked);
        let mut lines =
            Vec::from_iter(summary.wrong.map(|count| format!("wrong values: {count} ({first})")));
        lines.extend((self.expired > 0).then(|| {
            format!("the percentiles include {} requests without a result, with the time that each had waited", self.expired)
        }));
        lines.extend(
            summary.reasons.iter().map(|(reason, count)| format!("{count} times: {reason}")),
        );
        lines.extend(self.failover.iter().flat_map(Outages::lines));
        let ends = summary.lost.iter().chain(&self.trace_error);
        lines.extend(ends.map(|why| format!("the run ended early: {why}")));
        lines.extend(summary.interrupted.then(|| "the run was interrupted".to_owned()));
        lines
    }

    /// The lines that end the text, and that a page shows with the run.
    fn notes(&self) -> page::Notes {
        let multiples = self.limits.iter().flatten().map(Multiple::to_string);
        let warnings = self.warnings.iter().map(|warning| format!("warning: {}", warning.message));
        let backend = self.backend.iter().map(Backend::to_string);
        self.conflicts_note().into_iter().chain(backend).chain(multiples).chain(warnings).collect()
    }

    fn conflicts_note(&self) -> Option<String> {
        let (conflicts, writes) = (self.conflicts?, self.summary.writes_us.count);
        let applied = writes - conflicts;
        (writes > 0).then(|| {
            format!(
                "conditional writes: {applied} applied ({:.0}/s), {conflicts} conflicts ({:.2} %)",
                applied as f64 / self.summary.seconds,
                100.0 * conflicts as f64 / writes as f64
            )
        })
    }
}

fn measure_and_print(command: &RunCommand) -> Result<Summary, Failed> {
    let (args, measured) = (&command.base, measure(command)?);
    if args.json {
        println!("{}", escape(&serde_json::to_string(&measured).expect("results are plain data")));
    } else {
        print!("{}", escape(&table(&measured)));
    }
    write_files(args, &measured)?;
    measured.trace_error.map_or(Ok(measured.summary), |error| Err(usage_error(error)))
}

/// Measures and prints nothing. Returns the results, and when it began.
///
/// # Errors
/// There is no result.
pub fn take(args: &RunArgs) -> Result<(Report, Summary, String), Failed> {
    let command = RunCommand::from(args);
    let mut session = Session { timeline: Timeline::Fixed, ..Session::open(&command)? };
    let Measurement { report, summary, began, .. } = session.measure()?;
    Ok((report, summary, began))
}

pub(crate) fn measure(command: &RunCommand) -> Result<Measurement, Failed> {
    Session::open(command)?.measure()
}

/// A server that was found and preloaded, and can be measured repeatedly.
struct Session<'a> {
    command: &'a RunCommand,
    /// Name of the server in the report.
    name: String,
    driven: Driven,
    backend: Option<Backend>,
    meter: Meter,
    limits: Option<Limits>,
    loads: Vec<Load>,
    workers: Vec<Worker>,
    timeline: Timeline,
}

impl Session<'_> {
    fn open(command: &RunCommand) -> Result<Session<'_>, Failed> {
        check(command)?;
        let args = &command.base;
        for warning in flag_warnings(args) {
            print_message(&format!("warning: {warning}"));
        }
        catch_interrupt()?;
        let admin = args.admin.as_deref().map(resolve).transpose()?;
        let load_limits = |path: &Path| {
            let invalid = |error| usage_error(format!("--limits {}: {error}", path.display()));
            Limits::load(path).map_err(invalid)
        };
        let limits = command.limits.as_deref().map(load_limits).transpose()?;
        let Servers { name, addresses, tls, driven, backend } = find(command)?;
        let mut loads = loads(args, &addresses, tls.as_ref());
        loads.iter_mut().for_each(|load| load.depth *= command.batch_size());
        if command.trace.is_some() {
            // The threads get unequal shares of a trace, so each follows the schedule of the whole trace.
            for load in &mut loads {
                (load.rate, load.until) = (args.rate, args.ops.map_or(load.until, Until::Sent));
            }
        }
        let workers = loads.iter().map(|load| Worker::new(command, load)).collect();
        if args.verify && args.value_size.bounds().0 < VALUE_SIZE_MIN {
            eprintln!("annulus-bench: --verify writes values of at least {VALUE_SIZE_MIN} bytes");
        }
        let timeline = Timeline::Bounded;
        let nodes = match &driven {
            Driven::Annulus(plan) => Some(plan.node_count),
            Driven::Driver(driver) => Some(driver.node_count),
            _ => None,
        };
        let meter = Meter { pids: args.server_pid.clone(), admin, nodes, depth: loads[0].depth };
        let mut session =
            Session { command, name, driven, backend, meter, limits, loads, workers, timeline };
        if args.preload || args.verify {
            preload(&mut session)?;
        }
        if let Some(time) = command.warmup {
            session.warm_up(time)?;
        }
        Ok(session)
    }

    fn warm_up(&mut self, time: Duration) -> Result<(), Failed> {
        let loads: Vec<Load> = self.loads.iter().map(|load| warming_up(load, time)).collect();
        let (cores, mut watcher) =
            (self.command.base.cores.as_ref(), Watcher::new("warm-up", self.command.progress));
        let (report, _) = run_all(
            &loads,
            &self.driven,
            cores,
            &mut self.workers,
            Timeline::Bounded,
            &mut watcher,
        )
        .map_err(|error| Failed::of(&error, "warm-up"))?;
        report
            .lost
            .map_or(Ok(()), |lost| Err(Failed { message: format!("warm-up: {lost}"), code: 3 }))
    }

    /// Starts to read the trace from its beginning, if there is one.
    fn open_trace(&mut self, pass: Pass) -> Result<(), Failed> {
        let Some(path) = &self.command.trace else { return Ok(()) };
        let limit = self.command.base.ops.unwrap_or(u64::MAX);
        let feeds = trace::open(path, self.workers.len(), pass, limit)
            .map_err(|error| usage_error(format!("--trace {}: {error}", path.display())))?;
        for (worker, feed) in self.workers.iter_mut().zip(feeds) {
            worker.extras.trace = Some(feed);
        }
        Ok(())
    }

    /// The load of each thread during the preload.
    fn preloads(&self) -> Vec<Load> {
        let of = |(index, load)| {
            let load = preloading(load, &self.command.base, index);
            match self.command.trace {
                None => load,
                Some(_) => Load { until: Until::Sent(u64::MAX), ..load },
            }
        };
        self.loads.iter().enumerate().map(of).collect()
    }

    fn feeds(&self) -> impl Iterator<Item = &Feed> {
        self.workers.iter().filter_map(|worker| worker.extras.trace.as_ref())
    }

    fn trace_error(&self) -> Option<String> {
        let (path, error) = (self.command.trace.as_ref()?, self.feeds().find_map(Feed::error)?);
        Some(format!("--trace {}: {error}", path.display()))
    }

    fn trace_warning(&self, seconds: f64) -> Option<Warning> {
        // A slow file starves every feed. A single feed also starves while the feed of a hot key is full.
        let fraction = self.feeds().map(Feed::starved).min()?.as_secs_f64() / seconds;
        (fraction > STARVED_FRACTION_MAX).then(|| Warning {
            code: "slow_trace",
            message: format!(
                "the generator waited for the trace for {:.0} % of the time; replay an uncompressed local \
                 file, and leave a core free for reading it",
                fraction * 100.0
            ),
        })
    }

    /// Warns of reads that found no value, unless a trace or the TTL of preloaded keys explains them.
    fn misses_warning(&self, summary: &Summary) -> Option<Warning> {
        let RunCommand { base, ttl, trace, .. } = self.command;
        let is_preloaded = base.preload || base.verify;
        let is_expected = trace.is_some() || (is_preloaded && ttl.is_some() && summary.hits > 0.0);
        let advice = match is_preloaded {
            true => "the preloaded keys have expired or were dropped",
            false => "use --preload, or the --keys, --key-size and --ns of the loaded data",
        };
        (summary.reads_us.count > 0 && summary.hits < HITS_MIN && !is_expected).then(|| Warning {
            code: MISSES,
            message: format!(
                "only {:.1} % of the reads found a value, and a miss costs less than a hit; {advice}",
                summary.hits * 100.0
            ),
        })
    }

    fn workload_name(&self) -> String {
        match self.command {
            RunCommand { trace: Some(_), .. } => "trace".to_owned(),
            RunCommand { preset: Some(name), .. } => name.clone(),
            RunCommand { base, .. } => {
                let value = base.workload.to_possible_value();
                value.map_or_else(String::new, |value| value.get_name().to_owned())
            }
        }
    }

    fn measure(&mut self) -> Result<Measurement, Failed> {
        let args = &self.command.base;
        self.open_trace(Pass::Replay)?;
        let began = humantime::format_rfc3339_seconds(wall()).to_string();
        let before = self.meter.start();
        let mut watcher = Watcher::new("run", self.command.progress);
        if let Some(path) = &self.command.hdr_log {
            let unwritable = |error| usage_error(format!("{}: {error}", path.display()));
            watcher.create_log(path, wall()).map_err(unwritable)?;
        }
        let core_times = CoreTimes::read();
        let (report, delays) = run_all(
            &self.loads,
            &self.driven,
            args.cores.as_ref(),
            &mut self.workers,
            self.timeline,
            &mut watcher,
        )
        .map_err(|error| Failed::of(&error, &self.name))?;
        let generator = delays.summary(CoreTimes::read().steal_since(&core_times));
        let (server, server_warnings) = self.meter.finish(&before, &report).unzip();

        let mut summary = report.summary(&self.name, &self.workload_name());
        summary.connections = args.conns;
        summary.depth = args.depth;
        summary.interrupted = is_interrupted();
        summary.server = server;
        for version_log in self.workers.iter().filter_map(|worker| worker.version_log.as_ref()) {
            let (wrong, first) = version_log.verdict();
            summary.wrong = Some(summary.wrong.unwrap_or(0) + wrong);
            if summary.first_wrong.is_none() {
                summary.first_wrong = first.map(str::to_owned);
            }
        }
        let trace_error = match self.trace_error() {
            Some(error) if summary.ops + summary.errors == 0 => return Err(usage_error(error)),
            other => other,
        };
        let waiting = if args.spin { Waiting::Spin } else { Waiting::Sleep };
        let mut warnings = Vec::from_iter(unsent_warning(report.unsent));
        warnings.extend(self.misses_warning(&summary));
        warnings.extend(generator.warnings(&summary.latency_us, waiting));
        warnings.extend(server_warnings.into_iter().flatten());
        warnings.extend(listener_warning(&args.server_pid, &self.loads[0].addresses));
        warnings.extend(watcher.log_error().map(|error| Warning {
            code: "hdr_log",
            message: format!("the file of --hdr-log is incomplete: {error}"),
        }));
        warnings.extend(self.trace_warning(summary.seconds));
        warnings.extend(self.limits.iter().flat_map(|limits| limits.warnings(&page::host())));
        let kind = if self.loads[0].rate.is_some() { Loop::Open } else { Loop::Closed };
        warnings
            .extend(self.limits.as_ref().and_then(|it| it.connections_warning(args.conns, kind)));
        let limits = self.limits.as_ref().map(|limits| limits.multiples(&summary, kind));
        let backend = self.backend.clone();
        Ok(Measurement {
            unsent: report.unsent,
            expired: report.expired_count(),
            batch: self.command.batch,
            failover: (self.command.failover.is_some() || self.command.driver)
                .then(|| report.outages.clone()),
            conflicts: (args.workload == Workload::Cas).then_some(report.conflicts),
            report,
            began,
            summary,
            backend,
            generator,
            warnings,
            limits,
            trace_error,
        })
    }
}

fn unsent_warning(unsent: u64) -> Option<Warning> {
    (unsent > 0).then(|| Warning {
        code: "unsent",
        message: format!(
            "{unsent} requests were due but could not be sent, so their latency is even higher than \
             reported; check the server, or set a lower --rate"
        ),
    })
}

fn preload(session: &mut Session<'_>) -> Result<(), Failed> {
    let args = &session.command.base;
    let loads = session.preloads();
    session.open_trace(Pass::Preload)?;
    let (report, _) = run_all(
        &loads,
        &session.driven,
        args.cores.as_ref(),
        &mut session.workers,
        Timeline::Bounded,
        &mut Watcher::new("preload", session.command.progress),
    )
    .map_err(|error| Failed::of(&error, "preload"))?;
    if let Some(error) = session.trace_error() {
        return Err(usage_error(error));
    }
    let summary = report.summary("", "");
    if let Some(lost) = summary.lost {
        return Err(Failed { message: format!("preload: {lost}"), code: 3 });
    }
    if is_interrupted() {
        return Err(Failed { message: "stopped before all keys were written".to_owned(), code: 4 });
    }
    print_message(&format!(
        "preloaded {} keys in {:.1} s, {:.0} ops/s, {} errors{}",
        summary.ops,
        summary.seconds,
        summary.throughput_ops,
        summary.errors,
        summary.reasons.keys().next().map(|reason| format!(" ({reason})")).unwrap_or_default()
    ));
    if summary.errors > 0 {
        return Err(Failed { message: "preload: not every key was written".to_owned(), code: 4 });
    }
    Ok(())
}

/// The command line, quoted for a shell.
fn command_line() -> String {
    let words = std::env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned());
    shell_line(std::iter::once("annulus-bench".to_owned()).chain(words))
}

/// Joins words, quoted for a shell.
pub(crate) fn shell_line(words: impl IntoIterator<Item = String>) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    let word = |word: String| match !word.is_empty() && word.chars().all(is_plain) {
        true => word,
        false => format!("'{}'", word.replace('\'', "'\\''")),
    };
    words.into_iter().map(word).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
pub(crate) mod fake_redis;
#[cfg(test)]
mod tests;
