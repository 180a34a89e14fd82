//! Backup targets with real processes: ownership, retention, permissions, mistyped names and buckets.

#![expect(clippy::disallowed_methods, reason = "processes take real time")]

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_engine::model::rng::Rng;
use serde_json::Value;

use crate::support::bucket::Bucket;
use crate::support::nodes::free_ports;
use crate::support::schedule;
use crate::support::server::{
    CommandOutput, Server, Setup, annulus, binary, eventually, make_default_sloppy, run_with_input,
    scratch,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn setup(dir: &Path, name: &str) -> Setup {
    Setup::new(dir.join(name)).with("shards", "1")
}

/// A cluster of one node with one key.
fn cluster(dir: &Path, name: &str) -> Server {
    let node = setup(dir, name).start();
    node.namespace().put(b"owner", name.as_bytes()).unwrap();
    node
}

fn back_up(node: &Server, target: &Path, options: &[&str]) -> CommandOutput {
    node.cli(&[&["backup", text(target), "--json"], options].concat())
}

/// Runs the command line with only these variables; `env` options may precede them.
fn cli_with(node: &Server, variables: &[&str], line: &[&str]) -> CommandOutput {
    let address = node.client.to_string();
    let arguments = [&["-i"], variables, &[text(binary())], line, &["--addr", &address]].concat();
    run_with_input(Path::new("env"), arguments, b"")
}

fn list(target: &Path) -> Vec<Value> {
    let listed = annulus(["backup", "list", text(target), "--json"]).expect_code(0).json();
    listed["backups"].as_array().unwrap().clone()
}

/// All files and directories below `dir`.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()).collect();
    let below: Vec<_> = paths.iter().filter(|it| it.is_dir()).flat_map(|it| tree(it)).collect();
    paths.extend(below);
    paths.sort();
    paths
}

fn write(path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, "not from Annulus").unwrap();
}

/// Earlier releases wrote no marker.
fn remove_marker(target: &Path) {
    let _ = fs::remove_file(target.join("ANNULUS-CLUSTER"));
}

fn metric(node: &Server, name: &str) -> Option<u64> {
    let metrics = node.http("GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").1;
    metrics.lines().find_map(|line| line.strip_prefix(&format!("annulus_{name} "))?.parse().ok())
}

#[test]
fn foreign_and_mistyped_locations_are_refused_untouched() {
    let dir = scratch();
    let node = cluster(dir.path(), "node");
    let (used, data) = (dir.path().join("used"), node.setup().data_dir());
    write(&used.join("logs/web/access.log"));
    let before = tree(&used);
    for (target, why) in
        [(&*used, "not empty"), (data, "the data directory"), (&data.join("b"), "inside the data")]
    {
        let refusal = back_up(&node, target, &[]).expect_code(2).stderr;
        assert!(refusal.contains(why), "{refusal}");
    }
    let _ = node.cli(&["backup", "transfer", text(&used)]).expect_code(2);
    for name in ["s3:/bucket", "s3:bucket", "host:/path", "~/b", "memory:///", "file://b"] {
        let _ = cli_with(&node, &["-C", text(&used)], &["backup", name]).expect_code(2);
    }
    assert_eq!(tree(&used), before);
    assert!(!data.join("b").exists());

    let volume = dir.path().join("volume");
    fs::create_dir_all(volume.join("lost+found")).unwrap();
    let _ = back_up(&node, &volume, &[]).expect_code(0);
}

#[test]
fn retention_in_adopted_target_spares_foreign_files_and_links() {
    let dir = scratch();
    let (node, target) = (cluster(dir.path(), "node"), dir.path().join("target"));
    let logs = || {
        let made = back_up(&node, &target, &[]).expect_code(0).json();
        std::thread::sleep(Duration::from_millis(1_100));
        target.join("logs").join(made["name"].as_str().unwrap())
    };
    let (first, second) = (logs(), logs());
    remove_marker(&target);
    let elsewhere = dir.path().join("elsewhere");
    fs::rename(&second, &elsewhere).unwrap();
    symlink(&elsewhere, &second).unwrap();
    let foreign =
        ["logs/web/access.log", "logs/draft#1", "tables/customers.csv", "backups/db.20260101.json"];
    let foreign = [&foreign.map(|name| target.join(name))[..], &[first.join("notes.txt")]].concat();
    foreign.iter().for_each(|path| write(path));
    let linked = tree(&elsewhere);

    let made = back_up(&node, &target, &["--keep", "1s"]).expect_code(0);
    assert_eq!(made.json()["removed"], 2);
    assert!(made.stderr.contains("symbolic link"), "{}", made.stderr);
    assert!(foreign.iter().all(|path| path.exists()));
    assert_eq!(tree(&elsewhere), linked);
    assert_eq!(tree(&first), [first.join("notes.txt")]);
    assert_eq!(list(&target).len(), 1);
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
}

#[test]
#[ignore = "slow"]
fn new_cluster_is_refused_until_the_target_is_transferred() {
    let dir = scratch();
    let (old, target) = (cluster(dir.path(), "old"), dir.path().join("target"));
    let real = back_up(&old, &target, &[]).expect_code(0).json();
    let name = real["name"].as_str().unwrap();
    let before = tree(&target);
    let new = setup(dir.path(), "new").with("backup", text(&target)).with("backup-keep", "1s");
    let new = new.with("backup-archive", "true").start();
    schedule::release_slot();
    let advice = format!("annulus backup transfer {}", text(&target));
    eventually("status shows the refusal", WAIT_TIMEOUT, || {
        new.cli(&["status"]).text().contains(&advice)
    });
    eventually("the log shows it", WAIT_TIMEOUT, || new.stderr().contains(&advice));
    assert!(new.stderr().contains("backup-keep is shorter than backup-every"));
    assert_eq!(metric(&new, "backup_failing"), Some(1));
    let _ = new.cli(&["restore", text(&target)]).expect_code(0);
    assert_eq!(new.namespace().get(b"owner").unwrap().unwrap(), b"old");
    assert_eq!(tree(&target), before);
    remove_marker(&target);
    assert!(back_up(&new, &target, &[]).expect_code(2).stderr.contains(&advice));

    let _ = new.cli(&["backup", "transfer", text(&target)]).expect_code(0);
    assert!(back_up(&old, &target, &[]).expect_code(2).stderr.contains("another cluster"));
    eventually("the node makes backups again", WAIT_TIMEOUT, || {
        metric(&new, "backup_failing") == Some(0) && list(&target).len() > 1
    });
    assert!(metric(&new, "backup_archive_lag_seconds").is_some());
    assert!(before.iter().all(|path| path.exists()));
    let listed = list(&target);
    assert!(
        listed[0]["cluster"] == real["cluster"] && listed[0]["archive_until_unix_ms"].is_null()
    );
    assert_eq!(listed[1]["cluster"], new.status()["cluster"]);

    // No cluster's backup is chosen silently.
    let restore = new.cli(&["restore", text(&target), "--ns", "default=copy"]);
    for ambiguous in [restore, annulus(["backup", "verify", text(&target)])] {
        assert!(ambiguous.expect_code(2).stderr.contains(name));
    }
    let id = &real["cluster"].as_str().unwrap()[..8];
    let verified = annulus(["backup", "verify", text(&target), "--cluster", id, "--json"]);
    assert_eq!(verified.expect_code(0).json()["name"], name);
}

#[test]
fn standalone_copy_is_refused_until_the_target_is_transferred() {
    let dir = scratch();
    let target = dir.path().join("target");
    let original = setup(dir.path(), "original").start();
    let real = back_up(&original, &target, &[]).expect_code(0).json();
    let _ = original.cli(&["snapshot", "create", "copy"]).expect_code(0);
    let copy = Setup::new(original.setup().data_dir().join("snapshots/copy")).standalone().start();
    assert_eq!(copy.status()["cluster"], real["cluster"]);

    let refusal = back_up(&copy, &target, &[]).expect_code(2).stderr;
    assert!(refusal.contains("--standalone") && refusal.contains("backup transfer"), "{refusal}");
    assert_eq!(list(&target).len(), 1);

    let _ = copy.cli(&["backup", "transfer", text(&target)]).expect_code(0);
    for _ in 0..2 {
        let _ = back_up(&copy, &target, &[]).expect_code(0);
    }
    assert!(back_up(&original, &target, &[]).expect_code(2).stderr.contains("backup transfer"));
    // A restore does not choose between the two histories silently.
    let name = real["name"].as_str().unwrap();
    assert!(original.cli(&["restore", text(&target)]).expect_code(2).stderr.contains(name));
}

#[test]
#[ignore = "slow"]
fn rebuilt_cluster_with_same_id_is_refused_and_deletes_nothing() {
    let dir = scratch();
    let (target, peer) = (dir.path().join("target"), format!("127.0.0.1:{}", free_ports(1, 1)));
    let start =
        |name| setup(dir.path(), name).with("peer-listen", &peer).with("join", &peer).start();
    let old = start("old");
    let real = back_up(&old, &target, &[]).expect_code(0).json();
    drop(old);
    let new = start("new");
    assert_eq!(new.status()["cluster"], real["cluster"]);
    assert!(back_up(&new, &target, &[]).expect_code(2).stderr.contains("backup transfer"));
    let _ = new.cli(&["backup", "transfer", text(&target)]).expect_code(0);
    let restored = new.cli(&["restore", text(&target), "--ns", "default=old"]).expect_code(0);
    assert!(restored.stderr.contains("has made no backup yet"), "{}", restored.stderr);
    // The target is protected although its owner has made no backup yet.
    let stopped = new.terminate().0;
    let empty = start("empty");
    assert!(back_up(&empty, &target, &[]).expect_code(2).stderr.contains("backup transfer"));
    drop(empty);
    let new = stopped.start();
    for _ in 0..2 {
        std::thread::sleep(Duration::from_millis(1_100));
        let _ = back_up(&new, &target, &["--keep", "1s"]).expect_code(0);
    }
    // The marker is not the only record of the transfer.
    for is_damaged in [true, false] {
        remove_marker(&target);
        if is_damaged {
            write(&target.join("ANNULUS-CLUSTER"));
            let _ = new.cli(&["backup", "transfer", text(&target)]).expect_code(0);
        }
        std::thread::sleep(Duration::from_millis(1_100));
        let _ = back_up(&new, &target, &["--keep", "1s"]).expect_code(0);
    }
    let listed = list(&target);
    assert_eq!((listed.len(), &listed[0]["name"]), (2, &real["name"]));
    let name = real["name"].as_str().unwrap();
    let _ = annulus(["backup", "verify", text(&target), "--backup", name]).expect_code(0);
    assert!(new.cli(&["restore", text(&target)]).expect_code(2).stderr.contains(name));
}

#[test]
#[ignore = "slow"]
fn node_with_a_lost_disk_does_not_cover_for_a_missing_node() {
    let dir = scratch();
    let (target, port) = (dir.path().join("target"), free_ports(1, 6));
    let address = |index: u16| format!("127.0.0.1:{}", port + index);
    let members = [0, 1, 2].map(address).join(",");
    let start = |name, index| {
        let setup = setup(dir.path(), name).with("peer-listen", &address(index));
        setup.with("listen", &address(index + 3)).with("join", &members).start()
    };
    let (first, second, third) = (start("a", 0), start("b", 1), start("c", 2));
    eventually("all nodes are backed up", WAIT_TIMEOUT, || {
        let ran = back_up(&third, &target, &[]);
        ran.code == 0 && ran.json()["missing_nodes"] == serde_json::json!([])
    });
    drop((first, second));
    let _wiped = start("empty", 0);
    eventually("the backup is refused", WAIT_TIMEOUT, || {
        let ran = back_up(&third, &target, &[]);
        assert_ne!(ran.code, 0);
        ran.stderr.contains("lost a disk")
    });
}

#[test]
#[ignore = "slow"]
fn cluster_keeps_its_target_if_only_a_node_that_the_last_backup_lacks_keeps_its_disk() {
    let dir = scratch();
    let (target, port) = (dir.path().join("target"), free_ports(1, 6));
    let address = |index: u16| format!("127.0.0.1:{}", port + index);
    let members = [0, 1, 2].map(address).join(",");
    let start = |name, index| {
        let setup = setup(dir.path(), name).with("peer-listen", &address(index));
        setup.with("listen", &address(index + 3)).with("join", &members).start()
    };
    let back_up_without = |node: &Server, missing: &[u32]| {
        eventually("a backup is made", WAIT_TIMEOUT, || {
            let ran = back_up(node, &target, &[]);
            ran.code == 0 && ran.json()["missing_nodes"] == serde_json::json!(missing)
        });
    };
    let (first, second, third) = (start("a", 0), start("b", 1), start("c", 2));
    back_up_without(&first, &[]);
    let stopped = third.terminate().0;
    back_up_without(&first, &[3]);
    let third = stopped.start();
    let _replaced = [(first, "new-a", 0), (second, "new-b", 1)].map(|(old, name, index)| {
        drop(old);
        let new = start(name, index);
        new.await_ready();
        new
    });
    back_up_without(&third, &[]);
    let _ = third.cli(&["restore", text(&target), "--ns", "default=copy"]).expect_code(0);
}

#[test]
#[ignore = "slow"]
fn restore_after_a_recovery_names_the_last_backup_before_it() {
    let dir = scratch();
    let (target, port) = (dir.path().join("target"), free_ports(1, 6));
    let address = |index: u16| format!("127.0.0.1:{}", port + index);
    let members = [0, 1, 2].map(address).join(",");
    let [first, second, third] = [("a", 0), ("b", 1), ("c", 2)].map(|(name, index)| {
        let setup = setup(dir.path(), name).with("peer-listen", &address(index));
        setup.with("listen", &address(index + 3)).with("join", &members).start()
    });
    let succeed = |node: &Server, line: &[&str]| {
        eventually(line[0], WAIT_TIMEOUT, || node.cli(line).code == 0);
    };
    succeed(&first, &["finalize"]);
    succeed(&first, &["put", "key", "value", "--w", "all"]);
    // No backup shares a data directory with the recovered cluster.
    let stopped = first.terminate().0;
    succeed(&second, &["backup", text(&target)]);
    drop((second, third));
    let first = stopped.start();
    succeed(&first, &["recover", "--yes"]);
    succeed(&first, &["backup", text(&target)]);
    let restored = first.cli(&["restore", text(&target), "--ns", "default=copy"]).expect_code(0);
    let advice = format!("`--backup {}`", list(&target)[0]["name"].as_str().unwrap());
    assert!(restored.stderr.contains(&advice), "{}", restored.stderr);
}

#[test]
#[ignore = "slow"]
fn vanished_target_is_reported_and_not_recreated() {
    let dir = scratch();
    let (target, unmounted) = (dir.path().join("target"), dir.path().join("unmounted"));
    let node = setup(dir.path(), "a").with("backup", text(&target));
    let node = node.with("backup-archive", "true").start();
    schedule::release_slot();
    eventually("a backup is made", WAIT_TIMEOUT, || node.stderr().contains("a backup was made"));
    fs::rename(&target, &unmounted).unwrap();
    eventually("status shows the error", WAIT_TIMEOUT, || {
        node.cli(&["status"]).text().contains("its contents have disappeared")
    });
    assert!(!target.exists());
    let _ = back_up(&node, &target, &[]).expect_code(0);
    eventually("the archive continues", WAIT_TIMEOUT, || {
        metric(&node, "backup_failing") == Some(0)
    });
}

#[test]
fn concurrent_claims_of_a_target_have_one_winner() {
    let dir = scratch();
    let nodes = ["a", "b"].map(|name| cluster(dir.path(), name));
    for round in 0..3 {
        let target = dir.path().join(format!("target-{round}"));
        let mut codes = std::thread::scope(|scope| {
            let backups =
                nodes.each_ref().map(|node| scope.spawn(|| back_up(node, &target, &[]).code));
            backups.map(|backup| backup.join().unwrap())
        });
        codes.sort_unstable();
        assert_eq!((codes, list(&target).len()), ([0, 2], 1));
    }
}

/// The environment variable that puts the wall clock of a process a year ahead.
fn clock_ahead(dir: &Path) -> String {
    const YEAR_AHEAD: &str = "#include <sys/syscall.h>\n#include <time.h>\n#include <unistd.h>\n\
        int clock_gettime(clockid_t id, struct timespec *t) {\n\
          int result = syscall(SYS_clock_gettime, id, t);\n\
          if (id == CLOCK_REALTIME) t->tv_sec += 365 * 86400;\n\
          return result;\n}\n";
    let library = dir.join("ahead.so");
    let compile = ["-shared", "-fPIC", "-x", "c", "-", "-o", text(&library)];
    let _ = run_with_input(Path::new("cc"), compile, YEAR_AHEAD.as_bytes()).expect_code(0);
    format!("LD_PRELOAD={}", text(&library))
}

#[test]
fn live_ttls_are_restored_and_exported_after_a_clock_was_ahead() {
    let dir = scratch();
    let (source, target) = (cluster(dir.path(), "source"), dir.path().join("target"));
    let _ = source.cli(&["put", "lease", "held", "--ttl", "1h"]).expect_code(0);
    let _ = back_up(&source, &target, &[]).expect_code(0);
    let node = setup(dir.path(), "node").under(&["env", &clock_ahead(dir.path())]).start();
    let _ = node.cli(&["put", "future", "1"]).expect_code(0);
    let node = node.terminate().0.under(&[]).start();
    let _ = node.cli(&["restore", text(&target), "--ns", "default=copy"]).expect_code(0);
    assert!(node.cli(&["get", "lease", "--ns", "copy"]).expect_code(0).text().contains("held"));
    assert!(node.cli(&["export", "--ns", "copy"]).expect_code(0).text().contains("held"));
}

/// No majority tells the node the right time.
#[test]
#[ignore = "slow"]
fn live_ttls_are_restored_through_a_node_whose_clock_is_ahead() {
    let dir = scratch();
    let (first, target) = (setup(dir.path(), "first").start(), dir.path().join("target"));
    // A linearizable write would require both clocks to agree.
    make_default_sloppy(|arguments| first.cli(arguments));
    first.namespace().put(b"owner", b"first").unwrap();
    let _ = first.cli(&["put", "lease", "held", "--ttl", "1h"]).expect_code(0);
    let _ = back_up(&first, &target, &[]).expect_code(0);
    let second = setup(dir.path(), "second").with("join", &first.client.to_string()).start();
    eventually("the node has joined", WAIT_TIMEOUT, || first.is_settled(2));
    let _ = first.cli(&["ns", "create", "copy", "--mode=lww", "--availability=ap"]).expect_code(0);
    let second = second.terminate().0.under(&["env", &clock_ahead(dir.path())]).start();
    second.await_log("the node refuses writes");
    let restore = ["restore", text(&target), "--ns", "default=copy", "--json"];
    assert_eq!(second.cli(&restore).expect_code(0).json()["keys"], 2);
    let _second = second.terminate().0.under(&[]).start();
    eventually("the value can be read", WAIT_TIMEOUT, || {
        first.cli(&["get", "lease", "--ns", "copy"]).text().contains("held")
    });
}

#[test]
fn client_clock_neither_names_nor_expires_backups() {
    let dir = scratch();
    let (node, target) = (cluster(dir.path(), "node"), dir.path().join("target"));
    let preload = clock_ahead(dir.path());
    let _ = back_up(&node, &target, &[]).expect_code(0);
    let line = ["backup", text(&target), "--keep", "14d", "--json"];
    let ahead = cli_with(&node, &[&preload], &line).expect_code(0).json();
    let later = back_up(&node, &target, &[]).expect_code(0).json();
    assert!(ahead["name"].as_str() < later["name"].as_str(), "{ahead} {later}");
    assert_eq!(list(&target).len(), 3);
}

#[test]
fn backups_in_a_directory_are_private() {
    let dir = scratch();
    let (node, target) = (cluster(dir.path(), "node"), dir.path().join("target"));
    let _ = back_up(&node, &target, &[]).expect_code(0);
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode();
    for path in tree(&target).iter().chain([&target]) {
        assert_eq!(mode(path) & 0o077, 0, "{}", path.display());
    }
    // The tables of an earlier release are shared with new backups.
    let tables = tree(&target.join("tables")).remove(0);
    fs::set_permissions(&tables, fs::Permissions::from_mode(0o755)).unwrap();
    remove_marker(&target);
    let _ = back_up(&node, &target, &[]).expect_code(0);
    assert_eq!(mode(&tables) & 0o077, 0);
}

#[test]
fn backup_options_without_a_target_get_a_warning() {
    let dir = scratch();
    let node = setup(dir.path(), "node").with("backup-every", "1h").start();
    eventually("the node warns", WAIT_TIMEOUT, || {
        node.stderr().contains("backup-every has no effect")
    });
}

const DUMMY: [&str; 3] =
    ["AWS_ACCESS_KEY_ID=dummy", "AWS_SECRET_ACCESS_KEY=dummy", "AWS_ALLOW_HTTP=true"];

#[test]
fn node_keeps_serving_and_reports_invalid_bucket_settings() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let endpoint = format!("AWS_ENDPOINT_URL={}", bucket.endpoint());
    // A credentials server whose token cannot be validated beforehand, and is no valid header.
    let credentials = r#"{"AccessKeyId":"dummy","SecretAccessKey":"dummy","Token":"a\nb","Expiration":"2999-01-01T00:00:00Z"}"#;
    bucket.state().objects.insert("credentials".to_owned(), credentials.into());
    let token = dir.path().join("token");
    write(&token);
    let server =
        format!("AWS_CONTAINER_CREDENTIALS_FULL_URI={}/bucket/credentials", bucket.endpoint());
    let token = format!("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE={}", text(&token));
    let no_scheme = endpoint.replace("http://", "");
    // The storage library panics on that response. Only the last case gets so far.
    bucket.state().misreports_deletes = true;
    let cases = [
        ([&DUMMY[..], &[&endpoint, "AWS_ACCESS_KEY_ID=dum\nmy"]].concat(), "AWS_ACCESS_KEY_ID"),
        ([&DUMMY[..], &[&no_scheme]].concat(), "AWS_ENDPOINT_URL"),
        (vec!["AWS_ALLOW_HTTP=true", &endpoint, &server, &token], "header value"),
        ([&DUMMY[..], &[&endpoint]].concat(), "until this node is restarted"),
    ];
    for (number, (variables, reported)) in cases.into_iter().enumerate() {
        let node = setup(dir.path(), &format!("node-{number}")).with("backup", "s3://bucket/b");
        let node = node.under(&[&["env", "-i"], &variables[..]].concat()).start();
        eventually(reported, WAIT_TIMEOUT, || node.cli(&["status"]).text().contains(reported));
        assert_eq!(metric(&node, "backup_failing"), Some(1));
        node.namespace().put(b"key", b"value").unwrap();
        let _ = node.terminate();
    }
}

#[test]
#[ignore = "slow"]
fn bucket_gets_no_foreign_variables_and_keeps_no_failed_upload() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let node = setup(dir.path(), "node").with("memory", "512MiB").with("memtable-size", "32MiB");
    let node = node.with("segment-size", "32MiB").with("table-size", "32MiB").start();
    let (keys, mut rng) = (node.namespace(), Rng::new(1));
    for key in 0..54u32 {
        let value: Vec<u8> = (0..62_500).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        keys.put(&key.to_le_bytes(), &value).unwrap();
    }
    let endpoint = format!("AWS_ENDPOINT_URL={}", bucket.endpoint());
    let run = |variables: &[&str], line: &[&str]| {
        cli_with(&node, &[&DUMMY[..], &[&endpoint], variables].concat(), line)
    };
    let key = dir.path().join("key");
    fs::write(&key, "0123456789abcdef0123456789abcdef").unwrap();
    let backup = ["backup", "s3://bucket/b", "--key-file", text(&key)];

    bucket.state().refuses_parts = true;
    let _ = run(&[], &backup).expect_code(4);
    assert!(bucket.state().uploads_begun > 0);
    assert!(bucket.state().uploads.is_empty());
    bucket.state().refuses_parts = false;

    bucket.state().requires_checksums = true;
    let advice = "AWS_CHECKSUM_ALGORITHM=sha256";
    assert!(run(&[], &backup).expect_code(4).stderr.contains(advice));
    let _ = run(&[advice, "TOKEN=other", "TIMEOUT=300", "AWS_ACCESS_KEY_ID=dummy\n"], &backup)
        .expect_code(0);
    assert!(!bucket.state().headers.contains("x-amz-security-token"));
    let verify =
        [&DUMMY[..], &[&endpoint, text(binary()), "backup", "verify"], &backup[1..]].concat();
    let _ = run_with_input(Path::new("env"), [&["-i"], &verify[..]].concat(), b"").expect_code(0);

    bucket.state().objects.insert("used/logs/access.log".to_owned(), Vec::new());
    assert!(run(&[], &["backup", "s3://bucket/used"]).expect_code(2).stderr.contains("not empty"));
    let encrypted = endpoint.replace("http://", "https://");
    let no_certificates = [&encrypted, "SSL_CERT_FILE=/dev/null", "SSL_CERT_DIR=/dev/null"];
    assert!(run(&no_certificates, &backup).expect_code(2).stderr.contains("ca-certificates"));
}

/// Runs a command against the bucket. Returns the key and size of each read that it made.
fn reads_of(node: &Server, bucket: &Bucket, line: &[&str]) -> Vec<(String, usize)> {
    let endpoint = format!("AWS_ENDPOINT_URL={}", bucket.endpoint());
    let _ = cli_with(node, &[&DUMMY[..], &[&endpoint]].concat(), line).expect_code(0);
    std::mem::take(&mut bucket.state().reads)
}

#[test]
fn reset_during_a_conditional_put_is_survived_whether_or_not_it_was_applied() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let node = cluster(dir.path(), "node");
    // The first backup writes the marker conditionally, and the second only the lock.
    for _ in 0..2 {
        bucket.state().conditional_resets = 2;
        let began = std::time::Instant::now();
        reads_of(&node, &bucket, &["backup", "s3://bucket/b"]);
        assert_eq!(bucket.state().conditional_resets, 0);
        assert!(began.elapsed() < Duration::from_secs(30), "it has waited for its own lock");
    }
}

#[test]
fn table_that_is_damaged_in_a_bucket_is_copied_again() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let node = cluster(dir.path(), "node");
    let tables = || {
        let mut objects = bucket.state().objects.clone();
        objects.retain(|key, _| key.ends_with(".sst"));
        objects
    };
    let back_up = || reads_of(&node, &bucket, &["backup", "s3://bucket/b"]);
    let damages: [fn(&mut Vec<u8>); 2] = [|bytes| bytes[5] ^= 1, |bytes| bytes.truncate(9)];
    for damage in damages {
        // If compaction has replaced the table meanwhile, the backup does not need it.
        let is_repaired = (0..4).any(|_| {
            back_up();
            let before = tables();
            before.keys().for_each(|key| damage(bucket.state().objects.get_mut(key).unwrap()));
            back_up();
            let after = tables();
            before.iter().any(|(key, bytes)| bytes.len() > 9 && after[key] == *bytes)
        });
        assert!(is_repaired);
    }
}

#[test]
fn damaged_manifest_stops_nothing_else_and_can_be_deleted() {
    let dir = scratch();
    let (node, target) = (cluster(dir.path(), "node"), dir.path().join("target"));
    let name =
        || back_up(&node, &target, &[]).expect_code(0).json()["name"].as_str().unwrap().to_owned();
    let (older, damaged) = (name(), name());
    fs::write(tree(&target.join("backups")).pop().unwrap(), "{").unwrap();
    let refusal = node.cli(&["restore", text(&target), "--ns", "default=a"]).expect_code(1).stderr;
    assert!(refusal.contains(&format!("--backup {older}")), "{refusal}");
    let made = back_up(&node, &target, &["--keep", "1ms"]).expect_code(0);
    assert!(made.json()["removed"] == 1 && made.stderr.contains("backup delete"), "{made:?}");
    let listed = annulus(["backup", "list", text(&target), "--json"]).expect_code(1).json();
    assert_eq!(listed["backups"][0]["name"], made.json()["name"]);
    let _ = node.cli(&["restore", text(&target), "--ns", "default=b"]).expect_code(0);

    for code in [0, 1] {
        let _ =
            annulus(["backup", "delete", text(&target), "--backup", &damaged]).expect_code(code);
    }
    assert_eq!((list(&target).len(), fs::read_dir(target.join("logs")).unwrap().count()), (1, 1));
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
}

#[test]
#[ignore = "slow"]
fn backup_reads_the_same_documents_however_many_are_kept() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let node = cluster(dir.path(), "node");
    let documents_read = |round: u8| {
        node.namespace().put(&[round], b"value").unwrap();
        let reads = reads_of(&node, &bucket, &["backup", "s3://bucket/b", "--keep", "1d"]);
        reads.iter().filter(|(key, _)| key.starts_with("b/backups/")).count()
    };
    let counts: Vec<usize> = (0..21).map(documents_read).collect();
    assert_eq!(counts[20], counts[2], "{counts:?}");
}

#[test]
fn restore_reads_a_bucket_once_in_large_ranges() {
    let (dir, bucket) = (scratch(), Bucket::start());
    let node = setup(dir.path(), "node").with("memory", "512MiB").with("memtable-size", "32MiB");
    let node = node.with("segment-size", "32MiB").with("table-size", "32MiB").start();
    let (keys, mut rng) = (node.namespace(), Rng::new(1));
    let mut value = vec![0; 30_000];
    for key in 0..800u32 {
        rng.fill(&mut value);
        keys.put(&key.to_le_bytes(), &value).unwrap();
    }
    reads_of(&node, &bucket, &["backup", "s3://bucket/b"]);
    let reads = reads_of(&node, &bucket, &["restore", "s3://bucket/b", "--ns", "default=again"]);
    let sizes = reads.iter().filter(|(key, _)| key.ends_with(".sst")).map(|(_, size)| *size);
    let sizes: Vec<usize> = sizes.collect();
    assert!(sizes.len() <= 48 && sizes.iter().sum::<usize>() <= 800 * 33_000, "{sizes:?}");
    let restored = node.client().namespace("again").unwrap().get(&799u32.to_le_bytes());
    assert!(restored.unwrap() == Some(value));
}
