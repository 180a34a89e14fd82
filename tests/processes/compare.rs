//! `annulus-bench compare` and `annulus-bench failover` with real servers.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::server::{bench, binary, plain_command, scratch};

#[test]
#[ignore = "slow"]
fn compare_reports_every_server_and_removes_only_its_own_files() {
    let dir = scratch();
    fs::create_dir(dir.path().join("annulus")).expect("a new directory");
    fs::write(dir.path().join("annulus/mine"), "kept").expect("a new file");
    let flags = "compare --with annulus --keys 500 --conns 2 --duration 1s --rounds 1 --memory-mb 256 \
                 --workloads get-4 --dir . --html page.html --svg chart.svg --json --baseline";
    let output = plain_command(bench())
        .args(flags.split_whitespace())
        .arg(binary())
        .current_dir(dir.path())
        // The servers must ignore the user's configuration.
        .env("ANNULUS_CONFIG", "missing.toml")
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let workload = &serde_json::from_slice::<Value>(&output.stdout).expect("JSON")[0];
    assert_eq!(workload["servers"][0][0], "annulus, keeps all but the last second");
    assert_eq!(workload["servers"][1][1]["hits"], 1.0);
    let details = &workload["details"];
    assert_eq!(details[1]["server"], "baseline");
    assert_eq!(details[1]["rounds"].as_array().map(Vec::len), Some(1), "without the warm-up");
    assert!(details[0]["limits"][0]["limit"].is_number(), "{details}");
    assert_eq!(details[0]["limits"][0]["limit"], details[1]["limits"][0]["limit"]);

    let read = |name: &str| fs::read_to_string(dir.path().join(name)).expect("a file");
    assert!(read("page.html").contains("--memory 256MiB"));
    let backend = details[0]["server_io"].as_str().expect("a back end");
    assert!(["uring", "threads"].contains(&backend), "{backend}");
    assert!(read("page.html").contains(&format!("back end of Annulus: {backend}.")));
    assert!(read("chart.svg").contains(">annulus<") && !read("chart.svg").contains("baseline"));
    assert_eq!(read("annulus/mine"), "kept");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 3);
}

#[test]
#[ignore = "slow"]
fn compare_removes_its_servers_after_sigterm() {
    let dir = scratch();
    let flags = "compare --with annulus --keys 500 --conns 2 --duration 1s --rounds 600 --workloads get-1 --dir .";
    let mut compare = plain_command(bench())
        .args(flags.split_whitespace())
        .current_dir(dir.path())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let stderr = BufReader::new(compare.stderr.take().expect("a pipe"));
    let mut messages = stderr.lines().map_while(Result::ok);
    assert!(messages.any(|line| line.contains("reads, one at a time")));
    let kill = format!("kill -TERM {}", compare.id());
    assert!(Command::new("sh").args(["-c", &kill]).status().expect("a shell starts").success());
    // The message depends on the system call that the signal has interrupted.
    let last = messages.last();
    let status = compare.wait().expect("the program ends");
    assert!(status.code().is_some_and(|code| code != 0), "{status}: {last:?}");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 0);
}

#[test]
#[ignore = "slow"]
fn compare_measures_a_cluster_in_every_mode_with_tls() {
    let dir = scratch();
    let flags = "compare --nodes 3 --tls clients --with annulus --keys 30 --conns 3 --duration 1s --rounds 1 \
                 --modes lww,linearizable,redis --workloads get-1 --dir . --json --annulus small \
                 --memory-mb 256 --cache-mb 8 --html page.html";
    // Small nodes start faster. A shell writes the script, because a file that this process has open cannot be run.
    let script = format!(
        "#!/bin/sh\nANNULUS_PARTITION_BITS=6 ANNULUS_SEGMENT_SIZE=1MiB exec '{}' \"$@\"",
        binary().display()
    );
    let write = ["-c", "printf %s \"$0\" > small && chmod +x small", &script];
    let written = Command::new("sh").args(write).current_dir(dir.path()).status();
    assert!(written.expect("a shell starts").success());
    let output = plain_command(bench())
        .args(flags.split_whitespace())
        .current_dir(dir.path())
        // The load must ignore the user's configuration.
        .env("ANNULUS_TLS_CA", "missing.pem")
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let workload = &serde_json::from_slice::<Value>(&output.stdout).expect("JSON")[0];
    assert_eq!(workload["tls"], "clients");
    for (index, name) in
        ["annulus lww", "annulus linearizable", "annulus redis"].into_iter().enumerate()
    {
        let details = &workload["details"][index];
        assert_eq!(details["server"], name);
        assert!(details["guarantee"].to_string().contains("2 of 3 nodes"), "{details}");
        assert!(details["rounds"][0]["server"]["cpu_us_per_op"].is_number(), "{details}");
        assert!(!details["warnings"].to_string().contains("of 3 nodes"), "{details}");
    }
    let page = fs::read_to_string(dir.path().join("page.html")).expect("a file");
    assert!(
        page.contains("--memory 256MiB --cache-size 8MiB") && page.contains("Each node: 256 MiB")
    );
    assert_eq!(
        fs::read_dir(dir.path()).expect("a directory").count(),
        2,
        "the script and the page"
    );
}

#[test]
#[ignore = "slow"]
fn failover_measures_or_skips_each_event_and_removes_its_files() {
    let dir = scratch();
    let flags = "failover --targets annulus --events kill,cut-off --duration 200ms --rate 40 --svg plot.svg --json";
    let output = plain_command(bench())
        .args(flags.split_whitespace())
        .current_dir(dir.path())
        .env("TMPDIR", dir.path())
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let list = |value: &Value| value.as_array().expect("an array").clone();
    let (results, skipped) = (list(&report["results"]), list(&report["skipped"]));
    // Only the second event requires root.
    let events: Vec<_> = results.iter().chain(&skipped).map(|it| it["event"].as_str()).collect();
    assert!(!results.is_empty() && events == [Some("kill"), Some("cut-off")], "{report}");
    for result in &results {
        let kinds = list(&result["kinds"]);
        assert_eq!(kinds.len(), 4, "{result}");
        assert!(kinds.iter().all(|it| it["failed"].as_u64() < it["requests"].as_u64()), "{result}");
    }
    let plot = fs::read_to_string(dir.path().join("plot.svg")).expect("a file");
    assert_eq!(plot.matches("class=\"event\"").count(), results.len(), "{plot}");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1);
}
