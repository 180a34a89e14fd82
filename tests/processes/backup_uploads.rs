//! Backups and restores in which the nodes move their own data: the shares of the processes, nodes that cannot take
//! part, and processes that die.

#![expect(clippy::disallowed_methods, reason = "processes take real time")]

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use annulus_engine::model::rng::Rng;
use annulus_net::client::Error;
use annulus_net::wire::Status;
use serde_json::Value;

use crate::support::bucket::Bucket;
use crate::support::nodes::free_ports;
use crate::support::schedule;
use crate::support::server::{
    CommandOutput, Server, Setup, annulus, binary, create_namespace, eventually, plain_command,
    run_with_input, scratch,
};
use crate::support::volume::Volume;

const TIMEOUT: Duration = Duration::from_secs(120);
const BUCKET: &str = "s3://bucket/b";
/// Enough to take part in a restore. The tests use little of it.
const LARGE_MEMORY: &str = "8GiB";

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A node that keeps its addresses when it restarts.
fn setup(dir: &Path, id: usize) -> Setup {
    let port = free_ports(1, 2);
    Setup::new(dir.join(format!("node-{id}")))
        .with("listen", &format!("127.0.0.1:{port}"))
        .with("peer-listen", &format!("127.0.0.1:{}", port + 1))
        .with("partition-bits", "7")
        .with("shards", "1")
        .with("spin", "0s")
}

/// Starts the nodes with the IDs from 1. The first one makes its scheduled backup before the others join.
fn cluster(count: usize, setup: impl Fn(usize) -> Setup) -> Vec<Server> {
    let first = setup(1).start();
    first.await_log("a backup was made");
    grow(first, count, setup)
}

fn grow(first: Server, count: usize, setup: impl Fn(usize) -> Setup) -> Vec<Server> {
    let mut nodes = vec![first];
    for id in 2..=count {
        nodes.push(setup(id).with("join", &nodes[0].client.to_string()).start());
    }
    eventually("the nodes have joined", TIMEOUT, || nodes.iter().all(|it| it.is_settled(count)));
    nodes
}

fn key_file(dir: &Path, letter: &str) -> PathBuf {
    let path = dir.join(format!("key-{letter}"));
    fs::write(&path, letter.repeat(32)).unwrap();
    path
}

/// 32,000 bytes that cannot be compressed.
fn value_of(key: u64) -> Vec<u8> {
    let mut rng = Rng::new(key);
    (0..4_000).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

fn fill(node: &Server, keys: Range<u64>) {
    let namespace = node.namespace();
    for key in keys {
        let put = || namespace.put(&key.to_le_bytes(), &value_of(key)).is_ok();
        eventually("the key is written", TIMEOUT, put);
    }
}

/// Restores into a new cluster, which must then contain exactly these keys.
fn assert_restores(dir: &Path, keys: Range<u64>, restore: impl FnOnce(&Server) -> CommandOutput) {
    let other = Setup::new(dir.join("restored")).with("shards", "1").start();
    assert_eq!(restore(&other).expect_code(0).json()["keys"], keys.end - keys.start);
    assert_contains(&other, "default", keys);
}

fn assert_contains(node: &Server, name: &str, keys: Range<u64>) {
    let namespace = node.client().namespace(name).unwrap();
    for key in keys {
        assert!(namespace.get(&key.to_le_bytes()).unwrap() == Some(value_of(key)), "key {key}");
    }
}

/// The arguments of `env` with which a process reaches the bucket under this name.
fn environment(bucket: &Bucket, name: &str) -> [String; 5] {
    [
        "-i".to_owned(),
        format!("AWS_ENDPOINT_URL={}", bucket.endpoint()),
        format!("AWS_ACCESS_KEY_ID={name}"),
        "AWS_SECRET_ACCESS_KEY=dummy".to_owned(),
        "AWS_ALLOW_HTTP=true".to_owned(),
    ]
}

fn with_bucket(setup: Setup, bucket: &Bucket, name: &str) -> Setup {
    let environment = environment(bucket, name);
    let wrapper = ["env"].into_iter().chain(environment.iter().map(String::as_str));
    setup.with("backup", BUCKET).under(&Vec::from_iter(wrapper))
}

fn as_operator(bucket: &Bucket, node: &Server, line: &[&str]) -> CommandOutput {
    let (environment, address) = (environment(bucket, "operator"), node.client.to_string());
    let line = [&[text(binary())], line, &["--json", "--addr", &address]].concat();
    run_with_input(Path::new("env"), environment.iter().map(String::as_str).chain(line), b"")
}

fn bytes(summary: &Value, field: &str) -> u64 {
    summary[field].as_u64().unwrap()
}

fn files_of(dir: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_of(&path) } else { [path].into() }).collect()
}

#[test]
#[ignore = "slow"]
fn no_process_moves_more_than_its_share_of_a_backup_or_restore() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let key = key_file(dir.path(), "a");
    let nodes = cluster(5, |id| {
        with_bucket(setup(dir.path(), id), &bucket, &format!("node-{id}"))
            .with("backup-key-file", text(&key))
            .with("memory", LARGE_MEMORY)
    });
    fill(&nodes[0], 0..400);
    let assert_even = |summary: &Value| {
        let moved = std::mem::take(&mut bucket.state().moved);
        let total: usize = moved.values().sum();
        println!("{moved:?}: {summary}");
        assert!(total as u64 >= bytes(summary, "bytes") * 9 / 10);
        assert!(moved.values().all(|bytes| *bytes <= total / nodes.len() * 3 / 2));
        assert!(moved["operator"] < total / 20);
    };
    let run = |node: &Server, line: &[&str]| {
        as_operator(&bucket, node, &[line, &[BUCKET, "--key-file", text(&key)]].concat())
    };
    // The first backup writes the tables. Once compaction has ended, a backup only reads them back.
    eventually("a backup reuses the tables", TIMEOUT, || {
        let began = Instant::now();
        let made = run(&nodes[0], &["backup", "--rate", "16MB"]).expect_code(0).json();
        let rate = bytes(&made, "copied") as f64 / began.elapsed().as_secs_f64();
        assert!(rate < 17e6, "{rate} bytes/s");
        assert_even(&made);
        bytes(&made, "copied") < bytes(&made, "bytes") / 2
    });
    assert!(!bucket.state().objects.keys().any(|key| key.contains("proofs")));
    let restored = run(&nodes[0], &["restore", "--ns", "default=again"]).expect_code(0).json();
    assert_eq!((bytes(&restored, "keys"), bytes(&restored, "keys_loaded_by_nodes")), (400, 400));
    assert_even(&restored);
    assert_contains(&nodes[0], "again", 0..400);
    drop(nodes);
    assert_restores(dir.path(), 0..400, |other| run(other, &["restore"]));
}

#[test]
fn nodes_without_the_same_storage_or_key_are_copied_by_the_coordinator() {
    let dir = scratch();
    let (key, other_key) = (key_file(dir.path(), "a"), key_file(dir.path(), "b"));
    let (shared, private) = (dir.path().join("shared"), dir.path().join("private"));
    for root in [&shared, &private] {
        fs::create_dir_all(root.join("target")).unwrap();
    }
    // All nodes have the same path, which for node 2 is another directory.
    let nodes = cluster(3, |id| {
        setup(dir.path(), id)
            .with("backup", "target")
            .with("backup-key-file", text(if id == 3 { &other_key } else { &key }))
            .under(&["env", "-C", text(if id == 2 { &private } else { &shared })])
    });
    fill(&nodes[0], 0..100);
    let run = |node: &Server, command: &str, target: &Path| {
        node.cli(&[command, text(target), "--key-file", text(&key), "--json"])
    };
    let made = run(&nodes[0], "backup", &shared.join("target")).expect_code(0).json();
    let percent = 100 * bytes(&made, "copied_by_nodes") / bytes(&made, "copied");
    assert!((20..50).contains(&percent), "only node 1 uploads: {made}");

    let before = files_of(&shared);
    let made = run(&nodes[0], "backup", &dir.path().join("operator")).expect_code(0).json();
    assert_eq!(bytes(&made, "copied_by_nodes"), 0);
    assert_eq!((files_of(&shared), files_of(&private)), (before, BTreeSet::new()));
    drop(nodes);
    assert_restores(dir.path(), 0..100, |other| run(other, "restore", &shared.join("target")));
}

/// A running `annulus backup` or `annulus restore`, which is killed when the test fails.
struct Coordinator(Child);

impl Coordinator {
    /// Returns when node 3 has stored one of its tables.
    fn start(node: &Server, target: &Path) -> Coordinator {
        let (before, mut command) = (files_of(target), plain_command(binary()));
        command.args(["backup", text(target), "--rate", "2MB", "--addr", &node.client.to_string()]);
        let coordinator = Coordinator(command.stdout(Stdio::null()).spawn().unwrap());
        eventually("node 3 uploads", TIMEOUT, || {
            let is_table = |path: &str| path.contains("/n3-s0-") && path.ends_with(".sst");
            files_of(target).difference(&before).any(|path| is_table(text(path)))
        });
        coordinator
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
#[ignore = "slow"]
fn uploads_survive_the_death_of_a_node_and_of_the_coordinator() {
    let dir = scratch();
    let target = dir.path().join("target");
    let mut nodes = cluster(3, |id| {
        let setup = setup(dir.path(), id).with("backup", text(&target));
        setup.with("memtable-size", "256KiB").with("table-size", "256KiB")
    });
    fill(&nodes[0], 0..100);
    let mut coordinator = Coordinator::start(&nodes[0], &target);
    let restarted = nodes.pop().unwrap().kill_nine().start();
    nodes.push(restarted);
    eventually("the backup ends", TIMEOUT, || coordinator.0.try_wait().unwrap().is_some());
    assert!(coordinator.0.wait().unwrap().success());
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);

    fill(&nodes[0], 100..300);
    drop(Coordinator::start(&nodes[0], &target));
    // Without the wait for the lock, the next backup meets the uploads of the dead one.
    fs::remove_file(target.join("LOCK")).unwrap();
    let made = nodes[0].cli(&["backup", text(&target), "--keep", "1s", "--json"]);
    let made = made.expect_code(0).json();
    assert!(bytes(&made, "copied_by_nodes") > bytes(&made, "copied") * 9 / 10, "{made}");
    assert!(bytes(&made, "removed") > 0, "{made}");
    eventually("no unfinished file remains", TIMEOUT, || {
        !files_of(&target).iter().any(|path| text(path).contains('#'))
    });
    drop(nodes);
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
    assert_restores(dir.path(), 0..300, |other| other.cli(&["restore", text(&target), "--json"]));
}

#[test]
#[ignore = "slow"]
fn restore_by_the_nodes_survives_its_own_death_and_that_of_a_node() {
    let dir = scratch();
    let target = dir.path().join("target");
    let with_target = |id| setup(dir.path(), id).with("backup", text(&target));
    let lost = with_target(0).with("backup-archive", "true").start();
    lost.await_log("a backup was made");
    fill(&lost, 0..150);
    let _ = lost.cli(&["backup", text(&target)]).expect_code(0);
    fill(&lost, 150..300);
    let _ = lost.terminate();
    // Node 1 has too little memory to take part.
    let large = |id| with_target(id).with("memory", LARGE_MEMORY);
    let mut nodes = grow(with_target(1).start(), 3, large);
    let restore = |names| ["restore", text(&target), "--at", "latest", "--json", "--ns", names];
    let restored = nodes[0].cli(&restore("default=fast")).expect_code(0).json();
    assert_eq!(bytes(&restored, "keys_loaded_by_nodes"), 300);
    assert_contains(&nodes[0], "fast", 0..300);
    let temporary = fs::read_dir(dir.path().join("node-2/snapshots")).unwrap();
    assert_eq!(temporary.count(), 0);

    let quota = ["ns", "create", "slow", "--max-bytes-per-second", "200kB"];
    create_namespace(|| nodes[0].cli(&quota));
    // The command names only the node that dies.
    let (address, slow) =
        (nodes[2].client.to_string(), nodes[0].client().namespace("slow").unwrap());
    let start = || {
        let mut command = plain_command(binary());
        command.args(restore("default=slow")).args(["--addr", &address]);
        Coordinator(command.stdout(Stdio::piped()).spawn().unwrap())
    };
    // A restore can use up the quota, so that every read is refused until it ends. The node logs each restore's order.
    let orders = || nodes[2].stderr().matches(r#"\"step\":\"write\""#).count();
    let shows_writes = |key: u64| {
        let read = slow.get(&key.to_le_bytes());
        matches!(read, Ok(Some(_)) | Err(Error::NotStarted { status: Status::RATE_LIMITED, .. }))
    };
    let killed = start();
    eventually("the nodes write", TIMEOUT, || orders() >= 2 && (0..300).any(shows_writes));
    drop(killed);
    let mut resumed = start();
    eventually("the restore resumes", TIMEOUT, || orders() >= 3);
    drop(nodes.pop().unwrap().kill_nine());
    eventually("the quota is removed", TIMEOUT, || {
        nodes[0].cli(&["ns", "set", "slow", "--max-bytes-per-second", "0"]).code == 0
    });
    schedule::release_slot();
    let restored: Value = serde_json::from_reader(resumed.0.stdout.take().unwrap()).unwrap();
    assert!(resumed.0.wait().unwrap().success());
    assert_eq!(bytes(&restored, "keys"), 300);
    assert!((1..300).contains(&bytes(&restored, "keys_loaded_by_nodes")), "{restored}");
    assert_contains(&nodes[0], "slow", 0..300);
    assert_eq!(slow.get(b"annulus:restore-in-progress").unwrap(), None);
}

#[test]
#[ignore = "needs root"]
fn restore_ends_although_a_loading_node_has_frozen() {
    let dir = scratch();
    let target = dir.path().join("target");
    // Declared first, so that the drive thaws before the nodes are ended.
    let nodes;
    let volume = Volume::mount(&dir.path().join("node-3"));
    nodes = cluster(3, |id| {
        setup(dir.path(), id).with("backup", text(&target)).with("memory", LARGE_MEMORY)
    });
    nodes.iter().for_each(Server::await_ready);
    fill(&nodes[0], 0..30);
    let _ = nodes[0].cli(&["backup", text(&target)]).expect_code(0);
    schedule::release_slot();
    // The node is chosen before its stall is detected.
    volume.freeze();
    let _ = nodes[0].cli(&["restore", text(&target), "--ns", "default=copy"]).expect_code(0);
    assert_contains(&nodes[0], "copy", 0..30);
}

#[test]
#[ignore = "slow"]
fn upload_may_take_longer_than_other_requests() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let nodes = cluster(1, |id| with_bucket(setup(dir.path(), id), &bucket, "node"));
    fill(&nodes[0], 0..10);
    // Other requests time out after 30 s.
    bucket.state().large_body_delay = Duration::from_secs(31);
    schedule::release_slot();
    let made = as_operator(&bucket, &nodes[0], &["backup", BUCKET]).expect_code(0).json();
    assert!(bytes(&made, "copied_by_nodes") >= 320_000, "{made}");
}

#[test]
#[ignore = "slow"]
fn unanswered_upload_is_repeated() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let nodes = cluster(1, |id| with_bucket(setup(dir.path(), id), &bucket, "node"));
    fill(&nodes[0], 0..10);
    bucket.state().unanswered = 1;
    schedule::release_slot();
    let _ = as_operator(&bucket, &nodes[0], &["backup", BUCKET]).expect_code(0);
    assert_eq!(bucket.state().unanswered, 0);
}
