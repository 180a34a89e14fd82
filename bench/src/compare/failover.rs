//! `annulus-bench failover`: measures what an application sees while one node of three fails.
//!
//! ```text
//! settled cluster -> new client -> warm-up -> event -> recovery -> healthy cluster
//!                                             |------------ measured ------------|
//! ```
//!
//! Invariant: each event gets a new client, which has no reason yet to avoid the node.

mod cassandra_client;
mod etcd_client;
mod event;
mod health;
mod outcome;
mod sandbox;
mod traffic;

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::cluster::{self, Durability, Encryption, Layout, Mode, cassandra};
use super::file_error;
use super::process::{failed, pause_until};
use super::server::{ANNULUS, CASSANDRA, ETCD, Kind, Memory, Program, Replication, Server, find};
use crate::clock::now;
use crate::page::chart::grouped;
use crate::page::comparison::Role;
use crate::run::{
    Failed, catch_interrupt, catch_termination, check_paths, is_interrupted, usage_error,
};
use crate::terminal::{escape, print_message};
use event::Event;
use health::Monitor;
use outcome::{Outcome, Outcomes, Skipped, Window};
use sandbox::{Disk, Sandbox};
use traffic::Application;

const NODES: usize = 3;
const SHARD_MEMORY_MIB: u32 = 512;
/// The default timeout of the drivers, which etcd gets too.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A client opens its connections and learns the usual latency in this time.
const WARM_UP: Duration = Duration::from_millis(1_500);
const RECOVERY_MIN: Duration = Duration::from_secs(3);
/// Health checks take CPU time from the nodes, so they are rare.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// The upper limit bounds the samples in memory.
const DURATIONS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(120);

/// Flags of `failover`.
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  annulus-bench failover --events kill,pause --svg failover.svg\n\n\
    Exit codes: 0 measured, even if requests failed, 2 bad usage, 3 incomplete results."
)]
pub(crate) struct FailoverArgs {
    /// What happens to the node [default: all].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "EVENT,...")]
    events: Vec<Event>,
    /// Which node fails [default: all that are installed].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NODE,...")]
    targets: Vec<FailingNode>,
    /// Duration of each event.
    #[arg(long, default_value = "7s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Requests per second.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    rate: u32,
    /// Shards of each Annulus node.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    shards: u8,
    /// Which connections use TLS.
    #[arg(long, value_enum, value_name = "WHICH", default_value = "off")]
    tls: Encryption,
    /// Directory for the servers' files [default: a new temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The `annulus` program [default: the one beside this program, or in PATH].
    #[arg(long, value_name = "FILE")]
    annulus: Option<PathBuf>,
    /// Plot latency over time in this file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print one JSON document.
    #[arg(long)]
    json: bool,
    /// Time limit of each warm-up of Cassandra's JVMs [default: 15m].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    warmup_max: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FailingNode {
    Annulus,
    EtcdLeader,
    EtcdFollower,
    Cassandra,
}

impl FailingNode {
    fn title(self) -> &'static str {
        match self {
            FailingNode::Annulus => "Annulus, one node fails",
            FailingNode::EtcdLeader => "etcd, the leader fails",
            FailingNode::EtcdFollower => "etcd, a follower fails",
            FailingNode::Cassandra => "Cassandra, one node fails",
        }
    }

    fn kind(self) -> &'static Kind {
        match self {
            FailingNode::Annulus => &ANNULUS,
            FailingNode::EtcdLeader | FailingNode::EtcdFollower => &ETCD,
            FailingNode::Cassandra => &CASSANDRA,
        }
    }
}

/// The name of a value on the command line.
fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is hidden").get_name().to_owned()
}

/// The listed values, or all if none is listed. Each occurs once, in the order of the help.
fn selected<T: ValueEnum + PartialEq>(listed: &[T]) -> Vec<T> {
    T::value_variants()
        .iter()
        .filter(|it| listed.is_empty() || listed.contains(it))
        .cloned()
        .collect()
}

/// Measures, prints the results so far even after an error, and returns the exit code.
pub(crate) fn main(args: &FailoverArgs) -> ExitCode {
    let mut outcomes = Outcomes::default();
    // The nodes receive a Ctrl-C too, which can cause any other error first.
    let mut result = measure_all(args, &mut outcomes)
        .map_err(|error| if is_interrupted() { failed("interrupted".to_owned()) } else { error });
    if result.is_ok() || !outcomes.results.is_empty() {
        print!("{}", escape(&if args.json { outcomes.json() } else { outcomes.table() }));
        if let Some(path) = &args.svg {
            result = result.and(
                std::fs::write(path, outcomes.svg()).map_err(|error| file_error(path, &error)),
            );
        }
    }
    let Err(error) = result else { return ExitCode::SUCCESS };
    print_message(&error.message);
    ExitCode::from(error.code)
}

impl FailoverArgs {
    /// The programs to measure, each with the nodes that fail.
    fn programs(&self) -> Result<Vec<(Program, Vec<FailingNode>)>, Failed> {
        let (targets, mut programs) = (selected(&self.targets), Vec::new());
        for nodes in targets.chunk_by(|one, next| one.kind().program == next.kind().program) {
            let (kind, file) = (nodes[0].kind(), nodes[0].kind().executable());
            let program = match find(file) {
                _ if nodes == [FailingNode::Annulus] => Program::annulus(self.annulus.clone())?,
                Some(path) => Program::new(kind.program, kind, Role::Other, &path)?,
                None if self.targets.is_empty() => {
                    print_message(&format!("skipping {file}: it is not in PATH"));
                    continue;
                }
                None => {
                    return Err(usage_error(format!(
                        "cannot find `{file}` in this program's directory or in PATH"
                    )));
                }
            };
            programs.push((program, nodes.to_vec()));
        }
        Ok(programs)
    }

    fn layout(&self) -> Layout {
        Layout {
            nodes: NODES,
            shards: self.shards.into(),
            durability: Durability::Sync,
            encryption: self.tls,
            shares_cores: true,
            is_saturated: false,
        }
    }
}

fn measure_all(args: &FailoverArgs, outcomes: &mut Outcomes) -> Result<(), Failed> {
    if !DURATIONS.contains(&args.duration) {
        let duration = humantime::format_duration(args.duration);
        return Err(usage_error(format!("invalid --duration `{duration}`: expected 100ms to 2m")));
    }
    check_paths([&args.annulus], [&args.svg])?;
    let programs = args.programs()?;
    catch_interrupt()?;
    catch_termination()?;
    let sandbox = Sandbox::enter(args.dir.as_deref())?;
    cluster::write_secrets(sandbox.dir())?;

    let versions = Vec::from_iter(programs.iter().map(|(program, _)| program.version.as_str()));
    outcomes.conditions = vec![
        format!(
            "{} requests/s, half of them synced writes, with a timeout of {REQUEST_TIMEOUT:?}. Clients resend late reads and writes.",
            grouped(args.rate.into())
        ),
        format!(
            "{NODES} nodes on one host, {}, {}. Shards of each Annulus node: {}.",
            if sandbox.is_in_memory() { "disks in memory" } else { "one disk" },
            args.tls.names().1,
            args.shards
        ),
        versions.join("; "),
    ];
    let mut events = Vec::new();
    for event in selected(&args.events) {
        match event.obstacle(&sandbox) {
            Some(reason) => outcomes.skipped.push(Skipped { event: name_of(event), reason }),
            None => events.push(event),
        }
    }
    for (program, targets) in programs.into_iter().filter(|_| !events.is_empty()) {
        print_message(&format!("starting {}", program.name));
        let mut testbed = Testbed::start(program, args.layout(), &sandbox)?;
        let mut order = Vec::from_iter(events.iter().enumerate());
        // Each restart of a JVM before another event costs a warm-up.
        order.sort_by_key(|(_, it)| {
            testbed.has_cold_jvm && matches!(it, Event::Kill | Event::Restart)
        });
        for target in targets {
            let first = outcomes.results.len();
            for (done, &(index, event)) in order.iter().enumerate() {
                if testbed.has_cold_jvm {
                    testbed.warm_up(args.warmup_max, &mut outcomes.conditions)?;
                }
                print_message(&format!("{}: {}", name_of(target), name_of(*event)));
                let earlier = order[..done].iter().filter(|it| it.0 < index).count();
                outcomes.results.insert(first + earlier, testbed.measure(target, *event, args)?);
            }
        }
    }
    Ok(())
}

/// A running cluster that contains the keys.
struct Testbed<'a> {
    /// Dropped before its disks.
    server: Server,
    /// Empty if the sandbox cannot mount any.
    disks: Vec<Disk>,
    monitor: Monitor,
    /// Whether a node of Cassandra has started since the last warm-up.
    has_cold_jvm: bool,
    sandbox: &'a Sandbox,
}

fn is_etcd(program: &Program) -> bool {
    matches!(program.kind.cluster, Some(Replication::Etcd))
}

impl<'a> Testbed<'a> {
    fn start(
        program: Program,
        layout: Layout,
        sandbox: &'a Sandbox,
    ) -> Result<Testbed<'a>, Failed> {
        let kind = program.kind.cluster.expect("all targets form clusters");
        let total_mib =
            SHARD_MEMORY_MIB * u32::try_from(layout.shards).expect("at most 255 shards");
        let mut server =
            Server::new(program, sandbox.dir(), None, Some(Memory { total_mib, cache_mib: None }));
        server
            .groups
            .extend(sandbox.firewall.iter().flat_map(|firewall| firewall.groups().take(NODES)));
        let mut disks = Vec::new();
        if let Ok(mounts) = &sandbox.mounts {
            for dir in (0..NODES).map(|index| server.node_dir(index).join("data")) {
                disks.push(
                    mounts
                        .disk(&dir)
                        .map_err(|error| failed(format!("cannot create a disk: {error}")))?,
                );
            }
        }
        cluster::start(&mut server, kind, layout, &[Mode::Lww, Mode::Linearizable])?;
        let has_cold_jvm = server.program.kind.is_cassandra();
        let monitor = Monitor::new(&server, layout);
        let mut testbed = Testbed { server, disks, monitor, has_cold_jvm, sandbox };
        testbed.wait_for(Monitor::check_healthy)?;
        traffic::load_keys(&mut testbed.server)?;
        Ok(testbed)
    }

    /// Warms up Cassandra, and adds what limits its results to the conditions.
    fn warm_up(
        &mut self,
        time_max: Option<Duration>,
        conditions: &mut Vec<String>,
    ) -> Result<(), Failed> {
        let notes = [
            Some("Cassandra's client does not resend linearizable writes".to_owned()),
            cassandra::cores_warning(NODES, self.server.core_count()),
            cassandra::warm_up(&mut self.server, time_max)?,
        ];
        for line in notes.into_iter().flatten().map(|note| note + ".") {
            if !conditions.contains(&line) {
                conditions.push(line);
            }
        }
        self.has_cold_jvm = false;
        Ok(())
    }

    fn wait_for<R>(&mut self, check: impl Fn(&Monitor) -> io::Result<R>) -> Result<R, Failed> {
        self.server.retry(|| {
            // `retry` reports an interrupt.
            check(&self.monitor).inspect_err(|_| drop(pause_until(now() + HEALTH_INTERVAL)))
        })
    }

    fn measure(
        &mut self,
        target: FailingNode,
        event: Event,
        args: &FailoverArgs,
    ) -> Result<Outcome, Failed> {
        self.wait_for(Monitor::check_settled)?;
        let application = Application::connect(&mut self.server)?;
        let (window, samples) = application.send_during(args.rate, || {
            let node = self.wait_for(|monitor| monitor.find(target))?;
            pause_until(now() + WARM_UP)?;
            let start = now();
            let event_end = event.inject(self, node, start..start + args.duration)?;
            pause_until(event_end.max(start + args.duration) + RECOVERY_MIN)?;
            let end = self.wait_for(|monitor| {
                let before = now();
                monitor.check_healthy().map(|()| before)
            })?;
            Ok(Window { start, event_end, end })
        })?;
        self.has_cold_jvm =
            target == FailingNode::Cassandra && matches!(event, Event::Kill | Event::Restart);
        Ok(Outcome::new(target, name_of(event), window, samples))
    }
}
