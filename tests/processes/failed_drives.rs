//! Drives that fail or are late while no operator acts, and shards behind links.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use annulus_net::client::{BlockingClient, ClientOptions};

use crate::drives::{export, fill, on_drives};
use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, annulus, create_namespace, eventually, scratch};
use crate::support::volume::Volume;

const TIMEOUT: Duration = Duration::from_secs(120);
const MISSING: &str = "started without one of its drives";

/// Three nodes with some keys. The first has the drives `a` and `b`, and keeps its ports.
fn cluster(root: &Path) -> (Setup, Server, [Server; 2]) {
    let small = [
        ("partition-bits", "6"),
        ("shards", "2"),
        ("segment-size", "4MiB"),
        ("memtable-size", "4MiB"),
        ("disk-reserve", "4MiB"),
    ];
    let mut setup = small.iter().fold(on_drives(root, &["a", "b"]), |all, it| all.with(it.0, it.1));
    for (option, port) in ["listen", "peer-listen", "admin-listen"].iter().zip(free_ports(1, 3)..) {
        setup = setup.with(option, &format!("127.0.0.1:{port}"));
    }
    let node = setup.start();
    let others = ["2", "3"]
        .map(|it| Setup::new(root.join(it)).with("join", &node.client.to_string()).start());
    await_health(&others[0]);
    fill(&node, 20);
    (setup, node, others)
}

/// Creates the drives `a` and `b` as links. A link without its target counts as a volume that is not mounted.
fn link_drives(root: &Path) {
    for name in ["a", "b"] {
        fs::create_dir(root.join(format!("{name}.on"))).unwrap();
        std::os::unix::fs::symlink(format!("{name}.on"), root.join(name)).unwrap();
    }
}

fn rename(root: &Path, from: &str, to: &str) {
    fs::rename(root.join(from), root.join(to)).unwrap();
}

fn await_health(node: &Server) {
    eventually("the cluster is healthy", TIMEOUT, || {
        node.cli(&["status", "--wait", "--check"]).code == 0
    });
}

fn await_status(node: &Server, text: &str) {
    eventually(text, TIMEOUT, || node.cli(&["status"]).text().contains(text));
}

fn assert_complete(node: &Server, other: &Server) {
    await_health(other);
    eventually("the node has all keys", TIMEOUT, || {
        export(node, &["--single-replica"]) == export(other, &[])
    });
}

#[test]
#[ignore = "needs root"]
fn shards_of_a_failed_drive_are_rebuilt_on_the_other_one() {
    let dir = scratch();
    let volumes = ["a", "b"].map(|it| Volume::mount(&dir.path().join(it)));
    let (setup, node, others) = cluster(dir.path());
    volumes[0].fail();
    await_status(&others[0], "rebuilds those shards on its other drives");
    eventually("/health succeeds", TIMEOUT, || node.http("GET /health HTTP/1.0\r\n\r\n").0 == 200);
    fill(&others[0], 30);

    let _ = node.cli(&["config", "set", "replace-after", "7s"]).expect_code(0);
    await_status(&others[0], "no longer uses its drive");
    assert_complete(&node, &others[0]);
    assert!(node.cli(&["config", "show"]).text().contains("7s"));
    drop(node);
    assert_complete(&setup.start(), &others[0]);
}

#[test]
#[ignore = "needs root"]
fn late_drive_is_taken_back_until_its_shards_are_rebuilt() {
    let dir = scratch();
    let (root, names) = (dir.path(), ["a", "b"]);
    let volumes = ["first", "second"].map(|it| Volume::mount(&root.join(it)));
    let mount = |drive: usize| volumes[drive].mount_again(&root.join(names[drive]));
    let (a, b) = (mount(0), mount(1));
    let (setup, node, others) = cluster(root);
    drop((node, a));

    let node = setup.start();
    await_status(&others[0], "cannot write to its drive");
    fill(&node, 30);
    assert_eq!(export(&node, &[]).len(), 30);
    assert_eq!(fs::read_dir(root.join("a")).unwrap().count(), 0);
    let a = mount(0);
    assert_complete(&node, &others[0]);
    assert!(!root.join("b/shard-000").exists());

    // The drives are late alternately. The one that has missed a start cannot start the node alone.
    drop((node, a));
    let node = setup.start();
    await_status(&others[0], "cannot write to its drive");
    drop((node, b));
    let _a = mount(0);
    assert!(setup.refusal().stderr.contains("is a copy"));
    let b = mount(1);
    assert_complete(&setup.start(), &others[0]);

    drop(b);
    assert_complete(&setup.clone().with("replace-after", "1s").start(), &others[0]);
    let _b = mount(1);
    let node = setup.start();
    await_status(&node, "no longer uses its drive");
    assert_complete(&node, &others[0]);
}

#[test]
#[ignore = "needs root"]
fn file_system_of_a_linked_shard_is_reported_like_a_drive() {
    let dir = scratch();
    let (root, setup) = (
        dir.path(),
        on_drives(dir.path(), &["a"]).with("segment-size", "4MiB").with("disk-reserve", "4MiB"),
    );
    let _volume = Volume::mount(&root.join("b"));
    setup.start().terminate();
    assert!(
        Command::new("mv").args(["a/shard-001", "b"]).current_dir(root).status().unwrap().success()
    );
    std::os::unix::fs::symlink("../b/shard-001", root.join("a/shard-001")).unwrap();
    let drives = setup.start().status()["nodes"][0]["drives"].clone();
    assert_eq!(
        [&drives[0]["shards"], &drives[1]["shards"]].map(ToString::to_string),
        ["[0,2]", "[1]"]
    );
    assert!(drives[1]["total_bytes"].as_u64().unwrap() <= 400 << 20, "{drives}");
}

#[test]
fn inspect_accounts_for_moved_and_linked_shards() {
    let dir = scratch();
    let root = dir.path();
    on_drives(root, &["a"]).start().terminate();
    let expect = |names: &[&str], code, text: &str| {
        let dirs: Vec<String> =
            names.iter().map(|it| root.join(it).display().to_string()).collect();
        let ran = annulus(["inspect", "--verify", &dirs.join(",")]).expect_code(code);
        assert!(ran.text().contains(text), "{}", ran.text());
    };
    fs::create_dir(root.join("b")).unwrap();
    fs::rename(root.join("a/shard-001"), root.join("b/shard-001")).unwrap();
    expect(&["a"], 0, "not checked: shard-001");
    expect(&["a", "b"], 0, "b/shard-001/log");
    expect(&["a", "c"], 1, "none of the directories contains shard-001");
    std::os::unix::fs::symlink("../b/shard-001", root.join("a/shard-001")).unwrap();
    expect(&["a"], 0, "a/shard-001/log");
    fs::remove_dir_all(root.join("b")).unwrap();
    expect(&["a"], 1, "a/shard-001");
}

#[test]
#[ignore = "needs root"]
fn accepting_a_loss_keeps_a_drive_that_has_returned() {
    let dir = scratch();
    let (root, volume) = (dir.path(), Volume::mount(&dir.path().join("second")));
    let b = volume.mount_again(&root.join("b"));
    let (setup, node, others) = cluster(root);
    drop((node, b));
    setup.start().terminate();
    let _b = volume.mount_again(&root.join("b"));
    assert_complete(&setup.accepting_loss().start(), &others[0]);
}

#[test]
#[ignore = "slow"]
fn commit_log_of_another_node_is_refused() {
    let dir = scratch();
    let root = dir.path();
    let (_, first, others) = cluster(root);
    let setups = others.map(|it| it.terminate().0);
    let swap = || {
        for (from, to) in [
            ("2/shard-000/log", "log"),
            ("3/shard-000/log", "2/shard-000/log"),
            ("log", "3/shard-000/log"),
        ] {
            rename(root, from, to);
        }
    };
    swap();
    for setup in &setups {
        let stderr = setup.clone().accepting_loss().refusal().stderr;
        assert!(stderr.contains("commit log belongs to another node"), "{stderr}");
    }
    let inspected = annulus([Path::new("inspect"), setups[0].data_dir()]).expect_code(1);
    assert!(inspected.text().contains("commit log belongs to another node"));
    swap();
    let others = setups.map(|it| it.start());
    assert_complete(&others[0], &first);
}

#[test]
#[ignore = "needs root"]
fn drive_that_was_given_up_blocks_no_start() {
    let dir = scratch();
    // The host's file system may be too full for a rebuild.
    let _volume = Volume::mount(&dir.path().join("a"));
    let root = dir.path();
    let (setup, node, others) = cluster(root);
    let _ = node.cli(&["config", "set", "replace-after", "1s"]).expect_code(0);
    rename(root, "b", "gone");
    await_status(&others[0], "no longer uses its drive");
    assert_complete(&node, &others[0]);
    drop(node);
    drop(setup.start());

    fs::remove_dir_all(root.join("b")).unwrap();
    rename(root, "gone", "b");
    setup.start().await_log("its shards are outdated");
    for file in ["shard-001/LIFE", "DRIVES", "shard-001/IDENTITY"] {
        fs::write(root.join("b").join(file), "damaged").unwrap();
        setup.start().await_log("its metadata is damaged");
    }
    fs::remove_file(root.join("b/shard-001/IDENTITY")).unwrap();
    let node = setup.start();
    node.await_log("has no valid identity");
    assert_complete(&node, &others[0]);
}

#[test]
#[ignore = "needs root"]
fn replaced_drive_stays_outdated_after_starts_with_it_alone() {
    let dir = scratch();
    let root = &dir.path().join("volume");
    let _volume = Volume::mount(root);
    link_drives(root);
    let (setup, node, others) = cluster(root);
    drop(node);
    rename(root, "b.on", "b.off");
    let node = setup.clone().with("replace-after", "1s").start();
    await_status(&node, "no longer uses its drive");
    fill(&node, 30);
    assert_complete(&node, &others[0]);
    drop(node);
    let others = others.map(Server::kill_nine);

    // No node can object, so the old drive's table overtakes the valid one.
    rename(root, "b.off", "b.on");
    rename(root, "a.on", "a.off");
    (0..2).for_each(|_| drop(setup.start()));
    rename(root, "a.off", "a.on");
    let node = setup.start();
    node.await_log("its shards are outdated");
    let others = others.map(|it| it.start());
    assert_complete(&node, &others[0]);
}

#[test]
#[ignore = "needs root"]
fn removed_node_with_a_failed_disk_exits_successfully() {
    let dir = scratch();
    let volume = Volume::mount(&dir.path().join("4"));
    let (_, first, _others) = cluster(dir.path());
    let setup =
        Setup::new(dir.path().join("4")).with("segment-size", "4MiB").with("disk-reserve", "4MiB");
    let mut broken = setup.with("join", &first.client.to_string()).start();
    await_health(&first);
    volume.fail();
    broken.await_log("the disk has failed");
    let _ = first.cli(&["config", "set", "replace-after", "1s"]).expect_code(0);
    assert!(broken.wait(TIMEOUT).is_some_and(|it| it.success()), "{}", broken.stderr());
    broken.await_log("was removed from its cluster");
    await_health(&first);
    assert_eq!(export(&first, &[]).len(), 20);
}

/// Overwrites the keys of `fill` that can be read, and returns their number. No other key may look absent or take a write.
fn overwrite_readable(node: &Server, count: usize) -> usize {
    let mut options = ClientOptions::new([node.client.to_string()]);
    options.timeout = Duration::from_millis(200);
    let mut client = None;
    eventually("the client connects", TIMEOUT, || {
        client =
            BlockingClient::connect(options.clone()).and_then(|it| it.namespace("default")).ok();
        client.is_some()
    });
    let (impatient, keys, mut readable) = (client.unwrap(), node.namespace(), 0);
    for key in (0..count).map(|it| it.to_string().into_bytes()) {
        eventually("the node replies", TIMEOUT, || match impatient.get(&key) {
            Ok(value) => {
                assert!(value.is_some());
                keys.put(&key, b"new").unwrap();
                readable += 1;
                true
            }
            Err(error) => {
                error.to_string().contains(MISSING) && impatient.put(&key, b"lost").is_err()
            }
        });
    }
    readable
}

#[test]
#[ignore = "slow"]
fn single_node_serves_its_working_drives_and_never_gives_up_the_others() {
    const KEYS: usize = 32;
    let dir = scratch();
    let (root, port) = (dir.path(), free_ports(1, 1));
    link_drives(root);
    let on = |names: &[&str]| {
        on_drives(root, names).with("shards", "2").with("listen", &format!("127.0.0.1:{port}"))
    };
    let setup = on(&["a", "b"]).with("replace-after", "1s");
    fill(&setup.start(), KEYS);
    crate::support::schedule::release_slot();

    rename(root, "b.on", "b.off");
    let node = setup.start();
    let on_a = overwrite_readable(&node, KEYS);
    assert!((1..KEYS).contains(&on_a));
    await_status(&node, "(its volume is not mounted): no other node has its keys");
    let backup = format!("backup {}", root.join("backups").display());
    for command in ["export --single-replica", "ns create other", &backup] {
        let line = format!("{command} --timeout 1s --addr {}", node.client);
        eventually(command, TIMEOUT, || annulus(line.split(' ')).stderr.contains(MISSING));
    }
    assert_ne!(node.cli(&["snapshot", "create", "s"]).code, 0);
    drop(node);
    assert!(on(&["a"]).refusal().stderr.contains("cannot find shard-001"));

    // The other drive is missing at the next start, and returns while the node runs.
    rename(root, "b.off", "b.on");
    rename(root, "a.on", "a.off");
    let node = setup.start();
    assert_eq!(overwrite_readable(&node, KEYS), KEYS - on_a);
    rename(root, "a.off", "a.on");
    await_health(&node);
    assert_eq!(export(&node, &[]).iter().filter(|it| it.contains("\"new\"")).count(), KEYS);
    create_namespace(|| node.cli(&["ns", "create", "other"]));
    drop(node);

    fs::write(root.join("b/DRIVES"), "damaged").unwrap();
    drop(setup.start());
    drop(setup.clone().accepting_loss().start());
    let node = setup.start();
    await_health(&node);
    assert_eq!(export(&node, &[]).len(), on_a);
    fill(&node, KEYS);
}

#[test]
fn snapshot_does_not_recreate_a_vanished_drive() {
    let dir = scratch();
    let node = on_drives(dir.path(), &["a", "b"]).start();
    rename(dir.path(), "b", "gone");
    assert_ne!(node.cli(&["snapshot", "create", "s"]).code, 0);
    assert!(!dir.path().join("b").exists());
}

#[test]
fn linked_tables_of_another_shard_are_refused() {
    let dir = scratch();
    let (root, setup) = (dir.path(), on_drives(dir.path(), &["a"]));
    let node = setup.start();
    fill(&node, 20);
    node.terminate();
    for name in ["0", "1"] {
        let table = format!("a/shard-00{name}/table");
        rename(root, &table, name);
        std::os::unix::fs::symlink(root.join(name), root.join(table)).unwrap();
    }
    setup.start().terminate();
    let swap = || [("0", "x"), ("1", "0"), ("x", "1")].map(|(from, to)| rename(root, from, to));
    swap();
    assert!(setup.refusal().stderr.contains("table directory belongs to another"));
    swap();
    let _ = annulus([Path::new("inspect"), &root.join("a")]).expect_code(0);
    assert_eq!(export(&setup.start(), &[]).len(), 20);
}

#[test]
#[ignore = "slow"]
fn backup_before_a_loss_neither_expires_nor_is_passed_over() {
    let dir = scratch();
    let (setup, target) = (on_drives(dir.path(), &["a", "b"]), dir.path().join("backups"));
    let (node, target) = (setup.start(), target.to_str().unwrap());
    fill(&node, 30);
    let whole = node.cli(&["backup", target]).expect_code(0).json();
    let whole = whole["name"].as_str().unwrap();
    create_namespace(|| node.cli(&["ns", "create", "later"]));
    node.terminate();
    fs::remove_dir_all(dir.path().join("b")).unwrap();

    let setup = setup.accepting_loss();
    let node = setup.start();
    await_health(&node);
    assert!(
        node.cli(&["backup", target])
            .expect_code(0)
            .stderr
            .contains("`default`, `later` may be lost")
    );
    eventually("retention keeps the expired backup", TIMEOUT, || {
        node.cli(&["backup", target, "--keep", "1s"]).stderr.contains("the later archive are kept")
    });
    let restore = |more: &[&str]| node.cli(&[&["restore", target], more].concat());
    assert!(
        restore(&["--ns", "default=old"])
            .expect_code(2)
            .stderr
            .contains(&format!("`--backup {whole}`"))
    );
    assert_eq!(
        restore(&["--ns", "default=old", "--backup", whole]).expect_code(0).json()["keys"],
        30
    );

    // The node keeps its target when it loses its last original drive.
    node.terminate();
    fs::remove_dir_all(dir.path().join("a")).unwrap();
    let node = setup.start();
    await_health(&node);
    let newest = node.cli(&["backup", target]).expect_code(0).json();
    let newest = newest["name"].as_str().unwrap();
    let restore = |more: &[&str]| node.cli(&[&["restore", target], more].concat());
    let warnings = restore(&["--ns", "default=rest", "--backup", newest]).expect_code(0).stderr;
    assert_eq!(warnings.matches("may be lost").count(), 2, "{warnings}");

    let listed = annulus(["backup", "list", target, "--json"]).expect_code(0).json();
    for backup in listed["backups"].as_array().unwrap().iter().rev().skip(1) {
        assert!(restore(&["--ns", "default=new"]).expect_code(2).stderr.contains("may be lost"));
        let name = backup["name"].as_str().unwrap();
        let _ = annulus(["backup", "delete", target, "--backup", name]).expect_code(0);
    }
    let _ = restore(&["--ns", "default=new"]).expect_code(0);
    assert!(!node.cli(&["backup", target]).expect_code(0).stderr.contains("lost"));
}
