//! Disk space returns without further writes, at a cost in proportion to the gain.

use std::ops::Range;

use super::scan::{Fixture, record};
use super::*;
use crate::compaction::{Mode, Step};
use crate::model::causality::KeyState;
use crate::model::{Dot, VersionVector};
use crate::options::{Compression, SpaceOptions};
use crate::shard::garbage::{Counted, Survey};
use crate::sim::{Op, Rng};
use crate::tables::Level;

const OTHER: NamespaceId = NamespaceId(1);
const SECOND: u64 = 1_000_000_000;
const VALUE_SIZE: usize = 8 << 10;

fn world(replicated: bool) -> World {
    let mut world = World::new();
    world.options.replicated = replicated;
    world.options.compression = Compression::None;
    world
}

fn idle(world: &World, seconds: u64) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(seconds * SECOND)));
}

/// Writes keys with numbers as names; without a size, deletes them.
fn write(
    world: &World,
    shard: &TestShard,
    namespace: NamespaceId,
    keys: Range<usize>,
    (size, expiry_ms): (Option<usize>, u64),
) {
    let value = size.map(|size| vec![7; size]);
    for key in keys.map(|key| key.to_string()) {
        let mutation = Mutation { namespace, ..mutation(&key, value.as_deref(), expiry_ms) };
        let applied = loop {
            match shard.apply(&mutation, world.executor.runtime().wall()) {
                Err(Error::Busy { .. }) => world.executor.run_for_nanos(SECOND / 100),
                applied => break applied.expect("accepted"),
            }
        };
        world.run(shard.wait_visible(applied.lsn)).expect("durable");
    }
}

/// Writes values, and merges them into the last level.
fn fill(world: &World, shard: &TestShard, namespace: NamespaceId, keys: Range<usize>, size: usize) {
    write(world, shard, namespace, keys, (Some(size), 0));
    world.run(shard.flush()).expect("a flush");
    // The compaction task then sleeps until its next pass.
    idle(world, 3);
    while world.run(shard.state.compactor.step(Mode::Drain)).expect("a step") {}
    idle(world, 2);
}

fn delete(world: &World, shard: &TestShard, keys: Range<usize>) {
    write(world, shard, NS, keys, (None, 0));
}

fn count_live(world: &World, shard: &TestShard, keys: Range<usize>) -> usize {
    keys.filter(|key| world.get(shard, &key.to_string()).is_some()).count()
}

fn raise_floors(world: &World, shard: &TestShard) {
    let floor = shard.clock_now(world.executor.runtime().wall());
    for partition in (0..1 << world.options.partition_bits).map(PartitionId) {
        shard.set_purge_floor(partition, floor);
    }
}

fn files(world: &World, ending: &str) -> usize {
    let files = world.disk.files();
    files.iter().filter(|(path, _)| path.to_string_lossy().ends_with(ending)).count()
}

fn compact(world: &World, shard: &TestShard, only: Option<NamespaceId>) -> CompactionProgress {
    shard.request_compaction(only, world.executor.runtime().now());
    for _ in 0..600 {
        world.executor.run_for_nanos(SECOND / 10);
        if let Some(ended) = shard.compaction_progress().filter(|it| !it.is_running) {
            return ended;
        }
    }
    panic!("the compaction does not end: {:?}", shard.compaction_progress());
}

#[test]
fn deleted_values_are_freed_but_tombstones_wait_for_the_floor() {
    for (count, size) in [(200, VALUE_SIZE), (12, 200 << 10)] {
        let world = world(true);
        let shard = world.open();
        fill(&world, &shard, NS, 0..count, size);
        let before = shard.stats().table_bytes;
        delete(&world, &shard, 0..count);
        idle(&world, 30);
        let stats = shard.stats();
        assert!(stats.table_bytes < before / 8, "{before} {stats:?}");
        assert_eq!(stats.table_records, count as u64, "a replica may lack the deletes");
        assert_eq!(files(&world, ".sst"), stats.tables);
        assert_eq!(files(&world, ".log"), 2);
    }
}

#[test]
fn tombstones_are_purged_once_the_floor_rises_on_an_idle_shard() {
    let world = world(true);
    let shard = world.open();
    delete(&world, &shard, 0..1500);
    world.run(shard.flush()).expect("a flush");
    idle(&world, 30);
    let held = shard.stats();
    idle(&world, 30);
    assert_eq!((held.table_records, held.compactions), (1500, shard.stats().compactions));
    raise_floors(&world, &shard);
    idle(&world, 15);
    assert_eq!(shard.stats().table_records, 0);
}

#[test]
fn deleted_siblings_are_freed_and_purged_when_stable() {
    let world = world(true);
    let shard = world.open();
    let mut stable = VersionVector::new();
    for value in [Some(&[7; 1000][..]), None] {
        for key in (0..800).map(|key| key.to_string()) {
            let plain = mutation(&key, value, 0);
            let found = world.run(shard.get(plain.token, NS, plain.key)).expect("a read");
            let context = found.map(|it| KeyState::of_borrowed(&it).expect("a state").context());
            let mutation = Mutation { merge: Merge::Siblings, context: context.as_ref(), ..plain };
            let outcome = world.run(shard.apply_after_read(&mutation)).expect("written");
            let Outcome::Applied(applied) = outcome else { panic!("{outcome:?}") };
            world.run(shard.wait_visible(applied.lsn)).expect("durable");
            stable.observe(Dot { sequence: u64::MAX, ..applied.dot });
        }
        idle(&world, 30);
    }
    let stats = shard.stats();
    assert!(stats.table_bytes < 200_000 && stats.table_records == 800, "{stats:?}");
    for partition in (0..1 << world.options.partition_bits).map(PartitionId) {
        shard.set_stable(partition, stable.clone());
    }
    idle(&world, 15);
    assert_eq!(shard.stats().table_records, 0);
}

#[test]
fn few_large_expired_values_among_many_small_ones_are_freed() {
    let world = world(false);
    let shard = world.open();
    let expiry_ms = world.executor.runtime().wall().as_millis() + 60_000;
    write(&world, &shard, NS, 1000..1020, (Some(100 << 10), expiry_ms));
    fill(&world, &shard, NS, 0..1000, 10);
    assert!(shard.stats().table_bytes > 2_000_000);
    idle(&world, 75);
    assert_eq!(shard.stats().table_records, 1000);
}

#[test]
fn dropped_namespace_is_freed_while_heartbeats_are_written() {
    let world = world(true);
    let shard = world.open();
    fill(&world, &shard, NS, 0..100, VALUE_SIZE);
    fill(&world, &shard, OTHER, 0..100, VALUE_SIZE);
    shard.set_dropped_namespaces([OTHER]);
    for _ in 0..14 {
        world.put(&shard, "heartbeat", b"1");
        idle(&world, 1);
    }
    assert_eq!((shard.stats().table_records, count_live(&world, &shard, 0..100)), (100, 100));
}

#[test]
fn dropped_namespace_is_freed_on_a_full_disk() {
    let mut world = world(true);
    world.options.space =
        SpaceOptions { pace_below: 3 << 20, refuse_below: 2 << 20, reserve: 1 << 20 };
    world.options.ballast_size = 512 << 10;
    let shard = world.open();
    fill(&world, &shard, NS, 0..100, VALUE_SIZE);
    fill(&world, &shard, OTHER, 0..500, VALUE_SIZE);
    idle(&world, 25);
    world.disk.set_capacity(world.disk.used());
    idle(&world, 1);
    assert_eq!(shard.space_level(), SpaceLevel::Reserve);
    shard.set_dropped_namespaces([OTHER]);
    idle(&world, 20);
    assert_eq!((shard.stats().table_records, count_live(&world, &shard, 0..100)), (100, 100));
    assert!(shard.space_level() < SpaceLevel::RefuseData, "{:?}", shard.stats());
}

#[test]
fn idle_shard_with_little_to_gain_neither_writes_nor_reads_again() {
    let world = world(false);
    let shard = world.open();
    fill(&world, &shard, NS, 0..400, VALUE_SIZE);
    write(&world, &shard, OTHER, 0..1, (Some(VALUE_SIZE), 0));
    idle(&world, 30);
    let before = shard.stats();
    delete(&world, &shard, 0..1);
    shard.set_dropped_namespaces([OTHER]);
    idle(&world, 30);
    let scrubbed = shard.stats().counters.scrubbed_pieces;
    let operations = world.disk.op_count();
    idle(&world, 120);
    let after = shard.stats();
    assert_eq!((after.compactions, after.compactions_failed), (before.compactions, 0));
    assert_eq!(after.counters.flushes, before.counters.flushes);
    let log = world.disk.op_log();
    let reads = log.iter().filter(|it| it.number > operations && it.op == Op::Read);
    assert!(
        reads.count() as u64 <= 2 * (after.counters.scrubbed_pieces - scrubbed),
        "only scrubbing reads"
    );
}

#[test]
fn requested_compaction_rewrites_only_ranges_with_garbage() {
    let world = world(false);
    let shard = world.open();
    fill(&world, &shard, OTHER, 0..10, VALUE_SIZE);
    fill(&world, &shard, NS, 0..400, VALUE_SIZE);
    assert_eq!(compact(&world, &shard, None).error, None);
    let before = shard.stats();
    delete(&world, &shard, 0..1);
    assert_eq!(compact(&world, &shard, Some(OTHER)).error, None);
    assert_eq!(shard.stats().compactions, before.compactions, "nothing of that namespace");
    let progress = compact(&world, &shard, Some(NS));
    assert_eq!((progress.error, progress.done_bytes), (None, progress.total_bytes));
    assert!(progress.before_bytes - progress.after_bytes >= VALUE_SIZE as u64);
    let after = shard.stats();
    assert_eq!((after.table_records, after.compactions), (409, before.compactions + 1));
}

#[test]
fn requested_compaction_fails_without_space_and_succeeds_with_it() {
    let world = world(false);
    let shard = world.open();
    fill(&world, &shard, NS, 0..200, VALUE_SIZE);
    assert_eq!(compact(&world, &shard, None).error, None);
    delete(&world, &shard, 0..3);
    idle(&world, 1);
    world.disk.set_capacity(world.disk.used() + (64 << 10));
    let error = compact(&world, &shard, None).error.expect("no step fits");
    assert!(error.contains("not enough disk space"), "{error}");
    world.disk.set_capacity(64 << 20);
    assert_eq!(compact(&world, &shard, None).error, None);
    assert_eq!(shard.stats().table_records, 197);
}

#[test]
fn crash_during_reclamation_loses_no_value_and_revives_none() {
    let world = world(true);
    let shard = world.open();
    fill(&world, &shard, NS, 0..40, VALUE_SIZE);
    delete(&world, &shard, 10..40);
    raise_floors(&world, &shard);
    let (images, options, mut rng) = (Rc::new(Cell::new(0)), world.options, Rng::new(1));
    let counted = Rc::clone(&images);
    world.disk.observe(move |disk| {
        let executor = SimExecutor::new(rng.next_u64());
        let disk = disk.image_onto(&executor.runtime(), rng.next_u64());
        let image = World { executor, disk, options };
        let shard = image.open();
        assert_eq!(
            (count_live(&image, &shard, 0..10), count_live(&image, &shard, 10..40)),
            (10, 0)
        );
        counted.set(counted.get() + 1);
    });
    idle(&world, 30);
    assert_eq!((shard.stats().table_records, files(&world, ".log")), (10, 2));
    assert!(images.get() > 20, "{}", images.get());
}

#[test]
fn restarts_and_crashes_leave_a_bounded_log() {
    for (replicated, writes) in [(false, false), (true, false), (true, true)] {
        let mut world = world(replicated);
        let mut shard = world.open();
        write(&world, &shard, NS, 0..12, (Some(10), 0));
        let (mut count, mut newest) = (12, Timestamp::ZERO);
        for round in 0..24 {
            let now = shard.clock_now(world.executor.runtime().wall());
            assert!(now >= newest, "the ceiling survives the release of its segment");
            newest = now;
            if writes {
                write(&world, &shard, NS, count..count + 1, (Some(10), 0));
                count += 1;
            }
            world.executor.runtime().jump_wall(-1000);
            if round % 3 == 0 {
                world.run(shard.close()).expect("closes");
            }
            shard = world.crash(round);
            assert!(files(&world, ".log") <= 5, "{:?}", world.disk.files());
        }
        assert_eq!(count_live(&world, &shard, 0..count), count);
        idle(&world, 30);
        assert_eq!(files(&world, ".log"), 2);
    }
}

#[test]
fn log_shrinks_only_after_reads_of_the_memtable_have_stopped() {
    let mut world = world(false);
    write(&world, &world.open(), NS, 0..6, (Some(10), 0));
    let shard = world.crash(1);
    write(&world, &shard, NS, 6..12, (Some(10), 0));
    for _ in 0..30 {
        (0..200).for_each(|_| assert_eq!(count_live(&world, &shard, 0..12), 12));
        idle(&world, 1);
    }
    assert_eq!((shard.stats().counters.flushes, shard.stats().log.segments_live), (0, 2));
    idle(&world, 15);
    assert_eq!((shard.stats().counters.flushes, shard.stats().log.segments_live), (1, 1));
}

#[test]
fn crash_while_a_start_releases_old_segments_loses_nothing() {
    let mut world = world(true);
    let mut shard = world.open();
    write(&world, &shard, NS, 0..6, (Some(10), 0));
    shard = world.crash(1);
    write(&world, &shard, NS, 6..12, (Some(10), 0));
    world.run(shard.close()).expect("closes");
    let (images, options, mut rng) = (Rc::new(Cell::new(0)), world.options, Rng::new(2));
    let counted = Rc::clone(&images);
    world.disk.observe(move |disk| {
        let executor = SimExecutor::new(rng.next_u64());
        let disk = disk.image_onto(&executor.runtime(), rng.next_u64());
        let image = World { executor, disk, options };
        assert_eq!(count_live(&image, &image.open(), 0..12), 12);
        counted.set(counted.get() + 1);
    });
    let shard = world.open();
    assert_eq!((shard.stats().counters.flushes, shard.stats().log.segments_live), (1, 1));
    idle(&world, 30);
    assert!(images.get() > 20, "{}", images.get());
}

#[test]
fn sampling_of_tables_counts_as_reads_of_compaction() {
    let world = world(false);
    let shard = world.open();
    write(&world, &shard, NS, 0..40, (Some(VALUE_SIZE), 0));
    world.run(shard.flush()).expect("a flush");
    idle(&world, 4);
    let before = shard.stats();
    idle(&world, 20);
    let after = shard.stats();
    assert_eq!(after.compacted_bytes, before.compacted_bytes, "nothing is worth a step");
    assert!(after.compaction_read_bytes > before.compaction_read_bytes);
}

#[test]
fn expired_values_that_must_not_be_purged_become_tombstones() {
    for (is_requested, size) in [(false, VALUE_SIZE), (false, 200 << 10), (true, VALUE_SIZE)] {
        let world = world(true);
        let (shard, wall) = (world.open(), || world.executor.runtime().wall());
        write(&world, &shard, NS, 0..40, (Some(size), wall().as_millis() + 20_000));
        world.run(shard.flush()).expect("a flush");
        let stored = || {
            let token = mutation("7", None, 0).token;
            world.run(shard.get(token, NS, b"7")).expect("a read").expect("a record")
        };
        let (before, put) = (shard.stats().table_bytes, stored());
        // The other nodes' clocks have not reached the expiry.
        shard.drop_expired_values([NS], wall());
        idle(&world, 60);
        assert!(shard.stats().table_bytes > before / 2);
        // The expiry of a linearizable value is not final yet.
        shard.drop_expired_values([NS], wall());
        shard.keep_expired_values([NS], put.timestamp.wall());
        idle(&world, 60);
        assert!(shard.stats().table_bytes > before / 2);
        shard.keep_expired_values([NS], wall());
        match is_requested {
            true => assert_eq!(compact(&world, &shard, Some(NS)).error, None),
            false => idle(&world, 30),
        }
        let stats = shard.stats();
        assert!(stats.table_bytes < before / 8 && stats.table_records == 40, "{stats:?}");
        assert_eq!(stored().as_ref().version(), put.as_ref().version());
        idle(&world, 30);
        assert_eq!(shard.stats().compactions, stats.compactions);
    }
}

#[test]
fn small_tables_of_a_step_share_their_samples() {
    let fixture = Fixture::new();
    let tokens = |table: u64| 64 * table..64 * (table + 1);
    let add = |table| {
        fixture.add(Level::Last, &Vec::from_iter(tokens(table).map(|it| record(it, it, 1, 2500))))
    };
    let last = Vec::from_iter((0..100).map(add));
    let newer = Vec::from_iter((0..6400).step_by(2).map(|it| record(it, it, 2, 1)));
    let upper = vec![fixture.add(Level::Upper { order: 1 }, &newer)];
    let Fixture { world, shard, .. } = &fixture;
    let (set, bytes, mut survey) =
        (shard.state.tables.current(), shard.stats().table_bytes, Survey::default());
    let step = Step { range: TokenRange::FULL, upper, last, into: Level::Last, bytes, hand: None };
    let now = world.executor.runtime().wall();
    let estimate = world.run(survey.estimate(&set, &step, &shard.state.keep, now, Counted::All));
    assert!(survey.uncounted_bytes < bytes / 3, "{} of {bytes}", survey.uncounted_bytes);
    assert!((40..60).contains(&(100 * estimate.freed / bytes)), "{estimate:?} of {bytes}");
}
