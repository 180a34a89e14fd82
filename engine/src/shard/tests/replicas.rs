//! Data from other replicas, and what a shard knows of it after a crash at any point.

mod snapshots;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::*;
use crate::model::causality::{BoundContext, ContextSecret, KeyState};
use crate::model::value::PIECE_SIZE;
use crate::model::{Context, Dot, Kind, PartitionId, SeenSet, Timestamp, VersionVector};
use crate::options::Durability;
use crate::sim::{Fault, Op, Rng, Rule};

const BITS: u32 = 6;

fn replicated() -> World {
    let mut world = World::new();
    world.options.replicated = true;
    world
}

fn dot(origin: u32, sequence: u64) -> Dot {
    Dot { origin: OriginId(origin), sequence }
}

/// A record as another node sends it.
fn foreign(key: &str, dot: Dot, stamp: u64, value: Option<&[u8]>) -> Record {
    Record {
        token: Token::of_key(key.as_bytes(), 3),
        namespace: NS,
        incarnation: 77,
        kind: if value.is_some() { Kind::Put } else { Kind::Delete },
        dot,
        timestamp: Timestamp(stamp),
        expiry_ms: 0,
        key: key.as_bytes().to_vec(),
        value: value.unwrap_or_default().to_vec(),
    }
}

fn partition_of(key: &str) -> PartitionId {
    Token::of_key(key.as_bytes(), 3).partition(BITS)
}

fn merge_in(world: &World, shard: &TestShard, record: &Record) -> MergedIn {
    let wall = world.executor.runtime().wall();
    let merged = shard.merge_in(&record.as_ref(), wall).expect("taken");
    if let MergedIn::Applied(lsn) = merged {
        world.run(shard.wait_visible(lsn)).expect("durable");
    }
    merged
}

fn merge_state(world: &World, shard: &TestShard, record: &Record) -> MergedIn {
    let merged = world.run(shard.merge_in_state(&record.as_ref())).expect("taken");
    if let MergedIn::Applied(lsn) = merged {
        world.run(shard.wait_visible(lsn)).expect("durable");
    }
    merged
}

#[test]
fn replicated_record_counts_once_and_newest_version_is_read() {
    let mut world = replicated();
    let shard = world.open();
    let base = Timestamp::new(world.executor.runtime().wall(), 0).0;
    let newer = foreign("k", dot(2, 2), base + 20, Some(b"newer"));
    let older = foreign("k", dot(3, 1), base + 10, Some(b"older"));
    assert!(matches!(merge_in(&world, &shard, &newer), MergedIn::Applied(_)));
    assert_eq!(merge_in(&world, &shard, &newer), MergedIn::Duplicate);
    world.run(shard.flush()).expect("a flush");
    assert!(matches!(merge_in(&world, &shard, &older), MergedIn::Applied(_)));
    assert_eq!(world.get(&shard, "k").as_deref(), Some(&b"newer"[..]));
    let expected: VersionVector = [dot(3, 1)].into_iter().collect();
    shard.with_seen(partition_of("k"), |seen| {
        assert_eq!(seen.base(), expected, "(2,1) is missing");
        assert!(seen.contains(dot(2, 2)));
    });
    // Own writes are above the observed timestamps, and are seen as well.
    world.put(&shard, "k", b"own");
    assert_eq!(world.get(&shard, "k").as_deref(), Some(&b"own"[..]));
    shard.with_seen(partition_of("k"), |seen| assert_eq!(seen.last(OriginId(1)), 1));
    let shard = world.crash(3);
    assert_eq!(world.get(&shard, "k").as_deref(), Some(&b"own"[..]));
    for known in [&newer, &older] {
        assert_eq!(merge_in(&world, &shard, known), MergedIn::Duplicate);
    }
    let wall = world.executor.runtime().wall();
    let far = foreign("k", dot(2, 9), base + (60_000_000 << 12), Some(b"far"));
    let error = shard.merge_in(&far.as_ref(), wall).expect_err("a minute ahead");
    assert!(matches!(error, Error::ClockSkew(_)), "{error}");
}

#[test]
fn refused_write_and_clean_restart_leave_no_gap() {
    let world = replicated();
    let shard = world.open();
    let token = Token::of_key(b"k", 3);
    world.put(&shard, "k", b"1");
    let many: Vec<u8> = vec![0; 1 << 20];
    // Refused by the log or by memory at some point, because nothing awaits.
    let wall = world.executor.runtime().wall();
    let mut refused = 0;
    for _ in 0..60 {
        refused += u32::from(shard.apply(&mutation("k", Some(&many), 0), wall).is_err());
    }
    assert!(refused > 0);
    world.run(shard.wait_visible(shard.state.log.appended())).expect("durable");
    world.put(&shard, "k", b"2");
    let issued = shard.issued(token, OriginId(1)).expect("own");
    shard.with_seen(partition_of("k"), |seen| assert_eq!(seen.of(OriginId(1)).base(), issued));
    world.run(shard.close()).expect("closes");
    let shard = world.open();
    world.put(&shard, "k", b"3");
    shard.with_seen(partition_of("k"), |seen| {
        assert_eq!(seen.of(OriginId(1)).base(), issued + 1, "{seen:?}");
    });
}

#[test]
fn close_with_an_undecided_version_never_issues_its_sequence_again() {
    // The first node of a cluster has started alone.
    for has_started_alone in [false, true] {
        let (mut world, token) = (replicated(), Token::of_key(b"k", 3));
        world.options.alone = has_started_alone;
        let shard = world.open();
        world.put(&shard, "k", b"1");
        shard.note_shared(partition_of("k").placement_group(shard.partition_bits()));
        let wall = world.executor.runtime().wall();
        let (_, dot) = shard.reserve_version(token, wall).expect("drawn");
        world.run(shard.close()).expect("closes");
        world.options.alone = false;
        let shard = world.open();
        world.put(&shard, "k", b"2");
        assert!(shard.lost_in_crash_after().is_some() && !shard.has_seen(token, dot));
    }
}

#[test]
fn gap_after_unclean_shutdown_is_void_only_when_declared() {
    let mut world = replicated();
    let shard = world.open();
    world.put(&shard, "k", b"1");
    let shard = world.crash(5);
    let own = OriginId(1);
    world.put(&shard, "k", b"2");
    let (base, last) =
        shard.with_seen(partition_of("k"), |seen| (seen.of(own).base(), seen.last(own)));
    assert!(base == 1 && last > 1, "{base} {last}");
    shard.declare_own_void(partition_of("k")).expect("logged");
    world.run(shard.wait_visible(shard.state.log.appended())).expect("durable");
    shard.with_seen(partition_of("k"), |seen| assert_eq!(seen.of(own).base(), last));
    let shard = world.crash(6);
    shard.with_seen(partition_of("k"), |seen| assert_eq!(seen.of(own).base(), last));
    // Without replicas no other node has it: void at once.
    world.options.replicated = false;
    let shard = world.crash(7);
    world.put(&shard, "k", b"3");
    shard.with_seen(partition_of("k"), |seen| {
        assert!(seen.of(own).is_contiguous(), "{seen:?}");
    });
}

fn put_sibling(world: &World, shard: &TestShard, value: &'static [u8], context: Option<&Context>) {
    let mutation = Mutation { merge: Merge::Siblings, context, ..mutation("k", Some(value), 0) };
    let outcome = world.run(shard.apply_after_read(&mutation)).expect("written");
    let Outcome::Applied(applied) = outcome else { panic!("{outcome:?}") };
    world.run(shard.wait_visible(applied.lsn)).expect("durable");
}

#[test]
fn completion_of_a_new_replica_is_synced_without_waiting_for_the_window() {
    let mut world = replicated();
    world.options.log.durability = Durability::Periodic { window_ms: 1_000 };
    let identity = Identity { created: WallMicros(5_000_000), ..world.identity() };
    let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
    let opening =
        Shard::open(disk, runtime.clone(), Path::new(DIR), &identity, world.options, None);
    let shard = world.run(opening).expect("opens");
    assert!(!shard.is_founded(PartitionId(0)));
    shard.declare_own_void(PartitionId(0)).expect("taken");
    world.run(runtime.sleep_until(runtime.now().after_nanos(100_000_000)));
    assert!(shard.is_founded(PartitionId(0)) && shard.durable() >= shard.appended());
}

#[test]
fn dropped_partition_hides_no_gap_of_another() {
    let world = replicated();
    let identity = Identity { created: WallMicros(5_000_000), ..world.identity() };
    let runtime = world.executor.runtime();
    let path = Path::new(DIR);
    let opening = Shard::open(world.disk.clone(), runtime, path, &identity, world.options, None);
    let shard = world.run(opening).expect("opens");
    let (dropped, other) = (PartitionId(0), PartitionId(1));
    let all = shard.gaps();
    assert!(all.contains(&dropped) && all.contains(&other));
    for partition in all.into_iter().filter(|partition| *partition != other) {
        shard.declare_own_void(partition).expect("taken");
    }
    world.run(shard.wait_visible(shard.drop_partition(dropped).expect("taken"))).expect("durable");
    assert_eq!(shard.gaps(), [dropped, other], "what was dropped may be missing something");
    shard.declare_own_void(dropped).expect("taken");
    world.run(shard.wait_visible(shard.appended())).expect("durable");
    let lsn = shard.drop_partition(dropped).expect("taken");
    assert!(!shard.has_gap(dropped), "not before that is visible");
    assert_eq!(shard.lost_after(), Some(Timestamp::ZERO), "the other has one still");
    world.run(shard.wait_visible(lsn)).expect("durable");
    shard.forget_gap(other);
    assert_eq!(shard.lost_after(), Some(Timestamp::ZERO), "it has opened");
    shard.forget_gap(dropped);
    assert_eq!((shard.lost_after(), shard.gaps()), (None, Vec::new()));
}

#[test]
fn only_a_crash_opens_gaps_that_may_hide_lost_writes() {
    let mut world = replicated();
    let restart = |world: &World, shard: TestShard| {
        world.run(shard.close()).expect("closes");
        world.open()
    };
    drop(world.open());
    let mut shard = world.crash(1);
    shard = restart(&world, shard);
    assert!(shard.lost_in_crash_after().is_some(), "a clean close restores no write");
    shard.gaps().into_iter().for_each(|partition| shard.forget_gap(partition));
    assert_eq!(shard.lost_in_crash_after(), None);
    let dropped = shard.drop_partition(PartitionId(0)).expect("taken");
    world.run(shard.wait_visible(dropped)).expect("durable");
    for _ in 0..3 {
        assert!(shard.has_gap(PartitionId(0)) && shard.lost_in_crash_after().is_none());
        shard = restart(&world, shard);
    }
    drop(shard);
    assert!(world.crash(2).lost_in_crash_after().is_some());
}

/// A node that lost its data directory returns under its old id. Only other nodes know its earlier
/// writes, so it must not reuse those dots, and has a gap in their place.
#[test]
fn recreated_directory_reuses_no_dot_of_the_lost_one() {
    let mut dots = BTreeSet::new();
    for made_at_us in [5_000_000u64, 9_000_000] {
        let world = replicated();
        let identity = Identity { created: WallMicros(made_at_us), ..world.identity() };
        let runtime = world.executor.runtime();
        let opening = Shard::open(
            world.disk.clone(),
            runtime,
            Path::new(DIR),
            &identity,
            world.options,
            None,
        );
        let shard = world.run(opening).expect("opens");
        assert!(shard.has_gap(partition_of("k")));
        let wall = world.executor.runtime().wall();
        for _ in 0..100 {
            let applied = shard.apply(&mutation("k", Some(b"v"), 0), wall).expect("taken");
            assert!(dots.insert(applied.dot), "{:?} twice", applied.dot);
        }
        // After a clean stop, partitions without writes begin there as well.
        world.run(shard.close()).expect("closes");
        drop(shard);
        let runtime = world.executor.runtime();
        let opening = Shard::open(
            world.disk.clone(),
            runtime,
            Path::new(DIR),
            &identity,
            world.options,
            None,
        );
        let shard = world.run(opening).expect("opens");
        let other = (0..).map(|i| format!("other{i}"));
        let other = other.into_iter().find(|key| partition_of(key) != partition_of("k"));
        let other = other.expect("there are many");
        let applied = shard.apply(&mutation(&other, Some(b"v"), 0), wall).expect("taken");
        assert!(applied.dot.sequence > made_at_us, "{:?}", applied.dot);
    }
}

#[test]
fn skipped_sequences_are_missing_only_if_others_have_them() {
    let own = OriginId(1);
    for had_writes in [false, true] {
        let world = replicated();
        let identity = Identity { created: WallMicros(5_000_000), ..world.identity() };
        let runtime = world.executor.runtime();
        let path = Path::new(DIR);
        let opening =
            Shard::open(world.disk.clone(), runtime, path, &identity, world.options, None);
        let shard = world.run(opening).expect("opens");
        if had_writes {
            merge_in(&world, &shard, &foreign("k", dot(1, 4_000_000), 1_000, Some(b"returned")));
        }
        let wall = world.executor.runtime().wall();
        let applied = shard.apply(&mutation("k", Some(b"v"), 0), wall).expect("taken");
        world.run(shard.wait_visible(applied.lsn)).expect("durable");
        shard.declare_own_void(partition_of("k")).expect("taken");
        world.run(shard.wait_visible(shard.appended())).expect("durable");

        let mut seen = SeenSet::new();
        shard.add_unused(partition_of("k"), &mut seen);
        assert_eq!(seen.of(own).base(), if had_writes { 0 } else { 5_000_000 });
        let lacks = shard.with_seen(partition_of("k"), |ours| seen.lacks(ours));
        assert!(lacks.expect("the new write") < applied.timestamp);
        seen.see(applied.dot, applied.timestamp);
        let lacks = shard.with_seen(partition_of("k"), |ours| seen.lacks(ours));
        assert_eq!(lacks.is_some(), had_writes, "nothing has to be read");
    }
}

/// Two nodes can issue the same timestamp, so a record in memory does not end the search of the tables.
#[test]
fn greater_dot_breaks_timestamp_ties_in_any_location() {
    for is_flushed in [false, true] {
        let world = replicated();
        let shard = world.open();
        merge_in(&world, &shard, &foreign("k", dot(3, 5), 1_000, Some(b"greater")));
        match is_flushed {
            true => world.run(shard.flush()).expect("a flush"),
            false => shard.state.memory.borrow_mut().seal(),
        }
        merge_in(&world, &shard, &foreign("k", dot(2, 5), 1_000, Some(b"less")));
        let found = world.run(shard.get(Token::of_key(b"k", 3), NS, b"k")).expect("reads");
        assert_eq!(found.expect("is there").value, b"greater", "flushed: {is_flushed}");
    }
}

/// A write is sent to other replicas before it is on this disk. If its dot were issued again after a crash, they would
/// take the second value for replaced. That also holds after a clean stop that precedes their reports, and for a node
/// that has no other replicas yet.
#[test]
fn dot_is_not_reused_when_the_disk_loses_the_write() {
    for (periodic, alone) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut world = replicated();
        if periodic {
            world.options.log.durability = Durability::Periodic { window_ms: 1_000 };
        }
        world.options.alone = alone;
        let mut given = BTreeSet::new();
        let mut shard = world.open();
        for boot_epoch in 0..20u64 {
            let wall = world.executor.runtime().wall();
            for _ in 0..3 {
                let applied = shard.apply(&mutation("k", Some(b"v"), 0), wall).expect("taken");
                assert!(given.insert(applied.dot), "{:?} twice, in life {boot_epoch}", applied.dot);
            }
            shard = world.crash(boot_epoch);
            if boot_epoch % 2 == 0 {
                world.run(shard.close()).expect("closes");
                drop(shard);
                world.options.alone = alone && boot_epoch % 4 == 0;
                shard = world.open();
            }
        }
        assert_eq!(given.len(), 60);
    }
}

#[test]
fn shard_that_has_got_other_replicas_closes_cleanly_and_keeps_its_void() {
    let mut world = replicated();
    world.options.alone = true;
    drop(world.open());
    let shard = world.crash(1);
    let partition = shard.partition_of(Token::of_key(b"k", 3));
    let announced = shard.seen(partition);
    shard.note_shared(partition.placement_group(shard.partition_bits()));
    world.run(shard.close()).expect("closes");
    drop(shard);
    world.options.alone = false;
    let shard = world.open();
    assert!(shard.lost_in_crash_after().is_none() && !shard.has_gap(partition));
    let wall = world.executor.runtime().wall();
    let applied = shard.apply(&mutation("k", Some(b"v"), 0), wall).expect("taken");
    assert!(!announced.is_empty() && !announced.contains(applied.dot));
}

#[test]
fn reopened_shard_that_has_got_other_replicas_does_not_void_a_lost_write() {
    let mut losses = 0;
    // The disk decides whether the bytes of a failed write survive.
    for disk_seed in 0..8 {
        let mut world = World::seeded(disk_seed);
        world.options.replicated = true;
        world.options.alone = true;
        let shard = world.open();
        let partition = shard.partition_of(Token::of_key(b"k", 3));
        shard.note_shared(partition.placement_group(shard.partition_bits()));
        let wall = world.executor.runtime().wall();
        let first = shard.apply(&mutation("k", Some(b"1"), 0), wall).expect("taken");
        world.run(shard.wait_durable(first.lsn)).expect("durable");
        world.disk.inject(Rule::nth(Op::Write, 1, Fault::NoDescriptor).on(".log"));
        let lost = shard.apply(&mutation("k", Some(b"2"), 0), wall).expect("taken");
        assert!(world.run(shard.wait_durable(lost.lsn)).is_err());
        world.disk.clear_faults();
        let shard = world.run(shard.reopen()).expect("opens");
        let survived = world.get(&shard, "k").as_deref() == Some(&b"2"[..]);
        assert!(shard.has_gap(partition));
        assert_eq!(shard.seen(partition).contains(lost.dot), survived, "seed {disk_seed}");
        losses += usize::from(!survived);
    }
    assert!(losses > 0);
}

/// After a crash, everything up to the reserved ceiling is void, and contexts include it. Sequences must continue above
/// that ceiling, or such a context would cover later writes.
#[test]
fn contexts_issued_after_a_crash_survive_a_clean_restart() {
    let mut world = World::new();
    let shard = world.open();
    put_sibling(&world, &shard, b"1", None);
    let shard = world.crash(5);
    let context = KeyState::of_record(&filled(&world, &shard).as_ref()).expect("a state").context();
    world.run(shard.close()).expect("closes");
    let shard = world.open();
    let issued = shard.issued(Token::of_key(b"k", 3), OriginId(1)).expect("own");
    assert!(context.vector.get(OriginId(1)) <= issued, "{context:?} {issued}");
    put_sibling(&world, &shard, b"2", None);
    put_sibling(&world, &shard, b"3", Some(&context));
    assert_eq!(values(&filled(&world, &shard)), [b"2".to_vec(), b"3".to_vec()]);
}

fn filled(world: &World, shard: &TestShard) -> Record {
    let record = world.run(shard.get(Token::of_key(b"k", 3), NS, b"k")).expect("reads");
    shard.filled(&record.expect("is there")).expect("a state")
}

fn values(record: &Record) -> Vec<Vec<u8>> {
    let state = KeyState::of_record(&record.as_ref()).expect("a state");
    let mut values: Vec<_> = state.siblings().iter().map(|it| it.value.to_vec()).collect();
    values.sort();
    values
}

fn stored_vector(world: &World, shard: &TestShard) -> VersionVector {
    let record = world.run(shard.get(Token::of_key(b"k", 3), NS, b"k")).expect("reads");
    KeyState::of_record(&record.expect("is there").as_ref()).expect("a state").vector()
}

/// Two shards of two nodes, each with its own environment.
fn two() -> ((World, TestShard), (World, TestShard)) {
    let (one, other) = (replicated(), replicated());
    let mut identity = other.identity();
    identity.node = OriginId(2);
    let runtime = other.executor.runtime();
    let opening =
        Shard::open(other.disk.clone(), runtime, Path::new(DIR), &identity, other.options, None);
    let second = other.run(opening).expect("the shard opens");
    let first = one.open();
    ((one, first), (other, second))
}

#[test]
fn context_fits_a_request_after_many_nodes_wrote_to_the_partition() {
    let ((one, a), (other, b)) = two();
    let token = Token::of_key(b"k", 3);
    let mut seen = SeenSet::new();
    (100..170).for_each(|origin| seen.void_up_to(OriginId(origin), 1 << 46, Timestamp(1)));
    for (world, shard) in [(&one, &a), (&other, &b)] {
        let adopted = shard.adopt_seen(partition_of("k"), &seen).expect("taken");
        world.run(shard.wait_visible(adopted)).expect("durable");
    }
    let size = |bound: &BoundContext| {
        let mut bytes = Vec::new();
        bound.encode(ContextSecret([1, 2]), NS, token, &mut bytes);
        bytes.len()
    };
    let read = |record: &Record| {
        let state = KeyState::of_record(&record.as_ref()).expect("a state");
        assert!(size(&BoundContext { context: state.context(), epoch: 1 }) > 512);
        let bound = BoundContext::within(state.context(), &state, 512);
        assert!(size(&bound) <= 512);
        bound
    };
    put_sibling(&other, &b, b"old", None);
    let old = filled(&other, &b);
    merge_state(&one, &a, &old);
    put_sibling(&one, &a, b"read", Some(&read(&old).context));
    let bound = read(&filled(&one, &a));
    put_sibling(&other, &b, b"concurrent", None);

    // The context does not cover "old", which the second replica still has.
    assert!(!bound.is_usable(|dot| b.has_seen(token, dot)));
    merge_state(&other, &b, &filled(&one, &a));
    assert!(bound.is_usable(|dot| b.has_seen(token, dot)));
    put_sibling(&other, &b, b"new", Some(&bound.context));
    for record in [filled(&other, &b), old] {
        merge_state(&one, &a, &record);
    }
    for record in [filled(&one, &a), filled(&other, &b)] {
        assert_eq!(values(&record), [&b"concurrent"[..], b"new"]);
    }
}

#[test]
fn replicas_converge_and_store_the_entries_of_replaced_siblings() {
    let ((one, a), (other, b)) = two();
    put_sibling(&one, &a, b"a1", None);
    put_sibling(&other, &b, b"b1", None);
    let (from_a, from_b) = (filled(&one, &a), filled(&other, &b));
    merge_state(&one, &a, &from_b);
    merge_state(&other, &b, &from_a);
    assert_eq!(values(&filled(&one, &a)), [b"a1", b"b1"]);
    assert_eq!(values(&filled(&other, &b)), [b"a1", b"b1"]);
    assert_eq!(merge_state(&other, &b, &from_a), MergedIn::Duplicate);
    // The write replaces both, even if the older state arrives again after a flush.
    let context = KeyState::of_record(&filled(&other, &b).as_ref()).expect("a state").context();
    put_sibling(&other, &b, b"b2", Some(&context));
    let newest = filled(&other, &b);
    one.run(a.flush()).expect("a flush");
    merge_state(&one, &a, &newest);
    assert_eq!(values(&filled(&one, &a)), [b"b2"]);
    put_sibling(&one, &a, b"a2", None);
    assert_eq!(values(&filled(&one, &a)), [b"a2", b"b2"]);
    one.run(a.flush()).expect("a flush");
    one.run(a.close()).expect("closes");
    let a = one.open();
    assert_eq!(values(&filled(&one, &a)), [b"a2", b"b2"]);
    merge_state(&other, &b, &filled(&one, &a));
    for (world, shard) in [(&one, &a), (&other, &b)] {
        // The base implies the second entry, but only the entry shows that `b1` was replaced.
        let vector = stored_vector(world, shard);
        assert_eq!(vector, [dot(1, 2), dot(2, 2)].into_iter().collect());
    }
}

/// The record in memory is copied if a table may have a newer one. A state in pieces would be read as empty.
#[test]
fn large_state_stays_contiguous_after_a_disk_lookup() {
    let mut world = replicated();
    let shard = world.open();
    let base = Timestamp::new(world.executor.runtime().wall(), 0).0;
    merge_state(&world, &shard, &foreign("k", dot(2, 1), base + 10, Some(b"old")));
    merge_state(&world, &shard, &foreign("other", dot(2, 2), base + 30, Some(b"newest")));
    world.run(shard.flush()).expect("a flush");
    let long = vec![7; PIECE_SIZE + 1];
    merge_state(&world, &shard, &foreign("k", dot(3, 1), base + 20, Some(&long)));
    // The cache is empty.
    let shard = world.crash(4);
    let Probe::Pending(read) = shard.probe(Token::of_key(b"k", 3), NS, b"k", |_| ()) else {
        panic!("answered without a look into the table");
    };
    let found = world.run(read.finish(&shard)).expect("reads");
    let state = KeyState::of_record(&found.record().expect("is there")).expect("a state");
    assert!(state.siblings().iter().map(|sibling| sibling.value).eq([Value::from(&long)]));
}

#[test]
fn obsolete_state_still_marks_its_dots_seen() {
    let ((one, a), (other, b)) = two();
    put_sibling(&one, &a, b"a1", None);
    let old = filled(&one, &a);
    merge_state(&other, &b, &old);
    let context = KeyState::of_record(&old.as_ref()).expect("a state").context();
    put_sibling(&other, &b, b"b1", Some(&context));
    // A third replica receives the newer one first.
    let mut third = replicated();
    let shard = third.open();
    assert!(matches!(merge_state(&third, &shard, &filled(&other, &b)), MergedIn::Applied(_)));
    // (1,1) is in the vector, but not marked as merged.
    assert!(!shard.with_seen(partition_of("k"), |seen| seen.contains(dot(1, 1))));
    assert!(matches!(merge_state(&third, &shard, &old), MergedIn::Applied(_)));
    assert!(shard.with_seen(partition_of("k"), |seen| seen.contains(dot(1, 1))));
    let shard = third.crash(8);
    assert!(shard.with_seen(partition_of("k"), |seen| seen.contains(dot(1, 1))));
    assert_eq!(values(&filled(&third, &shard)), [b"b1"]);
}

#[test]
fn announced_timestamp_precedes_later_writes_after_a_crash() {
    let mut world = replicated();
    let shard = world.open();
    let mut announced = Timestamp::ZERO;
    let mut shard = shard;
    for round in 0..6u64 {
        for _ in 0..5 {
            let runtime = world.executor.runtime();
            world.run(runtime.sleep_until(runtime.now().after_nanos(900_000_000)));
            let now = shard.clock_now(runtime.wall());
            assert!(now >= announced, "it does not go back");
            announced = now;
        }
        assert!(announced.wall().0 + 3_000_000 > world.executor.runtime().wall().0);
        shard = world.crash(round);
        world.executor.runtime().jump_wall(-1_000_000);
        let wall = world.executor.runtime().wall();
        let applied = shard.apply(&mutation("k", Some(b"v"), 0), wall).expect("taken");
        assert!(applied.timestamp > announced, "{applied:?} {announced:?}");
        world.run(shard.wait_visible(applied.lsn)).expect("durable");
    }
}

#[test]
fn tombstone_is_purged_only_below_the_floor_and_after_flush() {
    let world = replicated();
    let shard = world.open();
    for i in 0..200 {
        world.put(&shard, &format!("key{i}"), &[7; 100]);
        world.write(&shard, &format!("key{i}"), None, 0);
    }
    let settle = || {
        world.run(shard.flush()).expect("a flush");
        let runtime = world.executor.runtime();
        world.run(runtime.sleep_until(runtime.now().after_nanos(20_000_000_000)));
        shard.stats().table_records
    };
    assert_eq!(settle(), 200, "nothing may go yet");
    let floor = Timestamp::new(world.executor.runtime().wall(), 0);
    for round in 0..3 {
        for partition in (0..1 << BITS).map(PartitionId) {
            shard.set_purge_floor(partition, floor);
        }
        // Something to flush, so that the floor counts and compaction has work.
        for i in 0..300 {
            world.put(&shard, &format!("other{round}-{i}"), &[1; 100]);
        }
        settle();
    }
    assert_eq!(shard.stats().table_records, 900, "{:?}", shard.stats());
}

#[test]
fn partition_drop_is_immediate_and_permanent() {
    let mut world = replicated();
    let mut shard = world.open();
    let key = |i: usize| format!("key{i}");
    for i in 0..600 {
        world.put(&shard, &key(i), &value_of(i));
        if i == 300 {
            world.run(shard.flush()).expect("a flush");
        }
    }
    let gone = partition_of("key1");
    let own = OriginId(1);
    let lsn = shard.drop_partition(gone).expect("logged");
    world.run(shard.wait_visible(lsn)).expect("durable");
    let check = |world: &World, shard: &TestShard, new: &[&str]| {
        for i in 0..600 {
            let key = key(i);
            let expected = match new.contains(&key.as_str()) {
                true => Some(b"new".to_vec()),
                false => (partition_of(&key) != gone).then(|| value_of(i)),
            };
            assert_eq!(world.get(shard, &key), expected, "{key}");
        }
        let live = (0..600).filter(|i| partition_of(&key(*i)) != gone).count() + new.len();
        assert_eq!(world.scan(shard, 50).len(), live);
        assert_eq!(shard.incarnation(gone), 2);
        assert_eq!(shard.incarnation(PartitionId(gone.0 ^ 1)), 1);
    };
    check(&world, &shard, &[]);
    assert!(shard.with_seen(gone, SeenSet::is_empty));
    let issued = shard.issued(Token::of_key(b"key1", 3), own).expect("own");
    world.put(&shard, "key1", b"new");
    assert!(shard.with_seen(gone, |seen| seen.contains(Dot { origin: own, sequence: issued + 1 })));
    check(&world, &shard, &["key1"]);
    shard = world.crash(4);
    check(&world, &shard, &["key1"]);
    world.run(shard.flush()).expect("a flush");
    check(&world, &shard, &["key1"]);
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(20_000_000_000)));
    world.run(shard.close()).expect("closes");
    shard = world.open();
    check(&world, &shard, &["key1"]);
    world.put(&shard, "key1", b"new");
    assert!(shard.issued(Token::of_key(b"key1", 3), own).expect("own") > issued + 1);
}

#[test]
fn dropped_partitions_free_their_space_on_an_idle_shard() {
    let world = replicated();
    let shard = world.open();
    let settle = |nanos| {
        world.run(shard.flush()).expect("a flush");
        let runtime = world.executor.runtime();
        world.run(runtime.sleep_until(runtime.now().after_nanos(nanos)));
    };
    for i in 0..2000 {
        world.put(&shard, &format!("key{i}"), &[7; 200]);
    }
    settle(20_000_000_000);
    assert_eq!(shard.stats().table_records, 2000);
    let of = |keep: &dyn Fn(PartitionId) -> bool| {
        (0..2000).filter(|i| keep(partition_of(&format!("key{i}")))).count() as u64
    };
    for partition in (0..1 << BITS).map(PartitionId).filter(|id| id.0 % 4 != 0) {
        shard.drop_partition(partition).expect("logged");
    }
    settle(70_000_000_000);
    assert_eq!(shard.stats().table_records, of(&|id| id.0 % 4 == 0), "{:?}", shard.stats());
    for partition in (0..1 << BITS).map(PartitionId).filter(|id| id.0 % 4 == 0) {
        shard.drop_partition(partition).expect("logged");
    }
    settle(70_000_000_000);
    assert_eq!(shard.stats().tables, 0, "{:?}", shard.stats());
}

/// The items appended to the log.
#[derive(Clone, Debug)]
enum LoggedItem {
    Write { key: String, dot: Dot },
    Seen(PartitionId, SeenSet),
    Drop(PartitionId),
}

#[derive(Default)]
struct Oracle {
    items: RefCell<BTreeMap<u64, LoggedItem>>,
    /// Items up to this number are durable.
    promised: Cell<u64>,
}

/// The expected state of a shard whose log ends at `last`.
#[derive(Default)]
struct Expected {
    keys: BTreeSet<String>,
    seen: BTreeMap<u32, SeenSet>,
    incarnations: BTreeMap<u32, u32>,
}

impl Oracle {
    fn up_to(&self, last: u64) -> Expected {
        let mut expected = Expected::default();
        for (_, item) in self.items.borrow().range(..=last) {
            match item {
                LoggedItem::Write { key, dot } => {
                    expected.keys.insert(key.clone());
                    let seen = expected.seen.entry(partition_of(key).0).or_default();
                    seen.see(*dot, Timestamp(1));
                }
                LoggedItem::Seen(partition, set) => {
                    expected.seen.entry(partition.0).or_default().union(set);
                }
                LoggedItem::Drop(partition) => {
                    expected.keys.retain(|key| partition_of(key) != *partition);
                    expected.seen.remove(&partition.0);
                    *expected.incarnations.entry(partition.0).or_insert(1) += 1;
                }
            }
        }
        expected
    }

    /// Checks that the state of the shard matches some end of the log at or after the durable
    /// position.
    fn check(&self, shard: &TestShard, keys: &BTreeSet<String>) {
        let last = self.items.borrow().last_key_value().map_or(0, |(lsn, _)| *lsn);
        let fits = |expected: &Expected| {
            expected.keys == *keys
                && (0..1 << BITS).all(|id| {
                    let (nothing, partition) = (SeenSet::new(), PartitionId(id));
                    let seen = expected.seen.get(&id).unwrap_or(&nothing);
                    shard.with_seen(partition, |found| found.is_same(seen))
                        && shard.incarnation(partition)
                            == expected.incarnations.get(&id).copied().unwrap_or(1)
                })
        };
        let promised = self.promised.get();
        if (promised..=last.max(promised)).any(|end| fits(&self.up_to(end))) {
            return;
        }
        let nearest = (promised..=last).find(|end| self.up_to(*end).keys == *keys);
        panic!("promised {promised}, told {last}: the keys are those of {nearest:?}, seen is not");
    }
}

fn keys_of(world: &World, shard: &TestShard) -> BTreeSet<String> {
    let all = world.scan(shard, 1000);
    all.into_iter().map(|(key, _)| String::from_utf8(key).expect("text")).collect()
}

/// Appends own and received writes, adopted sets and drops, with flushes in between.
fn run_workload(world: &World, shard: &TestShard, oracle: &Oracle, seed: u64, steps: u64) {
    let mut rng = Rng::new(seed);
    let mut next: BTreeMap<(u32, u32), u64> = BTreeMap::new();
    let value = vec![7; 900];
    for step in 0..steps {
        let wall = world.executor.runtime().wall();
        let key = format!("{seed}-{step}");
        let partition = partition_of(&key);
        let lsn = match rng.below(40) {
            0 => {
                let mut set = SeenSet::new();
                for _ in 0..rng.between(1, 4) {
                    set.see(dot(7, rng.between(1, 300)), Timestamp(1));
                }
                let lsn = shard.adopt_seen(partition, &set).expect("taken");
                oracle.items.borrow_mut().insert(lsn.0, LoggedItem::Seen(partition, set));
                lsn
            }
            1 => {
                let lsn = shard.drop_partition(partition).expect("taken");
                oracle.items.borrow_mut().insert(lsn.0, LoggedItem::Drop(partition));
                lsn
            }
            2 => {
                world.run(shard.flush()).expect("a flush");
                continue;
            }
            3..20 => {
                let applied = shard.apply(&mutation(&key, Some(&value), 0), wall).expect("taken");
                let item = LoggedItem::Write { key, dot: applied.dot };
                oracle.items.borrow_mut().insert(applied.lsn.0, item);
                applied.lsn
            }
            _ => {
                let origin = u32::try_from(rng.between(2, 4)).expect("small");
                let last = next.entry((partition.0, origin)).or_default();
                // Permanent gaps.
                *last += rng.between(1, 3) / 2 + 1;
                let dot = dot(origin, *last + (seed << 20));
                let stamp = Timestamp::new(wall, 0).0 - 1000 + step % 7;
                let record = foreign(&key, dot, stamp, Some(&value));
                let merged = shard.merge_in(&record.as_ref(), wall).expect("taken");
                let MergedIn::Applied(lsn) = merged else { panic!("{dot:?} is new") };
                oracle.items.borrow_mut().insert(lsn.0, LoggedItem::Write { key, dot });
                lsn
            }
        };
        if rng.one_in(3) {
            world.run(shard.state.log.wait_durable(lsn)).expect("durable");
            oracle.promised.set(lsn.0);
        }
    }
    world.run(shard.state.log.wait_durable(shard.state.log.appended())).expect("durable");
    oracle.promised.set(shard.state.log.appended().0);
}

#[test]
fn seen_set_matches_surviving_records_after_any_crash() {
    for seed in 0..4 {
        let mut world = replicated();
        if seed % 2 == 1 {
            world.options.log.durability = Durability::Periodic { window_ms: 50 };
        }
        let shard = world.open();
        let oracle = Rc::new(Oracle::default());
        let images = Rc::new(Cell::new(0));
        let (known, counted) = (Rc::clone(&oracle), Rc::clone(&images));
        let mut rng = Rng::new(seed ^ 0xAB);
        let options = world.options;
        world.disk.observe(move |disk| {
            if !rng.one_in(7) {
                return;
            }
            let executor = SimExecutor::new(rng.next_u64());
            let disk = disk.image_onto(&executor.runtime(), rng.next_u64());
            let mut image = World { executor, disk, options };
            let shard = image.open();
            known.check(&shard, &keys_of(&image, &shard));
            if rng.one_in(3) {
                // Again, after a flush of the replayed records.
                image.run(shard.flush()).expect("a flush");
                let shard = image.crash(rng.next_u64());
                known.check(&shard, &keys_of(&image, &shard));
            }
            counted.set(counted.get() + 1);
        });
        run_workload(&world, &shard, &oracle, seed, 480);
        world.disk.observe(|_| {});
        assert!(images.get() > 50, "{}", images.get());
        assert!(shard.stats().counters.flushes > 3, "{:?}", shard.stats());
        oracle.check(&shard, &keys_of(&world, &shard));
        world.run(shard.close()).expect("closes");
        let shard = world.open();
        oracle.check(&shard, &keys_of(&world, &shard));
    }
}

#[test]
fn partition_size_counts_memory_and_tables_until_dropped() {
    let mut world = replicated();
    let shard = world.open();
    let base = Timestamp::new(world.executor.runtime().wall(), 0).0;
    let partition = partition_of("k");
    assert_eq!(shard.partition_bytes(partition), 0);
    let value = [7; 1000];
    merge_in(&world, &shard, &foreign("k", dot(2, 1), base + 1, Some(&value)));
    let one = shard.partition_bytes(partition);
    assert!((1001..1100).contains(&one), "{one}");
    merge_in(&world, &shard, &foreign("k", dot(2, 2), base + 2, Some(&value)));
    assert_eq!(shard.partition_bytes(partition), one, "in memory it was replaced");
    world.run(shard.flush()).expect("a flush");
    let flushed = shard.partition_bytes(partition);
    assert!((1001..1100).contains(&flushed), "{flushed}");
    merge_in(&world, &shard, &foreign("k", dot(2, 3), base + 3, Some(&value)));
    assert_eq!(shard.partition_bytes(partition), one + flushed, "once more");
    let shard = world.crash(3);
    assert_eq!(shard.partition_bytes(partition), one + flushed, "also after a start");
    let lsn = shard.drop_partition(partition).expect("taken");
    world.run(shard.wait_visible(lsn)).expect("durable");
    assert_eq!(shard.partition_bytes(partition), 0);
}
