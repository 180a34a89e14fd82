//! Drives that are lost, mounted wrongly or rolled back: random scenarios with and without each rule, and scripts for the
//! states that they rarely reach.

use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::status::Status;
use annulus_node::internal::SafetyRule;
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::cluster::{
    ClusterOptions, DriveEvent, DriveStats, FeedOptions, LWW, REGISTERS, SimCluster,
};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::scenarios::run_feature_seeds;

use crate::planted_bugs::{Variant, assert_caught};
use crate::regressions::{KEYS, SECOND, check, options, put, read_keys, start, wait, write};

#[test]
#[ignore = "slow"]
fn guarantees_hold_under_drive_faults() {
    let stats = run_feature_seeds("drives");
    let sum = |count: fn(DriveStats) -> u64| stats.iter().map(|it| count(it.drives)).sum::<u64>();
    let reached = [
        sum(|it| it.lost),
        sum(|it| it.returned),
        sum(|it| it.undetected_copies),
        sum(|it| it.accepted_losses),
    ];
    assert!(!reached.contains(&0), "{reached:?}");
}

/// Runs the seed `first`, and the later ones that begin with the same incident.
#[track_caller]
fn assert_needed(rule: SafetyRule, first: u64, checkers: &[&str]) {
    assert_caught(checkers, |round, variant| {
        let mut scenario =
            ClusterScenario::draw_with_drives(round * ClusterScenario::DRIVE_INCIDENTS + first);
        scenario.options.disabled_safety_rule = (variant == Variant::Faulty).then_some(rule);
        scenario.run()
    });
}

#[test]
#[ignore = "slow"]
fn deleted_keys_return_if_an_empty_shard_copies_at_once() {
    assert_needed(SafetyRule::AwaitReplicas, 1, &["converge", "resurrection"]);
}

#[test]
#[ignore = "slow"]
fn linearizable_keys_revert_if_they_move_without_a_majority() {
    assert_needed(SafetyRule::HoldMoves, 3, &["register"]);
}

#[test]
#[ignore = "slow"]
fn writes_are_lost_if_a_copy_continues_its_sequences() {
    assert_needed(SafetyRule::SkipSequences, 5, &["converge", "siblings"]);
}

fn with_drives(nodes: u32) -> ClusterOptions {
    ClusterOptions { shards: 2, has_separate_drives: true, ..options(1, nodes, LWW) }
}

fn restart_with(cluster: &mut SimCluster, nodes: &[u32], event: DriveEvent) {
    nodes.iter().for_each(|node| cluster.strike_drive(*node, 1, event));
    nodes.iter().for_each(|node| cluster.start(*node));
    cluster.drive(8 * SECOND);
}

/// Reads all keys through a node. Returns how many reads have succeeded, and how many of them have found a value.
fn read_all(cluster: &mut SimCluster, node: u32) -> (u32, u32) {
    let readings =
        read_keys(cluster, node, PlannedCall { flags: OperationFlags::SLOPPY, ..put(LWW) });
    readings
        .iter()
        .fold((0, 0), |(all, found), it| (all + 1, found + u32::from(!it.values.is_empty())))
}

#[test]
fn drives_return_after_a_wrong_mount_on_every_node() {
    let mut cluster = start(&with_drives(3));
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    restart_with(&mut cluster, &[0, 1, 2], DriveEvent::Replace);
    let (answered, found) = read_all(&mut cluster, 0);
    assert!(found == answered && (1..KEYS).contains(&found), "{found} of {answered}");
    (0..3).for_each(|node| restart_with(&mut cluster, &[node], DriveEvent::Return));
    assert_eq!(read_all(&mut cluster, 0), (KEYS, KEYS));
    check(&mut cluster, with_drives(3));
    assert_eq!(cluster.drive_stats(), DriveStats { returned: 3, ..DriveStats::default() });
}

#[test]
fn feed_cursor_is_refused_only_after_a_majority_of_drives_is_lost() {
    let mut cluster = SimCluster::new(&with_drives(3));
    cluster.add_feeds({
        let mut feeds = FeedOptions::default();
        feeds.retention_ms = 3_600_000;
        feeds
    });
    cluster.start_in_turn();
    cluster.drive(5 * SECOND);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    for nodes in [&[0][..], &[1], &[2], &[0, 1]] {
        cluster.audit_feeds();
        restart_with(&mut cluster, nodes, DriveEvent::Replace);
        cluster.audit_feeds();
        let refusals = [Status::CURSOR_TOO_OLD, Status::CURSOR_OTHER_NAMESPACE]
            .map(|it| cluster.feed_refusals(it));
        assert_eq!(refusals != [0, 0], nodes.len() == 2, "{nodes:?}: {refusals:?}");
    }
    check(&mut cluster, with_drives(3));
}

/// Node 3 stops with its hints for node 2, and returns when the tombstones of those keys are purged.
#[test]
fn old_hints_bring_no_deleted_key_back() {
    for disabled_safety_rule in [Some(SafetyRule::DistrustHints), None] {
        let options = ClusterOptions { disabled_safety_rule, partition_bits: 5, ..with_drives(4) };
        let mut cluster = start(&options);
        cluster.stop(2);
        cluster.drive(SECOND);
        write(&mut cluster, 0, 0..KEYS, put(LWW));
        cluster.start(2);
        cluster.drive(SECOND / 5);
        cluster.stop(3);
        cluster.drive(6 * SECOND);
        write(&mut cluster, 0, 0..KEYS, PlannedCall { verb: Verb::Delete, ..put(LWW) });
        cluster.drive(8 * SECOND);
        cluster.compact_all();
        cluster.drive(3 * SECOND);
        cluster.crash(2);
        cluster.start(3);
        restart_with(&mut cluster, &[1], DriveEvent::Replace);
        for node in [0, 1] {
            assert_eq!(
                read_all(&mut cluster, node).1 > 0,
                disabled_safety_rule.is_some(),
                "node {node}"
            );
        }
        if disabled_safety_rule.is_none() {
            check(&mut cluster, options);
        }
    }
}

/// The empty shard and the other replicas must not wait for each other without reporting a fault.
#[test]
fn drive_lost_before_any_replica_is_complete_can_be_recovered() {
    let mut cluster = SimCluster::new(&with_drives(3));
    (0..2).for_each(|node| cluster.start(node));
    cluster.drive(SECOND);
    cluster.strike_drive(1, 1, DriveEvent::Replace);
    (1..3).for_each(|node| cluster.start(node));
    cluster.heal();
    cluster.drive(15 * SECOND);
    assert_eq!((cluster.incomplete_nodes(), cluster.drive_stats().accepted_losses), (vec![], 1));
}

#[test]
fn node_with_a_frozen_drive_does_not_spin_during_a_handover() {
    let mut cluster = start(&with_drives(3));
    cluster.strike_drive(1, 0, DriveEvent::Freeze(7 * SECOND));
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    let before = cluster.turns();
    cluster.stop(0);
    cluster.drive(SECOND);
    assert!(cluster.turns() - before < 50_000, "{}", cluster.turns() - before);
}

#[test]
fn nodes_agree_again_after_a_copy_has_reverted_the_schema() {
    let mut cluster = start(&ClusterOptions { spares: 1, ..with_drives(3) });
    let create = |cluster: &mut SimCluster, name: &str| {
        cluster.drive(3 * SECOND);
        cluster.change_members("ns.create", format!(r#"{{"name":"{name}"}}"#));
        cluster.drive(10 * SECOND);
    };
    cluster.resume_clients();
    cluster.crash(2);
    cluster.copy_disks(0);
    create(&mut cluster, "first");
    cluster.crash(1);
    cluster.restore_disks(0);
    [0, 2].into_iter().for_each(|node| cluster.start(node));
    create(&mut cluster, "second");
    cluster.start(1);
    cluster.drive(30 * SECOND);
    assert_eq!(cluster.tally().reverted_schemas.unproved, 1);
    assert!(cluster.differences().is_empty(), "{:?}", cluster.differences());
}

/// Only the removed node 2 has the writes of the lost drive. It returns after the operator has accepted their loss.
#[test]
#[ignore = "slow"]
fn replicas_converge_if_a_force_removed_node_returns() {
    let copied_after_return = |disabled_safety_rule, tenths: u64| {
        let mut cluster =
            start(&ClusterOptions { disabled_safety_rule, spares: 1, ..with_drives(3) });
        cluster.crash(1);
        write(&mut cluster, 0, 0..KEYS, put(LWW));
        cluster.resume_clients();
        cluster.quiet_clients();
        cluster.join_next();
        cluster.drive(5 * SECOND);
        cluster.replace(2);
        cluster.drive(5 * SECOND);
        cluster.crash(2);
        cluster.strike_drive(0, 1, DriveEvent::Replace);
        (0..2).for_each(|node| cluster.start(node));
        wait(&mut cluster, "node 0 starts", |it| it.is_up(0));
        // This delays the moves, so node 2 stays a member.
        cluster.strike_drive(3, 0, DriveEvent::Freeze(7 * SECOND));
        cluster.accept_loss();
        cluster.drive(tenths * SECOND / 10);
        cluster.start(2);
        cluster.drive(5 * SECOND);
        let copied = cluster.numbers(1, 1).metrics.counters.synced_records;
        cluster.heal();
        cluster.drive(25 * SECOND);
        assert!(disabled_safety_rule.is_some() || cluster.differences().is_empty(), "{tenths}");
        copied
    };
    for tenths in [3, 7, 20] {
        assert_ne!(copied_after_return(Some(SafetyRule::IgnoreRemoved), tenths), 0);
        assert_eq!(copied_after_return(None, tenths), 0);
    }
}

/// Only nodes 0 and 1 have the writes, and the tables of node 1 are damaged before or after node 0 is replaced.
#[test]
fn damaged_replica_counts_as_lost_when_another_one_is_replaced() {
    for is_known in [true, false] {
        let mut cluster = start(&ClusterOptions {
            spares: 1,
            has_separate_drives: true,
            ..options(1, 3, REGISTERS)
        });
        cluster.crash(2);
        write(&mut cluster, 0, 0..KEYS, put(REGISTERS));
        cluster.run(cluster.shard(1, 0).flush()).expect("a flush");
        cluster.resume_clients();
        cluster.quiet_clients();
        let replace = |cluster: &mut SimCluster| {
            cluster.join_next();
            cluster.drive(5 * SECOND);
            cluster.replace(0);
            cluster.drive(5 * SECOND);
        };
        if !is_known {
            replace(&mut cluster);
        }
        cluster.crash(0);
        let disk = cluster.disk(1, 0);
        let tables = disk.files().into_iter().filter(|it| it.0.to_string_lossy().ends_with(".sst"));
        tables.for_each(|(path, _)| disk.flip_bit(&path, 800));
        cluster.crash(1);
        cluster.start(1);
        wait(&mut cluster, "node 1 starts", |it| it.is_up(1));
        cluster.drive(SECOND);
        cluster.shard(1, 0).scrub_all();
        wait(&mut cluster, "the damage is found", |it| !it.shard(1, 0).unknown_ranges().is_empty());
        cluster.start(2);
        cluster.drive(15 * SECOND);
        if is_known {
            replace(&mut cluster);
        }
        // The rebuild waits for a member that is down, and records a loss beside one that was removed.
        assert_eq!(cluster.shard(1, 0).unknown_ranges().is_empty(), !is_known);
        assert_eq!(cluster.awaits_operator(1, 0), !is_known);
        cluster.accept_loss();
        cluster.drive(30 * SECOND);
        assert_eq!(cluster.member_numbers().contains(&0), is_known);
        assert!(is_known || cluster.differences().is_empty());
    }
}
