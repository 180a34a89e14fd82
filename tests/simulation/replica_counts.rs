//! The number of replicas changes while nodes are down or behind, in simulated clusters.

use annulus_engine::options::Durability;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::commands::{Command, NsChange};
use annulus_node::metadata::namespaces::{self, Settings};
use annulus_tests::calls::{CallMix, Target};
use annulus_tests::cluster::{ClusterOptions, LWW, REGISTERS, SIBLINGS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::scenarios::run_feature_seeds;

use crate::planted_bugs::{Variant, assert_caught};

const SECOND: u64 = 1_000_000_000;

/// Three nodes whose clients use the default levels of namespaces of every mode.
fn options(seed: u64) -> ClusterOptions {
    let target =
        |namespace| Target { namespace, keys: 60, weights: [12, 4, 2, 0, 0], ttl_one_in: 0 };
    let mix = CallMix {
        targets: [LWW, SIBLINGS, REGISTERS].map(target).to_vec(),
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::STRICT],
        context_one_in: 1,
        contexts_of_writes: false,
        deadline_ms: (100, 300),
    };
    ClusterOptions {
        replicas_begin: 3,
        quorums_intersect: true,
        partition_bits: 7,
        clients: 4,
        pause_max: SECOND / 50,
        ..ClusterOptions::plain(seed, 3, mix)
    }
}

/// A node misses writes, the settings change, and the node returns. Returns the violations.
fn change_while_a_node_is_down(options: &ClusterOptions, settings: Settings) -> Vec<String> {
    let mut cluster = SimCluster::new(options);
    (0..3).for_each(|node| cluster.start(node));
    cluster.drive(4 * SECOND);
    cluster.crash(2);
    cluster.drive(3 * SECOND);
    let set = Command::NsSet(NsChange { name: "default,siblings,registers".into(), settings });
    cluster.change_members(set.name(), set.arguments());
    cluster.drive(2 * SECOND);
    let is_settled = |cluster: &SimCluster| cluster.map().is_some_and(|map| map.is_settled());
    assert!(!is_settled(&cluster), "the move waits for the node");
    cluster.start(2);
    for _ in 0..60 {
        cluster.drive(SECOND);
        if is_settled(&cluster) {
            cluster.drive(SECOND);
            return cluster.violations().iter().map(ToString::to_string).collect();
        }
    }
    panic!("partitions still move:\n{}", cluster.describe_moves());
}

#[test]
fn fewer_replicas_hide_no_write_that_a_node_has_missed() {
    let lowered = |n| Settings { n: Some(n), ..Settings::default() };
    for n in [1, 2] {
        let options = ClusterOptions { shards: n.into(), finalized: n == 1, ..options(n.into()) };
        assert_eq!(change_while_a_node_is_down(&options, lowered(n)), [""; 0], "n={n}");
    }
    let hides_a_write = |seed| {
        let mut careless = options(seed);
        careless.rules.new_owners_ready = false;
        !change_while_a_node_is_down(&careless, lowered(1)).is_empty()
    };
    assert!((1..5).any(hides_a_write), "the wait is needed");
}

/// The counts apply at once, while partitions still have three replicas.
#[test]
fn counts_that_fit_fewer_replicas_hide_no_write_before_the_move() {
    let one = Some(namespaces::Level::Count(1));
    let settings = Settings { n: Some(1), w: one, r: one, ..Settings::default() };
    assert_eq!(change_while_a_node_is_down(&options(3), settings), [""; 0]);
}

/// Only linearizable keys are used, because they must survive a crash with `periodic` durability too.
#[test]
fn registers_survive_a_crash_right_after_their_replicas_are_reduced() {
    let mut options = options(4);
    options.durability = Durability::Periodic { window_ms: 1_000 };
    options.mix.targets.retain(|target| target.namespace == REGISTERS);
    let mut cluster = SimCluster::new(&options);
    (0..3).for_each(|node| cluster.start(node));
    cluster.drive(6 * SECOND);
    cluster.crash(2);
    cluster.drive(3 * SECOND);
    cluster.set_replica_counts(1, 0);
    cluster.drive(2 * SECOND);
    cluster.quiet();
    cluster.start(2);
    let until = cluster.now().after_nanos(60 * SECOND);
    while cluster.map().is_some_and(|map| !map.is_settled()) {
        assert!(cluster.now() < until, "partitions still move:\n{}", cluster.describe_moves());
        cluster.drive(SECOND / 100);
    }
    cluster.crash(2);
    cluster.start(2);
    cluster.resume_clients();
    cluster.drive(3 * SECOND);
    assert!(cluster.violations().is_empty(), "{:?}", cluster.violations());
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_while_the_number_of_replicas_changes() {
    let moves: u64 = run_feature_seeds("counts").iter().map(|it| it.moves).sum();
    assert!(moves > 8, "{moves}");
}

#[test]
#[ignore = "slow"]
fn guarantees_fail_if_remaining_replicas_are_read_too_early() {
    assert_caught(&["versions", "siblings", "register"], |seed, variant| {
        let mut scenario = ClusterScenario::draw_with_replica_counts(seed);
        // With this load and few other faults, more than half of the seeds show the violation.
        (scenario.options, scenario.nanos) = (options(seed), 12 * SECOND);
        scenario.severity.fault_count = 1;
        // One change that adds no replica, so that only the remaining ones are not awaited.
        scenario.chapters = 1;
        scenario.moves = (1, &[(1, 0)]);
        scenario.options.rules.new_owners_ready = variant == Variant::Correct;
        scenario.run()
    });
}

#[test]
fn last_replica_is_rebuilt_before_the_others_are_dropped() {
    use crate::regressions::{KEYS, check, put, start, write};
    let options = ClusterOptions {
        replicas_begin: 3,
        quorums_intersect: true,
        ..crate::regressions::options(1, 3, LWW)
    };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    cluster.flush_all();
    cluster.drive(3 * SECOND);
    cluster.kill(2);
    for (path, size) in cluster.disk(2, 0).files() {
        if path.extension().is_some_and(|it| it == "sst") {
            cluster.disk(2, 0).truncate(&path, size / 100);
        }
    }
    // The rebuild is slow, because its helpers cannot read their tables at first.
    let unreadable = Rule::nth(Op::Read, 1, Fault::NoDescriptor).on(".sst").forever();
    (0..2).for_each(|node| cluster.inject_disk_fault(node, 0, unreadable.clone()));
    cluster.start(2);
    let settings = Settings { n: Some(1), ..Settings::default() };
    let set = Command::NsSet(NsChange { name: "default,siblings".into(), settings });
    cluster.change_members(set.name(), set.arguments());
    cluster.resume_clients();
    cluster.drive(30 * SECOND);
    assert!(cluster.map().is_some_and(|map| !map.is_settled()), "the move waits for the rebuild");
    check(&mut cluster, options);
}
