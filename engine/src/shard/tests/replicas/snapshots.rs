//! What the snapshot of a replica claims to have seen.

use super::*;

#[test]
fn snapshot_seen_set_covers_its_records() {
    let world = replicated();
    let shard = world.open();
    let oracle = Oracle::default();
    run_workload(&world, &shard, &oracle, 9, 200);
    world.run(shard.snapshot(Path::new("snap/shard-000"))).expect("a snapshot");
    let promised = oracle.promised.get();
    run_workload(&world, &shard, &oracle, 10, 50);
    oracle.promised.set(promised);
    let identity = &world.identity();
    let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
    let dir = Path::new("snap/shard-000");
    let old = world.run(Shard::open(disk, runtime, dir, identity, world.options, None));
    let old = old.expect("the snapshot opens");
    oracle.check(&old, &keys_of(&world, &old));
}

#[test]
fn snapshot_state_claims_no_sibling_that_arrived_with_a_later_one() {
    let ((one, a), (other, b)) = two();
    let dir = Path::new("snap/shard-000");
    put_sibling(&one, &a, b"own", None);
    put_sibling(&other, &b, b"acknowledged", None);
    let (acknowledged, moment) = (filled(&other, &b), a.clock_last().max(b.clock_last()));
    one.run(a.begin_snapshot(dir)).expect("begun");
    other.executor.run_for_nanos(100_000_000);
    put_sibling(&other, &b, b"too late", None);
    merge_state(&one, &a, &filled(&other, &b));
    a.adopt_seen(partition_of("k"), &b.seen(partition_of("k"))).expect("taken");
    one.run(a.end_snapshot(dir, moment)).expect("ended");

    let (disk, runtime, identity) = (one.disk.clone(), one.executor.runtime(), one.identity());
    let opening = Shard::open_at(disk, runtime, dir, &identity, one.options, moment);
    let restored = filled(&one, &one.run(opening).expect("it opens"));
    let [restored, other] =
        [&restored, &acknowledged].map(|it| KeyState::of_borrowed(it).expect("a state"));
    let merged = restored.merge(&other).to_record(&acknowledged.as_ref());
    assert_eq!(values(&merged), [&b"acknowledged"[..], b"own"]);
}

#[test]
fn state_that_overlapping_tails_repeat_after_a_later_one_is_left_out() {
    let ((world, shard), _) = two();
    let stored = [b"1", b"2"].map(|value| {
        put_sibling(&world, &shard, value, None);
        world.run(shard.get(Token::of_key(b"k", 3), NS, b"k")).expect("reads").expect("is there")
    });
    let replicas = crate::replicas::Replicas::new(BITS, &crate::tables::Layout::default());
    let mut memory = crate::shard::Memory::new(1 << 20, replicas);
    let mut filter = crate::shard::moment::MomentFilter::new(stored[0].timestamp);
    let shown = (1..).zip(stored.iter().chain(&stored)).map(|(lsn, record)| {
        filter.show(&mut memory, Lsn(lsn), &crate::log::ReplayItem::Record(record.as_ref()))
    });
    assert_eq!(Vec::from_iter(shown), [true, false, false, false]);
}
