//! A point read from a real disk reuses the memory of earlier reads.

use super::*;
use crate::identity::Identity;
use crate::model::rng::Rng;
use crate::model::{NamespaceId, OriginId, Token, Value, WallMicros};
use crate::options::{Compression, Options, SpaceOptions};
use crate::shard::{Condition, Merge, Mutation, Probe, Shard};
use crate::sim::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::INSTANCE;

const KEYS: u64 = 4_000;

/// Reads random keys. Returns the allocations of the reads alone, without background tasks.
async fn read(shard: &Shard<RingDisk, ShardRuntime>, rng: &mut Rng, count: usize) -> u64 {
    let mut allocations = 0;
    let mut reads = std::pin::pin!(async {
        for _ in 0..count {
            let hot_or_all = if rng.one_in(2) { 200 } else { KEYS };
            let key = rng.below(hot_or_all).to_le_bytes();
            let is_found =
                match shard
                    .probe(Token::of_key(&key, 3), NamespaceId(0), &key, |found| found.is_some())
                {
                    Probe::Done(is_found) => is_found,
                    Probe::Pending(read) => {
                        read.finish(shard).await.is_ok_and(|it| it.record().is_some())
                    }
                };
            assert!(is_found);
        }
    });
    std::future::poll_fn(|context| {
        let before = ALLOCATOR.count();
        let polled = reads.as_mut().poll(context);
        allocations += ALLOCATOR.count() - before;
        polled
    })
    .await;
    allocations
}

async fn check(disk: RingDisk, runtime: ShardRuntime, compression: Compression) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut options = Options { cache_size: 128 << 10, compression, ..Options::default() };
    options.partition_bits = 2;
    options.log.segment_size = 2 << 20;
    options.space = SpaceOptions { pace_below: 0, refuse_below: 0, reserve: 0 };
    let identity = Identity {
        cluster: 7,
        node: OriginId(1),
        shard: 0,
        shard_count: 1,
        hash_seed: 3,
        partition_bits: options.partition_bits,
        created: WallMicros(1),
    };
    let dir = folder.path().join("shard");
    let shard = Shard::open(disk, runtime.clone(), &dir, &identity, options, None).await;
    let shard = shard.expect("the shard opens");
    let (rng, mut value) = (&mut Rng::new(1), [7; 224]);
    for key in (0..KEYS).map(u64::to_le_bytes) {
        rng.fill(&mut value[..150]);
        let mutation = Mutation {
            token: Token::of_key(&key, 3),
            namespace: NamespaceId(0),
            merge: Merge::LastWriteWins,
            key: &key,
            value: Some(Value::Whole(&value)),
            expiry_ms: 0,
            context: None,
            condition: Condition::None,
        };
        shard.apply(&mutation, runtime.wall()).expect("the write is accepted");
    }
    shard.wait_visible(shard.appended()).await.expect("the writes are durable");
    shard.flush().await.expect("the flush works");

    assert!(read(&shard, rng, 2_500).await > 0, "the cache fills");
    let (before, rows_before) = (shard.stats().counters.blocks_read, shard.row_cache_stats());
    let allocations = read(&shard, rng, 1_500).await;
    let device_reads = shard.stats().counters.blocks_read - before;
    let rows = shard.row_cache_stats();
    println!("{compression:?}: {allocations} allocations, {device_reads} reads, {rows:?}");
    assert!(device_reads > 500 && rows.hits > rows_before.hits + 100);
    // The row cache allocates when it grows, and a pool when it meets a new size.
    assert!(allocations < 100);
    shard.close().await.expect("the shard closes");
}

#[test]
fn reads_from_disk_and_cache_do_not_allocate() {
    on_shard(|ring, runtime| async move {
        for compression in [Compression::None, Compression::Lz4] {
            drive(&ring, &runtime, check(RingDisk::new(&ring), runtime.clone(), compression)).await;
        }
    });
}
