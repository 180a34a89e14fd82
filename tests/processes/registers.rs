//! Keys of a linearizable namespace on three real processes: counters that many clients increment
//! by compare-and-set through all nodes, while one node is killed and restarted.

#![expect(clippy::disallowed_methods, reason = "real processes are killed in real time")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use annulus_net::client::{BlockingNamespace, Error, ReadOptions, WriteOptions};
use annulus_net::wire::Condition;

use crate::support::nodes::{Nodes, free_ports};
use crate::support::server::{Setup, StopOnDrop, eventually, scratch};

/// Time for started nodes to connect.
const KNOWN: Duration = Duration::from_secs(60);
/// Number of clients per node.
const CLIENTS: u16 = 2;

/// One client's operations on a counter.
#[derive(Debug, Default)]
struct Raised {
    acknowledged: u64,
    unsure: u64,
    refused: u64,
}

/// Reads the counter, and writes the next number if no other client did so first.
fn raise(keys: &BlockingNamespace, key: &[u8]) -> Result<(), Error> {
    let timeout = Some(Duration::from_secs(5));
    let read = keys.read(key, &ReadOptions { timeout, ..ReadOptions::default() })?;
    let (number, condition) = match read.values.as_slice() {
        [] => (0, Condition::IfAbsent),
        [value] => {
            let number: u64 = String::from_utf8_lossy(&value.value).parse().unwrap();
            (number, Condition::IfVersion(value.version))
        }
        more => panic!("{more:?}"),
    };
    let options = WriteOptions { condition, timeout, ..WriteOptions::default() };
    keys.put_with(key, (number + 1).to_string().as_bytes(), &options).map(drop)
}

fn raise_until(keys: &BlockingNamespace, stop: &AtomicBool, acks: &AtomicU64) -> Raised {
    let mut raised = Raised::default();
    while !stop.load(Ordering::Relaxed) {
        match raise(keys, b"counter") {
            Ok(()) => {
                raised.acknowledged += 1;
                acks.fetch_add(1, Ordering::Relaxed);
            }
            // Nor was the write applied by a copy whose reply was lost: the driver retries it with
            // the same id, which the key remembers.
            Err(Error::ConditionFailed { .. } | Error::NotStarted { .. }) => raised.refused += 1,
            Err(Error::Unreachable { .. }) => thread::sleep(Duration::from_millis(20)),
            // Includes reads that failed, which change nothing.
            Err(_) => raised.unsure += 1,
        }
    }
    raised
}

fn value(nodes: &Nodes, node: u16, key: &str) -> u64 {
    let read = nodes.cli(node, &["get", key, "--ns", "counts"]).expect_code(0);
    String::from_utf8_lossy(&read.stdout).parse().unwrap()
}

#[test]
fn counter_keeps_all_acked_increments_when_a_node_is_killed() {
    let dir = scratch();
    let nodes = Nodes::start(&dir.path().join("dev"), 3);
    let _ = nodes.cli(1, &["ns", "create", "counts", "--mode", "linearizable"]).expect_code(0);
    // Written to all three replicas, or the two that remain later would be no majority.
    for (key, value) in [("begun", "1"), ("counter", "0")] {
        let put = ["put", key, value, "--ns", "counts", "--w", "all"];
        eventually("the replicas have founded their registers", KNOWN, || {
            (1..=3).all(|node| nodes.cli(node, &put).code == 0)
        });
    }
    // Keys that are not registers work independently.
    let _ = nodes.cli(1, &["put", "plain", "1", "--w", "all"]).expect_code(0);
    let clients: Vec<BlockingNamespace> = (1..=3)
        .flat_map(|node| (0..CLIENTS).map(move |_| node))
        .map(|node| nodes.namespace(node, "counts"))
        .collect();
    let (stop, acks) = (AtomicBool::new(false), AtomicU64::new(0));
    let reached = |count: u64| {
        eventually("the counter is raised", KNOWN, || acks.load(Ordering::Relaxed) >= count);
    };
    let raised: Vec<Raised> = thread::scope(|scope| {
        let (stop, acks) = (&stop, &acks);
        let raising: Vec<_> =
            clients.iter().map(|keys| scope.spawn(move || raise_until(keys, stop, acks))).collect();
        let stopper = StopOnDrop(stop);
        reached(100);
        nodes.kill_nine(2);
        let before = acks.load(Ordering::Relaxed);
        // Two of three are a majority.
        reached(before + 100);
        nodes.restart(2);
        let before = acks.load(Ordering::Relaxed);
        reached(before + 100);
        drop(stopper);
        raising.into_iter().map(|raising| raising.join().unwrap()).collect()
    });
    let acknowledged: u64 = raised.iter().map(|it| it.acknowledged).sum();
    let unsure: u64 = raised.iter().map(|it| it.unsure).sum();
    println!("{raised:?}");
    eventually("all nodes answer", KNOWN, || {
        (1..=3).all(|node| nodes.cli(node, &["get", "counter", "--ns", "counts"]).code == 0)
    });
    for node in 1..=3 {
        let counted = value(&nodes, node, "counter");
        let explained = acknowledged..=acknowledged + unsure;
        assert!(explained.contains(&counted), "{counted} of {explained:?} at node {node}");
    }

    // Scans return the values that were written.
    let exported = nodes.cli(1, &["export", "--ns", "counts"]).expect_code(0);
    let exported = String::from_utf8_lossy(&exported.stdout).into_owned();
    assert!(exported.contains("{\"key\":\"begun\",\"value\":\"1\","), "{exported}");

    // One of three is no majority: reads and writes fail, and nothing is applied.
    nodes.kill_nine(2);
    nodes.kill_nine(3);
    // At first a request may still be sent to a dead node; once that is detected, requests are
    // refused at once.
    eventually("reads are refused", KNOWN, || {
        nodes.cli(1, &["get", "begun", "--ns", "counts"]).code == 4
    });
    let put = ["put", "begun", "2", "--ns", "counts"];
    let refused = nodes.cli(1, &put).expect_code(4);
    assert!(refused.stderr.contains("not started"), "{refused:?}");
    for node in [2, 3] {
        nodes.restart(node);
    }
    eventually("what was refused never happened", KNOWN, || {
        let read = nodes.cli(1, &["get", "begun", "--ns", "counts"]);
        read.code == 0 && read.stdout == b"1"
    });
}

#[test]
#[ignore = "slow"]
fn periodic_node_syncs_registers_once_another_node_joins() {
    let (dir, base) = (scratch(), free_ports(2, 1));
    let setup = |node: u16| {
        Setup::new(dir.path().join(format!("node-{node}")))
            .with("durability", "periodic")
            .with("periodic-window", "500ms")
            .with("partition-bits", "4")
            .with("peer-listen", &format!("127.0.0.1:{}", base + node))
    };
    let first = setup(0).start();
    let _ = first.cli(&["ns", "create", "locks", "--mode", "linearizable"]).expect_code(0);
    let locks = first.client().namespace("locks").unwrap();
    let if_absent = WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() };
    let alone = locks.put_with(b"lock", b"first", &if_absent).unwrap();
    assert_eq!((alone.acks, alone.durable, alone.window_ms), (1, 0, 500));
    let again = locks.put_with(b"lock", b"second", &if_absent);
    assert!(matches!(again, Err(Error::ConditionFailed { .. })), "{again:?}");

    let second = setup(1).with("join", &first.client.to_string()).start();
    eventually("both nodes have their share", KNOWN, || first.is_settled(2));
    second.await_ready();
    assert_eq!(locks.get(b"lock").unwrap().as_deref(), Some(&b"first"[..]));
    let condition = Condition::IfVersion(alone.version);
    let joined =
        locks.put_with(b"lock", b"third", &WriteOptions { condition, ..if_absent }).unwrap();
    assert_eq!((joined.acks, joined.durable, joined.window_ms), (2, 2, 0));
}
