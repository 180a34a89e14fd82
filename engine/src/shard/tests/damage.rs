//! Reads and compaction over unreadable blocks and crashes: errors with file and offset, never "absent".

use super::*;
use crate::sim::{Fault, Op, Rule};

/// A shard with `count` keys in one table, and the table's path.
fn flushed(world: &World, count: usize) -> (TestShard, std::path::PathBuf) {
    let shard = world.open();
    for i in 0..count {
        world.put(&shard, &format!("key{i}"), &value_of(i));
    }
    world.run(shard.flush()).expect("a flush");
    let files = world.disk.files();
    let table = files.iter().find(|(path, _)| path.to_string_lossy().ends_with(".sst"));
    (shard, table.expect("a table").0.clone())
}

fn try_get(world: &World, shard: &TestShard, key: &str) -> Result<Option<Record>> {
    let token = Token::of_key(key.as_bytes(), 3);
    world.run(shard.get(token, NS, key.as_bytes()))
}

#[test]
fn read_error_names_file_and_offset_and_is_never_absent() {
    let world = World::new();
    let (shard, _) = flushed(&world, 100);
    world.disk.inject(Rule::nth(Op::Read, 1, Fault::NoDescriptor).on(".sst").forever());
    for i in 0..200 {
        if i == 100 {
            world.disk.clear_faults();
            world.disk.inject(Rule::nth(Op::Read, 1, Fault::Eio).on(".sst").forever());
        }
        let error =
            try_get(&world, &shard, &format!("key{}", i % 100)).expect_err("the disk fails");
        assert_eq!(matches!(error, Error::Io { .. }), i < 100, "{error}");
        let text = error.to_string();
        assert!(text.contains(".sst") && text.contains("offset"), "{text}");
    }
    let counters = shard.stats().counters;
    assert_eq!((counters.failed_reads, counters.corrupt_reads), (100, 100));
    // Records in memory need no disk, and a temporary fault has no lasting effect.
    world.put(&shard, "key1", b"new");
    assert_eq!(world.get(&shard, "key1").as_deref(), Some(&b"new"[..]));
    world.disk.clear_faults();
    for i in 2..100 {
        assert_eq!(world.get(&shard, &format!("key{i}")), Some(value_of(i)));
    }
}

#[test]
fn damaged_block_fails_only_its_own_keys() {
    let world = World::new();
    let (shard, table) = flushed(&world, 400);
    world.disk.flip_bit(&table, 8 * 5000);
    let (mut failed, mut found) = (0, 0);
    for i in 0..400 {
        match try_get(&world, &shard, &format!("key{i}")) {
            Ok(record) => {
                assert_eq!(record.expect("never absent").value, value_of(i));
                found += 1;
            }
            Err(Error::Corrupt { path, offset, .. }) => {
                assert_eq!(path, table);
                assert!(offset <= 5000);
                failed += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(failed > 0 && found > failed, "{failed} failed, {found} found");
    assert_eq!(shard.stats().counters.corrupt_reads, failed);
    // Compaction finds it too, skips it, and continues with the rest.
    for i in 0..3000 {
        world.put(&shard, &format!("other{i}"), &value_of(i));
    }
    world.run(shard.flush()).expect("a flush");
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(20_000_000_000)));
    let stats = shard.stats();
    assert!((1..=6).contains(&stats.compactions_failed), "{stats:?}");
    assert!(stats.ranges_unreadable > 0, "{stats:?}");
    for i in 0..3000 {
        assert_eq!(world.get(&shard, &format!("other{i}")), Some(value_of(i)), "other{i}");
    }
    for i in 0..400 {
        match try_get(&world, &shard, &format!("key{i}")) {
            Ok(record) => assert_eq!(record.expect("never absent").value, value_of(i)),
            Err(error) => assert!(matches!(error, Error::Corrupt { .. }), "{error}"),
        }
    }
}

#[test]
fn crash_during_a_compaction_of_large_values_loses_nothing() {
    // Alternately random and compressible, whole and in parts.
    let value = |number: u64, round: u64| {
        let mut value = vec![0; if number < 4 { 17_000 } else { 90_000 }];
        let random_len = value.len() >> (number % 2);
        crate::sim::Rng::new(number * 2 + round).fill(&mut value[..random_len]);
        value
    };
    for cut in (1..).step_by(3) {
        let mut world = World::seeded(cut);
        world.options.memtable_size = 1 << 20;
        let shard = world.open();
        for (round, keys) in [(0, 0..6), (1, 3..5)] {
            keys.for_each(|key| world.put(&shard, &format!("key{key}"), &value(key, round)));
            world.run(shard.flush()).expect("a flush");
        }
        world.disk.cut_power_at(world.disk.op_count() + cut);
        shard.request_compaction(None, world.executor.runtime().now());
        let runtime = world.executor.runtime();
        let _ =
            world.executor.try_run(runtime.sleep_until(runtime.now().after_nanos(2_000_000_000)));
        let has_ended =
            shard.compaction_progress().is_some_and(|it| !it.is_running && it.error.is_none());
        let compacted_bytes = shard.stats().compacted_bytes;
        let shard = world.crash(cut);
        for key in 0..6 {
            let expected = value(key, u64::from((3..5).contains(&key)));
            assert!(world.get(&shard, &format!("key{key}")) == Some(expected), "{key}, cut {cut}");
        }
        if has_ended {
            assert!(
                cut > 10 && compacted_bytes > 150_000,
                "{compacted_bytes} B in {cut} operations"
            );
            break;
        }
        assert!(cut < 200, "the compaction never ends");
    }
}
