//! Partitions are split while the shard serves, with power failures at any point.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use super::*;
use crate::model::{Dot, Kind, PartitionId, RecordRef, SeenSet, Timestamp};
use crate::sim::{Fault, Op, Rule};

fn replicated() -> World {
    let mut world = World::new();
    world.options.replicated = true;
    world
}

fn token(key: &str) -> Token {
    Token::of_key(key.as_bytes(), 3)
}

/// Writes the key; returns its dot.
fn put(world: &World, shard: &TestShard, key: &str) -> Dot {
    let wall = world.executor.runtime().wall();
    let applied = loop {
        match shard.apply(&mutation(key, Some(key.as_bytes()), 0), wall) {
            Ok(applied) => break applied,
            Err(Error::Busy { .. }) => world.run(world.executor.runtime().yield_now()),
            Err(error) => panic!("{error}"),
        }
    };
    world.run(shard.wait_visible(applied.lsn)).expect("durable");
    applied.dot
}

/// Generation and seen-set of every partition.
fn partitions(shard: &TestShard) -> Vec<(u32, SeenSet)> {
    let all = (0..1 << shard.partition_bits()).map(PartitionId);
    all.map(|id| (shard.incarnation(id), (*shard.seen(id)).clone())).collect()
}

/// A key in the lower and one in the upper half of a partition that will be split.
fn neighbours(shard: &TestShard) -> [String; 2] {
    let whole = shard.partition_of(token("a"));
    let is_in = |half: u32| {
        let found = (0..).map(|it| format!("key-{it}")).find(|key| {
            token(key).partition(shard.partition_bits() + 1) == PartitionId(whole.0 * 2 + half)
        });
        found.expect("there are many")
    };
    [is_in(0), is_in(1)]
}

#[test]
fn split_halves_inherit_the_state_and_advance_independently() {
    let mut world = replicated();
    let shard = world.open();
    let keys = neighbours(&shard);
    let dots = keys.clone().map(|key| put(&world, &shard, &key));
    assert_eq!(dots.map(|dot| dot.sequence), [1, 2], "they are in one partition");
    let whole = shard.partition_of(token(&keys[0]));
    let seen = shard.seen(whole);
    world.run(shard.flush()).expect("a flush");
    let kept = shard.partition_bytes(whole);
    shard.split_to(1).expect("taken");
    // Immediately, and when the split record is visible.
    for _ in 0..2 {
        assert!(whole.parts(1).all(|half| shard.seen(half) == seen));
        world.run(shard.wait_visible(shard.appended())).expect("durable");
    }
    assert!(kept > 0 && whole.parts(1).all(|half| shard.partition_bytes(half) == kept / 2));
    let after = keys.clone().map(|key| put(&world, &shard, &key));
    assert_eq!(after.map(|dot| dot.sequence), [3, 3], "each goes on from the same number");
    // One half is moved away. The other keeps its records, before and after compaction.
    shard.drop_partition(shard.partition_of(token(&keys[0]))).expect("taken");
    world.run(shard.wait_visible(shard.appended())).expect("durable");
    let expected = partitions(&shard);
    assert_eq!(expected.len(), 128);
    for seed in 0..4 {
        let shard = match seed {
            0 => world.crash(seed),
            _ => world.open(),
        };
        assert_eq!((shard.splits(), partitions(&shard) == expected), (1, true), "{seed}");
        assert_eq!(world.get(&shard, &keys[0]), None);
        assert_eq!(world.get(&shard, &keys[1]).as_deref(), Some(keys[1].as_bytes()));
        world.run(shard.flush()).expect("a flush");
        world.run(shard.close()).expect("closes");
    }
    let error = world.open().split_to(0).expect_err("there is no way back");
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
}

/// The acknowledged keys, and every dot that was issued.
#[derive(Clone, Default)]
struct Issued {
    keys: Vec<String>,
    dots: Vec<(Token, Dot)>,
}

#[test]
fn crash_around_splits_loses_nothing_and_reuses_no_dot() {
    let world = replicated();
    let given: Rc<RefCell<Issued>> = Rc::default();
    let images: Rc<RefCell<Vec<(World, Issued)>>> = Rc::default();
    let (known, taken, options) = (Rc::clone(&given), Rc::clone(&images), world.options);
    let shard = world.open();
    world.disk.observe(move |disk| {
        let seed = taken.borrow().len() as u64;
        let executor = SimExecutor::new(seed);
        let disk = disk.image_onto(&executor.runtime(), seed);
        taken.borrow_mut().push((World { executor, disk, options }, known.borrow().clone()));
    });
    let mut next = 0..;
    let mut write = |count: usize| {
        for number in next.by_ref().take(count) {
            let key = format!("key-{number}");
            let wall = world.executor.runtime().wall();
            let applied = shard.apply(&mutation(&key, Some(key.as_bytes()), 0), wall);
            let applied = applied.expect("taken");
            given.borrow_mut().dots.push((token(&key), applied.dot));
            if number % 3 == 0 {
                world.run(shard.wait_visible(applied.lsn)).expect("durable");
                given.borrow_mut().keys.push(key);
            }
        }
    };
    for splits in 1..=2 {
        write(40);
        shard.split_to(splits).expect("taken");
        write(10);
        world.run(shard.flush()).expect("a flush");
        write(10);
    }
    world.run(shard.close()).expect("closes");
    let images = images.take();
    assert!(images.len() > 30, "{}", images.len());
    let mut found = BTreeSet::new();
    for (mut world, given) in images {
        let shard = world.open();
        found.insert(shard.splits());
        // The split level in the cluster's topology, which is durable before anything is split.
        shard.split_to(2).expect("taken");
        for key in &given.keys {
            assert_eq!(world.get(&shard, key).as_deref(), Some(key.as_bytes()), "{key}");
        }
        for number in 0..20 {
            let key = format!("new-{number}");
            let id = shard.partition_of(token(&key));
            let seen = shard.seen(id);
            let dot = put(&world, &shard, &key);
            let of_partition =
                given.dots.iter().filter(|(token, _)| shard.partition_of(*token) == id);
            assert!(of_partition.clone().all(|(_, other)| *other != dot), "{dot:?} twice");
            assert!(!seen.contains(dot), "{dot:?} was seen before it was written");
        }
        let expected = partitions(&shard);
        for seed in 0..2 {
            let shard = world.crash(seed);
            assert!(shard.splits() == 2 && partitions(&shard) == expected, "life {seed}");
        }
    }
    assert_eq!(found, BTreeSet::from([0, 1, 2]));
}

#[test]
fn reserved_version_is_void_in_the_other_half() {
    let world = replicated();
    let shard = world.open();
    let [key, other] = neighbours(&shard);
    put(&world, &shard, &key);
    let wall = world.executor.runtime().wall();
    let (stamp, dot) = shard.reserve_version(token(&key), wall).expect("drawn");
    shard.split_to(1).expect("taken");
    world.run(shard.wait_visible(shard.appended())).expect("durable");
    let has = |key: &str| shard.seen(shard.partition_of(token(key))).contains(dot);
    assert!(has(&other) && !has(&key));
    let value = Value::from(&b"late"[..]);
    let record = RecordRef {
        token: token(&key),
        namespace: NS,
        incarnation: 0,
        kind: Kind::Put,
        dot,
        timestamp: stamp,
        expiry_ms: 0,
        key: key.as_bytes(),
        value,
    };
    let lsn = shard.apply_reserved(&record, wall).expect("taken");
    world.run(shard.wait_visible(lsn)).expect("durable");
    assert!(has(&key) && world.get(&shard, &key).as_deref() == Some(b"late"));
    let next = [put(&world, &shard, &key), put(&world, &shard, &other)];
    assert_eq!(next.map(|dot| dot.sequence), [dot.sequence + 1; 2]);
}

/// A record of a node that had not split yet belongs to one half, and its write is missing in
/// neither.
#[test]
fn write_numbered_before_a_split_is_missing_in_neither_half() {
    let world = replicated();
    let shard = world.open();
    let [key, other] = neighbours(&shard);
    shard.split_to(1).expect("taken");
    let wall = world.executor.runtime().wall();
    let dot = Dot { origin: OriginId(2), sequence: 1 };
    let record = RecordRef {
        token: token(&key),
        namespace: NS,
        incarnation: 0,
        kind: Kind::Put,
        dot,
        timestamp: Timestamp::new(wall, 0),
        expiry_ms: 0,
        key: key.as_bytes(),
        value: Value::from(&b"theirs"[..]),
    };
    shard.note_pre_split_record(&record, 1).expect("taken");
    assert!(matches!(shard.merge_in(&record, wall), Ok(MergedIn::Applied(_))));
    world.run(shard.wait_visible(shard.appended())).expect("durable");
    for key in [&key, &other] {
        assert!(shard.seen(shard.partition_of(token(key))).of(OriginId(2)).base() == 1);
    }
}

#[test]
fn reopened_shard_keeps_its_partition_count() {
    let world = replicated();
    let shard = world.open();
    put(&world, &shard, "a");
    world.disk.inject(Rule::nth(Op::Write, 1, Fault::Eio));
    shard.split_to(1).expect("taken");
    let wall = world.executor.runtime().wall();
    let lost = shard.apply(&mutation("b", Some(b"b"), 0), wall).expect("taken");
    assert!(world.run(shard.wait_visible(lost.lsn)).is_err());
    world.disk.clear_faults();
    let shard = world.run(shard.reopen()).expect("opens");
    assert_eq!((shard.splits(), shard.partition_bits()), (1, 7));
    put(&world, &shard, "c");
    assert_eq!(world.get(&shard, "a").as_deref(), Some(&b"a"[..]));
}
