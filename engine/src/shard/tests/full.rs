//! A full disk: writes are slowed, then refused, never lost; everything resumes automatically when
//! space returns.

use super::*;
use crate::sim::{Fault, Op, Rule};

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Done,
    Full,
    Busy,
    Poisoned,
}

fn write(world: &World, shard: &TestShard, key: &str, value: Option<&[u8]>) -> WriteOutcome {
    let wall = world.executor.runtime().wall();
    match shard.apply(&mutation(key, value, 0), wall) {
        Ok(applied) => match world.run(shard.wait_visible(applied.lsn)) {
            Ok(()) => WriteOutcome::Done,
            Err(Error::Poisoned { .. }) => WriteOutcome::Poisoned,
            Err(error) => panic!("{error}"),
        },
        Err(error @ Error::Full { .. }) => {
            assert!(error.to_string().contains("full"), "{error}");
            WriteOutcome::Full
        }
        Err(Error::Busy { .. }) => WriteOutcome::Busy,
        Err(Error::Poisoned { .. }) => WriteOutcome::Poisoned,
        Err(error) => panic!("{error}"),
    }
}

fn byte(i: usize) -> u8 {
    u8::try_from(i % 256).expect("below 256")
}

fn sleep(world: &World, millis: u64) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(millis * 1_000_000)));
}

/// Checks that the files on disk are exactly those that the shard knows.
fn check_files(world: &World, shard: &TestShard) {
    let stats = shard.stats();
    let count = |end: &str| {
        let files = world.disk.files();
        files.iter().filter(|(path, _)| path.to_string_lossy().contains(end)).count()
    };
    assert_eq!(count(".sst"), stats.tables, "{:?}", world.disk.files());
    assert_eq!(count("MANIFEST"), 1, "{:?}", world.disk.files());
    let segments = stats.log.segments_live + stats.log.segments_ready + stats.log.segments_free;
    assert_eq!(count(".log"), segments, "{:?}", world.disk.files());
    assert_eq!(count(".tmp") + count(".new"), 0, "{:?}", world.disk.files());
}

#[test]
fn space_levels_throttle_refuse_data_and_keep_the_reserve() {
    let mut world = World::new();
    world.options.compression = crate::options::Compression::None;
    world.options.space = crate::options::SpaceOptions {
        pace_below: 6 << 20,
        refuse_below: 4 << 20,
        reserve: 2 << 20,
    };
    world.disk.set_capacity(12 << 20);
    let shard = world.open();
    let mut written = 0;
    let mut paced = 0;
    let refused = loop {
        let outcome = write(&world, &shard, &format!("key{written}"), Some(&[byte(written); 900]));
        if outcome != WriteOutcome::Done {
            break outcome;
        }
        if shard.space_level() == SpaceLevel::Pace {
            let now = world.executor.runtime().now();
            assert!(shard.write_delay_nanos(1 << 20, now) > 0, "slowed before it is refused");
            paced += 1;
        }
        written += 1;
        assert!(written < 20_000, "never full");
    };
    assert_eq!(refused, WriteOutcome::Full);
    assert_eq!(shard.space_level(), SpaceLevel::RefuseData);
    assert!(paced > 0 && written > 1000, "{written} written, {paced} paced");
    // Deletes are accepted, reads continue.
    assert_eq!(write(&world, &shard, "key0", None), WriteOutcome::Done);
    assert_eq!(world.get(&shard, "key0"), None);
    assert_eq!(world.get(&shard, "key1"), Some(vec![1; 900]));
    // Another program fills the disk: deletes and reads continue.
    world.disk.set_capacity(world.disk.used() + (1 << 20));
    sleep(&world, 300);
    assert_eq!(shard.space_level(), SpaceLevel::Reserve);
    assert_eq!(write(&world, &shard, "key0", None), WriteOutcome::Done);
    assert_eq!(write(&world, &shard, "new", Some(b"v")), WriteOutcome::Full);
    assert_eq!(world.get(&shard, "key2"), Some(vec![2; 900]));
    // Space returns.
    world.disk.set_capacity(64 << 20);
    sleep(&world, 300);
    assert_eq!(shard.space_level(), SpaceLevel::Normal);
    for i in 0..500 {
        assert_eq!(write(&world, &shard, &format!("new{i}"), Some(&[1; 900])), WriteOutcome::Done);
    }
    for i in 1..written {
        assert_eq!(world.get(&shard, &format!("key{i}")), Some(vec![byte(i); 900]), "key{i}");
    }
    sleep(&world, 5_000);
    check_files(&world, &shard);
}

#[test]
fn deletes_free_space_on_a_full_disk() {
    let mut world = World::new();
    world.options.compression = crate::options::Compression::None;
    world.options.space = crate::options::SpaceOptions {
        pace_below: 5 << 20,
        refuse_below: 4 << 20,
        reserve: 1 << 20,
    };
    world.disk.set_capacity(10 << 20);
    let shard = world.open();
    let mut written = 0;
    while write(&world, &shard, &format!("key{written}"), Some(&[7; 900])) == WriteOutcome::Done {
        written += 1;
    }
    let before = shard.stats().disk_free_bytes;
    for i in 0..written {
        let mut tries = 0;
        while write(&world, &shard, &format!("key{i}"), None) != WriteOutcome::Done {
            sleep(&world, 100);
            tries += 1;
            assert!(tries < 100, "key{i}: {:?}", shard.stats());
        }
    }
    world.run(shard.flush()).expect("a flush");
    sleep(&world, 30_000);
    let stats = shard.stats();
    assert!(stats.disk_free_bytes > before, "{stats:?}");
    assert_eq!(stats.space_level, SpaceLevel::Normal, "{stats:?}");
    assert_eq!(write(&world, &shard, "again", Some(&[1; 900])), WriteOutcome::Done);
}

/// Connections may use up all file descriptors: open files keep working, and the rest resumes once
/// descriptors are free.
#[test]
fn descriptor_exhaustion_loses_no_write_and_recovers() {
    let world = World::new();
    let shard = world.open();
    let mut acknowledged = std::collections::BTreeMap::new();
    let mut refused = 0;
    for i in 0..12_000 {
        match i {
            2_000 => world.disk.inject(Rule::nth(Op::Open, 1, Fault::NoDescriptor).forever()),
            8_000 => {
                world.disk.clear_faults();
                sleep(&world, 5_000);
            }
            _ => {}
        }
        let key = format!("key{}", i % 700);
        match write(&world, &shard, &key, Some(&[byte(i); 900])) {
            WriteOutcome::Done => drop(acknowledged.insert(key, vec![byte(i); 900])),
            WriteOutcome::Busy if i < 8_000 => {
                refused += 1;
                sleep(&world, 10);
            }
            outcome => panic!("write {i} is {outcome:?}: {:?}", shard.stats()),
        }
    }
    assert!(refused > 0 && !shard.is_poisoned(), "{refused}");
    for (key, value) in &acknowledged {
        assert_eq!(world.get(&shard, key).as_ref(), Some(value), "{key}");
    }
    sleep(&world, 5_000);
    check_files(&world, &shard);
}

/// An environment whose shard has a ballast and is on a disk of 8 MiB.
fn with_ballast(disk_seed: u64) -> World {
    let mut world = World::seeded(disk_seed);
    world.options.compression = crate::options::Compression::None;
    world.options.space = crate::options::SpaceOptions {
        pace_below: 500 << 10,
        refuse_below: 300 << 10,
        reserve: 100 << 10,
    };
    world.options.ballast_size = 400 << 10;
    world.disk.set_capacity(8 << 20);
    world
}

/// Leaves no free byte, by the size of the disk or by a quota that its reported free space does not
/// show.
type Fill = fn(&World);
const FILLS: [Fill; 2] = [
    |world| world.disk.set_capacity(world.disk.used()),
    |world| world.disk.set_quota(world.disk.used()),
];

/// Writes a value. The first write after a start may have to wait for its sequence.
fn put_soon(world: &World, shard: &TestShard, key: &str) {
    let done = (0..20).any(|_| {
        let outcome = write(world, shard, key, Some(&[1; 900]));
        sleep(world, if outcome == WriteOutcome::Done { 0 } else { 100 });
        outcome == WriteOutcome::Done
    });
    assert!(done, "{key}: {:?}", shard.stats());
}

/// Deletes a key, which may have to wait for a flush but not for space from other programs.
fn delete(world: &World, shard: &TestShard, key: &str) {
    let mut tries = 0;
    while write(world, shard, key, None) != WriteOutcome::Done {
        sleep(world, 100);
        tries += 1;
        assert!(tries < 20, "{key}: {:?}", shard.stats());
    }
}

#[test]
fn deletes_and_flushes_work_on_an_externally_filled_disk() {
    for (seed, index) in (0..4).flat_map(|seed| [(seed, 0), (seed, 1)]) {
        println!("seed {seed}, fill {index}");
        let (world, fill) = (with_ballast(seed), FILLS[index]);
        let shard = world.open();
        sleep(&world, 300);
        for i in 0..4_000 {
            let outcome = write(&world, &shard, &format!("key{i}"), Some(&[byte(i); 900]));
            assert_eq!(outcome, WriteOutcome::Done, "{i}: {:?}", shard.stats());
        }
        fill(&world);
        for i in 0..3_500 {
            delete(&world, &shard, &format!("key{i}"));
        }
        // A compaction step may use the space for a moment.
        let flushed = (0..20).any(|_| {
            sleep(&world, 100);
            world.run(shard.flush()).is_ok()
        });
        assert!(flushed, "{:?}", shard.stats());
        for i in 3_500..4_000 {
            assert_eq!(world.get(&shard, &format!("key{i}")), Some(vec![byte(i); 900]), "key{i}");
        }
        // Only the shard has freed space.
        sleep(&world, 60_000);
        put_soon(&world, &shard, &format!("again, fill {index}"));
        assert!(world.disk.read_file(Path::new("data/shard-000/BALLAST")).is_some());
        check_files(&world, &shard);
    }
}

#[test]
fn new_data_is_refused_until_the_ballast_is_restored() {
    let world = with_ballast(0);
    let shard = world.open();
    sleep(&world, 300);
    world.disk.set_quota(world.disk.used() + (64 << 10));
    let mut written = 0;
    while write(&world, &shard, &format!("key{written}"), Some(&[7; 900])) == WriteOutcome::Done {
        written += 1;
        assert!(written < 4_000, "never full");
    }
    sleep(&world, 200);
    let (mut levels, mut before) = (0, shard.space_level());
    assert!(shard.stats().space_cause.is_some_and(|cause| cause.contains("quota")));
    for _ in 0..300 {
        sleep(&world, 100);
        levels += u32::from(shard.space_level() != before);
        before = shard.space_level();
    }
    assert!(levels <= 2, "the level changed {levels} times in 30 s");
    world.disk.set_quota(u64::MAX);
    sleep(&world, 10_000);
    assert_eq!(shard.space_level(), SpaceLevel::Normal, "{:?}", shard.stats());
    assert_eq!(write(&world, &shard, "after", Some(b"v")), WriteOutcome::Done);
}

/// An idle cluster member logs only ceilings. Their segments are released without a table.
#[test]
fn log_that_only_ceilings_have_filled_recovers_when_space_returns() {
    for fill in FILLS {
        let mut world = with_ballast(0);
        world.options.log.segment_size = 64 << 10;
        let shard = world.open();
        put_soon(&world, &shard, "before");
        world.run(shard.flush()).expect("a flush");
        sleep(&world, 1_000);
        fill(&world);
        // Until the prepared segments are used up, and also the first one in the space of the ballast.
        let log = shard.stats().log;
        let prepared = log.segments_live + log.segments_ready + log.segments_free;
        let is_used_up = (0..10_000).any(|_| {
            let _ = shard.clock_now(world.executor.runtime().wall());
            sleep(&world, 1_000);
            shard.stats().log.segments_created > log.segments_created + prepared as u64
        });
        sleep(&world, 1_000);
        assert!(is_used_up && shard.stats().log.segments_live <= 2, "{:?}", shard.stats());
        assert!(shard.space_level() >= SpaceLevel::RefuseData, "{:?}", shard.stats());

        world.disk.set_capacity(64 << 20);
        world.disk.set_quota(u64::MAX);
        sleep(&world, 70_000);
        assert_eq!(shard.space_level(), SpaceLevel::Normal, "{:?}", shard.stats());
        put_soon(&world, &shard, "after");
    }
}

#[test]
fn shard_opens_on_a_full_disk_and_serves_reads() {
    for ballast_size in [0, 400 << 10] {
        for fill in FILLS {
            let mut world = with_ballast(0);
            world.options.ballast_size = ballast_size;
            let mut shard = world.open();
            sleep(&world, 300);
            for i in 0..1_000 {
                let outcome = write(&world, &shard, &format!("key{i}"), Some(&[byte(i); 900]));
                assert_eq!(outcome, WriteOutcome::Done);
            }
            fill(&world);
            for start in 0..6 {
                // After a clean close, and after a crash.
                if start % 2 == 0 {
                    world.run(shard.close()).expect("it ends without space");
                    drop(shard);
                    world.executor.kill_tasks();
                    shard = world.open();
                } else {
                    drop(shard);
                    shard = world.crash(start);
                }
                for i in (0..1_000).step_by(37) {
                    let found = world.get(&shard, &format!("key{i}"));
                    assert_eq!(found, Some(vec![byte(i); 900]), "start {start}: key{i}");
                }
            }
            world.disk.set_capacity(64 << 20);
            world.disk.set_quota(u64::MAX);
            sleep(&world, 10_000);
            put_soon(&world, &shard, "after");
            delete(&world, &shard, "key1");
        }
    }
}

/// Writes until the shard refuses, checks that reads work, frees the space, and checks that
/// everything resumes and no file is left behind.
fn fills_up_and_recovers(what: &str, begin: impl FnOnce(&World), end: impl FnOnce(&World)) {
    let world = World::new();
    let mut shard = world.open();
    let mut acknowledged = std::collections::BTreeMap::new();
    let mut perhaps = std::collections::BTreeSet::new();
    let mut put = |shard: &mut TestShard, i: usize| {
        let key = format!("key{}", i % 700);
        let value = value_of(i).repeat(4);
        let outcome = write(&world, shard, &key, Some(&value));
        match outcome {
            WriteOutcome::Done => {
                perhaps.remove(&key);
                acknowledged.insert(key, value);
            }
            WriteOutcome::Poisoned => {
                perhaps.insert(key);
                for _ in 0..50 {
                    if let Ok(new) = world.run(shard.reopen()) {
                        *shard = new;
                        break;
                    }
                    sleep(&world, 200);
                }
            }
            WriteOutcome::Full | WriteOutcome::Busy => {}
        }
        for (key, value) in acknowledged.iter().skip(i % 97).step_by(97) {
            let found = world.get(shard, key);
            assert!(perhaps.contains(key) || found.as_ref() == Some(value), "{what}: {key}");
        }
        outcome
    };
    for i in 0..700 {
        put(&mut shard, i);
    }
    begin(&world);
    let mut refused = 0;
    for i in 700..3000 {
        let outcome = put(&mut shard, i);
        refused += usize::from(outcome != WriteOutcome::Done);
        if outcome != WriteOutcome::Done {
            sleep(&world, 20);
        }
        if refused > 40 {
            break;
        }
    }
    end(&world);
    sleep(&world, 3_000);
    if what.starts_with("Write .log") {
        // The log itself failed; the server reopens the shard.
        put(&mut shard, 3000);
    }
    assert!(!shard.is_poisoned(), "{what}");
    for i in 3000..3700 {
        let mut outcome = put(&mut shard, i);
        for _ in 0..20 {
            if outcome == WriteOutcome::Done {
                break;
            }
            sleep(&world, 100);
            outcome = put(&mut shard, i);
        }
        assert_eq!(
            outcome,
            WriteOutcome::Done,
            "{what}: it resumes by itself: {:?}",
            shard.stats()
        );
    }
    world.run(shard.flush()).expect("a flush");
    for (key, value) in &acknowledged {
        let found = world.get(&shard, key);
        assert!(perhaps.contains(key) || found.as_ref() == Some(value), "{what}: {key}");
    }
    sleep(&world, 10_000);
    check_files(&world, &shard);
}

#[test]
fn externally_filled_disk_causes_only_refusals() {
    let refused = std::cell::Cell::new(false);
    fills_up_and_recovers(
        "filled",
        |world| world.disk.set_capacity(world.disk.used()),
        |world| {
            refused.set(true);
            world.disk.set_capacity(1 << 40);
        },
    );
    assert!(refused.get());
}

#[test]
#[ignore = "slow"]
fn out_of_space_at_any_operation_causes_only_refusals() {
    let places = [
        (Op::Open, ".sst"),
        (Op::Write, ".sst"),
        (Op::Sync, ".sst"),
        (Op::SyncDir, "table"),
        (Op::Open, "MANIFEST"),
        (Op::Write, "MANIFEST"),
        (Op::Rename, "MANIFEST"),
        (Op::SyncDir, "shard-000"),
        (Op::Open, "log/"),
        (Op::Write, ".tmp"),
        (Op::Sync, ".tmp"),
        (Op::Rename, "log/"),
        (Op::SyncDir, "log"),
        (Op::Write, ".log"),
    ];
    for (op, path) in places {
        for (nth, times) in [(3, 1), (1, u64::MAX)] {
            let what = format!("{op:?} {path} {nth} {times}");
            println!("{what}");
            let fault = if times == 1 { Fault::OverQuota } else { Fault::NoSpace };
            let rule = Rule::nth(op, nth, fault).on(path);
            let rule = if times == u64::MAX { rule.forever() } else { rule.times(times) };
            fills_up_and_recovers(
                &what,
                |world| world.disk.inject(rule),
                |world| world.disk.clear_faults(),
            );
        }
    }
}

#[test]
fn memory_stays_bounded_while_flushes_are_slow_or_fail() {
    for fault in [Fault::NoSpace, Fault::Eio, Fault::Delay(3_000_000_000)] {
        let world = World::new();
        let shard = world.open();
        world.disk.inject(Rule::nth(Op::Write, 1, fault).on(".sst").forever());
        let options = &world.options;
        let bound = options.memtable_size * (options.memtables_sealed_max + 2);
        let runtime = world.executor.runtime();
        let (mut slowed, mut refused, mut taken) = (false, 0, 0);
        for i in 0..6000 {
            let wall = runtime.wall();
            // Forty at a time, without waiting for replies.
            if i % 40 == 0 {
                world.run(runtime.sleep_until(runtime.now().after_nanos(300_000)));
            }
            match shard.apply(&mutation(&format!("key{i}"), Some(&[7; 300]), 0), wall) {
                Ok(_) => {
                    taken += 1;
                    slowed |= shard.write_delay_nanos(300, runtime.now()) > 0;
                }
                Err(Error::Busy { .. } | Error::Full { .. }) => {
                    // On a full disk, slowing writes down does not help.
                    assert!(
                        slowed || fault == Fault::NoSpace,
                        "{fault:?}: refused before it was slowed"
                    );
                    refused += 1;
                    world.run(runtime.yield_now());
                }
                Err(error) => panic!("{error}"),
            }
            let held = shard.stats().memory_bytes;
            assert!(held <= bound, "{fault:?}: {held} bytes of {bound} after {i}");
        }
        assert!(refused > 1000 && taken > 100, "{fault:?}: {taken} taken, {refused} refused");
        world.disk.clear_faults();
        sleep(&world, 10_000);
        assert_eq!(write(&world, &shard, "after", Some(b"v")), WriteOutcome::Done);
    }
}

#[test]
fn writers_that_obey_their_delays_outlast_a_stalled_flush() {
    const WRITERS: usize = 16;
    let mut world = World::new();
    // A smaller memtable grows in steps that are too coarse.
    world.options.memtable_size = 1 << 20;
    let (shard, runtime) = (world.open(), world.executor.runtime());
    world.disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(500_000_000)).on(".sst"));
    // A quarter of a memtable is in flight.
    let value = vec![7; world.options.memtable_size / 4 / WRITERS];
    let mut replies = [(runtime.now(), Lsn::ZERO); WRITERS];
    for i in 0..24 * WRITERS {
        let reply = replies.iter_mut().min().expect("there are writers");
        world.run(runtime.sleep_until(reply.0));
        world.run(shard.wait_visible(reply.1)).expect("the log works");
        let applied = shard.apply(&mutation(&format!("key{i}"), Some(&value), 0), runtime.wall());
        let lsn = applied.unwrap_or_else(|error| panic!("write {i}: {error}")).lsn;
        let delay = shard.write_delay_nanos(value.len(), runtime.now());
        *reply = (runtime.now().after_nanos(delay), lsn);
    }
    assert!(shard.stats().counters.flushes >= 3, "{:?}", shard.stats());
}

#[test]
fn compaction_runs_a_smaller_step_when_the_next_does_not_fit() {
    let mut world = World::new();
    world.options.compression = crate::options::Compression::None;
    world.options.memtable_size = 1 << 20;
    world.options.compaction.table_size = 512 << 10;
    world.options.log.segment_size = 64 << 10;
    world.options.space = crate::options::SpaceOptions {
        pace_below: 500 << 10,
        refuse_below: 450 << 10,
        reserve: 60 << 10,
    };
    let shard = world.open();
    let token = |i: usize| Token::of_key(format!("key{i}").as_bytes(), 3);
    for i in 0..3_000 {
        assert_eq!(
            write(&world, &shard, &format!("key{i}"), Some(&[byte(i); 900])),
            WriteOutcome::Done
        );
    }
    world.run(shard.flush()).expect("a flush");
    sleep(&world, 60_000);
    // Deletes are far from the compaction hand, where little is rewritten. And the disk fills up.
    let hand = shard.state.tables.current().layout().hand;
    let from_hand = |i: &usize| token(*i).0.wrapping_sub(hand.0);
    let mut keys: Vec<usize> = (0..3_000).collect();
    keys.sort_by_key(from_hand);
    let (kept, deleted) = keys.split_at(2_000);
    for i in kept.iter().step_by(40) {
        assert_eq!(write(&world, &shard, &format!("key{i}"), Some(&[1; 900])), WriteOutcome::Done);
    }
    world.run(shard.flush()).expect("a flush");
    for i in deleted {
        assert_eq!(write(&world, &shard, &format!("key{i}"), None), WriteOutcome::Done);
    }
    world.run(shard.flush()).expect("a flush");
    assert!(shard.stats().debt_bytes > 0, "nothing was compacted meanwhile");
    world.disk.set_capacity(world.disk.used() + (300 << 10));
    sleep(&world, 60_000);
    let stats = shard.stats();
    assert_eq!(stats.compactions_failed, 0, "{stats:?}");
    assert_eq!(stats.space_level, SpaceLevel::Normal, "{stats:?}");
    for i in kept.iter().skip(1).step_by(40) {
        assert_eq!(world.get(&shard, &format!("key{i}")), Some(vec![byte(*i); 900]));
    }
    for i in deleted.iter().step_by(7) {
        assert_eq!(world.get(&shard, &format!("key{i}")), None);
    }
    check_files(&world, &shard);
}

#[test]
fn compaction_waits_for_space_that_another_shard_has_claimed() {
    const OTHER: u32 = 1;
    const CAPACITY: u64 = 8 << 20;
    let mut world = World::new();
    world.options.compression = crate::options::Compression::None;
    world.disk.set_capacity(CAPACITY);
    let space = std::sync::Arc::new(crate::compaction::SharedSpace::default());
    let other_takes_all = || space.claim(OTHER, CAPACITY, CAPACITY);
    let make_debt = |shard: &TestShard| {
        (0..500).for_each(|i| world.put(shard, &format!("key{i}"), &[byte(i); 900]));
        world.run(shard.flush()).expect("a flush");
        sleep(&world, 60_000);
    };
    let shard = world.open();
    shard.share_space(std::sync::Arc::clone(&space));
    assert!(other_takes_all());
    make_debt(&shard);
    assert_eq!(shard.stats().compactions, 0);

    space.release(OTHER);
    sleep(&world, 1_000);
    assert!(shard.stats().compactions > 0, "{:?}", shard.stats());
    sleep(&world, 60_000);
    assert!(other_takes_all(), "a shard without work claims nothing");

    // A reopened shard still shares the space, and a closed one leaves the queue.
    world.disk.inject(Rule::nth(Op::Write, 1, Fault::Eio).on(".log"));
    assert_eq!(write(&world, &shard, "key0", Some(b"v")), WriteOutcome::Poisoned);
    world.disk.clear_faults();
    let shard = world.run(shard.reopen()).expect("the shard opens");
    make_debt(&shard);
    assert_eq!(shard.stats().compactions, 0);
    space.release(OTHER);
    assert!(!other_takes_all(), "the shard has waited longer");
    space.release(OTHER);
    world.run(shard.close()).expect("the shard closes");
    assert!(other_takes_all());
}
