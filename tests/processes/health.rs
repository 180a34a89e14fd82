//! The health signals and `drain`, with real processes that are drained, killed or stalled.

use std::path::Path;
use std::time::Duration;

use crate::support::server::{Server, Setup, eventually, scratch};
use crate::support::volume::Volume;

const TIMEOUT: Duration = Duration::from_secs(60);

fn get(node: &Server, path: &str) -> (u16, String) {
    node.http(&format!("GET {path} HTTP/1.0\r\n\r\n"))
}

/// Waits until the metric, the console, `status` and `top` all show this state.
fn await_state(node: &Server, state: &str) {
    let number = ["healthy", "degraded", "unavailable"].iter().position(|it| *it == state).unwrap();
    let line = format!("cluster health: {state}");
    eventually(&line, TIMEOUT, || {
        get(node, "/metrics").1.contains(&format!("\nannulus_cluster_health {number}\n"))
            && get(node, "/cluster").1.contains(&format!("\"state\":\"{state}\""))
            && node.status()["health"]["state"] == state
            && node.cli(&["status"]).text().contains(&line)
            && node.cli(&["top", "--interval", "100ms"]).text().contains(&line)
    });
}

fn small(dir: &Path) -> Setup {
    Setup::new(dir).with("partition-bits", "7")
}

#[test]
fn drains_keep_the_quorum_and_its_loss_shows_everywhere() {
    let dir = scratch();
    let first = small(&dir.path().join("1")).start();
    let join = |name: &str| {
        Setup::new(dir.path().join(name)).with("join", &first.client.to_string()).start()
    };
    let (mut second, third) = (join("2"), join("3"));
    let _ = first.cli(&["status", "--wait"]).expect_code(0);
    await_state(&first, "healthy");
    eventually("any node can stop", TIMEOUT, || get(&third, "/safe-to-stop").0 == 200);

    // A frozen node receives the request to stop when it resumes.
    third.signal(libc::SIGSTOP);
    let stop = first.client().admin("members.stop", r#"{"node": 3}"#, Some(Duration::from_secs(2)));
    third.signal(libc::SIGCONT);
    assert!(stop.unwrap_err().to_string().contains("has expired"));
    eventually("it ignores the request", TIMEOUT, || third.stderr().contains("expired request"));
    await_state(&first, "healthy");
    let _ = first.cli(&["repair"]).expect_code(0);

    // Two drains at the same time, through different nodes.
    let announce = |through: &Server, node: &str| {
        through.cli(&["drain", node, "--for", "1h", "--keep-running"]).code == 0
    };
    let accepted = std::thread::scope(|scope| {
        let other = scope.spawn(|| announce(&second, "2"));
        [announce(&third, "3"), other.join().unwrap()]
    });
    assert_ne!(accepted, [true, true]);
    eventually("the announcements are withdrawn", TIMEOUT, || {
        for node in ["2", "3"] {
            let _ = first.cli(&["drain", node, "--cancel"]).expect_code(0);
        }
        first.cli(&["drain", "1", "--check"]).code == 0
    });

    let _ = first.cli(&["drain", "2", "--for", "1h"]).expect_code(0);
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", second.pid()));
    assert_eq!(descriptors.map_or(0, Iterator::count), 0, "`drain` waits for the exit");
    assert!(second.wait(TIMEOUT).unwrap().success());
    await_state(&first, "degraded");
    eventually("a node that is down can be drained", TIMEOUT, || {
        first.cli(&["drain", "2", "--for", "1h"]).code == 0
    });
    assert!(first.cli(&["status"]).text().contains(" drained "));
    let refusal = third.cli(&["drain", "3", "--for", "1h"]).expect_code(1).stderr;
    assert!(refusal.contains("node 2 is drained") && refusal.contains("--force"), "{refusal}");
    let _ = first.cli(&["drain", "3", "--check"]).expect_code(1);
    eventually("the probe refuses too", TIMEOUT, || get(&third, "/safe-to-stop").0 == 503);
    assert_eq!(get(&first, "/ready").0, 200);
    let _ = first.cli(&["put", "k", "v"]).expect_code(0);
    assert!(first.cli(&["repair"]).expect_code(1).stderr.contains("node 2 cannot be reached"));

    let _ = first.cli(&["drain", "3", "--for", "1h", "--force"]).expect_code(0);
    await_state(&first, "unavailable");
    assert_eq!((get(&first, "/ready").0, get(&first, "/health").0), (503, 200));
}

#[test]
#[ignore = "needs root"]
fn frozen_disk_of_an_idle_node_is_reported_until_it_thaws() {
    let dir = scratch();
    // Declared first, so that the disk thaws before the node is ended.
    let node;
    let volume = Volume::mount(&dir.path().join("disk"));
    node = small(&dir.path().join("disk/data")).start();
    volume.freeze();
    eventually("/ready reports it", TIMEOUT, || get(&node, "/ready").1.contains("stalled disk"));
    let (status, health) = get(&node, "/health");
    assert!(status == 503 && health.contains("disk_stalled"), "{health}");
    await_state(&node, "unavailable");
    assert!(node.cli(&["status"]).text().contains("node 1 has a stalled disk"));
    volume.thaw();
    // The log is on the same disk.
    eventually("it is logged", TIMEOUT, || node.stderr().contains("the disk is stalled"));
    await_state(&node, "healthy");
    eventually("the node is ready again", TIMEOUT, || get(&node, "/ready").0 == 200);
}

#[test]
#[ignore = "needs ptrace"]
fn stopped_shard_thread_is_reported_until_it_runs() {
    let dir = scratch();
    let node = small(dir.path()).start();
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let is_shard_0 = |path: &std::path::PathBuf| {
        std::fs::read_to_string(path.join("comm")).is_ok_and(|name| name.starts_with("annulus-0"))
    };
    // The shard is older than the helper threads that inherit its name.
    let id_of = |path: std::path::PathBuf| path.file_name()?.to_str()?.parse().ok();
    let shards = threads.map(|entry| entry.unwrap().path()).filter(is_shard_0);
    let thread: libc::pid_t = shards.filter_map(id_of).next().unwrap();
    // SAFETY: these requests use no memory, and concern a thread of this test's own child.
    let trace = |request| unsafe { libc::ptrace(request, thread, 0usize, 0usize) } == 0;
    assert!(trace(libc::PTRACE_SEIZE), "ptrace is not permitted");
    assert!(trace(libc::PTRACE_INTERRUPT));
    let reported = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        eventually("/ready reports it", TIMEOUT, || {
            get(&node, "/ready").1.contains("stalled shard")
        });
        [get(&node, "/metrics").1, get(&node, "/cluster").1]
    }));
    // A traced thread would keep the process from being reaped.
    assert!(trace(libc::PTRACE_DETACH));
    let [metrics, console] = reported.unwrap();
    assert!(metrics.contains("annulus_node_fault{fault=\"shard_stalled\"} 1"), "{metrics}");
    assert!(console.contains("node 1 has a stalled shard"), "{console}");
    await_state(&node, "healthy");
}
