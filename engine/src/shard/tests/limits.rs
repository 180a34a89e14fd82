//! Shards with more tables than descriptors.

#![expect(clippy::unwrap_used, reason = "an error fails the test")]

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::*;
use crate::options::Compression;
use crate::recover::OpenOptions;
use crate::sim::{Fault, Op, Rule};
use crate::tables::{TableLimits, TableSetEdit};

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
    TableLimits { open_files_max }
}

fn open(world: &World, limits: TableLimits) -> TestShard {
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
    for number in 0..count {
        let (key, value) = (key(number), value(number));
        let wall = world.executor.runtime().wall();
        let applied = shard.apply(&mutation(&key, Some(&value), 0), wall).unwrap();
        if number % 150 == 149 || number + 1 == count {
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
