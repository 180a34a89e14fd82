//! Records that go straight to tables: their cost, crashes and faults at every point, and concurrent changes.

use super::*;
use crate::model::{Dot, Kind, SeenSet};
use crate::sim::{Fault, Op, Rng, Rule};

const PARTITION: PartitionId = PartitionId(2);
const SECOND: u64 = 1_000_000_000;

fn world() -> World {
    let mut world = World::new();
    world.options.replicated = true;
    world
}

fn open(world: &World) -> TestShard {
    let shard = world.open();
    shard.set_ingested_bytes_min(0);
    shard
}

fn idle(world: &World, seconds: u64) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(seconds * SECOND)));
}

/// Sorted records of another node, whose values do not compress. Their timestamps rise in the same order.
fn records(world: &World, partition: PartitionId, count: usize, value_size: usize) -> Vec<Record> {
    let keys = (0..).map(|index| format!("key{index}").into_bytes());
    let keys = keys.map(|key| (Token::of_key(&key, 3), key));
    let mut keys: Vec<_> = keys.filter(|it| it.0.partition(6) == partition).take(count).collect();
    keys.sort();
    let (first, mut rng) = (Timestamp::new(world.executor.runtime().wall(), 0), Rng::new(1));
    let record = |(sequence, (token, key))| Record {
        token,
        namespace: NS,
        incarnation: 77,
        kind: Kind::Put,
        dot: Dot { origin: OriginId(2), sequence },
        timestamp: Timestamp(first.0 + sequence),
        expiry_ms: 0,
        key,
        value: (0..value_size / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect(),
    };
    (1..).zip(keys).map(record).collect()
}

fn seen_of(records: &[Record]) -> SeenSet {
    crate::replicas::set_of(records.iter().map(|it| (it.dot, it.timestamp)))
}

/// Everything but the commit.
fn begin(world: &World, shard: &TestShard, records: &[Record]) -> Result<Ingest> {
    let partition = shard.partition_of(records[0].token);
    let mut ingest = shard.begin_ingest(partition, 1 << 30).expect("an ingestion begins");
    for page in records.chunks(16) {
        for record in page {
            shard.merge_into(&mut ingest, &record.as_ref(), world.executor.runtime().wall())?;
        }
        world.run(ingest.write())?;
    }
    Ok(ingest)
}

/// What a catch-up does.
fn fetch(world: &World, shard: &TestShard, records: &[Record]) -> Result<()> {
    world.run(begin(world, shard, records)?.commit())?;
    let lsn = shard.adopt_seen(shard.partition_of(records[0].token), &seen_of(records))?;
    world.run(shard.state.log.wait_durable(lsn))
}

fn count_present(world: &World, shard: &TestShard, records: &[Record]) -> usize {
    let is_present = |record: &&Record| {
        let found = world.run(shard.get(record.token, NS, &record.key)).expect("the read works");
        found.is_some_and(|found| found.dot == record.dot && found.value == record.value)
    };
    records.iter().filter(is_present).count()
}

fn table_files(world: &World) -> usize {
    world.disk.files().iter().filter(|it| it.0.starts_with(Path::new(DIR).join("table"))).count()
}

fn key_of(record: &Record) -> &str {
    std::str::from_utf8(&record.key).expect("keys are text")
}

/// Leaves a table that spans [`PARTITION`].
fn write_neighbours(world: &World, shard: &TestShard) {
    for partition in [PartitionId(1), PartitionId(3)] {
        world.put(shard, key_of(&records(world, partition, 1, 8)[0]), b"neighbour");
    }
    world.run(shard.flush()).expect("a flush");
}

/// After a crash, the ingested records are all there or none; the seen-set claims no more, and is not empty beside them.
fn check_recovery(world: &World, records: &[Record]) -> usize {
    let shard = world.open();
    let (present, seen) = (count_present(world, &shard, &records[1..]), shard.seen(PARTITION));
    assert!(present == 0 || present == records.len() - 1, "{present}");
    assert!(present == 0 || seen.contains(records[0].dot));
    assert!(present > 0 || !seen.contains(records[1].dot));
    assert_eq!(table_files(world), shard.stats().tables);
    let dropped = shard.drop_partition(PARTITION).expect("dropped");
    world.run(shard.wait_visible(dropped)).expect("visible");
    assert_eq!(count_present(world, &shard, records), 0);
    present
}

#[test]
fn ingested_records_are_written_once_and_never_compacted() {
    let mut world = world();
    let shard = world.open();
    assert!(shard.begin_ingest(PARTITION, 1000).is_none());
    let all = [5, 2, 3, 7].map(|partition| records(&world, PartitionId(partition), 600, 1024));
    let before = world.disk.written_bytes();
    all.iter().for_each(|records| fetch(&world, &shard, records).expect("fetched"));
    world.run(shard.flush()).expect("a flush");
    idle(&world, 30);
    let received: usize = all.iter().flatten().map(|it| it.key.len() + it.value.len()).sum();
    let percent = (world.disk.written_bytes() - before) * 100 / received as u64;
    assert!(percent < 125, "{percent}");
    assert_eq!(shard.stats().compacted_bytes, 0);
    let shard = world.crash(1);
    assert!(all.iter().all(|records| count_present(&world, &shard, records) == 600));
}

#[test]
fn ingestion_survives_a_crash_at_every_point() {
    let periodic = Durability::Periodic { window_ms: 1000 };
    for (durability, is_upper) in [(Durability::Sync, true), (periodic, false)] {
        let mut world = world();
        (world.options.log.durability, world.options.compaction.table_size) =
            (durability, 64 << 10);
        world.options.log.segment_size = 64 << 10;
        let shard = open(&world);
        if is_upper {
            write_neighbours(&world, &shard);
            idle(&world, 5);
        }
        let (records, options) = (records(&world, PARTITION, 24, 8192), world.options);
        let (copy, outcomes) = (records.clone(), Rc::new(RefCell::new(Vec::new())));
        let (found, mut rng) = (Rc::clone(&outcomes), Rng::new(5));
        world.disk.observe(move |disk| {
            let executor = SimExecutor::new(rng.next_u64());
            let disk = disk.image_onto(&executor.runtime(), rng.next_u64());
            found.borrow_mut().push(check_recovery(&World { executor, disk, options }, &copy));
        });
        // A crash must not undo this drop and keep the records of the next generation.
        shard.drop_partition(PARTITION).expect("dropped");
        fetch(&world, &shard, &records).expect("fetched");
        let layout = shard.state.tables.current().layout().stats();
        assert_eq!(layout.upper_tables, if is_upper { 2 } else { 0 }, "{layout:?}");
        let outcomes = outcomes.take();
        assert!(
            outcomes.len() > 15 && outcomes[0] == 0 && outcomes.ends_with(&[23]),
            "{outcomes:?}"
        );
    }
}

#[test]
fn ingestion_that_meets_a_disk_error_leaves_no_files() {
    let faults = [Op::Open, Op::Write, Op::Sync, Op::SyncDir, Op::Read].map(|op| (op, "table"));
    for (op, path) in faults.into_iter().chain([(Op::Write, "MANIFEST")]) {
        for nth in 1.. {
            let mut world = world();
            world.options.compaction.table_size = 64 << 10;
            let shard = open(&world);
            let records = records(&world, PARTITION, 24, 8192);
            // A read that fails with EIO is repeated.
            let fault = match op {
                Op::Write => Fault::NoSpace,
                Op::Read => Fault::NoDescriptor,
                _ => Fault::Eio,
            };
            world.disk.inject(Rule::nth(op, nth, fault).on(path));
            if fetch(&world, &shard, &records).is_ok() {
                assert!(nth > 1, "{op:?}");
                break;
            }
            world.disk.clear_faults();
            assert_eq!(count_present(&world, &shard, &records[1..]), 0);
            fetch(&world, &shard, &records).expect("the next attempt works");
            assert_eq!(table_files(&world), shard.stats().tables, "{op:?} {nth}");
            world.executor.kill_tasks();
            world.disk = world.disk.crash(nth);
            assert_eq!(check_recovery(&world, &records), 23);
        }
    }
}

#[test]
fn ingested_records_compete_with_other_writes_by_version() {
    let world = world();
    let shard = open(&world);
    let mut records = records(&world, PARTITION, 8, 64);
    world.put(&shard, key_of(&records[1]), b"older");
    idle(&world, 1);
    let now = Timestamp::new(world.executor.runtime().wall(), 0);
    records.iter_mut().for_each(|it| it.timestamp = Timestamp(now.0 + it.dot.sequence));
    let ingest = begin(&world, &shard, &records).expect("written");
    world.put(&shard, key_of(&records[2]), b"newer");
    world.write(&shard, key_of(&records[3]), None, 0);
    world.run(ingest.commit()).expect("committed");
    for _ in 0..2 {
        let values = [1, 2, 3].map(|at| world.get(&shard, key_of(&records[at])));
        assert_eq!(values, [Some(records[1].value.clone()), Some(b"newer".to_vec()), None]);
        world.run(shard.flush()).expect("a flush");
        idle(&world, 5);
    }
}

#[test]
fn ingestion_reaches_merkle_trees_feeds_and_journals() {
    let world = world();
    let shard = open(&world);
    shard.watch_touched();
    shard.follow_keys(NS, 1);
    let journal = shard.open_journal(Path::new("data"), "1".to_owned());
    let ingest = begin(&world, &shard, &records(&world, PARTITION, 100, 1024)).expect("written");
    idle(&world, 1);
    shard.drain_touched(|_| {});
    let position = shard.key_ring_end(NS).expect("followed");
    world.run(ingest.commit()).expect("committed");
    let mut touched = Vec::new();
    shard.drain_touched(|touch| touched.push(touch));
    assert_eq!(touched, [Touch::Partition(PARTITION)]);
    assert!(shard.changed_keys(NS, position).is_none(), "the reader must scan");
    assert!(world.run(journal.end(&shard).files()).expect("complete")[0].size > 100 << 10);
}

#[test]
fn ingestion_is_refused_after_a_change_that_it_cannot_follow() {
    let changes: [fn(&World, &TestShard, &[Record]); 4] = [
        |_, shard, _| assert!(shard.drop_partition(PARTITION).is_ok()),
        |_, shard, _| shard.split_to(1).expect("split"),
        |world, shard, _| world.run(shard.snapshot(Path::new("data/copy"))).expect("a snapshot"),
        // The ingested values are deleted elsewhere, and the tombstones are purged.
        |_, shard, records| assert!(shard.adopt_seen(PARTITION, &seen_of(records)).is_ok()),
    ];
    for change in changes {
        let world = world();
        let shard = open(&world);
        let records = records(&world, PARTITION, 8, 64);
        let ingest = begin(&world, &shard, &records).expect("written");
        change(&world, &shard, &records);
        assert!(matches!(world.run(ingest.commit()), Err(Error::Busy { .. })));
        assert_eq!(count_present(&world, &shard, &records[1..]), 0);
        assert_eq!(table_files(&world), shard.stats().tables);
    }
}

#[test]
fn compaction_step_that_was_planned_before_an_ingestion_is_planned_again() {
    let world = world();
    let shard = open(&world);
    write_neighbours(&world, &shard);
    let set = shard.state.tables.current();
    let step = shard.state.compactor.step_from(set.layout(), Token(0), 1);
    let records = records(&world, PARTITION, 8, 64);
    fetch(&world, &shard, &records).expect("fetched");
    assert!(!world.run(shard.state.compactor.rewrite(set, &step, 0)).expect("no failure"));
    assert_eq!(table_files(&world), 2);
    idle(&world, 5);
    assert_eq!((shard.stats().debt_bytes, count_present(&world, &shard, &records)), (0, 8));
}

#[test]
fn unfinished_ingestions_are_bounded_and_leave_no_files() {
    let world = world();
    let shard = open(&world);
    let mut records = records(&world, PARTITION, 40, 64);
    let mut ingests = Vec::from_iter((0..4).map(|_| begin(&world, &shard, &records).unwrap()));
    assert!(shard.begin_ingest(PARTITION, 1 << 30).is_none());
    ingests.truncate(1);
    idle(&world, 1);
    assert_eq!(table_files(&world), 1);
    records.swap(38, 39);
    assert!(matches!(fetch(&world, &shard, &records), Err(Error::Invalid { .. })));
    world.run(shard.close()).expect("closes although an ingestion waits");
    assert_eq!(table_files(&world), 0);
    assert!(world.run(ingests.remove(0).commit()).is_err());
}

#[test]
fn unseen_floor_covers_flushed_and_ingested_records() {
    let world = world();
    let (shard, all) = (open(&world), records(&world, PARTITION, 40, 64));
    let merge = |part: &[Record]| {
        for record in part {
            shard.merge_in(&record.as_ref(), world.executor.runtime().wall()).unwrap();
        }
        world.run(shard.wait_durable(shard.appended())).unwrap();
    };
    let may_be_new = |at: usize, known: usize| {
        let floor = shard.unseen_floor(PARTITION, &seen_of(&all[..known]));
        shard.may_have_above(all[at].token, NS, &all[at].key, floor)
    };
    merge(&all[..10]);
    world.run(shard.flush()).unwrap();
    assert!(may_be_new(9, 9) && !may_be_new(9, 10));
    shard.adopt_seen(PartitionId(3), &seen_of(&all)).unwrap();
    merge(&all[10..20]);
    assert_eq!(shard.unseen_floor(PARTITION, &seen_of(&all[..10])), Timestamp::MAX);
    fetch(&world, &shard, &all[20..]).unwrap();
    assert!(may_be_new(39, 20) && !may_be_new(39, 40) && !may_be_new(9, 20));
}

/// A shard with complete ingestions of six small partitions, in two runs of adjacent ones.
fn queue_small_partitions() -> (World, TestShard, [Vec<Record>; 6], [Ingest; 6]) {
    let mut world = world();
    (world.options.memtable_size, world.options.log.segment_size) = (4 << 20, 64 << 10);
    let shard = open(&world);
    let all = [3, 1, 2, 7, 6, 4].map(|it| records(&world, PartitionId(it), 24, 64));
    let ingests = all.each_ref().map(|records| {
        let mut ingest = begin(&world, &shard, records).expect("written");
        world.run(ingest.finish(Rc::default())).expect("queued");
        ingest
    });
    (world, shard, all, ingests)
}

/// A table for each partition would make a join slower than the log.
#[test]
fn adjacent_small_partitions_share_a_table_and_survive_a_crash_at_any_point() {
    let (world, shard, all, ingests) = queue_small_partitions();
    let (copy, options, mut rng) = (all[2].clone(), world.options, Rng::new(5));
    world.disk.observe(move |disk| {
        let executor = SimExecutor::new(rng.next_u64());
        let disk = disk.image_onto(&executor.runtime(), rng.next_u64());
        check_recovery(&World { executor, disk, options }, &copy);
    });
    ingests.into_iter().for_each(|it| world.run(it.commit()).expect("committed"));
    assert_eq!(table_files(&world), 2);
    assert!(all.iter().all(|records| count_present(&world, &shard, records) == 24));
    fetch(&world, &shard, &records(&world, PartitionId(5), 24, 64)).expect("fetched");
    assert_eq!(shard.state.tables.current().layout().stats().upper_tables, 0);
}

#[test]
fn shared_table_is_refused_if_one_of_its_partitions_has_changed() {
    let (world, shard, all, ingests) = queue_small_partitions();
    shard.adopt_seen(PARTITION, &seen_of(&all[2])).expect("adopted");
    assert!(ingests.into_iter().all(|it| world.run(it.commit()).is_err()));
    assert_eq!(table_files(&world), 0);
}
