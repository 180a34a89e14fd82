//! Disk space with real processes: it returns by itself and by `annulus compact`. Also: input beyond a limit.

use std::path::Path;
use std::time::Duration;

use annulus_net::client::{BlockingNamespace, ReadOptions, WriteOptions};

use crate::support::nodes::Nodes;
use crate::support::schedule::release_slot;
use crate::support::server::{Setup, binary, eventually, run_with_input, scratch};

const KEYS: u8 = 12;
const VALUE_SIZE: usize = 200 << 10;
/// Bytes of one replica of a namespace.
const STORED: u64 = KEYS as u64 * VALUE_SIZE as u64;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Size of all table files below a directory.
fn table_bytes(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.path() {
        path if path.is_dir() => table_bytes(&path),
        path if path.extension().is_some_and(|it| it == "sst") => {
            entry.metadata().map_or(0, |metadata| metadata.len())
        }
        _ => 0,
    };
    std::fs::read_dir(dir).unwrap().flatten().map(size).sum()
}

fn delete_all(store: &BlockingNamespace) {
    for key in 0..KEYS {
        eventually("a delete", TIMEOUT, || {
            let Ok(read) = store.read(&[key], &ReadOptions::default()) else { return false };
            let options = WriteOptions { context: read.context, ..WriteOptions::default() };
            store.delete_with(&[key], &options).is_ok()
        });
    }
}

/// The key stays live, so only the flush of `compact` can make its first table removable.
#[test]
fn compact_does_not_report_the_tables_of_a_snapshot_as_freed() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("compression", "none").start();
    let store = server.namespace();
    eventually("a write", TIMEOUT, || store.put(b"k", &vec![7; VALUE_SIZE]).is_ok());
    for name in ["first", "second"] {
        let _ = server.cli(&["snapshot", "create", name]).expect_code(0);
    }
    eventually("a write", TIMEOUT, || store.put(b"k", b"small").is_ok());
    let report = server.cli(&["compact", "--json"]).expect_code(0).json();
    let bytes = |name: &str| report["nodes"][0][name].as_u64().unwrap();
    assert!(bytes("snapshot_bytes") < 2 * VALUE_SIZE as u64, "{report}");
    assert!(bytes("snapshot_bytes") >= VALUE_SIZE as u64, "{report}");
    let removed = bytes("before_bytes").saturating_sub(bytes("after_bytes"));
    assert_eq!(bytes("freed_bytes"), removed.saturating_sub(bytes("snapshot_bytes")));
}

#[test]
#[ignore = "slow"]
fn three_nodes_free_space_by_themselves_and_on_request() {
    let dir = scratch();
    let options = ["--partition-bits=7", "--compression=none"];
    let nodes = Nodes::start_with(dir.path(), 3, &[], &options);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let names = ["lww", "siblings", "linearizable", "dropped", "truncated"];
    for (index, name) in names.into_iter().enumerate() {
        let mode = if index < 3 { name } else { "lww" };
        let _ = nodes.cli(1, &["ns", "create", name, "--mode", mode]).expect_code(0);
        let store = nodes.namespace(1, name);
        for key in 0..KEYS {
            eventually("a write", TIMEOUT, || store.put(&[key], &vec![key; VALUE_SIZE]).is_ok());
        }
    }
    eventually("all replicas are in tables", TIMEOUT, || {
        let _ = nodes.cli(1, &["compact"]).expect_code(0);
        table_bytes(dir.path()) >= 15 * STORED
    });

    names[..3].iter().for_each(|name| delete_all(&nodes.namespace(1, name)));
    let _ = nodes.cli(1, &["ns", "drop", "dropped"]).expect_code(0);
    release_slot();
    eventually("the space is back", TIMEOUT, || table_bytes(dir.path()) < 4 * STORED);

    let _ = nodes.cli(1, &["compact", "--ns", "dropped"]).expect_code(1);
    let _ = nodes.cli(1, &["compact", "--node", "9"]).expect_code(2);
    let _ = nodes.cli(1, &["ns", "truncate", "truncated"]).expect_code(0);
    let report = nodes.cli(1, &["compact", "--ns", "truncated", "--json"]).expect_code(0).json();
    assert_eq!(report["complete"], true);
    assert!(table_bytes(dir.path()) < STORED, "{report}");

    nodes.kill_nine(3);
    let partial = nodes.cli(1, &["compact", "--json"]).expect_code(1);
    let failed = |node: usize| partial.json()["nodes"][node]["error"].is_string();
    assert_eq!([failed(0), failed(1), failed(2)], [false, false, true], "{}", partial.stderr);
}

#[test]
fn endless_input_is_refused_by_its_limit() {
    let dir = scratch();
    for (command, code, limit) in [
        ("put k --file /dev/zero", 4, "value-size-max"),
        ("put k - </dev/zero", 4, "value-size-max"),
        ("shell </dev/zero", 2, "limit is 64 MiB"),
        ("login </dev/zero", 2, "8 KiB, the limit"),
        ("serve --config /dev/zero", 2, "limit is 1 MiB"),
        ("backup verify . --key-file /dev/zero", 2, "limit is 1 MiB"),
    ] {
        let script = format!("cd \"$1\" && ulimit -v 2000000 && HOME=$1 exec \"$0\" {command}");
        let arguments = ["-c".as_ref(), script.as_ref(), binary().as_os_str(), dir.path().as_ref()];
        let refusal = run_with_input(Path::new("sh"), arguments, b"").expect_code(code);
        assert!(refusal.stderr.contains(limit), "{command}: {}", refusal.stderr);
    }
}
