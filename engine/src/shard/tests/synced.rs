//! Which crashes may have lost a `siblings` write that another node has.

use super::*;
use crate::model::PartitionId;
use crate::options::Durability;

const PARTITION: PartitionId = PartitionId(0);
const PERIODIC: Durability = Durability::Periodic { window_ms: 1_000 };

/// A replica that has started, crashed and started again, with `sync` durability.
fn crashed_replica() -> (World, TestShard) {
    let mut world = World::new();
    world.options.replicated = true;
    drop(world.open());
    let shard = world.crash(1);
    (world, shard)
}

fn crash_into(world: &mut World, durability: Durability) -> TestShard {
    world.options.log.durability = durability;
    let shard = world.crash(2);
    assert!(shard.has_gap(PARTITION));
    shard
}

fn close_gaps(world: &World, shard: &TestShard) {
    shard.gaps().into_iter().for_each(|it| shard.declare_own_void(it).expect("taken"));
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(2_000_000_000)));
}

#[test]
fn crashes_with_sync_durability_keep_own_siblings() {
    let (mut world, _) = crashed_replica();
    for _ in 0..3 {
        assert!(crash_into(&mut world, Durability::Sync).has_kept_own_siblings(PARTITION));
    }
}

#[test]
fn periodic_start_leaves_own_siblings_in_doubt_until_the_gaps_close() {
    let (mut world, _) = crashed_replica();
    assert!(!crash_into(&mut world, PERIODIC).has_kept_own_siblings(PARTITION));
    assert!(!crash_into(&mut world, Durability::Sync).has_kept_own_siblings(PARTITION));
    let shard = crash_into(&mut world, Durability::Sync);
    assert!(!shard.has_kept_own_siblings(PARTITION), "the gap is still that of the periodic start");
    close_gaps(&world, &shard);
    assert!(crash_into(&mut world, Durability::Sync).has_kept_own_siblings(PARTITION));

    let shard = crash_into(&mut world, PERIODIC);
    close_gaps(&world, &shard);
    assert!(!crash_into(&mut world, Durability::Sync).has_kept_own_siblings(PARTITION));
}

#[test]
fn start_by_an_earlier_release_leaves_own_siblings_in_doubt() {
    let (mut world, _) = crashed_replica();
    crash_into(&mut world, Durability::Sync);
    // That release would have left the file of the previous boot epoch.
    let (dir, disk) = (Path::new(DIR), world.disk.clone());
    world.run(async {
        let (newest, previous) = (dir.join("SYNCED-0000000003"), dir.join("SYNCED-0000000002"));
        disk.rename(&newest, &previous).await.expect("the file exists");
        disk.sync_dir(dir).await.expect("synced");
    });
    assert!(!crash_into(&mut world, Durability::Sync).has_kept_own_siblings(PARTITION));
}

#[test]
fn new_directory_may_lack_the_siblings_of_a_lost_one() {
    let mut world = World::new();
    world.options.replicated = true;
    let identity = Identity { created: WallMicros(5_000_000), ..world.identity() };
    let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
    let opening = Shard::open(disk, runtime, Path::new(DIR), &identity, world.options, None);
    let shard = world.run(opening).expect("opens");
    assert!(!shard.has_kept_own_siblings(PARTITION));
    close_gaps(&world, &shard);
    assert!(shard.has_kept_own_siblings(PARTITION));
}
