//! Three real processes whose partitions are split under writes: no acknowledged write is lost,
//! then or after `kill -9`, and a node that was down splits when it restarts.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions};

use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, StopOnDrop, eventually, scratch};

/// Time for all nodes to complete a request.
const SETTLED: Duration = Duration::from_secs(120);
/// Number of keys of each writer.
const KEYS: u64 = 200;

fn start(dir: &Path, base: u16, all: &str) -> Vec<Server> {
    thread::scope(|scope| {
        let start = |index: u16| {
            Setup::new(dir.join(format!("node-{}", index + 1)))
                .with("shards", "2")
                .with("partition-bits", "7")
                .with("peer-listen", &format!("127.0.0.1:{}", base + index))
                .with("join", all)
                .start()
        };
        let starting: Vec<_> = (0..3).map(|index| scope.spawn(move || start(index))).collect();
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

fn namespace(servers: &[&Server]) -> BlockingNamespace {
    let options = ClientOptions {
        timeout: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(10),
        ..ClientOptions::new(servers.iter().map(|server| server.client.to_string()))
    };
    BlockingClient::connect(options).unwrap().namespace("default").unwrap()
}

/// Whether the node has this many partitions, none of them moving.
fn has_partitions(server: &Server, count: u64) -> bool {
    let status = server.cli(&["status", "--json"]).expect_code(0).json();
    status["partitions"] == count && status["partitions_left"] == 0
}

/// Writes increasing numbers until stopped. Returns the last round that was acknowledged for every
/// key, and the longest time without a reply.
fn write(
    store: &BlockingNamespace,
    writer: u64,
    over: &AtomicBool,
    written: &AtomicU64,
) -> (u64, Duration) {
    let (mut whole, mut longest, mut last) = (0, Duration::ZERO, Instant::now());
    for round in 1.. {
        let mut is_whole = true;
        for key in 0..KEYS {
            if over.load(Ordering::Relaxed) {
                return (whole, longest);
            }
            let name = format!("{writer}-{key}");
            // A write that fails is repeated in the next round.
            match store.put(name.as_bytes(), format!("{round:08}").as_bytes()) {
                Ok(_) => {
                    written.fetch_add(1, Ordering::Relaxed);
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
                Err(_) => is_whole = false,
            }
        }
        if is_whole {
            whole = round;
        }
    }
    unreachable!("rounds do not end")
}

#[test]
fn partitions_split_under_load_without_data_loss() {
    let dir = scratch();
    let base = free_ports(3, 1);
    let all: Vec<String> = (0..3).map(|index| format!("127.0.0.1:{}", base + index)).collect();
    let mut nodes = start(dir.path(), base, &all.join(","));
    eventually("the three know one another", SETTLED, || {
        nodes.iter().all(|node| has_partitions(node, 16))
    });
    let (over, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let store = namespace(&[&nodes[0], &nodes[1], &nodes[2]]);
    let rounds = thread::scope(|scope| {
        let _stop = StopOnDrop(&over);
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let (store, over, written) = (&store, &over, &written);
                scope.spawn(move || write(store, writer, over, written))
            })
            .collect();
        for (node, count) in [(0, 32), (1, 64)] {
            let before = written.load(Ordering::Relaxed);
            eventually("there is a load", SETTLED, || {
                written.load(Ordering::Relaxed) > before + 4 * KEYS
            });
            let reply = nodes[node].cli(&["split", "--json"]).expect_code(0).json();
            assert_eq!(reply["partitions"], count);
            eventually("all have split", SETTLED, || {
                nodes.iter().all(|node| has_partitions(node, count))
            });
        }
        // One node is down, and splits when it restarts.
        let away = nodes.remove(2).kill_nine();
        let _ = nodes[0].cli(&["split"]).expect_code(0);
        let before = written.load(Ordering::Relaxed);
        eventually("two go on", SETTLED, || written.load(Ordering::Relaxed) > before + KEYS);
        nodes.push(away.start());
        eventually("all have split", SETTLED, || {
            nodes.iter().all(|node| has_partitions(node, 128))
        });
        over.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().unwrap()).collect::<Vec<_>>()
    });
    eprintln!("longest pauses of writers: {:?}", rounds.iter().map(|it| it.1).collect::<Vec<_>>());
    assert!(rounds.iter().all(|(whole, _)| *whole > 0), "{rounds:?}");
    // All nodes restart from their disks, and each is checked separately.
    let nodes: Vec<Server> = nodes.into_iter().map(|node| node.kill_nine().start()).collect();
    eventually("all are there again", SETTLED, || {
        nodes.iter().all(|node| has_partitions(node, 128))
    });
    for node in &nodes {
        eventually("it agrees with the others", SETTLED, || {
            node.cli(&["repair", "--status"]).code == 0
        });
        let store = namespace(&[node]);
        for (writer, (whole, _)) in (0u64..).zip(&rounds) {
            for key in 0..KEYS {
                let found = store.get(format!("{writer}-{key}").as_bytes()).unwrap().unwrap();
                let round: u64 = String::from_utf8(found).unwrap().parse().unwrap();
                assert!(round >= *whole, "{writer}-{key}: {round} after {whole}");
            }
        }
    }
}
