//! The ratio of upper tables follows the free space: what that saves, and what it must not cost.

#![expect(clippy::unwrap_used, reason = "an error fails the test")]

use std::ops::Range;

use super::*;
use crate::compaction::plan::to_u64;
use crate::options::{Compression, SpaceOptions};
use crate::sim::Rng;
use crate::tables::TableLimits;
use crate::tables::layout::to_f64;

const SECOND: u64 = 1_000_000_000;
const VALUE: [u8; 4000] = [7; 4000];
/// Keys that fill a memtable.
const MEMTABLE_KEYS: u64 = 32;
/// Writes in flight.
const WINDOW: u64 = 8;

/// A shard with the proportions of one with 640 MiB of memory, and a client that obeys its delays.
struct Load {
    world: World,
    shard: TestShard,
    rng: Rng,
}

impl Load {
    fn new(uses_spare_space: bool, capacity: u64, memory_size: usize) -> Load {
        let mut world = World::new();
        world.options.compression = Compression::None;
        world.options.memtable_size = 128 << 10;
        world.options.log.segment_size = 128 << 10;
        world.options.compaction.table_size = 256 << 10;
        world.options.partition_bits = 8;
        world.options.space =
            SpaceOptions { pace_below: 1 << 20, refuse_below: 768 << 10, reserve: 256 << 10 };
        world.disk.set_capacity(capacity);
        let limits = TableLimits { uses_spare_space, memory_size, ..TableLimits::default() };
        Load { shard: limits::open(&world, limits), world, rng: Rng::new(1) }
    }

    /// A shard on an empty disk with this many memtables of keys.
    fn filled(uses_spare_space: bool, memtables: u64) -> (Load, u64) {
        let (load, keys) =
            (Load::new(uses_spare_space, 1 << 30, usize::MAX), memtables * MEMTABLE_KEYS);
        load.write(0..keys, Some(&VALUE)).unwrap();
        (load, keys)
    }

    fn write(&self, keys: impl IntoIterator<Item = u64>, value: Option<&[u8]>) -> Result<()> {
        let runtime = self.world.executor.runtime();
        let keys: Vec<String> = keys.into_iter().map(|key| key.to_string()).collect();
        for window in keys.chunks(usize::try_from(WINDOW).unwrap()) {
            let (mut lsn, mut until) = (Lsn::ZERO, runtime.now());
            for key in window {
                lsn = loop {
                    match self.shard.apply(&mutation(key, value, 0), runtime.wall()) {
                        Err(Error::Busy { .. }) => self.world.executor.run_for_nanos(SECOND / 1000),
                        applied => break applied?.lsn,
                    }
                };
                let delay =
                    self.shard.write_delay_nanos(value.map_or(0, <[u8]>::len), runtime.now());
                until = until.max(runtime.now().after_nanos(delay));
            }
            self.world.run(self.shard.wait_visible(lsn))?;
            self.world.run(runtime.sleep_until(until));
        }
        Ok(())
    }

    /// Overwrites `count` random keys, and returns the bytes written to the disk for each byte of their values.
    fn overwrite(&mut self, keys: Range<u64>, count: u64) -> Result<f64> {
        let before = self.world.disk.written_bytes();
        let chosen: Vec<u64> =
            (0..count).map(|_| self.rng.between(keys.start, keys.end - 1)).collect();
        self.write(chosen, Some(&VALUE))?;
        Ok(to_f64(self.world.disk.written_bytes() - before) / to_f64(count * VALUE.len() as u64))
    }

    /// Flushes, and returns the bytes that compaction writes in the following minute.
    fn rest(&self) -> u64 {
        self.world.run(self.shard.flush()).unwrap();
        self.world.executor.run_for_nanos(SECOND);
        let before = self.shard.stats().compacted_bytes;
        self.world.executor.run_for_nanos(60 * SECOND);
        self.shard.stats().compacted_bytes - before
    }

    fn ratio(&self) -> f64 {
        let stats = self.shard.stats();
        to_f64(stats.debt_bytes) / to_f64(stats.table_bytes - stats.debt_bytes)
    }
}

#[test]
fn overwrites_on_an_empty_disk_write_less_than_at_a_fixed_ratio() {
    let [fixed, adaptive] = [false, true].map(|uses_spare_space| {
        let (mut load, keys) = Load::filled(uses_spare_space, 32);
        load.overwrite(0..keys, 2 * keys).unwrap();
        let written = load.overwrite(0..keys, 3 * keys).unwrap();
        println!("{written:.2} bytes written per byte at a ratio of {:.2}", load.ratio());
        assert_eq!(load.shard.state.compactor.stats().tier_steps, 0);
        written
    });
    assert!(adaptive <= 2.7 && fixed > adaptive + 0.8, "{adaptive:.2} and {fixed:.2}");
}

#[test]
fn filling_disk_holds_as_many_keys_as_at_a_fixed_ratio() {
    let [(fixed, _), (adaptive, ratio_max)] = [false, true].map(|uses_spare_space| {
        let mut load = Load::new(uses_spare_space, 8 << 20, usize::MAX);
        let (mut keys, mut ratio_max) = (0, 0.0);
        // One write in four adds a key.
        while load.write(keys..keys + WINDOW, Some(&VALUE)).is_ok() {
            keys += WINDOW;
            if load.overwrite(0..keys, 3 * WINDOW).is_err() {
                break;
            }
            ratio_max = load.shard.state.compactor.targets().delay_ratio.max(ratio_max);
        }
        println!("{keys} keys, ratio up to {ratio_max:.2}");
        (keys, ratio_max)
    });
    assert!(ratio_max > 1.0, "{ratio_max}");
    // The moment of the first refusal depends on the phase of the flushes.
    assert!(adaptive + MEMTABLE_KEYS >= fixed, "{adaptive} and {fixed}");
}

#[test]
fn spare_space_is_returned_when_other_files_need_it() {
    let (mut load, keys) = Load::filled(true, 16);
    load.overwrite(0..keys, 3 * keys).unwrap();
    assert!(load.ratio() > 1.0, "{}", load.ratio());
    load.world.disk.set_capacity(load.world.disk.used() + (2 << 20));
    load.overwrite(0..keys, keys).unwrap();
    assert!(load.ratio() < 0.8, "{}", load.ratio());
}

#[test]
fn filters_and_indexes_stay_within_their_budget() {
    let pinned_max = |uses_spare_space, memory_size| {
        let (mut load, keys) =
            (Load::new(uses_spare_space, 1 << 30, memory_size), 16 * MEMTABLE_KEYS);
        load.write(0..keys, Some(&VALUE)).unwrap();
        let parts = |load: &Load| -> usize {
            let set = load.shard.state.tables.current();
            set.tables().map(|it| it.part_sizes().of(crate::sstable::Residency::ALL)).sum()
        };
        let sizes =
            (0..48).map(|_| load.overwrite(0..keys, MEMTABLE_KEYS).map(|_| parts(&load)).unwrap());
        sizes.max().unwrap()
    };
    let fixed = pinned_max(false, usize::MAX);
    let budget = fixed * 3 / 2;
    let limited = pinned_max(true, budget);
    assert!(fixed < limited && limited <= budget, "{fixed} and {limited}");
}

#[test]
fn idle_shard_tidies_up_only_when_reads_have_paid_for_it() {
    let (mut load, keys) = Load::filled(true, 16);
    load.overwrite(0..keys, keys / 2).unwrap();
    assert_eq!(load.rest(), 0);
    assert!(load.ratio() > 0.5, "{}", load.ratio());
    let token = mutation("absent", None, 0).token;
    let read =
        |count| (0..count).for_each(|_| drop(load.world.run(load.shard.get(token, NS, b"absent"))));
    read(100);
    assert_eq!(load.rest(), 0);
    read(30_000);
    assert!(load.rest() > 0 && load.ratio() <= 0.02, "{}", load.ratio());
}

#[test]
fn idle_shard_frees_overwritten_values_that_are_cheap_to_remove() {
    let (load, keys) = Load::filled(true, 2);
    (0..4).for_each(|_| load.write(0..keys, Some(&VALUE)).unwrap());
    load.rest();
    let live = to_f64(keys * VALUE.len() as u64);
    assert!(load.shard.stats().table_bytes < to_u64(3.0 * live), "{:?}", load.shard.stats());
}

#[test]
fn deleted_values_are_freed_whatever_the_ratio() {
    let (mut load, keys) = Load::filled(true, 16);
    load.overwrite(0..keys, keys / 2).unwrap();
    load.rest();
    load.write(0..keys / 2, None).unwrap();
    load.rest();
    let live = to_f64(keys / 2 * VALUE.len() as u64);
    assert!(load.shard.stats().table_bytes < to_u64(1.2 * live), "{:?}", load.shard.stats());
}
