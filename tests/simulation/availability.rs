//! The table of operations and impairments; see `availability.rs` in the library.

use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_tests::availability::AvailabilityScenario;
use annulus_tests::calls::{CallMix, Target};
use annulus_tests::cluster::{ClusterOptions, FeedOptions, LWW, SimCluster};
use annulus_tests::scenarios::feature_seeds;

const MS: u64 = 1_000_000;

/// Each impairment runs on one of the cluster shapes. `swarm --scenario availability` runs the others.
#[test]
#[ignore = "slow"]
fn every_operation_succeeds_under_every_impairment() {
    let run = |seed| AvailabilityScenario::draw(seed).run().err();
    let failures: Vec<String> = feature_seeds("availability").filter_map(run).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// All clients share the one shard of the slow node, so a limit on its requests would leave each a window of one.
#[test]
fn slow_disk_is_not_treated_as_overload() {
    AvailabilityScenario::draw(142).run().unwrap_or_else(|found| panic!("{found}"));
}

fn puts() -> CallMix {
    CallMix {
        targets: vec![Target { namespace: LWW, keys: 4, weights: [0, 1, 0, 0, 0], ttl_one_in: 0 }],
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::default()],
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (500, 1_000),
    }
}

/// More nodes do not shorten a sync, so a sync above `scale-latency` must not cause scaling advice.
#[test]
fn sync_time_is_not_counted_as_load() {
    let options =
        ClusterOptions { clients: 2, pause_max: 20 * MS, ..ClusterOptions::plain(1, 3, puts()) };
    let mut cluster = SimCluster::new(&options);
    cluster.start_in_turn();
    cluster.drive(2_000 * MS);
    let metrics = cluster.numbers(0, 0).metrics;
    assert!(metrics.own_writes.count() > 10, "{} writes", metrics.own_writes.count());
    assert_eq!(metrics.own_writes.sum_nanos(), 0);
}

/// The links of one node lose its first notices of the schema, and recover before they count as down.
#[test]
fn new_cluster_issues_its_first_cursor_within_seconds() {
    let options = ClusterOptions { finalized: true, ..ClusterOptions::plain(1, 5, puts()) };
    let mut cluster = SimCluster::new(&options);
    cluster.add_feeds(FeedOptions::default());
    (1..5).for_each(|node| cluster.network().cut(0, node));
    (0..5).for_each(|node| cluster.start(node));
    cluster.drive(200 * MS);
    assert!((0..5).all(|node| cluster.is_up(node)));
    let now = cluster.now();
    cluster.network().heal(now);
    assert!(cluster.drive_until(now.after_nanos(5_000 * MS), |it| it.feed_cursors() > 0));
}
