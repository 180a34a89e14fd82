//! The figures of `annulus-bench run`, compared with those of a real server.

use serde_json::Value;

use crate::support::nodes::Nodes;
use crate::support::server::{Server, Setup, bench, load, plain_command, scratch};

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
    for flags in ["--keys 1", "--keys 4 --depth 8", "--keys 64 --verify", "--keys 4 --driver"] {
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

#[test]
fn linearizable_writes_of_a_busy_key_succeed_with_idempotency_keys() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "1").start();
    let _ = server.cli(&["ns", "create", "exact", "--mode", "linearizable"]).expect_code(0);
    for flags in ["--depth 16", "--batch 16", "--depth 16 --driver"] {
        let report = run(
            &server,
            &format!("--ns exact --workload put --keys 2 --conns 8 --ops 1024 {flags}"),
        );
        assert!(report["ops"] == 1024 && report["errors"] == 0, "{flags}: {report}");
    }
}

#[test]
fn run_with_the_driver_survives_and_marks_a_killed_node() {
    use std::io::BufRead as _;
    use std::process::Stdio;

    let dir = scratch();
    let nodes = Nodes::start(dir.path(), 3);
    let _ = nodes.cli(1, &["ns", "create", "exact", "--mode", "linearizable"]).expect_code(0);
    let (lost, page) = (nodes.client_address(1).to_string(), dir.path().join("page.html"));
    let flags = "run --json --progress --driver --ns exact --workload a --verify --keys 400 --rate 200 --duration 4s";
    let mut command = plain_command(bench());
    command.args(flags.split(' ')).args(["--addr", &lost, "--html"]).arg(&page);
    let mut running = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = std::io::BufReader::new(running.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().starts_with("run 1 s")));
    nodes.kill_nine(1);
    let report: Value =
        serde_json::from_slice(&running.wait_with_output().unwrap().stdout).unwrap();
    assert!(report["wrong"] == 0 && report["lost"].is_null(), "{report}");
    // Without the driver's retries, a third of the later requests would fail.
    assert!(count(&report["ops"]) > 750, "{report}");
    let losses = report["failover"]["losses"].as_array().unwrap();
    assert!(
        losses.iter().any(|it| it["address"] == *lost && it["back_seconds"].is_null()),
        "{report}"
    );
    assert!(std::fs::read_to_string(page).unwrap().contains(&format!(">{lost} lost<")));
}
