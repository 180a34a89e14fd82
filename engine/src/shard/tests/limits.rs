//! Shards with more tables than descriptors, or than memory for their filters and indexes.

#![expect(clippy::unwrap_used, reason = "an error fails the test")]

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::*;
use crate::log::OnDamage;
use crate::options::Compression;
use crate::recover::{OpenOptions, Startup, prepare};
use crate::sim::{Fault, Op, Rule};
use crate::sstable::Residency;
use crate::tables::{TableLimits, TablePool, TableSetEdit};

/// Descriptors besides those for reading tables: log segments, manifest, and tables being written.
const OTHER_FILES: usize = 8;

/// An environment in which 200 records fill a table.
fn small_tables() -> World {
    let mut world = World::new();
    world.options.compaction.table_size = 64 << 10;
    world.options.compression = Compression::None;
    world.options.block_size = 512;
    world.options.cache_size = 0;
    world
}

fn files(open_files_max: usize) -> TableLimits {
    TableLimits { open_files_max, ..TableLimits::default() }
}

fn memory(memory_size: usize) -> TableLimits {
    TableLimits { memory_size, ..TableLimits::default() }
}

pub(super) fn open(world: &World, limits: TableLimits) -> TestShard {
    let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
    let (dir, identity) = (Path::new(DIR), world.identity());
    let open = OpenOptions { limits, ..OpenOptions::default() };
    world.run(Shard::open_with_options(disk, runtime, dir, &identity, world.options, open)).unwrap()
}

fn key(number: usize) -> String {
    format!("key{number}")
}

fn value(number: usize) -> Vec<u8> {
    format!("{number:0300}").into_bytes()
}

fn sleep(world: &World, ms: u64) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(ms * 1_000_000)));
}

/// Writes `count` keys into tables.
fn load(world: &World, shard: &TestShard, count: usize) {
    let batch = world.options.memtable_size / 440;
    for number in 0..count {
        let (key, value) = (key(number), value(number));
        let wall = world.executor.runtime().wall();
        let applied = shard.apply(&mutation(&key, Some(&value), 0), wall).unwrap();
        if (number + 1) % batch == 0 || number + 1 == count {
            world.run(shard.wait_visible(applied.lsn)).unwrap();
            world.run(shard.flush()).unwrap();
            sleep(world, 200);
        }
    }
}

async fn read(shard: &TestShard, number: usize) -> Result<Option<Vec<u8>>> {
    let key = key(number);
    let found = shard.get(Token::of_key(key.as_bytes(), 3), NS, key.as_bytes()).await?;
    Ok(found.map(|record| record.value))
}

/// Reads some hundred of `count` keys concurrently.
fn check(world: &World, shard: &TestShard, count: usize) {
    let numbers = || (0..count).step_by(count / 300);
    let found = world.run(join_all(numbers().map(|number| read(shard, number))));
    for (number, found) in numbers().zip(found) {
        assert_eq!(found.unwrap(), Some(value(number)), "key {number}");
    }
}

fn table_files(world: &World) -> usize {
    let files = world.disk.files();
    files.iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "sst")).count()
}

#[test]
fn descriptors_do_not_grow_with_the_tables() {
    for count in [1_000, 10_000] {
        let world = small_tables();
        world.disk.set_open_files_max(3 + OTHER_FILES);
        let shard = open(&world, files(3));
        load(&world, &shard, count);
        check(&world, &shard, count);
        let stats = shard.stats();
        assert!(stats.tables >= count / 250 && stats.compactions > 0, "{stats:?}");
        assert_eq!((stats.compactions_failed, stats.background_error), (0, None));
        world.run(shard.snapshot(Path::new("data/snapshot"))).unwrap();
        world.run(shard.close()).unwrap();
        drop(shard);
        let shard = open(&world, files(3));
        check(&world, &shard, count);
        assert_eq!(world.scan(&shard, count).len(), count);
    }
}

#[test]
fn tables_within_the_limit_are_never_reopened() {
    let world = small_tables();
    let shard = open(&world, files(64));
    load(&world, &shard, 1_000);
    sleep(&world, 10_000);
    world.disk.inject(Rule::nth(Op::Open, 1, Fault::Eio).forever());
    check(&world, &shard, 1_000);
}

/// Starts reads of the first keys that have not touched the disk yet.
#[expect(clippy::vec_box, reason = "`finish` takes the box")]
fn pending_reads(shard: &TestShard) -> Vec<Box<PendingRead<crate::sim::SimFile>>> {
    let start = |number| {
        let key = key(number);
        match shard.probe(Token::of_key(key.as_bytes(), 3), NS, key.as_bytes(), |_| ()) {
            Probe::Pending(pending) => pending,
            Probe::Done(()) => panic!("key {number} is in memory"),
        }
    };
    (0..100).map(start).collect()
}

#[test]
fn compacted_table_can_be_reopened_until_its_last_read_ends() {
    let world = small_tables();
    let shard = open(&world, files(1));
    load(&world, &shard, 1_000);
    let pending = pending_reads(&shard);
    let before: Vec<_> = shard.state.tables.current().tables().map(|table| table.id()).collect();
    load(&world, &shard, 2_000);
    sleep(&world, 10_000);
    assert!(before.iter().all(|id| shard.state.tables.current().table(*id).is_none()));
    for (number, pending) in pending.into_iter().enumerate() {
        let found = world.run(pending.finish(&shard)).unwrap();
        assert_eq!(found.record().unwrap().value.to_vec(), value(number));
    }
    sleep(&world, 40_000);
    assert_eq!(table_files(&world), shard.stats().tables);
}

#[test]
fn reopened_shard_keeps_the_files_that_the_old_instance_reads() {
    let world = small_tables();
    let old = open(&world, files(1));
    load(&world, &old, 1_000);
    sleep(&world, 10_000);
    let pending = pending_reads(&old);
    let removed: Vec<_> = old.state.tables.current().tables().map(|table| table.id()).collect();
    let edit = TableSetEdit { removed, ..TableSetEdit::default() };
    world.run(old.state.tables.commit(Vec::new(), |_| edit)).unwrap();
    let new = world.run(old.reopen()).unwrap();
    sleep(&world, 1_000);
    for (number, pending) in pending.into_iter().enumerate() {
        let found = world.run(pending.finish(&old)).unwrap();
        assert_eq!(found.record().unwrap().value.to_vec(), value(number));
    }
    drop(old);
    sleep(&world, 40_000);
    assert_eq!(table_files(&world), new.stats().tables);
}

#[test]
fn failed_or_cancelled_reopen_affects_only_its_read() {
    let world = small_tables();
    let shard = open(&world, files(1));
    load(&world, &shard, 1_000);
    sleep(&world, 10_000);
    world.disk.inject(Rule::nth(Op::Open, 1, Fault::Eio).on(".sst").forever());
    let mut failed = 0;
    for number in 0..100 {
        match world.run(read(&shard, number)) {
            Ok(found) => assert_eq!(found, Some(value(number))),
            Err(Error::Io { .. }) => failed += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(failed > 50 && shard.unknown_ranges().is_empty(), "{failed}");
    world.disk.clear_faults();
    assert!((0..100).all(|number| read(&shard, number).now_or_never().is_none()));
    check(&world, &shard, 1_000);
}

/// A closed shard with `count` keys in tables of up to 3,000 blocks, and the memory of those.
fn with_large_indexes(count: usize) -> (World, usize) {
    let mut world = small_tables();
    world.options.partition_bits = 2;
    world.options.memtable_size = 256 << 10;
    world.options.compaction.table_size = 1 << 20;
    let shard = world.open();
    load(&world, &shard, count);
    let needed = shard.stats().pinned_bytes;
    world.run(shard.close()).unwrap();
    (world, needed)
}

/// Device reads of 300 GETs, one after the other.
fn reads_of_300_gets(world: &World, shard: &TestShard, count: usize) -> usize {
    let first = world.disk.op_count();
    for number in (0..count).step_by(count / 300).take(300) {
        assert_eq!(world.run(read(shard, number)).unwrap(), Some(value(number)));
    }
    world.disk.op_log().iter().filter(|it| it.number > first && it.op == Op::Read).count()
}

#[test]
fn four_times_the_budget_costs_at_most_one_more_read() {
    for count in [3_000, 30_000] {
        let (mut world, needed) = with_large_indexes(count);
        // The server's default: the cache is three times as large.
        let budget = needed / 4;
        world.options.cache_size = 3 * budget;

        let pool = TablePool::new(&world.disk, memory(budget), 3 * budget);
        let startup =
            Startup { compression: None, on_damage: OnDamage::Refuse, pool: pool.clone() };
        let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
        let identity = world.identity();
        let opening = prepare(disk, runtime, Path::new(DIR), &identity, world.options, startup);
        let (mut opening, mut peak) = (Box::pin(opening), 0);
        let shard = world.run(std::future::poll_fn(|context| {
            peak = peak.max(pool.memory_bytes());
            opening.as_mut().poll(context)
        }));
        let shard = shard.unwrap();
        assert!(peak <= budget + 3 * budget / 4 * 3, "{peak} of {needed} at start-up");

        let reads = reads_of_300_gets(&world, &shard, count);
        println!("{count} keys: {needed} bytes needed, {peak} at start-up, {reads} reads");
        assert!((301..=630).contains(&reads), "{reads}");
        let stats = shard.stats();
        assert!(stats.pinned_bytes <= 2 * budget, "{stats:?}");
        assert!(stats.pinned_bytes + stats.cache_bytes <= 4 * budget, "{stats:?}");
        assert_eq!(world.scan(&shard, 1_000).len(), count);
    }
}

#[test]
fn memory_stays_within_the_budget_while_tables_grow() {
    let (mut world, needed) = with_large_indexes(3_000);
    let budget = needed / 2;
    world.options.cache_size = 3 * budget;
    let shard = open(&world, memory(budget));
    for count in [6_000, 12_000] {
        load(&world, &shard, count);
        check(&world, &shard, count);
        let stats = shard.stats();
        assert!(stats.pinned_bytes + stats.cache_bytes <= 4 * budget, "{stats:?}");
        assert!(stats.cache_bytes > 0 && stats.compactions > 0, "{stats:?}");
    }
    // Compaction has ended, and no table is loaded or evicted again and again.
    sleep(&world, 10_000);
    let first = world.disk.op_count();
    sleep(&world, 10_000);
    assert!(world.disk.op_log().iter().all(|it| it.number <= first || it.op != Op::Read));
}

#[test]
fn flush_and_compaction_stay_within_the_buffer_memory() {
    const SHARE: usize = 16 << 10;
    let mut world = small_tables();
    world.options.memtable_size = 1 << 20;
    world.options.compaction.table_size = 16 << 20;
    let shard = open(&world, TableLimits { buffer_size: 6 * SHARE, ..TableLimits::default() });
    let records_max = || {
        let set = shard.state.tables.current();
        set.tables().map(|table| table.meta().record_count).max().unwrap()
    };
    load(&world, &shard, 4_000);
    assert_eq!((shard.stats().compactions, records_max()), (0, SHARE as u64 / 16));
    let (inputs, first) = (shard.stats().tables, world.disk.op_count());
    sleep(&world, 10_000);
    assert_eq!((shard.stats().debt_bytes, records_max()), (0, SHARE as u64 / 16));
    // The largest other reads are those of the new indexes.
    let log = world.disk.op_log();
    let reads = log.iter().filter(|it| it.number > first && it.op == Op::Read);
    let large = reads.filter(|it| it.len > (SHARE / inputs + 512) as u64).count();
    assert!(large <= shard.stats().tables, "{large} large reads");
    check(&world, &shard, 4_000);
}

#[test]
fn repeated_get_needs_no_read_although_the_index_is_evicted() {
    let (mut world, _) = with_large_indexes(3_000);
    world.options.cache_size = 1 << 20;
    let shard = open(&world, memory(0));
    shard.state.tables.current().tables().for_each(|table| table.evict(Residency::NONE));
    // A commit notices what is missing of the tables that it is given.
    let opened = shard.state.tables.current().tables().map(|it| Rc::clone(it.table())).collect();
    world.run(shard.state.tables.commit(opened, |_| TableSetEdit::default())).unwrap();
    world.run(read(&shard, 7)).unwrap();
    assert_eq!(read(&shard, 7).now_or_never().unwrap().unwrap(), Some(value(7)));
    // There is room for everything, so it is loaded again, though not at the first attempt.
    let is_whole =
        || shard.state.tables.current().tables().all(|it| it.residency() == Residency::ALL);
    world.disk.inject(Rule::nth(Op::Read, 1, Fault::Eio).on(".sst").forever());
    sleep(&world, 1_000);
    assert!(!is_whole());
    world.disk.clear_faults();
    sleep(&world, 70_000);
    assert!(is_whole());
}

#[test]
fn unreadable_page_is_never_reported_as_absent() {
    let (world, _) = with_large_indexes(3_000);
    let shard = open(&world, memory(0));
    sleep(&world, 10_000);
    world.disk.inject(Rule::nth(Op::Read, 1, Fault::NoDescriptor).on(".sst"));
    assert!(matches!(world.run(read(&shard, 7)), Err(Error::Io { .. })));
    world.disk.inject(Rule::nth(Op::Read, 1, Fault::Eio).on(".sst"));
    assert_eq!(world.run(read(&shard, 7)).unwrap(), Some(value(7)));
    assert!(shard.unknown_ranges().is_empty());

    // Neither the index nor the blocks of one table are left.
    let table = Rc::clone(&shard.state.tables.current().last()[0]);
    let intact = world.disk.read_file(&table.identity().path).unwrap();
    let zeros = vec![0; usize::try_from(table.meta().size).unwrap()];
    world.disk.overwrite(&table.identity().path, 0, &zeros);
    let mut lost = Vec::new();
    for number in 0..300 {
        match world.run(read(&shard, number)) {
            Ok(found) => assert_eq!(found, Some(value(number))),
            Err(Error::Corrupt { .. }) => lost.push(number),
            Err(error) => panic!("{error}"),
        }
    }
    assert!(!lost.is_empty());
    assert!(lost.iter().all(|it| shard.is_unknown(Token::of_key(key(*it).as_bytes(), 3))));
    world.run(shard.clear_unknown(TokenRange::FULL)).unwrap();
    assert!(lost.iter().all(|it| world.run(read(&shard, *it)).unwrap().is_none()));

    // The blocks of a rebuilt page are not read again, even with the whole index in memory.
    world.disk.overwrite(&table.identity().path, 0, &intact);
    assert!(lost.iter().all(|it| world.run(read(&shard, *it)).unwrap().is_none()));
    world.run(shard.close()).unwrap();
    let shard = open(&world, TableLimits::default());
    assert!(lost.iter().all(|it| world.run(read(&shard, *it)).unwrap().is_none()));
}
