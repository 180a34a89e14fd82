//! `annulus-bench run`: sends a load to a server and reports the results.
//!
//! ```text
//! flags -> Setup (pure) -> preload -> usage -> threads: load::run each -> usage -> summary
//! ```
//!
//! Invariant: stdout has only the result; messages go to stderr.

pub(crate) mod sweep;

use std::io::{self, IsTerminal as _};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use annulus_net::address;
use annulus_net::client::{Access, Tls};
use annulus_net::wire::Level;
use clap::builder::ArgPredicate;
use clap::{Arg, Args, ValueEnum};
use core_affinity::CoreId;
use serde::Serialize;
use signal_hook::consts::SIGINT;

use crate::accuracy::{Accuracy, CoreTimes, Delays, Waiting, Warning};
use crate::annulus::{Levels, Plan, Route, discover, login};
use crate::expiry::Expiries;
use crate::keys::{Distribution, Stripe};
use crate::limits::{Limits, Loop, Multiple};
use crate::load::{self, Extras, Load, Mix, Until};
use crate::memcached::Memcached;
use crate::page::{self, Run};
use crate::preset;
use crate::report::{Latency, Report, Server, Summary};
use crate::resp::Resp;
use crate::sizes::ValueSizes;
use crate::terminal::{escape, print_message};
use crate::trace::{self, Feed, Pass};
use crate::usage::{self, Usage};
use crate::verify::{VALUE_SIZE_MIN, VersionLog};

/// Minimum number of outstanding requests per connection while keys are preloaded.
const PRELOAD_DEPTH: usize = 16;
/// Interval of checks whether the run is to end, and of progress messages.
const WATCH: Duration = Duration::from_millis(50);
const SHOW: Duration = Duration::from_secs(1);
/// The longest `--ttl`: ten years.
const TTL_MAX: Duration = Duration::from_hours(24 * 3653);
/// A replay that waits for its file for more than this fraction of the time causes a warning.
const STARVED_FRACTION_MAX: f64 = 0.01;

/// Set by ^C.
static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Mix of requests. The letters are YCSB's core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// 50 % reads, 50 % writes, zipfian.
    A,
    /// 95 % reads, 5 % writes, zipfian.
    B,
    /// Reads only, zipfian.
    C,
    /// 95 % reads of the latest keys, 5 % inserts.
    D,
    /// 95 % scans of 1 to 100 records, 5 % inserts, zipfian.
    E,
    /// 50 % reads, 50 % read-modify-writes, zipfian.
    F,
    /// Reads only, uniform.
    Get,
    /// Writes only, uniform.
    Put,
    /// Read a key, then write it if it has not changed (compare-and-set), uniform.
    Cas,
    /// Reads with the fraction `--reads`, the rest writes, uniform.
    Mixed,
}

/// Flags of `run`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Example:\n  annulus-bench run --workload b --keys 1000000 --preload --conns 50 \
     --duration 10s\n  annulus-bench run --workload b --depth 16 --html page.html --add\n\nCtrl-C stops the run \
     and prints the results so far.\n\nExit codes: 0 success, 1 a wrong value was read, 2 bad usage, 3 no \
     server, 4 every request was refused, 5 a write may have been applied without a response."
)]
pub struct RunArgs {
    /// Address of a server, or of several, separated by commas.
    #[arg(long, default_value = "127.0.0.1:7301", value_delimiter = ',')]
    addr: Vec<String>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Another kind of server: redis://HOST:PORT or memcached://HOST:PORT.
    #[arg(long, conflicts_with = "addr")]
    target: Option<String>,
    /// Mix of requests.
    #[arg(long, value_enum, default_value = "mixed")]
    workload: Workload,
    /// Fraction of reads in the workload `mixed`.
    #[arg(long, default_value_t = 0.95)]
    reads: f64,
    /// Number of keys that exist, or that --preload writes.
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Size of a key in bytes.
    #[arg(long, default_value_t = 16)]
    key_size: usize,
    /// Size of a value in bytes, a range such as 100-10240, sizes with weights such as 100:90,4096:10, or
    /// lognormal:MEDIAN,P99.
    #[arg(long, default_value = "100")]
    value_size: ValueSizes,
    /// Distribution of the keys: uniform, latest, or zipf:0.99 with any exponent up to 10
    /// [default: that of the workload].
    #[arg(long)]
    dist: Option<Distribution>,
    /// Number of connections.
    #[arg(long, default_value_t = 50)]
    conns: usize,
    /// Number of outstanding requests per connection.
    #[arg(long, default_value_t = 1)]
    depth: usize,
    /// Requests per second, sent on a fixed schedule regardless of responses (open loop).
    #[arg(long)]
    rate: Option<f64>,
    /// Deadline of each request, counted from when it was due. Replies within it are the goodput; requests
    /// that cannot be sent in time count as not started.
    #[arg(long, value_parser = humantime::parse_duration)]
    deadline: Option<Duration>,
    /// Duration of the measurement.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Stop after this many requests instead of --duration.
    #[arg(long, conflicts_with = "duration")]
    ops: Option<u64>,
    /// Replicas that must acknowledge a write: a number, one, quorum or all.
    #[arg(long, value_parser = parse_level)]
    w: Option<Level>,
    /// Replicas that must reply to a read.
    #[arg(long, value_parser = parse_level)]
    r: Option<Level>,
    /// Namespace of the keys.
    #[arg(long, default_value = "default")]
    ns: String,
    /// Write each key once before measuring.
    #[arg(long)]
    preload: bool,
    /// Verify every value that is read. Implies --preload and values of at least 16 bytes.
    #[arg(long)]
    verify: bool,
    /// Open each connection to one shard, and send it only the keys of that shard.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    shard_aware: bool,
    /// With several servers, send each key to its first replica, as drivers do when all nodes are up.
    #[arg(long, alias = "home-aware")]
    replica_aware: bool,
    /// Cores for the load generator, such as 1,2 or 4-7, with one thread each [default: one thread, not
    /// pinned].
    #[arg(long, value_parser = parse_cores)]
    cores: Option<Cores>,
    /// Never sleep while waiting for replies or for the next request. Gives more accurate latencies if the
    /// generator has a core of its own.
    #[arg(long)]
    spin: bool,
    /// Seed of all random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Process id of the server on this host, to report its CPU time and the bytes that it wrote.
    #[arg(long)]
    server_pid: Option<u32>,
    /// Admin address of the server, to report its CPU time, disk reads and disk writes.
    #[arg(long)]
    admin: Option<String>,
    /// Write the latency percentiles to this file, in the format of HdrHistogram's plotters.
    #[arg(long)]
    hdr: Option<PathBuf>,
    /// Write an HTML page with figures and plots to this file.
    #[arg(long)]
    html: Option<PathBuf>,
    /// Add the run to the existing page of --html, for comparison.
    #[arg(long, requires = "html")]
    add: bool,
    /// Print one JSON document.
    #[arg(long)]
    json: bool,
}

/// All flags of `run`. [`RunArgs`] is a released type, so later flags are added here.
#[derive(Args, Clone, Debug)]
#[command(mut_args(preset::with_defaults), mut_args(with_trace_defaults))]
pub(crate) struct RunCommand {
    #[command(flatten)]
    base: RunArgs,
    /// TTL of every write, such as 20s. A read of an expired key is a miss, not an error.
    #[arg(long, value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
    /// Take the sizes, reads, distribution and TTL from one of Twitter's cache clusters (Yang, Yue and Rashmi,
    /// OSDI 2020). Other flags override the preset.
    #[arg(long, value_parser = preset::names(), conflicts_with = "workload")]
    preset: Option<String>,
    /// Replay this file, or - for stdin, to its end unless --duration or --ops is given. Each line is
    /// OPERATION,KEY[,VALUE_SIZE[,TTL]], or in the format of Twitter's cache traces.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["workload", "preset", "reads", "keys", "key_size", "dist", "verify"]
    )]
    trace: Option<PathBuf>,
    /// Also report the results as multiples of the limits in this file, from `annulus-bench limits --save`.
    #[arg(long, value_name = "FILE")]
    limits: Option<PathBuf>,
}

impl From<&RunArgs> for RunCommand {
    fn from(args: &RunArgs) -> RunCommand {
        RunCommand { base: args.clone(), ttl: None, preset: None, trace: None, limits: None }
    }
}

/// Removes the default time limit of a replay.
fn with_trace_defaults(flag: Arg) -> Arg {
    match flag.get_id() == "duration" {
        true => flag.default_value_if("trace", ArgPredicate::IsPresent, "100years"),
        false => flag,
    }
}

/// Core numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cores(pub Vec<usize>);

/// An invalid value on the command line.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArgumentError {
    #[error("invalid consistency level `{0}`: expected 1 to 63, one, quorum or all")]
    Level(String),
    #[error("invalid core list `{0}`: expected a list such as 1,2 or 4-7")]
    Cores(String),
}

fn parse_level(text: &str) -> Result<Level, ArgumentError> {
    match text {
        "one" => Ok(Level::ONE),
        "quorum" => Ok(Level::Quorum),
        "all" => Ok(Level::All),
        _ => match text.parse::<u8>() {
            Ok(count @ 1..=63) => Ok(Level::Count(count)),
            _ => Err(ArgumentError::Level(text.to_owned())),
        },
    }
}

pub(crate) fn parse_cores(text: &str) -> Result<Cores, ArgumentError> {
    let number = |part: &str| {
        part.trim().parse::<usize>().map_err(|_| ArgumentError::Cores(text.to_owned()))
    };
    let mut cores = Vec::new();
    for part in text.split(',') {
        match part.split_once('-') {
            Some((first, last)) => cores.extend(number(first)?..=number(last)?),
            None => cores.push(number(part)?),
        }
    }
    if cores.is_empty() { Err(ArgumentError::Cores(text.to_owned())) } else { Ok(Cores(cores)) }
}

impl Workload {
    fn mix(self, reads: f64) -> Mix {
        let none = Mix { reads: 0.0, scans: 0.0, inserts: 0.0, read_modify_writes: 0.0 };
        match self {
            Workload::A => Mix { reads: 0.5, ..none },
            Workload::B => Mix { reads: 0.95, ..none },
            Workload::C | Workload::Get => Mix { reads: 1.0, ..none },
            Workload::D => Mix { reads: 0.95, inserts: 0.05, ..none },
            Workload::E => Mix { scans: 0.95, inserts: 0.05, ..none },
            Workload::F => Mix { reads: 0.5, read_modify_writes: 0.5, ..none },
            Workload::Put => none,
            Workload::Cas => Mix { read_modify_writes: 1.0, ..none },
            Workload::Mixed => Mix { reads, ..none },
        }
    }

    fn distribution(self) -> Distribution {
        match self {
            Workload::A | Workload::B | Workload::C | Workload::E | Workload::F => {
                Distribution::Zipf(0.99)
            }
            Workload::D => Distribution::Latest,
            Workload::Get | Workload::Put | Workload::Cas | Workload::Mixed => {
                Distribution::Uniform
            }
        }
    }
}

/// Kind of server.
#[derive(Clone, Debug)]
enum Driven {
    Annulus(Plan),
    Redis,
    Memcached,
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
#[must_use]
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

fn check(command: &RunCommand) -> Result<(), Failed> {
    let args = &command.base;
    // A missing file is reported when it is opened.
    let is_stream = |path: &PathBuf| path == "-" || (path.exists() && !path.is_file());
    let outstanding = (args.conns * args.depth) as u64;
    let rules = [
        (args.conns > 0 && args.depth > 0, "--conns and --depth must be at least 1".to_owned()),
        (args.keys > 0, "--keys must be at least 1".to_owned()),
        (
            (1..=4096).contains(&args.key_size) && key_size_fits(args),
            format!(
                "--key-size {} must be at most 4096 and large enough for the digits of --keys",
                args.key_size
            ),
        ),
        ((0.0..=1.0).contains(&args.reads), "--reads must be between 0 and 1".to_owned()),
        (args.rate.is_none_or(|rate| rate > 0.0), "--rate must be above 0".to_owned()),
        (
            args.deadline.is_none_or(|time| (1..=3_600_000).contains(&time.as_millis())),
            "--deadline must be 1ms to 1h".to_owned(),
        ),
        (
            command.ttl.is_none_or(|ttl| (Duration::from_millis(1)..=TTL_MAX).contains(&ttl)),
            "--ttl must be 1ms to 10years".to_owned(),
        ),
        (
            !args.preload || !command.trace.as_ref().is_some_and(is_stream),
            "--preload reads the trace twice, so --trace must be a regular file".to_owned(),
        ),
        (
            !args.verify || args.keys >= 4 * outstanding,
            format!("--verify requires at least {} keys here: four per outstanding request", {
                4 * outstanding
            }),
        ),
        (
            threads(args) <= args.conns,
            "--cores lists more cores than there are connections (--conns)".to_owned(),
        ),
    ];
    match rules.into_iter().find(|(holds, _)| !holds) {
        Some((_, rule)) => Err(usage_error(rule)),
        None => Ok(()),
    }
}

/// Whether all ids fit into a key: keys are digits, and inserts may double their number.
fn key_size_fits(args: &RunArgs) -> bool {
    let digits = (2 * args.keys).to_string().len();
    args.key_size >= digits + usize::from(args.key_size > 8)
}

fn threads(args: &RunArgs) -> usize {
    args.cores.as_ref().map_or(1, |cores| cores.0.len())
}

fn resolve(text: &str) -> Result<SocketAddr, Failed> {
    let found = text.to_socket_addrs().ok().and_then(|mut found| found.next());
    found.ok_or_else(|| usage_error(format!("invalid address `{text}`: expected HOST:PORT")))
}

/// TLS for the servers, with the name that each one's certificate must have.
fn tls(args: &RunArgs) -> Result<Option<(Tls, Vec<String>)>, Failed> {
    let login = login().map_err(|what| usage_error(format!("ANNULUS_LOGIN: {what}")))?;
    if args.target.is_some() {
        return Ok(None);
    }
    let trusting = |file: &PathBuf| {
        Tls::trusting(file)
            .map_err(|error| usage_error(format!("--tls-ca: {}: {error}", file.display())))
    };
    let tls = args.tls_ca.as_ref().map(trusting).transpose()?;
    let access = Access { tls, login }.secured();
    let Some(tls) = access.map_err(|error| usage_error(error.to_string()))?.tls else {
        return Ok(None);
    };
    let host = |text: &String| address::split(text).map_or(text.as_str(), |(host, _)| host).into();
    Ok(Some((tls, args.addr.iter().map(host).collect())))
}

/// The addresses of the servers, their kind and their name in the report.
fn find(
    args: &RunArgs,
    tls: Option<&(Tls, Vec<String>)>,
) -> Result<(Vec<SocketAddr>, Driven, String), Failed> {
    if let Some(target) = &args.target {
        let (address, driven) = match target.split_once("://") {
            Some(("redis", address)) => (address, Driven::Redis),
            Some(("memcached", address)) => (address, Driven::Memcached),
            _ => {
                return Err(usage_error(format!(
                    "invalid target `{target}`: expected a URL such as \
                 redis://127.0.0.1:6379"
                )));
            }
        };
        if [Workload::E, Workload::Cas].contains(&args.workload) {
            let what = "workloads e and cas require scans and conditional writes, which this target does not support";
            return Err(usage_error(what));
        }
        let address = address.trim_end_matches('/');
        return Ok((vec![resolve(address)?], driven, target.clone()));
    }
    let addresses = args.addr.iter().map(|text| resolve(text)).collect::<Result<Vec<_>, _>>()?;
    let by = |index: usize| tls.map(|(tls, hosts)| (tls, hosts[index].as_str()));
    let welcome =
        discover(addresses[0], by(0)).map_err(|error| Failed::of(&error, &args.addr[0]))?;
    let levels = Levels {
        namespace: args.ns.clone(),
        read: args.r.unwrap_or_default(),
        write: args.w.unwrap_or_default(),
        conditional: args.workload == Workload::Cas,
    };
    let each = args.conns / threads(args);
    let by_shard = args.shard_aware && addresses.len() == 1 && each >= welcome.shard_count as usize;
    let mut servers = Vec::new();
    if args.replica_aware && each >= addresses.len() {
        for (index, (address, text)) in addresses.iter().zip(&args.addr).enumerate() {
            servers.push(
                discover(*address, by(index)).map_err(|error| Failed::of(&error, text))?.node,
            );
        }
    }
    let route = match by_shard {
        true => Route::Shards,
        false if !servers.is_empty() => Route::Replicas(&servers),
        false => Route::Any,
    };
    let plan = Plan::new(&welcome, &levels, route).map_err(usage_error)?;
    Ok((addresses, Driven::Annulus(plan), format!("annulus://{}", args.addr.join(","))))
}

/// The load of one thread.
fn loads(args: &RunArgs, addresses: &[SocketAddr], tls: Option<&(Tls, Vec<String>)>) -> Vec<Load> {
    let count = threads(args);
    let mix = args.workload.mix(args.reads);
    // Threads that insert or verify need disjoint keys; others share all keys, as clients do.
    let apart = args.verify || mix.inserts > 0.0;
    let share = |total: usize, index: usize| total / count + usize::from(index < total % count);
    let of = |index: usize| {
        let stripe =
            if apart { Stripe { index: index as u64, count: count as u64 } } else { Stripe::WHOLE };
        let until = match args.ops {
            None => Until::Elapsed(args.duration),
            Some(ops) => Until::Sent({
                let own = Stripe { index: index as u64, count: count as u64 };
                own.keys(ops)
            }),
        };
        Load {
            addresses: addresses.to_vec(),
            tls: tls.cloned(),
            mix,
            distribution: args.dist.unwrap_or(args.workload.distribution()),
            keys: stripe.keys(args.keys),
            stripe,
            key_size: args.key_size,
            value_size: args.value_size.bounds(),
            connections: share(args.conns, index),
            depth: args.depth,
            rate: args.rate.map(|rate| rate / count as f64),
            deadline: args.deadline,
            until,
            sequential: false,
            spin: args.spin,
            seed: args.seed.wrapping_mul(1000).wrapping_add(index as u64),
            progress: Arc::default(),
        }
    };
    (0..count).map(of).collect()
}

/// The preload, which writes each key once.
fn preloading(load: &Load, args: &RunArgs, index: usize) -> Load {
    let stripe = Stripe { index: index as u64, count: threads(args) as u64 };
    Load {
        keys: stripe.keys(args.keys),
        stripe,
        sequential: true,
        until: Until::Sent(stripe.keys(args.keys)),
        depth: load.depth.max(PRELOAD_DEPTH),
        rate: None,
        deadline: None,
        seed: !load.seed,
        ..load.clone()
    }
}

/// Shows the progress on a terminal, and ends the loads at ^C.
#[expect(clippy::disallowed_methods, reason = "a thread that looks now and then, and is no shard")]
fn watch(loads: &[Load], ended: &AtomicBool) {
    let is_watched = io::stderr().is_terminal();
    let begin = now();
    let mut before = (0, begin);
    while !ended.load(Ordering::Relaxed) {
        std::thread::sleep(WATCH);
        if INTERRUPTED.load(Ordering::Relaxed) {
            loads.iter().for_each(|load| load.progress.is_stopped.store(true, Ordering::Relaxed));
        }
        let (time, (count, since)) = (now(), before);
        if is_watched && time - since >= SHOW {
            let answered = |load: &Load| load.progress.answered.load(Ordering::Relaxed);
            let all: u64 = loads.iter().map(answered).sum();
            let rate = all.saturating_sub(count) as f64 / (time - since).as_secs_f64();
            eprint!(
                "\r{:.0} s, {all} completed, {rate:.0} ops/s\x1b[K",
                (time - begin).as_secs_f64()
            );
            before = (all, time);
        }
    }
    if is_watched {
        eprint!("\r\x1b[K");
    }
}

#[expect(clippy::disallowed_methods, reason = "a load generator measures time; it is no shard")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "a page says when it was measured")]
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

/// The state of a load thread that lasts from the preload through all measurements.
#[derive(Debug)]
struct Worker {
    version_log: Option<VersionLog>,
    extras: Extras,
}

impl Worker {
    fn new(command: &RunCommand, load: &Load) -> Worker {
        let (args, ttl) = (&command.base, command.ttl);
        let expiries = ttl.filter(|_| args.verify).map(|ttl| Expiries::new(now(), ttl, load.keys));
        Worker {
            version_log: args.verify.then(|| VersionLog::new(load.stripe, load.keys)),
            extras: Extras { ttl, sizes: Some(args.value_size.clone()), expiries, trace: None },
        }
    }
}

/// Runs one load per thread and merges the results.
fn run_all(
    loads: &[Load],
    driven: &Driven,
    cores: Option<&Cores>,
    workers: &mut [Worker],
) -> io::Result<(Report, Delays)> {
    let one = |index: usize, worker: &mut Worker| -> io::Result<_> {
        if let Some(&id) = cores.and_then(|cores| cores.0.get(index))
            && !core_affinity::set_for_current(CoreId { id })
        {
            eprintln!("annulus-bench: could not pin a thread to core {id}");
        }
        let mut report = Report::default();
        let (load, extras, log) = (&loads[index], &mut worker.extras, worker.version_log.as_mut());
        let delays = match driven {
            Driven::Annulus(plan) => {
                load::measure(load, extras, |i| plan.connect(i), &mut report, log)
            }
            Driven::Redis => load::measure(load, extras, |_| Resp::default(), &mut report, log),
            Driven::Memcached => {
                load::measure(load, extras, |_| Memcached::default(), &mut report, log)
            }
        };
        extras.trace.iter_mut().for_each(Feed::close);
        Ok((report, delays?))
    };
    let ended = AtomicBool::new(false);
    let parts = std::thread::scope(|scope| {
        let one = &one;
        scope.spawn(|| watch(loads, &ended));
        // Collected before the first join, so that all threads run at once.
        let threads: Vec<_> = workers
            .iter_mut()
            .enumerate()
            .map(|(index, worker)| scope.spawn(move || one(index, worker)))
            .collect();
        let parts =
            threads.into_iter().map(std::thread::ScopedJoinHandle::join).collect::<Vec<_>>();
        // The watching thread must also end after a panic.
        ended.store(true, Ordering::Relaxed);
        let parts = parts.into_iter().map(|part| part.expect("a load thread does not panic"));
        parts.collect::<io::Result<Vec<_>>>()
    })?;
    let mut sum = (Report::default(), Delays::default());
    for (report, delays) in &parts {
        sum.0.merge(report);
        sum.1.merge(delays);
    }
    Ok(sum)
}

/// Running totals of the server, from its process and its metrics.
fn usage(args: &RunArgs, admin: Option<SocketAddr>) -> Usage {
    let mut found = args.server_pid.map(usage::of_process).unwrap_or_default();
    if let Some(admin) = admin {
        match usage::fetch_metrics(admin) {
            Ok(text) => found.add_metrics(&text, args.server_pid.is_none()),
            Err(error) => print_message(&format!("{admin}: {error}")),
        }
    }
    found
}

/// Resource usage of the server between two measurements, per operation.
fn server_figures(before: &Usage, after: &Usage, report: &Report) -> Server {
    let per = |used: f64, count: u64| (count > 0 && used >= 0.0).then(|| used / count as f64);
    let between = |pick: fn(&Usage) -> Option<f64>| Some(pick(after)? - pick(before)?);
    let gets = report.reads.len();
    Server {
        cpu_us_per_op: between(|usage| usage.cpu_us).and_then(|cpu| per(cpu, report.all.len())),
        disk_reads_per_get: between(|usage| usage.blocks_read).and_then(|reads| per(reads, gets)),
        disk_write_bytes_per_user_byte: between(|usage| usage.written_bytes)
            .and_then(|bytes| per(bytes, report.user_bytes())),
    }
}

/// The results of a run. Serialized, it is the document that `--json` prints.
#[derive(Debug, Serialize)]
struct Measurement {
    #[serde(skip)]
    report: Report,
    /// Start time in UTC.
    #[serde(skip)]
    began: String,
    #[serde(flatten)]
    summary: Summary,
    generator: Accuracy,
    warnings: Vec<Warning>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Vec<Multiple>>,
    /// Why the replay ended before the end of its file.
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_error: Option<String>,
}

impl Measurement {
    /// The lines that end the text, and that a page shows with the run.
    fn notes(&self) -> page::Notes {
        let multiples = self.limits.iter().flatten().map(Multiple::to_string);
        let warnings = self.warnings.iter().map(|warning| format!("warning: {}", warning.message));
        multiples.chain(warnings).collect()
    }
}

fn measure_and_print(command: &RunCommand) -> Result<Summary, Failed> {
    let (args, measured) = (&command.base, measure(command)?);
    write_files(args, &measured)?;
    if args.json {
        println!("{}", escape(&serde_json::to_string(&measured).expect("results are plain data")));
    } else {
        print!("{}", escape(&table(&measured)));
    }
    measured.trace_error.map_or(Ok(measured.summary), |error| Err(usage_error(error)))
}

/// Measures and prints nothing. Returns the results, and when it began.
///
/// # Errors
/// There is no result.
pub fn take(args: &RunArgs) -> Result<(Report, Summary, String), Failed> {
    let Measurement { report, summary, began, .. } = measure(&args.into())?;
    Ok((report, summary, began))
}

fn measure(command: &RunCommand) -> Result<Measurement, Failed> {
    Session::open(command)?.measure()
}

/// A server that was found and preloaded, and can be measured repeatedly.
struct Session<'a> {
    command: &'a RunCommand,
    /// Name of the server in the report.
    name: String,
    driven: Driven,
    admin: Option<SocketAddr>,
    limits: Option<Limits>,
    loads: Vec<Load>,
    workers: Vec<Worker>,
}

impl Session<'_> {
    fn open(command: &RunCommand) -> Result<Session<'_>, Failed> {
        check(command)?;
        let args = &command.base;
        // The first ^C ends the run, the second the program.
        let register = || -> io::Result<()> {
            signal_hook::flag::register_conditional_default(SIGINT, Arc::clone(&INTERRUPTED))?;
            signal_hook::flag::register(SIGINT, Arc::clone(&INTERRUPTED))?;
            Ok(())
        };
        register().map_err(|error| Failed::of(&error, "signals"))?;
        let admin = args.admin.as_deref().map(resolve).transpose()?;
        let load_limits = |path: &Path| {
            let invalid = |error| usage_error(format!("--limits {}: {error}", path.display()));
            Limits::load(path).map_err(invalid)
        };
        let limits = command.limits.as_deref().map(load_limits).transpose()?;
        let tls = tls(args)?;
        let (addresses, driven, name) = find(args, tls.as_ref())?;
        let loads = loads(args, &addresses, tls.as_ref());
        let workers = loads.iter().map(|load| Worker::new(command, load)).collect();
        if args.verify && args.value_size.bounds().0 < VALUE_SIZE_MIN {
            eprintln!("annulus-bench: --verify writes values of at least {VALUE_SIZE_MIN} bytes");
        }
        let mut session = Session { command, name, driven, admin, limits, loads, workers };
        if args.preload || args.verify {
            preload(&mut session)?;
        }
        Ok(session)
    }

    /// Starts to read the trace from its beginning, if there is one.
    fn open_trace(&mut self, pass: Pass) -> Result<(), Failed> {
        let Some(path) = &self.command.trace else { return Ok(()) };
        let feeds = trace::open(path, self.workers.len(), pass)
            .map_err(|error| usage_error(format!("--trace {}: {error}", path.display())))?;
        for (worker, feed) in self.workers.iter_mut().zip(feeds) {
            worker.extras.trace = Some(feed);
        }
        Ok(())
    }

    fn feeds(&self) -> impl Iterator<Item = &Feed> {
        self.workers.iter().filter_map(|worker| worker.extras.trace.as_ref())
    }

    fn trace_error(&self) -> Option<String> {
        let (path, error) = (self.command.trace.as_ref()?, self.feeds().find_map(Feed::error)?);
        Some(format!("--trace {}: {error}", path.display()))
    }

    fn trace_warning(&self, seconds: f64) -> Option<Warning> {
        let fraction = self.feeds().map(Feed::starved).max()?.as_secs_f64() / seconds;
        (fraction > STARVED_FRACTION_MAX).then(|| Warning {
            code: "slow_trace",
            message: format!(
                "the generator waited for the trace for {:.0} % of the time; replay an uncompressed local \
                 file, and leave a core free for reading it",
                fraction * 100.0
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
        let before = usage(args, self.admin);
        let core_times = CoreTimes::read();
        let (report, delays) =
            run_all(&self.loads, &self.driven, args.cores.as_ref(), &mut self.workers)
                .map_err(|error| Failed::of(&error, &self.name))?;
        let generator = delays.summary(CoreTimes::read().steal_since(&core_times));
        let after = usage(args, self.admin);

        let mut summary = report.summary(&self.name, &self.workload_name());
        summary.connections = args.conns;
        summary.depth = args.depth;
        summary.interrupted = INTERRUPTED.load(Ordering::Relaxed);
        if args.server_pid.is_some() || self.admin.is_some() {
            summary.server = Some(server_figures(&before, &after, &report));
        }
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
        let mut warnings = generator.warnings(&summary.latency_us, waiting);
        warnings.extend(self.trace_warning(summary.seconds));
        warnings.extend(self.limits.iter().flat_map(|limits| limits.warnings(&page::host())));
        let kind = if self.loads[0].rate.is_some() { Loop::Open } else { Loop::Closed };
        let limits = self.limits.as_ref().map(|limits| limits.multiples(&summary, kind));
        Ok(Measurement { report, began, summary, generator, warnings, limits, trace_error })
    }
}

fn preload(session: &mut Session<'_>) -> Result<(), Failed> {
    let command = session.command;
    let args = &command.base;
    let of = |(index, load)| {
        let load = preloading(load, args, index);
        match command.trace {
            None => load,
            Some(_) => Load { until: Until::Sent(u64::MAX), sequential: false, ..load },
        }
    };
    let loads: Vec<Load> = session.loads.iter().enumerate().map(of).collect();
    session.open_trace(Pass::Preload { requests: args.ops.unwrap_or(u64::MAX) })?;
    let (report, _) = run_all(&loads, &session.driven, args.cores.as_ref(), &mut session.workers)
        .map_err(|error| Failed::of(&error, "preload"))?;
    if let Some(error) = session.trace_error() {
        return Err(usage_error(error));
    }
    let summary = report.summary("", "");
    if let Some(lost) = summary.lost {
        return Err(Failed { message: format!("preload: {lost}"), code: 3 });
    }
    if INTERRUPTED.load(Ordering::Relaxed) {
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

fn write_files(args: &RunArgs, measured: &Measurement) -> Result<(), Failed> {
    let Measurement { report, summary, began, .. } = measured;
    let named = |path: &Path, what: &dyn std::fmt::Display| {
        usage_error(format!("{}: {what}", path.display()))
    };
    if let Some(path) = &args.hdr {
        std::fs::write(path, report.hdr_text()).map_err(|error| named(path, &error))?;
    }
    if let Some(path) = &args.html {
        let (mut runs, mut notes) =
            if args.add && path.exists() { runs_on(path)? } else { Default::default() };
        notes.resize(runs.len(), Vec::new());
        runs.push(Run::new(report, summary, command_line(), began.clone()));
        notes.push(measured.notes());
        let page = page::render_with_notes(&runs, &notes);
        std::fs::write(path, page).map_err(|error| named(path, &error))?;
    }
    Ok(())
}

/// The runs on an existing page, and their notes.
fn runs_on(path: &Path) -> Result<(Vec<Run>, Vec<page::Notes>), Failed> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let runs = text.and_then(|text| Ok((page::runs_of(&text)?, page::notes_of(&text))));
    runs.map_err(|what| usage_error(format!("{} {what}", path.display())))
}

/// The command line, quoted for a shell.
fn command_line() -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    let word = |word: String| match !word.is_empty() && word.chars().all(is_plain) {
        true => word,
        false => format!("'{}'", word.replace('\'', "'\\''")),
    };
    let words = std::env::args_os().skip(1).map(|it| word(it.to_string_lossy().into_owned()));
    std::iter::once("annulus-bench".to_owned()).chain(words).collect::<Vec<_>>().join(" ")
}

/// Formats the result as text.
fn table(measured: &Measurement) -> String {
    use std::fmt::Write as _;
    let Measurement { summary, generator, .. } = measured;
    let mut text = String::new();
    let mut line = |args: std::fmt::Arguments<'_>| {
        writeln!(text, "{args}").expect("a string takes all");
    };
    line(format_args!(
        "{} on {}: {} connections, depth {}",
        summary.workload, summary.target, summary.connections, summary.depth
    ));
    line(format_args!(
        "{} operations in {:.2} s: {:.0} ops/s; {} errors ({} not started, {} may be applied)",
        summary.ops,
        summary.seconds,
        summary.throughput_ops,
        summary.errors,
        summary.not_started,
        summary.may_be_applied
    ));
    if summary.late > 0 || summary.goodput_ops < summary.throughput_ops {
        line(format_args!(
            "{} responses missed their deadline; goodput: {:.0} ops/s",
            summary.late, summary.goodput_ops
        ));
    }
    line(format_args!(
        "{:8} {:>12} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "us", "count", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"
    ));
    let rows = [
        ("all", &summary.latency_us),
        ("reads", &summary.reads_us),
        ("writes", &summary.writes_us),
        ("scans", &summary.scans_us),
    ];
    for (name, row) in rows {
        if row.count > 0 {
            line(format_args!("{}", latency_row(name, row)));
        }
    }
    if summary.reads_us.count > 0 {
        line(format_args!("reads that found a value: {:.2} %", summary.hits * 100.0));
    }
    if summary.ops > 0 {
        line(format_args!("delays in the generator, included above:"));
        for (name, row) in generator.rows().into_iter().filter(|(_, row)| row.count > 0) {
            line(format_args!("{}", latency_row(name, row)));
        }
        line(format_args!("{}", generator.cpu_text()));
    }
    if let Some(server) = &summary.server {
        let figures = [
            ("CPU", server.cpu_us_per_op, "us per operation"),
            ("disk reads", server.disk_reads_per_get, "per GET"),
            (
                "disk writes",
                server.disk_write_bytes_per_user_byte,
                "bytes per byte of key and value",
            ),
        ];
        for (name, figure, unit) in figures {
            if let Some(figure) = figure {
                line(format_args!("server {name}: {figure:.3} {unit}"));
            }
        }
    }
    if let Some(wrong) = summary.wrong {
        let first = summary.first_wrong.as_deref().unwrap_or("all values verified");
        line(format_args!("wrong values: {wrong} ({first})"));
    }
    for (reason, count) in &summary.reasons {
        line(format_args!("{count} times: {reason}"));
    }
    if let Some(lost) = &summary.lost {
        line(format_args!("the run ended early: {lost}"));
    }
    if summary.interrupted {
        line(format_args!("the run was interrupted"));
    }
    measured.notes().iter().for_each(|note| line(format_args!("{note}")));
    text
}

fn latency_row(name: &str, row: &Latency) -> String {
    format!(
        "{name:8} {:>12} {:>9.1} {:>9.1} {:>9.1} {:>9.1} {:>9.1} {:>9.1} {:>9.1}",
        row.count, row.mean, row.p50, row.p90, row.p99, row.p999, row.p9999, row.max
    )
}

#[cfg(test)]
pub(crate) mod fake_redis;
#[cfg(test)]
mod tests;
