//! Ranges with missing records: reads return an error until the records were merged in again.

use std::path::PathBuf;

use super::*;
use crate::log::OnDamage;
use crate::sim::Rng;
use crate::tables::{Lost, TableSetEdit};

fn token_of(key: &str) -> Token {
    Token::of_key(key.as_bytes(), 3)
}

fn try_get(world: &World, shard: &TestShard, key: &str) -> Result<Option<Record>> {
    world.run(shard.get(token_of(key), NS, key.as_bytes()))
}

fn name(i: usize) -> String {
    format!("key{i}")
}

fn tables(world: &World) -> Vec<PathBuf> {
    let is_table = |path: &PathBuf| path.to_string_lossy().ends_with(".sst");
    world.disk.files().into_iter().map(|(path, _)| path).filter(is_table).collect()
}

/// An environment whose memory holds 400 keys.
fn roomy() -> World {
    let mut world = World::new();
    world.options.memtable_size = 256 << 10;
    world
}

/// A shard with 400 keys in one table, their records, and the path of the table.
fn flushed(world: &World) -> (TestShard, Vec<Record>, PathBuf) {
    let shard = world.open();
    for i in 0..400 {
        world.put(&shard, &name(i), &value_of(i));
    }
    // Read from memory, so that no block is in the cache.
    let read = |i| try_get(world, &shard, &name(i)).expect("reads").expect("is there");
    let records = (0..400).map(read).collect();
    world.run(shard.flush()).expect("a flush");
    let tables = tables(world);
    assert_eq!(tables.len(), 1);
    (shard, records, tables[0].clone())
}

/// The unreadable keys; the others have the right value.
fn missing(world: &World, shard: &TestShard) -> Vec<usize> {
    let mut missing = Vec::new();
    for i in 0..400 {
        match try_get(world, shard, &name(i)) {
            Ok(record) => assert_eq!(record.expect("never absent").value, value_of(i)),
            Err(Error::Corrupt { .. }) => missing.push(i),
            Err(error) => panic!("{error}"),
        }
    }
    missing
}

fn try_scan(world: &World, shard: &TestShard) -> (usize, Result<()>) {
    let mut seen = 0;
    let request = ScanRequest {
        range: TokenRange::FULL,
        after: None,
        namespace: Some(NS),
        newer_than: Timestamp::ZERO,
    };
    let result = world.run(shard.scan(&request, &mut |_| {
        seen += 1;
        true
    }));
    (seen, result.map(drop))
}

fn refill(world: &World, shard: &TestShard, records: &[Record]) {
    let wall = world.executor.runtime().wall();
    for record in records {
        let is_unknown = shard.is_unknown(record.token);
        let merged = shard.merge_in(&record.as_ref(), wall).expect("taken");
        assert_eq!(merged == MergedIn::Duplicate, !is_unknown);
    }
}

fn clear(world: &World, shard: &TestShard) {
    for range in shard.unknown_ranges() {
        world.run(shard.clear_unknown(range)).expect("cleared");
    }
    assert!(shard.unknown_ranges().is_empty());
}

fn settle(world: &World) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(20_000_000_000)));
}

#[test]
fn damaged_block_is_unknown_until_its_records_are_refilled() {
    let mut world = roomy();
    let (shard, records, table) = flushed(&world);
    world.disk.flip_bit(&table, 8 * 9000);
    assert!(shard.unknown_ranges().is_empty(), "nobody has looked");
    let lost = missing(&world, &shard);
    assert!(!lost.is_empty() && lost.len() < 200, "{lost:?}");
    let ranges = shard.unknown_ranges();
    assert_eq!(ranges.len(), 1);
    for i in 0..400 {
        assert!(ranges[0].contains(token_of(&name(i))) || !lost.contains(&i));
    }
    let (seen, result) = try_scan(&world, &shard);
    assert!(seen < 400 && matches!(result, Err(Error::Corrupt { .. })), "{seen} {result:?}");
    // Rebuilding only a part of the range is not enough.
    let middle = Token(ranges[0].first.0 / 2 + ranges[0].last.0 / 2);
    let half = TokenRange { first: Token::MIN, last: middle };
    world.run(shard.clear_unknown(half)).expect("cleared");
    let left = TokenRange { first: Token(middle.0 + 1), last: ranges[0].last };
    assert_eq!(shard.unknown_ranges(), [left]);
    refill(&world, &shard, &records);
    // The half that the test declared complete although it was not.
    let wall = world.executor.runtime().wall();
    for record in records.iter().filter(|record| half.contains(record.token)) {
        shard.merge_again(&record.as_ref(), wall).expect("taken");
    }
    clear(&world, &shard);
    assert_eq!(missing(&world, &shard), [0usize; 0]);
    assert_eq!(try_scan(&world, &shard).0, 400);
    // It survives a crash, a flush, and the removal of the table.
    let shard = world.crash(2);
    world.run(shard.flush()).expect("a flush");
    assert_eq!(missing(&world, &shard), [0usize; 0]);
    assert!(shard.unknown_ranges().is_empty());
    settle(&world);
    let stats = shard.stats();
    assert_eq!((stats.compactions_failed, stats.ranges_unreadable), (0, 0), "{stats:?}");
    assert!(stats.compactions > 0 && !tables(&world).contains(&table), "{stats:?}");
    assert_eq!(missing(&world, &shard), [0usize; 0]);
    assert_eq!(world.scan(&shard, 30).len(), 400);
}

#[test]
fn compaction_pauses_at_a_damaged_block_until_it_is_refilled() {
    let world = roomy();
    let (shard, records, table) = flushed(&world);
    world.disk.flip_bit(&table, 8 * 9000);
    settle(&world);
    assert!(shard.stats().compactions_failed > 0);
    assert_eq!(shard.unknown_ranges().len(), 1);
    refill(&world, &shard, &records);
    clear(&world, &shard);
    settle(&world);
    assert_eq!(missing(&world, &shard), [0usize; 0]);
    assert!(!tables(&world).contains(&table));
}

#[test]
fn bad_sector_is_damage_of_its_blocks_only() {
    let world = roomy();
    let (shard, records, table) = flushed(&world);
    world.disk.break_sector(&table, 9000);
    scan_as_rebuild(&world, &shard);
    let found = shard.unknown_ranges();
    let lost = missing(&world, &shard);
    assert!(!lost.is_empty() && lost.len() < 200, "{lost:?}");
    assert_eq!(shard.unknown_ranges(), found, "a large read and a point read agree");
    refill(&world, &shard, &records);
    clear(&world, &shard);
    settle(&world);
    assert!(missing(&world, &shard).is_empty() && !tables(&world).contains(&table));
}

#[test]
fn damaged_block_is_known_after_a_crash_until_it_can_be_read_again() {
    let mut world = roomy();
    let (shard, _, table) = with_damaged_block(&world);
    let found = shard.unknown_ranges();
    settle(&world);
    let shard = world.crash(1);
    assert_eq!(shard.unknown_ranges(), found);
    settle(&world);
    heal(&world, &table);
    shard.scrub_all();
    settle(&world);
    assert_eq!(world.crash(2).unknown_ranges(), []);
}

/// A shard with one damaged block, the keys in that block, and the path of its table.
fn with_damaged_block(world: &World) -> (TestShard, Vec<usize>, PathBuf) {
    let (shard, _, table) = flushed(world);
    world.disk.flip_bit(&table, 8 * 9000);
    let lost = missing(world, &shard);
    assert!(lost.len() > 2, "{lost:?}");
    scan_as_rebuild(world, &shard);
    (shard, lost, table)
}

fn scan_as_rebuild(world: &World, shard: &TestShard) {
    let (range, newer_than) = (TokenRange::FULL, Timestamp::ZERO);
    let request = ScanRequest { range, after: None, namespace: None, newer_than };
    world.run(shard.scan_readable(&request, &mut |_| true)).expect("damage is skipped");
}

fn heal(world: &World, table: &Path) {
    world.disk.flip_bit(table, 8 * 9000);
}

/// The first half of the only unknown range.
fn first_half(shard: &TestShard) -> TokenRange {
    let [range] = shard.unknown_ranges()[..] else { panic!("{:?}", shard.unknown_ranges()) };
    TokenRange { first: range.first, last: Token(range.first.0 / 2 + range.last.0 / 2) }
}

fn lose_other_table(world: &World, shard: &TestShard, range: TokenRange) {
    let (mut edit, table) = (TableSetEdit::default(), shard.state.tables.next_table_id());
    edit.facts.lost = Some(vec![Lost { table, range, max_timestamp: Timestamp::ZERO }]);
    world.run(shard.state.tables.commit(Vec::new(), |_| edit)).expect("committed");
}

#[test]
fn cached_copy_of_a_damaged_block_is_not_read_after_eviction() {
    let world = roomy();
    let (shard, _, table) = flushed(&world);
    (0..2).for_each(|_| assert_eq!(missing(&world, &shard), [0usize; 0]));
    world.disk.flip_bit(&table, 8 * 9000);
    scan_as_rebuild(&world, &shard);
    assert_eq!(missing(&world, &shard), [0usize; 0], "the cache has the block");
    crate::shard::holes::Holes(&shard).evict(TokenRange::FULL);
    assert!(!missing(&world, &shard).is_empty());
}

/// The other replicas have deleted the keys of the block, so the rebuild merges nothing.
#[test]
fn rebuilt_block_is_not_read_when_the_drive_returns_it() {
    let mut world = roomy();
    let (mut shard, lost, table) = with_damaged_block(&world);
    clear(&world, &shard);
    heal(&world, &table);
    for round in 0..3 {
        assert!(lost.iter().all(|it| world.get(&shard, &name(*it)).is_none()), "round {round}");
        assert_eq!(world.scan(&shard, 30).len(), 400 - lost.len());
        shard = world.crash(round);
        if round == 1 {
            settle(&world);
            assert!(!tables(&world).contains(&table));
        }
    }
}

#[test]
fn void_block_that_was_not_rebuilt_is_read_when_the_drive_returns_it() {
    let mut world = roomy();
    let (shard, _, table) = with_damaged_block(&world);
    world.run(shard.give_up_unknown(TokenRange::FULL)).expect("given up");
    assert!(shard.unknown_ranges().is_empty());
    heal(&world, &table);
    assert_eq!(missing(&world, &shard), [0usize; 0]);
    let shard = world.crash(1);
    assert_eq!(missing(&world, &shard), [0usize; 0]);
}

#[test]
fn partly_rebuilt_block_is_read_again_unless_another_table_may_have_lost_its_tombstones() {
    for is_overlapped in [false, true] {
        let mut world = roomy();
        let (shard, lost, table) = with_damaged_block(&world);
        let half = first_half(&shard);
        if is_overlapped {
            lose_other_table(&world, &shard, half);
        }
        world.run(shard.clear_unknown(half)).expect("cleared");
        heal(&world, &table);
        let expected = if is_overlapped { lost } else { Vec::new() };
        assert_eq!(missing(&world, &shard), expected);
        let shard = world.crash(1);
        assert_eq!(missing(&world, &shard), expected);
        assert_eq!(shard.unknown_ranges().len(), usize::from(is_overlapped));
    }
}

#[test]
fn partly_rebuilt_block_is_read_again_if_the_rebuild_could_read_it() {
    let world = roomy();
    let (shard, _, table) = flushed(&world);
    world.disk.flip_bit(&table, 8 * 9000);
    assert!(missing(&world, &shard).len() > 1);
    heal(&world, &table);
    scan_as_rebuild(&world, &shard);
    let half = first_half(&shard);
    lose_other_table(&world, &shard, half);
    world.run(shard.clear_unknown(half)).expect("cleared");
    assert_eq!(missing(&world, &shard), [0usize; 0]);
}

#[test]
fn deleted_key_stays_deleted_if_its_value_and_its_tombstone_were_damaged() {
    for was_rebuilt_before in [false, true] {
        let world = roomy();
        let (shard, lost, older) = with_damaged_block(&world);
        let half = first_half(&shard);
        if was_rebuilt_before {
            world.run(shard.clear_unknown(half)).expect("cleared");
        }
        let mut keys = lost.iter().map(|it| name(*it));
        let key = keys.find(|it| half.contains(token_of(it))).expect("a key");
        world.write(&shard, &key, None, 0);
        world.run(shard.flush()).expect("a flush");
        let newer = tables(&world).into_iter().find(|it| *it != older).expect("a new table");
        world.disk.flip_bit(&newer, 200);
        scan_as_rebuild(&world, &shard);
        world.run(shard.clear_unknown(half)).expect("cleared");
        heal(&world, &older);
        assert!(matches!(try_get(&world, &shard, &key), Err(Error::Corrupt { .. })));
        clear(&world, &shard);
        assert_eq!(world.get(&shard, &key), None);
    }
}

/// A closed store whose only table lacks its footer.
fn without_footer(world: &World) -> (Vec<Record>, PathBuf) {
    let (shard, records, table) = flushed(world);
    world.put(&shard, "key7", &value_of(7));
    world.run(shard.close()).expect("closes");
    let bytes = world.disk.read_file(&table).expect("is there");
    world.disk.write_file(&table, &bytes[..bytes.len() - 512]);
    (records, table)
}

#[test]
fn unopenable_table_is_quarantined_and_its_keys_are_unknown() {
    let mut world = roomy();
    let (records, table) = without_footer(&world);
    let mut shard = world.open();
    let aside = PathBuf::from(format!("{}.damaged", table.display()));
    for round in 0..3 {
        let lost = missing(&world, &shard);
        assert_eq!(lost.len(), 399, "key7 is newer");
        let error = try_get(&world, &shard, "key5").expect_err("lost");
        assert!(error.to_string().contains(".sst.damaged"), "{error}");
        assert!(matches!(try_scan(&world, &shard), (0, Err(Error::Corrupt { .. }))));
        assert!(world.disk.read_file(&aside).is_some() && world.disk.read_file(&table).is_none());
        shard = world.crash(round);
    }
    // Newer writes are readable, and so are keys that the table never contained.
    world.put(&shard, "key5", b"new");
    assert_eq!(world.get(&shard, "key5").as_deref(), Some(&b"new"[..]));
    refill(&world, &shard, &records);
    clear(&world, &shard);
    assert_eq!(world.get(&shard, "key5").as_deref(), Some(&b"new"[..]));
    world.put(&shard, "key5", &value_of(5));
    for _ in 0..2 {
        assert_eq!(missing(&world, &shard), [0usize; 0]);
        assert_eq!(try_get(&world, &shard, "no such key").expect("reads"), None);
        shard = world.crash(9);
    }
    assert!(world.disk.read_file(&aside).is_some(), "it is kept");
}

#[test]
fn intact_blocks_of_an_unopenable_table_are_kept() {
    let mut world = roomy();
    let (_, table) = without_footer(&world);
    world.disk.flip_bit(&table, 8 * 5_000);
    drop(world.open());
    let shard = world.crash(1);
    assert_eq!(missing(&world, &shard).len(), 399, "they do not prove that no record is missing");
    world.run(shard.give_up_unknown(TokenRange::FULL)).expect("gives up");
    let found = (0..400).filter(|i| world.get(&shard, &name(*i)) == Some(value_of(*i))).count();
    assert!((300..400).contains(&found), "{found}");
}

#[test]
fn missing_table_counts_as_lost_only_if_that_is_accepted() {
    let mut world = roomy();
    let (_, table) = without_footer(&world);
    assert!(world.disk.remove_file(&table));
    let error = loss::try_open(&world, OnDamage::Refuse).expect_err("refused").to_string();
    assert!(error.contains("--accept-loss"), "{error}");
    drop(loss::try_open(&world, OnDamage::Accept).expect("opens"));
    let shard = world.crash(1);
    assert_eq!(missing(&world, &shard).len(), 399, "key7 is in the log");
}

#[test]
fn crash_during_quarantine_keeps_the_table_and_unknown_keys() {
    let world = roomy();
    let (_, table) = without_footer(&world);
    let aside = PathBuf::from(format!("{}.damaged", table.display()));
    let images = Rc::new(Cell::new(0));
    let (counted, options, mut rng) = (Rc::clone(&images), world.options, Rng::new(4));
    world.disk.observe(move |disk| {
        for _ in 0..4 {
            let executor = SimExecutor::new(rng.next_u64());
            let disk = disk.image_onto(&executor.runtime(), rng.next_u64());
            let image = World { executor, disk, options };
            let shard = image.open();
            assert_eq!(missing(&image, &shard).len(), 399);
            assert!(image.disk.read_file(&aside).is_some());
            counted.set(counted.get() + 1);
        }
    });
    let shard = world.open();
    world.disk.observe(|_| {});
    assert!(images.get() > 8, "{}", images.get());
    assert_eq!(missing(&world, &shard).len(), 399);
}

#[test]
fn removed_log_tail_is_detected() {
    for flushes in [false, true] {
        let mut world = roomy();
        world.options.log.segment_size = 1 << 20;
        let shard = world.open();
        for i in 0..100 {
            world.put(&shard, &name(i), &value_of(i));
        }
        if flushes {
            world.run(shard.flush()).expect("a flush");
        }
        world.run(shard.close()).expect("closes");
        let files = world.disk.files().into_iter().map(|(path, _)| path);
        let logs: Vec<_> = files.filter(|path| path.to_string_lossy().ends_with(".log")).collect();
        assert_eq!(logs.len(), 2, "the one in use, and the next: {logs:?}");
        let try_open = |disk: &SimDisk| {
            let executor = SimExecutor::new(1);
            let disk = disk.image_onto(&executor.runtime(), 1);
            let identity = &world.identity();
            let runtime = executor.runtime();
            executor.run(Shard::open(disk, runtime, Path::new(DIR), identity, world.options, None))
        };
        assert!(try_open(&world.disk).is_ok());
        world.disk.remove_file(&logs[0]);
        for _ in 0..2 {
            let error = try_open(&world.disk).expect_err("its end is missing");
            assert!(matches!(error, Error::Corrupt { .. }), "{error}");
            assert!(error.to_string().contains("log"), "{error}");
            world.disk.remove_file(&logs[1]);
        }
    }
}
