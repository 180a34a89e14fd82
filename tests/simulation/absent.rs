//! Nodes that are lost for good, in simulated clusters: the others replace them automatically, but
//! remove no node that may have the only copy of a write.

use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::metadata::member_commands::{DRAIN, Drain};
use annulus_tests::calls::{CallMix, PlannedCall, Target};
use annulus_tests::cluster::{ClusterOptions, LWW, SimCluster};
use annulus_tests::scenarios::run_feature_seeds;

use crate::regressions::{self, KEYS, check, events, put, start, write};

const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;
/// Downtime after which a node is force-removed.
const AFTER: u64 = 10 * SECOND;

/// A running cluster with a few clients.
fn started(seed: u64, nodes: u32) -> SimCluster {
    started_with(seed, nodes, 0)
}

/// The same with this many replicas in a second data centre, which has the nodes with odd numbers.
fn started_with(seed: u64, nodes: u32, replicas_far: u8) -> SimCluster {
    let target = Target { namespace: LWW, keys: 12, weights: [1; 5], ttl_one_in: 0 };
    let mix = CallMix {
        targets: vec![target],
        levels: vec![Level::Default],
        flags: vec![OperationFlags::default()],
        primary: Level::Default,
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (500, 3_000),
    };
    let mut cluster = SimCluster::new(&ClusterOptions {
        spares: 1,
        replace_after: Some(AFTER),
        shards: 2,
        clients: 2,
        room_bytes_max: 1 << 30,
        replicas_far,
        ..ClusterOptions::plain(seed, nodes, mix)
    });
    (0..nodes).for_each(|node| cluster.start(node));
    wait(&mut cluster, 30, |it| (0..nodes).all(|node| it.is_up(node)));
    cluster.drive(5 * SECOND);
    cluster
}

fn wait(cluster: &mut SimCluster, seconds: u64, done: impl Fn(&SimCluster) -> bool) {
    let until = cluster.now().after_nanos(seconds * SECOND);
    while !done(cluster) && cluster.now() < until {
        cluster.drive(500 * MS);
    }
    assert!(done(cluster), "not in {seconds} s:\n{}", cluster.describe_moves());
}

fn is_settled_with(cluster: &SimCluster, members: &[u32]) -> bool {
    cluster.member_numbers() == members && cluster.map().is_some_and(|map| map.is_settled())
}

#[test]
fn node_down_for_long_is_replaced_without_data_loss() {
    for seed in 1..=2 {
        let mut cluster = started(seed, 5);
        cluster.crash(2);
        cluster.drive(AFTER / 2);
        assert_eq!(cluster.member_numbers().len(), 5, "it may come back");
        wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 1, 3, 4]));
        cluster.quiet();
        wait(&mut cluster, 60, |it| it.differences().is_empty());
        cluster.mark_converged();
        assert_eq!(cluster.audit(), Ok(()));
        assert!(cluster.violations().is_empty(), "{seed}: {:?}", cluster.violations());
        // Three replicas need three nodes: a cluster of four can lose one, a cluster of three none.
        cluster.crash(0);
        wait(&mut cluster, 90, |it| is_settled_with(it, &[1, 3, 4]));
        cluster.crash(4);
        cluster.drive(4 * AFTER);
        assert_eq!(cluster.member_numbers(), [1, 3, 4]);
    }
}

#[test]
fn last_node_of_a_data_centre_with_replicas_is_not_removed() {
    let mut cluster = started_with(1, 5, 1);
    // With `local`, one node would acknowledge the writes of the second data centre, and no node would be removed.
    cluster.set_replica_counts(2, 1);
    cluster.drive(15 * SECOND);
    cluster.quiet();
    cluster.crash(1);
    wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 2, 3, 4]));
    let map = cluster.map();
    cluster.crash(3);
    cluster.drive(4 * AFTER);
    assert!(cluster.map() == map, "{}", cluster.describe_moves());
}

/// A node is stopped after an operator announced a planned downtime. The coordinator restarts in
/// the meantime and learns of the announcement from the other nodes.
#[test]
fn planned_stop_is_not_treated_as_a_failure() {
    let mut cluster = started(4, 5);
    let drain = serde_json::json!(Drain { node: 3, for_ms: 120_000 }).to_string();
    cluster.change_members(DRAIN, drain);
    cluster.drive(15 * SECOND);
    cluster.crash(2);
    cluster.drive(AFTER / 2);
    cluster.crash(0);
    cluster.start(0);
    cluster.drive(4 * AFTER);
    assert_eq!(cluster.member_numbers().len(), 5, "it will come back");
    cluster.start(2);
    wait(&mut cluster, 30, |it| it.is_up(2));
    cluster.drive(3 * SECOND);
    // The planned downtime is over, so this crash counts.
    cluster.crash(2);
    wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 1, 3, 4]));
}

/// The planner is paused while a drain is withdrawn. It would spare the node if it kept the announcement.
#[test]
fn paused_node_learns_that_a_planned_stop_was_withdrawn() {
    let mut cluster = started(4, 5);
    let drain = |cluster: &mut SimCluster, for_ms| {
        cluster.change_members(DRAIN, serde_json::json!(Drain { node: 3, for_ms }).to_string());
    };
    drain(&mut cluster, 3_600_000);
    cluster.drive(5 * SECOND);
    cluster.pause(0);
    drain(&mut cluster, 1);
    cluster.drive(8 * SECOND);
    cluster.resume(0);
    cluster.drive(5 * SECOND);
    cluster.crash(2);
    wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 1, 3, 4]));
}

#[test]
fn partitioned_sides_do_not_remove_each_other() {
    for (seed, nodes, side) in [(2, 5, [2, 4]), (3, 4, [0, 2])] {
        let mut cluster = started(seed, nodes);
        let count = cluster.node_count();
        cluster.network().partition(&side.into(), count);
        cluster.drive(6 * AFTER);
        let now = cluster.now();
        cluster.network().heal(now);
        wait(&mut cluster, 90, |it| it.map().is_some_and(|map| map.is_settled()));
        assert_eq!(cluster.member_numbers(), Vec::from_iter(0..nodes));
        wait(&mut cluster, 60, |it| it.differences().is_empty());
    }
}

#[test]
#[ignore = "slow"]
fn automatic_removal_loses_no_write() {
    run_feature_seeds("removals");
}

/// A cluster without clients.
fn quiet_options(nodes: u32) -> ClusterOptions {
    let options = regressions::options(1, nodes, LWW);
    ClusterOptions { spares: 1, shards: 2, replace_after: Some(AFTER), ..options }
}

fn cut_off(cluster: &mut SimCluster, nodes: &[u32]) {
    let (now, count) = (cluster.now(), cluster.node_count());
    cluster.network().heal(now);
    cluster.network().partition(&nodes.iter().copied().collect(), count);
}

/// Puts every key through the node. Returns how many puts were acknowledged.
fn try_puts(cluster: &mut SimCluster, node: u32, level: Level) -> usize {
    let before = events(cluster, LWW).len();
    cluster
        .begin_calls(node, (0..KEYS).map(|key| PlannedCall { key, level, ..put(LWW) }).collect());
    wait(cluster, 30, SimCluster::are_clients_idle);
    events(cluster, LWW)[before..].iter().filter(|it| it.receipt().is_some()).count()
}

#[test]
fn cut_off_nodes_keep_the_writes_of_their_sloppy_quorums() {
    for level in [Level::Default, Level::ONE] {
        let mut cluster = start(&quiet_options(5));
        cut_off(&mut cluster, &[3, 4]);
        cluster.drive(6 * SECOND);
        assert!(try_puts(&mut cluster, 3, level) > 0);
        cluster.drive(4 * AFTER);
        check(&mut cluster, quiet_options(5));
        assert_eq!(cluster.member_numbers().len(), 5);
    }
}

#[test]
fn node_that_can_be_removed_acknowledges_no_write_alone() {
    let mut cluster = start(&quiet_options(5));
    write(&mut cluster, 4, 0..KEYS, PlannedCall { level: Level::ONE, ..put(LWW) });
    cut_off(&mut cluster, &[4]);
    try_puts(&mut cluster, 4, Level::ONE);
    cluster.crash(4);
    cluster.start(4);
    cluster.drive(7 * SECOND);
    try_puts(&mut cluster, 4, Level::ONE);
    wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 1, 2, 3]));
    check(&mut cluster, quiet_options(5));
}

/// With three replicas on three nodes, no node can be removed until another one joins.
#[test]
fn node_that_has_acknowledged_writes_alone_is_kept_after_a_join() {
    let mut cluster = start(&quiet_options(3));
    cut_off(&mut cluster, &[2]);
    cluster.drive(6 * SECOND);
    assert_eq!(try_puts(&mut cluster, 2, Level::ONE), KEYS as usize);
    cluster.resume_clients();
    cluster.join_next();
    wait(&mut cluster, 60, |it| it.member_numbers().len() == 4);
    cluster.drive(4 * AFTER);
    check(&mut cluster, quiet_options(3));
    // It has delivered those writes by now.
    cluster.crash(2);
    wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 1, 3]));
}

#[test]
fn restarted_planner_removes_a_node_that_died_earlier() {
    let mut cluster = start(&quiet_options(5));
    write(&mut cluster, 4, 0..KEYS, put(LWW));
    cluster.crash(4);
    cluster.drive(AFTER);
    cluster.crash(0);
    cluster.start(0);
    wait(&mut cluster, 90, |it| is_settled_with(it, &[0, 1, 2, 3]));
    check(&mut cluster, quiet_options(5));
}
