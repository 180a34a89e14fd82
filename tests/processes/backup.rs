//! Backups of real clusters: restored into others, made beside writes, interrupted, damaged.

#![expect(clippy::disallowed_methods, reason = "processes take real time")]

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use annulus_engine::model::rng::Rng;
use annulus_net::client::{ReadOptions, WriteOptions};
use annulus_net::wire::Ttl;
use serde_json::Value;

use crate::support::nodes::Nodes;
use crate::support::schedule;
use crate::support::server::{Server, Setup, StopOnDrop, annulus, binary, eventually, scratch};
use crate::support::site::Site;

const DEV: [&str; 0] = [];
const SERVE: [&str; 2] = ["--partition-bits", "7"];

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A node of its own.
fn alone(dir: &Path, shards: &str) -> Server {
    Setup::new(dir).with("shards", shards).start()
}

fn backup(nodes: &Nodes, target: &Path) -> Value {
    nodes.cli(1, &["backup", text(target), "--json"]).expect_code(0).json()
}

#[test]
#[ignore = "needs root"]
fn backup_page_commands_run() {
    let mut site = Site::new(&["db1", "db2"]);
    let mounted = scratch();
    let edit = |line: &str| line.replace("/mnt/backups", text(mounted.path()));
    let typed = site.follow("docs/operating/backup.md", edit, |line, printed| {
        assert!(!line.contains("get 7") || printed == "apples", "{line}: {printed}");
        assert!(!line.contains("backup list") || printed.contains("default"), "{printed}");
    });
    assert!(typed > 10, "{typed} commands were found on the page");
}

#[test]
fn restore_into_a_different_cluster_size_is_exact() {
    let dir = scratch();
    let (target, nodes) =
        (dir.path().join("target"), Nodes::start_with(&dir.path().join("a"), 3, &DEV, &SERVE));
    let _ = nodes.cli(1, &["ns", "create", "carts", "--mode", "siblings"]).expect_code(0);
    let _ = nodes.cli(1, &["ns", "create", "locks", "--mode", "linearizable"]).expect_code(0);
    let keys = nodes.namespace(1, "default");
    for index in 0..2_000u32 {
        keys.put(format!("key{index}").as_bytes(), &index.to_le_bytes()).unwrap();
    }
    keys.delete(b"key7").unwrap();
    let long = vec![7; 700_000];
    keys.put(b"long", &long).unwrap();
    let hour = WriteOptions { ttl: Ttl::Millis(3_600_000), ..WriteOptions::default() };
    keys.put_with(b"expires", b"later", &hour).unwrap();
    let until = keys.read(b"expires", &ReadOptions::default()).unwrap().values[0].expiry_ms;
    let carts = nodes.namespace(2, "carts");
    carts.put(b"cart", b"milk").unwrap();
    carts.put(b"cart", b"bread").unwrap();
    eventually("the register answers", Duration::from_secs(30), || {
        nodes.namespace(1, "locks").put(b"lock", b"mine").is_ok()
    });
    let first = backup(&nodes, &target);
    keys.put(b"key1", b"too late").unwrap();
    keys.delete(b"key2").unwrap();
    keys.put(b"new", b"too late").unwrap();
    // Compaction may rewrite the few tables once, and then they are new.
    let whole = first["bytes"].as_u64().unwrap();
    eventually("a backup copies only what is new", Duration::from_secs(30), || {
        backup(&nodes, &target)["copied"].as_u64().unwrap() < whole / 10
    });
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);

    let other = alone(&dir.path().join("b"), "2");
    let name = first["name"].as_str().unwrap();
    let restore = ["restore", text(&target), "--backup", name, "--json"];
    let restored = other.cli(&restore).expect_code(0).json();
    assert_eq!(restored["keys"], 2_000 - 1 + 2 + 1 + 1, "{restored}");
    let keys = other.namespace();
    for index in 0..2_000u32 {
        let wanted = (index != 7).then(|| index.to_le_bytes().to_vec());
        assert_eq!(keys.get(format!("key{index}").as_bytes()).unwrap(), wanted, "key{index}");
    }
    assert!(keys.get(b"long").unwrap() == Some(long) && keys.get(b"new").unwrap().is_none());
    let expires = keys.read(b"expires", &ReadOptions::default()).unwrap();
    assert_eq!(expires.values[0].expiry_ms, until);
    let client = other.client();
    let carts = client.namespace("carts").unwrap();
    let read = carts.read(b"cart", &ReadOptions::default()).unwrap();
    let mut values: Vec<_> = read.values.iter().map(|it| it.value.clone()).collect();
    values.sort();
    assert_eq!(values, [b"bread".to_vec(), b"milk".to_vec()]);
    // The new context replaces both.
    carts
        .put_with(
            b"cart",
            b"both",
            &WriteOptions { context: read.context, ..WriteOptions::default() },
        )
        .unwrap();
    assert_eq!(carts.get(b"cart").unwrap().as_deref(), Some(&b"both"[..]));
    assert_eq!(
        client.namespace("locks").unwrap().get(b"lock").unwrap().as_deref(),
        Some(&b"mine"[..])
    );

    // What has data is left alone, and the newer backup fits beside it.
    let refusal = other.cli(&["restore", text(&target)]).expect_code(1).stderr;
    assert!(
        refusal.contains("already contains keys") && refusal.contains("--ns default="),
        "{refusal}"
    );
    let _ = other.cli(&["restore", text(&target), "--ns", "default=newer"]).expect_code(0);
    let newer = client.namespace("newer").unwrap();
    assert_eq!(newer.get(b"key1").unwrap().as_deref(), Some(&b"too late"[..]));
    assert_eq!(newer.get(b"key2").unwrap(), None);
}

#[test]
#[ignore = "slow"]
fn cache_does_not_block_backups_of_other_namespaces_while_a_node_is_down() {
    let dir = scratch();
    let (target, nodes) =
        (dir.path().join("target"), Nodes::start_with(&dir.path().join("a"), 3, &DEV, &SERVE));
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let _ = nodes.cli(1, &["ns", "create", "cache", "--n", "1"]).expect_code(0);
    nodes.namespace(1, "default").put(b"order", b"apples").unwrap();
    nodes.stop(3);
    let made = nodes.cli(1, &["backup", text(&target), "--json"]).expect_code(4);
    assert!(made.stderr.contains("is incomplete for `cache`"), "{}", made.stderr);
    let incomplete = serde_json::json!(["cache"]);
    assert_eq!(made.json()["incomplete_namespaces"], incomplete);
    let listed = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
    assert_eq!(listed["backups"][0]["incomplete_namespaces"], incomplete);
    let verified = annulus(["backup", "verify", text(&target), "--json"]).expect_code(1).json();
    assert_eq!(verified["incomplete_namespaces"], incomplete);
    drop(nodes);

    let other = alone(&dir.path().join("b"), "1");
    let restored = other.cli(&["restore", text(&target), "--json"]).expect_code(1).json();
    assert_eq!(restored["incomplete_namespaces"], incomplete);
    assert_eq!(other.namespace().get(b"order").unwrap().as_deref(), Some(&b"apples"[..]));
    let marker = |ns| other.cli(&["get", "annulus:restore-in-progress", "--ns", ns]).code;
    assert_eq!((marker("default"), marker("cache")), (1, 0));
    let _ = other.cli(&["restore", text(&target), "--ns", "default=orders"]).expect_code(0);
}

#[test]
#[ignore = "slow"]
fn backup_under_load_has_exactly_the_earlier_writes() {
    let dir = scratch();
    let (target, nodes) =
        (dir.path().join("target"), Nodes::start_with(&dir.path().join("a"), 3, &DEV, &SERVE));
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let (stop, done) = (AtomicBool::new(false), [const { AtomicU64::new(0) }; 4]);
    let mut backups = Vec::new();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (writer, done) in (0u16..).zip(&done) {
            let (keys, stop) = (nodes.namespace(1 + writer % 3, "default"), &stop);
            scope.spawn(move || {
                for number in 1u64.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    // Each value goes to two keys, so that each is soon replaced, and one is not.
                    keys.put(format!("last{writer}").as_bytes(), &number.to_le_bytes()).unwrap();
                    keys.put(format!("{writer}-{number}").as_bytes(), b"x").unwrap();
                    done.store(number, Ordering::SeqCst);
                }
            });
        }
        let numbers = || done.each_ref().map(|done| done.load(Ordering::SeqCst));
        for _ in 0..3 {
            let start = numbers();
            eventually("every writer makes progress", Duration::from_secs(60), || {
                numbers().iter().zip(start).all(|(now, start)| *now >= start + 50)
            });
            let before = numbers();
            let made = backup(&nodes, &target);
            // One more may be under way.
            backups.push((made, before, numbers().map(|number| number + 1)));
        }
    });
    let other = alone(&dir.path().join("b"), "2");
    for (at, (made, before, after)) in backups.iter().enumerate() {
        let (name, ns) = (made["name"].as_str().unwrap(), format!("default=at{at}"));
        let _ =
            other.cli(&["restore", text(&target), "--backup", name, "--ns", &ns]).expect_code(0);
        let keys = other.client().namespace(&format!("at{at}")).unwrap();
        for (writer, (before, after)) in before.iter().zip(after).enumerate() {
            let last = keys.get(format!("last{writer}").as_bytes()).unwrap().unwrap();
            let last = u64::from_le_bytes(last.try_into().unwrap());
            assert!((*before..=*after).contains(&last), "{before} <= {last} <= {after}");
            let is_there =
                |number: u64| keys.get(format!("{writer}-{number}").as_bytes()).unwrap().is_some();
            assert!((1..=*before).all(is_there), "acknowledged before backup {at}");
            assert!(!is_there(after + 1), "begun after backup {at}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn interrupted_backup_is_unlisted_and_the_next_one_resumes() {
    let dir = scratch();
    let target = dir.path().join("target");
    let node = alone(&dir.path().join("a"), "1");
    let load = ["--workload", "put", "--keys", "30000", "--value-size", "1000", "--ops", "30000"];
    let _ = crate::support::server::load(&node, &load);
    let address = node.client().welcome().unwrap().nodes[0].address.clone();
    let slow = ["backup", text(&target), "--rate", "500kB", "--addr", &address];
    let mut cut = Command::new(binary()).args(slow).stdout(Stdio::null()).spawn().unwrap();
    eventually("a table is on its way", Duration::from_secs(30), || target.join("LOCK").exists());
    // Meanwhile nobody else may write to the target.
    let refusal = node.cli(&["backup", text(&target)]).expect_code(4).stderr;
    assert!(refusal.contains("another backup to this target is in progress"), "{refusal}");
    cut.kill().unwrap();
    cut.wait().unwrap();
    let list = || annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
    assert_eq!(list()["backups"], serde_json::json!([]));
    // The lock of the dead process is taken over when it has expired.
    schedule::release_slot();
    let _ = node.cli(&["backup", text(&target)]).expect_code(0);
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
    assert_eq!(list()["backups"].as_array().unwrap().len(), 1);
    // Nothing of the first attempt is left, neither here nor at the node.
    assert!(!target.join("LOCK").exists() && !target.join("PARTIAL").exists());
    assert_eq!(std::fs::read_dir(target.join("logs")).unwrap().count(), 1);
}

#[test]
fn full_target_is_reported_and_has_no_partial_backup() {
    let dir = scratch();
    let target = dir.path().join("target");
    let node = alone(&dir.path().join("a"), "1");
    let keys = node.namespace();
    keys.put(b"first", b"value").unwrap();
    let backup = |limit: &str| {
        // A file over the limit fails as on a full disk.
        let line = format!("ulimit -f {limit}; exec \"$0\" backup \"$1\" --addr \"$2\" --json");
        let address = node.client.to_string();
        let (program, place) = (binary().to_str().unwrap(), text(&target));
        let mut command = Command::new("bash");
        command.args(["-c", &line, program, place, &address]).env_clear().output().unwrap()
    };
    assert!(backup("unlimited").status.success());
    let mut rng = Rng::new(1);
    for key in 0..40u32 {
        let value: Vec<u8> = (0..4_000).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        keys.put(&key.to_le_bytes(), &value).unwrap();
    }
    let full = backup("300");
    let output = String::from_utf8_lossy(&full.stderr).into_owned();
    assert!(
        !full.status.success() && output.contains("too large") && output.contains("target"),
        "{output}"
    );
    let list = || annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
    assert_eq!(list()["backups"].as_array().unwrap().len(), 1, "only the whole one counts");
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
    assert!(backup("unlimited").status.success());
    assert_eq!(list()["backups"].as_array().unwrap().len(), 2);
}

#[test]
fn expired_backups_are_removed_with_their_unshared_objects() {
    let dir = scratch();
    let target = dir.path().join("target");
    let node = alone(&dir.path().join("a"), "1");
    node.namespace().put(b"first", b"value").unwrap();
    let keep =
        |keep| node.cli(&["backup", text(&target), "--keep", keep, "--json"]).expect_code(0).json();
    assert_eq!(keep("1h")["removed"], 0);
    std::thread::sleep(Duration::from_millis(1_500));
    node.namespace().put(b"second", b"value").unwrap();
    assert_eq!(keep("1s")["removed"], 1);
    let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
    assert_eq!(list["backups"].as_array().unwrap().len(), 1);
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
    let restored = node.cli(&["restore", text(&target), "--ns", "default=again", "--json"]);
    assert_eq!(restored.expect_code(0).json()["keys"], 2);
}

#[test]
fn target_damage_is_reported_and_encryption_needs_its_key() {
    let dir = scratch();
    let (target, key) = (dir.path().join("target"), dir.path().join("key"));
    std::fs::write(&key, "0123456789abcdef0123456789abcdef\n").unwrap();
    let node = alone(&dir.path().join("a"), "1");
    let keys = node.namespace();
    for index in 0..500 {
        keys.put(format!("key{index}").as_bytes(), &[7; 100]).unwrap();
    }
    let secret = ["--key-file", text(&key)];
    let with = |line: &[&str]| node.cli(&[line, &secret[..]].concat());
    let _ = with(&["backup", text(&target)]).expect_code(0);
    for file in files_of(&target) {
        let bytes = std::fs::read(&file).unwrap();
        assert!(!bytes.windows(5).any(|it| it == b"key12"), "{} is encrypted", file.display());
    }
    let refusal = node.cli(&["restore", text(&target), "--ns", "default=x"]).expect_code(2).stderr;
    assert!(refusal.contains("--key-file"), "{refusal}");
    let _ = with(&["restore", text(&target), "--ns", "default=x"]).expect_code(0);
    assert_eq!(node.client().namespace("x").unwrap().get(b"key3").unwrap(), Some(vec![7; 100]));

    let table =
        files_of(&target).into_iter().find(|it| it.extension().is_some_and(|it| it == "sst"));
    let table = table.unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[9_000] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    let damage =
        annulus([&["backup", "verify", text(&target)], &secret[..]].concat()).expect_code(1);
    assert!(damage.text().contains("sst: "), "{damage:?}");
    let partly = with(&["restore", text(&target), "--ns", "default=partly", "--json"]);
    assert_eq!(partly.expect_code(1).json()["damaged_nodes"], serde_json::json!([1]));
    let _ = node.cli(&["get", "annulus:restore-in-progress", "--ns", "partly"]).expect_code(0);
    // The next backup copies it again, which also repairs the first backup.
    let first =
        annulus([&["backup", "list", text(&target), "--json"], &secret[..]].concat()).json();
    let made = with(&["backup", text(&target), "--json"]).expect_code(0).json();
    // Compaction may have replaced the table on the node meanwhile.
    let repaired = (made["repaired"] == 1).then_some(&first["backups"][0]["name"]);
    for name in repaired.into_iter().chain([&made["name"]]) {
        let line = ["backup", "verify", text(&target), "--backup", name.as_str().unwrap()];
        let _ = annulus([&line[..], &secret[..]].concat()).expect_code(0);
    }
}

/// After a step back a node gives names of tables again that the target has from before.
#[test]
#[ignore = "slow"]
fn node_rolled_back_to_a_snapshot_is_backed_up_correctly() {
    let dir = scratch();
    let (target, data) = (dir.path().join("target"), dir.path().join("a"));
    let fill = |node: &Server, value: u8| {
        let keys = node.namespace();
        for index in 0..500 {
            keys.put(format!("key{index}").as_bytes(), &[value; 100]).unwrap();
        }
        let _ = node.cli(&["backup", text(&target)]).expect_code(0);
    };
    let node = alone(&data, "1");
    let _ = node.cli(&["snapshot", "create", "monday"]).expect_code(0);
    fill(&node, 1);
    let _ = node.terminate();
    let node = alone(&data.join("snapshots/monday"), "1");
    fill(&node, 2);
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
    let _ = node.cli(&["restore", text(&target), "--ns", "default=again"]).expect_code(0);
    let restored = node.client().namespace("again").unwrap().get(b"key7").unwrap();
    assert_eq!(restored, Some(vec![2; 100]));
}

fn files_of(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_of(&path) } else { vec![path] }).collect()
}

#[test]
#[ignore = "slow"]
fn restore_stops_at_the_given_time() {
    let dir = scratch();
    let target = dir.path().join("target");
    let setup = Setup::new(dir.path().join("a"))
        .with("shards", "2")
        .with("backup", text(&target))
        .with("backup-archive", "true");
    let node = setup.start();
    schedule::release_slot();
    let count = || std::fs::read_dir(target.join("backups")).map_or(0, Iterator::count);
    eventually("the archive begins, and then a backup", Duration::from_secs(90), || {
        target.join("archive").exists() && count() > 0
    });
    let (keys, pause) = (node.namespace(), || std::thread::sleep(Duration::from_millis(50)));
    let mut moments = Vec::new();
    for number in 0..3u8 {
        keys.put(b"last", &[number]).unwrap();
        keys.put(&[b'k', number], b"there").unwrap();
        if number > 0 {
            keys.delete(&[b'k', number - 1]).unwrap();
        }
        pause();
        // As a clock two hours ahead of UTC shows it.
        let local =
            humantime::format_rfc3339_millis(SystemTime::now() + Duration::from_secs(7_200));
        moments.push(local.to_string().replace('Z', "+02:00"));
        pause();
    }
    let other = alone(&dir.path().join("b"), "1");
    for (number, at) in (0u8..).zip(&moments) {
        let name = format!("at{number}");
        let line = ["restore", text(&target), "--at", at, "--ns", &format!("default={name}")];
        eventually("the archive reaches it", Duration::from_secs(60), || {
            other.cli(&line).code == 0
        });
        let keys = other.client().namespace(&name).unwrap();
        assert_eq!(keys.get(b"last").unwrap(), Some(vec![number]), "at {at}");
        for key in 0..3u8 {
            assert_eq!(keys.get(&[b'k', key]).unwrap().is_some(), key == number, "{key} at {at}");
        }
    }
    // What was written while nobody archived may be missing, so there is a new backup at once.
    let backups = count();
    let node = node.kill_nine().start();
    eventually("there is a backup after the gap", Duration::from_secs(120), || count() > backups);
    drop(node);
}

#[test]
#[ignore = "slow"]
fn scheduled_backups_fail_over_to_another_node() {
    let dir = scratch();
    let target = dir.path().join("target");
    let serve = [&SERVE[..], &["--backup", text(&target), "--backup-every", "10s"]].concat();
    let nodes = Nodes::start_with(&dir.path().join("a"), 3, &DEV, &serve);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    schedule::release_slot();
    let count = || std::fs::read_dir(target.join("backups")).map_or(0, Iterator::count);
    eventually("the first backup is made", Duration::from_secs(60), || count() == 1);
    nodes.kill_nine(1);
    eventually("another node makes the next one", Duration::from_secs(200), || count() >= 2);
    let stats = nodes.cli(2, &["stats", "--json"]).expect_code(0).json();
    eventually("its age is known", Duration::from_secs(70), || {
        nodes.cli(2, &["stats", "--json"]).json()["backup_age_seconds"]
            .as_u64()
            .is_some_and(|age| age < 130)
    });
    assert!(stats["backup_age_seconds"].is_u64());
}
