//! Real processes whose cluster changes under constant writes and reads: nodes join, leave, and are
//! restarted one by one with a newer version.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::io::{BufRead as _, BufReader};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use annulus::upgrade::LEVELS;
use annulus_net::client::{
    BlockingClient, BlockingNamespace, ClientOptions, Read, ReadOptions, WriteOptions,
};
use annulus_net::wire::{Class, OperationFlags};
use serde_json::Value;

use crate::support::nodes::free_ports;
use crate::support::server::{
    Server, Setup, binary, eventually, last_release, make_default_sloppy, plain_command, scratch,
};

/// Time for all partitions to complete their moves.
const SETTLED: Duration = Duration::from_secs(240);
/// Number of keys that are written repeatedly.
const KEYS: u64 = 400;

fn initial_member_setup(base: u16, dir: &std::path::Path, index: u16, all: &str) -> Setup {
    let address = |more| format!("127.0.0.1:{}", base + 2 * index + more);
    Setup::new(dir.join(format!("node-{}", index + 1)))
        .with("shards", "2")
        .with("partition-bits", "9")
        .with("listen", &address(1))
        .with("peer-listen", &address(0))
        .with("join", all)
}

fn namespace(addresses: &[&Server]) -> BlockingNamespace {
    namespace_of(addresses, "default")
}

fn namespace_of(addresses: &[&Server], name: &str) -> BlockingNamespace {
    let options = ClientOptions {
        timeout: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(10),
        ..ClientOptions::new(addresses.iter().map(|server| server.client.to_string()))
    };
    BlockingClient::connect(options).unwrap().namespace(name).unwrap()
}

/// Starts the initial nodes of a cluster, and waits until they have connected.
fn found(dir: &std::path::Path, count: u16) -> Vec<Server> {
    let base = free_ports(count, 2);
    let peer = |index| format!("127.0.0.1:{}", base + 2 * index);
    let all: Vec<String> = (0..count).map(peer).collect();
    let all = all.join(",");
    let first: Vec<Server> = thread::scope(|scope| {
        let start = |index| initial_member_setup(base, dir, index, &all).start();
        let starting: Vec<_> = (0..count).map(|index| scope.spawn(move || start(index))).collect();
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    });
    eventually("they know one another", SETTLED, || {
        let is_finalized = count == 1 || first[0].status()["level"] == LEVELS.highest;
        is_finalized && first[0].is_settled(usize::from(count))
    });
    first
}

/// A node that joins the cluster of `member`.
fn joining(dir: &std::path::Path, name: &str, member: &Server) -> Setup {
    Setup::new(dir.join(name))
        .with("peer-listen", &format!("127.0.0.1:{}", free_ports(1, 1)))
        .with("join", &member.client.to_string())
}

fn read(store: &BlockingNamespace, name: &str) -> Option<Vec<u8>> {
    read_reply(store, name, OperationFlags::default()).values.pop().map(|it| it.value)
}

/// Reads a key; retries for a while if the read was not started, which a node that has just left
/// replies.
fn read_reply(store: &BlockingNamespace, name: &str, flags: OperationFlags) -> Read {
    for _ in 0..100 {
        match store.read(name.as_bytes(), &ReadOptions { flags, ..ReadOptions::default() }) {
            Err(error) if error.class() == Class::NotStarted => {
                thread::sleep(Duration::from_millis(50));
            }
            found => return found.unwrap(),
        }
    }
    panic!("{name} is not read");
}

/// Writes all keys repeatedly, and reads each back: the last acknowledged value of a key, or a
/// later one, must be present. Even keys use strict quorums. Odd keys use the namespace's sloppy
/// quorums, which promise that only if no fallback replica has counted. Returns the number of
/// rounds.
fn write_and_read(store: &BlockingNamespace, is_over: &AtomicBool, written: &AtomicU64) -> u64 {
    let mut rounds = 0u64;
    while !is_over.load(Ordering::Relaxed) {
        rounds += 1;
        for key in 0..KEYS {
            let name = format!("key-{key}");
            let value = format!("{rounds}");
            // A write with an unknown outcome is repeated in the next round.
            let is_strict = key.is_multiple_of(2);
            let flags = OperationFlags::default().with_if(is_strict, OperationFlags::STRICT);
            let options = WriteOptions { flags, ..WriteOptions::default() };
            if let Ok(put) = store.put_with(name.as_bytes(), value.as_bytes(), &options) {
                written.fetch_add(1, Ordering::Relaxed);
                let found = read_reply(store, &name, flags);
                let read = found.values.first().map(|it| it.value.as_slice());
                if is_strict || (put.primary == put.acks && found.primaries_read == found.answers) {
                    assert_eq!(read, Some(value.as_bytes()), "{name}: {put:?}, {found:?}");
                }
            }
        }
    }
    rounds
}

#[test]
#[ignore = "slow"]
fn nodes_join_and_leave_under_load() {
    let dir = scratch();
    let mut first = found(dir.path(), 3);
    // Linearizable keys do not move while a node is down.
    make_default_sloppy(|arguments| first[0].cli(arguments));
    // A replica of one namespace that became one of the other was taken to have the data of both.
    let few = ["1", "2"].map(|copies| {
        let create = ["ns", "create", copies, "--n", copies, "--mode=lww", "--availability=ap"];
        let _ = first[0].cli(&create).expect_code(0);
        let few = namespace_of(&[&first[0], &first[1]], copies);
        (0..KEYS).for_each(|key| drop(few.put(format!("key-{key}").as_bytes(), b"v").unwrap()));
        few
    });
    let has_all = |few: &BlockingNamespace| {
        let found = (0..KEYS).filter(|key| read(few, &format!("key-{key}")).is_some()).count();
        assert_eq!(found as u64, KEYS);
    };

    let (is_over, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let store = namespace(&[&first[0], &first[1], &first[2]]);
    let (leaver, joiner) = thread::scope(|scope| {
        let writer = scope.spawn(|| write_and_read(&store, &is_over, &written));
        let done = catch_unwind(AssertUnwindSafe(|| {
            eventually("there is something to move", SETTLED, || {
                written.load(Ordering::Relaxed) > KEYS
            });
            // The partitions of a stopped node cannot move, so the join halts half-way.
            let (stopped, _) = first.remove(2).terminate();
            let joiner = joining(dir.path(), "node-4", &first[1]).start();
            eventually("the fourth has a part of its share", SETTLED, || {
                joiner.stats()["counters"]["synced_records"].as_u64().unwrap() > 0
            });
            // It is killed while it joins, and resumes after the restart.
            let killed = joiner.kill_nine();
            assert_ne!(first[0].status()["partitions_left"], 0);
            let joiner = killed.start();
            first.push(stopped.start());
            eventually("the fourth has its share", SETTLED, || first[0].is_settled(4));
            let row = first[0].status()["nodes"][3].clone();
            // Of 64 with one replica, 64 with two and 64 with three.
            assert!(row["partitions"].as_u64().unwrap() >= 80, "{row}");
            few.iter().for_each(has_all);

            let mut leaver = first.remove(2);
            let id = leaver.status()["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .find(|row| row["address"] == leaver.client.to_string())
                .and_then(|row| row["id"].as_u64())
                .unwrap();
            let _ = joiner.cli(&["decommission", &id.to_string()]).expect_code(0);
            let ended = leaver.wait(SETTLED).expect("it ends by itself");
            assert_eq!(ended.code(), Some(0));
            let again = leaver.setup().clone();
            drop(leaver);
            eventually("three are left", SETTLED, || first[0].is_settled(3));
            few.iter().for_each(has_all);
            (again, joiner)
        }));
        is_over.store(true, Ordering::Relaxed);
        let wrote = writer.join();
        let done = done.unwrap_or_else(|what| resume_unwind(what));
        assert!(wrote.unwrap() > 1);
        done
    });
    // It was removed, and reports that.
    let refused = leaver.refusal();
    assert!(refused.stderr.contains("cannot rejoin"), "{refused:?}");
    // All data is present, on every node of three replicas.
    let store = namespace(&[&joiner]);
    for key in 0..KEYS {
        assert!(store.get(format!("key-{key}").as_bytes()).unwrap().is_some());
    }
    drop(first);
}

#[test]
fn nodes_join_a_single_node_without_restarting_it() {
    let dir = scratch();
    let alone =
        Setup::new(dir.path().join("node-1")).with("shards", "2").with("partition-bits", "9");
    // Its peer port differs after each start, which the node handles by itself.
    drop(alone.start().terminate());
    let first = alone.start();
    let _ = first.cli(&["ns", "create", "one", "--n", "1"]).expect_code(0);
    for name in ["default", "one"] {
        let store = namespace_of(&[&first], name);
        (0..KEYS).for_each(|key| drop(store.put(format!("key-{key}").as_bytes(), b"v").unwrap()));
        (0..KEYS / 10).for_each(|key| drop(store.delete(format!("key-{key}").as_bytes()).unwrap()));
    }
    let nodes = [
        joining(dir.path(), "node-2", &first).start(),
        joining(dir.path(), "node-3", &first).start(),
    ];
    eventually("all three have their share", SETTLED, || first.is_settled(3));
    for (name, node) in
        ["default", "one"].iter().flat_map(|name| nodes.iter().map(move |node| (name, node)))
    {
        let store = namespace_of(&[node], name);
        for key in 0..KEYS {
            let found = read(&store, &format!("key-{key}"));
            assert_eq!(found.is_some(), key >= KEYS / 10, "key-{key} of {name}");
        }
    }
    // The original node may be lost.
    drop(first.kill_nine());
    let store = namespace_of(&[&nodes[0]], "default");
    (KEYS / 10..KEYS).for_each(|key| assert!(read(&store, &format!("key-{key}")).is_some()));
}

#[test]
#[ignore = "slow"]
fn cluster_moves_to_nodes_with_other_shard_counts_after_finalization() {
    let dir = scratch();
    let mut first = found(dir.path(), 1).remove(0);
    let _ =
        first.cli(&["ns", "create", "locks", "--mode", "linearizable", "--n", "2"]).expect_code(0);
    for name in ["default", "locks"] {
        let store = namespace_of(&[&first], name);
        (0..KEYS).for_each(|key| drop(store.put(format!("key-{key}").as_bytes(), b"v").unwrap()));
    }
    let with_shards = |name, shards| joining(dir.path(), name, &first).with("shards", shards);
    let refused = with_shards("node-2", "5").refusal();
    assert!(refused.stderr.contains("another number requires format version 3"), "{refused:?}");
    let _ = first.cli(&["finalize"]).expect_code(0);

    let shards = [("node-2", "5"), ("node-3", "1"), ("node-4", "3")];
    let nodes = shards.map(|(name, shards)| with_shards(name, shards).start());
    eventually("all four have their share", SETTLED, || first.is_settled(4));
    let _ = nodes[0].cli(&["decommission", "1"]).expect_code(0);
    assert_eq!(first.wait(SETTLED).expect("it ends by itself").code(), Some(0));
    for (node, shard_count) in nodes.iter().zip([5, 1, 3]) {
        eventually("three are left", SETTLED, || node.is_settled(3));
        assert_eq!(node.client().welcome().unwrap().shard_count, shard_count);
        let locks = namespace_of(&[node], "locks");
        assert!((0..KEYS).all(|key| read(&locks, &format!("key-{key}")).is_some()));
        let exported = node.cli(&["export", "--ns", "default"]).expect_code(0);
        assert_eq!(exported.text().lines().count() as u64, KEYS);
    }
}

#[test]
fn decommission_with_wait_can_be_repeated() {
    let dir = scratch();
    let mut nodes = found(dir.path(), 4);
    // While the node is paused, it cannot hand its partitions over.
    nodes[3].signal(libc::SIGSTOP);
    let begin = || nodes[0].cli(&["decommission", "4"]);
    eventually("the node is leaving", SETTLED, || begin().stderr.contains("already leaving"));
    let again = ["decommission", "4", "--wait", "--json", "--addr", &nodes[0].client.to_string()];
    let mut command = plain_command(binary());
    let mut waiting =
        command.args(again).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut messages, mut first) = (BufReader::new(waiting.stderr.take().unwrap()), String::new());
    messages.read_line(&mut first).unwrap();
    nodes[3].signal(libc::SIGCONT);
    assert!(waiting.wait().unwrap().success() && first.contains("waiting until"), "{first}");
    assert_eq!(nodes[3].wait(SETTLED).expect("it ends by itself").code(), Some(0));
    eventually("three are left", SETTLED, || nodes[0].is_settled(3));

    let done = nodes[0].cli(&again[..4]).expect_code(0);
    assert!(done.stderr.contains("already been removed") && done.json()["leaving"] == 4);
    let _ = nodes[0].cli(&["replace", "4", "--wait"]).expect_code(0);
    for unknown in ["0", "5"] {
        let refused = nodes[0].cli(&["decommission", unknown, "--wait"]).expect_code(1);
        assert!(refused.stderr.contains("is not a member"), "{refused:?}");
    }
}

#[test]
fn split_with_wait_returns_when_no_partition_moves() {
    let dir = scratch();
    let nodes = found(dir.path(), 4);
    let _ = nodes[0].cli(&["split", "--wait"]).expect_code(0);
    assert_eq!(nodes[0].status()["partitions_left"], 0);
}

/// Its stored topology does not list the node.
#[test]
#[ignore = "slow"]
fn removed_node_opens_as_a_standalone_node() {
    let dir = scratch();
    let mut nodes = found(dir.path(), 4);
    let _ = nodes[0].cli(&["decommission", "4", "--wait"]).expect_code(0);
    assert_eq!(nodes[3].wait(SETTLED).expect("it ends by itself").code(), Some(0));
    let alone = Setup::new(nodes[3].setup().data_dir()).standalone().start();
    let store = namespace_of(&[&alone], "default");
    store.put(b"k", b"v").unwrap();
    assert_eq!(store.get(b"k").unwrap(), Some(b"v".to_vec()));
    assert!(alone.is_settled(1) && nodes[0].is_settled(3));
}

#[test]
#[ignore = "needs the released programs in ANNULUS_RELEASED"]
fn finalize_fails_while_all_nodes_run_the_last_release() {
    let released = last_release();
    let dir = scratch();
    let node = Setup::new(dir.path().join("data")).running(Some(&released)).start();
    let refused = node.cli(&["finalize"]).expect_code(1).stderr;
    let version = format!("format version {}", node.status()["level"]);
    assert!(refused.contains(&version) && refused.contains("on node 1"), "{refused}");
    let node = node.terminate().0.running(None).start();
    let _ = node.cli(&["finalize"]).expect_code(0);
    assert_eq!(node.status()["level"], LEVELS.highest);
}

#[test]
fn node_with_data_cannot_join_another_cluster() {
    let dir = scratch();
    let [one, two] =
        ["one", "two"].map(|name| Setup::new(dir.path().join(name)).with("shards", "2"));
    let (first, second) = (one.start(), two.start());
    let store = namespace_of(&[&second], "default");
    store.put(b"k", b"v").unwrap();
    drop(second.terminate());
    let refused = two.clone().with("join", &first.client.to_string()).refusal();
    assert!(refused.stderr.contains("contains the data of another cluster"), "{refused:?}");
    let second = two.start();
    assert!(read(&namespace_of(&[&second], "default"), "k").is_some());
}

#[test]
#[ignore = "slow"]
fn existing_client_soon_routes_directly_to_a_new_node() {
    let dir = scratch();
    let first = found(dir.path(), 2);
    // Each key has one replica, so a request to the wrong node is forwarded.
    let _ = first[0].cli(&["ns", "set", "default", "--n", "1"]).expect_code(0);
    let options = ClientOptions {
        timeout: Duration::from_secs(20),
        // A hedged request to another node would be forwarded as well.
        hedge_percent: 0,
        suspect_after_min: Duration::from_secs(10),
        ..ClientOptions::new([first[0].client.to_string()])
    };
    let store = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    let names: Vec<String> = (0..KEYS).map(|key| format!("key-{key}")).collect();
    let read_all = || names.iter().for_each(|name| assert!(read(&store, name).is_some()));
    for name in &names {
        store.put(name.as_bytes(), b"v").unwrap();
    }
    let joiner = joining(dir.path(), "node-3", &first[0]).start();
    eventually("the third has its share", SETTLED, || first[0].is_settled(3));

    let all = [&first[0], &first[1], &joiner];
    let handed_on = || {
        let counted = |server: &&Server| server.stats()["counters"]["forwarded"].as_u64().unwrap();
        all.iter().map(counted).sum::<u64>()
    };
    let before = handed_on();
    read_all();
    assert!(handed_on() > before, "its map is old");
    eventually("no request is handed on any more", Duration::from_secs(20), || {
        let before = handed_on();
        read_all();
        handed_on() == before
    });
}

#[test]
fn rolling_upgrade_works_and_then_refuses_the_old_version() {
    let dir = scratch();
    let mut nodes = found(dir.path(), 3);
    let (is_over, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let store = namespace(&[&nodes[0], &nodes[1], &nodes[2]]);
    let older: Vec<Setup> = thread::scope(|scope| {
        let writer = scope.spawn(|| write_and_read(&store, &is_over, &written));
        let done = catch_unwind(AssertUnwindSafe(|| {
            let upgrade = |restarted| {
                if restarted > 0 {
                    let refused = nodes[0].cli(&["finalize"]).expect_code(1);
                    assert!(refused.stderr.contains("runs the older version"), "{refused:?}");
                }
                let before = written.load(Ordering::Relaxed);
                let (older, _) = nodes.remove(0).terminate();
                nodes.push(older.clone().with_next_level().start());
                eventually("all are there again", SETTLED, || nodes[0].is_settled(3));
                eventually("it is written to", SETTLED, || {
                    written.load(Ordering::Relaxed) > before + KEYS
                });
                older
            };
            (0..3).map(upgrade).collect()
        }));
        is_over.store(true, Ordering::Relaxed);
        let wrote = writer.join();
        let done = done.unwrap_or_else(|what| resume_unwind(what));
        assert!(wrote.unwrap() > 1);
        done
    });
    let level = |reply: Value| reply["level"].as_u64().unwrap();
    assert_eq!(level(nodes[0].status()), u64::from(LEVELS.highest));
    let next = u64::from(LEVELS.highest) + 1;
    assert_eq!(level(nodes[0].cli(&["finalize", "--json"]).expect_code(0).json()), next);
    assert!(nodes.iter().all(|node| level(node.status()) == next));
    for key in 0..KEYS {
        assert!(read(&store, &format!("key-{key}")).is_some());
    }

    let refused = joining(dir.path(), "node-4", &nodes[1]).refusal();
    assert!(refused.stderr.contains("start the newer version"), "{refused:?}");
    drop(nodes.remove(0));
    let refused = older[0].refusal();
    assert!(refused.stderr.contains("start the newer version"), "{refused:?}");
    nodes.push(older[0].clone().with_next_level().start());
}

#[test]
#[ignore = "measures real time"]
fn join_waits_for_a_starting_node_and_can_be_cancelled() {
    let dir = scratch();
    let port = free_ports(1, 2);
    let (peer, client) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", port + 1));
    let second = Setup::new(dir.path().join("node-2"))
        .with("peer-listen", &format!("127.0.0.1:{}", free_ports(1, 1)))
        .with("join", &client);

    let begin = Instant::now();
    let called_off = second.clone().under(&["timeout", "--preserve-status", "2"]).refusal();
    assert_eq!(called_off.code, 0, "{called_off:?}");
    assert!(begin.elapsed() < Duration::from_secs(7), "it took {:?}", begin.elapsed());

    let log = second.data_dir().with_extension("stderr");
    let attempts = || {
        std::fs::read_to_string(&log)
            .unwrap()
            .matches("waiting for a node of the cluster to respond")
            .count()
    };
    let attempts_before = attempts();
    let (first, second) = thread::scope(|scope| {
        let second = scope.spawn(|| second.start());
        eventually("the second node waits", SETTLED, || attempts() > attempts_before);
        let first = Setup::new(dir.path().join("node-1"))
            .with("listen", &client)
            .with("peer-listen", &peer)
            .with("join", &peer);
        (first.start(), second.join().unwrap())
    });
    eventually("both have their share", SETTLED, || first.is_settled(2));
    drop(second);
}
