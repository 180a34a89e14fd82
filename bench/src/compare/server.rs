//! The servers of a comparison: their configuration, and the supervision that gives them equal memory and
//! durability.
//!
//! Invariant: a server listens only on loopback, and is killed when its [`Server`] is dropped.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use annulus_net::client::{Access, Login, Tls};
use core_affinity::CoreId;

use super::page_cache::PageCache;
use super::process::{
    Process, START_TIME_MAX, failed, free_ports, isolated_command, pause, retry, retry_within,
};
use super::{MIB, file_error, words};
use crate::backend::Backend;
use crate::clock::now;
use crate::page::comparison::{Role, ServerInfo};
use crate::run::{Failed, usage_error};
use crate::terminal::print_message;
use crate::usage;

/// A server is idle after this long without work. Annulus starts to compact two seconds after the last write.
const IDLE_TIME: Duration = Duration::from_millis(2_500);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(600);
/// A process works if it uses more CPU time or writes more than this within one [`pause`].
const IDLE_CPU_US_MAX: f64 = 20_000.0;
const IDLE_WRITTEN_BYTES_MAX: f64 = 262_144.0;
/// Several JVMs on one core take minutes to start.
const JVM_START_TIME_MAX: Duration = Duration::from_secs(600);
const TRIM_INTERVAL_MIN: Duration = Duration::from_millis(10);
const LOG_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The memory of each node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Memory {
    pub(super) total_mib: u32,
    pub(super) cache_mib: Option<u32>,
}

impl Memory {
    fn total_bytes(self) -> u64 {
        u64::from(self.total_mib) * MIB
    }

    /// The options of `annulus serve`, with a leading space.
    pub(super) fn annulus_options(self) -> String {
        let cache = self.cache_mib.map(|mib| format!(" --cache-size {mib}MiB"));
        format!(" --memory {}MiB{}", self.total_mib, cache.unwrap_or_default())
    }
}

#[derive(Clone, Debug)]
pub(super) struct Cores {
    /// The shards of a server's nodes use these in turn.
    pub(super) shards: Vec<usize>,
    shards_per_node: usize,
    load: usize,
}

impl Cores {
    /// A core for each shard as far as there are enough, and the next one for the load. `None` if the shards of one
    /// node leave no separate core for the load.
    pub(super) fn choose(nodes: usize, shards_per_node: usize) -> Option<Cores> {
        let cores = find("taskset").and(core_affinity::get_core_ids())?;
        let mut shards =
            Vec::from_iter(cores.iter().take(nodes * shards_per_node + 1).map(|core| core.id));
        let load = shards.pop()?;
        (shards.len() >= shards_per_node).then_some(Cores { shards, shards_per_node, load })
    }

    /// The cores of all nodes and of the load generator, as a list for `taskset`.
    fn all(&self) -> String {
        Vec::from_iter(self.shards.iter().chain([&self.load]).map(usize::to_string)).join(",")
    }

    /// The cores of a node, as a list for `taskset`.
    fn of_node(&self, index: usize) -> String {
        let cores = self.shards.iter().cycle().skip(index * self.shards_per_node);
        Vec::from_iter(cores.take(self.shards_per_node).map(usize::to_string)).join(",")
    }
}

#[derive(Clone, Copy, Debug)]
struct Settings {
    port: u16,
    admin_port: u16,
    memory: Option<Memory>,
}

/// A database that can be measured.
pub(super) struct Kind {
    pub(super) program: &'static str,
    /// Whether its data can be larger than memory.
    pub(super) reads_from_disk: bool,
    /// How to run it as one node, if that can be compared.
    pub(super) single: Option<Single>,
    /// How to run it as a cluster, if that can be compared.
    pub(super) cluster: Option<Replication>,
}

#[derive(Clone, Copy)]
pub(super) enum Replication {
    Annulus,
    Redis,
    Etcd,
    Cassandra,
}

#[derive(Clone, Copy)]
pub(super) struct Single {
    /// What survives when its machine fails, as it is started here.
    keeps: &'static str,
    /// Paths are relative to the server's directory.
    options: fn(Settings) -> Vec<String>,
    /// The flags of `run` that address it.
    target: fn(Settings) -> String,
}

pub(super) const SECOND: &str = "all but the last second";
const KVROCKS: &str = "kvrocks";
const MEMCACHED: &str = "memcached";

impl Kind {
    pub(super) fn is_cassandra(&self) -> bool {
        matches!(self.cluster, Some(Replication::Cassandra))
    }

    /// The name of the file that starts it.
    pub(super) fn executable(&self) -> &'static str {
        if self.is_cassandra() { "annulus-cassandra" } else { self.program }
    }

    pub(super) fn is_named(&self, name: &str) -> bool {
        name == self.program || name == self.executable()
    }

    /// Whether it reads its files through memory maps.
    pub(super) fn maps_data(&self) -> bool {
        matches!(self.cluster, Some(Replication::Etcd | Replication::Cassandra))
    }

    /// Whether it has ordered items or sorted sets.
    pub(super) fn has_order(&self) -> bool {
        self.program != MEMCACHED
    }
}

pub(super) static ANNULUS: Kind = Kind {
    program: "annulus",
    reads_from_disk: true,
    single: Some(Single {
        keeps: SECOND,
        options: annulus_options,
        target: |it| format!("--addr 127.0.0.1:{} --admin 127.0.0.1:{}", it.port, it.admin_port),
    }),
    cluster: Some(Replication::Annulus),
};

const REDIS: Single = Single {
    keeps: SECOND,
    options: redis_options,
    target: |it| format!("--target redis://127.0.0.1:{}", it.port),
};

const fn in_memory(program: &'static str, single: Single) -> Kind {
    Kind { program, reads_from_disk: false, single: Some(single), cluster: None }
}

pub(super) const ETCD: Kind =
    Kind { program: "etcd", reads_from_disk: true, single: None, cluster: Some(Replication::Etcd) };

pub(super) const CASSANDRA: Kind =
    Kind { program: "cassandra", cluster: Some(Replication::Cassandra), ..ETCD };

pub(super) static OTHERS: [Kind; 8] = [
    Kind { cluster: Some(Replication::Redis), ..in_memory("redis-server", REDIS) },
    Kind { cluster: Some(Replication::Redis), ..in_memory("valkey-server", REDIS) },
    in_memory(
        "keydb-server",
        Single { options: |it| [redis_options(it), words("--server-threads 1")].concat(), ..REDIS },
    ),
    in_memory(
        "dragonfly",
        Single {
            keeps: "nothing",
            options: |Settings { port, .. }| {
                words(&format!("--port {port} --bind 127.0.0.1 --proactor_threads 1 --dbfilename="))
            },
            ..REDIS
        },
    ),
    in_memory(
        MEMCACHED,
        Single {
            keeps: "nothing",
            options: |it| words(&format!("-l 127.0.0.1 -p {} -t 1 -m 4096 -u nobody", it.port)),
            target: |it| format!("--target memcached://127.0.0.1:{}", it.port),
        },
    ),
    Kind {
        program: KVROCKS,
        reads_from_disk: true,
        single: Some(Single { options: kvrocks_options, ..REDIS }),
        cluster: None,
    },
    ETCD,
    CASSANDRA,
];

fn annulus_options(Settings { port, admin_port, memory }: Settings) -> Vec<String> {
    let mut line = format!(
        "serve --data-dir data --listen 127.0.0.1:{port} --peer-listen 127.0.0.1:0 \
         --admin-listen 127.0.0.1:{admin_port} --shards 1 --durability periodic"
    );
    line.extend(memory.map(Memory::annulus_options));
    words(&line)
}

fn redis_options(Settings { port, .. }: Settings) -> Vec<String> {
    let line =
        format!("--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync everysec --save");
    [words(&line), vec![String::new()]].concat()
}

/// A worker of Kvrocks blocks while it reads from the disk, so it keeps the default of eight workers even on
/// one core. Blocks and compression are those of Annulus. Logs are not archived, because no replica reads them.
fn kvrocks_options(Settings { port, memory, .. }: Settings) -> Vec<String> {
    let mut line = format!(
        "--port {port} --bind 127.0.0.1 --dir data --log-dir stdout --workers 8 \
         --rocksdb.write_options.sync no --rocksdb.block_size 4096 --rocksdb.compression lz4 \
         --rocksdb.wal_ttl_seconds 0 --rocksdb.wal_size_limit_mb 0"
    );
    if let Some(Memory { total_mib, cache_mib }) = memory {
        line += &format!(
            " --rocksdb.block_cache_size {} --rocksdb.write_buffer_size {} \
             --rocksdb.max_write_buffer_number 3",
            cache_mib.unwrap_or(total_mib / 4),
            (total_mib / 12).clamp(1, 256)
        );
    }
    words(&line)
}

/// Finds a program beside this one, or in PATH.
pub(super) fn find(program: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?.parent()?.join(program);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join(program));
    std::iter::once(own).chain(in_path).find(|file| file.is_file())
}

/// An installed build of a database.
#[derive(Clone)]
pub(super) struct Program {
    /// Its name in the report.
    pub(super) name: &'static str,
    pub(super) kind: &'static Kind,
    role: Role,
    pub(super) path: PathBuf,
    pub(super) version: String,
}

impl Program {
    pub(super) fn new(
        name: &'static str,
        kind: &'static Kind,
        role: Role,
        path: &Path,
    ) -> Result<Program, Failed> {
        let unusable = |error: io::Error| file_error(path, &error);
        let absolute = std::path::absolute(path).map_err(unusable)?;
        let output = Command::new(&absolute).arg("--version").output().map_err(unusable)?;
        if kind.is_cassandra() && !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(usage_error(errors.trim().trim_start_matches("error: ")));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().next().unwrap_or("unknown version").trim().to_owned();
        Ok(Program { name, kind, role, path: absolute, version })
    }

    /// The build of Annulus at `path`, or else the installed one.
    pub(super) fn annulus(path: Option<PathBuf>) -> Result<Program, Failed> {
        let path = path.or_else(|| find(ANNULUS.program)).ok_or_else(|| {
            usage_error("cannot find `annulus` in this program's directory or in PATH")
        })?;
        Program::new(ANNULUS.program, &ANNULUS, Role::Own, &path)
    }

    /// Runs a command of the program in `dir`, and returns its output. The error is its first message.
    pub(super) fn run(
        &self,
        dir: &Path,
        line: &str,
        variables: &[(&str, &str)],
    ) -> io::Result<String> {
        let mut command = isolated_command(&self.path);
        let output =
            command.args(words(line)).envs(variables.iter().copied()).current_dir(dir).output()?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(io::Error::other(errors.lines().next().unwrap_or_default()))
    }
}

/// One way to use a server, which the report lists as a server of its own.
pub(super) struct Variant {
    /// What follows the server's name; empty if there is only one variant.
    pub(super) mode: &'static str,
    /// The flags of `run` that address it.
    pub(super) flags: String,
    /// Replaces `flags` for the preload, if the keys can be stored faster.
    pub(super) loading_flags: Option<String>,
    /// What survives when its machines fail.
    pub(super) keeps: &'static str,
    /// What a cluster guarantees.
    pub(super) guarantee: Option<String>,
}

/// The ports of a node in a cluster of Annulus, etcd or Cassandra.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodePorts {
    pub(super) host: Ipv4Addr,
    pub(super) client: u16,
    pub(super) peer: u16,
    /// Reports the health of the node.
    pub(super) status: u16,
}

/// A running database: one node or a cluster.
pub(super) struct Server {
    pub(super) program: Program,
    pub(super) processes: Vec<Process>,
    pub(super) dir: PathBuf,
    /// The client port of the first node.
    pub(super) port: u16,
    pub(super) nodes: Vec<NodePorts>,
    /// The group ID of each node's process; empty for that of this process.
    pub(super) groups: Vec<u32>,
    pub(super) variants: Vec<Variant>,
    /// What clients need to connect.
    pub(super) tls_ca: Option<PathBuf>,
    pub(super) login: Option<Login>,
    /// The options with which `annulus-cassandra` reaches the cluster.
    pub(super) driver_options: String,
    /// Passes the load to Cassandra.
    pub(super) gateway: Option<Process>,
    /// They apply to all its results.
    pub(super) warnings: Vec<String>,
    cores: Option<Cores>,
    pub(super) memory: Option<Memory>,
}

/// A variant of a server, which is measured.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) server: &'a Server,
    variant: &'a Variant,
    target_flags: &'a str,
}

impl Subject<'_> {
    /// The same subject, as the preload addresses it.
    pub(super) fn for_loading(self) -> Self {
        let target_flags = self.variant.loading_flags.as_deref().unwrap_or(self.target_flags);
        Subject { target_flags, ..self }
    }

    pub(super) fn name(&self) -> String {
        format!("{} {}", self.server.program.name, self.variant.mode).trim_end().to_owned()
    }

    pub(super) fn info(&self) -> ServerInfo {
        let Server { program, processes, port, tls_ca, login, .. } = self.server;
        let backend = (program.role != Role::Other).then(|| {
            let tls = tls_ca.as_ref().and_then(|file| Tls::trusting(file).ok());
            Backend::ask(&[format!("127.0.0.1:{port}")], Access { tls, login: login.clone() })
        });
        ServerInfo {
            role: program.role,
            mode: self.variant.mode,
            keeps: self.variant.keeps,
            guarantee: self.variant.guarantee.clone(),
            version: program.version.clone(),
            commands: processes.iter().map(|it| it.command_line.clone()).collect(),
            backend,
        }
    }

    /// The flags of `run` that address and measure it.
    pub(super) fn load_flags(&self) -> String {
        let Server { cores, processes, .. } = self.server;
        let cores = cores.as_ref().map_or_else(String::new, |it| format!(" --cores {}", it.load));
        let pids: Vec<String> = processes.iter().map(|it| it.id().to_string()).collect();
        format!("{} --server-pid {}{cores}", self.target_flags, pids.join(","))
    }
}

impl Server {
    /// A server without nodes, whose files will be in a subdirectory of `dir`.
    pub(super) fn new(
        program: Program,
        dir: &Path,
        cores: Option<Cores>,
        memory: Option<Memory>,
    ) -> Server {
        let (processes, port, nodes, groups, variants, tls_ca, login) = Default::default();
        let dir = dir.join(program.name);
        Server {
            program,
            processes,
            dir,
            port,
            nodes,
            groups,
            variants,
            tls_ca,
            login,
            driver_options: String::new(),
            gateway: None,
            warnings: Vec::new(),
            cores,
            memory,
        }
    }

    /// The working directory of a node in a cluster. The node stores its data in the subdirectory `data`.
    pub(super) fn node_dir(&self, index: usize) -> PathBuf {
        self.dir.join(format!("node-{index}"))
    }

    /// Starts another node in `dir`.
    pub(super) fn spawn(&mut self, options: Vec<String>, dir: &Path) -> Result<(), Failed> {
        let cores = self.cores.as_ref().map(|it| it.of_node(self.processes.len()));
        let group = self.groups.get(self.processes.len()).copied();
        let process = Process::spawn(&self.program.path, options, dir, cores, group);
        let broken = |error| failed(format!("cannot start {}: {error}", self.program.name));
        self.processes.push(process.map_err(broken)?);
        Ok(())
    }

    /// Lets its nodes use the cores of all nodes and of the load generator during `work`.
    pub(super) fn with_all_cores<R>(
        &mut self,
        work: impl FnOnce(&mut Server) -> Result<R, Failed>,
    ) -> Result<R, Failed> {
        let Some(cores) = self.cores.clone() else { return work(self) };
        self.pin_nodes(|_| cores.all())?;
        let result = work(self)?;
        self.pin_nodes(|index| cores.of_node(index))?;
        Ok(result)
    }

    fn pin_nodes(&self, cores_of: impl Fn(usize) -> String) -> Result<(), Failed> {
        let mut nodes = self.processes.iter().enumerate();
        nodes.try_for_each(|(index, node)| {
            retry(self.program.name, &mut [], || node.pin(&cores_of(index)))
        })
    }

    /// The core of the load generator, as a list for `taskset`.
    pub(super) fn load_core(&self) -> Option<String> {
        self.cores.as_ref().map(|cores| cores.load.to_string())
    }

    /// The number of cores on which its nodes can run.
    pub(super) fn core_count(&self) -> usize {
        let all = || std::thread::available_parallelism().map_or(1, usize::from);
        self.cores.as_ref().map_or_else(all, |cores| cores.shards.len())
    }

    /// Repeats `attempt` until it succeeds, for as long as a node may take to start.
    pub(super) fn retry<R>(&mut self, attempt: impl FnMut() -> io::Result<R>) -> Result<R, Failed> {
        let time_max =
            if self.program.kind.is_cassandra() { JVM_START_TIME_MAX } else { START_TIME_MAX };
        retry_within(time_max, self.program.name, &mut self.processes, attempt)
    }

    /// Starts it as a single node.
    pub(super) fn start(&mut self, single: Single) -> Result<(), Failed> {
        let ports = free_ports(2)?;
        let settings = Settings { port: ports[0], admin_port: ports[1], memory: self.memory };
        self.port = settings.port;
        self.spawn((single.options)(settings), &self.dir.clone())?;
        let flags = (single.target)(settings);
        self.variants.push(Variant {
            mode: "",
            flags,
            loading_flags: None,
            keeps: single.keeps,
            guarantee: None,
        });
        let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, settings.port)).map(drop);
        retry(self.program.name, &mut self.processes, connect)
    }

    pub(super) fn subjects(&self) -> impl Iterator<Item = Subject<'_>> {
        self.variants.iter().map(|variant| Subject {
            server: self,
            variant,
            target_flags: &variant.flags,
        })
    }

    /// Makes all later loads store their keys as ordered items.
    pub(super) fn use_items(&mut self, group_items: u64) -> Result<(), Failed> {
        let flags = &mut self.variants[0].flags;
        *flags += &format!(" --group-items {group_items}");
        if self.program.role == Role::Other {
            return Ok(());
        }
        *flags += " --ns items";
        let line = format!("ns create items --items --addr 127.0.0.1:{}", self.port);
        self.program.run(&self.dir, &line, &[]).map(drop).map_err(|error| {
            failed(format!(
                "{} cannot create a namespace of ordered items: {error}",
                self.program.name
            ))
        })
    }

    fn is_kvrocks(&self) -> bool {
        self.program.kind.program == KVROCKS
    }

    /// Waits until the loaded data is compacted. An idle Annulus node compacts by itself.
    pub(super) fn finish_loading(&self) -> Result<(), Failed> {
        if self.is_kvrocks() {
            let compact = || -> io::Result<()> {
                let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
                stream.set_read_timeout(Some(START_TIME_MAX))?;
                stream.write_all(b"*1\r\n$7\r\nCOMPACT\r\n")?;
                let mut reply = [0; 3];
                stream.read_exact(&mut reply)?;
                if &reply == b"+OK" { Ok(()) } else { Err(io::Error::other("it was refused")) }
            };
            compact().map_err(|error| failed(format!("kvrocks: COMPACT failed: {error}")))?;
        }
        self.wait_until_idle()
    }

    /// Waits for the compaction of a server that keeps its data on disk.
    pub(super) fn wait_until_idle(&self) -> Result<(), Failed> {
        if !self.program.kind.reads_from_disk {
            return Ok(());
        }
        let of_process = |process: &Process| {
            let usage = usage::of_process(process.id());
            (usage.cpu_us.unwrap_or(0.0), usage.written_bytes.unwrap_or(0.0))
        };
        let read = || self.processes.iter().map(of_process).collect::<Vec<_>>();
        let (begin, mut idle_since, mut before) = (now(), now(), read());
        while idle_since.elapsed() < IDLE_TIME {
            if begin.elapsed() > IDLE_WAIT_MAX {
                print_message(&format!("{} is still busy; continuing", self.program.name));
                break;
            }
            pause()?;
            let after = read();
            if before.iter().zip(&after).any(|(before, after)| {
                after.0 - before.0 > IDLE_CPU_US_MAX || after.1 - before.1 > IDLE_WRITTEN_BYTES_MAX
            }) {
                idle_since = now();
            }
            before = after;
        }
        Ok(())
    }

    /// Resident memory that no file backs.
    fn anonymous_bytes(&self) -> u64 {
        let kib = |line: &str| -> Option<u64> {
            line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok()
        };
        let of_process = |process: &Process| {
            let status = fs::read_to_string(format!("/proc/{}/status", process.id()));
            status.ok()?.lines().find_map(kib)
        };
        self.processes.iter().filter_map(of_process).sum::<u64>() << 10
    }

    /// The memory of the processes, plus the cached pages of their files.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.anonymous_bytes() + PageCache::new(&self.dir).size()
    }

    /// The memory that all its nodes together may use.
    pub(super) fn memory_bytes_max(&self) -> Option<u64> {
        self.memory.map(|it| it.total_bytes() * self.processes.len() as u64)
    }

    /// Runs `work`. Meanwhile, does for Kvrocks what it has no options for: syncs its log once per second, and
    /// keeps its page cache within its memory. Annulus uses direct I/O and needs neither.
    pub(super) fn supervise<R>(&self, work: impl FnOnce() -> R) -> R {
        if !self.is_kvrocks() {
            return work();
        }
        let mut cache = PageCache::new(&self.dir);
        let mut trim = move |memory: Memory| {
            let before = usage::thread_cpu_nanos();
            cache.trim(memory.total_bytes().saturating_sub(self.anonymous_bytes()));
            // The thread uses at most a fifth of a core.
            TRIM_INTERVAL_MIN.max(Duration::from_nanos(4 * (usage::thread_cpu_nanos() - before)))
        };
        std::thread::scope(|scope| {
            let (_syncing, ended) = mpsc::channel();
            scope.spawn(move || {
                self.repeat(&ended, || {
                    let begin = now();
                    sync_logs(&self.dir.join("data/db"));
                    LOG_SYNC_INTERVAL.saturating_sub(begin.elapsed())
                });
            });
            let (_trimming, ended) = mpsc::channel();
            if let Some(memory) = self.memory {
                trim(memory);
                scope.spawn(move || {
                    yield_to_other_threads();
                    self.repeat(&ended, || trim(memory));
                });
            }
            work()
        })
    }

    /// Calls `step` on the core of the load until the channel closes. `step` returns the time until its next call.
    fn repeat(&self, ended: &Receiver<()>, mut step: impl FnMut() -> Duration) {
        if let Some(cores) = &self.cores {
            core_affinity::set_for_current(CoreId { id: cores.load });
        }
        while ended.recv_timeout(step()) == Err(RecvTimeoutError::Timeout) {}
    }
}

/// Lets the load generator preempt this thread at once, so that the thread adds nothing to its latencies.
fn yield_to_other_threads() {
    // SAFETY: the struct contains only integers, for which zero is valid, and outlives the call. After a
    // failure, the thread keeps its priority.
    unsafe {
        let parameters: libc::sched_param = std::mem::zeroed();
        libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameters);
    }
}

/// Syncs RocksDB's write-ahead logs. A log that was deleted meanwhile needs no sync.
fn sync_logs(dir: &Path) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.extension().is_some_and(|extension| extension == "log") {
            let _ = File::open(path).and_then(|file| file.sync_data());
        }
    }
}
