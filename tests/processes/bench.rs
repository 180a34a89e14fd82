//! The figures of `annulus-bench run`, compared with those of a real server.

use serde_json::Value;

use crate::support::server::{Server, Setup, load, scratch};

fn run(server: &Server, flags: &str) -> Value {
    load(server, &flags.split_whitespace().collect::<Vec<_>>())
}

fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a count"))
}

#[test]
fn cas_under_contention_counts_conflicts_and_no_errors() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    for flags in ["--keys 1", "--keys 4 --depth 8", "--keys 64 --verify"] {
        let report = run(&server, &format!("--workload cas --conns 8 --ops 1000 {flags}"));
        assert!(report["errors"] == 0 && report["lost"].is_null(), "{report}");
        assert_eq!(report["wrong"].as_u64().unwrap_or(0), 0, "{report}");
        let (writes, conflicts) =
            (count(&report["writes_us"]["count"]), count(&report["conflicts"]));
        assert!(conflicts < writes, "{report}");
        assert!(flags.contains("verify") || (writes == 1000 && conflicts > 0), "{report}");
    }
}

#[test]
fn batches_return_the_result_of_each_operation() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    let report = run(&server, "--workload a --batch 8 --conns 2 --keys 200 --ops 400 --verify");
    assert!(report["ops"] == 400 && report["errors"] == 0 && report["wrong"] == 0, "{report}");
}

#[test]
fn disk_writes_of_a_run_shorter_than_the_metrics_cache_are_measured() {
    let dir = scratch();
    let server =
        Setup::new(dir.path().join("data")).with("shards", "1").with("durability", "sync").start();
    let admin = server.admin;
    let report = run(&server, &format!("--workload put --conns 1 --ops 1 --admin {admin}"));
    assert!(report["server"]["disk_write_bytes_per_user_byte"].as_f64() > Some(1.0), "{report}");
    assert!(report["warnings"].to_string().contains("only the log"), "{report}");
}
