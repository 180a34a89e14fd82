//! Real processes that change their placement version under writes, with a `kill -9` in the middle.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use annulus_net::client::BlockingNamespace;
use annulus_node::metadata::upgrade::LEVELS;
use serde_json::Value;

use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, StopOnDrop, annulus, eventually, scratch};

/// Time for all partitions to complete their moves.
const SETTLED: Duration = Duration::from_secs(240);
const KEYS: usize = 200;

/// Five nodes with the same list of members.
fn listed(dir: &Path) -> [Setup; 5] {
    let base = free_ports(5, 2);
    let address = |index: u16, more: u16| format!("127.0.0.1:{}", base + 2 * index + more);
    let all = (0..5).map(|index| address(index, 0)).collect::<Vec<_>>().join(",");
    [0, 1, 2, 3, 4].map(|index: u16| {
        Setup::new(dir.join(format!("node-{}", index + 1)))
            .with("shards", "4")
            .with("partition-bits", "9")
            .with("peer-listen", &address(index, 0))
            .with("listen", &address(index, 1))
            .with("join", &all)
    })
}

fn start_all(setups: &[Setup]) -> Vec<Server> {
    thread::scope(|scope| {
        let starting: Vec<_> = setups.iter().map(|it| scope.spawn(|| it.start())).collect();
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// The reply of `ring`, once the node knows the shards of all others.
fn ring(node: &Server) -> Value {
    let mut ring = Value::Null;
    eventually("the imbalance is known", SETTLED, || {
        ring = node.cli(&["ring", "--json"]).expect_code(0).json();
        ring["imbalance"].is_object()
    });
    ring
}

fn fullest_shard(ring: &Value) -> f64 {
    ring["imbalance"]["fullest_shard"].as_f64().unwrap()
}

/// Writes increasing numbers until stopped. Returns the last acknowledged number of each key.
fn write(store: &BlockingNamespace, is_over: &AtomicBool, written: &AtomicUsize) -> Vec<usize> {
    let mut acknowledged = vec![0; KEYS];
    for number in (1..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let key = number % KEYS;
        if store.put(format!("key-{key}").as_bytes(), number.to_string().as_bytes()).is_ok() {
            acknowledged[key] = number;
            written.fetch_add(1, Ordering::Relaxed);
        }
    }
    acknowledged
}

#[test]
fn placement_changes_on_request_under_writes_and_survives_kills() {
    let dir = scratch();
    let mut setups = listed(dir.path());
    // The planner is new, so only the reply of this node prevents the automatic change.
    setups[3] = setups[3].restarted();
    let mut nodes = start_all(&setups);
    eventually("the five know one another", SETTLED, || nodes.iter().all(|it| it.is_settled(5)));
    let before = ring(&nodes[0]);
    assert!(before["placement_version"] == 1 && fullest_shard(&before) > 1.15, "{before}");
    let refused = nodes[0].cli(&["rebalance"]).expect_code(1);
    assert!(refused.stderr.contains("run `annulus finalize`"), "{refused:?}");
    eventually("it is finalized", SETTLED, || nodes[0].cli(&["finalize"]).code == 0);
    assert_eq!(ring(&nodes[0]), before, "finalizing moves nothing");

    // Keys that are not written again reach their new replicas only by the moves.
    let store = nodes[1].namespace();
    for key in 0..KEYS {
        eventually("it is written", SETTLED, || {
            store.put(format!("old-{key}").as_bytes(), b"v").is_ok()
        });
    }
    let (is_over, written) = (AtomicBool::new(false), AtomicUsize::new(0));
    let acknowledged = thread::scope(|scope| {
        let stop = StopOnDrop(&is_over);
        let writer = scope.spawn(|| write(&store, &is_over, &written));
        let wait_for_writes = || {
            let count = written.load(Ordering::Relaxed) + KEYS;
            eventually("it is written to", SETTLED, || written.load(Ordering::Relaxed) > count);
        };
        wait_for_writes();
        // The moves cannot end while this node is down, so the next kill interrupts them.
        let down = nodes.remove(4).kill_nine();
        eventually("the change is accepted", SETTLED, || nodes[0].cli(&["rebalance"]).code == 0);
        wait_for_writes();
        assert_ne!(nodes[0].status()["partitions_left"], 0);
        let planner = nodes.remove(0).kill_nine();
        nodes.push(planner.start());
        nodes.push(down.start());
        eventually("all partitions have moved", SETTLED, || {
            nodes.iter().all(|it| ring(it)["placement_version"] == 2 && it.is_settled(5))
        });
        wait_for_writes();
        drop(stop);
        writer.join().unwrap()
    });

    let after = ring(&nodes[0]);
    assert!(fullest_shard(&after) <= 1.15, "{after}");
    assert!(after["imbalance"]["busiest_first_replica"].as_f64().unwrap() <= 1.3, "{after}");
    let again = nodes[0].cli(&["rebalance", "--json", "--wait"]).expect_code(0).json();
    assert_eq!(again["changed"], false);
    let stopped: Vec<Setup> = nodes.into_iter().map(Server::kill_nine).collect();
    let nodes: Vec<Server> = stopped.iter().map(Setup::start).collect();
    nodes.iter().for_each(|node| assert_eq!(ring(node), after));
    let store = nodes[0].namespace();
    let read = |name: String| {
        let mut found = None;
        eventually("it is read", SETTLED, || {
            store.get(name.as_bytes()).map(|it| found = it).is_ok()
        });
        String::from_utf8(found.unwrap_or_else(|| panic!("{name} is lost"))).unwrap()
    };
    for (key, number) in acknowledged.into_iter().enumerate().filter(|(_, number)| *number > 0) {
        assert!(read(format!("key-{key}")).parse::<usize>().unwrap() >= number, "key-{key}");
    }
    (0..KEYS).for_each(|key| assert_eq!(read(format!("old-{key}")), "v"));
}

#[test]
#[ignore = "slow"]
fn new_cluster_from_a_list_is_balanced_without_a_command() {
    let dir = scratch();
    let mut setups = listed(dir.path());
    setups[4] = setups[4].clone().with("dc", "other");
    // A node that starts before the others serves no keys. Those that it accepts afterwards survive the moves.
    let first = setups[0].start();
    let _ = first.cli(&["put", "early", "v"]).expect_code(4);
    let others = start_all(&setups[1..]);
    let written = Vec::from_iter((0..20).map(|key| format!("key-{key}")));
    for key in &written {
        eventually("the key is written", SETTLED, || first.cli(&["put", key, "v"]).code == 0);
    }
    eventually("all partitions have moved", SETTLED, || {
        let mut nodes = others.iter().chain([&first]);
        nodes.all(|it| ring(it)["placement_version"] == 2 && it.is_settled(5))
    });
    let status = first.status();
    assert_eq!(status["level"], LEVELS.highest);
    let rows = status["nodes"].as_array().unwrap();
    assert_eq!(rows.iter().filter(|row| row["dc"] == "other").count(), 1, "{status}");
    assert_eq!(first.cli(&["rebalance", "--json"]).expect_code(0).json()["changed"], false);
    for key in &written {
        eventually("it is read", SETTLED, || others[0].cli(&["get", key]).stdout == b"v");
    }
    let _ = others[0].cli(&["cert", "ca"]).expect_code(0);
}

#[test]
fn status_waits_until_a_new_cluster_has_the_newest_formats() {
    // The status is wrong only between the last connection and the change that follows it.
    for _ in 0..3 {
        let dir = scratch();
        let base = free_ports(3, 2);
        let address = |offset: u16| format!("127.0.0.1:{}", base + offset);
        let _nodes = [0, 1, 2].map(|index| {
            Setup::new(dir.path().join(format!("node-{index}")))
                .with("peer-listen", &address(index))
                .with("listen", &address(3 + index))
                .with("join", &[0, 1, 2].map(address).join(","))
                .spawn()
        });
        let first = address(3);
        let wait = ["status", "--wait", "--all-up", "--timeout", "60s", "--json", "--addr", &first];
        assert_eq!(annulus(wait).expect_code(0).json()["level"], LEVELS.highest);
    }
}

#[test]
fn new_cluster_balances_the_shards_of_joining_nodes() {
    let dir = scratch();
    let node = |name: &str, shards| {
        let peer = format!("127.0.0.1:{}", free_ports(1, 1));
        Setup::new(dir.path().join(name)).with("shards", shards).with("peer-listen", &peer)
    };
    let first = node("first", "1").with("partition-bits", "9").start();
    let _ = first.cli(&["ns", "set", "default", "--n", "1"]).expect_code(0);
    let _second = node("second", "8").with("join", &first.client.to_string()).start();
    eventually("both have their share", SETTLED, || first.is_settled(2));
    let ring = ring(&first);
    assert_eq!(ring["placement_version"], 2);
    let mut loads = [0; 8];
    let replicas = ring["rows"].as_array().unwrap().iter().map(|row| &row["replicas"][0]);
    for replica in replicas.filter(|replica| replica["node"] == 2) {
        loads[usize::try_from(replica["shard"].as_u64().unwrap()).unwrap()] += 1;
    }
    // The share of each shard is 4 of the 64 partitions, and its cap is 5.
    assert!(loads.iter().all(|load| *load <= 5), "{loads:?}");
    assert_eq!(first.cli(&["rebalance", "--json"]).expect_code(0).json()["changed"], false);
}
