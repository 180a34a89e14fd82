//! Tests of how options become threads and their loads, of invalid options, and of the exit code.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use clap::Parser;

use super::fake_redis::with_server;
use super::*;
use crate::keys::{Distribution, Stripe};
use crate::load::{self, Timeouts};
use crate::report::Kind;
use crate::resp::Resp;
use crate::target::{Reply, Target, Write};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    run: RunCommand,
}

fn args(flags: &str) -> RunArgs {
    command(flags).base
}

fn command(flags: &str) -> RunCommand {
    Cli::try_parse_from(std::iter::once("x").chain(flags.split_whitespace())).unwrap().run
}

#[test]
fn threads_share_connections_rate_and_requests() {
    let args = args("--cores 1,2-3 --conns 50 --rate 3000 --ops 100");
    let loads = loads(&args, &[], None);
    assert_eq!(loads.len(), 3);
    assert_eq!(loads.iter().map(|load| load.connections).sum::<usize>(), 50);
    let sent = |load: &Load| if let Until::Sent(ops) = load.until { ops } else { 0 };
    assert_eq!(loads.iter().map(sent).sum::<u64>(), 100);
    assert!(loads.iter().all(|load| load.rate == Some(1000.0) && load.stripe == Stripe::WHOLE));
}

#[test]
fn inserting_and_verifying_threads_use_disjoint_keys() {
    for flags in ["--cores 1,2 --workload d", "--cores 1,2 --verify"] {
        let loads = loads(&args(flags), &[], None);
        assert_eq!(loads[1].stripe, Stripe { index: 1, count: 2 });
        assert_eq!(loads.iter().map(|load| load.keys).sum::<u64>(), 100_000);
    }
}

#[test]
fn preload_writes_every_key_once_across_threads() {
    let args = args("--cores 1,2,3 --keys 1000 --workload c");
    let all = loads(&args, &[], None);
    let preloads: Vec<_> =
        all.iter().enumerate().map(|(i, load)| preloading(load, &args, i)).collect();
    assert_eq!(preloads.iter().map(|load| load.keys).sum::<u64>(), 1000);
    assert!(preloads.iter().all(|load| load.sequential && load.rate.is_none()));
}

#[test]
fn flags_without_effect_cause_a_warning() {
    for (flags, flag) in [
        ("--workload get --reads 0.1", "--reads"),
        ("--duration 0s", "--duration"),
        ("--ops 0", "--ops"),
    ] {
        let warnings = flag_warnings(&args(flags));
        assert!(warnings.len() == 1 && warnings[0].starts_with(flag), "{flags}: {warnings:?}");
    }
    for flags in ["--workload get", "--reads 0.1", "--preset twitter-12", "--ops 0 --preload"] {
        assert!(flag_warnings(&args(flags)).is_empty(), "{flags}");
    }
}

#[test]
fn invalid_flags_are_refused_with_the_rule() {
    for (flags, rule) in [
        ("--keys 0", "--keys"),
        ("--conns 0", "--conns"),
        ("--key-size 4 --keys 100000", "--key-size"),
        ("--reads 2", "--reads"),
        ("--target redis://127.0.0.1:1 --ns scratch", "--ns cannot"),
        ("--verify --keys 100", "--verify requires at least 200 keys"),
        ("--ttl 0s", "--ttl"),
        ("--target etcd://127.0.0.1:1 --ttl 1s", "does not support --ttl"),
        ("--target etcd://127.0.0.1:1 --wait-replicas 1", "--wait-replicas"),
        ("--trace - --preload", "regular file"),
        ("--cores 0-3 --conns 2", "--cores"),
    ] {
        let failed = check(&command(flags)).unwrap_err();
        assert!(failed.code == 2 && failed.message.contains(rule), "{failed:?}");
    }
    assert!(check(&command("")).is_ok());
    assert!(Cli::try_parse_from(["x", "--value-size", "9-3"]).is_err());
    assert!(Cli::try_parse_from(["x", "--dist", "zipf:11"]).is_err());
    assert!(Cli::try_parse_from(["x", "--trace", "t", "--verify"]).is_err());
    assert!(Cli::try_parse_from(["x", "--preset", "twitter-12", "--workload", "a"]).is_err());
    assert!(Cli::try_parse_from(["x", "--w", "64"]).is_err());
}

#[test]
fn report_never_replaces_an_input_file() {
    let (input, other) = (trace_file("get,a\n"), trace_file(""));
    let links = tempfile::tempdir().unwrap();
    let link = links.path().join("link");
    std::os::unix::fs::symlink(input.path(), &link).unwrap();
    for (reads, writes) in
        [("trace", "html"), ("trace", "hdr"), ("limits", "html"), ("tls-ca", "hdr")]
    {
        let checked = |output: &Path| {
            let (input, output) = (input.path().display(), output.display());
            check(&command(&format!("--{reads} {input} --{writes} {output}")))
        };
        for output in [input.path(), &link] {
            assert!(checked(output).unwrap_err().message.contains("must not name"));
        }
        assert!(checked(other.path()).is_ok());
    }
}

#[test]
fn unusable_report_paths_are_refused_before_the_run() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path().display();
    for (flags, why) in [
        (format!("--html {at}/new --hdr {at}/./new"), "must not name"),
        (format!("--html {at}/missing/page.html"), "does not exist"),
        (format!("--hdr {at}"), "is a directory"),
    ] {
        assert!(check(&command(&flags)).unwrap_err().message.contains(why), "{flags}");
    }
    assert!(check(&command(&format!("--html {at}/one --hdr {at}/two"))).is_ok());
    assert!(check(&command("--html /dev/null --hdr /dev/null")).is_ok());
}

#[test]
fn page_shows_wrong_values_and_why_the_run_ended() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("page.html");
    let ((command, mut run), _) = with_server(|url| {
        let command =
            command(&format!("--target {url} --conns 1 --ops 10 --html {}", path.display()));
        let run = measure(&command).unwrap();
        (command, run)
    });
    (run.summary.wrong, run.summary.interrupted) = (Some(7), true);
    run.trace_error = Some("line 3 is invalid".to_owned());
    write_files(&command.base, &run).unwrap();
    let page = std::fs::read_to_string(path).unwrap();
    for note in ["wrong values: 7", "ended early: line 3 is invalid", "was interrupted"] {
        assert!(page.contains(note), "{note}");
    }
}

#[test]
fn limits_of_another_number_of_connections_cause_a_warning() {
    let limits = crate::limits::example();
    assert!(limits.connections_warning(1, Loop::Closed).unwrap().message.contains("--conns 1"));
    assert!(limits.connections_warning(50, Loop::Closed).is_none());
    assert!(limits.connections_warning(1, Loop::Open).is_none());
}

#[test]
fn exit_code_reflects_the_outcome() {
    let summary = |change: fn(&mut Summary)| {
        let mut summary = Report::default().summary("", "");
        summary.ops = 10;
        change(&mut summary);
        exit_code(&summary)
    };
    assert_eq!(summary(|_| {}), 0);
    assert_eq!(summary(|s| s.wrong = Some(1)), 1);
    assert_eq!(summary(|s| s.lost = Some("x".into())), 3);
    assert_eq!(summary(|s| (s.ops, s.errors) = (0, 3)), 4);
    assert_eq!(summary(|s| s.may_be_applied = 1), 5);
}

#[test]
fn every_request_has_its_delays_in_text_and_json() {
    for flags in ["--depth 4", "--rate 20000"] {
        let (measured, commands) = with_server(|url| {
            measure(&command(&format!("--target {url} --conns 3 --ops 300 {flags}"))).unwrap()
        });
        assert_eq!(commands.len(), 300);
        let json = serde_json::to_value(&measured).unwrap();
        for field in ["slot_wait_us", "send_delay_us", "latency_without_delays_us"] {
            assert_eq!(json["generator"][field]["count"], 300, "{field}");
        }
        assert!(json["generator"]["steal"].is_number() && json["warnings"].is_array());
        // The released fields stay at the top level.
        assert_eq!(serde_json::from_value::<Summary>(json).unwrap().ops, 300);
        let text = table(&measured);
        assert!(text.contains("\nsend ") && text.contains("steal time: "), "{text}");
    }
}

/// Measures a fake server, and returns the commands that it received.
fn measure_fake(flags: &str) -> (Result<Measurement, Failed>, Vec<String>) {
    with_server(|url| measure(&command(&format!("--target {url} {flags}"))))
}

#[test]
fn interval_log_has_a_tag_for_each_kind_of_request() {
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    let file = trace_file("");
    let flags =
        format!("--workload a --cores 0,0 --conns 2 --ops 200 --hdr-log {}", file.path().display());
    let summary = measure_fake(&flags).0.unwrap().summary;
    let log = std::fs::read(file.path()).unwrap();
    let (mut maxima, mut has_start) = (std::collections::BTreeMap::<_, f64>::new(), false);
    for entry in IntervalLogIterator::new(&log) {
        match entry.unwrap() {
            LogEntry::Interval(it) => {
                // The cookie of a compressed histogram.
                assert!(it.encoded_histogram().starts_with("HISTF"));
                let max = maxima.entry(it.tag().unwrap().as_str()).or_default();
                *max = max.max(it.max());
            }
            LogEntry::StartTime(_) => has_start = true,
            LogEntry::BaseTime(_) => {}
        }
    }
    assert!(has_start && maxima.len() == 2, "{maxima:?}");
    for (tag, latency) in [("reads", summary.reads_us), ("writes", summary.writes_us)] {
        assert!((maxima[tag] - latency.max / 1000.0).abs() < 0.001, "{maxima:?} {latency:?}");
    }
}

fn trace_file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

#[test]
fn preset_sets_the_defaults_and_flags_override_it() {
    let (measured, commands) = measure_fake("--preset twitter-12 --conns 2 --depth 8 --ops 1000");
    assert_eq!(measured.unwrap().summary.workload, "twitter-12");
    let writes = commands.iter().filter(|it| it.ends_with(" 1030 PX 300000")).count();
    assert!((750..850).contains(&writes), "{writes}");
    assert!(commands.iter().all(|it| it.split(' ').nth(1).unwrap().len() == 44));

    let RunCommand { base, ttl, .. } = command("--preset twitter-52 --value-size 7 --ttl 2s");
    assert_eq!((base.key_size, base.value_size.bounds()), (20, (7, 7)));
    assert_eq!((base.dist, ttl), (Some(Distribution::Zipf(1.21)), Some(Duration::from_secs(2))));
    for name in ["twitter-29", "twitter-37"] {
        check(&command(&format!("--preset {name}"))).unwrap();
    }
}

#[test]
fn expired_keys_are_misses_but_early_loss_is_wrong() {
    // The fake server drops every value with a TTL at once.
    let verified = |ttl: &str| {
        let flags = format!("--verify --keys 50 --conns 2 --workload get --ops 200 --ttl {ttl}");
        let summary = measure_fake(&flags).0.unwrap().summary;
        assert_eq!((summary.ops, summary.errors, summary.hits), (200, 0, 0.0));
        summary.wrong
    };
    assert_eq!((verified("1ms"), verified("1day")), (Some(0), Some(200)));
}

#[test]
fn warm_up_is_sent_but_not_measured_and_inserts_nothing() {
    let (measured, commands) =
        measure_fake("--workload d --conns 1 --rate 5000 --warmup 20ms --ops 50");
    let summary = measured.unwrap().summary;
    assert_eq!((summary.ops, commands.len()), (50, 150));
    assert!(commands[..100].iter().all(|it| it.starts_with("GET")));
}

#[test]
fn writes_use_the_distribution_of_sizes() {
    let (_, commands) = measure_fake("--workload put --value-size 3:1,900:1 --conns 1 --ops 100");
    let count = |size: &str| commands.iter().filter(|it| it.ends_with(size)).count();
    assert!(count(" 3") > 30 && count(" 900") > 30 && count(" 3") + count(" 900") == 100);
}

#[test]
fn trace_is_preloaded_and_replayed_in_order() {
    let file = trace_file("get,old,5\nset,a,3000000,0\nget,a\ndel,a\nget,a\nset,b\nset,c,1,1.5");
    let flags = format!("--trace {} --conns 1 --preload", file.path().display());
    let (measured, commands) = measure_fake(&format!("{flags} --value-size 9"));
    let expected =
        "SET old 5, GET old, SET a 3000000, GET a, DEL a, GET a, SET b 9, SET c 1 PX 1500";
    assert_eq!(commands.join(", "), expected);
    let summary = measured.unwrap().summary;
    assert_eq!((summary.reads_us.count, summary.writes_us.count, summary.errors), (3, 4, 0));
    assert!(args(&flags).duration > Duration::from_hours(24 * 365));
}

#[test]
fn invalid_line_ends_the_replay_and_keeps_the_results() {
    let file = trace_file(&("get,a\n".repeat(2_000) + "get\nget,b"));
    let flags = format!("--trace {} --conns 3 --depth 8", file.path().display());
    let measured = measure_fake(&format!("{flags} --rate 100000")).0.unwrap();
    assert_eq!(measured.summary.ops, 2_000);
    assert!(measured.trace_error.unwrap().ends_with("line 2001: the key is missing"));
    let measured = measure_fake(&format!("{flags} --ops 10")).0.unwrap();
    assert_eq!((measured.summary.ops, measured.trace_error), (10, None));

    let file = trace_file("hello");
    let failed =
        measure_fake(&format!("--trace {} --conns 1", file.path().display())).0.unwrap_err();
    assert!(failed.code == 2 && failed.message.contains("line 1: invalid operation"), "{failed:?}");
}

#[test]
fn threads_replay_the_requests_of_each_key_in_order_and_stop_at_ops() {
    // The first key is hot, so the threads get unequal shares.
    let key = |size: usize| if size.is_multiple_of(3) { size % 7 } else { 0 };
    let file =
        trace_file(&(0..700).map(|it| format!("set,{},{it}\n", key(it))).collect::<String>());
    for rate in ["", "--rate 50000"] {
        let flags = format!("--trace {} --cores 0,0,0 --conns 3", file.path().display());
        let (measured, commands) = measure_fake(&format!("{flags} --ops 600 {rate}"));
        assert_eq!(measured.unwrap().summary.ops, 600);
        for name in 0..7 {
            let sent =
                commands.iter().filter(|it| it.starts_with(&format!("SET {name} "))).cloned();
            assert!(
                sent.eq((0..600)
                    .filter(|it| key(*it) == name)
                    .map(|it| format!("SET {name} {it}")))
            );
        }
    }
}

/// Measures reads with one slot. `delay` returns how long the server takes for the request with this index,
/// or `None` if the server hangs.
#[expect(clippy::disallowed_methods, reason = "a slow server of threads, in real time")]
fn measure_slow(
    flags: &str,
    timeouts: Timeouts,
    delay: fn(u64) -> Option<Duration>,
) -> Measurement {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let command = command(&format!("--target redis://{address} --conns 1 {flags}"));
    let mut session = Session::open(&command).unwrap();
    session.workers[0].extras.timeouts = timeouts;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut client, mut index) = (listener.accept().unwrap().0, 0);
            while client.read(&mut [0; 1024]).is_ok_and(|size| size > 0) {
                if let Some(delay) = delay(index) {
                    std::thread::sleep(delay);
                    let _ = client.write_all(b"$1\r\nx\r\n");
                }
                index += 1;
            }
        });
        session.measure().unwrap()
    })
}

/// The flags of a generated load and of a replay, both with 100 reads in 100 ms.
fn fixed_rate_loads(trace: &tempfile::NamedTempFile) -> [String; 2] {
    ["--workload get".to_owned(), format!("--trace {}", trace.path().display())]
        .map(|flags| format!("{flags} --rate 1000 --duration 100ms"))
}

#[test]
fn requests_overdue_at_the_end_are_sent_and_count_in_the_latency() {
    for flags in fixed_rate_loads(&trace_file(&"get,a\n".repeat(500))) {
        let stall = |index| Some(Duration::from_millis(if index == 20 { 500 } else { 0 }));
        let measured = measure_slow(&flags, Timeouts::default(), stall);
        let summary = &measured.summary;
        assert_eq!((summary.ops, measured.unsent, exit_code(summary)), (100, 0, 0), "{flags}");
        assert!(summary.latency_us.p50 > 400_000.0, "{summary:?}");
        assert!(measured.report.overdue_at_end >= 79);
    }
}

#[test]
fn requests_that_a_slow_server_leaves_unsent_are_reported() {
    for flags in fixed_rate_loads(&trace_file(&"get,a\n".repeat(500))) {
        let timeouts = Timeouts { catch_up: Duration::from_millis(100), ..Timeouts::default() };
        let measured = measure_slow(&flags, timeouts, |_| Some(Duration::from_millis(20)));
        let (summary, json) = (&measured.summary, serde_json::to_value(&measured).unwrap());
        assert_eq!((summary.errors, exit_code(summary)), (0, 0));
        assert_eq!(json["unsent"], 100 - summary.ops, "{flags}");
        assert_eq!(json["warnings"][0]["code"], "unsent");
        assert!(table(&measured).contains("unsent requests"));
        // Each was due within 100 ms, and was given up after 200 ms.
        assert_eq!((measured.expired, summary.reads_us.count), (measured.unsent, summary.ops));
        assert_eq!(measured.report.latencies(Some(Kind::Read)).len(), 100);
        assert!(summary.reads_us.p50 > 99_000.0, "{summary:?}");
    }
}

#[test]
fn requests_that_expire_unsent_stay_in_the_percentiles() {
    for flags in fixed_rate_loads(&trace_file(&"get,a\n".repeat(500))) {
        let stall = |index| Some(Duration::from_millis(if index == 20 { 300 } else { 0 }));
        let measured =
            measure_slow(&format!("{flags} --deadline 50ms"), Timeouts::default(), stall);
        let summary = &measured.summary;
        assert!(
            summary.not_started >= 79 && measured.expired == summary.not_started,
            "{summary:?}"
        );
        assert!(
            summary.latency_us.p50 > 49_000.0 && summary.reads_us.p50 > 49_000.0,
            "{summary:?}"
        );
    }
}

#[test]
fn hung_server_fails_every_kind_of_run() {
    let limit = Duration::from_millis(300);
    let timeouts = Timeouts { silence: limit, silence_after_end: limit, catch_up: limit };
    let trace = trace_file(&"get,a\n".repeat(50));
    let replay = format!("--trace {} --rate 1000", trace.path().display());
    for (flags, scheduled) in [
        ("--workload get --duration 100ms", None),
        ("--workload get --ops 50", None),
        ("--workload get --rate 1000 --duration 100ms", Some(100)),
        ("--workload get --rate 1000 --ops 50", Some(50)),
        (&replay, Some(50)),
    ] {
        let measured = measure_slow(flags, timeouts, |index| (index < 1).then_some(Duration::ZERO));
        let summary = &measured.summary;
        assert_eq!((summary.errors, exit_code(summary)), (1, 3), "{flags}: {summary:?}");
        assert!(summary.lost.as_ref().unwrap().contains("did not respond"));
        let unsent = scheduled.map_or(0, |count| count - summary.ops - summary.errors);
        assert_eq!(measured.unsent, unsent, "{flags}");
    }
}

/// Answers pings and reads, one at a time, until the connection ends or `go_on` returns false for a read.
fn serve_reads(mut client: std::net::TcpStream, mut go_on: impl FnMut() -> bool) {
    let mut input = [0; 1024];
    while let Ok(size @ 1..) = client.read(&mut input)
        && (input[..size].ends_with(b"PING\r\n") || go_on())
    {
        let _ = client.write_all(b"$1\r\nx\r\n");
    }
}

#[test]
fn failover_moves_to_another_node_and_returns() {
    for is_frozen in [false, true] {
        let [home, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = [&home, &other].map(|it| it.local_addr().unwrap());
        let timeout = if is_frozen { "500ms" } else { "1h" };
        let flags =
            format!("--target redis://{} --conns 1 --workload get --duration 1m", addresses[0]);
        let command = command(&format!("{flags} --failover {timeout}"));
        let mut session = Session::open(&command).unwrap();
        session.loads[0].addresses = addresses.into();
        let progress = Arc::clone(&session.loads[0].progress);
        let has_moved = std::sync::Barrier::new(2);
        let measured = std::thread::scope(|scope| {
            scope.spawn(|| {
                let client = other.accept().unwrap().0;
                has_moved.wait();
                serve_reads(client, || true);
            });
            scope.spawn(|| {
                let client = home.accept().unwrap().0;
                let _open = is_frozen.then(|| client.try_clone().unwrap());
                serve_reads(client, || false);
                has_moved.wait();
                // The first request that arrives at home again ends the run.
                while !progress.is_stopped.load(Ordering::Relaxed) {
                    serve_reads(home.accept().unwrap().0, || {
                        progress.is_stopped.store(true, Ordering::Relaxed);
                        true
                    });
                }
            });
            session.measure().unwrap()
        });
        let (summary, json) = (&measured.summary, serde_json::to_value(&measured).unwrap());
        assert!(summary.lost.is_none() && summary.errors > 0, "{json}");
        // On a stalled machine, the timeout can also end healthy connections.
        assert!(is_frozen || (summary.errors == 1 && summary.ops > 0), "{json}");
        assert_eq!(measured.expired > 0, is_frozen, "{json}");
        let loss = &json["failover"]["losses"][0];
        assert_eq!(loss["address"], addresses[0].to_string());
        assert!(loss["back_seconds"].as_f64() > loss["lost_seconds"].as_f64(), "{json}");
        assert!(table(&measured).contains("requests failed between"));
    }
}

#[test]
fn failover_ends_the_run_if_no_node_returns() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = format!("--target redis://{}", listener.local_addr().unwrap());
    let command =
        command(&format!("{target} --conns 1 --workload get --ops 1000000 --failover 1h"));
    let mut session = Session::open(&command).unwrap();
    session.workers[0].extras.timeouts.silence = Duration::from_millis(50);
    let server = std::thread::spawn(move || drop(listener.accept()));
    let summary = session.measure().unwrap().summary;
    server.join().unwrap();
    assert_eq!((summary.ops, exit_code(&summary)), (0, 3));
}

/// Reports every other write as not started, and limits keys to 5 bytes and values to 100.
#[derive(Default)]
struct Overloaded {
    resp: Resp,
    refuses: bool,
}

impl Target for Overloaded {
    fn start(&mut self, _: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn check_sizes(&self, key_size: usize, value_size: usize) -> Result<(), String> {
        match (key_size, value_size) {
            (6.., _) => Err(format!("key of {key_size}")),
            (_, 101..) => Err(format!("value of {value_size}")),
            _ => Ok(()),
        }
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        self.resp.get(id, key, out);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        self.refuses = !self.refuses;
        match self.refuses {
            true => self.resp.get(id, b"absent", out),
            false => self.resp.put(id, write, out),
        }
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        self.resp.receive(bytes, out, &mut |id, reply| match reply {
            Reply::Absent => done(id, Reply::NotStarted("busy".to_owned())),
            other => done(id, other),
        })
    }
}

/// Preloads a trace through [`Overloaded`], and returns the writes that the server received.
fn preload_overloaded(trace: &str) -> (Summary, Vec<String>) {
    let file = trace_file(trace);
    let (summary, mut commands) = with_server(|url| {
        let flags = format!("--target {url} --conns 2 --trace {}", file.path().display());
        let command = command(&flags);
        let mut session = Session::open(&command).unwrap();
        session.open_trace(Pass::Preload).unwrap();
        let load = Load { key_size: 1, ..session.preloads().remove(0) };
        let (extras, mut report) = (&mut session.workers[0].extras, Report::default());
        load::measure(&load, extras, |_| Overloaded::default(), &mut report, None).unwrap();
        report.summary("", "")
    });
    commands.retain(|it| it.starts_with("SET"));
    commands.sort();
    (summary, commands)
}

#[test]
fn trace_preload_retries_refused_writes() {
    let lines = |format: fn(usize) -> String| (100..400).map(format).collect::<Vec<_>>();
    let trace = lines(|key| format!("get,{key},{}", 1 + key % 90)).join("\n");
    let (summary, writes) = preload_overloaded(&trace);
    assert_eq!((summary.ops, summary.errors), (300, 0));
    assert_eq!(writes, lines(|key| format!("SET {key} {}", 1 + key % 90)));
}

#[test]
fn rejected_requests_are_counted_by_reason_not_by_line() {
    let trace: String = (101..200).map(|size| format!("get,{size},{size}\n")).collect();
    let reasons = preload_overloaded(&(trace + "get,too-long,1")).0.reasons;
    let expected =
        [("key of 8 (example from line 100)", 1), ("value of 101 (example from line 1)", 99)];
    assert_eq!(reasons, expected.map(|(reason, count)| (reason.to_owned(), count)).into());
}

#[test]
fn saved_limits_add_multiples_to_text_and_json() {
    let file = trace_file(&serde_json::to_string(&crate::limits::example()).unwrap());
    let flags = format!("--workload get --conns 1 --ops 20 --limits {}", file.path().display());
    let measured = measure_fake(&flags).0.unwrap();
    let text = table(&measured);
    assert!(text.contains("x the limit of 10.00 us (round trip)") && text.contains("another host"));
    let json = serde_json::to_value(&measured).unwrap();
    assert_eq!(json["limits"][0]["name"], "throughput_ops");
    assert_eq!(json["limits"][1]["multiple"], measured.summary.reads_us.p50 / 10.0);
}

/// Counts the allocations of each thread.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

// SAFETY: every call is passed on to the system allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller's guarantees are those that `System` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `System` returned the pointer for this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[test]
fn load_thread_does_not_allocate_per_request() {
    let file = trace_file(&"set,a,10,5\nget,a\ndel,a\nset,b\n".repeat(1_500));
    let trace = format!("--trace {}", file.path().display());
    for flags in ["--preset twitter-52 --value-size lognormal:50,500 --rate 500000", &trace] {
        with_server(|url| {
            let command =
                command(&format!("--target {url} --conns 2 --depth 32 --ops 6000 {flags}"));
            let mut session = Session::open(&command).unwrap();
            session.open_trace(Pass::Replay).unwrap();
            let (load, extras) = (&session.loads[0], &mut session.workers[0].extras);
            let (mut report, before) = (Report::default(), ALLOCATIONS.get());
            load::measure(load, extras, |_| Resp::default(), &mut report, None).unwrap();
            // The setup allocates, and so does each quarter second of the time line.
            let allocations =
                (ALLOCATIONS.get() - before).saturating_sub(2 * report.steps.len() as u64);
            assert!(report.all.len() == 6_000 && allocations < 150, "{flags}: {allocations}");
        });
    }
}
