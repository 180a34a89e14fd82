//! The servers of a comparison: their configuration, their processes, and the supervision that gives them equal
//! memory and durability.
//!
//! Invariant: a server listens only on loopback, runs in a directory of its own, and is killed when its
//! [`Server`] is dropped.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use core_affinity::CoreId;

use super::page_cache::PageCache;
use super::{MIB, file_error, words};
use crate::backend::Backend;
use crate::page::comparison::ServerInfo;
use crate::run::{Failed, is_interrupted, now, shell_line};
use crate::terminal::print_message;
use crate::usage;

const POLL: Duration = Duration::from_millis(100);
const START_TIME_MAX: Duration = Duration::from_secs(60);
/// A server is idle after this long without work. Annulus starts to compact two seconds after the last write.
const IDLE_TIME: Duration = Duration::from_millis(2_500);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(600);
/// A server works if it uses more CPU time or writes more than this within `POLL`.
const IDLE_CPU_US_MAX: f64 = 20_000.0;
const IDLE_WRITTEN_BYTES_MAX: f64 = 262_144.0;
const TRIM_INTERVAL_MIN: Duration = Duration::from_millis(10);
const LOG_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The memory of each server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Memory {
    pub(super) total_mib: u32,
    pub(super) cache_mib: Option<u32>,
}

impl Memory {
    pub(super) fn total_bytes(self) -> u64 {
        u64::from(self.total_mib) * MIB
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cores {
    server: usize,
    load: usize,
}

impl Cores {
    /// The first two cores; `None` if processes cannot be pinned to separate cores.
    pub(super) fn choose() -> Option<Cores> {
        let cores = find("taskset").and(core_affinity::get_core_ids())?;
        Some(Cores { server: cores.first()?.id, load: cores.get(1)?.id })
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
    /// What survives when its machine fails, as it is started here.
    keeps: &'static str,
    /// Paths are relative to the server's directory.
    options: fn(Settings) -> Vec<String>,
    /// The flags of `run` that address it.
    target: fn(Settings) -> String,
}

const SECOND: &str = "all but the last second";
const KVROCKS: &str = "kvrocks";
const MEMCACHED: &str = "memcached";

impl Kind {
    /// Whether it has ordered items or sorted sets.
    pub(super) fn has_order(&self) -> bool {
        self.program != MEMCACHED
    }
}

pub(super) static ANNULUS: Kind = Kind {
    program: "annulus",
    reads_from_disk: true,
    keeps: SECOND,
    options: annulus_options,
    target: |it| format!("--addr 127.0.0.1:{} --admin 127.0.0.1:{}", it.port, it.admin_port),
};

const REDIS: Kind = Kind {
    program: "redis-server",
    reads_from_disk: false,
    keeps: SECOND,
    options: redis_options,
    target: |it| format!("--target redis://127.0.0.1:{}", it.port),
};

pub(super) static OTHERS: [Kind; 6] = [
    REDIS,
    Kind { program: "valkey-server", ..REDIS },
    Kind {
        program: "keydb-server",
        options: |it| [redis_options(it), words("--server-threads 1")].concat(),
        ..REDIS
    },
    Kind {
        program: "dragonfly",
        keeps: "nothing",
        options: |Settings { port, .. }| {
            words(&format!("--port {port} --bind 127.0.0.1 --proactor_threads 1 --dbfilename="))
        },
        ..REDIS
    },
    Kind {
        program: MEMCACHED,
        reads_from_disk: false,
        keeps: "nothing",
        options: |it| words(&format!("-l 127.0.0.1 -p {} -t 1 -m 4096 -u nobody", it.port)),
        target: |it| format!("--target memcached://127.0.0.1:{}", it.port),
    },
    Kind { program: KVROCKS, reads_from_disk: true, options: kvrocks_options, ..REDIS },
];

fn annulus_options(Settings { port, admin_port, memory }: Settings) -> Vec<String> {
    let mut line = format!(
        "serve --data-dir data --listen 127.0.0.1:{port} --peer-listen 127.0.0.1:0 \
         --admin-listen 127.0.0.1:{admin_port} --shards 1 --durability periodic"
    );
    if let Some(Memory { total_mib, cache_mib }) = memory {
        line += &format!(" --memory {total_mib}MiB");
        line.extend(cache_mib.map(|mib| format!(" --cache-size {mib}MiB")));
    }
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
pub(super) struct Program {
    /// Its name in the report.
    pub(super) name: &'static str,
    pub(super) kind: &'static Kind,
    path: PathBuf,
    version: String,
}

impl Program {
    pub(super) fn new(
        name: &'static str,
        kind: &'static Kind,
        path: &Path,
    ) -> Result<Program, Failed> {
        let unusable = |error: io::Error| file_error(path, &error);
        let absolute = std::path::absolute(path).map_err(unusable)?;
        let output = Command::new(&absolute).arg("--version").output().map_err(unusable)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().next().unwrap_or("unknown version").trim().to_owned();
        Ok(Program { name, kind, path: absolute, version })
    }
}

pub(super) struct Server {
    pub(super) program: Program,
    process: Child,
    dir: PathBuf,
    settings: Settings,
    cores: Option<Cores>,
    command_line: String,
    /// The flags of `run` that make the keys ordered items, if they are.
    item_flags: String,
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

pub(super) fn failed(message: String) -> Failed {
    Failed { message, code: 3 }
}

#[expect(clippy::disallowed_methods, reason = "it waits for other processes")]
fn pause() -> Result<(), Failed> {
    std::thread::sleep(POLL);
    if is_interrupted() { Err(failed("interrupted".to_owned())) } else { Ok(()) }
}

fn free_ports() -> io::Result<[u16; 2]> {
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let (first, second) = (bind()?, bind()?);
    Ok([first.local_addr()?.port(), second.local_addr()?.port()])
}

/// A command without the variables that could direct it to the user's own cluster.
fn isolated_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (variable, _) in std::env::vars_os() {
        if variable.as_encoded_bytes().starts_with(b"ANNULUS_") {
            command.env_remove(variable);
        }
    }
    command
}

impl Server {
    pub(super) fn start(
        program: Program,
        dir: &Path,
        cores: Option<Cores>,
        memory: Option<Memory>,
    ) -> Result<Server, Failed> {
        let name = program.name;
        let broken = |error: io::Error| failed(format!("cannot start {name}: {error}"));
        let [port, admin_port] = free_ports().map_err(broken)?;
        let (settings, dir) = (Settings { port, admin_port, memory }, dir.join(name));
        let mut line =
            cores.map_or_else(Vec::new, |it| words(&format!("taskset -c {}", it.server)));
        line.push(program.path.to_string_lossy().into_owned());
        line.extend((program.kind.options)(settings));

        let mut command = isolated_command(Path::new(&line[0]));
        let log_path = dir.join("output.txt");
        let log = fs::create_dir(&dir).and_then(|()| File::create(&log_path)).map_err(broken)?;
        command.args(&line[1..]).current_dir(&dir).stdin(Stdio::null());
        let process = command.stdout(log.try_clone().map_err(broken)?).stderr(log).spawn();
        let (process, command_line) = (process.map_err(broken)?, shell_line(line));
        let item_flags = String::new();
        let mut server =
            Server { program, process, dir, settings, cores, command_line, item_flags };

        let begin = now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            if let Ok(Some(status)) = server.process.try_wait() {
                let log = fs::read_to_string(&log_path).unwrap_or_default();
                let last = log.lines().next_back().unwrap_or_default();
                return Err(failed(format!("{name} failed to start ({status}): {last}")));
            }
            if begin.elapsed() > START_TIME_MAX {
                return Err(failed(format!("{name} is not listening after {START_TIME_MAX:?}")));
            }
            pause()?;
        }
        Ok(server)
    }

    /// Makes all later loads store their keys as ordered items.
    pub(super) fn use_items(&mut self, group_items: u64) -> Result<(), Failed> {
        self.item_flags = format!(" --group-items {group_items}");
        if self.program.kind.program != ANNULUS.program {
            return Ok(());
        }
        self.item_flags += " --ns items";
        let line = format!("ns create items --items --addr 127.0.0.1:{}", self.settings.port);
        let output = isolated_command(&self.program.path).args(words(&line)).output();
        let output = output.map_err(|error| file_error(&self.program.path, &error))?;
        if output.status.success() {
            return Ok(());
        }
        let (name, error) = (self.program.name, String::from_utf8_lossy(&output.stderr));
        let reason = error.lines().next().unwrap_or_default();
        Err(failed(format!("{name} cannot create a namespace of ordered items: {reason}")))
    }

    pub(super) fn info(&self) -> ServerInfo {
        let Program { name, kind, version, .. } = &self.program;
        let (version, command) = (version.clone(), self.command_line.clone());
        let address = format!("127.0.0.1:{}", self.settings.port);
        let backend =
            (kind.program == ANNULUS.program).then(|| Backend::ask(&[address], Default::default()));
        ServerInfo { name, keeps: kind.keeps, version, command, backend }
    }

    /// The flags of `run` that address and measure this server.
    pub(super) fn load_flags(&self) -> String {
        let target = (self.program.kind.target)(self.settings);
        let cores = self.cores.map_or_else(String::new, |it| format!(" --cores {}", it.load));
        format!("{target} --server-pid {}{cores}{}", self.process.id(), self.item_flags)
    }

    fn is_kvrocks(&self) -> bool {
        self.program.kind.program == KVROCKS
    }

    /// Waits until the loaded data is compacted. An idle Annulus node compacts by itself.
    pub(super) fn finish_loading(&self) -> Result<(), Failed> {
        if self.is_kvrocks() {
            let compact = || -> io::Result<()> {
                let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.settings.port))?;
                stream.set_read_timeout(Some(START_TIME_MAX))?;
                stream.write_all(b"*1\r\n$7\r\nCOMPACT\r\n")?;
                let mut reply = [0; 3];
                stream.read_exact(&mut reply)?;
                if &reply == b"+OK" { Ok(()) } else { Err(io::Error::other("it was refused")) }
            };
            compact().map_err(|error| failed(format!("kvrocks: COMPACT failed: {error}")))?;
        }
        if self.program.kind.reads_from_disk { self.wait_until_idle() } else { Ok(()) }
    }

    pub(super) fn wait_until_idle(&self) -> Result<(), Failed> {
        let read = || {
            let usage = usage::of_process(self.process.id());
            (usage.cpu_us.unwrap_or(0.0), usage.written_bytes.unwrap_or(0.0))
        };
        let (begin, mut idle_since, mut before) = (now(), now(), read());
        while idle_since.elapsed() < IDLE_TIME {
            if begin.elapsed() > IDLE_WAIT_MAX {
                print_message(&format!("{} is still busy; continuing", self.program.name));
                break;
            }
            pause()?;
            let after = read();
            if after.0 - before.0 > IDLE_CPU_US_MAX || after.1 - before.1 > IDLE_WRITTEN_BYTES_MAX {
                idle_since = now();
            }
            before = after;
        }
        Ok(())
    }

    /// Resident memory that no file backs.
    fn anonymous_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id()));
        let kib = |line: &str| -> Option<u64> {
            line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok()
        };
        status.unwrap_or_default().lines().find_map(kib).unwrap_or(0) << 10
    }

    /// The memory of the process, plus the cached pages of its files.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.anonymous_bytes() + PageCache::new(&self.dir).size()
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
            if let Some(memory) = self.settings.memory {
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
        if let Some(cores) = self.cores {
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
