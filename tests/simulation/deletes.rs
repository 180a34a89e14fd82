//! Deletes without a context in a `siblings` namespace, through nodes that lack acknowledged values.

use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::cluster::{ClusterOptions, SIBLINGS, SimCluster};

use crate::regressions::{
    KEYS, SECOND, check, events, options, put, read_keys, start, wait, write,
};

/// Deletes every key through the node, and returns the keys whose delete has succeeded.
fn delete_keys(cluster: &mut SimCluster, node: u32, level: Level) -> Vec<u32> {
    let before = events(cluster, SIBLINGS).len();
    let delete = PlannedCall { verb: Verb::Delete, level, ..put(SIBLINGS) };
    cluster.begin_calls(node, (0..KEYS).map(|key| PlannedCall { key, ..delete }).collect());
    wait(cluster, "the deletes end", SimCluster::are_clients_idle);
    let deletes = events(cluster, SIBLINGS)[before..].iter();
    deletes.filter(|it| it.receipt().is_some()).map(|it| it.key).collect()
}

/// Ends the faults, and asserts that these keys are absent.
#[track_caller]
fn assert_deleted(cluster: &mut SimCluster, options: ClusterOptions, keys: &[u32]) {
    check(cluster, options);
    let before = events(cluster, SIBLINGS).len();
    read_keys(cluster, 0, put(SIBLINGS));
    for read in events(cluster, SIBLINGS)[before..].iter().filter(|it| keys.contains(&it.key)) {
        assert!(read.reading().is_none_or(|it| it.values.is_empty()), "{read:?}");
    }
}

#[test]
fn delete_removes_the_siblings_that_its_coordinator_has_missed() {
    for (seed, nodes) in [(0, 3), (1, 3), (2, 5), (3, 5)] {
        let options = options(seed, nodes, SIBLINGS);
        let mut cluster = start(&options);
        cluster.network().partition(&[2].into(), nodes);
        cluster.drive(6 * SECOND);
        write(&mut cluster, 0, 0..KEYS, put(SIBLINGS));
        let mut deleted = Vec::new();
        let now = cluster.now();
        cluster.network().heal(now);
        while deleted.is_empty() {
            deleted = delete_keys(&mut cluster, 2, Level::Default);
        }
        assert_deleted(&mut cluster, options, &deleted);
    }
}

/// The cases are a weak level, fallback replicas on either side, and `local` writes in another data centre.
#[test]
fn delete_fails_if_acknowledged_siblings_may_be_out_of_reach() {
    let sloppy = PlannedCall { flags: OperationFlags::SLOPPY, ..put(SIBLINGS) };
    let cases: [(u32, u8, &[u32], Level); 4] = [
        (3, 0, &[1, 2], Level::ONE),
        (5, 0, &[1, 2], Level::Default),
        (5, 0, &[1, 2, 3], Level::Default),
        (5, 1, &[1, 3], Level::Default),
    ];
    for (nodes, replicas_far, side, level) in cases {
        let options = ClusterOptions { replicas_far, ..options(1, nodes, SIBLINGS) };
        let mut cluster = start(&options);
        cluster.network().partition(&side.iter().copied().collect(), nodes);
        cluster.drive(6 * SECOND);
        cluster.begin_calls(1, (0..KEYS).map(|key| PlannedCall { key, ..sloppy }).collect());
        wait(&mut cluster, "the puts end", SimCluster::are_clients_idle);
        assert!(events(&cluster, SIBLINGS).iter().any(|it| it.receipt().is_some()));
        let deleted = delete_keys(&mut cluster, 0, level);
        assert_deleted(&mut cluster, options, &deleted);
    }
}

#[test]
fn delete_succeeds_while_one_node_is_silent() {
    for nodes in [3, 5] {
        let options = options(1, nodes, SIBLINGS);
        let mut cluster = start(&options);
        write(&mut cluster, 0, 0..KEYS, put(SIBLINGS));
        cluster.pause(2);
        cluster.drive(5 * SECOND);
        write(&mut cluster, 0, 0..KEYS, put(SIBLINGS));
        let deleted = delete_keys(&mut cluster, 1, Level::Default);
        assert_eq!(deleted.len(), KEYS as usize, "{:?}", cluster.answers());
        cluster.resume(2);
        assert_deleted(&mut cluster, options, &deleted);
    }
}
