//! Pipelined GETs of keys that are on disk.

use annulus_engine::disk::{File, OpenMode};
use annulus_engine::sim::CountingAllocator;
use futures_util::FutureExt;

use super::*;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::INSTANCE;

fn key(number: usize) -> String {
    format!("key{number}")
}

/// A client of a shard without a cache, whose tables hold 300 keys. Each value is its key.
fn on_disk() -> Pipeliner {
    let mut client = Pipeliner::new(World::with_cache(0));
    for number in 0..300 {
        client.put(&key(number), key(number).as_bytes());
        if number % 100 == 99 {
            client.finish();
        }
    }
    client.world.executor.run(client.world.server.cx.store.flush()).expect("a flush");
    // A connection runs many reads at once only after it has seen that their replies are small.
    (0..100).for_each(|number| _ = client.get(&key(number)));
    client.finish();
    client.answers.clear();
    client
}

#[test]
fn reused_read_slots_return_each_value_to_its_request() {
    let mut client = on_disk();
    for count in [300, 7, 290] {
        let ids: Vec<u32> = (0..count).map(|number| client.get(&key(number))).collect();
        client.deliver();
        assert!(client.world.server.cx.tasks.len() >= count);
        client.finish();
        for (number, id) in ids.into_iter().enumerate() {
            assert_eq!(client.value(id), Some(key(number).into_bytes()));
        }
        client.answers.clear();
    }
}

/// Runs `work` and returns its allocations. Then gives the disk time to complete its operations.
fn allocations_of(client: &mut Pipeliner, work: impl FnOnce(&mut Pipeliner)) -> u64 {
    let before = ALLOCATOR.count();
    work(client);
    let allocations = ALLOCATOR.count() - before;
    let runtime = client.world.executor.runtime();
    client.world.executor.run(runtime.sleep_until(runtime.now().after_nanos(1_000_000)));
    allocations
}

#[test]
fn get_from_disk_allocates_no_more_than_the_simulated_disk() {
    let client = &mut on_disk();
    let opening = client.world.disk.open(Path::new("data/shard-000/IDENTITY"), OpenMode::Read);
    let file = client.world.executor.run(opening).expect("the file exists");
    let turn = |client: &mut Pipeliner| {
        client.world.server.turn(&mut client.wire, &mut client.world.collector, &mut NoLinks);
    };
    let mut excess = Vec::new();
    for _ in 0..6 {
        let of_disk = allocations_of(client, |_| {
            (0..100).for_each(|_| assert!(file.read_at(0, 512).now_or_never().is_none()));
        });
        (0..100).for_each(|number| _ = client.get(&key(number)));
        client.wire.out.reserve(1 << 16);
        let reads = client.world.server.cx.store.stats().counters.blocks_read;
        let of_server = allocations_of(client, Pipeliner::deliver)
            + allocations_of(client, turn)
            + allocations_of(client, turn);
        assert_eq!(client.world.server.cx.store.stats().counters.blocks_read, reads + 100);
        excess.push(of_server.saturating_sub(of_disk));
        client.finish();
        client.answers.clear();
    }
    println!("allocations per 100 GETs: {excess:?}");
    // Queues grow in the first rounds, and timers of the server allocate now and then.
    assert!(excess[2..].iter().sum::<u64>() < 20);
}
