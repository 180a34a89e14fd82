//! Backups and the archive while one node loses the target, and after shards were moved or linked.

use std::fs;
use std::os::unix::fs::symlink;

use super::*;
use crate::support::server::create_namespace;
use crate::support::volume::Volume;

fn assert_restored_or_refused(dir: &Path, target: &Path, key: &str) {
    let other = setup(dir, "other").start();
    match restore(&other, target, "latest", "all").code {
        0 => _ = other.cli(&["get", key, "--ns", "all"]).expect_code(0),
        code => assert_eq!(code, 1),
    }
}

/// Waits until the archive has stored a step that began after this call.
fn await_archive(node: &Server) {
    let step = || node.status()["nodes"][0]["archived"][1].as_u64();
    eventually("a step is stored", LONG, || step().is_some());
    let first = step().unwrap();
    eventually("the archive continues", LONG, || step() > Some(first + 1));
}

/// Node 1 reaches the target through a link, which then leads to what `damage` creates.
fn hand_over(damage: fn(&Path), error: &str) {
    let dir = scratch();
    let [target, link, broken, next] =
        ["target", "link", "broken", "next"].map(|it| dir.path().join(it));
    let mount = |to: &Path| symlink(to, &next).and_then(|()| fs::rename(&next, &link)).unwrap();
    fs::create_dir(&target).unwrap();
    mount(&target);
    let setup = |name, target| {
        archiving(setup(dir.path(), name), target).with("shards", "1").with("backup-every", "15s")
    };
    let first = setup("1", &link).start();
    let second = setup("2", &target).with("join", &first.client.to_string()).start();
    schedule::release_slot();
    let check = || second.cli(&["status", "--check", "backups"]);
    eventually("both nodes see a backup", LONG, || {
        second.is_settled(2)
            && check().code == 0
            && second.status()["nodes"][1]["backup"]["newest_us"].is_u64()
    });
    let series = || second.status()["nodes"][0]["archived"][0].clone();
    let before = series();
    damage(&broken);
    mount(&broken);
    eventually("the check fails", LONG, || check().stderr.contains(error));
    let backups = documents(&target, "backups").len();
    await_archive(&second);
    eventually("node 2 makes a backup", LONG, || documents(&target, "backups").len() > backups);
    assert_eq!(series(), before);
    assert!(check().expect_code(1).stderr.contains("backups fail on node 1"));
}

#[test]
#[ignore = "slow"]
fn node_that_loses_the_target_hands_over() {
    hand_over(|path| fs::create_dir(path).unwrap(), "disappeared");
}

#[test]
#[ignore = "slow"]
fn node_whose_target_hangs_hands_over() {
    let damage = |path: &Path| {
        fs::create_dir(path).unwrap();
        // Opening a pipe without a writer blocks like a dead network mount.
        let _ =
            run_with_input(Path::new("mkfifo"), [path.join("ANNULUS-CLUSTER")], b"").expect_code(0);
    };
    hand_over(damage, "does not respond");
}

#[test]
fn moved_shard_keeps_its_journal() {
    let dir = scratch();
    let [target, away, a, b, c] = ["target", "away", "a", "b", "c"].map(|it| dir.path().join(it));
    let mut node = archiving(setup(dir.path(), "a"), &target).start();
    node.await_log("a backup was made");
    let mut keys = Vec::new();
    for (from, to) in [(&a, &b), (&b, &c)] {
        for _ in 0..10 {
            keys.push(format!("k{:02}", keys.len()));
            node.namespace().put(keys.last().unwrap().as_bytes(), b"v").unwrap();
        }
        // Only the node's drives have the last writes.
        fs::rename(&target, &away).unwrap();
        let stopped = node.terminate().0;
        // A step that was under way may have created it again.
        let _ = fs::remove_dir_all(&target);
        fs::rename(&away, &target).unwrap();
        fs::create_dir(to).unwrap();
        fs::rename(from.join("shard-001"), to.join("shard-001")).unwrap();
        // The first stop resembles that of an earlier release. After the second, the old drive is removed.
        fs::remove_dir_all(if *from == a { to.join("shard-001/suspended") } else { b.clone() })
            .unwrap();
        node = stopped.with("data-dir", &format!("{},{}", text(&a), text(to))).start();
        eventually("a step is stored", LONG, || node.status()["nodes"][0]["archived"].is_array());
    }
    assert_eq!(restored(&node, &target, "latest", "copy"), keys);
    assert_eq!(documents(&target, "backups").len(), 1, "a gap would cause another backup");
    assert!(!c.join("shard-001/suspended").exists());
    let refusal = node.cli(&["backup", text(&c.join("inside"))]).expect_code(2).stderr;
    assert!(refusal.contains("inside the data directory"), "{refusal}");
}

#[test]
#[ignore = "needs root"]
fn directories_that_are_linked_to_another_file_system_have_backups_and_snapshots() {
    let dir = scratch();
    let [target, other, data] = ["target", "other", "a"].map(|it| dir.path().join(it));
    let _volume = Volume::mount(&other);
    let stopped = setup(dir.path(), "a").start().terminate().0;
    for (path, name) in [("shard-000/table", "table"), ("shard-001", "shard")] {
        let (from, to) = (data.join(path), other.join(name));
        let _ = run_with_input(Path::new("mv"), [&from, &to], b"").expect_code(0);
        symlink(to, from).unwrap();
    }
    let (node, keys) = (stopped.start(), Vec::from_iter((10..30).map(|it| format!("k{it}"))));
    keys.iter().for_each(|key| _ = node.namespace().put(key.as_bytes(), b"v").unwrap());
    let _ = node.cli(&["backup", text(&target)]).expect_code(0);
    assert_eq!(restored(&node, &target, "latest", "copy"), keys);

    for name in ["kept", "orphan"] {
        let _ = node.cli(&["snapshot", "create", name]).expect_code(0);
    }
    fs::remove_dir_all(data.join("snapshots/orphan")).unwrap();
    let node = node.kill_nine().start();
    let export = |node: &Server| crate::drives::export(node, &[]);
    assert_eq!(export(&setup(&data, "snapshots/kept").start()), export(&node));
    let warning = node.cli(&["snapshot", "list"]).expect_code(0).stderr;
    assert!(warning.contains("`orphan` is incomplete") && !warning.contains("kept"), "{warning}");
    for name in ["kept", "orphan"] {
        let _ = node.cli(&["snapshot", "delete", name]).expect_code(0);
    }
    for tables in ["table", "shard/table"] {
        for entry in fs::read_dir(other.join(tables)).unwrap().map(Result::unwrap) {
            let is_marker = entry.file_name().to_string_lossy().starts_with("OWNER-");
            assert!(is_marker || !entry.path().is_dir(), "{entry:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn backup_reports_why_it_retries() {
    let dir = scratch();
    let (node, target) = (setup(dir.path(), "a").start(), dir.path().join("target"));
    fs::write(dir.path().join("a/snapshots"), "").unwrap();
    schedule::release_slot();
    let printed = node.cli(&["backup", text(&target)]).expect_code(4).stderr;
    assert!(printed.contains("after attempt 1 of 10: node 1"), "{printed}");
}

#[test]
#[ignore = "slow"]
fn running_backup_of_another_node_is_no_failure() {
    let dir = scratch();
    let [target, next] = ["target", "next"].map(|it| dir.path().join(it));
    let node = setup(dir.path(), "a").start();
    let _ = node.cli(&["backup", text(&target)]).expect_code(0);
    let mut beats = 0..;
    let mut renew_lock = || {
        let lock = serde_json::json!({ "host": "other", "number": 1, "beat": beats.next() });
        fs::write(&next, lock.to_string())
            .and_then(|()| fs::rename(&next, target.join("LOCK")))
            .unwrap();
    };
    renew_lock();
    let node = node.terminate().0.with("backup", text(&target)).with("backup-every", "10s").start();
    schedule::release_slot();
    eventually("the node meets the lock", LONG, || {
        renew_lock();
        node.stderr().contains("is in progress")
    });
    fs::remove_file(target.join("LOCK")).unwrap();
    node.await_log("a backup was made");
    assert!(!node.stderr().contains("backup failed"), "{}", node.stderr());
}

#[test]
#[ignore = "slow"]
fn last_writes_of_a_stopped_node_stay_restorable_after_it_loses_a_drive() {
    let dir = scratch();
    let target = dir.path().join("target");
    let setup = crate::drives::on_drives(dir.path(), &["a", "b"])
        .with("backup", text(&target))
        .with("backup-archive", "true");
    let node = setup.start();
    node.await_log("a backup was made");
    crate::drives::fill(&node, 30);
    for command in [&["ns", "create", "old"][..], &["ns", "drop", "old", "--yes"]] {
        let _ = node.cli(command).expect_code(0);
    }
    node.terminate();
    fs::remove_dir_all(dir.path().join("b")).unwrap();

    let node = setup.accepting_loss().start();
    node.await_log("a backup was made");
    let restore = ["restore", text(&target), "--ns", "default=copy"];
    let refusal = node.cli(&restore).expect_code(2).stderr;
    let advice = refusal.split('`').find(|it| it.starts_with("--backup")).unwrap();
    let restored = node.cli(&Vec::from_iter(restore.into_iter().chain(advice.split(' '))));
    assert_eq!(restored.expect_code(0).json()["keys"], 30, "{refusal}");
}

#[test]
#[ignore = "slow"]
fn writes_of_a_node_that_restarts_and_crashes_are_not_omitted_silently() {
    let dir = scratch();
    let target = dir.path().join("target");
    let nodes = three_nodes(dir.path(), &target, None);
    eventually("the nodes are ready", LONG, || nodes.iter().all(is_ready));
    create_namespace(|| nodes[0].cli(&["ns", "create", "one", "--mode", "lww", "--w", "one"]));
    await_archive(&nodes[0]);
    put(&nodes[0], "quorum");
    let stopped = Vec::from_iter(nodes.into_iter().map(|node| node.terminate().0));
    let other = setup(dir.path(), "other").start();
    let restore_one = |at: &str, name: &str| {
        other.cli(&["restore", text(&target), "--at", at, "--ns", &format!("one={name}")])
    };
    let _ = restore_one("latest", "stopped").expect_code(0);

    // These nodes only record journals, as they do for a separate archiving process.
    let stops = documents(&target, "stops").len();
    let [second, third] =
        [1, 2].map(|it| stopped[it].clone().with("backup-archive", "false").start());
    eventually("the starts are recorded", LONG, || documents(&target, "stops").len() == stops + 2);
    let write = ["put", "k", "v", "--ns", "one"];
    eventually("the key is written", LONG, || third.cli(&write).code == 0);
    let _ = third.kill_nine();
    second.terminate();
    let refusal = restore_one("latest", "crashed").expect_code(1).stderr;
    assert!(refusal.contains("stopped nodes"), "{refusal}");
    assert_eq!(restored(&other, &target, "latest", "all"), ["quorum"]);
}

#[test]
fn writes_that_went_to_another_target_are_not_omitted_silently() {
    let dir = scratch();
    let [target, away, wrong] = ["target", "away", "wrong"].map(|name| dir.path().join(name));
    let node = archiving(setup(dir.path(), "a"), &target).start();
    node.await_log("a backup was made");
    let stopped = node.terminate().0;
    // The volume is mounted only after the node has begun a new target in its place.
    fs::rename(&target, &away).unwrap();
    let node = stopped.start();
    node.await_log("a backup was made");
    put(&node, "k");
    node.signal(libc::SIGSTOP);
    fs::rename(&target, &wrong).unwrap();
    fs::rename(&away, &target).unwrap();
    node.signal(libc::SIGCONT);
    node.terminate();
    // On a slow host, the node may have made another backup.
    assert_restored_or_refused(dir.path(), &target, "k");
}

#[test]
#[ignore = "slow"]
fn stop_while_the_shards_open_leaves_no_gap() {
    for drives in [&["a"][..], &["a", "b"]] {
        let dir = scratch();
        let target = dir.path().join("target");
        let setup = archiving(crate::drives::on_drives(dir.path(), drives), &target);
        let node = setup.start();
        node.await_log("a backup was made");
        crate::drives::fill(&node, 200);
        node.terminate();
        let boot_epoch = || fs::read(dir.path().join("a/LIFE")).unwrap();
        for delay_ms in [0, 1, 2, 4, 8, 16, 32, 64, 128] {
            let (last, mut node) = (boot_epoch(), setup.spawn());
            while boot_epoch() == last {
                assert_eq!(node.wait(Duration::ZERO), None, "{}", node.stderr());
            }
            std::thread::sleep(Duration::from_millis(delay_ms));
            node.signal(libc::SIGTERM);
            assert_eq!(node.wait(LONG).and_then(|it| it.code()), Some(0), "{}", node.stderr());
        }
        let node = setup.start();
        node.await_ready();
        put(&node, "last");
        node.terminate();
        assert_eq!(documents(&target, "backups").len(), 1, "a gap causes another backup");
        let other = super::setup(dir.path(), "other").start();
        assert_eq!(restored(&other, &target, "latest", "all").len(), 201);
    }
}

#[test]
#[ignore = "slow"]
fn rebuilt_cluster_stores_no_stop_in_a_target_that_it_has_been_refused() {
    let dir = scratch();
    let [target, away, wrong] = ["target", "away", "wrong"].map(|name| dir.path().join(name));
    let peer = format!("127.0.0.1:{}", free_ports(1, 1));
    let start = |name| {
        let setup = setup(dir.path(), name).with("peer-listen", &peer).with("join", &peer);
        let node = archiving(setup, &target).start();
        node.await_log("a backup was made");
        node
    };
    let lost = start("lost");
    put(&lost, "k");
    lost.terminate();
    fs::rename(&target, &away).unwrap();
    let rebuilt = start("rebuilt");
    fs::rename(&target, &wrong).and_then(|()| fs::rename(&away, &target)).unwrap();
    eventually("the target is refused", LONG, || rebuilt.stderr().contains("with the same ID"));
    rebuilt.terminate();
    assert_eq!(documents(&target, "stops").len(), 1, "only the lost node has stored one");
    // The archive of a new list of members may not have begun before that stop.
    assert_restored_or_refused(dir.path(), &target, "k");
}

#[test]
#[ignore = "slow"]
fn writes_before_a_crash_are_not_omitted_silently_after_a_short_run() {
    let dir = scratch();
    let target = dir.path().join("target");
    let nodes = three_nodes(dir.path(), &target, None);
    eventually("the nodes are ready", LONG, || nodes.iter().all(is_ready));
    await_step(&nodes[0]);
    put(&nodes[0], "k");
    nodes.iter().for_each(|node| node.signal(libc::SIGSTOP));
    let crashed = Vec::from_iter(nodes.into_iter().map(Server::kill_nine));
    for setup in crashed {
        let mut node = setup.spawn();
        // No node reaches a majority.
        node.await_log("serving");
        node.signal(libc::SIGTERM);
        assert_eq!(node.wait(LONG).and_then(|it| it.code()), Some(0));
    }
    // On a slow host, another step may have been stored before the crash.
    assert_restored_or_refused(dir.path(), &target, "k");
}

#[test]
#[ignore = "slow"]
fn clusters_with_the_same_id_keep_their_archives_apart() {
    let dir = scratch();
    let (target, peer) = (dir.path().join("target"), format!("127.0.0.1:{}", free_ports(1, 1)));
    let start = |name| {
        let setup = setup(dir.path(), name).with("peer-listen", &peer).with("join", &peer);
        let node = archiving(setup, &target).start();
        let _ = node.cli(&["finalize"]).expect_code(0);
        node
    };
    let await_continued_backup = |count| {
        let mut name = String::new();
        eventually("the archive continues a new backup", LONG, || {
            let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
            let backups = list["backups"].as_array().unwrap();
            name = backups.last().unwrap()["name"].as_str().unwrap().to_owned();
            backups.len() > count && backups.last().unwrap()["archive_until_unix_ms"].is_u64()
        });
        name
    };
    let former = start("former");
    wait_for_backup(&target);
    let former_backup = await_continued_backup(0);
    put(&former, "former");
    let former = former.terminate().0;

    let (owner, count) = (start("owner"), documents(&target, "backups").len());
    let _ = owner.cli(&["backup", "transfer", text(&target)]).expect_code(0);
    let owner_backup = await_continued_backup(count);
    put(&owner, "owner");
    owner.terminate();
    let returned = former.start();
    put(&returned, "too late");
    returned.terminate();

    let other = setup(dir.path(), "other").start();
    for (backup, key) in [(former_backup, "former"), (owner_backup, "owner")] {
        let ns = format!("default={key}");
        let line = ["restore", text(&target), "--backup", &backup, "--at", "latest", "--ns", &ns];
        let _ = other.cli(&line).expect_code(0);
        assert_eq!(other.cli(&["scan", "--ns", key]).expect_code(0).text().trim(), key);
    }
}

#[test]
#[ignore = "slow"]
fn first_backup_after_a_transfer_is_continued() {
    let dir = scratch();
    let target = dir.path().join("target");
    let _ = setup(dir.path(), "former").start().cli(&["backup", text(&target)]).expect_code(0);
    let owner = archiving(setup(dir.path(), "owner"), &target).start();
    eventually("the target is refused", LONG, || {
        owner.status().to_string().contains("backup transfer")
    });
    let _ = owner.cli(&["backup", "transfer", text(&target)]).expect_code(0);
    eventually("a backup is made", LONG, || documents(&target, "backups").len() > 1);
    put(&owner, "last");
    owner.terminate();

    let list = annulus(["backup", "list", text(&target), "--json"]).expect_code(0).json();
    let name = list["backups"][1]["name"].as_str().unwrap();
    let other = setup(dir.path(), "other").start();
    let line = ["restore", text(&target), "--backup", name, "--at", "latest"];
    let _ = other.cli(&line).expect_code(0);
    let _ = other.cli(&["get", "last"]).expect_code(0);
}
