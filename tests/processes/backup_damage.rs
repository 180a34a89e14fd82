//! Backups of nodes with damage that they have not found yet.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use crate::support::server::{Server, Setup, annulus, create_namespace, eventually, scratch};

const TIMEOUT: Duration = Duration::from_secs(60);
const VALUE: &[u8] = b"a value that the test finds in a table";
const KEY_COUNT: u32 = 300;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn setup(dir: &Path, name: &str) -> Setup {
    Setup::new(dir.join(name)).with("shards", "1").with("partition-bits", "7").with("spin", "0s")
}

fn fill(node: &Server) {
    create_namespace(|| node.cli(&["ns", "create", "data", "--compression", "none"]));
    let namespace = node.client().namespace("data").unwrap();
    for key in 0..KEY_COUNT {
        eventually("the key is written", TIMEOUT, || {
            namespace.put(&key.to_le_bytes(), VALUE).is_ok()
        });
    }
}

/// The node's tables that contain the value, each with its first offset.
fn tables(node: &Server) -> Vec<(PathBuf, u64)> {
    let dir = fs::read_dir(node.setup().data_dir().join("shard-000/table")).unwrap();
    let find = |path: PathBuf| {
        let at = fs::read(&path).ok()?.windows(VALUE.len()).position(|it| it == VALUE)?;
        Some((path, at as u64))
    };
    dir.filter_map(|entry| find(entry.unwrap().path())).collect()
}

/// Compacts the node, and changes a byte of a value in the new table.
fn damage(node: &Server, id: &str) -> (fs::File, u64) {
    let _ = node.cli(&["compact", "--node", id]).expect_code(0);
    eventually("one table remains", TIMEOUT, || tables(node).len() == 1);
    let (path, at) = tables(node).remove(0);
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"A", at).and_then(|()| file.sync_all()).unwrap();
    (file, at)
}

#[test]
fn damage_on_the_only_replica_fails_the_backup_and_keeps_the_earlier_one() {
    for is_uploaded_by_node in [false, true] {
        let dir = scratch();
        let target = dir.path().join("target");
        let node = match is_uploaded_by_node {
            true => setup(dir.path(), "node").with("backup", text(&target)).start(),
            false => setup(dir.path(), "node").start(),
        };
        if is_uploaded_by_node {
            node.await_log("a backup was made");
        }
        let back_up = |keep| node.cli(&["backup", text(&target), "--keep", keep, "--json"]);
        let intact = back_up("1h").expect_code(0).json()["name"].clone();
        fill(&node);
        let (table, at) = damage(&node, "1");

        let made = back_up("1ms").expect_code(4).json();
        assert_eq!(made["damaged_nodes"], json!([1]), "{made}");
        assert!(made["damaged_namespaces"].as_array().unwrap().contains(&json!("data")), "{made}");
        assert_eq!(made["copied_by_nodes"] != 0, is_uploaded_by_node, "{made}");
        let listed = annulus(["backup", "list", text(&target), "--json"]).json();
        assert_eq!(listed["backups"][0]["name"], intact, "{listed}");
        let _ = annulus(["backup", "verify", text(&target)]).expect_code(1);
        node.await_log("damaged block");

        let other = setup(dir.path(), "other").start();
        let restore = |name| other.cli(&["restore", text(&target), "--ns", name, "--json"]);
        let restored = restore("data").expect_code(1).json();
        assert_eq!(restored["damaged_namespaces"], json!(["data"]), "{restored}");
        let _ = other.cli(&["get", "annulus:restore-in-progress", "--ns", "data"]).expect_code(0);

        // The drive returns the block again, so its damaged copy must not be reused.
        table.write_all_at(&VALUE[..1], at).and_then(|()| table.sync_all()).unwrap();
        let _ = back_up("1h").expect_code(0);
        assert_eq!(restore("data=again").expect_code(0).json()["keys"], KEY_COUNT);
    }
}

#[test]
fn damage_beside_intact_replicas_leaves_the_backup_exact() {
    let dir = scratch();
    let (target, first) = (dir.path().join("target"), setup(dir.path(), "1").start());
    let join = |name| setup(dir.path(), name).with("join", &first.client.to_string()).start();
    let others = ["2", "3"].map(join);
    eventually("the nodes have joined", TIMEOUT, || first.is_settled(3));
    fill(&first);
    damage(&others[0], "2");

    let made = first.cli(&["backup", text(&target), "--json"]).expect_code(0).json();
    assert_eq!((&made["damaged_nodes"], &made["damaged_namespaces"]), (&json!([2]), &json!([])));
    let _ = annulus(["backup", "verify", text(&target)]).expect_code(0);
    let restored = first.cli(&["restore", text(&target), "--ns", "data=copy", "--json"]);
    assert_eq!(restored.expect_code(0).json()["keys"], KEY_COUNT);
    eventually("the node has found its damage", TIMEOUT, || {
        let status = others[0].cli(&["repair", "--status", "--json"]).json();
        status["scrub_damaged"] != 0
    });
}
