//! Complete nodes in simulated clusters, for a fixed set of seeds; see `cluster_scenario.rs`.

use std::collections::BTreeMap;

use annulus_engine::options::Durability;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::status::Status;
use annulus_tests::calls::{CallMix, Target};
use annulus_tests::cluster::{
    BackupStats, ClusterOptions, FEW, FULL_DISK_BYTES, LWW, REGISTERS, SIBLINGS, SimCluster,
};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::history::Call;
use annulus_tests::network::{NetworkConditions, ShardAddress};
use annulus_tests::scenarios::run_feature_seeds;

use crate::planted_bugs::{Variant, assert_caught};

#[test]
#[ignore = "slow"]
fn guarantees_hold_under_node_faults() {
    let stats = run_feature_seeds("cluster");
    let upgrades = stats.iter().filter(|it| it.is_upgraded).count();
    assert!(upgrades >= 3, "{upgrades}");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 5_000, "{answered}");
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_for_batches_under_node_faults() {
    let stats = run_feature_seeds("batches");
    let batches: u64 = stats.iter().map(|it| it.batches).sum();
    assert!(batches > 1_000, "{stats:?}");
}

#[test]
#[ignore = "slow"]
fn keys_stay_linearizable_in_batches_under_node_faults() {
    let stats = run_feature_seeds("register-batches");
    let batches: u64 = stats.iter().map(|it| it.batches).sum();
    assert!(batches > 100, "{stats:?}");
}

#[test]
fn same_seed_gives_the_same_scenario() {
    for seed in [3, 8] {
        let scenario = ClusterScenario::draw(seed);
        assert_eq!(scenario.run(), scenario.run());
    }
}

#[test]
#[ignore = "slow"]
fn concurrent_namespace_changes_never_fork() {
    let stats = run_feature_seeds("namespaces");
    let changes: u64 = stats.iter().map(|it| it.changes).sum();
    assert!(changes > 100, "{changes}");
}

/// While nodes are cut off and killed, a user gets and loses the right to write. All others have logins too, and
/// keep all other promises.
#[test]
#[ignore = "slow"]
fn revoked_permission_is_refused_by_every_informed_node() {
    let stats = run_feature_seeds("users");
    let (accepted, refused) = stats
        .iter()
        .map(|it| it.restricted_writes)
        .fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    assert!(accepted > 500 && refused > 500, "{accepted} {refused}");
}

#[test]
#[ignore = "slow"]
fn keys_are_linearizable_under_node_faults() {
    let stats = run_feature_seeds("registers");
    let calls: u64 = stats.iter().map(|it| it.calls).sum();
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    // Majorities are often missing, and deadlines short; but most calls succeed.
    assert!(answered * 2 > calls && answered > 5_000, "{answered} of {calls}");
}

#[test]
#[ignore = "slow"]
fn registers_are_linearizable_with_periodic_durability() {
    let stats = run_feature_seeds("periodic");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 3_000, "{answered}");
}

/// Three nodes that have stored linearizable keys and whose disks are then full. The clients are paused.
fn registers_on_full_disks() -> SimCluster {
    let mut options = ClusterScenario::draw_registers(1).options;
    let target = Target { namespace: REGISTERS, keys: 12, weights: [0, 4, 1, 0, 0], ttl_one_in: 0 };
    (options.mix.targets, options.mix.levels) = (vec![target], vec![Level::Default]);
    let plain = ClusterOptions::plain(1, 3, options.mix);
    let mut cluster =
        SimCluster::new(&ClusterOptions { clients: 4, pause_max: 40_000_000, ..plain });
    (0..3).for_each(|node| cluster.start(node));
    cluster.drive(5_000_000_000);
    cluster.quiet();
    cluster.drive(1_000_000_000);
    (0..3).for_each(|node| cluster.disk(node, 0).set_capacity(FULL_DISK_BYTES));
    cluster.drive(3_000_000_000);
    cluster
}

#[test]
fn full_replica_catches_up_on_deletes_of_registers() {
    let mut cluster = registers_on_full_disks();
    cluster.crash(2);
    cluster.resume_clients();
    cluster.drive(4_000_000_000);
    cluster.quiet();
    cluster.drive(1_000_000_000);
    cluster.start(2);
    cluster.drive(10_000_000_000);
    assert_eq!(cluster.differences(), []);
}

#[test]
fn full_disks_refuse_puts_of_registers_and_accept_deletes() {
    let mut cluster = registers_on_full_disks();
    let (began, before) = (cluster.now().0, cluster.answers().clone());
    cluster.resume_clients();
    cluster.drive(2_000_000_000);
    let count =
        |answers: &BTreeMap<Status, u64>, status| answers.get(&status).copied().unwrap_or(0);
    let since = |status| count(cluster.answers(), status) - count(&before, status);
    assert!(since(Status::FULL) > 10 && since(Status::UNAVAILABLE) == 0, "{:?}", cluster.answers());
    let (_, history) = cluster.histories().find(|(id, _)| *id == REGISTERS).unwrap();
    let events = history.events.iter().filter(|it| it.invoked > began);
    let (deletes, puts): (Vec<_>, Vec<_>) =
        events.partition(|it| matches!(it.call, Call::Delete { .. }));
    assert!(puts.iter().all(|it| it.receipt().is_none()));
    let applied = deletes.iter().filter(|it| it.receipt().is_some()).count();
    // The last call of each client may still be in progress.
    assert!(applied > 10 && applied + 4 >= deletes.len(), "{applied} of {}", deletes.len());
}

#[test]
#[ignore = "slow"]
fn operations_on_one_key_keep_their_order_under_node_faults() {
    run_feature_seeds("order");
}

/// Without the ordering rule, an operation on a key can overtake an earlier one of the same
/// connection.
#[test]
#[ignore = "slow"]
fn operations_are_reordered_when_ordering_is_disabled() {
    assert_caught(&["order"], |seed, variant| {
        let mut scenario = ClusterScenario::draw_with_bursts(seed);
        scenario.options.keeps_order = variant == Variant::Correct;
        scenario.run()
    });
}

/// Nodes join, leave and are replaced, with all other faults.
#[test]
#[ignore = "slow"]
fn guarantees_hold_while_nodes_change_and_partitions_move() {
    let stats = run_feature_seeds("members");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 5_000, "{answered}");
}

/// A node that was a replica for three-replica namespaces and became one for two-replica namespaces
/// was taken to have the records of both.
#[test]
#[ignore = "slow"]
fn guarantees_hold_with_mixed_replication_while_nodes_change() {
    let stats = run_feature_seeds("few");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 2_500, "{answered}");
}

#[test]
#[ignore = "slow"]
fn node_killed_while_joining_still_receives_its_share() {
    let stats = run_feature_seeds("joins");
    let interrupted: u64 = stats.iter().map(|it| it.interrupted).sum();
    assert!(interrupted > 10, "{interrupted}");
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_when_one_of_two_data_centres_is_cut_off() {
    let stats = run_feature_seeds("dcs");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 3_000, "{answered}");
}

/// A node's disks are replaced by an old copy, such as last night's backup, with all other faults:
/// the node is refused, and gets new disks.
#[test]
#[ignore = "slow"]
fn guarantees_hold_when_old_disk_copies_replace_nodes() {
    let stats = run_feature_seeds("restores");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    let refused: u64 = stats.iter().map(|it| it.copies_refused).sum();
    assert!(answered > 2_000 && refused > 15, "{answered} {refused}");
}

/// Damage on the nodes and in the target must leave many restores exact, and mark some.
#[test]
#[ignore = "slow"]
fn restores_beside_damage_are_exact_or_marked() {
    let stats = run_feature_seeds("backups");
    let count = |of: fn(&BackupStats) -> u64| stats.iter().map(|it| of(&it.backups)).sum::<u64>();
    let counts = [count(|it| it.exact_beside_damage), count(|it| it.marked), count(|it| it.kept)];
    assert!(counts[0] > 30 && counts[1] > 5 && counts[2] > 1, "{counts:?}");
}

/// The injected faults must excuse each refusal. Most restores must succeed, or the scenarios would check nothing.
#[test]
#[ignore = "slow"]
fn restores_to_random_times_contain_acknowledged_writes() {
    let stats = run_feature_seeds("archives");
    let checked: u64 = stats.iter().map(|it| it.restores.0).sum();
    let refused: u64 = stats.iter().map(|it| it.restores.1).sum();
    println!("{checked} restores were checked, {refused} refused");
    assert!(checked > 150 && checked > 2 * refused, "{checked} {refused}");
}

/// One node has lost its disks, and another stops and starts between two steps.
#[test]
#[ignore = "slow"]
fn clean_restart_leaves_no_gap_in_the_archive() {
    let stats = ClusterScenario::draw_with_archive(1_886_886_060_700_096).run();
    assert!(stats.unwrap_or_else(|found| panic!("{found}")).restores.0 > 0);
}

/// Disables a rule.
type Without = fn(&mut ClusterOptions);

/// A restored copy lacks what its node has acknowledged and promised since. Most copies are made
/// and restored within one boot, and can be recognized only by the end of their log.
#[test]
#[ignore = "slow"]
fn guarantees_fail_without_copy_detection() {
    let without: [(&str, Without); 2] = [
        ("copies are refused", |options| options.knows_copies = false),
        ("the ends of logs are known", |options| options.knows_log_ends = false),
    ];
    for (rule, leave_out) in without {
        println!("{rule}");
        assert_caught(
            &["origin", "versions", "siblings", "register", "converge"],
            |seed, variant| {
                let mut scenario = ClusterScenario::draw_with_restores(seed);
                if variant == Variant::Faulty {
                    leave_out(&mut scenario.options);
                }
                scenario.run()
            },
        );
    }
}

/// An operator moves all replicas to a second data centre, or away from it, while clients work,
/// with all other faults.
#[test]
#[ignore = "slow"]
fn guarantees_hold_while_replicas_move_between_data_centres() {
    let stats = run_feature_seeds("copies");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    let moves: u64 = stats.iter().map(|it| it.moves).sum();
    assert!(answered > 5_000 && moves > 40, "{answered} {moves}");
}

/// A shard must not take the writes of the node's other shards for lost, or no tombstone would ever be purged.
#[test]
fn shards_all_report_their_freshness() {
    let mut options = ClusterScenario::draw(1).options;
    (options.nodes, options.shards, options.replicas) = (3, 2, 3);
    (options.durability, options.conditions) = (Durability::Sync, NetworkConditions::fair());
    let mut cluster = SimCluster::new(&options);
    (0..3).for_each(|node| cluster.start(node));
    cluster.drive(10_000_000_000);
    for (node, shard) in (0..3).flat_map(|node| [(node, 0), (node, 1)]) {
        let replication_lag = cluster.numbers(node, shard).standing;
        assert!(
            replication_lag.as_of_lag_ms.is_some(),
            "shard {shard} of node {node}: {replication_lag:?}"
        );
    }
}

/// Partitions are split at any moment, while nodes are down, killed, isolated or about to join.
#[test]
#[ignore = "slow"]
fn guarantees_hold_while_partitions_are_split() {
    let stats = run_feature_seeds("splits");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    let splits: u32 = stats.iter().map(|it| it.splits).sum();
    assert!(answered > 5_000 && splits > 30, "{answered} {splits}");
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_with_mixed_shard_counts() {
    let stats = run_feature_seeds("shards");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 2_000, "{answered}");
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_while_the_placement_version_changes() {
    let stats = run_feature_seeds("placement");
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 1_500, "{answered}");
    let rebalanced = stats.iter().filter(|it| it.is_rebalanced).count();
    assert!(rebalanced >= 4, "{rebalanced}");
}

/// Machines are lost for good, and each time the remaining members still accept changes. This fails
/// if the metadata replicas stay on the nodes that had them before the replacement.
#[test]
#[ignore = "slow"]
fn machines_are_lost_and_replaced_one_after_another() {
    run_feature_seeds("losses");
    let found = |seed: u64| {
        let mut scenario = ClusterScenario::draw_with_lost_machines(seed);
        scenario.options.rules.metadata_follows = false;
        scenario.run().err()
    };
    let missed = (0..12).find_map(found).expect("the rule is needed");
    assert!(missed.contains("the members cannot be changed"), "{missed}");
}

const SECOND: u64 = 1_000_000_000;

/// A cluster without faults whose clients use namespaces of every mode, with strict quorums and long deadlines.
fn healthy_options(seed: u64, nodes: u32, spares: u32) -> ClusterOptions {
    let target = |namespace| {
        // While the only replica of an `lww` key moves, its conditions are refused.
        let conditions = u64::from(namespace != FEW);
        Target { namespace, keys: 60, weights: [3, 8, 1, conditions, conditions], ttl_one_in: 0 }
    };
    let mix = CallMix {
        targets: [LWW, SIBLINGS, REGISTERS, FEW].map(target).to_vec(),
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::default(), OperationFlags::STRICT],
        context_one_in: 1,
        contexts_of_writes: true,
        deadline_ms: (9_000, 10_000),
    };
    ClusterOptions {
        spares,
        shards: 1 + u32::from(seed % 2 == 1),
        replicas: 3,
        replicas_few: 1,
        // Slow disks make nodes apply a topology at different times.
        disk_nanos_max: [1, 5, 20][(seed % 3) as usize] * SECOND / 1000,
        clients: 8,
        pause_max: SECOND / 100,
        ..ClusterOptions::plain(seed, nodes, mix)
    }
}

/// Starts the first members, and their clients once all of them serve.
fn start_healthy(options: &ClusterOptions) -> SimCluster {
    let mut cluster = SimCluster::new(options);
    cluster.quiet();
    (0..options.nodes).for_each(|node| cluster.start(node));
    cluster.drive(if options.nodes == 1 { 2 } else { 8 } * SECOND);
    cluster.resume_clients();
    cluster
}

#[track_caller]
fn settle(cluster: &mut SimCluster, members: usize) {
    for _ in 0..1_200 {
        cluster.drive(SECOND / 10);
        if cluster.map().is_some_and(|map| map.is_settled() && map.members.len() == members) {
            return;
        }
    }
    panic!("partitions still move:\n{}", cluster.describe_moves());
}

/// The number of replies that report a failure of the cluster. `BUSY` is left out: simulated shards refuse one
/// message of their mesh in a thousand.
fn failures(cluster: &SimCluster) -> u64 {
    let failed = [Status::MAY_BE_APPLIED, Status::UNAVAILABLE, Status::EXPIRED];
    failed.iter().filter_map(|status| cluster.answers().get(status)).sum()
}

/// Waits until a node serves and has met the other nodes, and lets clients continue.
fn wait_for_start(cluster: &mut SimCluster, node: u32) {
    let until = cluster.now().after_nanos(30 * SECOND);
    assert!(cluster.drive_until(until, |it| it.is_up(node)), "node {node} does not start");
    cluster.drive(SECOND / 2);
    cluster.resume_clients();
}

/// For a moment, old and new replicas know different topologies, and must accept each other's requests.
#[test]
fn growing_to_four_nodes_and_shrinking_fails_no_request() {
    for seed in 0..3 {
        let mut cluster = start_healthy(&healthy_options(seed, 1, 3));
        for node in 1..4 {
            cluster.join_next();
            let until = cluster.now().after_nanos(30 * SECOND);
            assert!(cluster.drive_until(until, |it| it.member_numbers().contains(&node)));
            // A node refuses its own clients until it has met the other nodes.
            cluster.quiet();
            wait_for_start(&mut cluster, node);
            settle(&mut cluster, node as usize + 1);
            assert_eq!(failures(&cluster), 0, "seed {seed}, join {node}: {:?}", cluster.answers());
        }
        cluster.leave(0);
        settle(&mut cluster, 3);
        assert_eq!(failures(&cluster), 0, "seed {seed}, leave: {:?}", cluster.answers());
        assert!(cluster.answers()[&Status::OK] > 1_000, "seed {seed}: {:?}", cluster.answers());
    }
}

/// The partitions that it has received stay complete across its first restart.
#[test]
fn joined_node_votes_after_a_restart_while_another_node_is_down() {
    // Small batches: most partitions begin to move after the new node has closed their gaps.
    let mut options = ClusterOptions { moving_bytes_per_shard: 0, ..healthy_options(0, 3, 1) };
    options.mix.targets.retain(|target| target.namespace == REGISTERS);
    let mut cluster = start_healthy(&options);
    cluster.join_next();
    settle(&mut cluster, 4);
    cluster.quiet();
    cluster.drive(3 * SECOND);
    cluster.crash(2);
    cluster.crash(3);
    cluster.start(3);
    cluster.drive(5 * SECOND);
    let (failed, succeeded) = (failures(&cluster), cluster.answers()[&Status::OK]);
    wait_for_start(&mut cluster, 3);
    cluster.drive(3 * SECOND);
    assert_eq!(failures(&cluster), failed, "{:?}", cluster.answers());
    assert!(cluster.answers()[&Status::OK] > succeeded + 100, "{:?}", cluster.answers());
}

/// Each stage of each batch of partitions waited for several timers. The time is simulated.
#[test]
fn empty_cluster_grows_to_three_nodes_within_three_seconds() {
    for seed in [0, 3] {
        let options = ClusterOptions { clients: 0, ..healthy_options(seed, 1, 2) };
        let mut cluster = start_healthy(&options);
        let begin = cluster.now();
        cluster.join_next();
        // The second join comes too late to share the moves of the first.
        cluster.drive(SECOND);
        cluster.join_next();
        settle(&mut cluster, 3);
        let millis = cluster.now().nanos_since(begin) / 1_000_000;
        assert!(millis <= 3_000, "seed {seed}: {millis} ms\n{:#?}", cluster.event_log());
    }
}

/// Connections from every shard of the cluster to the planner would limit the size of a cluster.
#[test]
fn planner_has_two_incoming_connections_per_node_after_finalization() {
    for (finalized, per_node) in [(true, 2), (false, 2 + 3)] {
        let options =
            ClusterOptions { clients: 0, shards: 4, finalized, ..healthy_options(0, 3, 1) };
        let mut cluster = start_healthy(&options);
        cluster.join_next();
        settle(&mut cluster, 4);
        let planner = ShardAddress { node: 0, shard: 0 };
        assert_eq!(cluster.network().connections_to(planner), 3 * per_node);
    }
}

/// Other nodes stop forwarding writes to a node before it exits.
#[test]
fn planned_restart_leaves_no_write_uncertain() {
    for seed in 0..3 {
        let mut options = healthy_options(seed, 4, 0);
        options.mix.targets.retain(|target| target.namespace != FEW);
        let mut cluster = start_healthy(&options);
        for node in 0..4 {
            cluster.drive(SECOND);
            cluster.stop(node);
            let until = cluster.now().after_nanos(30 * SECOND);
            assert!(cluster.drive_until(until, |it| it.is_down(node)), "node {node} does not stop");
            cluster.drive(SECOND / 5);
            cluster.start(node);
            wait_for_start(&mut cluster, node);
        }
        let answers = cluster.answers();
        assert_eq!(answers.get(&Status::MAY_BE_APPLIED), None, "seed {seed}: {answers:?}");
        assert!(answers[&Status::OK] > 1_000, "seed {seed}: {answers:?}");
    }
}
