//! Compatibility with releases. The nodes and clients of the last release work beside this version during an
//! upgrade. The data of the first release opens with every key, and its commands and names still exist.
//!
//! `released/make.sh` created `released/format-1` with that release. Tests that need released programs
//! run only with `--ignored`, and find the programs in `ANNULUS_RELEASED`.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use annulus::upgrade::LEVELS;
use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions, ReadOptions};
use annulus_net::wire::Class;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::support::nodes::free_ports;
use crate::support::server::{
    CommandOutput, Server, Setup, create_namespace, eventually, last_release, releases,
    run_with_input, scratch,
};

/// Time for all partitions to complete their moves.
const SETTLED: Duration = Duration::from_secs(240);
/// Number of keys that are written repeatedly during the upgrade.
const KEYS: usize = 40;

fn stored() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/format-1")
}

fn unpacked(name: &str) -> Vec<u8> {
    let packed = fs::read(stored().join(name)).unwrap();
    zstd::decode_all(packed.as_slice()).unwrap()
}

/// Unpacks the directories to a writable place.
fn unpack(to: &Path) {
    let mut tar = Command::new("tar");
    tar.arg("-x").arg("-C").arg(to).stdin(Stdio::piped());
    let mut tar = tar.spawn().unwrap();
    tar.stdin.take().unwrap().write_all(&unpacked("data.tar.zst")).unwrap();
    assert!(tar.wait().unwrap().success());
}

/// A value, its version, and its expiry.
type Known = (Vec<u8>, String, u64);

/// The expected values of each key of a directory, by namespace and name.
fn known(directory: &str) -> BTreeMap<(String, String), Vec<Known>> {
    let lines = String::from_utf8(unpacked(&format!("{directory}.jsonl.zst"))).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let value = |it: &Value| {
        (STANDARD.decode(text(&it[0])).unwrap(), text(&it[1]), it[2].as_u64().unwrap())
    };
    let key = |line: &str| {
        let line: Value = serde_json::from_str(line).unwrap();
        let mut values: Vec<Known> = line["values"].as_array().unwrap().iter().map(value).collect();
        values.sort();
        ((text(&line["namespace"]), text(&line["key"])), values)
    };
    lines.lines().map(key).collect()
}

fn namespace(servers: &[&Server], name: &str) -> BlockingNamespace {
    let options = ClientOptions {
        timeout: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(10),
        ..ClientOptions::new(servers.iter().map(|server| server.client.to_string()))
    };
    BlockingClient::connect(options).unwrap().namespace(name).unwrap()
}

/// The live values of a key; retries for a while if the read was not started.
fn values(store: &BlockingNamespace, key: &str) -> Vec<Known> {
    for _ in 0..400 {
        match store.read(key.as_bytes(), &ReadOptions::default()) {
            Err(error) if error.class() == Class::NotStarted => {
                thread::sleep(Duration::from_millis(50));
            }
            read => {
                let values = read.unwrap().values.into_iter();
                let mut values: Vec<Known> =
                    values.map(|it| (it.value, it.version.to_string(), it.expiry_ms)).collect();
                values.sort();
                return values;
            }
        }
    }
    panic!("{key} is not read");
}

static LATER: AtomicU64 = AtomicU64::new(0);

/// Compares every key, and writes to each namespace.
fn check(servers: &[&Server], known: &BTreeMap<(String, String), Vec<Known>>) {
    let names: BTreeSet<&String> = known.keys().map(|(namespace, _)| namespace).collect();
    assert_eq!(names.len(), 4);
    for name in names {
        let store = namespace(servers, name);
        let mut live = 0;
        for ((_, key), wanted) in known.iter().filter(|((namespace, _), _)| namespace == name) {
            assert_eq!(&values(&store, key), wanted, "{key} of {name}");
            live += wanted.len();
        }
        assert!((30..known.len()).contains(&live), "{live} values in {name}");
        // A new key each time: two writes without a context would be siblings.
        let later = format!("later {}", LATER.fetch_add(1, Ordering::Relaxed));
        eventually("it takes writes", SETTLED, || store.put(later.as_bytes(), b"yes").is_ok());
        assert!(values(&store, &later).iter().any(|(value, ..)| value == b"yes"));
    }
}

/// With the options that created the directories.
fn setup(dir: PathBuf) -> Setup {
    let small = Setup::new(dir).with("segment-size", "256KiB").with("memtable-size", "256KiB");
    small.with("table-size", "256KiB")
}

/// Other nodes join a single node, which is then lost: values of linearizable namespaces had lost
/// their beginning, or could not be read.
fn grow(first: Server, known: &BTreeMap<(String, String), Vec<Known>>) {
    check(&[&first], known);
    let dir = first.setup().data_dir().with_extension("joined");
    let joining = |name: &str| {
        setup(dir.join(name))
            .with("peer-listen", &format!("127.0.0.1:{}", free_ports(1, 1)))
            .with("join", &first.client.to_string())
    };
    fs::create_dir_all(&dir).unwrap();
    let others = [joining("second").start(), joining("third").start()];
    eventually("all three have their share", SETTLED, || first.is_settled(3));
    check(&[&first], known);
    others.iter().for_each(Server::await_ready);
    // Now the others reply from their own disks.
    drop(first.kill_nine());
    check(&[&others[0], &others[1]], known);
}

#[test]
fn released_single_node_data_opens_and_forms_a_cluster() {
    let dir = scratch();
    unpack(dir.path());
    let (known, alone) = (known("one"), setup(dir.path().join("one")));
    let server = alone.start();
    check(&[&server], &known);
    drop(server.terminate());
    let peer = "127.77.0.4:7302";
    grow(alone.with("peer-listen", peer).with("join", peer).start(), &known);
}

#[test]
fn released_data_of_a_node_that_became_a_member_opens() {
    let dir = scratch();
    unpack(dir.path());
    let peer = "127.77.0.5:7302";
    let member = setup(dir.path().join("first")).with("peer-listen", peer).with("join", peer);
    grow(member.start(), &known("first"));
}

#[test]
fn released_three_node_data_opens_with_every_key() {
    let dir = scratch();
    unpack(dir.path());
    let peer = |node| format!("127.77.0.{node}:7302");
    let all = [1, 2, 3].map(peer).join(",");
    let nodes: Vec<Server> = thread::scope(|scope| {
        let start = |node| {
            let setup = setup(dir.path().join(format!("three/node-{node}")));
            setup.with("peer-listen", &peer(node)).with("join", &all).start()
        };
        let starting = [1, 2, 3].map(|node| scope.spawn(move || start(node)));
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let known = known("three");
    nodes.iter().for_each(|node| check(&[node], &known));
}

/// Increments a number under each key, and reads it back: acknowledged writes are not lost. Returns
/// the last acknowledged numbers.
fn raise(store: &BlockingNamespace, is_over: &AtomicBool, written: &AtomicU64) -> Vec<u64> {
    let (mut round, mut acknowledged) = (0, vec![0; KEYS]);
    while !is_over.load(Ordering::Relaxed) {
        round += 1;
        for (key, last) in acknowledged.iter_mut().enumerate() {
            if store.put(format!("n{key}").as_bytes(), format!("{round}").as_bytes()).is_ok() {
                *last = round;
                written.fetch_add(1, Ordering::Relaxed);
                assert_eq!(number(store, key), round, "n{key}");
            }
        }
    }
    acknowledged
}

fn number(store: &BlockingNamespace, key: usize) -> u64 {
    let values = values(store, &format!("n{key}"));
    let [(value, ..)] = values.as_slice() else { panic!("n{key}: {values:?}") };
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Runs the released program as a client of this server.
fn run_client(program: &Path, server: &Server, words: &[&str], input: &str) -> CommandOutput {
    let address = server.client.to_string();
    let all = words.iter().copied().chain(["--addr", &address, "--timeout", "20s"]);
    run_with_input(program, all, input.as_bytes())
}

fn old_client(program: &Path, server: &Server, name: &str) {
    let run_client =
        |words: &[&str], input: &str| run_client(program, server, words, input).expect_code(0);
    let in_namespace = ["--ns", name];
    let words = |words: &[&'static str]| [words, &in_namespace[..]].concat();
    // Nodes that have just met may lack a majority for a moment: then nothing was done.
    eventually("a majority answers", SETTLED, || {
        let put = self::run_client(program, server, &words(&["put", "old", "client"]), "");
        put.code != 4 && put.expect_code(0).stdout.is_empty()
    });
    assert_eq!(run_client(&words(&["get", "old"]), "").stdout, b"client");
    let lines = "{\"key\":\"old 1\",\"value\":\"\\u0000\"}\n{\"key\":\"old 2\",\"value\":\"2\",\"ttl\":\"1h\"}\n";
    // These keys can belong to another shard, which connects to the other nodes separately.
    eventually("a majority answers on every shard", SETTLED, || {
        let import = self::run_client(program, server, &words(&["import", "-", "--json"]), lines);
        if import.code == 4 {
            return false;
        }
        let imported = import.expect_code(0).json();
        assert_eq!((&imported["written"], &imported["failed"]), (&2.into(), &0.into()));
        true
    });
    // A scan returns what the contacted replica has: the last write may still be in transit to it.
    let lines =
        ["{\"key\":\"old\",\"value\":\"client\"", "{\"key\":\"old 2\",\"value\":\"2\",\"ttl\":"];
    eventually("the export has what was stored", SETTLED, || {
        let exported = run_client(&words(&["export"]), "");
        lines.iter().all(|line| exported.text().contains(line))
    });
    drop(run_client(&words(&["del", "old"]), ""));
    let values = run_client(&["status", "--json"], "").json();
    assert_eq!(values["nodes"].as_array().map(Vec::len), Some(3));
}

/// Under writes: a whole upgrade, a whole rollback, another upgrade, the rollback of one node, and `finalize`.
#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn released_cluster_upgrades_under_writes_and_can_roll_back() {
    let old: &Path = &last_release();
    let (dir, base) = (scratch(), free_ports(3, 2));
    let address = |node: u16, more| format!("127.0.0.1:{}", base + 2 * node + more);
    let all = [0, 1, 2].map(|node| address(node, 0)).join(",");
    let mut nodes: Vec<Server> = thread::scope(|scope| {
        let start = |node: u16| {
            let setup = Setup::new(dir.path().join(format!("node-{node}"))).with("shards", "2");
            let setup = setup.with("partition-bits", "6").with("join", &all);
            let setup = setup.with("listen", &address(node, 1));
            setup.with("peer-listen", &address(node, 0)).running(Some(old)).start()
        };
        let starting = [0, 1, 2].map(|node| scope.spawn(move || start(node)));
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    });
    eventually("they know one another", SETTLED, || nodes[0].is_settled(3));
    create_namespace(|| nodes[0].cli(&["ns", "create", "locks", "--mode", "linearizable"]));
    // The cluster uses the newest formats of its release.
    eventually("the release is finalized", SETTLED, || {
        run_client(old, &nodes[0], &["finalize"], "").code == 0
    });
    let _ = nodes[0].cli(&["status", "--wait"]).expect_code(0);
    let level = |node: &Server| node.status()["level"].as_u64().unwrap();
    let (released_level, highest) = (level(&nodes[0]), u64::from(LEVELS.highest));
    let stores = {
        let all: Vec<&Server> = nodes.iter().collect();
        ["default", "locks"].map(|name| namespace(&all, name))
    };
    let (is_over, written) = (AtomicBool::new(false), [AtomicU64::new(0), AtomicU64::new(0)]);
    let acknowledged: Vec<Vec<u64>> = thread::scope(|scope| {
        let is_over = &is_over;
        let writers: Vec<_> = stores
            .iter()
            .zip(&written)
            .map(|(store, written)| scope.spawn(move || raise(store, is_over, written)))
            .collect();
        let done = catch_unwind(AssertUnwindSafe(|| {
            let programs = [[None; 3], [Some(old); 3], [None; 3]].into_iter().flatten();
            for program in programs.chain([Some(old)]) {
                let before = written.each_ref().map(|written| written.load(Ordering::Relaxed));
                let (setup, _) = nodes.remove(0).terminate();
                nodes.push(setup.running(program).start());
                eventually("all are there again", SETTLED, || nodes[0].is_settled(3));
                eventually("both are written to", SETTLED, || {
                    let counts = written.iter().zip(before);
                    counts.into_iter().all(|(written, before)| {
                        written.load(Ordering::Relaxed) > before + 2 * KEYS as u64
                    })
                });
                ["default", "locks"].iter().for_each(|name| old_client(old, &nodes[2], name));
            }
            if released_level < highest {
                assert_ne!(nodes[0].cli(&["finalize"]).code, 0, "one node runs the release");
            }
            assert!(nodes.iter().all(|node| level(node) == released_level));
            let (setup, _) = nodes.remove(2).terminate();
            nodes.push(setup.running(None).start());
            eventually("the upgrade is finalized", SETTLED, || {
                nodes[0].cli(&["finalize"]).code == 0
            });
            eventually("all nodes use the new formats", SETTLED, || {
                nodes.iter().all(|node| level(node) == highest)
            });
            ["default", "locks"].iter().for_each(|name| old_client(old, &nodes[2], name));
        }));
        is_over.store(true, Ordering::Relaxed);
        let ended: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        done.unwrap_or_else(|what| resume_unwind(what));
        ended.into_iter().map(Result::unwrap).collect()
    });
    for node in &nodes {
        for (name, acknowledged) in ["default", "locks"].iter().zip(&acknowledged) {
            let store = namespace(&[node], name);
            for (key, last) in acknowledged.iter().enumerate() {
                assert!(number(&store, key) >= *last, "n{key} of {name} is lost");
            }
        }
    }
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn list_with_a_node_of_the_last_release_keeps_formats_that_it_reads() {
    let old = last_release();
    let (dir, base) = (scratch(), free_ports(3, 1));
    let peers = [0, 1, 2].map(|node| format!("127.0.0.1:{}", base + node));
    let start = |node: usize, program| {
        let setup = Setup::new(dir.path().join(format!("node-{node}"))).with("shards", "1");
        let setup = setup.with("partition-bits", "6").with("join", &peers.join(","));
        setup.with("peer-listen", &peers[node]).running(program)
    };
    let others = [start(1, None).start(), start(2, Some(&*old)).start()];
    // The rack appears in the topology when the planner has acted on the replies of all nodes.
    let planner = start(0, None).with("rack", "other").start();
    eventually("the rack is applied", SETTLED, || {
        others[1].status()["nodes"][0]["rack"] == "other" && planner.is_settled(3)
    });
    let status = planner.status();
    assert!(status["level"].as_u64().unwrap() <= status["nodes"][2]["level"].as_u64().unwrap());
    namespace(&[&others[1]], "default").put(b"k", b"v").unwrap();
    assert_eq!(values(&namespace(&[&planner], "default"), "k").len(), 1);
}

/// Each release plans moves from the reports of the other.
#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn partitions_move_between_this_version_and_the_last_release() {
    let old = last_release();
    move_partitions(Some(&old), None);
    move_partitions(None, Some(&old));
}

/// Two nodes join a first one. `None` stands for this version.
fn move_partitions(planner: Option<&Path>, other: Option<&Path>) {
    let dir = scratch();
    let node = |name: &str, program| {
        let peer = format!("127.0.0.1:{}", free_ports(1, 1));
        let setup = Setup::new(dir.path().join(name)).with("shards", "2").running(program);
        (setup.with("partition-bits", "6").with("peer-listen", &peer), peer)
    };
    // A cluster that is bootstrapped from a list of one node stays at the lowest format version.
    let (first, peer) = node("first", planner);
    let first = first.with("join", &peer).start();
    let store = namespace(&[&first], "default");
    let keys = || (0..100).map(|key| format!("key-{key}"));
    keys().for_each(|key| drop(store.put(key.as_bytes(), b"v").unwrap()));
    let join = |name, program| node(name, program).0.with("join", &first.client.to_string());
    let others = [join("second", other).start(), join("third", planner).start()];
    eventually("all three have their share", SETTLED, || first.is_settled(3));
    drop(first.kill_nine());
    let store = namespace(&[&others[0], &others[1]], "default");
    assert!(keys().all(|key| values(&store, &key).len() == 1));
}

/// After losing a part of its log, a single node of the first release numbered its writes like those of
/// a cluster member. So nothing shows that their values have no header.
#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn single_node_registers_are_intact_after_partial_log_loss() {
    let old = releases().remove(0);
    let dir = scratch();
    let alone = setup(dir.path().join("one")).with("shards", "1").running(Some(&old));
    let server = alone.start();
    let create = ["ns", "create", "locks", "--mode", "linearizable"];
    drop(run_client(&old, &server, &create, "").expect_code(0));
    let store = namespace(&[&server], "locks");
    (0..100).for_each(|key| drop(store.put(format!("{key}").as_bytes(), &[0; 1_000]).unwrap()));
    drop(server.kill_nine());
    let log = dir.path().join("one/shard-000/log/0000000001.log");
    let mut bytes = fs::read(&log).unwrap();
    bytes[20_000..24_000].fill(0xA5);
    fs::write(&log, bytes).unwrap();
    let server = alone.clone().accepting_loss().start();
    let store = namespace(&[&server], "locks");
    // The first looks like a header, except for its version.
    let values: [&[u8]; 4] = [&[1; 30], b"\0", b"", &[2; 1_000]];
    let put = |(at, value): (usize, &&[u8])| store.put(format!("later {at}").as_bytes(), value);
    let written: Vec<_> = values.iter().enumerate().map(|it| put(it).unwrap().version).collect();
    let kept: Vec<Option<Vec<u8>>> =
        (0..100).map(|key| store.get(format!("{key}").as_bytes()).unwrap()).collect();
    drop(server.terminate());

    let alone = alone.running(None);
    for _ in 0..2 {
        let server = alone.start();
        let store = namespace(&[&server], "locks");
        for (at, value) in values.iter().enumerate() {
            let read =
                store.read(format!("later {at}").as_bytes(), &ReadOptions::default()).unwrap();
            let found = &read.values[0];
            assert_eq!((found.value.as_slice(), found.version), (*value, written[at]), "{at}");
        }
        for (key, value) in kept.iter().enumerate() {
            assert_eq!(store.get(format!("{key}").as_bytes()).unwrap(), *value, "{key}");
        }
        drop(server.terminate());
    }
}

/// All names in a document, each with the path to it.
fn names_in(document: &Value, at: &str, names: &mut BTreeSet<String>) {
    match document {
        Value::Object(fields) => {
            for (name, value) in fields {
                let name = if at.is_empty() { name.clone() } else { format!("{at}.{name}") };
                names_in(value, &name, names);
                names.insert(name);
            }
        }
        Value::Array(values) => {
            values.iter().for_each(|value| names_in(value, &format!("{at}[]"), names));
        }
        _ => {}
    }
}

#[test]
fn released_options_fields_and_metrics_still_exist() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "1").start();
    drop(server.cli(&["ns", "create", "n"]).expect_code(0));
    let list = fs::read_to_string(stored().with_file_name("names.txt")).unwrap();
    let mut missing = Vec::new();
    // Indented lines continue the one before.
    for line in list.replace("\n    ", " ").lines() {
        let (what, names) = line.split_once(": ").unwrap();
        let (kind, command) = what.split_once(' ').unwrap_or((what, ""));
        let mut words: Vec<&str> = command.split(' ').collect();
        let found: BTreeSet<String> = match kind {
            "options" => {
                words.push("--help");
                let help = run_with_input(crate::support::server::binary(), words, b"");
                let word = |c: char| !(c.is_ascii_alphanumeric() || c == '-');
                help.expect_code(0).text().split(word).map(str::to_owned).collect()
            }
            "json" => {
                words.push("--json");
                let input = b"{\"key\":\"i\",\"value\":\"v\",\"ttl\":\"1h\"}\n";
                let ran = server.cli_with_input(&words, input);
                let mut found = BTreeSet::new();
                for line in ran.text().lines() {
                    names_in(&serde_json::from_str(line).unwrap(), "", &mut found);
                }
                found
            }
            "metrics" => {
                let (status, text) = server
                    .http("GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
                assert_eq!(status, 200);
                text.split([' ', '{', '\n']).map(str::to_owned).collect()
            }
            _ => panic!("{line}"),
        };
        let names = names.split_whitespace().filter(|name| !found.contains(*name));
        missing.extend(names.map(|name| format!("{what}: {name}")));
    }
    assert!(missing.is_empty(), "programs that were written for the release miss {missing:#?}");
}

/// A rename across the repository must not reach the copies: they would then compile whatever it broke.
#[test]
fn released_programs_are_unchanged() {
    let mut pending =
        vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/programs/b578cef")];
    let mut files = BTreeSet::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            files.insert(path);
        }
    }
    let bytes: Vec<u8> = files.iter().flat_map(|path| fs::read(path).unwrap()).collect();
    let checksum = annulus_engine::model::crc::of(&bytes);
    assert_eq!(
        checksum, 0xc653_3a5d,
        "a file in released/programs/b578cef was changed; restore it"
    );
}
