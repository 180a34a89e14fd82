//! The row cache in a shard: the reads that it saves, and a comparison with reads that use no cache.

#![expect(clippy::unwrap_used, reason = "an error fails the test")]

use super::*;
use crate::model::{Dot, Kind};
use crate::sim::Rng;
use crate::sstable::Located;

const KEYS: u64 = 30_000;
const CACHE_SIZE: usize = 512 << 10;

fn key(number: u64) -> String {
    format!("key-{number:012}")
}

/// A number below `count` from about a Zipf distribution with exponent 1.
#[expect(clippy::cast_possible_truncation, reason = "the result is below `count`")]
fn skewed(rng: &mut Rng, count: u64) -> u64 {
    ((count as f64 + 1.0).powf(rng.unit()) as u64 - 1).min(count - 1)
}

fn sleep(world: &World, ms: u64) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(ms * 1_000_000)));
}

/// A shard whose tables hold `count` keys with 224-byte values.
fn loaded(count: u64) -> (World, TestShard) {
    let mut world = World::new();
    world.options.cache_size = CACHE_SIZE;
    world.options.compression = crate::options::Compression::None;
    world.options.memtable_size = 16 << 20;
    world.options.log.segment_size = 4 << 20;
    world.options.compaction.table_size = 16 << 20;
    let shard = world.open();
    for number in 0..count {
        let key = key(number);
        let wall = world.executor.runtime().wall();
        let applied = shard.apply(&mutation(&key, Some(&[7; 224]), 0), wall).unwrap();
        if number % 1_000 == 999 {
            world.run(shard.wait_visible(applied.lsn)).unwrap();
        }
    }
    world.run(shard.flush()).unwrap();
    sleep(&world, 10_000);
    (world, shard)
}

/// Device reads per GET in `count` GETs.
fn reads_per_get(
    world: &World,
    shard: &TestShard,
    count: u32,
    mut next: impl FnMut() -> u64,
) -> f64 {
    let before = shard.stats().counters.blocks_read;
    for _ in 0..count {
        assert!(world.get(shard, &key(next())).is_some());
        assert!(shard.state.cache.borrow().bytes() <= CACHE_SIZE);
    }
    (shard.stats().counters.blocks_read - before) as f64 / f64::from(count)
}

#[test]
fn rows_take_the_cache_under_skewed_reads_and_return_it_under_uniform_reads() {
    let (world, shard) = loaded(KEYS);
    let rng = &mut Rng::new(1);
    reads_per_get(&world, &shard, 30_000, || skewed(rng, KEYS));
    let reads = reads_per_get(&world, &shard, 10_000, || skewed(rng, KEYS));
    let rows = shard.row_cache_stats();
    println!("skewed: {reads} reads per GET, {rows:?}");
    // The 1,800 hottest rows would need 0.27 reads, and the 120 hottest blocks 0.50.
    assert!(reads < 0.34 && rows.bytes > CACHE_SIZE as u64 * 3 / 4, "{reads} {rows:?}");

    // The balance is a random walk with a weak drift, and its path depends on the table's ID.
    reads_per_get(&world, &shard, 30_000, || rng.below(KEYS));
    let rows = shard.row_cache_stats();
    assert!(rows.bytes < CACHE_SIZE as u64 / 4, "{rows:?}");
}

#[test]
fn data_that_fits_into_the_cache_stays_in_blocks() {
    let (world, shard) = loaded(1_000);
    let rng = &mut Rng::new(1);
    reads_per_get(&world, &shard, 3_000, || skewed(rng, 1_000));
    let stats = shard.stats();
    assert_eq!(shard.row_cache_stats().bytes, 0);
    assert!(stats.counters.blocks_read < 100, "{stats:?}");
    assert_eq!(
        (stats.cache_misses, stats.cache_hits + stats.cache_misses),
        (stats.counters.blocks_read, 3_000)
    );
}

#[test]
fn hot_rows_are_traced_and_warm_the_cache_after_a_restart() {
    let (world, shard) = loaded(10_000);
    let rng = &mut Rng::new(1);
    reads_per_get(&world, &shard, 10_000, || skewed(rng, 10_000));
    let is_row = |number: &u64| {
        let key = key(*number);
        shard.explain(Token::of_key(key.as_bytes(), 3), NS, key.as_bytes()).contains(r#""row""#)
    };
    let rows: Vec<u64> = (0..40).filter(is_row).collect();
    assert!(rows.len() > 20, "{rows:?}");
    world.run(shard.close()).unwrap();
    drop(shard);

    let shard = world.open();
    sleep(&world, 10_000);
    let mut numbers = rows.iter().copied();
    let reads = reads_per_get(&world, &shard, 20, || numbers.next().unwrap());
    assert!(reads <= 0.5, "{reads}");
}

/// The result of a read and of the reference, which reads every candidate table without any cache.
async fn read_both(
    shard: &TestShard,
    namespace: NamespaceId,
    key: &[u8],
) -> [Result<Option<Record>>; 2] {
    let token = Token::of_key(key, 3);
    let set = shard.state.tables.current();
    let incarnation = shard.state.memory.borrow().replicas().incarnation(token);
    let mut best = shard.state.memory.borrow().get(token, namespace, key).map(|it| it.to_owned());
    let found = shard.get(token, namespace, key).await;
    for candidate in set.candidates(token) {
        let Located::Block(Some(handle)) = candidate.table.find(token, namespace, key) else {
            continue;
        };
        let block = match candidate.table.read_block(handle).await {
            Ok(block) => block,
            Err(error) => return [found, Err(error)],
        };
        if let Some(record) = block.iter().find(|record| record.is_key(namespace, key))
            && record.incarnation >= incarnation
            && best.as_ref().is_none_or(|best| record.version() > best.as_ref().version())
        {
            best = Some(record.to_owned());
        }
    }
    [found, Ok(best)]
}

/// Writes a key in one of the ways in which records reach a shard. Namespace 2 has siblings.
fn write_somehow(world: &World, shard: &TestShard, rng: &mut Rng, id: u32, key: &str, round: u64) {
    let (namespace, wall) = (NamespaceId(id), world.executor.runtime().wall());
    let value = format!("{round};").repeat(if rng.one_in(30) { 400 } else { rng.index(30) });
    let value = (!rng.one_in(8)).then_some(value.as_bytes());
    let expiry_ms = if rng.one_in(4) { wall.as_millis() + rng.below(3_000) } else { 0 };
    let mutation = Mutation { namespace, ..mutation(key, value, expiry_ms) };
    let lsn = if id == 2 {
        let mutation =
            Mutation { merge: Merge::Siblings, value: Some(Value::Whole(b"v")), ..mutation };
        match world.run(shard.apply_after_read(&mutation)) {
            Ok(Outcome::Applied(applied)) => applied.lsn,
            // The key has too many siblings.
            _ => return,
        }
    } else if rng.one_in(3) {
        // From replication or repair, and possibly older than the record in a table.
        let record = Record {
            token: mutation.token,
            namespace,
            incarnation: 1,
            kind: if value.is_some() { Kind::Put } else { Kind::Delete },
            dot: Dot { origin: OriginId(2), sequence: round + 1 },
            timestamp: Timestamp::new(WallMicros(wall.0.saturating_sub(rng.below(2_000_000))), 0),
            expiry_ms: 0,
            key: key.into(),
            value: value.unwrap_or_default().to_vec(),
        };
        shard.merge_again(&record.as_ref(), wall).unwrap()
    } else {
        shard.apply(&mutation, wall).unwrap().lsn
    };
    world.run(shard.wait_visible(lsn)).unwrap();
}

#[test]
fn reads_equal_those_without_a_cache_in_random_histories() {
    for seed in 0..3 {
        println!("seed {seed}");
        let (mut world, rng) = (World::seeded(seed), &mut Rng::new(seed));
        world.options.replicated = true;
        world.options.cache_size = 48 << 10;
        world.options.compaction.table_size = 64 << 10;
        world.options.compaction.runs_max = 4;
        world.options.block_size = 1024;
        let mut shard = world.open();
        let (mut row_hits, mut compactions) = (0, 0);
        for round in 0..12_000 {
            let id = u32::try_from(rng.below(3)).unwrap();
            if round < 2_000 || rng.one_in(8) {
                let number = if rng.one_in(4) { skewed(rng, 900) } else { rng.below(900) };
                write_somehow(&world, &shard, rng, id, &key(number), round);
                continue;
            }
            let key = key(skewed(rng, 900));
            let [found, expected] = world.run(read_both(&shard, NamespaceId(id), key.as_bytes()));
            assert_eq!(found.unwrap(), expected.unwrap(), "round {round}");
            match rng.below(2_000) {
                0..8 => world.run(shard.flush()).unwrap(),
                8..12 => sleep(&world, 12_000),
                12..16 => {
                    let lsn =
                        shard.drop_partition(shard.partition_of(Token::of_key(key.as_bytes(), 3)));
                    world.run(shard.wait_visible(lsn.unwrap())).unwrap();
                }
                // Truncation also drops a namespace: the one with the earlier ID.
                16 => shard.set_dropped_namespaces([NamespaceId(1)]),
                17 => {
                    row_hits += shard.row_cache_stats().hits;
                    compactions += shard.stats().compactions;
                    shard = world.crash(round);
                }
                _ => {}
            }
        }
        row_hits += shard.row_cache_stats().hits;
        compactions += shard.stats().compactions;
        println!("{row_hits} row hits, {compactions} compactions");
        assert!(row_hits > 100 && compactions > 0);
    }
}

#[test]
fn damaged_block_never_becomes_a_row() {
    let (world, shard) = loaded(6_000);
    let rng = &mut Rng::new(1);
    reads_per_get(&world, &shard, 5_000, || skewed(rng, 6_000));
    let table = Rc::clone(shard.state.tables.current().tables().next().unwrap());
    for _ in 0..300 {
        world.disk.flip_bit(&table.identity().path, rng.below(8 * table.meta().size / 2));
    }
    let (mut from_cache, mut failed) = (0, 0);
    for _ in 0..3_000 {
        let key = key(skewed(rng, 6_000));
        match world.run(read_both(&shard, NS, key.as_bytes())) {
            [Ok(found), Ok(expected)] => assert_eq!(found, expected),
            [Ok(found), Err(_)] => {
                assert_eq!(found.unwrap().value, [7; 224]);
                from_cache += 1;
            }
            [Err(Error::Corrupt { .. }), Err(Error::Corrupt { .. })] => failed += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(from_cache > 0 && failed > 0, "{from_cache} {failed}");
}
