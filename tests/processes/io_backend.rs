//! A node on a host that refuses io_uring. `.ci/run full` runs other tests of this program under the same filter.

use crate::support::server::{Setup, load, scratch};

const WITHOUT_IO_URING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/without_io_uring.py");

#[test]
#[ignore = "needs python3"]
fn fallback_is_reported_everywhere() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).under(&[WITHOUT_IO_URING]).start();
    server.await_log("io_uring is not available");
    let status = server.cli(&["status"]).expect_code(0);
    assert!(status.text().contains("`threads`") && status.text().contains("seccomp"));
    assert_eq!(server.status()["nodes"][0]["io"], "threads");
    assert_eq!(server.stats()["io"], "threads");
    let (_, metrics) = server.http("GET /metrics HTTP/1.0\r\n\r\n");
    assert!(metrics.contains("annulus_io_backend{backend=\"threads\"} 1"));
    let report = load(&server, &["--keys", "200", "--ops", "500", "--verify"]);
    assert_eq!((&report["server_io"], &report["wrong"]), (&"threads".into(), &0.into()));

    assert_doctor_reports_fallback(server.setup());
}

fn assert_doctor_reports_fallback(setup: &Setup) {
    for (io, can_serve, grade) in [("auto", true, "costly"), ("uring", false, "fatal")] {
        let report = setup.clone().with("io", io).doctor();
        let mut findings = report["findings"].as_array().into_iter().flatten();
        assert!(findings.any(|it| it["area"] == "io" && it["grade"] == grade), "{report}");
        assert_eq!(report["can_serve"], can_serve, "{report}");
    }
}

#[test]
#[ignore = "needs python3"]
fn filter_that_refuses_only_io_uring_enter_causes_the_fallback() {
    let dir = scratch();
    let setup = Setup::new(dir.path().join("data")).under(&[WITHOUT_IO_URING, "--only-enter"]);
    assert_doctor_reports_fallback(&setup);
    assert_eq!(setup.start().stats()["io"], "threads");
}

#[test]
#[ignore = "needs python3"]
fn required_io_uring_is_refused_with_advice() {
    let dir = scratch();
    let setup = Setup::new(dir.path().join("data")).with("io", "uring");
    let refusal = setup.under(&[WITHOUT_IO_URING]).refusal().expect_code(4);
    assert!(refusal.stderr.contains("io_uring_setup"), "{}", refusal.stderr);
}

#[test]
#[ignore = "needs io_uring"]
fn back_ends_share_a_data_directory_across_crashes() {
    let dir = scratch();
    let setup = Setup::new(dir.path().join("data"));
    for (round, io) in ["threads", "uring", "threads"].into_iter().enumerate() {
        let server = setup.clone().with("io", io).start();
        for earlier in 0..round {
            assert_eq!(
                server.cli(&["get", &earlier.to_string()]).expect_code(0).text().trim(),
                "v"
            );
        }
        assert_eq!(server.cli(&["put", &round.to_string(), "v"]).code, 0);
        server.kill_nine();
    }
}
