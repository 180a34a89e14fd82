//! A cluster that grows under load and shrinks again: real processes, started and drained as the
//! nodes themselves request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::nodes::Nodes;
use crate::support::server::{StopOnDrop, eventually, scratch};

/// Time for a node to join or leave.
const SCALED: Duration = Duration::from_secs(240);
const KEYS: u32 = 100;

#[test]
#[ignore = "slow"]
fn cluster_scales_up_under_load_and_back_down_when_idle() {
    let dir = scratch();
    let how = [
        "--partition-bits=8",
        "--scale-after=2s",
        "--scale-horizon=10s",
        // Only the request rate counts: the machine may be busy with other work.
        "--scale-latency=1h",
        "--scale-rate=20",
    ];
    let nodes = Nodes::start_with(&dir.path().join("dev"), 3, &["--scale=4"], &how);
    let members = || {
        let status = nodes.cli(1, &["status", "--json"]).expect_code(0).json();
        let is_settled = status["partitions_left"] == 0;
        (is_settled, status["nodes"].as_array().unwrap().len())
    };
    eventually("the three know one another", SCALED, || members() == (true, 3));

    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for node in 1..=3 {
            let store = nodes.namespace(node, "default");
            let is_over = &is_over;
            scope.spawn(move || {
                for key in (0..KEYS).cycle() {
                    if is_over.load(Ordering::Relaxed) {
                        return;
                    }
                    // A write that fails is repeated in the next round.
                    let _ = store.put(format!("key-{key}").as_bytes(), b"value");
                }
            });
        }
        eventually("a fourth has joined", SCALED, || members() == (true, 4));
    });
    eventually("it has left again", SCALED, || members() == (true, 3));
    let fourth = dir.path().join("dev/node-4");
    eventually("nothing of it stays", SCALED, || !fourth.exists());
    for key in 0..KEYS {
        let found = nodes.cli(2, &["get", &format!("key-{key}")]).expect_code(0);
        assert_eq!(found.stdout, b"value");
    }
}
