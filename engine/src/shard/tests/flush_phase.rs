//! Shards with the same load flush at different times.

use super::*;

/// The numbers of the writes that seal a memtable.
fn sealing_writes(world: &World, shard: &TestShard) -> Vec<usize> {
    let seals = |number: &usize| {
        let before = shard.state.memory.borrow().sealed_count();
        world.put(shard, &format!("key-{number}"), &[7; 1000]);
        shard.state.memory.borrow().sealed_count() > before
    };
    (0..2000).filter(seals).take(2).collect()
}

#[test]
fn phase_shortens_only_the_first_memtable_after_a_start_or_a_requested_flush() {
    let mut world = World::new();
    world.options.memtable_size = 512 << 10;
    let shard = world.open();
    shard.set_flush_phase(136);
    for _ in 0..2 {
        let [first, second] = sealing_writes(&world, &shard)[..] else { panic!("too few flushes") };
        assert!(
            (190..260).contains(&first) && (420..520).contains(&(second - first)),
            "{first} {second}"
        );
        world.run(shard.flush()).unwrap();
    }
}
