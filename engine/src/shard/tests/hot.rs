//! A single key that is written at the full speed of the log.

use super::*;
use crate::options::Durability;

#[test]
fn hot_key_accepts_all_writes_in_periodic_mode() {
    let mut world = World::new();
    world.options.log.durability = Durability::Periodic { window_ms: 1_000 };
    world.options.log.segment_size = 16 << 20;
    world.options.memtable_size = 64 << 20;
    let shard = world.open();
    let runtime = world.executor.runtime();
    let mutation = mutation("hot", Some(b"v"), 0);
    // 200,000 writes per second, for half of the window.
    for _ in 0..1_000 {
        for _ in 0..100 {
            shard.apply(&mutation, runtime.wall()).expect("it is taken");
        }
        world.run(runtime.sleep_until(runtime.now().after_nanos(500_000)));
    }
    drop(shard);
    // No sequence is issued twice, whatever was lost.
    let before = 100_000;
    let shard = world.crash(3);
    let applied = shard.apply(&mutation, runtime.wall()).expect("it is taken");
    assert!(applied.dot.sequence > before, "{:?}", applied.dot);
}
