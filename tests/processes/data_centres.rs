//! Real processes in two data centres that are 40 ms apart: requests that need only the local one
//! are not affected by the other, whether it is distant or down.

#![expect(clippy::disallowed_methods, reason = "real processes are timed in real time")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{BlockingNamespace, ReadOptions, WriteOptions};
use annulus_net::wire::Level;

use crate::support::nodes::Nodes;
use crate::support::schedule;
use crate::support::server::{eventually, make_default_sloppy, scratch};

/// Round trip between the data centres.
const ROUND_TRIP: Duration = Duration::from_millis(40);
const AGREED: Duration = Duration::from_secs(60);

/// The median duration of an operation.
fn median(mut act: impl FnMut(u32)) -> Duration {
    let mut times: Vec<Duration> = (0..40)
        .map(|number| {
            let begin = Instant::now();
            act(number);
            begin.elapsed()
        })
        .collect();
    times.sort_unstable();
    times[times.len() / 2]
}

fn put(keys: &BlockingNamespace, level: Level) -> Duration {
    median(|number| {
        let options = WriteOptions { level, ..WriteOptions::default() };
        keys.put_with(format!("key-{number}").as_bytes(), b"value", &options).unwrap();
    })
}

fn get(keys: &BlockingNamespace, level: Level) -> Duration {
    median(|number| {
        let options = ReadOptions { level, ..ReadOptions::default() };
        let read = keys.read(format!("key-{number}").as_bytes(), &options).unwrap();
        assert_eq!(read.values.len(), 1);
    })
}

#[test]
#[ignore = "measures real time"]
fn data_centre_is_unaffected_by_a_distant_or_lost_one() {
    schedule::run_alone();
    let dir = scratch();
    // Periodic durability is fast on any machine; disk latency is not measured here.
    let (dev, serve) =
        (["--dcs", "2", "--wan-delay", "40ms"], ["--durability=periodic", "--partition-bits=11"]);
    let nodes = Nodes::start_with(&dir.path().join("dev"), 6, &dev, &serve);
    let create = "ns create wide --dc dc1=3,dc2=3 --mode lww --availability ap --w local --r local";
    let _ = nodes.cli(1, &Vec::from_iter(create.split(' '))).expect_code(0);
    eventually("all nodes know the namespace", AGREED, || {
        (1..=6)
            .all(|node| nodes.cli(node, &["put", "a", "1", "--ns", "wide", "--w", "all"]).code == 0)
    });
    let keys = nodes.namespace(1, "wide");
    let (near, far) = (put(&keys, Level::Default), put(&keys, Level::Each));
    // On a busy machine all requests are slow, and the remote ones slower by the round trip.
    assert!(2 * near < far && far >= ROUND_TRIP, "writes: {near:?}, each: {far:?}");
    let (near, far) = (get(&keys, Level::Default), get(&keys, Level::Each));
    assert!(2 * near < far && far >= ROUND_TRIP, "reads: {near:?}, each: {far:?}");
    for (level, needed) in
        [("one", 1), ("local", 2), ("each", 4), ("global", 4), ("5", 5), ("all", 6)]
    {
        let put = ["put", "a", "1", "--ns", "wide", "--w", level, "--json"];
        let acks = nodes.cli(1, &put).expect_code(0).json()["acks"].as_u64().unwrap();
        assert!((needed..=6).contains(&acks), "--w {level}: {acks}");
    }

    (4..=6).for_each(|node| nodes.kill_nine(node));
    let _ = nodes.cli(1, &["put", "alone", "1", "--ns", "wide"]).expect_code(0);
    assert_eq!(nodes.cli(2, &["get", "alone", "--ns", "wide"]).expect_code(0).stdout, b"1");
    let near = put(&keys, Level::Default);
    assert!(2 * near < far, "without the other: {near:?}");
    // A request that is sent to a node as it dies may have been applied.
    eventually("it is known who is gone", AGREED, || {
        let status = nodes.cli(1, &["status", "--json"]).expect_code(0).json();
        status["nodes"].as_array().unwrap().iter().filter(|row| row["state"] == "down").count() == 3
    });
    let refused = nodes.cli(1, &["put", "alone", "2", "--ns", "wide", "--w", "each"]);
    let _ = refused.expect_code(4);
    (4..=6).for_each(|node| nodes.restart(node));
    eventually("the other has what it missed", AGREED, || {
        (4..=6).all(|node| {
            nodes.cli(node, &["get", "alone", "--ns", "wide", "--r", "one"]).stdout == b"1"
        })
    });
    assert_eq!(nodes.converged("wide", AGREED).len(), 42);
}

/// Number of partitions of the small cluster.
const PARTITIONS: u64 = 16;
/// Time for all partitions to complete their moves.
const MOVED: Duration = Duration::from_secs(240);

/// Whether the nodes of each data centre hold this many partitions, and none is moving.
fn hold(nodes: &Nodes, near: u64, far: u64) -> bool {
    let status = nodes.cli(1, &["status", "--json"]).expect_code(0).json();
    let rows = status["nodes"].as_array().unwrap().iter();
    status["partitions_left"] == 0
        && rows.zip([near, near, near, far, far, far]).all(|(row, held)| row["partitions"] == held)
}

/// Retries an idempotent operation until it succeeds.
fn retry_until_ok<T, E: std::fmt::Debug>(mut act: impl FnMut() -> Result<T, E>) -> T {
    let mut last = None;
    for _ in 0..200 {
        match act() {
            Ok(done) => return done,
            Err(error) => last = Some(error),
        }
        thread::sleep(Duration::from_millis(50));
    }
    panic!("{last:?}");
}

#[test]
fn added_data_centre_receives_all_records_under_load() {
    let dir = scratch();
    let dev = ["--dcs", "2", "--wan-delay", "5ms"];
    let nodes = Nodes::start_with(&dir.path().join("dev"), 6, &dev, &["--partition-bits=7"]);
    make_default_sloppy(|arguments| nodes.cli(1, arguments));
    let _ = nodes.cli(1, &["ns", "set", "default", "--w", "local", "--r", "local"]).expect_code(0);
    let place = |copies| {
        let _ = nodes.cli(1, &["ns", "set", "default", "--dc", copies]).expect_code(0);
    };
    place("dc1=3");
    eventually("all is in the first data centre", MOVED, || hold(&nodes, PARTITIONS, 0));
    let name = |number: u32| format!("key-{number}").into_bytes();
    let (near, far) = (nodes.namespace(2, "default"), nodes.namespace(5, "default"));
    for number in 0..300 {
        let _ = retry_until_ok(|| near.put(&name(number), b"0"));
    }

    let is_over = AtomicBool::new(false);
    let rounds = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut rounds = 0u32;
            while !is_over.load(Ordering::Relaxed) {
                rounds += 1;
                let value = rounds.to_string().into_bytes();
                for number in 0..100 {
                    let _ = retry_until_ok(|| near.put(&name(number), &value));
                    assert_eq!(retry_until_ok(|| near.get(&name(number))).as_ref(), Some(&value));
                }
            }
            rounds
        });
        let reader = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                for number in 100..300 {
                    let found = retry_until_ok(|| far.get(&name(number)));
                    assert_eq!(found.as_deref(), Some(&b"0"[..]), "{number}, from the second");
                }
            }
        });
        place("dc1=3,dc2=3");
        let moved = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually("the second has all", MOVED, || hold(&nodes, PARTITIONS, PARTITIONS));
        }));
        is_over.store(true, Ordering::Relaxed);
        reader.join().unwrap();
        let rounds = writer.join().unwrap();
        moved.unwrap();
        rounds
    });
    assert_eq!(nodes.converged("default", AGREED).len(), 300);
    (1..=3).for_each(|node| nodes.kill_nine(node));
    for number in 0..300 {
        let value = if number < 100 { rounds } else { 0 };
        let found = retry_until_ok(|| far.get(&name(number)));
        assert_eq!(found, Some(value.to_string().into_bytes()), "{number}, without the first");
    }
}
