//! `annulus-bench compare`: Annulus and the databases that are installed on this host, in turn, on one page.
//!
//! Invariant: every server gets the same requests, the same core and the same time, in each round one after the other;
//! of its rounds the one with the median CPU time counts. Each process is stopped and its files are removed.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::{Args, FromArgMatches as _};
use serde::Serialize;

use crate::page::{self, Run};
use crate::report::Summary;
use crate::run::{Failed, RunArgs, take};
use crate::terminal::{escape, print_message};

/// Flags of `compare`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Example:\n  annulus-bench compare --html compare.html\n\nStarts and stops each server on \
         loopback, with one core. Looks for these programs in PATH: redis-server, valkey-server, keydb-server, \
         dragonfly, memcached. Exit code 2 if `annulus` is not found."
)]
pub struct CompareArgs {
    /// Compare only with these servers, identified by program name.
    #[arg(long, value_delimiter = ',', value_name = "PROGRAM,...")]
    with: Vec<String>,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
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
    /// Write an HTML page with tables and curves to this file.
    #[arg(long)]
    html: Option<PathBuf>,
    /// Print one JSON document.
    #[arg(long)]
    json: bool,
}

/// A server that can be measured.
struct Kind {
    program: &'static str,
    /// What survives when its machine fails, as it is started here.
    keeps: &'static str,
    options: fn(port: u16, dir: &str) -> Vec<String>,
    /// How `run` addresses it.
    target: fn(port: u16) -> [String; 2],
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn of_redis(port: u16, dir: &str) -> Vec<String> {
    let mut options = words(&format!("--port {port} --bind 127.0.0.1 --dir {dir}"));
    options.extend(words("--appendonly yes --appendfsync everysec --save"));
    options.push(String::new());
    options
}

fn by_resp(port: u16) -> [String; 2] {
    ["--target".to_owned(), format!("redis://127.0.0.1:{port}")]
}

const SECOND: &str = "all but the last second";

const KINDS: [Kind; 6] = [
    Kind {
        program: "annulus",
        keeps: SECOND,
        options: |port, dir| {
            words(&format!(
                "serve --data-dir {dir}/data --listen 127.0.0.1:{port} --peer-listen 127.0.0.1:0 --admin-listen off \
                 --shards 1 --durability periodic"
            ))
        },
        target: |port| ["--addr".to_owned(), format!("127.0.0.1:{port}")],
    },
    Kind { program: "redis-server", keeps: SECOND, options: of_redis, target: by_resp },
    Kind { program: "valkey-server", keeps: SECOND, options: of_redis, target: by_resp },
    Kind {
        program: "keydb-server",
        keeps: SECOND,
        options: |port, dir| [of_redis(port, dir), words("--server-threads 1")].concat(),
        target: by_resp,
    },
    Kind {
        program: "dragonfly",
        keeps: "nothing",
        options: |port, dir| {
            words(&format!(
                "--port {port} --bind 127.0.0.1 --proactor_threads 1 --dir {dir} --dbfilename="
            ))
        },
        target: by_resp,
    },
    Kind {
        program: "memcached",
        keeps: "nothing",
        options: |port, _| words(&format!("-l 127.0.0.1 -p {port} -t 1 -m 4096 -u nobody")),
        target: |port| ["--target".to_owned(), format!("memcached://127.0.0.1:{port}")],
    },
];

/// What is measured: the name, the workload and the depth.
const WORKLOADS: [(&str, &str, usize); 4] = [
    ("reads, one at a time", "get", 1),
    ("reads, 16 at a time", "get", 16),
    ("writes, one at a time", "put", 1),
    ("writes, 16 at a time", "put", 16),
];

/// Finds a program beside this one, or in PATH.
fn find(program: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?.parent()?.join(program);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join(program));
    std::iter::once(own).chain(in_path).find(|file| file.is_file())
}

struct Server {
    kind: &'static Kind,
    process: Child,
    port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[expect(clippy::disallowed_methods, reason = "it waits for other processes")]
fn pause() {
    std::thread::sleep(Duration::from_millis(50));
}

fn failed(message: String) -> Failed {
    Failed { message, code: 3 }
}

impl Server {
    fn start(
        kind: &'static Kind,
        program: &Path,
        dir: &Path,
        is_pinned: bool,
    ) -> Result<Server, Failed> {
        let broken = |error: std::io::Error| failed(format!("{}: {error}", program.display()));
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
        let port = free.map_err(broken)?.port();
        let dir = dir.join(kind.program);
        std::fs::create_dir_all(&dir).map_err(broken)?;
        let mut command = match is_pinned {
            true => {
                let mut command = Command::new("taskset");
                command.args(["-c", "0"]).arg(program);
                command
            }
            false => Command::new(program),
        };
        command.args((kind.options)(port, &dir.to_string_lossy()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().map_err(broken)?;
        let mut server = Server { kind, process, port };
        for _ in 0..200 {
            if TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok() {
                return Ok(server);
            }
            if let Ok(Some(status)) = server.process.try_wait() {
                return Err(failed(format!("{} failed to start: {status}", kind.program)));
            }
            pause();
        }
        Err(failed(format!("{} is not listening after 10 s", kind.program)))
    }

    fn measure(&self, args: &CompareArgs, more: &[String], is_pinned: bool) -> Result<Run, Failed> {
        let mut line = (self.kind.target)(self.port).to_vec();
        line.extend(["--keys".to_owned(), args.keys.to_string()]);
        line.extend(["--value-size".to_owned(), args.value_size.to_string()]);
        line.extend(["--conns".to_owned(), args.conns.to_string()]);
        line.extend(["--server-pid".to_owned(), self.process.id().to_string()]);
        line.extend(
            is_pinned.then_some(["--cores".to_owned(), "1".to_owned()]).into_iter().flatten(),
        );
        line.extend_from_slice(more);
        let command = format!("annulus-bench run {}", line.join(" "));
        let flags = RunArgs::augment_args(clap::Command::new("run").no_binary_name(true));
        let parsed = flags.try_get_matches_from(line).and_then(|it| RunArgs::from_arg_matches(&it));
        let parsed = parsed.map_err(|error| Failed { message: error.to_string(), code: 2 })?;
        let (report, summary, began) = take(&parsed)?;
        if summary.ops == 0 || summary.lost.is_some() {
            let why = summary.lost.unwrap_or_else(|| "the server did not respond".to_owned());
            return Err(failed(format!("{}: {why}", self.kind.program)));
        }
        Ok(Run::new(&report, &summary, command, began))
    }
}

fn cpu(run: &Run) -> f64 {
    run.summary.server.as_ref().and_then(|server| server.cpu_us_per_op).unwrap_or(f64::MAX)
}

/// The results of one workload.
#[derive(Serialize)]
struct Compared<'a> {
    workload: &'a str,
    servers: Vec<(&'a str, &'a Summary)>,
}

/// Measures, prints the result and returns the exit code.
#[must_use]
pub fn main(args: &CompareArgs) -> ExitCode {
    match compare(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failed) => {
            print_message(&failed.message);
            ExitCode::from(failed.code)
        }
    }
}

fn compare(args: &CompareArgs) -> Result<(), Failed> {
    let is_wanted = |kind: &&Kind| {
        args.with.is_empty()
            || kind.program == "annulus"
            || args.with.iter().any(|it| it == kind.program)
    };
    let found: Vec<(&'static Kind, PathBuf)> = KINDS
        .iter()
        .filter(is_wanted)
        .filter_map(|kind| Some((kind, find(kind.program)?)))
        .collect();
    if found.first().is_none_or(|(kind, _)| kind.program != "annulus") {
        let message = "cannot find `annulus` in this program's directory or in PATH".to_owned();
        return Err(Failed { message, code: 2 });
    }
    if found.len() == 1 {
        eprintln!(
            "annulus-bench: no other database found; install one, such as redis-server or memcached"
        );
    }
    let own = std::env::temp_dir().join(format!("annulus-compare-{}", std::process::id()));
    let dir = args.dir.clone().unwrap_or_else(|| own.clone());
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let is_pinned = cores > 1 && find("taskset").is_some();
    let measured = measure_all(args, &found, &dir, is_pinned);
    let _ = found.iter().try_for_each(|(kind, _)| std::fs::remove_dir_all(dir.join(kind.program)));
    if args.dir.is_none() {
        // Only if it is empty.
        let _ = std::fs::remove_dir(&own);
    }
    let measured = measured?;
    if let Some(path) = &args.html {
        let page = page::comparison(&measured);
        std::fs::write(path, page)
            .map_err(|error| Failed { message: format!("{}: {error}", path.display()), code: 2 })?;
    }
    if args.json {
        let rows: Vec<Compared<'_>> = measured
            .iter()
            .map(|(workload, runs)| Compared {
                workload,
                servers: runs.iter().map(|(name, run)| (name.as_str(), &run.summary)).collect(),
            })
            .collect();
        println!("{}", escape(&serde_json::to_string(&rows).expect("summaries are plain data")));
    } else {
        print!("{}", escape(&table(&measured)));
    }
    Ok(())
}

/// The runs of each workload, by server.
type Measured = Vec<(String, Vec<(String, Run)>)>;

fn measure_all(
    args: &CompareArgs,
    found: &[(&'static Kind, PathBuf)],
    dir: &Path,
    is_pinned: bool,
) -> Result<Measured, Failed> {
    let start =
        |(kind, program): &(&'static Kind, PathBuf)| Server::start(kind, program, dir, is_pinned);
    let servers: Vec<Server> = found.iter().map(start).collect::<Result<_, _>>()?;
    for server in &servers {
        let fill = words("--workload put --preload --ops 1 --depth 16");
        server.measure(args, &fill, is_pinned)?;
    }
    let mut measured = Vec::new();
    for (name, workload, depth) in WORKLOADS {
        eprintln!("annulus-bench: {name}");
        let duration = humantime::format_duration(args.duration).to_string().replace(' ', "");
        let load = words(&format!("--workload {workload} --depth {depth} --duration {duration}"));
        let mut rounds: Vec<Vec<Run>> = servers.iter().map(|_| Vec::new()).collect();
        for _ in 0..args.rounds.max(1) {
            for (server, runs) in servers.iter().zip(&mut rounds) {
                runs.push(server.measure(args, &load, is_pinned)?);
            }
        }
        let median = |(server, mut runs): (&Server, Vec<Run>)| {
            runs.sort_by(|one, two| cpu(one).total_cmp(&cpu(two)));
            let run = runs.swap_remove(runs.len() / 2);
            (format!("{}, keeps {}", server.kind.program, server.kind.keeps), run)
        };
        measured.push((name.to_owned(), servers.iter().zip(rounds).map(median).collect()));
    }
    Ok(measured)
}

fn table(measured: &Measured) -> String {
    let mut text = String::new();
    for (workload, runs) in measured {
        text.push_str(&format!(
            "\n{workload:48} {:>12} {:>9} {:>9} {:>12} {:>9}\n",
            "ops/s", "p50 us", "p99 us", "CPU us/op", "relative"
        ));
        let own = runs.first().map_or(f64::NAN, |(_, run)| cpu(run));
        for (name, run) in runs {
            let Summary { throughput_ops, latency_us, .. } = &run.summary;
            let (cpu, part) = (cpu(run), cpu(run) / own);
            text.push_str(&format!(
                "  {name:46} {throughput_ops:>12.0} {:>9.1} {:>9.1} {cpu:>12.2} {part:>9.2}\n",
                latency_us.p50, latency_us.p99
            ));
        }
    }
    text
}
