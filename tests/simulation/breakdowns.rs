//! Drives that stay broken for longer than `replace-after`. Only nodes with even numbers have room for a rebuild.

use annulus_tests::cluster::{ClusterOptions, DriveEvent, LWW, SimCluster};
use annulus_tests::scenarios::run_feature_seeds;

use crate::regressions::{KEYS, SECOND, check, options, put, start, wait, write};

fn with_drives(nodes: u32) -> ClusterOptions {
    let replace_after = Some(4 * SECOND);
    ClusterOptions {
        shards: 2,
        partition_bits: 6,
        has_separate_drives: true,
        replace_after,
        ..options(1, nodes, LWW)
    }
}

/// Writes keys, and then strikes drives, given as node and shard.
fn broken(nodes: u32, drives: &[(u32, u32)], event: DriveEvent) -> SimCluster {
    let mut cluster = start(&with_drives(nodes));
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    for (node, shard) in drives {
        cluster.strike_drive(*node, *shard, event);
        cluster.start(*node);
    }
    cluster
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_while_broken_drives_are_replaced() {
    assert!(run_feature_seeds("breakdowns").iter().any(|it| it.drives.given_up > 0));
}

#[test]
fn failed_drives_with_different_partitions_are_rebuilt_on_their_nodes() {
    let mut cluster = broken(3, &[(0, 0), (2, 1)], DriveEvent::Fail);
    cluster.drive(25 * SECOND);
    assert_eq!((cluster.drive_stats().lost, cluster.incomplete_nodes()), (2, vec![]));
    check(&mut cluster, with_drives(3));
}

#[test]
fn node_that_cannot_rebuild_its_shards_is_removed() {
    for (node, event) in [(1, DriveEvent::Fail), (0, DriveEvent::Freeze(30 * SECOND))] {
        let mut cluster = broken(4, &[(node, 0)], event);
        cluster.drive(12 * SECOND);
        wait(&mut cluster, "the node is removed", |it| !it.member_numbers().contains(&node));
        check(&mut cluster, with_drives(4));
    }
}

#[test]
fn majority_of_a_partition_is_never_given_up() {
    let mut cluster = broken(4, &[(0, 1), (1, 1)], DriveEvent::Fail);
    cluster.drive(15 * SECOND);
    assert_eq!((cluster.drive_stats().given_up, cluster.member_numbers().len()), (0, 4));
    assert!(cluster.map().is_some_and(|it| it.is_settled()));
}

#[test]
fn missing_drive_can_return_until_replace_after() {
    for (seconds, returned) in [(3, 1), (12, 0)] {
        let mut cluster = broken(3, &[(0, 1)], DriveEvent::Unmount);
        cluster.drive(seconds * SECOND);
        cluster.strike_drive(0, 1, DriveEvent::Return);
        assert_eq!(cluster.drive_stats().returned, returned);
        check(&mut cluster, with_drives(3));
    }
}
