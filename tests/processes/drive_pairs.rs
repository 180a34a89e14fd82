//! Three nodes with the drives `a` and `b`, of which two on different nodes fail or fill. Drives with the same name
//! have the same partitions.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::drives::{copy_tree, export, fill, on_drives};
use crate::support::nodes::free_ports;
use crate::support::schedule::release_slot;
use crate::support::server::{Server, Setup, eventually, scratch};
use crate::support::volume::Volume;

const TIMEOUT: Duration = Duration::from_secs(120);

fn path(root: &Path, name: &str) -> String {
    root.join(name).display().to_string()
}

/// The drives of each node. They have the same size, so each gets one shard.
fn mount(root: &Path) -> [[Volume; 2]; 3] {
    ["1", "2", "3"].map(|node| ["a", "b"].map(|drive| Volume::mount(&root.join(node).join(drive))))
}

fn start(root: &Path, configure: impl Fn(Setup) -> Setup) -> [Server; 3] {
    let port = free_ports(3, 2);
    let address = |offset: u16| format!("127.0.0.1:{}", port + offset);
    let nodes = [0, 1, 2].map(|index| {
        let dir = root.join((index + 1).to_string());
        std::fs::create_dir_all(&dir).unwrap();
        let setup = configure(on_drives(&dir, &["a", "b"]))
            .with("shards", "2")
            .with("listen", &address(2 * index))
            .with("peer-listen", &address(2 * index + 1));
        if index == 0 { setup } else { setup.with("join", &address(0)) }.start()
    });
    let _ = nodes[0].cli(&["status", "--wait"]).expect_code(0);
    release_slot();
    nodes.iter().for_each(Server::await_ready);
    nodes
}

fn await_status(node: &Server, text: &str, count: usize) {
    eventually(text, TIMEOUT, || node.cli(&["status"]).text().matches(text).count() == count);
}

fn await_step(node: &Server) {
    let step = || node.status()["nodes"][2]["archived"].clone();
    let before = step();
    eventually("a step is stored", TIMEOUT, || step().is_array() && step() != before);
}

fn overwrite(node: &Server, value: &str) {
    let keys = node.namespace();
    for key in (20..50).map(|it| it.to_string()) {
        eventually("a key is written", TIMEOUT, || {
            keys.put(key.as_bytes(), value.as_bytes()).is_ok()
        });
    }
}

/// The keys of `default` after a restore with these arguments; `None` if it fails.
fn restored(node: &Server, arguments: &[&str]) -> Option<Vec<String>> {
    let _ = node.cli(&["ns", "drop", "copy"]);
    let ran = node.cli(&[&["restore", "--ns", "default=copy"], arguments].concat());
    eprint!("{}", ran.stderr);
    (ran.code == 0).then(|| export(node, &["--ns", "copy"]))
}

#[test]
#[ignore = "needs root"]
fn backup_uses_the_working_drives_unless_a_key_has_lost_two_replicas() {
    let dir = scratch();
    let (root, target) = (dir.path(), path(dir.path(), "backups"));
    // Declared first, so that the drive thaws before the nodes are ended.
    let nodes;
    let volumes = mount(root);
    let [[first, _], [_, second], [_, third]] = &volumes;
    let [one, two, three] = start(root, |it| it);
    // The remaining shard of node 1 will be younger than the node.
    let stopped = one.terminate().0;
    std::fs::remove_dir_all(root.join("1/b/shard-001")).unwrap();
    nodes = [stopped.accepting_loss().start(), two, three];
    let node = &nodes[2];
    nodes[0].await_ready();
    eventually("the shard is rebuilt", TIMEOUT, || {
        node.status()["nodes"][0]["membership"]["is_rebuilding"] == false
    });
    fill(node, 30);
    let _ = node.cli(&["backup", &target]).expect_code(0);

    first.fail();
    second.freeze();
    await_status(node, "cannot write to its drive", 2);
    overwrite(node, "new");
    let made = node.cli(&["backup", &target, "--json"]).expect_code(0);
    assert!(made.text().contains(r#""missing_nodes":[1,2]"#), "{}", made.text());
    let other = Setup::new(root.join("other")).start();
    assert!(restored(&other, &[&target]) == Some(export(node, &[])));

    third.fail();
    await_status(node, "cannot write to its drive", 3);
    let refused = node.cli(&["backup", &target]).expect_code(4).stderr;
    assert!(refused.contains("failed, full or unreachable drives of nodes 2, 3"), "{refused}");
}

#[test]
#[ignore = "needs root"]
fn archive_and_stops_use_the_working_drives() {
    let dir = scratch();
    let (root, target) = (dir.path(), path(dir.path(), "backups"));
    // Declared first, so that the drive thaws before the nodes are ended.
    let nodes;
    let volumes = mount(root);
    let [[first, _], [_, second], _] = &volumes;
    let other = Setup::new(root.join("other")).start();
    nodes = start(root, |it| it.with("backup", &target).with("backup-archive", "true"));
    let (node, latest) = (&nodes[2], || restored(&other, &[&target, "--at", "latest"]));
    fill(node, 30);
    first.freeze();
    second.fail();
    await_status(node, "cannot write to its drive", 2);
    overwrite(node, "archived");
    eventually("the archive has the new writes", TIMEOUT, || {
        await_step(node);
        latest() == Some(export(node, &[]))
    });

    overwrite(node, "last");
    let all = export(node, &[]);
    nodes.iter().for_each(|node| node.signal(libc::SIGTERM));
    // A process with a frozen drive cannot exit.
    eventually("the nodes have stopped", TIMEOUT, || {
        nodes.iter().all(|node| node.stderr().contains("the last writes of this node"))
    });
    assert!(latest() == Some(all));
}

#[test]
#[ignore = "needs root"]
fn archive_waits_for_frozen_drives_with_the_same_partitions() {
    let dir = scratch();
    let (root, target) = (dir.path(), path(dir.path(), "backups"));
    // Declared first, so that the drives thaw before the nodes are ended.
    let nodes;
    let volumes = mount(root);
    let [_, [_, second], [_, third]] = &volumes;
    nodes = start(root, |it| it.with("backup", &target).with("backup-archive", "true"));
    let node = &nodes[0];
    // The next step then needs both drives.
    await_step(node);
    overwrite(node, "new");
    [second, third].into_iter().for_each(Volume::freeze);
    await_status(node, "without which the archive would have a gap", 1);
    [second, third].into_iter().for_each(Volume::thaw);
    let other = Setup::new(root.join("other")).start();
    eventually("the archive has the writes", TIMEOUT, || {
        await_step(node);
        restored(&other, &[&target, "--at", "latest"]) == Some(export(node, &[]))
    });
}

#[test]
#[ignore = "slow"]
fn backup_is_refused_until_the_loss_of_a_majority_is_accepted() {
    let dir = scratch();
    let (root, target) = (dir.path(), path(dir.path(), "backups"));
    let [one, two, node] = start(root, |it| it);
    let _ = node.cli(&["backup", &target]).expect_code(0);
    let stopped = [one, two].map(|it| it.terminate().0);
    for drive in ["1/b", "2/b"] {
        std::fs::remove_dir_all(root.join(drive).join("shard-001")).unwrap();
    }
    let _nodes = stopped.map(|it| it.accepting_loss().start());
    eventually("the loss is reported", TIMEOUT, || {
        node.cli(&["status"])
            .text()
            .contains("nodes 1, 2 have partitions that have lost a majority")
    });
    let refused = node.cli(&["backup", &target]).expect_code(4).stderr;
    assert!(refused.contains("linearizable namespace `default`"), "{refused}");
    let plan = node.cli(&["recover", "--force", "--yes", "--json"]).expect_code(0);
    let plan: serde_json::Value = serde_json::from_str(plan.text()).unwrap();
    let count = |name| plan["namespaces"][0][name].as_u64().unwrap();
    assert_eq!(2 * count("partitions_at_risk"), count("partitions"), "one of two drives: {plan}");
    eventually("a backup is made", TIMEOUT, || node.cli(&["backup", &target]).code == 0);
}

#[test]
#[ignore = "needs root"]
fn full_drives_with_different_partitions_refuse_no_write_and_no_backup() {
    let dir = scratch();
    let points = ["1/a", "2/b"].map(|name| dir.path().join(name));
    let _volumes = mount(dir.path());
    let nodes = start(dir.path(), |it| it.with("disk-reserve", "32MiB"));
    for point in &points {
        let script = "fallocate -l $(($(df -k --output=avail . | tail -1) - 16384))KiB filler";
        assert!(
            Command::new("sh").args(["-c", script]).current_dir(point).status().unwrap().success()
        );
    }
    for node in &nodes {
        eventually("the cluster is only degraded", TIMEOUT, || {
            let status = node.cli(&["status"]);
            ["nodes 1, 2 have a full disk", "degraded"].iter().all(|it| status.text().contains(it))
        });
    }
    nodes.iter().for_each(|node| overwrite(node, "new"));

    for point in &points {
        let filled =
            Command::new("sh").args(["-c", "cat /dev/zero >rest"]).current_dir(point).output();
        assert!(!filled.unwrap().status.success(), "no space is left");
    }
    let target = path(dir.path(), "backups");
    let _ = nodes[2].cli(&["backup", &target]).expect_code(0);
    let other = Setup::new(dir.path().join("other")).start();
    assert!(restored(&other, &[&target]) == Some(export(&nodes[2], &[])));
}

#[test]
#[ignore = "needs root"]
fn empty_volumes_on_all_nodes_are_reported_and_the_drives_return() {
    let dir = scratch();
    let (root, _volumes) = (dir.path(), mount(dir.path()));
    let nodes = start(root, |it| it);
    fill(&nodes[0], 60);
    let all = export(&nodes[0], &[]);
    let setups = nodes.map(|it| it.terminate().0);
    let empty = ["1", "2", "3"].map(|node| Volume::mount(&root.join(node).join("empty")));
    let wrong = [0, 1, 2].map(|it| empty[it].mount_again(&root.join(format!("{}/a", it + 1))));
    let nodes = setups.map(|it| it.start());
    await_status(&nodes[0], "check the mounts", 3);
    assert_ne!(nodes[0].cli(&["status", "--check"]).code, 0);
    let setups = nodes.map(|it| it.terminate().0);
    drop(wrong);
    let nodes = setups.map(|it| it.start());
    let _ = nodes[0].cli(&["status", "--wait"]).expect_code(0);
    assert!(export(&nodes[0], &[]) == all);
}

#[test]
#[ignore = "slow"]
fn refused_copy_of_a_drive_does_not_disown_the_original() {
    let dir = scratch();
    let root = dir.path();
    let [node, _two, _three] = start(root, |it| it);
    node.signal(libc::SIGSTOP);
    copy_tree(root, "1/b", "1/copy");
    node.signal(libc::SIGCONT);
    fill(&node, 60);
    let (all, setup) = (export(&node, &[]), node.terminate().0);
    let with_copy =
        setup.clone().with("data-dir", &["1/a", "1/copy"].map(|it| path(root, it)).join(","));
    let stderr = with_copy.refusal().stderr;
    assert!(stderr.contains("has seen a later state"), "{stderr}");
    assert!(export(&setup.start(), &["--single-replica"]) == all);
}
