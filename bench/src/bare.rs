//! `annulus-bench limits`: measures what the kernel and the disk allow a program that does nothing else.
//!
//! Invariants: the measured loops share no code with the server, so that the server's overhead cannot hide in
//! the limit. Sockets are on loopback. The only file that is removed is the one that the command created.

mod disk;
mod echo;
mod epoll;
mod ring;

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use annulus_engine::io_backend::{IoBackend, IoMode};
use clap::Args;
use core_affinity::CoreId;

use crate::accuracy::{CoreTimes, Steal, ThreadTime};
use crate::limits::{ECHO_DEPTHS, FORMAT, Limit, Limits};
use crate::page::host;
use crate::report::Latency;
use crate::run::{Cores, Failed, parse_cores, usage_error, wall};
use crate::terminal::{escape, print_message};
use disk::{Access, TestFile};
use echo::Echo;

/// The measurement is distorted if the measured thread waited for its core for more than this fraction of
/// the time.
const CORE_WAIT_FRACTION_MAX: f64 = 0.1;

/// Flags of `limits`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Example:\n  annulus-bench limits --dir /data --save limits.json\n  annulus-bench run \
     --workload get --preload --admin 127.0.0.1:7303 --limits limits.json\n\nRun it on the server's host while \
     that host is idle. It uses only loopback and one temporary file.\n\nExit codes: 0 success, 2 bad usage, \
     3 a measurement failed."
)]
pub(crate) struct LimitsArgs {
    /// An existing directory on the disk to measure.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Size of the temporary file in MiB.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    file_mb: u32,
    /// Number of connections of the echo.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=400))]
    conns: u16,
    /// Number of reads in flight in the second measurement of the raw read.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(2..=1600))]
    read_depth: u16,
    /// The core to measure and the core of the echo's client, such as 2,3 [default: the first two].
    #[arg(long, value_parser = parse_cores)]
    cores: Option<Cores>,
    /// Duration of each measurement.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Number of times that each measurement is repeated.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// I/O back end of the measured loops: auto, uring, or threads for epoll and blocking calls.
    #[arg(long, value_name = "BACKEND", default_value = "auto")]
    io: IoMode,
    /// Save the limits to this file, for `run --limits`.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Print one JSON document.
    #[arg(long)]
    json: bool,
}

/// Measures, prints the result and returns the exit code.
pub(crate) fn main(args: &LimitsArgs) -> ExitCode {
    match measure_and_print(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failed) => {
            print_message(&failed.message);
            ExitCode::from(failed.code)
        }
    }
}

fn measure_and_print(args: &LimitsArgs) -> Result<(), Failed> {
    let limits = measure(args)?;
    let json = serde_json::to_string(&limits).expect("limits are plain data") + "\n";
    print!("{}", escape(&if args.json { json.clone() } else { table(&limits) }));
    let Some(path) = &args.save else { return Ok(()) };
    std::fs::write(path, json)
        .map_err(|error| usage_error(format!("--save {}: {error}", path.display())))
}

/// One round of one measurement.
#[derive(Clone, Copy, Debug)]
struct Sample {
    limit: Limit,
    /// Fraction of the time that the measured thread waited for its core.
    core_wait: f64,
}

impl Sample {
    /// `cpu` is the CPU time of all operations, and `waited` the time on a run queue.
    fn new(
        depth: usize,
        latency: &Latency,
        seconds: f64,
        cpu: Duration,
        waited: Duration,
    ) -> io::Result<Sample> {
        if latency.count == 0 {
            return Err(io::Error::other("no operation completed; raise --duration"));
        }
        let limit = Limit {
            depth,
            throughput_ops: latency.count as f64 / seconds,
            cpu_us_per_op: cpu.as_secs_f64() * 1e6 / latency.count as f64,
            p50_us: latency.p50,
            p99_us: latency.p99,
        };
        Ok(Sample { limit, core_wait: waited.as_secs_f64() / seconds })
    }
}

/// Runs `work` in a new thread on the core, and `meanwhile` in this thread.
fn on_core<R: Send>(
    core: CoreId,
    work: impl FnOnce() -> io::Result<R> + Send,
    meanwhile: impl FnOnce(),
) -> io::Result<R> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || match core_affinity::set_for_current(core) {
            true => work(),
            false => Err(io::Error::other(format!("cannot pin a thread to core {}", core.id))),
        });
        meanwhile();
        thread.join().expect("a measurement does not panic")
    })
}

/// The measured core and the core of the echo's client.
fn choose_cores(args: &LimitsArgs) -> Result<[CoreId; 2], Failed> {
    let allowed = core_affinity::get_core_ids().unwrap_or_default();
    let chosen: Vec<CoreId> = match &args.cores {
        Some(cores) => cores.0.iter().map(|id| CoreId { id: *id }).collect(),
        None => allowed.iter().copied().take(2).collect(),
    };
    if let Some(core) = chosen.iter().find(|core| !allowed.contains(core)) {
        return Err(usage_error(format!(
            "--cores: core {} is not available to this process",
            core.id
        )));
    }
    match chosen[..] {
        [only] => Ok([only; 2]),
        [measured, client] => Ok([measured, client]),
        _ => Err(usage_error("--cores must list one or two cores")),
    }
}

/// The back end to measure with. A fallback is reported with its reason.
fn choose_backend(args: &LimitsArgs) -> Result<IoBackend, Failed> {
    if args.io == IoMode::Threads {
        return Ok(IoBackend::Threads);
    }
    match ring::probe(args.read_depth.into()) {
        Ok(()) => Ok(IoBackend::Uring),
        Err(error) if args.io == IoMode::Uring => {
            Err(Failed { message: error.to_string(), code: 3 })
        }
        Err(error) => {
            print_message(&format!("measuring with epoll and threads, which are slower: {error}"));
            Ok(IoBackend::Threads)
        }
    }
}

pub(crate) fn measure(args: &LimitsArgs) -> Result<Limits, Failed> {
    if !(Duration::from_millis(1)..=Duration::from_hours(1)).contains(&args.duration) {
        return Err(usage_error("--duration must be 1ms to 1h"));
    }
    let cores = choose_cores(args)?;
    let began = humantime::format_rfc3339_seconds(wall()).to_string();
    let (duration, connections) = (args.duration, usize::from(args.conns));
    let file = TestFile::create(&args.dir, args.file_mb)
        .map_err(|error| usage_error(format!("--dir {}: {error}", args.dir.display())))?;
    let io = choose_backend(args)?;
    let echo = |connections, depth| Echo { connections, depth, cores, duration, io }.measure();
    let disk =
        |access, depth| on_core(cores[0], || file.measure(io, access, depth, duration), || {});

    let core_times = CoreTimes::read();
    let mut rounds = Vec::new();
    for round in 1..=args.rounds {
        print_message(&format!("round {round} of {}", args.rounds));
        let check = |what: &str, sample: io::Result<Sample>| {
            sample.map_err(|error| Failed { message: format!("{what} failed: {error}"), code: 3 })
        };
        rounds.push([
            check("the echo", echo(1, 1))?,
            check("the echo", echo(connections, ECHO_DEPTHS[0]))?,
            check("the echo", echo(connections, ECHO_DEPTHS[1]))?,
            check("the echo", echo(connections, ECHO_DEPTHS[2]))?,
            check("the read", disk(Access::Read, 1))?,
            check("the read", disk(Access::Read, args.read_depth.into()))?,
            check("the durable write", disk(Access::DurableWrite, 1))?,
        ]);
    }
    let samples: [Sample; 7] = std::array::from_fn(|index| {
        let mut all: Vec<Sample> = rounds.iter().map(|round| round[index]).collect();
        all.sort_by(|one, two| one.limit.throughput_ops.total_cmp(&two.limit.throughput_ops));
        all[all.len() / 2]
    });

    let mut warnings = Vec::new();
    let core_wait = samples.iter().map(|sample| sample.core_wait).fold(0.0, f64::max);
    if cores[0] == cores[1] {
        warnings.push("the echo shared one core with its client; use two cores".to_owned());
    } else if core_wait > CORE_WAIT_FRACTION_MAX {
        warnings.push(format!(
            "other work held core {} for up to {:.0} % of the time; measure while the host is idle",
            cores[0].id,
            core_wait.min(1.0) * 100.0
        ));
    }
    let steal = CoreTimes::read().steal_since(&core_times).and_then(Steal::warning);
    warnings.extend(steal.map(|warning| warning.message));
    let [round_trip, first, second, third, single, parallel, durable_write] =
        samples.map(|sample| sample.limit);
    Ok(Limits {
        format: FORMAT,
        host: host(),
        began,
        io: io.name().to_owned(),
        dir: args.dir.display().to_string(),
        connections,
        round_trip,
        echo: [first, second, third],
        read: [single, parallel],
        durable_write,
        warnings,
    })
}

/// Returns the result of `work`, and how long this thread waited for its core meanwhile.
fn with_core_wait<R>(work: impl FnOnce() -> R) -> (R, Duration) {
    let before = ThreadTime::read();
    let result = work();
    (result, ThreadTime::read().waited_since(before))
}

fn table(limits: &Limits) -> String {
    let mut text = format!(
        "{}; disk of {}; I/O back end {}\n{:24} {:>5} {:>10} {:>10} {:>9} {:>9}\n",
        limits.host,
        limits.dir,
        limits.io,
        "limit",
        "depth",
        "ops/s",
        "CPU us/op",
        "p50 us",
        "p99 us"
    );
    let echo = format!("echo, {} connections", limits.connections);
    let rows = [
        ("round trip", &[limits.round_trip][..]),
        (&echo, &limits.echo),
        ("raw 4 KiB read", &limits.read),
        ("raw 4 KiB durable write", &[limits.durable_write]),
    ];
    for (name, row) in rows {
        for Limit { depth, throughput_ops, cpu_us_per_op, p50_us, p99_us } in row {
            let _ = writeln!(
                text,
                "{name:24} {depth:>5} {throughput_ops:>10.0} {cpu_us_per_op:>10.2} {p50_us:>9.1} {p99_us:>9.1}"
            );
        }
    }
    for warning in &limits.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    text
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        limits: LimitsArgs,
    }

    fn args(flags: &str) -> LimitsArgs {
        Cli::try_parse_from(std::iter::once("x").chain(flags.split_whitespace())).unwrap().limits
    }

    pub(super) const BACKENDS: [IoBackend; 2] = [IoBackend::Uring, IoBackend::Threads];

    /// A directory beside the test program, because the usual temporary directory may be in memory.
    pub(crate) fn directory_on_disk() -> tempfile::TempDir {
        let program = std::env::current_exe().unwrap();
        tempfile::tempdir_in(program.parent().unwrap()).unwrap()
    }

    #[test]
    fn saved_limits_can_be_loaded_and_only_that_file_is_added() {
        let dir = directory_on_disk();
        std::fs::write(dir.path().join("mine"), "kept").unwrap();
        let saved = dir.path().join("limits.json");
        let mut args = args("--dir . --file-mb 1 --conns 3 --duration 5ms --rounds 1");
        (args.dir, args.save) = (dir.path().to_owned(), Some(saved.clone()));
        measure_and_print(&args).unwrap();
        let text = table(&Limits::load(&saved).unwrap());
        assert_eq!(text.lines().filter(|line| line.starts_with("echo, 3 connections")).count(), 3);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
        assert_eq!(std::fs::read(dir.path().join("mine")).unwrap(), b"kept");
    }

    #[test]
    fn invalid_flags_are_refused_with_the_rule() {
        let dir = directory_on_disk();
        for (flags, rule) in [
            ("--cores 9999", "core 9999 is not available"),
            ("--duration 0s", "--duration"),
            ("--file-mb 4000000000", "lower --file-mb"),
        ] {
            let args =
                LimitsArgs { dir: dir.path().to_owned(), ..args(&format!("--dir . {flags}")) };
            let failed = measure(&args).unwrap_err();
            assert!(failed.code == 2 && failed.message.contains(rule), "{failed:?}");
        }
    }
}
