//! The sequences with which a replica continues after a start.

use super::*;
use crate::model::blocks::block_end;

fn replica_with_one_write() -> (World, u64) {
    let mut world = World::new();
    world.options.replicated = true;
    let sequence = next_sequence(&world, &world.open());
    (world, sequence)
}

fn next_sequence(world: &World, shard: &TestShard) -> u64 {
    world.put(shard, "key", b"value");
    shard.issued(Token::of_key(b"key", 3), OriginId(1)).expect("the own origin")
}

#[test]
fn replica_begins_a_new_block_after_a_crash() {
    let (mut world, before) = replica_with_one_write();
    let shard = world.crash(1);
    let after = next_sequence(&world, &shard);
    assert!(after > before && block_end(after - 1) == after - 1, "{before}, then {after}");
}

#[test]
fn skipped_sequences_lie_above_the_clock_and_leave_a_gap() {
    let (mut world, _) = replica_with_one_write();
    let (shard, wall) = (world.crash(1), world.executor.runtime().wall());
    shard.gaps().into_iter().for_each(|it| shard.declare_own_void(it).expect("taken"));
    world.run(shard.wait_durable(shard.appended())).expect("synced");
    assert_eq!(shard.gaps(), []);

    shard.hold_versions(true);
    assert!(matches!(shard.apply(&mutation("key", None, 0), wall), Err(Error::Busy { .. })));
    let next = shard.skip_sequences(wall).expect("taken");
    assert!(next > wall.0 && !shard.is_sequence_reserved(next));
    world.run(shard.wait_durable(shard.appended())).expect("synced");
    assert!(shard.is_sequence_reserved(next));
    shard.hold_versions(false);
    assert_eq!((next_sequence(&world, &shard), shard.gaps().len()), (next, 64));
}
