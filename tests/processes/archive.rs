//! The archive while nodes stop, restart and are upgraded, and backup programs of other releases.

#![expect(clippy::disallowed_methods, reason = "processes take real time")]

mod rechecks;
mod unattended;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::support::nodes::free_ports;
use crate::support::schedule;
use crate::support::server::{
    CommandOutput, Server, Setup, annulus, eventually, last_release, releases, run_with_input,
    scratch,
};

const LONG: Duration = Duration::from_secs(120);

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A node that keeps its addresses when it restarts.
fn setup(dir: &Path, name: &str) -> Setup {
    let port = free_ports(1, 2);
    Setup::new(dir.join(name))
        .with("listen", &format!("127.0.0.1:{port}"))
        .with("peer-listen", &format!("127.0.0.1:{}", port + 1))
        .with("partition-bits", "6")
        .with("shards", "2")
}

fn archiving(setup: Setup, target: &Path) -> Setup {
    setup.with("backup", text(target)).with("backup-archive", "true")
}

fn documents(target: &Path, dir: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(target.join(dir)).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|it| it == "json"));
    paths.sort();
    paths
}

fn wait_for_backup(target: &Path) {
    eventually("a backup is made", LONG, || !documents(target, "backups").is_empty());
}

fn await_step(node: &Server) {
    let step = || node.status()["nodes"][0]["archived"].clone();
    let last = step();
    eventually("a step is stored", LONG, || step() != last);
}

fn is_ready(node: &Server) -> bool {
    node.http("GET /ready HTTP/1.0\r\n\r\n").0 == 200
}

fn put(node: &Server, key: &str) {
    eventually("the key is written", LONG, || node.cli(&["put", key, "v"]).code == 0);
}

fn restore(node: &Server, target: &Path, at: &str, name: &str) -> CommandOutput {
    node.cli(&["restore", text(target), "--at", at, "--ns", &format!("default={name}")])
}

/// The keys that a restore to this time yields, sorted.
fn restored(node: &Server, target: &Path, at: &str, name: &str) -> Vec<String> {
    let _ = restore(node, target, at, name).expect_code(0);
    let scanned = node.cli(&["scan", "--ns", name]).expect_code(0);
    let mut keys: Vec<String> = scanned.text().lines().map(str::to_owned).collect();
    keys.sort();
    keys
}

fn run_release(program: &Path, node: &Server, arguments: &[&str]) -> CommandOutput {
    let address = node.client.to_string();
    run_with_input(program, [arguments, &["--addr", &address]].concat(), b"")
}

#[test]
fn single_node_archives_its_last_writes_and_restarts_without_a_gap() {
    let dir = scratch();
    let (target, away) = (dir.path().join("target"), dir.path().join("away"));
    let other = setup(dir.path(), "other").start();
    let node = archiving(setup(dir.path(), "a"), &target).start();
    wait_for_backup(&target);
    put(&node, "a");
    let stopped = node.terminate().0;
    assert_eq!(restored(&other, &target, "latest", "stopped"), ["a"]);
    let _ = annulus(["inspect", text(stopped.data_dir()), "--verify"]).expect_code(0);
    let while_down = humantime::format_rfc3339_millis(SystemTime::now()).to_string();

    // Without its target the node says so, and keeps the writes for its next start.
    let mut node = stopped.start();
    put(&node, "b");
    eventually("a step is stored", LONG, || node.status()["nodes"][0]["archived"].is_array());
    std::fs::rename(&target, &away).unwrap();
    put(&node, "c");
    node.signal(libc::SIGTERM);
    assert!(node.wait(LONG).unwrap().success());
    eventually("the log says so", LONG, || node.stderr().contains("are not archived"));
    std::fs::rename(&away, &target).unwrap();
    let steps = documents(&target, "archive");
    let node = stopped.start();
    eventually("a step is stored", LONG, || node.status()["nodes"][0]["archived"].is_array());
    assert_eq!(restored(&other, &target, "latest", "restarted"), ["a", "b", "c"]);
    assert_eq!(restored(&other, &target, &while_down, "down"), ["a"]);
    assert_eq!(documents(&target, "backups").len(), 1, "a gap would cause another backup");

    // A copy of the target that lacks the last step: only the cluster can show that.
    node.signal(libc::SIGSTOP);
    let copied = std::process::Command::new("cp").arg("-r").args([&target, &away]).status();
    node.signal(libc::SIGCONT);
    assert!(copied.unwrap().success());
    for newer in documents(&away, "archive")
        .iter()
        .filter(|it| it.file_name() > steps.last().unwrap().file_name())
    {
        std::fs::remove_file(newer).unwrap();
    }
    assert!(annulus(["backup", "verify", text(&away)]).expect_code(1).text().contains("missing"));
    std::fs::remove_dir_all(away.join("heads")).unwrap();
    let refusal = restore(&node, &away, "latest", "short").expect_code(1).stderr;
    assert!(refusal.contains("of the archive are missing"), "{refusal}");
}

/// Three nodes that archive. With `program`, they run that release.
fn three_nodes(dir: &Path, target: &Path, program: Option<&Path>) -> Vec<Server> {
    let setups = ["1", "2", "3"].map(|name| setup(dir, name).with("shards", "1").running(program));
    let mut nodes = vec![setups[0].start()];
    for setup in &setups[1..] {
        nodes.push(setup.clone().with("join", &nodes[0].client.to_string()).start());
        eventually("the node has its share", LONG, || nodes[0].is_settled(nodes.len()));
    }
    // Joins leave gaps, so the archive begins afterwards. Node 1 writes it, and therefore restarts last.
    for index in (0..3).rev() {
        let stopped = nodes.remove(index).terminate().0;
        nodes.insert(index, archiving(stopped, target).start());
        eventually("the node is back", LONG, || nodes[index].is_settled(3));
    }
    wait_for_backup(target);
    schedule::release_slot();
    nodes
}

#[test]
#[ignore = "slow"]
fn node_without_a_target_is_skipped_and_a_different_target_is_reported() {
    let dir = scratch();
    let [target, typo, alias] = ["target", "typo", "alias"].map(|name| dir.path().join(name));
    let setup = |name| setup(dir.path(), name).with("shards", "1");
    let first = setup("1").start();
    let join = |name, target: &Path| {
        setup(name).with("join", &first.client.to_string()).with("backup", text(target)).start()
    };
    let _second = join("2", &target);
    schedule::release_slot();
    wait_for_backup(&target);
    let third = join("3", &typo);
    let row = |index: usize| first.status()["nodes"][index].clone();
    eventually("the difference is reported", LONG, || {
        row(2)["backup_error"].as_str().is_some_and(|it| it.contains(text(&target)))
    });
    assert!(first.cli(&["status"]).text().contains("different backup targets"));

    // Another name of the same directory is no difference.
    std::os::unix::fs::symlink(&target, &alias).unwrap();
    let _third = third.terminate().0.with("backup", text(&alias)).start();
    eventually("the node sees the backup", LONG, || {
        row(2)["backup"]["newest_us"].is_u64() && row(2)["backup_error"].is_null()
    });
    assert!(!typo.exists());
}

#[test]
#[ignore = "slow"]
fn node_without_the_archive_leaves_the_backups_to_a_node_with_it() {
    let dir = scratch();
    let target = dir.path().join("target");
    let setup = |name| setup(dir.path(), name).with("shards", "1");
    let first = setup("1").with("backup", text(&target)).start();
    let _second = archiving(setup("2"), &target).with("join", &first.client.to_string()).start();
    schedule::release_slot();
    eventually("a step is stored", LONG, || first.status()["nodes"][0]["archived"].is_array());
    let status = first.cli(&["status"]).text().to_owned();
    assert!(
        status.contains("`backup-archive` is not set on node 1, but set on node 2"),
        "{status}"
    );
}

#[test]
#[ignore = "slow"]
fn node_with_a_wrong_key_leaves_the_backups_to_another_node() {
    let dir = scratch();
    let target = dir.path().join("target");
    let with_key = |setup: Setup, letter: &str| {
        let path = dir.path().join(format!("key-{letter}"));
        std::fs::write(&path, letter.repeat(32)).unwrap();
        setup.with("backup-key-file", text(&path))
    };
    let setup = |name| archiving(setup(dir.path(), name).with("shards", "1"), &target);
    let first = with_key(setup("1"), "a").start();
    first.await_log("a backup was made");
    let second = with_key(setup("2"), "a").with("join", &first.client.to_string()).start();
    eventually("the node has its share", LONG, || first.is_settled(2));
    let _first = with_key(first.terminate().0, "b").start();
    schedule::release_slot();
    eventually("a step is stored", LONG, || second.status()["nodes"][0]["archived"].is_array());
}

#[test]
fn restore_error_recommends_no_state_without_the_namespace() {
    let dir = scratch();
    let target = dir.path().join("target");
    let node = setup(dir.path(), "a").start();
    let _ = node.cli(&["backup", text(&target)]).expect_code(0);
    let _ = node.cli(&["ns", "create", "late"]).expect_code(0);
    let now = humantime::format_rfc3339_millis(SystemTime::now() + Duration::from_secs(5));
    let refusal = |names| {
        let line = ["restore", text(&target), "--at", &now.to_string(), "--ns", names];
        node.cli(&line).expect_code(1).stderr
    };
    assert!(refusal("default=copy").contains("`--backup "));
    let late = refusal("late=copy");
    assert!(late.contains("no namespace `late`") && !late.contains("`--backup "), "{late}");
}

#[test]
#[ignore = "slow"]
fn rolling_restart_and_full_stop_leave_no_gap() {
    restart_and_stop_without_a_gap(None);
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn rolling_upgrade_and_full_stop_leave_no_gap() {
    restart_and_stop_without_a_gap(Some(&last_release()));
}

/// The nodes first run the released program, if there is one. That program also restores their archive.
fn restart_and_stop_without_a_gap(released: Option<&Path>) {
    let dir = scratch();
    let target = dir.path().join("target");
    let mut nodes = three_nodes(dir.path(), &target, released);
    // Node 2 may have begun the archive while node 1 was down. Only the second step of node 1 then includes all nodes.
    let after_first_step = SystemTime::now() + Duration::from_secs(5);
    eventually("the archive continues a backup with all nodes", LONG, || {
        put(&nodes[0], "early");
        let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
        let until = &list["backups"].as_array().unwrap().last().unwrap()["archive_until_unix_ms"];
        until.as_u64().is_some_and(|it| UNIX_EPOCH + Duration::from_millis(it) > after_first_step)
    });
    let backups = documents(&target, "backups");
    for index in (0..3).rev() {
        put(&nodes[index], &format!("before-{index}"));
        let stopped = nodes.remove(index).terminate().0;
        nodes.insert(index, stopped.running(None).start());
        eventually("the node is ready", LONG, || {
            nodes[index].http("GET /ready HTTP/1.0\r\n\r\n").0 == 200
        });
    }
    put(&nodes[0], "last");
    nodes.iter().for_each(|node| node.signal(libc::SIGTERM));
    nodes.iter_mut().for_each(|node| assert!(node.wait(LONG).unwrap().success()));
    assert_eq!(documents(&target, "backups"), backups, "a gap would cause another backup");
    let other = setup(dir.path(), "other").start();
    assert_eq!(
        restored(&other, &target, "latest", "all"),
        ["before-0", "before-1", "before-2", "early", "last"]
    );
    if let Some(released) = released {
        let line = ["restore", text(&target), "--at", "latest"];
        let old = setup(dir.path(), "old").running(Some(released)).start();
        let _ = run_release(released, &old, &line).expect_code(0);
        let _ = old.cli(&["get", "before-1"]).expect_code(0);
    }
}

#[test]
#[ignore = "slow"]
fn crash_after_a_replaced_node_is_ready_leaves_no_gap() {
    let dir = scratch();
    let target = dir.path().join("target");
    let mut nodes = three_nodes(dir.path(), &target, None);
    eventually("the nodes are ready", LONG, || nodes.iter().all(is_ready));
    await_step(&nodes[0]);
    let before_next_step = SystemTime::now() + Duration::from_millis(9_500);
    let lost = nodes.remove(2).kill_nine();
    std::fs::remove_dir_all(lost.data_dir()).unwrap();
    // The replacement takes about a second, and must span a step: the first journal then has the lost node as a holder.
    std::thread::sleep(Duration::from_secs(6));
    let new = lost.with("join", &nodes[0].client.to_string()).start();
    new.signal(libc::SIGSTOP);
    std::thread::sleep(before_next_step.duration_since(SystemTime::now()).unwrap_or_default());
    new.signal(libc::SIGCONT);
    eventually("the node is replaced", LONG, || nodes[0].is_settled(3) && is_ready(&new));
    let backups = documents(&target, "backups");
    let _ = nodes.remove(1).kill_nine();
    put(&new, "after");
    let time = SystemTime::now() + Duration::from_millis(600);
    eventually("the archive continues the backup", 2 * LONG, || {
        assert_eq!(documents(&target, "backups"), backups, "a gap causes another backup");
        let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
        let step = || std::fs::read_to_string(documents(&target, "archive").last().unwrap());
        assert!(SystemTime::now() < time + LONG, "not continued: {list}; last step: {:?}", step());
        let until = &list["backups"].as_array().unwrap().last().unwrap()["archive_until_unix_ms"];
        until.as_u64().is_some_and(|it| UNIX_EPOCH + Duration::from_millis(it) > time)
    });
    let time = humantime::format_rfc3339_millis(time).to_string();
    assert_eq!(restored(&setup(dir.path(), "other").start(), &target, &time, "all"), ["after"]);
}

#[test]
#[ignore = "slow"]
fn backup_that_lacks_another_node_than_the_next_step_is_replaced() {
    let dir = scratch();
    let target = dir.path().join("target");
    let mut nodes = three_nodes(dir.path(), &target, None);
    eventually("the nodes are ready", LONG, || nodes.iter().all(is_ready));
    await_step(&nodes[0]);
    // Within one step, the backup lacks node 2 and the archive node 3. The archive itself has no gap.
    let stopped = nodes.remove(1).terminate().0;
    eventually("a backup is made", LONG, || nodes[0].cli(&["backup", text(&target)]).code == 0);
    let _second = stopped.start();
    let _third = nodes.remove(1).kill_nine().start();
    put(&nodes[0], "after");
    let written = SystemTime::now() + Duration::from_millis(600);
    let other = setup(dir.path(), "other").start();
    eventually("the archive continues the newest backup", LONG, || {
        let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
        let newest = list["backups"].as_array().unwrap().last().unwrap();
        let until = newest["archive_until_unix_ms"].as_u64().map(Duration::from_millis);
        let Some(until) = until.map(|it| UNIX_EPOCH + it).filter(|it| *it > written) else {
            return false;
        };
        let (name, ns) = (newest["name"].as_str().unwrap(), "default=all");
        let time = humantime::format_rfc3339_millis(until).to_string();
        let line = ["restore", text(&target), "--backup", name, "--at", &time, "--ns", ns];
        other.cli(&line).code == 0
    });
    let _ = other.cli(&["get", "after", "--ns", "all"]).expect_code(0);
}

#[test]
#[ignore = "slow"]
fn cluster_keeps_its_target_while_no_node_of_the_last_backup_runs() {
    let dir = scratch();
    let target = dir.path().join("target");
    let setup = |name| setup(dir.path(), name).with("shards", "1");
    let back_up = |node: &Server| {
        eventually("a backup is made", LONG, || {
            let backup = node.cli(&["backup", text(&target)]);
            assert!(!backup.stderr.contains("another cluster"), "{backup:?}");
            backup.code == 0
        });
    };
    let join = |setup: Setup, first: &Server, members| {
        let node = setup.with("join", &first.client.to_string()).start();
        eventually("the node has its share", LONG, || first.is_settled(members));
        node
    };
    let first = setup("1").start();
    let (second, third) = (join(setup("2"), &first, 2), join(setup("3"), &first, 3));
    let _ = first.cli(&["status", "--wait"]).expect_code(0);
    let stopped = first.terminate().0;
    back_up(&second);

    let first = stopped.start();
    eventually("the node is back", LONG, || first.is_settled(3));
    let lost = third.kill_nine();
    std::fs::remove_dir_all(lost.data_dir()).unwrap();
    let _new = join(lost, &first, 3);
    let _ = first.cli(&["status", "--wait"]).expect_code(0);
    let _ = second.kill_nine();
    back_up(&first);
}

#[test]
#[ignore = "slow"]
fn joined_node_is_ready_once_archived_and_its_earlier_stop_is_not_silent() {
    let dir = scratch();
    let target = dir.path().join("target");
    let archiving = |name| archiving(setup(dir.path(), name).with("shards", "1"), &target);
    let first = archiving("1").start();
    wait_for_backup(&target);
    let join = |name| archiving(name).with("join", &first.client.to_string()).start();
    // The restart comes before the node's first journal.
    let second = join("2").kill_nine().start();
    schedule::release_slot();
    eventually("the node is ready", LONG, || second.http("GET /ready HTTP/1.0\r\n\r\n").0 == 200);
    let archived = &second.status()["nodes"][1]["archived"];
    assert!(archived.is_array() && first.is_settled(2), "{archived}");

    // A step has just ended, so the third node records nothing for ten seconds.
    let third = join("3");
    eventually("the node has its share", LONG, || first.is_settled(3));
    second.signal(libc::SIGKILL);
    put(&third, "a");
    first.signal(libc::SIGKILL);
    let _ = third.terminate();
    let other = setup(dir.path(), "other").start();
    let restore = restore(&other, &target, "latest", "all");
    let is_restored = other.cli(&["get", "a", "--ns", "all"]).code == 0;
    assert_eq!(restore.code, i32::from(!is_restored), "{}", restore.stderr);
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn backup_program_of_the_last_release_works_until_finalize() {
    let (released, dir) = (last_release(), scratch());
    let old = setup(dir.path(), "a").running(Some(&released)).start();
    let (node, target) = (old.terminate().0.running(None).start(), dir.path().join("target"));
    put(&node, "a");
    let back_up = || run_release(&released, &node, &["backup", text(&target)]);
    let _ = back_up().expect_code(0);
    assert_eq!(restored(&node, &target, "latest", "again"), ["a"]);
    let _ = node.cli(&["finalize"]).expect_code(0);
    let refusal = back_up().expect_code(4).stderr;
    assert!(refusal.contains("too old"), "{refusal}");
    assert!(node.cli(&["status"]).text().contains("cannot store data of format version"));
}

#[test]
fn backup_program_that_is_too_old_is_refused_and_reported() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    let node = node.terminate().0.with_next_level().start();
    eventually("the cluster is finalized", LONG, || node.cli(&["finalize"]).code == 0);
    let refusal = node.cli(&["backup", text(&target)]).expect_code(4).stderr;
    assert!(refusal.contains("too old"), "{refusal}");
    assert!(node.cli(&["status"]).text().contains("cannot store data of format version"));
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn archive_of_data_of_the_first_release_waits_for_finalize() {
    let (first, dir) = (releases().remove(0), scratch());
    let target = dir.path().join("target");
    let old = setup(dir.path(), "a").running(Some(&first)).start();
    let _ = run_release(&first, &old, &["put", "a", "v", "--timeout", "30s"]).expect_code(0);
    let node = archiving(old.terminate().0.running(None), &target).start();
    wait_for_backup(&target);
    assert!(node.cli(&["status"]).text().contains("the archive cannot start"));
    let line = ["restore", text(&target), "--ns", "default=again"];
    let _ = node.cli(&line).expect_code(0);
    let _ = node.cli(&["get", "a", "--ns", "again"]).expect_code(0);
    let _ = node.cli(&["finalize"]).expect_code(0);
    schedule::release_slot();
    eventually("the archive starts with a backup", LONG, || {
        documents(&target, "backups").len() > 1
    });
    assert!(!documents(&target, "archive").is_empty());
}
