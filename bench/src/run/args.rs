//! The flags of `run`, their parsers and their validation.
//!
//! Invariant: the flags are checked before any server is contacted.

use std::path::PathBuf;
use std::time::Duration;

use annulus_net::client::Login;
use annulus_net::wire::Level;
use clap::builder::ArgPredicate;
use clap::{Arg, Args, ValueEnum};

use super::{Failed, check_paths, usage_error};
use crate::items::ItemLayout;
use crate::keys::Distribution;
use crate::load::Mix;
use crate::preset;
use crate::sizes::ValueSizes;

/// The longest `--ttl`: ten years.
const TTL_MAX: Duration = Duration::from_hours(24 * 3653);

/// The default of `--reads`.
const READS_DEFAULT: f64 = 0.95;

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
     server or no response, 4 every request was refused, 5 a write may have been applied without a response."
)]
pub struct RunArgs {
    /// Address of a server, or of several, separated by commas.
    #[arg(long, default_value = "127.0.0.1:7301", value_delimiter = ',')]
    pub(super) addr: Vec<String>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub(super) tls_ca: Option<PathBuf>,
    /// Another kind of server: redis://HOST:PORT, memcached://HOST:PORT or etcd://HOST:PORT,... For TLS, use
    /// rediss:// or etcds:// with --tls-ca.
    #[arg(long, conflicts_with = "addr")]
    pub(super) target: Option<String>,
    /// Mix of requests.
    #[arg(long, value_enum, default_value = "mixed")]
    pub(super) workload: Workload,
    /// Fraction of reads in the workload `mixed`.
    #[arg(long, default_value_t = READS_DEFAULT)]
    pub(super) reads: f64,
    /// Number of keys that exist, or that --preload writes, such as 2500, 100k or 1M.
    #[arg(long, default_value_t = 100_000, value_parser = crate::counts::parse_count)]
    pub(super) keys: u64,
    /// Size of a key in bytes.
    #[arg(long, default_value_t = 16)]
    pub(super) key_size: usize,
    /// Size of a value in bytes, a range such as 100-10240, sizes with weights such as 100:90,4096:10, or
    /// lognormal:MEDIAN,P99.
    #[arg(long, default_value = "100")]
    pub(super) value_size: ValueSizes,
    /// Distribution of the keys: uniform, latest, or zipf:0.99 with any exponent up to 10
    /// [default: that of the workload].
    #[arg(long)]
    pub(super) dist: Option<Distribution>,
    /// Number of connections.
    #[arg(long, default_value_t = 50)]
    pub(super) conns: usize,
    /// Number of outstanding requests per connection.
    #[arg(long, default_value_t = 1)]
    pub(super) depth: usize,
    /// Requests per second, sent on a fixed schedule regardless of responses (open loop).
    #[arg(long, value_parser = crate::counts::parse_rate)]
    pub(super) rate: Option<f64>,
    /// Deadline of each request, counted from when it was due. Replies within it are the goodput; requests
    /// that cannot be sent in time count as not started.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub(super) deadline: Option<Duration>,
    /// Duration of the measurement.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    pub(super) duration: Duration,
    /// Stop after this many requests instead of --duration.
    #[arg(long, conflicts_with = "duration", value_parser = crate::counts::parse_count)]
    pub(super) ops: Option<u64>,
    /// Replicas that must acknowledge a write: a number, one, quorum or all.
    #[arg(long, value_parser = parse_level)]
    pub(super) w: Option<Level>,
    /// Replicas that must reply to a read.
    #[arg(long, value_parser = parse_level)]
    pub(super) r: Option<Level>,
    /// Namespace of the keys.
    #[arg(long, default_value = "default")]
    pub(super) ns: String,
    /// Write each key once before measuring.
    #[arg(long)]
    pub(super) preload: bool,
    /// Verify every value that is read. Implies --preload and values of at least 16 bytes.
    #[arg(long)]
    pub(super) verify: bool,
    /// Open each connection to one shard, and send it only the keys of that shard.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    pub(super) shard_aware: bool,
    /// With several servers, send each key to its first replica, as drivers do when all nodes are up.
    #[arg(long, alias = "home-aware")]
    pub(super) replica_aware: bool,
    /// Cores for the load generator, such as 1,2 or 4-7, with one thread each [default: one thread, not
    /// pinned].
    #[arg(long, value_parser = parse_cores)]
    pub(super) cores: Option<Cores>,
    /// Never sleep while waiting for replies or for the next request. Gives more accurate latencies if the
    /// generator has a core of its own.
    #[arg(long)]
    pub(super) spin: bool,
    /// Seed of all random choices.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Process id of the server on this host, or those of all nodes, separated by commas, to report their CPU time
    /// and the bytes that they wrote.
    #[arg(long, value_delimiter = ',')]
    pub(super) server_pid: Vec<u32>,
    /// Admin address of the server, to report its CPU time, disk reads and disk writes.
    #[arg(long)]
    pub(super) admin: Option<String>,
    /// Write the latency percentiles to this file, in the format of HdrHistogram's plotters.
    #[arg(long)]
    pub(super) hdr: Option<PathBuf>,
    /// Write an HTML page with figures and plots to this file.
    #[arg(long)]
    pub(super) html: Option<PathBuf>,
    /// Add the run to the existing page of --html, for comparison.
    #[arg(long, requires = "html")]
    pub(super) add: bool,
    /// Print one JSON document.
    #[arg(long)]
    pub(super) json: bool,
}

/// All flags of `run`. [`RunArgs`] is a released type, so later flags are added here.
#[derive(Args, Clone, Debug)]
#[command(mut_args(preset::with_defaults), mut_args(with_trace_defaults))]
pub(crate) struct RunCommand {
    #[command(flatten)]
    pub(super) base: RunArgs,
    /// TTL of every write, such as 20s. A read of an expired key is a miss, not an error.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub(super) ttl: Option<Duration>,
    /// Take the sizes, reads, distribution and TTL from one of Twitter's cache clusters (Yang, Yue and Rashmi,
    /// OSDI 2020). Other flags override the preset.
    #[arg(long, value_parser = preset::names(), conflicts_with = "workload")]
    pub(super) preset: Option<String>,
    /// Replay this file, or - for stdin, to its end unless --duration or --ops is given. Each line is
    /// OPERATION,KEY[,VALUE_SIZE[,TTL]], or in the format of Twitter's cache traces.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["workload", "preset", "reads", "keys", "key_size", "dist", "verify"]
    )]
    pub(super) trace: Option<PathBuf>,
    /// Also report the results as multiples of the limits in this file, from `annulus-bench limits --save`.
    #[arg(long, value_name = "FILE")]
    pub(super) limits: Option<PathBuf>,
    /// Store the keys as ordered items, this many in each group. Requires a namespace from `ns create --items`, or
    /// a Redis target, which gets sorted sets. The scans of workload e become range reads.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), conflicts_with = "trace")]
    pub(super) group_items: Option<u64>,
    /// Replace each read with a range read of this many items that begins at the key.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "group_items", conflicts_with = "verify")]
    pub(super) page: Option<u32>,
    /// Read ranges in descending order.
    #[arg(long, requires = "group_items")]
    pub(super) reverse: bool,
    /// Complete a write to a Redis target only when this many replicas have confirmed it (WAIT).
    #[arg(long, value_name = "N", requires = "target", conflicts_with = "group_items")]
    pub(super) wait_replicas: Option<u8>,
    /// Survive the loss of a node: move a connection to another address if it breaks, or gets no response for this
    /// long, such as 1s.
    #[arg(long, value_name = "TIMEOUT", value_parser = humantime::parse_duration)]
    pub(super) failover: Option<Duration>,
    /// Send the load through the Rust driver, which routes, hedges and retries as in an application. Each thread has
    /// one client, and --conns times --depth is the number of callers.
    #[arg(long, conflicts_with_all = ["target", "failover", "batch", "group_items", "replica_aware"])]
    pub(super) driver: bool,
    /// Let the driver repeat puts in an lww namespace, so that they do not fail with a node.
    #[arg(long, requires = "driver")]
    pub(super) repeat_writes: bool,
    /// Write an HdrHistogram interval log to this file: one histogram of nanoseconds per second for each of the
    /// tags reads, writes and scans.
    #[arg(long, value_name = "FILE")]
    pub(super) hdr_log: Option<PathBuf>,
    /// Print the throughput, latency and errors of every second to stderr.
    #[arg(long)]
    pub(super) progress: bool,
    /// Send the load for this long before measuring.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "trace")]
    pub(super) warmup: Option<Duration>,
    /// Send this many operations in each request. --depth then counts batches; all other flags and figures count
    /// operations.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = ["target", "trace", "group_items"])]
    pub(super) batch: Option<u16>,
    /// Write values that compress to about 1/RATIO of their size: 1 (not at all) to 100.
    #[arg(long, value_name = "RATIO", conflicts_with = "verify")]
    pub(super) compression_ratio: Option<f64>,
    #[arg(skip)]
    pub(super) login: LoginSource,
}

/// Where the login for Annulus comes from.
#[derive(Clone, Debug, Default)]
pub(super) enum LoginSource {
    #[default]
    Environment,
    Given(Option<Login>),
}

impl RunCommand {
    /// The same command for a server that this program has started. The environment's CA and login do not apply.
    pub(crate) fn with_access(
        mut self,
        tls_ca: Option<PathBuf>,
        login: Option<Login>,
    ) -> RunCommand {
        (self.base.tls_ca, self.login) = (tls_ca, LoginSource::Given(login));
        self
    }

    /// Operations in each request.
    pub(super) fn batch_size(&self) -> usize {
        self.batch.map_or(1, usize::from)
    }

    /// How keys become ordered items, if they do.
    pub(super) fn items(&self) -> Option<ItemLayout> {
        Some(ItemLayout {
            group_items: self.group_items?,
            page: self.page,
            is_reverse: self.reverse,
        })
    }
}

impl From<&RunArgs> for RunCommand {
    fn from(args: &RunArgs) -> RunCommand {
        RunCommand {
            base: args.clone(),
            ttl: None,
            preset: None,
            trace: None,
            limits: None,
            group_items: None,
            page: None,
            reverse: false,
            wait_replicas: None,
            failover: None,
            driver: false,
            repeat_writes: false,
            hdr_log: None,
            progress: false,
            warmup: None,
            batch: None,
            compression_ratio: None,
            login: LoginSource::Environment,
        }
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
    pub(super) fn mix(self, reads: f64) -> Mix {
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

    pub(super) fn distribution(self) -> Distribution {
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

pub(super) fn check(command: &RunCommand) -> Result<(), Failed> {
    let args = &command.base;
    // A missing file is reported when it is opened.
    let is_stream = |path: &PathBuf| path == "-" || (path.exists() && !path.is_file());
    let has_target = |scheme| args.target.as_ref().is_some_and(|it| it.starts_with(scheme));
    let outstanding = (args.conns * args.depth * command.batch_size()) as u64;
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
        (
            command.group_items.is_none() || args.key_size <= 4000,
            "--key-size must be at most 4000 with --group-items".to_owned(),
        ),
        (
            command.page.is_none() || ![Workload::F, Workload::Cas].contains(&args.workload),
            "--page cannot replace the reads of the workloads f and cas".to_owned(),
        ),
        (
            command.group_items.is_none()
                || args.target.as_ref().is_none_or(|it| {
                    it.starts_with("redis") && !args.verify && command.ttl.is_none()
                }),
            "--group-items supports only a redis:// target, without --verify and --ttl".to_owned(),
        ),
        (
            args.target.is_none() || args.ns == "default",
            "--ns cannot be combined with --target, which always uses database 0 of a Redis server"
                .to_owned(),
        ),
        (
            command.wait_replicas.is_none() || has_target("redis"),
            "--wait-replicas requires a redis:// target".to_owned(),
        ),
        (
            !has_target("etcd") || (command.ttl.is_none() && command.trace.is_none()),
            "an etcd:// target does not support --ttl, --preset and --trace".to_owned(),
        ),
        (
            command.batch.is_none() || ![Workload::E, Workload::Cas].contains(&args.workload),
            "--batch does not support the workloads e and cas".to_owned(),
        ),
        (
            command.compression_ratio.is_none_or(|ratio| (1.0..=100.0).contains(&ratio)),
            "--compression-ratio must be 1 to 100".to_owned(),
        ),
        ((0.0..=1.0).contains(&args.reads), "--reads must be between 0 and 1".to_owned()),
        (args.rate.is_none_or(|rate| rate > 0.0), "--rate must be above 0".to_owned()),
        (
            args.deadline.is_none_or(|time| (1..=3_600_000).contains(&time.as_millis())),
            "--deadline must be 1ms to 1h".to_owned(),
        ),
        (
            command.failover.is_none_or(|time| (1..=3_600_000).contains(&time.as_millis())),
            "--failover must be 1ms to 1h".to_owned(),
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
        None => check_paths(
            [&command.trace, &command.limits, &args.tls_ca],
            [&args.html, &args.hdr, &command.hdr_log],
        ),
    }
}

/// Warnings about valid flags that have no effect, or that leave nothing to measure.
pub(super) fn flag_warnings(args: &RunArgs) -> Vec<&'static str> {
    let has_reads = args.reads.total_cmp(&READS_DEFAULT).is_ne();
    // A run without requests is the way to only load the keys.
    let is_preloaded = args.preload || args.verify;
    let warnings = [
        (
            has_reads && args.workload != Workload::Mixed,
            "--reads is ignored, because it applies only to --workload mixed",
        ),
        (
            args.duration.is_zero() && !is_preloaded,
            "--duration is 0, so nothing is measured; set a duration such as 10s",
        ),
        (
            args.ops == Some(0) && !is_preloaded,
            "--ops is 0, so nothing is measured; raise it, or add --preload to only load the keys",
        ),
    ];
    warnings.into_iter().filter_map(|(applies, warning)| applies.then_some(warning)).collect()
}

/// Whether all ids fit into a key: keys are digits, and inserts may double their number.
fn key_size_fits(args: &RunArgs) -> bool {
    let digits = (2 * args.keys).to_string().len();
    args.key_size >= digits + usize::from(args.key_size > 8)
}

pub(super) fn threads(args: &RunArgs) -> usize {
    args.cores.as_ref().map_or(1, |cores| cores.0.len())
}
