//! Tests of the cache's invariants and of its eviction policy.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;
use crate::buffer::AlignedBuf;
use crate::model::{NamespaceId, Token};
use crate::sim::Rng;
use crate::sstable::testing::{MemFile, block_on, identity, open, record, write};
use crate::sstable::{Table, TableOptions};

/// A table of one-record blocks with values of these lengths.
fn table_of(value_lens: &[usize]) -> Table<MemFile> {
    let file = MemFile::new(512);
    let one = |n: usize| record(n as u64, b"key", &vec![1; value_lens[n]]);
    let records: Vec<_> = (0..value_lens.len()).map(one).collect();
    write(&file, &records, TableOptions { block_size: 512, ..TableOptions::default() });
    open(&file).unwrap()
}

/// `count` blocks of about 1,060 bytes at increasing offsets.
fn blocks(count: usize) -> Vec<Rc<Block>> {
    let table = table_of(&vec![1000; count]);
    (0..count)
        .map(|n| Rc::new(block_on(table.read_block(table.index().handle(n))).unwrap()))
        .collect()
}

/// Checks that all lists, maps and sums are consistent.
fn check(cache: &BlockCache) {
    let mut linked = 0;
    for (fifo, queue) in [(&cache.small, Queue::Small), (&cache.main, Queue::Main)] {
        let (mut at, mut newer, mut bytes, mut count) = (fifo.newest, NONE, 0, 0);
        while at != NONE {
            let slot = &cache.slots[at as usize];
            assert_eq!((slot.queue, slot.newer), (queue, newer));
            assert_eq!(cache.map.get(&slot.key), Some(&at));
            assert!(slot.content.block().is_some());
            bytes += slot.bytes;
            count += 1;
            (newer, at) = (at, slot.older);
        }
        assert_eq!((fifo.oldest, fifo.bytes, fifo.count), (newer, bytes, count));
        linked += count;
    }
    assert_eq!(linked, cache.map.len());
    assert_eq!(linked + cache.free.len(), cache.slots.len());
    let mut by_table = 0;
    for head in cache.tables.values().chain(&cache.doomed) {
        let (mut at, mut previous) = (*head, NONE);
        while at != NONE {
            assert_eq!(cache.slots[at as usize].table_previous, previous);
            by_table += 1;
            (previous, at) = (at, cache.slots[at as usize].table_next);
        }
    }
    assert_eq!(by_table, linked);
    assert!(cache.bytes() <= cache.budget());
}

#[derive(Clone, Debug)]
enum Step {
    Read(u8, usize),
    Remove(u8),
    Budget(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => (0u8..4, 0usize..60).prop_map(|(table, block)| Step::Read(table, block)),
        1 => (0u8..4).prop_map(Step::Remove),
        1 => (0usize..60_000).prop_map(Step::Budget),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn lists_stay_consistent_and_bounded_after_each_step(
        steps in prop::collection::vec(step(), 1..300),
    ) {
        let blocks = blocks(60);
        let mut cache = BlockCache::new(40_000);
        // Table ids are never reused.
        let mut generation = [0u64; 4];
        for step in steps {
            match step {
                Step::Read(table, block) => {
                    let id = TableId(u64::from(table) << 32 | generation[usize::from(table)]);
                    let block = &blocks[block];
                    match cache.get(id, block.handle().offset) {
                        Some(found) => prop_assert!(found.handle() == block.handle() && found.iter().eq(block.iter())),
                        None => cache.insert(id, Rc::clone(block)),
                    }
                }
                Step::Remove(table) => {
                    let generation = &mut generation[usize::from(table)];
                    cache.remove_table(TableId(u64::from(table) << 32 | *generation));
                    *generation += 1;
                }
                Step::Budget(bytes) => cache.set_budget(bytes),
            }
            check(&cache);
        }
    }

    #[test]
    fn warm_list_round_trips_and_damage_is_refused(
        list in prop::collection::vec((any::<u64>().prop_map(TableId), any::<u64>()), 0..50),
        padding in 0usize..600, flip in any::<prop::sample::Index>(),
    ) {
        let mut bytes = encode_warm_list(&list);
        let len = bytes.len();
        bytes.resize(len + padding, 0);
        prop_assert_eq!(decode_warm_list(&bytes), Some(list));
        bytes[flip.index(len)] ^= 1;
        prop_assert_eq!(decode_warm_list(&bytes), None);
        prop_assert_eq!(decode_warm_list(&bytes[..len - 1]), None);
    }
}

/// Reads a block through the cache; returns whether it was a hit.
fn read(cache: &mut BlockCache, table: u64, block: &Rc<Block>) -> bool {
    let hit = cache.get(TableId(table), block.handle().offset).is_some();
    if !hit {
        cache.offer(TableId(table), block);
    }
    hit
}

#[test]
fn scan_does_not_evict_hot_blocks() {
    let blocks = blocks(2000);
    let (hot, cold) = blocks.split_at(50);
    let mut cache = BlockCache::new(100 * (1060 + ENTRY_OVERHEAD + size_of::<Block>()));
    for _ in 0..4 {
        hot.iter().for_each(|block| {
            read(&mut cache, 1, block);
        });
    }
    for (n, block) in cold.iter().enumerate() {
        read(&mut cache, 1, block);
        read(&mut cache, 1, &hot[n % hot.len()]);
    }
    let kept = hot.iter().filter(|block| cache.contains(TableId(1), block.handle().offset)).count();
    assert_eq!(kept, hot.len());
}

#[test]
fn skewed_reads_hit_more_often_than_in_a_plain_fifo() {
    let blocks = blocks(1000);
    let mut cache = BlockCache::new(100 * (1060 + ENTRY_OVERHEAD + size_of::<Block>()));
    let mut rng = Rng::new(5);
    let mut fifo: VecDeque<usize> = VecDeque::new();
    let mut fifo_hits = 0;
    for _ in 0..30_000 {
        // The smallest of three: half of the reads go to a fifth of the blocks.
        let n = (0..4).map(|_| rng.index(blocks.len())).min().unwrap();
        read(&mut cache, 1, &blocks[n]);
        if fifo.contains(&n) {
            fifo_hits += 1;
        } else {
            fifo.push_back(n);
            if fifo.len() > 100 {
                fifo.pop_front();
            }
        }
    }
    let stats = cache.stats();
    assert_eq!(stats.hits + stats.misses, 30_000);
    assert!(stats.hits > fifo_hits * 11 / 10, "{} against {fifo_hits}", stats.hits);
}

/// The block of the read with this number.
type Draw = fn(&mut Rng, usize) -> usize;

/// Counters of a cache of 500 blocks after 200,000 reads of 20,000: with admission, and of its twin that takes all.
fn with_and_without_admission(draw: Draw) -> [CacheStats; 2] {
    let block = &blocks(1)[0];
    let mut caches = [(); 2].map(|()| BlockCache::new(500 * charge(block)));
    let mut rng = Rng::new(7);
    for number in 0..200_000 {
        let table = draw(&mut rng, number) as u64;
        read(&mut caches[0], table, block);
        if caches[1].get(TableId(table), block.handle().offset).is_none() {
            caches[1].insert(TableId(table), Rc::clone(block));
        }
    }
    check(&caches[0]);
    caches.map(|cache| cache.stats())
}

#[test]
fn uniform_reads_insert_few_blocks_at_the_same_hit_rate() {
    let [with, without] = with_and_without_admission(|rng, _| rng.index(20_000));
    assert!(with.inserts < without.inserts / 5, "{with:?} {without:?}");
    assert!(with.misses < without.misses * 101 / 100, "{with:?} {without:?}");
}

/// A seventh of these reads repeat a recent miss at random, and each of those replaced a block.
#[test]
fn uniform_reads_of_seven_times_the_cache_replace_few_blocks() {
    let [with, without] = with_and_without_admission(|rng, _| rng.index(3_500));
    assert!(with.inserts < without.inserts / 10, "{with:?} {without:?}");
    assert!(with.misses < without.misses * 101 / 100, "{with:?} {without:?}");
}

#[test]
fn admission_costs_other_reads_few_misses() {
    let shapes: [(&str, Draw); 5] = [
        ("zipfian", |rng, _| {
            let bits = rng.index(15);
            rng.index(1 << bits)
        }),
        ("each block twice", |_, number| (number / 2).wrapping_sub(number % 2 * 10) % 20_000),
        ("a hot set that moves", |rng, number| match rng.one_in(2) {
            true => number / 20_000 * 300 + rng.index(300),
            false => rng.index(20_000),
        }),
        ("a few hot blocks, and a warm set that moves", |rng, number| match rng.index(10) {
            0 => rng.index(10),
            1 => number / 50_000 * 300 + rng.index(300),
            _ => rng.index(20_000),
        }),
        ("uniform, then each twice", |rng, number| match number < 50_000 {
            true => rng.index(20_000),
            false => number / 2 % 20_000,
        }),
    ];
    for (name, draw) in shapes {
        let [with, without] = with_and_without_admission(draw);
        assert!(with.misses < without.misses * 103 / 100, "{name}: {with:?} {without:?}");
    }
}

#[test]
fn blocks_of_a_removed_table_are_evicted_first() {
    let blocks = blocks(40);
    let mut cache = BlockCache::new(1 << 20);
    for block in &blocks {
        read(&mut cache, 1, block);
        read(&mut cache, 2, block);
    }
    let full = cache.bytes();
    cache.remove_table(TableId(1));
    assert!(cache.warm_list().iter().all(|(table, _)| *table == TableId(2)));
    for block in &blocks[..5] {
        read(&mut cache, 3, block);
    }
    assert!(cache.bytes() < full, "memory comes back without pressure");
    assert!(blocks.iter().all(|block| cache.contains(TableId(2), block.handle().offset)));
    check(&cache);
}

#[test]
fn cached_block_gives_up_its_read_buffer_and_is_charged_its_size() {
    let (block, mut cache) = (&blocks(1)[0], BlockCache::new(400_000));
    cache.insert(TableId(1), Rc::clone(block));
    let cached = cache.get(TableId(1), block.handle().offset).unwrap();
    assert!(block.size() > 4096 && cached.size() < 1300 && Rc::strong_count(block) == 1);
    assert_eq!(cache.bytes(), cached.size() + ENTRY_OVERHEAD);
}

#[test]
fn oversized_and_scanned_blocks_are_not_cached() {
    let table = table_of(&[100_000]);
    let handle = table.index().handle(0);
    let mut cache = BlockCache::new(400_000);
    cache.insert(TableId(1), Rc::new(block_on(table.read_block(handle)).unwrap()));
    assert_eq!(cache.bytes(), 0, "a quarter of the cache for one block");

    let small = &blocks(1)[0];
    let bytes = block_on(crate::disk::File::read_at(table_of(&[1000]).file(), 0, 1536)).unwrap();
    let buf: Rc<AlignedBuf> = Rc::new(bytes);
    let shared = Block::parse_shared(&buf, 0, small.handle(), identity().salt).unwrap();
    assert!(shared.get(Token(0), NamespaceId(1), b"key").is_some());
    cache.insert(TableId(1), Rc::new(shared));
    assert_eq!(cache.bytes(), 0, "it would keep the scan's whole buffer");

    let mut nothing = BlockCache::new(0);
    nothing.insert(TableId(1), Rc::clone(small));
    assert_eq!(nothing.stats().blocks, 0);
}

#[test]
fn warm_list_starts_with_the_hottest_blocks() {
    let blocks = blocks(10);
    let mut cache = BlockCache::new(1 << 20);
    for block in &blocks {
        read(&mut cache, 1, block);
    }
    for _ in 0..3 {
        read(&mut cache, 1, &blocks[4]);
    }
    read(&mut cache, 1, &blocks[7]);
    let offsets: Vec<u64> = cache.warm_list().into_iter().map(|(_, offset)| offset).collect();
    assert_eq!(offsets.len(), 10);
    assert_eq!(offsets[..2], [blocks[4].handle().offset, blocks[7].handle().offset]);
}
