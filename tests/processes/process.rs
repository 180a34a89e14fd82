//! A node and its environment: the reader of its log, signals, file descriptors, memory, rights.
//!
//! Real processes, because pipes, signals and limits belong to the system.

#![expect(clippy::disallowed_methods, reason = "a reader that takes its time")]

use std::ffi::CString;
use std::fs::{self, File};
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use crate::support::schedule;
use crate::support::server::{
    Server, Setup, binary, eventually, load, plain_command, scratch, send_signal,
};

const SOON: Duration = Duration::from_secs(30);

fn setup(dir: &tempfile::TempDir) -> Setup {
    Setup::new(dir.path().join("data")).with("shards", "1").with("cores", "0")
}

/// Creates a named pipe and returns its reading end, from which nothing is read yet.
fn pipe(path: &Path) -> File {
    let name = CString::new(path.as_os_str().as_bytes()).unwrap();
    // SAFETY: a path that ends with a zero byte.
    assert_eq!(unsafe { libc::mkfifo(name.as_ptr(), 0o600) }, 0);
    File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).unwrap()
}

/// A server that logs to this pipe.
fn logging_to(pipe: &Path, setup: Setup) -> Server {
    let script = format!("exec \"$0\" \"$@\" 2>'{}'", pipe.display());
    setup.under(&["sh", "-c", &script]).start()
}

fn lines_lost(server: &Server) -> u64 {
    let (_, metrics) = server.http("GET /metrics HTTP/1.0\r\n\r\n");
    let line = metrics.lines().find_map(|line| line.strip_prefix("annulus_log_lines_lost_total "));
    line.unwrap().parse().unwrap()
}

/// How often the thread that handles signals has gone to sleep.
fn signal_thread_sleeps(server: &Server) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap().flatten();
    let mut statuses = threads.flat_map(|thread| fs::read_to_string(thread.path().join("status")));
    let status = statuses.find(|status| status.starts_with("Name:\tannulus-signals")).unwrap();
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.unwrap().trim().parse().unwrap()
}

/// That includes a single node, which has no links to wait for.
#[test]
#[ignore = "measures real time"]
fn idle_node_uses_almost_no_cpu() {
    schedule::run_alone();
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "1").start();
    let ticks = || {
        let stat = fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap();
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        // User and system time: fields 14 and 15 of proc(5), the first two of which are cut off
        // here.
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    thread::sleep(Duration::from_secs(1));
    let before = ticks();
    thread::sleep(Duration::from_secs(2));
    let busy = ticks() - before;
    assert!(busy < 40, "{busy} of 200 hundredths of a second");
}

#[test]
fn node_outlives_the_reader_of_its_log() {
    let dir = scratch();
    let path = dir.path().join("log");
    let reader = pipe(&path);
    let server = logging_to(&path, setup(&dir));
    drop(reader);
    // Closing a terminal also sends SIGHUP. A child of another test holds the reader until its `exec`, so the first
    // line may still be written.
    eventually("what nobody reads is counted", SOON, || {
        server.signal(libc::SIGHUP);
        lines_lost(&server) > 0
    });
    server.namespace().put(b"key", b"value").unwrap();
    // A log collector that reconnects is informed that lines are missing.
    let mut reader = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path).unwrap();
    let mut output = String::new();
    eventually("it is told", SOON, || {
        let _ = reader.read_to_string(&mut output);
        output.contains("could not be written lost=")
    });
    server.terminate();
}

#[test]
fn full_log_pipe_blocks_nothing_and_stop_loses_nothing() {
    let dir = scratch();
    let path = dir.path().join("log");
    let mut reader = pipe(&path);
    // SAFETY: an open descriptor and a number.
    let size =
        unsafe { libc::fcntl(std::os::fd::AsRawFd::as_raw_fd(&reader), libc::F_SETPIPE_SZ, 4096) };
    assert_eq!(size, 4096);
    let server = logging_to(&path, setup(&dir));
    let keys = server.namespace();
    let mut count = 0;
    // Each signal logs a line, unless it arrives before the previous one was handled.
    for signal in [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2].into_iter().cycle().take(150) {
        let before = signal_thread_sleeps(&server);
        server.signal(signal);
        keys.put(b"key", b"value").unwrap();
        eventually("the signal is handled", SOON, || signal_thread_sleeps(&server) > before);
        count += 1;
    }
    assert_eq!((count, lines_lost(&server)), (150, 0));
    let reads = thread::spawn(move || {
        // The stop has begun, and waits for a reader.
        thread::sleep(Duration::from_secs(1));
        let mut output = Vec::new();
        while !output.ends_with(b"\n") || !String::from_utf8_lossy(&output).contains(" stopped ") {
            let mut part = [0; 4096];
            match reader.read(&mut part) {
                Ok(0) => break,
                Ok(count) => output.extend_from_slice(&part[..count]),
                Err(_) => thread::sleep(Duration::from_millis(5)),
            }
        }
        String::from_utf8(output).unwrap()
    });
    server.terminate();
    let output = reads.join().unwrap();
    assert!(output.contains("starting") && output.contains("stopped why=\"SIGTERM\""), "{output}");
    assert!(output.matches("ignoring the signal").count() > 50, "{output}");
}

#[test]
fn log_reports_start_replay_and_stop_in_text_and_json() {
    let dir = scratch();
    let server = setup(&dir).start();
    server.namespace().put(b"key", b"value").unwrap();
    let setup = server.kill_nine().with("log-format", "json");
    let server = setup.start();
    let log = setup.data_dir().with_extension("stderr");
    let before = fs::read_to_string(&log).unwrap().find("\n{").unwrap() + 1;
    server.terminate();
    let output = fs::read_to_string(&log).unwrap();
    let lines: Vec<Value> =
        output[before..].lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let find = |message: &str| lines.iter().find(|line| line["message"] == message).unwrap();
    let starting = find("starting");
    assert_eq!(starting["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(starting["data_dir"], setup.data_dir().to_str().unwrap());
    let options = starting["options"].as_str().unwrap();
    assert!(options.contains("shards=1") && options.contains("memory=256MiB"), "{options}");
    assert!(!options.contains("dc="), "{options}");
    assert!(find("replayed the commit log")["records"].as_u64().unwrap() > 0);
    assert_eq!(find("stopped")["why"], "SIGTERM");
}

#[test]
fn clients_leave_descriptors_for_files_and_the_admin_port() {
    let dir = scratch();
    let low = ["sh", "-c", "ulimit -n 128; exec \"$0\" \"$@\""];
    let server = setup(&dir).with("segment-size", "64KiB").under(&low).start();
    let keys = server.namespace();
    keys.put(b"key", b"value").unwrap();
    let idle: Vec<TcpStream> =
        (0..200).map(|_| TcpStream::connect(server.client).unwrap()).collect();
    eventually("clients have what they may", SOON, || server.descriptors() >= 60);
    // Each segment of the log is a file to open.
    for number in 0..400u32 {
        keys.put(&number.to_le_bytes(), &[7; 9000]).unwrap();
    }
    assert!(server.descriptors() < 128);
    assert_eq!(server.http("GET /health HTTP/1.0\r\n\r\n").0, 200);
    assert!(!server.stderr().contains("poisoned"), "{}", server.stderr());
    drop(idle);
    server.terminate();
}

/// That includes reads, and writes that clients have sent ahead.
#[test]
#[ignore = "slow"]
fn large_values_from_many_clients_stay_within_memory() {
    let dir = scratch();
    let setup = Setup::bare(dir.path().join("data")).with("shards", "1");
    let server = setup.with("memory", "512MiB").start();
    let run = |more: &str| {
        let arguments = format!("--keys 600 --value-size 1000000 {more}");
        let run = load(&server, &arguments.split(' ').collect::<Vec<_>>());
        assert!(run["ops"].as_u64().unwrap() > 0, "{run}");
    };
    run("--workload put --preload --conns 4 --ops 1");
    for workload in ["get", "put"] {
        run(&format!("--workload {workload} --conns 400 --depth 4 --duration 3s"));
    }
    let most = server.resident_peak();
    assert!(most <= (512 << 20) * 11 / 10, "{} MiB", most >> 20);
}

/// As a home directory of mode 0711 is for other users. The start failed where it syncs the parent.
#[test]
fn data_directory_may_have_an_unreadable_parent() {
    let dir = scratch();
    let set_mode =
        |mode| fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o311);
    // Root reads every directory, unless it lacks these capabilities.
    let setup = match fs::read_dir(dir.path()) {
        Ok(_) => setup(&dir).under(&["setpriv", "--bounding-set=-dac_override,-dac_read_search"]),
        Err(_) => setup(&dir),
    };
    let started = setup.try_start();
    set_mode(0o700);
    let _ = started.unwrap().cli(&["put", "key", "value"]).expect_code(0);
}

#[test]
fn failed_first_start_does_not_fix_the_number_of_shards() {
    let dir = scratch();
    let setup = setup(&dir).with("io", "threads").with("partition-bits", "7");
    let few_files = ["sh", "-c", "ulimit -n 48; exec \"$0\" \"$@\""];
    let _ = setup.clone().with("shards", "8").under(&few_files).refusal();
    assert!(setup.data_dir().join("NAMESPACES").exists(), "it has failed after creating a cluster");
    assert_eq!(setup.doctor()["can_serve"], true);
    let server = setup.start();
    assert_eq!(server.shards, 1);
    let _ = server.cli(&["put", "key", "value"]).expect_code(0);
    let server = server.kill_nine().start();
    assert_eq!(server.cli(&["get", "key"]).expect_code(0).text().trim(), "value");
}

#[test]
fn doctor_fails_where_serve_fails() {
    let dir = scratch();
    let setup = setup(&dir).with("partition-bits", "7");
    let server = setup.start();
    let (address, peer) = (server.client.to_string(), server.peer.to_string());
    assert_eq!(
        setup.clone().with("listen", &address).with("peer-listen", &peer).doctor()["can_serve"],
        true
    );
    let beside = setup
        .at(dir.path().join("new"))
        .with("listen", &address)
        .with("peer-listen", &peer)
        .doctor();
    assert!(beside["can_serve"] == true && beside.to_string().contains(&peer), "{beside}");
    let _ = server.terminate();

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let (new, missing) = (setup.at(dir.path().join("new")), dir.path().join("no/file"));
    let missing = missing.to_str().unwrap();
    for (setup, reason) in [
        (setup.clone().with("shards", "2"), "was created with 1 shards"),
        (setup.at(dir.path().join("data/shard-000")), "is not a data directory"),
        (setup.at(dir.path().join("data/LIFE")), "is not a directory"),
        (new.clone().with("admin-listen", &taken.local_addr().unwrap().to_string()), "is in use"),
        (new.clone().with("tls-cert", missing).with("tls-key", missing), missing),
        (new.clone().with("audit-log", missing), missing),
    ] {
        let report = setup.doctor();
        assert!(report["can_serve"] == false && report.to_string().contains(reason), "{report}");
        let refusal = setup.refusal();
        assert!(refusal.stderr.contains(reason), "{}", refusal.stderr);
    }
    assert!(!new.data_dir().exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn sigterm_ends_a_command_that_is_process_one() {
    let unshare = || {
        let mut command = plain_command("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child"]);
        command
    };
    let is_allowed = unshare().arg("true").output().is_ok_and(|it| it.status.success());
    assert!(is_allowed, "cannot create a process namespace");
    let dir = scratch();
    let server = setup(&dir).with("partition-bits", "7").start();
    let backups = dir.path().join("backups");
    // `import` waits for its input, and `backup` handles signals itself.
    for arguments in [&["import", "-"][..], &["backup", "--every=1h", backups.to_str().unwrap()]] {
        let mut command = unshare();
        command.arg(binary()).args(arguments).arg(format!("--addr={}", server.client));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        if arguments[0] == "backup" {
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        }
        let children = format!("/proc/{0}/task/{0}/children", child.id());
        let pid = || fs::read_to_string(&children).ok()?.trim().parse::<libc::pid_t>().ok();
        let caught = || {
            let status = fs::read_to_string(format!("/proc/{}/status", pid()?)).ok()?;
            u64::from_str_radix(status.split_once("SigCgt:\t")?.1.lines().next()?, 16).ok()
        };
        eventually("the command handles SIGTERM", SOON, || {
            caught().is_some_and(|mask| mask & (1 << (libc::SIGTERM - 1)) != 0)
        });
        send_signal(pid().unwrap(), libc::SIGTERM);
        let _open_input = child.stdin.take();
        assert_eq!(child.wait().unwrap().code(), Some(143), "{arguments:?}");
    }
}
