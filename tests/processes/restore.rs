//! Restores of real clusters: to a point in time, after changes of the cluster, and after an
//! interruption. Also what nodes keep for a backup that has stopped.

#![expect(clippy::disallowed_methods, reason = "processes take real time")]

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use annulus_net::client::{ReadOptions, WriteOptions};
use annulus_net::wire::Condition;
use serde_json::{Value, json};

use crate::support::nodes::{Nodes, free_ports};
use crate::support::schedule;
use crate::support::server::{
    CommandOutput, Server, Setup, annulus, binary, eventually, last_release, releases,
    run_with_input, scratch, send_signal,
};

const LONG: Duration = Duration::from_secs(120);
const MARKER: &[u8] = b"annulus:restore-in-progress";
/// A quota that keeps a restore of 20,000 keys from ending before the test has paused it.
const THROTTLED: &str = "--max-requests-per-second 1000";

/// A command in the background, killed when the test ends.
struct Background(Child);

impl Background {
    fn start(program: &Path, node: &Server, arguments: &[&str]) -> Background {
        let mut command = Command::new(program);
        command.args(arguments).args(["--addr", &node.client.to_string()]).env_clear();
        Background(command.stdout(Stdio::null()).spawn().unwrap())
    }

    /// Starts an archive, and waits for its first backup.
    fn archiver(program: &Path, node: &Server, target: &Path) -> Background {
        let line = ["backup", text(target), "--every", "1h", "--archive"];
        let archiver = Background::start(program, node, &line);
        eventually("the first backup is made", LONG, || !backups(target).is_empty());
        archiver
    }

    fn signal(&self, signal: i32) {
        send_signal(self.0.id().try_into().unwrap(), signal);
    }

    /// Pauses a restore into a namespace with [`THROTTLED`] once it has written some keys, and removes that quota.
    fn pause_restore(&mut self, node: &Server, namespace: &str) {
        eventually("the restore writes keys", LONG, || {
            assert!(self.0.try_wait().unwrap().is_none());
            let stats = node.stats();
            let mut rows = stats["namespaces"].as_array().unwrap().iter();
            rows.any(|row| row["name"] == namespace && row["writes"].as_u64() > Some(100))
        });
        self.signal(libc::SIGSTOP);
        run(node, &format!("ns set {namespace} --max-requests-per-second 0"));
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A node that keeps its addresses when it restarts.
fn setup(dir: &Path, name: &str) -> Setup {
    let port = free_ports(1, 2);
    Setup::new(dir.join(name))
        .with("listen", &format!("127.0.0.1:{port}"))
        .with("peer-listen", &format!("127.0.0.1:{}", port + 1))
        .with("shards", "2")
}

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn backups(target: &Path) -> Vec<String> {
    let mut found = names(&target.join("backups"));
    found.retain(|name| name.ends_with(".json"));
    found
}

fn snapshots(node: &Server) -> Vec<String> {
    names(&node.setup().data_dir().join("snapshots"))
}

/// A time after all earlier writes and before all later ones.
fn mark_time() -> String {
    std::thread::sleep(Duration::from_millis(20));
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    std::thread::sleep(Duration::from_millis(20));
    time
}

/// Restores as soon as the archive reaches the time.
fn restore_at(node: &Server, target: &Path, time: &str, more: &[&str]) -> CommandOutput {
    let line = [&["restore", text(target), "--at", time, "--json"], more].concat();
    let mut last = None;
    eventually("the archive reaches the time", LONG, || {
        let ran = last.insert(node.cli(&line));
        let waits = ["does not reach", "no archive continues", "but later writes are missing"];
        !waits.iter().any(|it| ran.stderr.contains(it))
    });
    last.unwrap()
}

fn keys(node: &Server, namespace: &str) -> Vec<String> {
    let exported = node.cli(&["export", "--ns", namespace]).expect_code(0);
    let key =
        |line| serde_json::from_str::<Value>(line).unwrap()["key"].as_str().unwrap().to_owned();
    let mut keys: Vec<String> = exported.text().lines().map(key).collect();
    keys.sort();
    keys
}

fn fill(node: &Server, namespace: &str, count: usize, value: &str) {
    let line = |index| format!("{{\"key\":\"k{index}\",\"value\":\"{value}\"}}\n");
    let lines: String = (0..count).map(line).collect();
    let _ =
        node.cli_with_input(&["import", "--ns", namespace, "-"], lines.as_bytes()).expect_code(0);
}

fn run(node: &Server, line: &str) {
    let _ = node.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(0);
}

/// The same with a released program.
fn run_release(program: &Path, node: &Server, line: &str) {
    let line = format!("{line} --addr {} --timeout 30s", node.client);
    let _ = run_with_input(program, line.split(' '), b"").expect_code(0);
}

#[test]
#[ignore = "slow"]
fn restore_to_a_time_has_the_namespaces_of_that_time() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    run(&node, "put flushed 1");
    run(&node, "ns create dropped --mode siblings");
    let carts = node.client().namespace("dropped").unwrap();
    carts.put(b"cart", b"in the backup").unwrap();
    let _archiver = Background::archiver(binary(), &node, &target);
    schedule::release_slot();
    let quiet = setup(dir.path(), "quiet").start().cli(&["restore", text(&target), "--json"]);
    assert_eq!(quiet.expect_code(0).json()["archive_has_newer_writes"], false);
    run(&node, "ns create brief --mode siblings");
    run(&node, "put cart milk --ns brief");
    carts.put(b"cart", b"in the archive").unwrap();
    let first = mark_time();
    for line in ["ns drop brief", "ns drop dropped", "ns truncate default", "ns create orders"] {
        run(&node, line);
    }
    run(&node, "put o1 paid --ns orders");
    run(&node, "put after 1");
    let second = mark_time();
    run(&node, "put last 1");

    let other = setup(dir.path(), "b").start();
    let restored = restore_at(&other, &target, &first, &[]).expect_code(0).json();
    assert_eq!(restored["namespaces"], json!(["default", "dropped", "brief"]));
    assert!(restored["archive_has_newer_writes"].is_null(), "{restored}");
    assert_eq!(
        (keys(&other, "default"), keys(&other, "brief")),
        (vec!["flushed".into()], vec!["cart".into()])
    );
    let cart = other.client().namespace("dropped").unwrap().read(b"cart", &ReadOptions::default());
    assert_eq!(cart.unwrap().values.len(), 2);
    let other = setup(dir.path(), "c").start();
    let restored = restore_at(&other, &target, &second, &[]).expect_code(0).json();
    assert_eq!(restored["namespaces"].as_array().unwrap().len(), 2, "{restored}");
    assert_eq!(
        (keys(&other, "default"), keys(&other, "orders")),
        (vec!["after".into()], vec!["o1".into()])
    );

    let time = mark_time();
    let _ = restore_at(&other, &target, &time, &["--ns", "orders=reached"]).expect_code(0);
    let _ = restore_at(&other, &target, "latest", &["--ns", "default=latest"]).expect_code(0);
    assert_eq!(keys(&other, "latest"), ["after", "last"]);
    let older = other.cli(&["restore", text(&target), "--ns", "default=older"]).expect_code(0);
    assert!(older.stderr.contains("--at latest"), "{older:?}");
    assert_eq!(keys(&other, "older"), ["flushed"]);

    // The first document precedes the backup, and the second continues it.
    let mut documents = names(&target.join("archive"));
    documents.sort();
    let (document, hidden) =
        (target.join("archive").join(&documents[1]), dir.path().join("hidden"));
    std::fs::rename(&document, &hidden).unwrap();
    let verified = annulus(["backup", "verify", text(&target)]).expect_code(1);
    assert!(verified.text().contains("a document of the archive is missing"), "{verified:?}");
    std::fs::rename(&hidden, &document).unwrap();

    std::fs::remove_dir_all(target.join("tails")).unwrap();
    let line = ["restore", text(&target), "--at", "latest", "--ns", "default=damaged"];
    assert!(other.cli(&line).expect_code(1).stderr.contains("it is missing"));
    assert!(other.client().namespace("damaged").is_err(), "nothing was written");
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(1);
}

#[test]
#[ignore = "slow"]
fn restore_to_a_time_has_all_keys_after_nodes_have_joined() {
    let dir = scratch();
    let first = setup(dir.path(), "1").with("partition-bits", "7").start();
    let target = dir.path().join("target");
    fill(&first, "default", 2_000, "v");
    let _archiver = Background::archiver(binary(), &first, &target);
    let mut nodes = Vec::new();
    for members in 2..=4 {
        let joining =
            setup(dir.path(), &members.to_string()).with("join", &first.client.to_string());
        nodes.push(joining.start());
        eventually("the node has its share", LONG, || first.is_settled(members));
    }
    let other = setup(dir.path(), "other").start();
    // Two nodes that join within one step of the archive leave a gap, until the next backup.
    eventually("a time after the joins can be restored", LONG, || {
        let restored = restore_at(&other, &target, &mark_time(), &[]);
        assert!(restored.code == 0 || restored.stderr.contains("has a gap"), "{restored:?}");
        restored.code == 0
    });
    assert_eq!(keys(&other, "default").len(), 2_000);
}

#[test]
#[ignore = "slow"]
fn restore_refuses_a_time_in_a_gap_and_names_one_that_works() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    let other = setup(dir.path(), "b").start();
    let _archiver = Background::archiver(binary(), &node, &target);
    schedule::release_slot();
    run(&node, "put archived 1");
    let _ = restore_at(&other, &target, &mark_time(), &["--ns", "default=x"]).expect_code(0);
    run(&node, "put unarchived 1");
    let in_gap = mark_time();
    let node = node.kill_nine().start();
    eventually("a backup follows the gap", LONG, || backups(&target).len() > 1);
    let restored = restore_at(&other, &target, &in_gap, &["--ns", "default=gap"]);
    // On a slow machine the archive may have taken another step before the node was killed.
    if restored.code == 0 {
        assert_eq!(keys(&other, "gap"), ["archived", "unarchived"]);
    } else {
        let advice = restored.stderr.split('`').find_map(|part| part.strip_prefix("--at "));
        assert!(restored.code == 1 && restored.stderr.contains("has a gap"), "{restored:?}");
        let _ =
            restore_at(&other, &target, advice.unwrap(), &["--ns", "default=gap"]).expect_code(0);
        assert_eq!(keys(&other, "gap"), ["archived"]);
    }
    run(&node, "put later 1");
    let _ = restore_at(&other, &target, &mark_time(), &[]).expect_code(0);
    assert_eq!(keys(&other, "default"), ["archived", "later", "unarchived"]);
}

#[test]
#[ignore = "slow"]
fn interrupted_restore_completes_when_run_again() {
    const KEYS: usize = 20_000;
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    run(&node, "ns create carts --mode siblings");
    fill(&node, "default", KEYS, "v");
    fill(&node, "carts", KEYS, "v");
    let carts = node.client().namespace("carts").unwrap();
    for value in ["milk", "milk", "bread"] {
        carts.put(b"cart", value.as_bytes()).unwrap();
    }
    run(&node, &format!("backup {}", text(&target)));
    let other = setup(dir.path(), "b").start();
    let default = other.namespace();
    let mut restore = Background::start(binary(), &other, &["restore", text(&target)]);
    let has_key = |index| default.get(format!("k{index}").as_bytes()).unwrap().is_some();
    while !(0..20).any(has_key) && restore.0.try_wait().unwrap().is_none() {}
    drop(restore);
    // If the restore was too fast for the test, this is the state just before its end.
    default.put(MARKER, b"interrupted").unwrap();
    // A write with an unknown outcome can appear after it was repeated.
    let restored_carts = other.client().namespace("carts").unwrap();
    for (key, value) in [(MARKER, "interrupted"), (b"k0", "v"), (b"k0", "v")] {
        restored_carts.put(key, value.as_bytes()).unwrap();
    }

    // Nothing is mixed with, or replaces, what a client has written since.
    let again = ["restore", text(&target), "--json"];
    for key in ["foreign", "k7"] {
        default.put(key.as_bytes(), b"new").unwrap();
        let refusal = other.cli(&again).expect_code(1).stderr;
        assert!(refusal.contains("not part of this restore"), "{refusal}");
        assert_eq!(default.get(key.as_bytes()).unwrap().as_deref(), Some(&b"new"[..]));
        default.delete(key.as_bytes()).unwrap();
    }
    run(&other, "put expiring 1 --ttl 1h");
    assert!(other.cli(&again).expect_code(1).stderr.contains("not part of this restore"));
    default.delete(b"expiring").unwrap();
    // A backup of this state is known to be incomplete.
    let half = dir.path().join("half");
    run(&other, &format!("backup {}", text(&half)));
    let restored = node.cli(&["restore", text(&half), "--ns", "default=half"]).expect_code(1);
    assert!(restored.stderr.contains("another restore was still filling it"), "{restored:?}");
    assert!(node.cli(&["export", "--ns", "half"]).stderr.contains("the export may lack keys"));
    assert_eq!(other.cli(&again).expect_code(0).json()["keys"], 2 * KEYS + 1);
    assert_eq!(
        (keys(&other, "default"), keys(&other, "carts")),
        (keys(&node, "default"), keys(&node, "carts"))
    );
    let count = |key: &str| {
        restored_carts.read(key.as_bytes(), &ReadOptions::default()).unwrap().values.len()
    };
    assert_eq!(count("cart"), 3);
    assert!((0..KEYS).step_by(50).all(|index| count(&format!("k{index}")) == 1));
    assert!(other.cli(&again).expect_code(1).stderr.contains("already contains keys"));
}

/// The quota, change feed, TTL and compression of a namespace.
fn settings(node: &Server, name: &str) -> Value {
    let listed = node.cli(&["ns", "list", "--json"]).expect_code(0).json();
    let row = listed["namespaces"].as_array().unwrap().iter().find(|row| row["name"] == name);
    let (ttl, compression) = (&row.unwrap()["ttl_ms"], &row.unwrap()["compression"]);
    json!([listed["quotas"][name], listed["changes_ms"][name], ttl, compression])
}

/// Runs the `annulus ns set` commands of a message, and returns their number.
fn follow_advice(node: &Server, message: &str) -> usize {
    let parts = message.split(['`', '\n']);
    let commands = Vec::from_iter(parts.filter_map(|it| it.trim().strip_prefix("annulus ns set ")));
    commands.iter().for_each(|command| run(node, &format!("ns set {command}")));
    commands.len()
}

/// A node and its backup. `default`, `limited` and `vacant` have quotas, and `limited` and `fed` have change feeds.
/// `vacant` is empty, and `fed` has a value of 2,000 bytes.
fn backup_with_settings(dir: &Path) -> (Server, PathBuf) {
    let (node, target) = (setup(dir, "source").with("dc", "east").start(), dir.join("target"));
    run(&node, "ns set default --max-stored-bytes 1GiB");
    run(&node, "ns create limited --max-requests-per-second 5000 --changes 90m");
    run(&node, "ns create vacant --max-bytes-per-second 1MB --dc east=1");
    run(&node, "ns create fed --changes 1h");
    fill(&node, "default", 10, "v");
    fill(&node, "limited", 10, "v");
    fill(&node, "fed", 1, &"v".repeat(2_000));
    run(&node, &format!("backup {}", text(&target)));
    (node, target)
}

#[test]
#[ignore = "slow"]
fn resumed_restore_configures_exactly_the_namespaces_that_it_has_created() {
    let dir = scratch();
    let (node, target) = backup_with_settings(dir.path());
    let again = ["restore", text(&target), "--json"];
    // The large value stops each attempt while it writes keys.
    let other = setup(dir.path(), "b").with("value-size-max", "1KiB").start();
    for _ in 0..2 {
        assert!(other.cli(&again).expect_code(4).stderr.contains("--value-size-max"));
    }
    let marker = other.namespace().get(MARKER).unwrap().unwrap();
    let other = other.terminate().0.with("value-size-max", "1MiB").start();
    let created = ["limited", "vacant", "fed"];
    let resume = || {
        let ran = other.cli(&again).expect_code(0);
        for name in created {
            assert_eq!(settings(&other, name), settings(&node, name), "{name}");
        }
        assert_eq!(settings(&other, "default"), settings(&node, "default"));
        assert_eq!(ran.json()["unapplied_settings"], json!([]), "{ran:?}");
        assert!(ran.stderr.contains("`vacant` was created without its `--dc`"), "{ran:?}");
    };
    resume();

    // The state after an interruption between the removals of the markers.
    let unset = "--max-requests-per-second 0 --max-bytes-per-second 0 --changes 0s";
    let unset = format!("ns set {} {unset}", created.join(","));
    run(&other, &unset);
    other.namespace().put(MARKER, &marker).unwrap();
    resume();

    // The marker of an earlier release does not list the created namespaces.
    run(&other, &unset);
    other.namespace().put(MARKER, b"restore 00000000000000ff of the backup B").unwrap();
    let ran = other.cli(&again).expect_code(0);
    assert_eq!(ran.json()["unapplied_settings"].as_array().unwrap().len(), 3, "{ran:?}");
}

#[test]
fn restore_that_stopped_while_creating_namespaces_configures_them_when_resumed() {
    let dir = scratch();
    let (node, target) = backup_with_settings(dir.path());
    let line = format!("restore {} --ns limited=a --ns vacant=b --ns fed=", text(&target));
    let _ = node.cli(&format!("{line}in/valid").split(' ').collect::<Vec<_>>()).expect_code(4);
    assert!(settings(&node, "b")[0].is_null());
    run(&node, &format!("{line}c"));
    for (name, copy) in [("limited", "a"), ("vacant", "b"), ("fed", "c")] {
        assert_eq!(settings(&node, copy), settings(&node, name), "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn refusal_after_an_interruption_in_the_last_step_lists_the_remaining_commands() {
    let dir = scratch();
    let (node, target) = backup_with_settings(dir.path());
    let other = setup(dir.path(), "b").start();
    let again = ["restore", text(&target), "--ns", "limited", "--ns", "vacant", "--ns", "fed"];
    let _ = other.cli(&again).expect_code(0);
    assert_eq!(follow_advice(&other, &other.cli(&again).expect_code(1).stderr), 0);
    run(&other, "ns set vacant,fed --max-bytes-per-second 0 --changes 0s");
    run(&other, "ns truncate fed");
    let refusal = other.cli(&again).expect_code(1).stderr;
    assert!(!refusal.contains("keys are restored"), "{refusal}");
    assert_eq!(follow_advice(&other, &refusal), 2, "{refusal}");
    for name in ["limited", "vacant", "fed"] {
        assert_eq!(settings(&other, name), settings(&node, name), "{name}");
    }
}

#[test]
fn restore_into_an_existing_namespace_reports_the_settings_that_differ() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    let quota = "--max-requests-per-second 5000 --max-bytes-per-second 1MB --max-stored-bytes 1GiB";
    let all = format!("{quota} --changes 90m --ttl 45d --compression zstd");
    run(&node, &format!("ns create tuned {all}"));
    run(&node, &format!("backup {}", text(&target)));
    let cases = [
        ("tuned", "plain", "--compression lz4", 6),
        ("default", "-dashed", &all, 6),
        ("tuned", "partly", &all.replace("5000", "6000").replace("90m", "2h"), 2),
        ("tuned", "equal", &all, 0),
    ];
    for (source, name, options, count) in cases {
        run(&node, &format!("ns create {options} -- {name}"));
        let (before, ns) = (settings(&node, name), format!("{source}={name}"));
        let ran = node.cli(&["restore", text(&target), "--ns", &ns, "--json"]).expect_code(0);
        assert_eq!(settings(&node, name), before);
        let unapplied = &ran.json()["unapplied_settings"];
        if count == 0 {
            assert_eq!((unapplied, ran.stderr.as_str()), (&json!([]), ""));
            continue;
        }
        assert_eq!(unapplied[0]["namespace"], name, "{ran:?}");
        assert_eq!(unapplied[0]["settings"].as_object().unwrap().len(), count, "{ran:?}");
        assert!(ran.stderr.contains(unapplied[0]["command"].as_str().unwrap()), "{ran:?}");
        assert_eq!(follow_advice(&node, &ran.stderr), 1);
        assert_eq!(settings(&node, name), settings(&node, source), "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn disturbed_restore_fails_and_leaves_its_marker() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    run(&node, "ns create stock --mode linearizable");
    fill(&node, "stock", 30_000, "v");
    run(&node, &format!("backup {}", text(&target)));
    for name in ["truncated", "written"] {
        run(&node, &format!("ns create {name} --mode linearizable {THROTTLED}"));
        let keys = node.client().namespace(name).unwrap();
        let get = |index: u32| keys.get(format!("k{index}").as_bytes()).unwrap();
        let line = ["restore", text(&target), "--ns", &format!("stock={name}")];
        let mut restore = Background::start(binary(), &node, &line);
        restore.pause_restore(&node, name);
        if name == "truncated" {
            run(&node, "ns truncate truncated");
        }
        let options = WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() };
        let create = |index: &u32| keys.put_with(format!("k{index}").as_bytes(), b"new", &options);
        let created =
            (name == "written").then(|| (0..30_000).find(|it| create(it).is_ok()).unwrap());
        restore.signal(libc::SIGCONT);
        assert_eq!(restore.0.wait().unwrap().code(), Some(1), "{name}");
        assert!(keys.get(MARKER).unwrap().is_some(), "{name}");
        assert!(created.is_none_or(|index| get(index).unwrap() == b"new"));
    }
    node.await_log("deletion of all keys was requested");
}

/// Requests that it has prepared for any namespace could revive keys that were deleted after the other restore.
#[test]
#[ignore = "slow"]
fn superseded_restore_names_every_namespace() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    for name in ["a", "b"] {
        run(&node, &format!("ns create {name}"));
        fill(&node, name, 20_000, "v");
        run(&node, &format!("ns create new-{name} {THROTTLED}"));
    }
    run(&node, &format!("backup {}", text(&target)));
    let line = ["restore", text(&target), "--ns", "a=new-a", "--ns", "b=new-b"];
    let mut command = Command::new(binary());
    command.args(line).args(["--addr", &node.client.to_string()]).env_clear();
    let mut frozen = Background(command.stderr(Stdio::piped()).spawn().unwrap());
    frozen.pause_restore(&node, "new-a");
    run(&node, "ns set new-b --max-requests-per-second 0");
    let _ = node.cli(&line).expect_code(0);
    frozen.signal(libc::SIGCONT);
    let stderr = std::io::read_to_string(frozen.0.stderr.take().unwrap()).unwrap();
    assert_eq!(frozen.0.wait().unwrap().code(), Some(1), "{stderr}");
    assert!(stderr.contains("the namespaces `new-a`, `new-b` are incomplete"), "{stderr}");
}

/// A marker in a complete namespace would let a later restore revive its deleted keys.
#[test]
#[ignore = "slow"]
fn restore_that_is_overtaken_before_it_writes_leaves_no_marker() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    for name in ["a", "b", "new-a", "new-b"] {
        run(&node, &format!("ns create {name}"));
    }
    fill(&node, "a", 10, "v");
    run(&node, &format!("backup {}", text(&target)));
    // The quota delays the marking, so the test can write between the inspection and the check for keys.
    run(&node, "ns set new-a --max-requests-per-second 1");
    let line = ["restore", text(&target), "--ns", "a=new-a", "--ns", "b=new-b"];
    let mut restore = Background::start(binary(), &node, &line);
    let [first, second] = ["new-a", "new-b"].map(|name| node.client().namespace(name).unwrap());
    eventually("the other namespace is marked", LONG, || second.get(MARKER).unwrap().is_some());
    restore.signal(libc::SIGSTOP);
    run(&node, "ns set new-a --max-requests-per-second 0");
    eventually("a client writes", LONG, || first.put(b"other", b"v").is_ok());
    restore.signal(libc::SIGCONT);
    assert_eq!(restore.0.wait().unwrap().code(), Some(1));
    assert_eq!([first.get(MARKER).unwrap(), second.get(MARKER).unwrap()], [None, None]);
}

#[test]
#[ignore = "slow"]
fn restore_says_why_it_waits_and_keeps_what_clients_write_meanwhile() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    fill(&node, "default", 100, "old");
    run(&node, &format!("backup {}", text(&target)));
    run(&node, "ns create slow --max-bytes-per-second 1");
    // This read uses up the quota for a long time.
    assert_eq!(node.client().namespace("slow").unwrap().get(&[b'k'; 500]).unwrap(), None);
    let log = dir.path().join("log");
    let start = |name: &str| {
        let mut command = Command::new(binary());
        command.args(["restore", text(&target), "--ns", &format!("default={name}")]).env_clear();
        command.args(["--addr", &node.client.to_string()]).stdout(Stdio::null());
        Background(command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap())
    };
    let printed = || std::fs::read_to_string(&log).unwrap();
    let mut restore = start("slow");
    eventually("the restore names the quota", LONG, || printed().contains("removes\n"));
    let advice =
        printed().split('`').rfind(|it| it.starts_with("annulus ns set")).unwrap().to_owned();
    run(&node, advice.strip_prefix("annulus ").unwrap());
    assert!(restore.0.wait().unwrap().success(), "{}", printed());
    assert_eq!(keys(&node, "slow").len(), 100);

    fill(&node, "default", 20_000, "old");
    run(&node, &format!("backup {}", text(&target)));
    run(&node, &format!("ns create busy {THROTTLED}"));
    let busy = node.client().namespace("busy").unwrap();
    let get = |index: u32| busy.get(format!("k{index}").as_bytes()).unwrap();
    let mut restore = start("busy");
    restore.pause_restore(&node, "busy");
    let options = WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() };
    let create = |index: &u32| busy.put_with(format!("k{index}").as_bytes(), b"new", &options);
    let created = (0..20_000).find(|it| create(it).is_ok()).unwrap();
    restore.signal(libc::SIGCONT);
    assert_eq!(restore.0.wait().unwrap().code(), Some(1));
    assert!(printed().contains(&format!("The keys include: `k{created}`\n")), "{}", printed());
    assert_eq!((get(created).unwrap(), keys(&node, "busy").len()), (b"new".to_vec(), 20_000));
}

#[test]
fn restore_keeps_separation_and_configures_only_a_new_default() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    run(&node, "ns set default --n 2 --w all --ttl 1h --compression zstd --changes 1h");
    run(&node, "ns create apart --separate");
    run(&node, "ns create chat --separate --items");
    run(&node, &format!("backup {}", text(&target)));
    let other = setup(dir.path(), "b").start();
    run(&other, &format!("restore {}", text(&target)));
    let list = |node: &Server| node.cli(&["ns", "list", "--json"]).expect_code(0).json();
    assert_eq!(list(&other), list(&node));

    run(&other, "ns truncate default");
    run(&other, "ns set default --ttl 0s");
    let ran = other.cli(&["restore", text(&target), "--ns", "default"]).expect_code(0);
    assert!(ran.stderr.contains("`annulus ns set default --ttl 1h`"), "{ran:?}");
    (0..5).for_each(|number| run(&other, &format!("ns create s{number} --separate")));
    let ran = other.cli(&["restore", text(&target), "--ns", "apart=shared"]).expect_code(0);
    assert!(ran.stderr.contains("created without `--separate`"), "{ran:?}");
}

#[test]
fn restore_to_a_time_omits_the_users_that_were_dropped_before_it() {
    let dir = scratch();
    let (target, key) = (dir.path().join("target"), dir.path().join("key"));
    std::fs::write(&key, "0123456789abcdef0123456789abcdef").unwrap();
    let node = setup(dir.path(), "a").start();
    let login =
        node.cli(&["user", "add", "ann", "--admin"]).expect_code(0).text().trim().to_owned();
    let as_ann = |line: &[&str]| {
        let mut command = Command::new(binary());
        command.args(line).env_clear().env("ANNULUS_LOGIN", &login).stdout(Stdio::null());
        Background(command.spawn().unwrap())
    };
    assert!(as_ann(&["user", "add", "bob", "--observe"]).0.wait().unwrap().success());
    let options = ["--key-file", text(&key), "--users"];
    let _archiver =
        as_ann(&[&["backup", text(&target), "--every", "1h", "--archive"], &options[..]].concat());
    eventually("the first backup is made", LONG, || !backups(&target).is_empty());
    schedule::release_slot();
    assert!(as_ann(&["user", "drop", "bob"]).0.wait().unwrap().success());
    let (time, other) = (mark_time(), setup(dir.path(), "b").start());
    let restored = restore_at(&other, &target, &time, &options).expect_code(0);
    assert_eq!(restored.json()["users"]["added"], json!(["ann"]), "{restored:?}");
}

#[test]
#[ignore = "slow"]
fn idle_archive_stores_one_document_and_stops_on_a_signal() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    let mut archiver = Background::archiver(binary(), &node, &target);
    schedule::release_slot();
    let until_ms = || {
        let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
        list["backups"][0]["archive_until_unix_ms"].as_u64()
    };
    for _ in 0..3 {
        let before = until_ms();
        eventually("the archive advances", LONG, || until_ms() > before);
    }
    // The first document only names the series.
    eventually("idle documents are combined", LONG, || names(&target.join("archive")).len() == 2);
    assert!(!target.join("tails").exists());
    assert_eq!(snapshots(&node).len(), 1);
    archiver.signal(libc::SIGTERM);
    assert_eq!(archiver.0.wait().unwrap().signal(), Some(libc::SIGTERM));
    assert_eq!(snapshots(&node), [""; 0]);
}

/// A node with more data than a slow backup copies in a few seconds, and that backup.
fn slow_backup(dir: &Path, node: &Server, rate: &str) -> (Background, PathBuf) {
    let load = ["--workload", "put", "--keys", "3000", "--value-size", "1000", "--ops", "3000"];
    let _ = crate::support::server::load(node, &load);
    let target = dir.join("target");
    let backup = Background::start(binary(), node, &["backup", text(&target), "--rate", rate]);
    eventually("the backup copies files", LONG, || target.join("ANNULUS-PENDING").exists());
    (backup, target)
}

#[test]
fn interrupted_backup_releases_its_snapshot_and_lock() {
    let dir = scratch();
    let node = setup(dir.path(), "a").start();
    let (mut backup, target) = slow_backup(dir.path(), &node, "10kB");
    backup.signal(libc::SIGINT);
    assert_eq!(backup.0.wait().unwrap().signal(), Some(libc::SIGINT));
    assert!(
        snapshots(&node).is_empty() && !target.join("LOCK").exists() && backups(&target).is_empty()
    );
}

#[test]
#[ignore = "slow"]
fn crashed_backup_loses_its_lease_and_operator_snapshots_stay() {
    let dir = scratch();
    let node = setup(dir.path(), "a").start();
    run(&node, "snapshot create backup-monday");
    drop(slow_backup(dir.path(), &node, "10kB"));
    schedule::release_slot();
    assert_eq!(snapshots(&node).len(), 2);
    eventually("the lease ends", 2 * LONG, || snapshots(&node) == ["backup-monday"]);
}

#[test]
#[ignore = "slow"]
fn backup_survives_the_restart_of_a_node_while_it_copies() {
    let dir = scratch();
    let first = setup(dir.path(), "1").with("partition-bits", "7").start();
    let second = setup(dir.path(), "2").with("join", &first.client.to_string()).start();
    eventually("the node has its share", LONG, || first.is_settled(2));
    let (mut backup, target) = slow_backup(dir.path(), &first, "600kB");
    let stopped = second.terminate().0;
    // The driver notices, and turns to the other node.
    std::thread::sleep(Duration::from_secs(2));
    let _second = stopped.start();
    assert!(backup.0.wait().unwrap().success());
    let other = setup(dir.path(), "other").start();
    let restored = other.cli(&["restore", text(&target), "--json"]).expect_code(0).json();
    assert_eq!(restored["missing_nodes"], json!([]));
    let export = |node: &Server| node.cli(&["export"]).expect_code(0).text().lines().count();
    assert_eq!(export(&other), export(&first));
}

#[test]
#[ignore = "slow"]
fn backup_does_not_wait_for_a_node_that_is_decommissioned_while_it_copies() {
    let dir = scratch();
    let first = setup(dir.path(), "1").with("partition-bits", "7").start();
    run(&first, "ns set default --n 1");
    let _second = setup(dir.path(), "2").with("join", &first.client.to_string()).start();
    eventually("the node has its share", LONG, || first.is_settled(2));
    let (mut backup, target) = slow_backup(dir.path(), &first, "200kB");
    run(&first, "decommission 2 --wait");
    let limit = Duration::from_secs(100);
    eventually("the backup ends", limit, || backup.0.try_wait().unwrap().is_some());
    assert!(backup.0.wait().unwrap().success());
    let other = setup(dir.path(), "other").start();
    run(&other, &format!("restore {}", text(&target)));
    assert_eq!(keys(&other, "default"), keys(&first, "default"));
}

/// Release 2 is the last one without journals.
#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn archive_without_journals_is_restored() {
    let released = releases().remove(1);
    let dir = scratch();
    let (node, target) =
        (setup(dir.path(), "a").running(Some(&released)).start(), dir.path().join("target"));
    let run = |line| run_release(&released, &node, line);
    run("put before 1");
    let _archiver = Background::archiver(&released, &node, &target);
    schedule::release_slot();
    run("ns create orders");
    run("put o1 paid --ns orders");
    run("put during 1");
    let time = mark_time();
    run("put after 1");
    let other = setup(dir.path(), "b").start();
    let _ = restore_at(&other, &target, &time, &["--ns", "default=then"]).expect_code(0);
    assert_eq!(keys(&other, "then"), ["before", "during"]);
    // Such an archive does not say when a namespace was created, so the restore may refuse.
    let all = restore_at(&other, &target, &time, &["--ns", "orders=then-orders"]);
    assert!(all.stderr.contains("did not record when") || keys(&other, "then-orders") == ["o1"]);
    let _ = restore_at(&other, &target, "latest", &[]).expect_code(0);
    assert_eq!(keys(&other, "orders"), ["o1"]);
}

/// The first release has no backups.
#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn backups_of_all_releases_restore_into_a_new_cluster() {
    for released in &releases()[1..] {
        let dir = scratch();
        let (node, target) =
            (setup(dir.path(), "a").running(Some(released)).start(), dir.path().join("target"));
        run_release(released, &node, "put key value");
        run_release(released, &node, &format!("backup {}", text(&target)));
        let other = setup(dir.path(), "b").start();
        run(&other, &format!("restore {}", text(&target)));
        assert_eq!(keys(&other, "default"), ["key"], "{}", released.display());
    }
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn backup_of_a_released_node_is_restored() {
    let released = last_release();
    let dir = scratch();
    let (node, target) =
        (setup(dir.path(), "a").running(Some(&released)).start(), dir.path().join("target"));
    run(&node, "put key value");
    run(&node, &format!("backup {}", text(&target)));
    assert_eq!(snapshots(&node), [""; 0]);
    let other = setup(dir.path(), "b").start();
    run(&other, &format!("restore {}", text(&target)));
    assert_eq!(keys(&other, "default"), ["key"]);
}

#[test]
fn restore_keeps_data_centres_or_reports_that_it_cannot() {
    let dir = scratch();
    let target = dir.path().join("target");
    let east = setup(dir.path(), "east").with("dc", "east").start();
    let _ = east.cli(&["ns", "create", "near", "--dc", "east=1"]).expect_code(0);
    let _ = east.cli(&["put", "key", "value", "--ns", "near"]).expect_code(0);
    let _ = east.cli(&["backup", text(&target)]).expect_code(0);
    let west = setup(dir.path(), "west").with("dc", "west").start();
    for (node, is_kept) in [(&east, true), (&west, false)] {
        let restored = node.cli(&["restore", text(&target), "--ns", "near=again"]).expect_code(0);
        assert_eq!(restored.stderr.contains("without its `--dc`"), !is_kept, "{restored:?}");
        let listed = node.cli(&["ns", "list", "--json"]).json();
        let mut rows = listed["namespaces"].as_array().unwrap().iter();
        let row = rows.find(|row| row["name"] == "again").unwrap();
        assert_eq!(row["dc"]["east"] == 1, is_kept, "{row}");
        assert_eq!(node.cli(&["get", "key", "--ns", "again"]).expect_code(0).stdout, b"value");
    }
}

#[test]
#[ignore = "slow"]
fn restore_of_many_shards_needs_few_descriptors() {
    let dir = scratch();
    let other = setup(dir.path(), "other").start();
    for shards in ["4", "40"] {
        let source = setup(dir.path(), shards).with("shards", shards).with("memory", "2GiB");
        let node = source.with("segment-size", "64KiB").start();
        let target = dir.path().join(format!("target-{shards}"));
        fill(&node, "default", 2_000, "v");
        run(&node, &format!("backup {}", text(&target)));
        let line = "ulimit -n 64; exec \"$0\" restore \"$1\" --ns default=from-$2 --addr $3";
        let address = other.client.to_string();
        let arguments = ["-c", line, text(binary()), text(&target), shards, &address];
        let restored = Command::new("bash").args(arguments).env_clear().output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
        assert_eq!(keys(&other, &format!("from-{shards}")).len(), 2_000);
    }
}

#[test]
fn killed_restore_leaves_no_temporary_files() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    run(&node, &format!("backup {}", text(&target)));
    // The restore waits for ever while it opens a pipe in place of a shard's manifest.
    let logs = target.join("logs").join(&names(&target.join("logs"))[0]).join("n1-s0");
    let manifest = logs.join(names(&logs).iter().find(|it| it.starts_with("MANIFEST")).unwrap());
    std::fs::remove_file(&manifest).unwrap();
    assert!(Command::new("mkfifo").arg(&manifest).status().unwrap().success());
    let temporary = dir.path().join("tmp");
    std::fs::create_dir(&temporary).unwrap();
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGKILL] {
        let mut command = Command::new(binary());
        command.args(["restore", text(&target), "--addr", &node.client.to_string()]);
        let mut restore =
            Background(command.env_clear().env("TMPDIR", &temporary).spawn().unwrap());
        eventually("the restore has a spool and a file of the shard", LONG, || {
            let open = std::fs::read_dir(format!("/proc/{}/fd", restore.0.id())).unwrap();
            let files = open.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
            files.filter(|file| file.starts_with(&temporary)).count() >= 2
        });
        restore.signal(signal);
        assert_eq!(restore.0.wait().unwrap().signal(), Some(signal));
        assert_eq!(names(&temporary), [""; 0]);
    }
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn backup_before_finalize_is_restored_after_a_rollback() {
    let released = last_release();
    let dir = scratch();
    let old = setup(dir.path(), "a").running(Some(&released)).start();
    let (node, target) = (old.terminate().0.running(None).start(), dir.path().join("target"));
    run(&node, "put key value");
    run(&node, &format!("backup {}", text(&target)));
    let old = node.terminate().0.running(Some(&released)).start();
    run_release(&released, &old, &format!("restore {} --ns default=again", text(&target)));
    run_release(&released, &old, &format!("backup {}", text(&target)));
    assert_eq!(keys(&old, "again"), ["key"]);

    let node = old.terminate().0.running(None).start();
    run(&node, "finalize");
    run(&node, &format!("backup {}", text(&target)));
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
}

#[test]
#[ignore = "slow"]
fn siblings_beyond_the_limit_are_kept_in_a_file_for_import() {
    let dir = scratch();
    let nodes = Nodes::start(&dir.path().join("dev"), 2);
    let run = |node, line: &str| nodes.cli(node, &line.split(' ').collect::<Vec<_>>());
    let _ = run(1, "ns create carts --mode siblings --availability cp").expect_code(0);
    let _ = run(1, "status --wait").expect_code(0);
    let _ = run(1, "put other v --w all").expect_code(0);
    // Each node accepts values while the other is stopped.
    let write = |node: u16| {
        for value in 0..33 {
            let put = format!("put cart {node}-{value} --ns carts --w one");
            eventually("the value is written", Duration::from_secs(60), || {
                run(node, &put).code == 0
            });
        }
    };
    nodes.stop(2);
    write(1);
    nodes.stop(1);
    nodes.restart(2);
    write(2);
    nodes.restart(1);
    let _ = run(1, "status --wait").expect_code(0);
    let target = dir.path().join("backup");
    let _ = nodes.cli(1, &["backup", text(&target)]).expect_code(0);

    let other = setup(dir.path(), "other").start();
    let restored = other.cli(&["restore", text(&target), "--json"]).expect_code(1);
    assert!(restored.stderr.contains("The keys include: `cart`"), "{}", restored.stderr);
    assert_eq!(keys(&other, "default"), ["other"]);
    let carts = other.cli(&["export", "--ns", "carts"]).expect_code(0);
    assert_eq!(carts.text().matches(r#""key":"cart""#).count(), 64);
    assert_eq!((carts.text().lines().count(), carts.stderr.contains("may lack keys")), (64, false));
    let (file, carts) = (
        &restored.json()["surplus_sibling_files"]["carts"],
        other.client().namespace("carts").unwrap(),
    );
    let mut read = carts.read(b"cart", &ReadOptions::default()).unwrap();
    let merge = WriteOptions { context: read.context.take(), ..WriteOptions::default() };
    carts.put_with(b"cart", b"merged", &merge).unwrap();
    let _ = other.cli(&["import", file.as_str().unwrap(), "--ns", "carts"]).expect_code(0);
    std::fs::remove_file(file.as_str().unwrap()).unwrap();
    read.values.extend(carts.read(b"cart", &ReadOptions::default()).unwrap().values);
    let values = std::collections::BTreeSet::from_iter(read.values.into_iter().map(|it| it.value));
    assert_eq!(values.len(), 66 + 1);
    // The deleted marker of a complete restore causes no warning.
    assert_eq!(other.cli(&["export", "--versions"]).expect_code(0).stderr, "");
}
