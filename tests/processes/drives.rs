//! Nodes with several data directories: a drive that fails under load, mistakes in the list, snapshots and backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use annulus_engine::model::rng::Rng;
use annulus_net::wire::Class;

use crate::redis::Client;
use crate::support::nodes::free_ports;
use crate::support::server::{
    Server, Setup, StopOnDrop, create_namespace, eventually, make_default_sloppy, scratch,
};
use crate::support::volume::Volume;

const TIMEOUT: Duration = Duration::from_secs(120);
const KEYS: usize = 600;

pub(crate) fn on_drives(root: &Path, names: &[&str]) -> Setup {
    let dirs: Vec<String> = names.iter().map(|it| root.join(it).display().to_string()).collect();
    let setup = Setup::new(root.join("node")).with("shards", "3").with("partition-bits", "9");
    setup.with("data-dir", &dirs.join(","))
}

/// 16 KiB that do not compress.
fn value(number: usize) -> Vec<u8> {
    let mut rng = Rng::new(number as u64);
    (0..2048).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

pub(crate) fn fill(node: &Server, count: usize) {
    let keys = node.namespace();
    (0..count).for_each(|it| _ = keys.put(it.to_string().as_bytes(), &value(it)).unwrap());
}

pub(crate) fn export(node: &Server, options: &[&str]) -> Vec<String> {
    let ran = node.cli(&[&["export"], options].concat()).expect_code(0);
    let mut lines: Vec<String> = ran.text().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

fn metric(node: &Server, prefix: &str) -> usize {
    let page = node.http("GET /metrics HTTP/1.0\r\n\r\n").1;
    let samples = page.lines().filter(|line| line.starts_with(prefix));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

#[track_caller]
fn assert_refused(setup: &Setup, text: &str) {
    let stderr = setup.refusal().stderr;
    assert!(stderr.contains(text), "{stderr}");
}

/// Runs `fault` while one client per namespace writes and reads. Only a write in flight may fail.
fn under_load(node: &Server, fault: impl FnOnce()) {
    let (stop, counts) = (&AtomicBool::new(false), [0, 0].map(AtomicUsize::new));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for (name, count) in ["default", "exact"].into_iter().zip(&counts) {
            let (keys, old) = (node.client().namespace(name).unwrap(), node.namespace());
            scope.spawn(move || {
                let (_stop, mut uncertain) = (StopOnDrop(stop), 0);
                while !stop.load(Relaxed) {
                    let number = count.fetch_add(1, Relaxed);
                    let (key, new) =
                        (format!("k{}", number % 200).into_bytes(), number.to_le_bytes());
                    match keys.put(&key, &new) {
                        Ok(_) => assert_eq!(keys.get(&key).unwrap().unwrap(), new),
                        Err(error) if error.class() == Class::MayBeApplied => uncertain += 1,
                        Err(error) => panic!("{name}: {error}"),
                    }
                    let found = old.get((number % KEYS).to_string().as_bytes()).unwrap();
                    assert!(found == Some(value(number % KEYS)));
                }
                assert!(uncertain <= 1, "{name}: {uncertain} writes have failed");
            });
        }
        let proceed = || {
            let goals = counts.each_ref().map(|it| it.load(Relaxed) + 100);
            eventually("the clients proceed", TIMEOUT, || {
                stop.load(Relaxed)
                    || counts.iter().zip(goals).all(|(it, goal)| it.load(Relaxed) >= goal)
            });
        };
        proceed();
        fault();
        proceed();
    });
}

#[test]
#[ignore = "needs root"]
fn failed_drive_fails_no_request_and_only_its_shards_are_rebuilt() {
    let dir = scratch();
    let (root, names) = (dir.path(), ["a", "b", "c"]);
    let mut volumes = names.map(|name| Some(Volume::mount(&root.join(name))));
    let port = free_ports(1, 2);
    let setup = on_drives(root, &names)
        .with("listen", &format!("127.0.0.1:{port}"))
        .with("peer-listen", &format!("127.0.0.1:{}", port + 1));
    let mut node = setup.start();
    let join = |name| Setup::new(root.join(name)).with("join", &node.client.to_string()).start();
    let others = ["2", "3"].map(join);
    let await_health = |node: &Server| {
        let _ = node.cli(&["status", "--wait"]).expect_code(0);
        others.iter().chain([node]).for_each(Server::await_ready);
        eventually("the cluster is healthy", TIMEOUT, || {
            node.status()["health"]["state"] == "healthy"
        });
    };
    await_health(&node);
    make_default_sloppy(|arguments| node.cli(arguments));
    create_namespace(|| node.cli(&["ns", "create", "exact", "--mode", "linearizable"]));
    fill(&node, KEYS);

    // The first drive also has the node's votes.
    for lost in [1, 0] {
        let point = root.join(names[lost]);
        under_load(&node, || {
            volumes[lost].as_ref().unwrap().fail();
            eventually("the status names the drive", TIMEOUT, || {
                others[0].cli(&["status"]).text().contains(&format!("drive {}", point.display()))
            });
        });
        assert_eq!(metric(&node, "annulus_drive_failed{"), 1);
        let blocker = |node: &Server| node.status()["nodes"][1]["stop_blocker"].clone();
        eventually("every shard counts only the partitions of that drive", TIMEOUT, || {
            let expected = blocker(&others[0]);
            expected.is_string() && (0..12).all(|_| blocker(&node) == expected)
        });
        node.await_ready();
        let namespace = format!("after-{lost}");
        create_namespace(|| others[0].cli(&["ns", "create", &namespace]));
        eventually("the node has the new schema", TIMEOUT, || {
            node.cli(&["put", "k", "v", "--ns", &namespace]).code == 0
        });
        assert!(export(&node, &[]).len() > KEYS);
        let _ = node.cli(&["backup", root.join("backups").to_str().unwrap()]).expect_code(0);

        node.kill_nine();
        // The shards that stand in for the drive's do not keep a new drive from being used.
        drop(setup.start());
        volumes[lost] = None;
        volumes[lost] = Some(Volume::mount(&point));
        node = setup.start();
        await_health(&node);
        let received = metric(&node, "annulus_peer_received_bytes_total");
        assert!((KEYS * 4096..KEYS * 12288).contains(&received), "{received} bytes");
        for namespace in ["default", "exact"] {
            eventually("the node has all keys", TIMEOUT, || {
                export(&node, &["--single-replica", "--ns", namespace])
                    == export(&others[0], &["--ns", namespace])
            });
        }
    }
    // The rebuilt node can stand in for a missing one.
    let [_second, third] = others;
    third.kill_nine();
    let _ = node.cli(&["backup", root.join("backups").to_str().unwrap()]).expect_code(0);
}

/// Breaks a drive while a Redis client of each node increments and reads counters. Such clients do not retry.
fn check_redis_clients(fault: fn(&Volume), mode: &str) {
    let dir = scratch();
    // Declared first, so that the drive thaws before the nodes are ended.
    let nodes;
    let volume = Volume::mount(&dir.path().join("a"));
    let port = free_ports(3, 1);
    let addresses = [0, 1, 2].map(|node| format!("127.0.0.1:{}", port + node));
    let start = |setup: Setup, node: usize| {
        setup.with("redis-listen", &addresses[node]).with("request-timeout", "1m").start()
    };
    let first = start(on_drives(dir.path(), &["a", "b"]), 0);
    let [second, third] = [1, 2].map(|node: usize| {
        let setup = Setup::new(dir.path().join(node.to_string()));
        start(setup.with("join", &first.client.to_string()), node)
    });
    nodes = [first, second, third];
    let _ = nodes[0].cli(&["status", "--wait"]).expect_code(0);
    create_namespace(|| nodes[0].cli(&["ns", "create", "redis-0", "--mode", mode]));
    nodes.iter().for_each(Server::await_ready);
    let mut clients = addresses.map(|address| Client::new(address.parse().unwrap()));
    let mut count = 0u32;
    let mut run_round = || {
        count += 1;
        let bulk = &format!("${}|{count}", count.ilog10() + 1);
        std::thread::scope(|scope| {
            for (node, client) in clients.iter_mut().enumerate() {
                scope.spawn(move || {
                    for key in (0..60).map(|key| format!("{node}-{key}")) {
                        if mode == "lww" {
                            // This mode refuses INCR. DEL also writes with a condition on the stored value.
                            let deleted = format!(":{}", u8::from(count > 1));
                            client.expect_replies(&format!("DEL {key}"), &deleted);
                            client.expect_replies(&format!("SET {key} {count}"), "+OK");
                        } else {
                            client.expect_replies(&format!("INCR {key}"), &format!(":{count}"));
                        }
                        client.expect_replies(&format!("GET {key}"), bulk);
                        client.expect_replies(&format!("SET other-{key} 1"), "+OK");
                        client.expect_replies(&format!("DEL other-{key}"), ":1");
                    }
                });
            }
        });
    };
    run_round();
    // Reading the counters now needs the drive.
    let _ = nodes[0].cli(&["compact"]).expect_code(0);
    fault(&volume);
    eventually("the status names the drive", TIMEOUT, || {
        run_round();
        nodes[1].cli(&["status"]).text().contains("cannot write to its drive")
    });
    run_round();
}

#[test]
#[ignore = "needs root"]
fn frozen_drive_fails_no_redis_command() {
    check_redis_clients(Volume::freeze, "linearizable");
}

#[test]
#[ignore = "needs root"]
fn frozen_drive_fails_no_conditional_lww_write() {
    check_redis_clients(Volume::freeze, "lww");
}

#[test]
#[ignore = "needs root"]
fn failed_drive_fails_no_redis_command() {
    check_redis_clients(Volume::fail, "linearizable");
}

#[test]
#[ignore = "needs root"]
fn drive_that_is_mounted_twice_is_not_taken_for_a_copy() {
    let dir = scratch();
    let (root, setup) = (dir.path(), || on_drives(dir.path(), &["a/data", "b/data"]));
    let volume = Volume::mount(&root.join("a"));
    // Before and after the first start.
    for _ in 0..2 {
        let twin = volume.mount_again(&root.join("b"));
        assert_refused(&setup(), "mounted twice");
        drop(twin);
        setup().start().terminate();
    }
}

#[test]
fn wrong_list_of_drives_is_refused_and_loses_nothing() {
    let dir = scratch();
    let (root, setup) = (dir.path(), |names: &[&str]| on_drives(dir.path(), names));
    let rename = |from, to| fs::rename(root.join(from), root.join(to)).unwrap();
    let node = setup(&["a"]).start();
    fill(&node, 60);
    let all = export(&node, &[]);
    node.terminate();
    assert!(!root.join("a/DRIVES").exists());

    // A single directory is spread by moving its shards.
    fs::create_dir(root.join("b")).unwrap();
    rename("a/shard-000", "b/shard-000");
    assert_refused(&setup(&["a"]), "cannot find shard-000");
    assert_eq!(setup(&["a", "b"]).doctor()["can_serve"], true);
    assert!(export(&setup(&["a", "b"]).start(), &[]) == all);
    assert_refused(&setup(&["b"]), "cannot find shard-001, shard-002 of");
    assert_refused(&setup(&["a", "typo"]), "has no other replica");
    assert_eq!(setup(&["a", "typo"]).doctor()["can_serve"], false);
    assert_refused(&setup(&["a", "b", "a/."]), "overlap");
    drop(setup(&["x", "y"]).start());
    assert_refused(&setup(&["a", "x"]), "different nodes");
    rename("a", "c");
    assert!(export(&setup(&["b", "c"]).start(), &[]) == all);

    // One drive is rolled back to a copy from before the last start.
    copy_tree(root, "b", "copy");
    drop(setup(&["b", "c"]).start());
    assert_refused(&setup(&["copy", "c"]), "copy/shard-000 is outdated");

    let rest = export(&setup(&["d", "c"]).accepting_loss().start(), &[]);
    assert!((1..all.len()).contains(&rest.len()) && rest.iter().all(|it| all.contains(it)));
    assert_refused(&setup(&["b", "c"]), "b/shard-000 is outdated");
    let salvaged = export(&setup(&["b"]).standalone().accepting_loss().start(), &[]);
    assert_eq!(salvaged.len() + rest.len(), all.len());
}

pub(crate) fn copy_tree(root: &Path, from: &str, to: &str) {
    assert!(
        Command::new("cp").args(["-r", from, to]).current_dir(root).status().unwrap().success()
    );
}

#[test]
#[ignore = "slow"]
fn start_errors_in_a_cluster_name_the_faulty_drive_and_a_remedy_that_works() {
    let dir = scratch();
    let (root, port) = (dir.path(), free_ports(1, 2));
    let on = |second| {
        on_drives(root, &["a", second])
            .with("partition-bits", "6")
            .with("listen", &format!("127.0.0.1:{port}"))
            .with("peer-listen", &format!("127.0.0.1:{}", port + 1))
    };
    let node = on("b").start();
    let join = |name| Setup::new(root.join(name)).with("join", &node.client.to_string()).start();
    let _others = ["2", "3"].map(join);
    let settle = |node: &Server| _ = node.cli(&["status", "--wait"]).expect_code(0);
    settle(&node);
    eventually("the drive is copied", TIMEOUT, || {
        let _ = fs::remove_dir_all(root.join("old"));
        Command::new("cp").args(["-a", "b", "old"]).current_dir(root).status().unwrap().success()
    });
    fill(&node, 60);
    settle(&node);
    let all = export(&node, &[]);
    node.terminate();

    let [intact, old] = ["a", "old"].map(|name| root.join(name).display().to_string());
    assert_refused(&on("old"), &format!(": {old} is a copy"));
    assert_refused(&on("old"), &format!("at least one of {intact}, {old} is a copy"));

    let shard = root.join("b/shard-002");
    remove_manifests(&shard);
    assert_refused(&on("b"), &format!("move {} out of data-dir", shard.display()));
    fs::rename(&shard, root.join("damaged")).unwrap();
    let node = on("b").accepting_loss().start();
    settle(&node);
    assert!(export(&node, &[]) == all);
}

fn remove_manifests(shard: &Path) {
    let files = fs::read_dir(shard).unwrap().map(|it| it.unwrap().path());
    files
        .filter(|it| it.to_string_lossy().contains("MANIFEST"))
        .for_each(|it| fs::remove_file(it).unwrap());
}

#[test]
fn failed_start_on_an_incomplete_copy_does_not_disown_the_original() {
    let dir = scratch();
    let (root, setup) = (dir.path(), on_drives(dir.path(), &["a", "b"]));
    let node = setup.start();
    fill(&node, 60);
    let all = export(&node, &[]);
    node.terminate();
    copy_tree(root, "b", "copy");
    let shard = root.join("copy/shard-002");
    remove_manifests(&shard);
    assert_refused(&on_drives(root, &["a", "copy"]), "shard-002");
    fs::remove_dir_all(shard.join("log")).unwrap();
    assert_refused(&on_drives(root, &["a", "copy"]), "shard-002 is incomplete");
    assert!(export(&setup.start(), &[]) == all);
}

#[test]
fn interrupted_first_start_and_replacement_are_completed() {
    let dir = scratch();
    let (root, setup) = (dir.path(), on_drives(dir.path(), &["a", "b"]));
    // A file in the place of a shard's directory ends a start just before that shard is created.
    let interrupt = |setup: Setup| {
        fs::create_dir(root.join("b")).unwrap();
        fs::write(root.join("b/shard-002"), "").unwrap();
        assert_refused(&setup, "shard-002");
        fs::remove_file(root.join("b/shard-002")).unwrap();
    };
    interrupt(setup.clone().with("shards", "4"));
    fill(&setup.start(), 60);
    fs::remove_dir_all(root.join("b")).unwrap();
    interrupt(setup.clone().accepting_loss());
    assert!((1..60).contains(&export(&setup.start(), &[]).len()));
}

#[test]
fn second_start_needs_no_space_for_the_boot_epoch_of_a_shard() {
    let dir = scratch();
    let setup = on_drives(dir.path(), &["a", "b"]);
    let node = setup.start();
    fill(&node, 60);
    let all = export(&node, &[]);
    node.kill_nine();
    std::os::unix::fs::symlink("/dev/full", dir.path().join("a/shard-000/LIFE.new")).unwrap();
    for _ in ["full", "with space"] {
        assert!(export(&setup.start(), &[]) == all);
    }
}

#[test]
#[ignore = "needs root"]
fn snapshots_and_backups_cover_every_drive() {
    let dir = scratch();
    let _volumes = ["a", "b", "c"].map(|name| Volume::mount(&dir.path().join(name)));
    check_snapshots_and_backups(dir.path(), 3);
}

#[test]
fn snapshots_and_backups_cover_every_directory_of_one_file_system() {
    check_snapshots_and_backups(scratch().path(), 1);
}

fn check_snapshots_and_backups(root: &Path, file_systems: u64) {
    let names = ["a", "b", "c"];
    let budget = |names| on_drives(root, names).doctor()["disk"]["disk"].as_u64().unwrap();
    assert_eq!(budget(&names), budget(&names[..1]) * file_systems);
    let node = on_drives(root, &names).start();
    fill(&node, 60);
    let all = export(&node, &[]);
    let _ = node.cli(&["snapshot", "create", "s"]).expect_code(0);
    let parts = ["a/snapshots/s", "b/snapshots/s", "c/snapshots/s"];
    assert_refused(&on_drives(root, &parts[..1]), "cannot find shard-001");
    assert!(export(&on_drives(root, &parts).start(), &[]) == all);
    let warnings = || node.cli(&["snapshot", "list"]).expect_code(0).stderr;
    assert_eq!(warnings(), "");
    fs::remove_dir_all(root.join(parts[1])).unwrap();
    assert!(warnings().contains("snapshot `s` is incomplete"));
    let _ = node.cli(&["snapshot", "delete", "s"]).expect_code(0);

    let target = root.join("backups").display().to_string();
    let _ = node.cli(&["backup", &target]).expect_code(0);
    let restored = Setup::new(root.join("restored")).start();
    let _ = restored.cli(&["restore", &target]).expect_code(0);
    assert!(export(&restored, &[]) == all);
    let snapshots =
        names.iter().flat_map(|it| fs::read_dir(root.join(it).join("snapshots")).unwrap());
    assert_eq!(snapshots.map(|it| it.unwrap().path()).collect::<Vec<_>>(), [] as [PathBuf; 0]);
}

#[test]
#[ignore = "needs root"]
fn backup_and_restore_pass_over_a_node_with_a_frozen_drive() {
    let dir = scratch();
    let (root, target) = (dir.path(), dir.path().join("backups").display().to_string());
    // Declared first, so that the drive thaws before the node is ended.
    let frozen;
    let volume = Volume::mount(&root.join("a"));
    let first =
        Setup::new(root.join("1")).with("partition-bits", "9").with("backup", &target).start();
    let join = |setup: Setup| {
        setup.with("join", &first.client.to_string()).with("backup", &target).start()
    };
    let second = join(Setup::new(root.join("2")));
    frozen = join(on_drives(root, &["a", "b"]));
    let _ = first.cli(&["status", "--wait"]).expect_code(0);
    [&first, &second, &frozen].into_iter().for_each(Server::await_ready);
    fill(&first, 60);
    volume.freeze();
    // This change reaches the drive before its stall is detected.
    create_namespace(|| first.cli(&["ns", "create", "early"]));
    eventually("the stall is reported", TIMEOUT, || {
        first.cli(&["status"]).text().contains("stalled disk")
    });
    eventually("the other drive has the change", TIMEOUT, || {
        frozen.cli(&["put", "k", "v", "--ns", "early"]).code == 0
    });
    let manual = root.join("manual").display().to_string();
    let _ = first.cli(&["backup", &manual]).expect_code(0);
    let _ = first.cli(&["restore", &manual, "--ns", "default=copy"]).expect_code(0);
    assert!(export(&second, &["--ns", "copy"]) == export(&first, &[]));
}

#[test]
#[ignore = "needs root"]
fn doctor_names_a_frozen_drive_while_it_waits() {
    let dir = scratch();
    let (point, log) = (dir.path().join("a"), dir.path().join("log"));
    let volume = Volume::mount(&point);
    volume.freeze();
    crate::support::schedule::release_slot();
    let file = fs::File::create(&log).unwrap();
    let mut doctor = Command::new(env!("CARGO_BIN_EXE_annulus"));
    doctor.args(["doctor", "--data-dir"]).arg(&point);
    doctor.args(["listen", "peer-listen", "admin-listen"].map(|it| format!("--{it}=127.0.0.1:0")));
    let mut doctor = doctor.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
    let fact = format!("the test of {} did not finish", point.display());
    let mentions = || fs::read_to_string(&log).unwrap().matches(&fact).count();
    eventually("the drive is named", TIMEOUT, || mentions() == 1);
    volume.thaw();
    doctor.wait().unwrap();
    assert_eq!(mentions(), 2, "the report contains the stall too");
}
