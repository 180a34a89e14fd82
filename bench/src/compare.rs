//! `annulus-bench compare`: measures Annulus and the databases that are installed on this host alternately.
//!
//! Invariants: every server gets the same requests, core, time and memory, and is divided by the same limits.
//! Each process is stopped, and only the directory that the command created is removed.

mod cluster;
pub(crate) mod failover;
mod output;
mod page_cache;
mod process;
mod server;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, FromArgMatches};

use crate::limits::Limits;
use crate::page::comparison::{Compared, Comparison, Entry, Role, ServerInfo};
use crate::page::{self, chart};
use crate::run::{Failed, catch_interrupt, catch_termination, check_paths, usage_error};
use crate::terminal::{escape, print_message};
use cluster::{Durability, Encryption, Layout, Mode, cassandra};
use server::{ANNULUS, Cores, Kind, Memory, OTHERS, Program, Server, Subject, find};
use workload::{KEY_SIZE, Round, Workload};

const MIB: u64 = 1 << 20;
/// A server that uses more than this multiple of its memory causes a warning.
const MEMORY_FACTOR_MAX: f64 = 1.2;

/// Flags of `compare`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Example:\n  annulus-bench compare --html compare.html\n  annulus-bench compare --keys 8000000 \
         --value-size 224 --memory-mb 640 --dir /data\n  annulus-bench compare --nodes 3 --dir /data\n\nStarts and stops each server on loopback, \
         with one core for each shard. \
         Looks for these programs in PATH: redis-server, valkey-server, keydb-server, dragonfly, memcached, \
         kvrocks. With --nodes, looks for redis-server, valkey-server, etcd and annulus-cassandra. \
         Exit code 2 if `annulus` is not found."
)]
pub struct CompareArgs {
    /// Compare only with these servers, identified by program name.
    #[arg(long, value_delimiter = ',', value_name = "PROGRAM,...")]
    with: Vec<String>,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000, value_parser = crate::counts::parse_count)]
    keys: u64,
    /// Size of a value in bytes.
    #[arg(long, default_value_t = 100)]
    value_size: usize,
    /// Number of connections.
    #[arg(long, default_value_t = 50)]
    conns: usize,
    /// Duration of each measurement.
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Number of times that each measurement is repeated.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Directory for the servers' files [default: a new temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Write an HTML page with a summary, charts and tables to this file.
    #[arg(long)]
    html: Option<PathBuf>,
    /// Print one JSON document.
    #[arg(long)]
    json: bool,
}

/// All flags of `compare`. [`CompareArgs`] is a released type, so later flags are added here.
#[derive(Args, Clone, Debug)]
pub(crate) struct CompareCommand {
    #[command(flatten)]
    base: CompareArgs,
    #[command(flatten)]
    extra: ExtraArgs,
}

#[derive(Args, Clone, Debug, Default)]
struct ExtraArgs {
    /// Memory of each node in MiB, including the page cache, to measure data larger than memory. Servers that
    /// keep all data in memory are skipped.
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    memory_mb: Option<u32>,
    /// Block cache of each node in MiB, as part of --memory-mb [default: Annulus's own default, and a
    /// quarter of the memory for Kvrocks].
    #[arg(long, value_name = "MIB", requires = "memory_mb")]
    cache_mb: Option<u32>,
    /// Workloads to measure [default: the first four, with --memory-mb the next four, or with --group-items the
    /// last two].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,...")]
    #[arg(requires_ifs = [("range-4", "group_items"), ("reverse-4", "group_items")])]
    workloads: Vec<Workload>,
    /// Store the keys as ordered items, this many in each group. Servers of the Redis protocol get sorted sets, and
    /// memcached is skipped.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    group_items: Option<u64>,
    /// The `annulus` program [default: the one beside this program, or in PATH].
    #[arg(long, value_name = "FILE")]
    annulus: Option<PathBuf>,
    /// Also measure this other build of `annulus`.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Use the limits in this file, from `annulus-bench limits --save` [default: measure them first].
    #[arg(long, value_name = "FILE")]
    limits: Option<PathBuf>,
    /// Write the bar charts to this file as one SVG image, without the baseline.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Measure clusters of this many nodes, which all store every key.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    #[arg(conflicts_with_all = ["group_items", "limits"])]
    nodes: Option<u8>,
    /// Which connections of the clusters use TLS. Each value is measured separately [default: off,all, or
    /// off,clients with --baseline or the mode `redis`].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "WHICH,...", requires = "nodes")]
    tls: Vec<Encryption>,
    /// How requests reach an Annulus cluster.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "MODE,...", requires = "nodes")]
    #[arg(default_value = "lww,linearizable")]
    modes: Vec<Mode>,
    /// Shards of each node in a cluster [default: 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..), requires = "nodes")]
    shards: Option<u8>,
    /// When the nodes of a cluster sync their writes [default: sync].
    #[arg(long, value_enum, value_name = "WHEN", requires = "nodes")]
    durability: Option<Durability>,
    /// Time limit of each warm-up of Cassandra's JVMs [default: 15m].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    warmup_max: Option<Duration>,
}

/// Measures, prints the result and returns the exit code.
pub fn main(args: &CompareArgs) -> ExitCode {
    execute(&CompareCommand { base: args.clone(), extra: ExtraArgs::default() })
}

/// Like [`main`], with all flags.
pub(crate) fn execute(command: &CompareCommand) -> ExitCode {
    match compare(command).and_then(|comparison| print_and_write(command, &comparison)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failed) => {
            print_message(&failed.message);
            ExitCode::from(failed.code)
        }
    }
}

fn print_and_write(command: &CompareCommand, comparison: &Comparison) -> Result<(), Failed> {
    let text = if command.base.json { output::json(comparison) } else { output::table(comparison) };
    print!("{}", escape(&text));
    if let Some(path) = &command.base.html {
        std::fs::write(path, comparison.to_html()).map_err(|error| file_error(path, &error))?;
    }
    if let Some(path) = &command.extra.svg {
        let image = chart::svg(&comparison.headline_charts(), &comparison.conditions);
        std::fs::write(path, image).map_err(|error| file_error(path, &error))?;
    }
    Ok(())
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> Failed {
    usage_error(format!("{}: {error}", path.display()))
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Parses the flags of another command of this program.
fn parse<T: Args + FromArgMatches>(line: &[impl AsRef<std::ffi::OsStr>]) -> Result<T, Failed> {
    let flags = T::augment_args(clap::Command::new("annulus-bench").no_binary_name(true));
    let matches = flags.try_get_matches_from(line.iter().map(AsRef::as_ref));
    matches.and_then(|it| T::from_arg_matches(&it)).map_err(|error| usage_error(error.to_string()))
}

impl CompareCommand {
    fn memory(&self) -> Option<Memory> {
        Some(Memory { total_mib: self.extra.memory_mb?, cache_mib: self.extra.cache_mb })
    }

    fn data_mib(&self) -> u64 {
        let record_size = (self.base.value_size as u64).saturating_add(KEY_SIZE);
        self.base.keys.saturating_mul(record_size) / MIB
    }

    fn workloads(&self) -> &[Workload] {
        match (&self.extra.workloads[..], self.memory()) {
            ([], _) if self.extra.group_items.is_some() => &Workload::OF_ITEMS,
            ([], None) => &Workload::IN_MEMORY,
            ([], Some(_)) => &Workload::ON_DISK,
            (chosen, _) => chosen,
        }
    }

    fn shards(&self) -> usize {
        self.extra.shards.map_or(1, usize::from)
    }

    /// Whether the clusters have a form that the other databases are not started in.
    fn is_annulus_only(&self) -> bool {
        self.extra.nodes == Some(1)
            || self.shards() > 1
            || self.extra.durability == Some(Durability::Periodic)
    }

    /// The clusters to measure, one after the other; empty for single nodes.
    fn layouts(&self, cores: Option<&Cores>) -> Result<Vec<Layout>, Failed> {
        let Some(nodes) = self.extra.nodes.map(usize::from) else { return Ok(Vec::new()) };
        let has_redis = self.extra.modes.contains(&Mode::Redis);
        if has_redis && self.extra.tls.contains(&Encryption::All) {
            return Err(usage_error(
                "the mode `redis` cannot be measured with `--tls all`; use `--tls off,clients`",
            ));
        }
        let encryptions = match &self.extra.tls[..] {
            // Releases without named clusters cannot encrypt the connections between nodes on loopback.
            [] if self.extra.baseline.is_some() || has_redis => {
                &[Encryption::Off, Encryption::Clients]
            }
            [] => &[Encryption::Off, Encryption::All],
            chosen => chosen,
        };
        let (shards, durability) =
            (self.shards(), self.extra.durability.unwrap_or(Durability::Sync));
        let shares_cores = cores.is_none_or(|cores| cores.shards.len() < nodes * shards);
        let layout = |&encryption| Layout {
            nodes,
            shards,
            durability,
            encryption,
            shares_cores,
            is_saturated: true,
        };
        Ok(encryptions.iter().map(layout).collect())
    }

    /// Annulus, the baseline, and the other servers that are wanted and installed.
    fn programs(&self) -> Result<Vec<Program>, Failed> {
        let (with, extra) = (&self.base.with, &self.extra);
        let mut programs = vec![Program::annulus(extra.annulus.clone())?];
        if let Some(path) = &extra.baseline {
            programs.push(Program::new("baseline", &ANNULUS, Role::Baseline, path)?);
        }
        let is_wanted = |kind: &&Kind| {
            let fits =
                if extra.nodes.is_some() { kind.cluster.is_some() } else { kind.single.is_some() };
            fits && (with.is_empty() || with.iter().any(|name| kind.is_named(name)))
        };
        for kind in OTHERS.iter().filter(is_wanted) {
            match find(kind.executable()) {
                None => {}
                Some(_) if self.memory().is_some() && !kind.reads_from_disk => {
                    print_message(&format!(
                        "skipping {}: it keeps all data in memory",
                        kind.program
                    ));
                }
                // The kernel does not evict mapped pages on request.
                Some(_) if self.memory().is_some() && kind.maps_data() => {
                    print_message(&format!(
                        "skipping {}: it maps its data, so its memory cannot be limited",
                        kind.program
                    ));
                }
                Some(_) if extra.group_items.is_some() && !kind.has_order() => {
                    print_message(&format!("skipping {}: it has no ordered items", kind.program));
                }
                Some(_) if self.is_annulus_only() => print_message(&format!(
                    "skipping {}: it is compared only with several nodes, one shard and `--durability sync`",
                    kind.program
                )),
                Some(path) => programs.push(Program::new(kind.program, kind, Role::Other, &path)?),
            }
        }
        for name in with
            .iter()
            .filter(|name| programs.iter().all(|it| it.name != **name && !it.kind.is_named(name)))
        {
            print_message(&format!(
                "`{name}` is not measured; `--help` lists the supported programs"
            ));
        }
        let is_cluster_on_disk = extra.nodes.is_some() && extra.memory_mb.is_some();
        if programs.len() == 1 && !self.is_annulus_only() && !is_cluster_on_disk {
            let examples = if extra.nodes.is_some() {
                "valkey-server or etcd"
            } else {
                "redis-server or kvrocks"
            };
            print_message(&format!("no other database found; install one, such as {examples}"));
        }
        Ok(programs)
    }

    /// The conditions that are equal for all servers, as short lines.
    fn conditions(&self) -> Vec<String> {
        let CompareArgs { keys, value_size, conns, rounds, duration, .. } = &self.base;
        let (keys, data_mib) =
            (chart::grouped(*keys as f64), chart::grouped(self.data_mib() as f64));
        let mut lines =
            vec![format!("{keys} keys with {value_size}-byte values ({data_mib} MiB).")];
        let groups = self.extra.group_items.map(|it| chart::grouped(it as f64));
        lines.extend(groups.map(|it| format!("The keys are ordered items, in groups of {it}.")));
        lines.push(match (self.extra.nodes, self.extra.memory_mb) {
            (Some(1), _) => "Each cluster: one node.".to_owned(),
            (Some(nodes), _) => {
                format!("Each cluster: {nodes} nodes on one disk. CPU time is that of all nodes.")
            }
            (None, None) => "Each server: one core, with all data in memory.".to_owned(),
            (None, Some(mib)) => {
                format!("Each server: one core and {mib} MiB, including the page cache.")
            }
        });
        let node_mib = self.extra.nodes.and(self.extra.memory_mb);
        lines
            .extend(node_mib.map(|mib| format!("Each node: {mib} MiB, including the page cache.")));
        lines.extend(self.extra.shards.map(|it| format!("Shards of each node: {it}.")));
        let (rounds, duration) = (rounds.max(&1), humantime::format_duration(*duration));
        lines
            .push(format!("{conns} connections on loopback. Rounds: {rounds} of {duration} each."));
        lines
    }
}

fn compare(command: &CompareCommand) -> Result<Comparison, Failed> {
    check_paths([&command.extra.limits], [&command.base.html, &command.extra.svg])?;
    let programs = command.programs()?;
    let mut warnings = Vec::new();
    if command.memory().is_some_and(|it| command.data_mib() < 2 * u64::from(it.total_mib)) {
        warnings.push("the data is less than twice the memory; raise --keys".to_owned());
    }
    let parent = command.base.dir.clone().unwrap_or_else(std::env::temp_dir);
    std::fs::create_dir_all(&parent).map_err(|error| file_error(&parent, &error))?;
    let limits = match &command.extra.limits {
        Some(path) => Some(Limits::load(path).map_err(|error| file_error(path, &error))?),
        // The limits are those of one node.
        None if command.extra.nodes.is_some() => None,
        None => measure_limits(command, &parent)
            .inspect_err(|it| warnings.push(format!("no limits were measured: {}", it.message)))
            .ok(),
    };
    let of_limits = limits.iter().flat_map(|limits| limits.warnings(&page::host()));
    warnings.extend(of_limits.map(|warning| warning.message));

    let cores = Cores::choose(command.extra.nodes.map_or(1, usize::from), command.shards());
    let layouts = command.layouts(cores.as_ref())?;
    if let Some(Layout { nodes, shards, .. }) = layouts.first().filter(|it| it.shares_cores) {
        warnings.push(format!(
            "the nodes share cores, which limits their throughput and raises their latency; compare the CPU time, or \
             use a host with {} cores",
            nodes * shards + 1
        ));
    }

    catch_interrupt()?;
    catch_termination()?;
    let dir = parent.join(format!("annulus-compare-{}", std::process::id()));
    std::fs::create_dir(&dir).map_err(|error| file_error(&dir, &error))?;
    let measure = |layout| {
        let servers = start_all(command, &programs, &dir, cores.as_ref(), layout)?;
        measure_all(command, &servers, layout, limits.as_ref())
    };
    let measured = match &layouts[..] {
        [] => measure(None),
        _ => layouts.iter().try_fold(Vec::new(), |mut workloads, layout| {
            cluster::write_secrets(&dir)?;
            workloads.extend(measure(Some(*layout))?);
            // The next clusters start empty.
            let emptied = std::fs::remove_dir_all(&dir).and_then(|()| std::fs::create_dir(&dir));
            emptied.map(|()| workloads).map_err(|error| file_error(&dir, &error))
        }),
    };
    if let Err(error) = std::fs::remove_dir_all(&dir) {
        print_message(&format!("cannot remove {}: {error}", dir.display()));
    }
    let workloads = measured?;
    let mut conditions = command.conditions();
    if let Some(backend) = &workloads[0].entries[0].info.backend {
        conditions.push(format!("I/O back end of Annulus: {}.", backend.server_io));
        warnings.extend(backend.server_io_reason.is_some().then(|| backend.to_string()));
    }
    Ok(Comparison { conditions, warnings, workloads })
}

#[cfg(feature = "uring")]
fn measure_limits(command: &CompareCommand, dir: &Path) -> Result<Limits, Failed> {
    print_message("measuring the limits of this host");
    let args = &command.base;
    let conns = args.conns.clamp(1, 400);
    let flags = words(&format!(
        "--conns {conns} --read-depth {} --file-mb {} --duration {}ms --rounds {} --dir",
        conns * workload::DISK_DEPTH,
        command.data_mib().clamp(1, 1024),
        args.duration.as_millis().clamp(1, 1000),
        args.rounds.clamp(1, 3)
    ));
    let line: Vec<&Path> = flags.iter().map(Path::new).chain([dir]).collect();
    crate::bare::measure(&parse(&line)?)
}

#[cfg(not(feature = "uring"))]
fn measure_limits(_: &CompareCommand, _: &Path) -> Result<Limits, Failed> {
    Err(usage_error("this build does not support io_uring; use --limits"))
}

/// Starts all servers, as clusters if there is a layout, and loads their keys.
fn start_all(
    command: &CompareCommand,
    programs: &[Program],
    dir: &Path,
    cores: Option<&Cores>,
    layout: Option<Layout>,
) -> Result<Vec<Server>, Failed> {
    let mut servers = Vec::new();
    for program in programs {
        print_message(&format!("loading {}", program.name));
        let mut server = Server::new(program.clone(), dir, cores.cloned(), command.memory());
        match layout.zip(program.kind.cluster) {
            Some((layout, kind)) => {
                cluster::start(&mut server, kind, layout, &command.extra.modes)?;
                if program.kind.is_cassandra() {
                    prepare_cassandra(&mut server, layout, command.extra.warmup_max)?;
                }
            }
            None => {
                server.start(program.kind.single.expect("the program was chosen for one node"))?
            }
        }
        if let Some(group_items) = command.extra.group_items {
            server.use_items(group_items)?;
        }
        server.subjects().try_for_each(|subject| workload::preload(subject, &command.base))?;
        servers.push(server);
    }
    servers.iter().try_for_each(Server::finish_loading)?;
    Ok(servers)
}

fn prepare_cassandra(
    server: &mut Server,
    layout: Layout,
    warmup_max: Option<Duration>,
) -> Result<(), Failed> {
    let cold = server.with_all_cores(|server| cassandra::warm_up(server, warmup_max))?;
    server.warnings.extend(cold);
    server.warnings.extend(cassandra::cores_warning(layout.nodes, server.core_count()));
    cassandra::start_gateway(server, layout)
}

fn measure_all(
    command: &CompareCommand,
    servers: &[Server],
    layout: Option<Layout>,
    limits: Option<&Limits>,
) -> Result<Vec<Compared>, Failed> {
    let args = &command.base;
    let subjects: Vec<Subject<'_>> = servers.iter().flat_map(Server::subjects).collect();
    let infos: Vec<ServerInfo> = subjects.iter().map(Subject::info).collect();
    let (tls, tls_title) = layout.map(|it| it.encryption.names()).unzip();

    // Every round draws other keys than the earlier ones, whose keys may still be cached.
    let mut seed = 0;
    let mut workloads = Vec::new();
    for workload in command.workloads() {
        let title = Vec::from_iter([workload.title()].into_iter().chain(tls_title)).join(", ");
        print_message(&title);
        let mut rounds: Vec<Vec<Round>> = subjects.iter().map(|_| Vec::new()).collect();
        seed += 1;
        subjects.iter().try_for_each(|subject| workload.warm_up(*subject, args, seed))?;
        for _ in 0..args.rounds.max(1) {
            seed += 1;
            for (subject, rounds) in subjects.iter().zip(&mut rounds) {
                rounds.push(workload.measure(*subject, args, seed)?);
            }
        }
        let mut entries: Vec<Entry> = (subjects.iter().zip(&infos).zip(rounds))
            .map(|((subject, info), rounds)| {
                entry(subject.name(), info.clone(), rounds, subject.server.memory_bytes_max())
            })
            .collect();
        // Only Annulus reports its disk reads. They define the limit for all servers.
        let disk_reads = entries[0].run.summary.server.and_then(|it| it.disk_reads_per_get);
        for entry in &mut entries {
            let of =
                |it: &Limits| it.shared_multiples(&entry.run.summary, disk_reads, workload.kind());
            entry.limits = limits.map(of).unwrap_or_default();
        }
        workloads.push(Compared {
            id: workload.id(),
            tls,
            title,
            metric: workload.metric(),
            entries,
        });
    }
    Ok(workloads)
}

/// The result of one server: the round with the median CPU time or, without one, the median read p99.
fn entry(
    server: String,
    info: ServerInfo,
    mut rounds: Vec<Round>,
    memory_bytes_max: Option<u64>,
) -> Entry {
    let summaries: Vec<_> = rounds.iter().map(|round| round.run.summary.clone()).collect();
    let cost = |round: &Round| page::cpu(&round.run).unwrap_or(round.run.summary.reads_us.p99);
    rounds.sort_by(|one, two| cost(one).total_cmp(&cost(two)));
    let memory_bytes = rounds.iter().map(|round| round.memory_bytes).max();
    let errors: u64 = rounds.iter().map(Round::errors).sum();
    let Round { run, writer, mut warnings, .. } = rounds.swap_remove(rounds.len() / 2);
    if errors > 0 {
        warnings.push(format!("{errors} requests failed"));
    }
    if summaries.iter().any(|it| it.reads_us.count > 0 && it.hits < 1.0) {
        warnings.push("some reads found no value, so the server has dropped keys".to_owned());
    }
    if let (Some(allowed), Some(used)) = (memory_bytes_max, memory_bytes)
        && used as f64 > MEMORY_FACTOR_MAX * allowed as f64
    {
        let (used, allowed) = (used / MIB, allowed / MIB);
        warnings.push(format!("the server used {used} MiB of memory instead of {allowed} MiB"));
    }
    Entry {
        server,
        info,
        run,
        writer,
        rounds: summaries,
        limits: Vec::new(),
        memory_bytes,
        warnings,
    }
}
