//! Wrong clocks in simulated clusters: what a clock step may cost, and why each rule against it is
//! needed. The rules are in `cluster/src/clock.rs`.

use annulus_engine::model::Instant;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::status::{Class, Status};
use annulus_node::internal::SafetyRule;
use annulus_tests::calls::{CallMix, PlannedCall, Target};
use annulus_tests::cluster::{ClusterOptions, LWW, SIBLINGS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::scenarios::{assert_mostly_proved, feature_seeds};

use crate::planted_bugs::{Variant, assert_caught};

const MS: u64 = 1_000_000;
const HOUR: i64 = 3_600_000_000;

#[test]
#[ignore = "slow"]
fn guarantees_hold_with_arbitrary_clocks() {
    let run = |seed| ClusterScenario::draw_with_clocks(seed).run();
    // The last ones: a node that reached no other since its start took a new step for the right time; a kill
    // and a clock behind left a node's writes below an `as_of` that it had given.
    let seeds = feature_seeds("clocks").chain([1_885_305_841_909_868, 5_000_765]);
    let results = seeds.map(|seed| run(seed).unwrap_or_else(|found| panic!("{found}")));
    let stats: Vec<_> = results.collect();
    assert_mostly_proved(stats.iter().map(|it| it.tally));
    let answered: u64 = stats.iter().map(|it| it.answered).sum();
    assert!(answered > 5_000, "{answered}");
}

/// Without clock checks, nodes stamp writes with the host's clock, and scenarios fail.
#[test]
#[ignore = "slow"]
fn scenarios_fail_without_clock_checks() {
    assert_caught(&["converge"], |seed, variant| {
        let mut scenario = ClusterScenario::draw_with_clocks(seed);
        (scenario.steps, scenario.chapters, scenario.severity.fault_count) = (8, 1, 0);
        scenario.options.checks_clocks = variant == Variant::Correct;
        scenario.run()
    });
}

/// A node that believes its own clock deletes values early, or starts TTLs in the past.
#[test]
#[ignore = "slow"]
fn scenarios_fail_if_one_clock_decides_ttls() {
    assert_caught(&["register", "ttl"], |seed, variant| {
        let mut scenario = ClusterScenario::draw_with_one_wrong_clock(seed);
        scenario.options.disabled_safety_rule =
            (variant == Variant::Faulty).then_some(SafetyRule::CompareClocks);
        scenario.run()
    });
}

/// A replica that has purged a value reports it as deleted, which wins over the other replicas.
#[test]
fn compaction_keeps_live_values_while_the_clocks_of_a_node_are_ahead() {
    use crate::regressions::{KEYS, SECOND, options, put, read_keys, start, write};
    let stored_keys = |namespace, disabled_safety_rule| {
        let mut cluster =
            start(&ClusterOptions { disabled_safety_rule, ..options(1, 3, namespace) });
        write(&mut cluster, 0, 0..KEYS, PlannedCall { ttl_ms: 600_000, ..put(namespace) });
        for _ in 0..2 {
            cluster.drive(5 * SECOND);
            cluster.flush_all();
        }
        cluster.drive(SECOND);
        cluster.network().partition(&[2].into(), 3);
        cluster.move_clocks(2, HOUR);
        for _ in 0..3 {
            cluster.compact_all();
            cluster.drive(5 * SECOND);
        }
        let now = cluster.now();
        cluster.network().heal(now);
        cluster.drive(5 * SECOND);
        cluster.set_clock(2, 0);
        cluster.drive(5 * SECOND);
        let mut count = |node, level| {
            let readings = read_keys(&mut cluster, node, PlannedCall { level, ..put(namespace) });
            assert_eq!(readings.len(), KEYS as usize);
            readings.iter().filter(|it| !it.values.is_empty()).count()
        };
        count(2, Level::Count(1)).min(count(0, Level::All))
    };
    for namespace in [LWW, SIBLINGS] {
        assert_eq!(stored_keys(namespace, None), KEYS as usize);
        assert!(stored_keys(namespace, Some(SafetyRule::CompareClocks)) < KEYS as usize);
    }
}

/// With the third node down, nothing shows whether the paused node or the other one has the right time.
#[test]
fn paused_node_starts_no_ttl_in_the_past_while_another_node_is_down() {
    use crate::regressions::{KEYS, SECOND, events, options, put, read_keys, start, wait};
    let written_and_read = |namespace, pause, disabled_safety_rule| {
        let mut cluster =
            start(&ClusterOptions { disabled_safety_rule, ..options(1, 3, namespace) });
        cluster.crash(1);
        cluster.pause(2);
        cluster.drive(pause);
        cluster.resume_with_clocks(2);
        cluster.drive(5 * SECOND);
        let puts = (0..KEYS).map(|key| PlannedCall { key, ttl_ms: 12_000, ..put(namespace) });
        cluster.begin_calls(2, puts.collect());
        wait(&mut cluster, "the writes end", SimCluster::are_clients_idle);
        let written =
            events(&cluster, namespace).iter().filter(|it| it.receipt().is_some()).count();
        let readings = read_keys(&mut cluster, 0, put(namespace));
        (written, readings.iter().filter(|it| !it.values.is_empty()).count())
    };
    let all = KEYS as usize;
    for namespace in [LWW, SIBLINGS] {
        assert_eq!(written_and_read(namespace, 15 * SECOND, None), (all, all));
        assert_eq!(written_and_read(namespace, 70 * SECOND, None), (0, 0));
        let unchecked = Some(SafetyRule::CompareClocks);
        assert_eq!(written_and_read(namespace, 15 * SECOND, unchecked), (all, 0));
    }
}

/// Probes show the host's clock, also while its node does not follow that clock.
#[test]
fn step_of_another_hosts_clock_refuses_no_ttl_while_the_third_node_is_down() {
    use crate::regressions::{SECOND, options, put, start, write};
    let mut cluster = start(&options(1, 3, LWW));
    cluster.crash(1);
    cluster.drive(10 * SECOND);
    cluster.set_clock(2, HOUR);
    for _ in 0..40 {
        write(&mut cluster, 0, 0..1, PlannedCall { ttl_ms: 12_000, ..put(LWW) });
        cluster.drive(SECOND / 10);
    }
}

/// The paused node is behind by its pause, and not by the step that the other node's probes show.
#[test]
fn paused_node_starts_no_ttl_by_a_step_of_another_hosts_clock() {
    use crate::regressions::{KEYS, SECOND, events, options, put, read_keys, start, wait};
    let mut cluster = start(&options(1, 3, LWW));
    cluster.crash(1);
    cluster.pause(2);
    cluster.drive(3 * SECOND);
    cluster.resume_with_clocks(2);
    cluster.drive(5 * SECOND);
    cluster.set_clock(0, 40_000_000);
    // After 2 s, the other node reports its clock as wrong, and no longer counts.
    for key in 0..KEYS {
        cluster.begin_calls(2, vec![PlannedCall { key, ttl_ms: 12_000, ..put(LWW) }]);
        cluster.drive(2 * SECOND / u64::from(KEYS));
        wait(&mut cluster, "the write ends", SimCluster::are_clients_idle);
    }
    let written = events(&cluster, LWW).iter().filter(|it| it.receipt().is_some()).count();
    assert!(written > 0);
    for (pause, live) in [(5 * SECOND, written), (10 * SECOND, 0)] {
        cluster.drive(pause);
        let readings = read_keys(&mut cluster, 0, put(LWW));
        assert_eq!(readings.iter().filter(|it| !it.values.is_empty()).count(), live);
    }
}

/// Three nodes, and clients that call keys of both modes; all nodes reply from the start.
fn cluster(seed: u64, change: impl FnOnce(&mut ClusterOptions)) -> SimCluster {
    let target = |namespace| Target { namespace, keys: 4, weights: [4, 8, 2, 0, 0], ttl_one_in: 0 };
    let mix = CallMix {
        targets: [LWW, SIBLINGS].map(target).to_vec(),
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::default()],
        context_one_in: 2,
        contexts_of_writes: false,
        deadline_ms: (500, 1_000),
    };
    let mut options = ClusterOptions::plain(seed, 3, mix);
    (options.clients, options.pause_max) = (6, 40 * MS);
    change(&mut options);
    SimCluster::new(&options)
}

fn start(cluster: &mut SimCluster) {
    (0..3).for_each(|node| cluster.start(node));
    let until = cluster.now().after_nanos(10_000 * MS);
    assert!(cluster.drive_until(until, |cluster| (0..3).all(|node| cluster.is_up(node))));
}

/// Number of replies in this time: results, writes refused because of the clock, and other
/// failures.
fn count(cluster: &mut SimCluster, millis: u64) -> (u64, u64, u64) {
    let count = |cluster: &SimCluster| {
        let of = |wanted: &dyn Fn(Status) -> bool| {
            let all = cluster.answers().iter().filter(|(status, _)| wanted(**status));
            all.map(|(_, count)| *count).sum::<u64>()
        };
        let failed =
            |status: Status| status.class() != Class::Answered && status != Status::CLOCK_SKEW;
        (
            of(&|status| status.class() == Class::Answered),
            of(&|status| status == Status::CLOCK_SKEW),
            of(&failed),
        )
    };
    let before = count(cluster);
    let until = Instant(cluster.now().0 + millis * MS);
    cluster.drive_until(until, |_| false);
    let after = count(cluster);
    (after.0 - before.0, after.1 - before.1, after.2 - before.2)
}

fn assert_sound(cluster: &SimCluster) {
    let violations = cluster.violations();
    assert!(violations.is_empty(), "{}", violations[0]);
}

#[test]
fn skewed_node_serves_reads_and_refuses_writes_until_fixed() {
    for (seed, hours) in [(1, 8), (2, -8), (3, 24), (4, -24)] {
        let mut cluster = cluster(seed, |_| {});
        start(&mut cluster);
        cluster.drive(3_000 * MS);
        cluster.set_clock(1, hours * HOUR);
        cluster.drive(3_000 * MS);
        let (answered, refused, failed) = count(&mut cluster, 4_000);
        // A third of all calls go to this node, and most of them are writes; refusals are quick.
        assert!(answered > refused && refused > 20, "{answered} {refused}");
        assert_eq!(failed, 0);
        cluster.set_clock(1, 0);
        cluster.drive(1_000 * MS);
        let (answered, refused, failed) = count(&mut cluster, 4_000);
        assert!(answered > 200, "{answered}");
        assert_eq!((refused, failed), (0, 0));
        assert_sound(&cluster);
    }
}

#[test]
fn brief_clock_step_fails_no_request() {
    for (seed, micros) in [(5, 8 * HOUR), (6, -8 * HOUR), (7, 24 * HOUR), (8, 2_000_000)] {
        let mut cluster = cluster(seed, |_| {});
        start(&mut cluster);
        cluster.drive(3_000 * MS);
        cluster.set_clock(0, micros);
        let (_, refused, failed) = count(&mut cluster, 300);
        cluster.set_clock(0, 0);
        let (answered, late, failed_late) = count(&mut cluster, 4_000);
        assert!(answered > 200, "{answered}");
        assert_eq!((refused, failed, late, failed_late), (0, 0, 0, 0));
        assert_sound(&cluster);
    }
}

/// Counts the calls that fail after the clocks of all nodes were eight hours ahead and are correct
/// again, while one node was down in the meantime.
fn failed_after_all_were_ahead(follows_stamps: bool) -> u64 {
    let mut cluster = cluster(9, |options| options.follows_stamps = follows_stamps);
    (0..3).for_each(|node| cluster.set_clock(node, 8 * HOUR));
    start(&mut cluster);
    cluster.drive(3_000 * MS);
    cluster.crash(2);
    cluster.drive(1_000 * MS);
    (0..3).for_each(|node| cluster.set_clock(node, 0));
    cluster.start(2);
    cluster.drive(5_000 * MS);
    let (answered, refused, failed) = count(&mut cluster, 4_000);
    if follows_stamps {
        assert!(answered > 200, "{answered}");
        assert_sound(&cluster);
    }
    refused + failed
}

#[test]
fn nodes_follow_versions_ahead_of_correct_clocks() {
    assert_eq!(failed_after_all_were_ahead(true), 0);
    assert!(failed_after_all_were_ahead(false) > 50);
}
