//! The workloads of a comparison, and one round of a workload on one server.
//!
//! Invariant: each load is a command line of `run`, which the report lists so that it can be repeated.

use clap::ValueEnum;

use super::process::failed;
use super::server::{Server, Subject};
use super::{CompareArgs, parse, words};
use crate::limits::Loop;
use crate::page::Run;
use crate::page::chart::Metric;
use crate::run::{self, Failed, RunCommand};

/// The default of `run --key-size`.
pub(super) const KEY_SIZE: u64 = 16;
/// Requests in flight per connection in the closed loops for data on disk.
pub(super) const DISK_DEPTH: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    #[value(name = "get-1")]
    Get1,
    #[value(name = "get-16")]
    Get16,
    #[value(name = "put-1")]
    Put1,
    #[value(name = "put-16")]
    Put16,
    #[value(name = "get-4")]
    Get4,
    #[value(name = "zipf-4")]
    Zipf4,
    GetLight,
    GetDuringPut,
    #[value(name = "ycsb-a-250")]
    YcsbA250,
    #[value(name = "ycsb-a-5000")]
    YcsbA5000,
    #[value(name = "range-4")]
    Range4,
    #[value(name = "reverse-4")]
    Reverse4,
}

/// The result of one server in one round.
pub(super) struct Round {
    pub(super) run: Run,
    /// The overwrites that ran at the same time.
    pub(super) writer: Option<Run>,
    /// Memory of the server at the end of the round, including the page cache.
    pub(super) memory_bytes: u64,
    pub(super) warnings: Vec<String>,
}

impl Round {
    pub(super) fn errors(&self) -> u64 {
        self.writer.iter().chain([&self.run]).map(|run| run.summary.errors).sum()
    }
}

impl Workload {
    pub(super) const IN_MEMORY: [Workload; 4] = [Self::Get1, Self::Get16, Self::Put1, Self::Put16];
    pub(super) const ON_DISK: [Workload; 4] =
        [Self::Get4, Self::Zipf4, Self::GetLight, Self::GetDuringPut];
    pub(super) const OF_ITEMS: [Workload; 2] = [Self::Range4, Self::Reverse4];

    pub(super) fn id(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Get1 => "reads, one at a time",
            Self::Get16 => "reads, 16 at a time",
            Self::Put1 => "writes, one at a time",
            Self::Put16 => "writes, 16 at a time",
            Self::Get4 => "uniform reads, 4 at a time",
            Self::Zipf4 => "skewed reads (YCSB C), 4 at a time",
            Self::GetLight => "reads at 2,000/s",
            Self::GetDuringPut => "reads at 2,000/s during full-speed overwrites",
            Self::YcsbA250 => "reads and writes (YCSB A) at 250/s",
            Self::YcsbA5000 => "reads and writes (YCSB A) at 5,000/s",
            Self::Range4 => "pages of 50 items, 4 at a time",
            Self::Reverse4 => "pages of 50 items in reverse, 4 at a time",
        }
    }

    fn flags(self) -> String {
        match self {
            Self::Get1 => "--workload get --depth 1".to_owned(),
            Self::Get16 => "--workload get --depth 16".to_owned(),
            Self::Put1 => "--workload put --depth 1".to_owned(),
            Self::Put16 => "--workload put --depth 16".to_owned(),
            Self::Get4 => format!("--workload get --depth {DISK_DEPTH}"),
            Self::Zipf4 => format!("--workload c --depth {DISK_DEPTH}"),
            Self::YcsbA250 => "--workload a --depth 16 --rate 250".to_owned(),
            Self::YcsbA5000 => "--workload a --depth 16 --rate 5000".to_owned(),
            Self::Range4 => format!("--workload get --page 50 --depth {DISK_DEPTH}"),
            Self::Reverse4 => format!("{} --reverse", Self::Range4.flags()),
            Self::GetLight | Self::GetDuringPut => {
                "--workload get --depth 16 --rate 2000".to_owned()
            }
        }
    }

    /// The figure that the chart shows.
    pub(super) fn metric(self) -> Metric {
        match self {
            Self::GetLight | Self::YcsbA250 | Self::YcsbA5000 => Metric::Cpu,
            Self::GetDuringPut => Metric::ReadP99,
            _ => Metric::Throughput,
        }
    }

    pub(super) fn kind(self) -> Loop {
        if self.metric() == Metric::Throughput { Loop::Closed } else { Loop::Open }
    }

    fn writes(self) -> bool {
        matches!(
            self,
            Self::Put1 | Self::Put16 | Self::GetDuringPut | Self::YcsbA250 | Self::YcsbA5000
        )
    }

    /// Fills the caches before reads in a closed loop are measured. Lets a JVM adapt its code to any workload.
    pub(super) fn warm_up(
        self,
        subject: Subject<'_>,
        args: &CompareArgs,
        seed: u64,
    ) -> Result<(), Failed> {
        if self == Self::Zipf4 {
            // A cache needs many reads to find the hot keys of a large data set. With a fixed duration, a slower
            // server would also have a colder cache.
            let flags = format!("{} --ops {} --seed {seed}", self.flags(), args.keys.div_ceil(2));
            subject.server.supervise(|| send(subject, args, &flags))?;
        } else if (self.kind() == Loop::Closed && !self.writes())
            || subject.server.program.kind.is_cassandra()
        {
            self.measure(subject, args, seed)?;
        }
        Ok(())
    }

    pub(super) fn measure(
        self,
        subject: Subject<'_>,
        args: &CompareArgs,
        seed: u64,
    ) -> Result<Round, Failed> {
        let duration = humantime::format_duration(args.duration).to_string().replace(' ', "");
        let load = |flags: &str, seed: u64| {
            send(subject, args, &format!("{flags} --duration {duration} --seed {seed}"))
        };
        // With the seed of the reads, the writes would choose the same keys.
        let overwrite = || load(&format!("--workload put --depth {DISK_DEPTH}"), seed + 1_000_000);
        let (reader, writer) = subject.server.supervise(|| {
            std::thread::scope(|scope| {
                let writer = (self == Self::GetDuringPut).then(|| scope.spawn(overwrite));
                let reader = load(&self.flags(), seed);
                (reader, writer.map(|it| it.join().expect("a load does not panic")))
            })
        });
        let ((mut run, mut warnings), writer) = (reader?, writer.transpose()?.map(|(run, _)| run));
        warnings.extend_from_slice(&subject.server.warnings);
        if writer.is_some() {
            // The server's CPU time cannot be divided between the two loads.
            run.summary.server.iter_mut().for_each(|it| it.cpu_us_per_op = None);
        }
        let memory_bytes = subject.server.memory_bytes();
        if self.writes() || subject.server.program.kind.is_cassandra() {
            // Its compaction or compiler would take the core from the next server.
            subject.server.wait_until_idle()?;
        }
        Ok(Round { run, writer, memory_bytes, warnings })
    }
}

/// Writes every key once.
pub(super) fn preload(subject: Subject<'_>, args: &CompareArgs) -> Result<(), Failed> {
    send(subject.for_loading(), args, "--workload put --preload --ops 1 --depth 16").map(drop)
}

/// Runs one load, and returns its result and warnings.
fn send(
    subject: Subject<'_>,
    args: &CompareArgs,
    flags: &str,
) -> Result<(Run, Vec<String>), Failed> {
    let CompareArgs { keys, value_size, conns, .. } = args;
    let line = format!(
        "{} --keys {keys} --value-size {value_size} --conns {conns} {flags}",
        subject.load_flags()
    );
    let (name, Server { tls_ca, login, .. }) = (subject.name(), subject.server);
    let command = parse::<RunCommand>(&words(&line))?.with_access(tls_ca.clone(), login.clone());
    let measured = run::measure(&command)
        .map_err(|it| Failed { message: format!("{name}: {}", it.message), ..it })?;
    let summary = &measured.summary;
    if summary.interrupted {
        return Err(failed("interrupted".to_owned()));
    }
    if summary.ops == 0 || summary.lost.is_some() {
        let why = summary.lost.as_deref().unwrap_or("the server did not respond");
        return Err(failed(format!("{name}: {why}")));
    }
    let ca = tls_ca.iter().map(|file| format!(" --tls-ca {}", file.display()));
    let line = line + &String::from_iter(ca);
    let run =
        Run::new(&measured.report, summary, format!("annulus-bench run {line}"), measured.began);
    // A comparison does not show disk writes, and has its own warning about misses.
    let warnings = measured
        .warnings
        .into_iter()
        .filter(|warning| ![run::DISK_WRITES, run::MISSES].contains(&warning.code));
    Ok((run, warnings.map(|warning| warning.message).collect()))
}
