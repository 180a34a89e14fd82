//! Tests of the checkers: each plants a bug or disables a rule, and expects a violation from a named checker.
//!
//! The loads make most seeds show the bug, so that the tests survive changes of timing.

use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_tests::calls::{CallMix, PlannedCall, Target, Verb};
use annulus_tests::checker::{Violation, versions};
use annulus_tests::cluster::{ClusterOptions, LWW, PlantedBug, REGISTERS, SIBLINGS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::history::{Answer, Call, Event, Mark, Shards};
use annulus_tests::network::NetworkConditions;

const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;

/// Whether the bug is present in a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    Correct,
    Faulty,
}

/// Finds a seed in which one of these checkers reports the bug, and checks that the seed passes without the bug.
#[track_caller]
pub(crate) fn assert_caught<T>(checkers: &[&str], run: impl Fn(u64, Variant) -> Result<T, String>) {
    let is_named =
        |line: &str| line.split_once(": key ").is_some_and(|it| checkers.contains(&it.0));
    let is_caught =
        |seed: &u64| run(*seed, Variant::Faulty).is_err_and(|report| report.lines().any(is_named));
    let seed = (0..100).find(is_caught).unwrap_or_else(|| panic!("{checkers:?} missed the bug"));
    println!("caught with seed {seed}");
    run(seed, Variant::Correct).unwrap_or_else(|found| panic!("without the bug: {found}"));
}

fn planted(bug: PlantedBug, variant: Variant) -> Option<PlantedBug> {
    (variant == Variant::Faulty).then_some(bug)
}

/// A cluster without faults whose clients read and write this many keys without fallback replicas.
fn options(seed: u64, nodes: u32, keys: u32) -> ClusterOptions {
    let mix = CallMix {
        targets: vec![Target { namespace: LWW, keys, weights: [8, 4, 0, 0, 0], ttl_one_in: 0 }],
        levels: vec![Level::ONE, Level::Quorum, Level::All],
        primary: Level::Default,
        flags: vec![OperationFlags::STRICT],
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (300, 302),
    };
    ClusterOptions { clients: 6, pause_max: 20 * MS, ..ClusterOptions::plain(seed, nodes, mix) }
}

/// Starts the nodes, and lets the clients work for a second.
fn start(options: &ClusterOptions) -> SimCluster {
    let mut cluster = SimCluster::new(options);
    cluster.quiet();
    cluster.start_in_turn();
    cluster.drive(5 * SECOND);
    cluster.resume_clients();
    cluster.drive(SECOND);
    cluster
}

/// Fails if the run has violations, and reports the relevant ones.
fn verdict(cluster: &SimCluster, is_relevant: impl Fn(&Violation) -> bool) -> Result<(), String> {
    let found = cluster.violations();
    let lines: Vec<_> =
        found.iter().filter(|it| is_relevant(it)).map(ToString::to_string).collect();
    if found.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

fn finish_moves(cluster: &mut SimCluster) {
    cluster.drive(SECOND);
    for _ in 0..300 {
        let is_settled = cluster.map().is_some_and(|map| map.is_settled());
        cluster.drive(200 * MS);
        if is_settled {
            return;
        }
    }
    panic!("partitions still move:\n{}", cluster.describe_moves());
}

/// Only the newest format has batches, and the scenario keeps the format that it has drawn.
#[test]
#[ignore = "slow"]
fn bug_of_the_newest_format_is_caught_by_the_main_scenario() {
    assert_caught(&["versions"], |seed, variant| {
        let mut scenario = ClusterScenario::draw(seed);
        (scenario.nanos, scenario.chapters) = (SECOND, 1);
        (scenario.severity.fault_count, scenario.severity.skew_us) = (0, 0);
        let drawn = &mut scenario.options;
        (drawn.mix, drawn.pause_max) = (options(seed, 3, 12).mix, 20 * MS);
        (drawn.clients, drawn.gather_nanos) = (30, 10 * MS);
        (drawn.conditions, drawn.disk_nanos_max) = (NetworkConditions::fair(), MS / 10);
        drawn.mix.levels = vec![Level::ONE, Level::All];
        drawn.planted_bug = planted(PlantedBug::TruncatedBatches, variant);
        scenario.run()
    });
}

#[test]
#[ignore = "slow"]
fn write_that_is_missing_after_a_decommission_is_caught() {
    assert_caught(&["versions"], |seed, variant| {
        let planted_bug = planted(PlantedBug::EmptyTransfers, variant);
        let mut cluster =
            start(&ClusterOptions { spares: 1, planted_bug, ..options(seed, 4, 100) });
        // No read comes before the node has left.
        cluster.quiet_clients();
        cluster.leave(3);
        finish_moves(&mut cluster);
        assert_eq!(cluster.member_numbers(), [0, 1, 2]);
        cluster.audit()?;
        verdict(&cluster, |_| true)
    });
}

#[test]
fn lost_write_is_excused_only_by_a_shard_that_can_have_held_it() {
    let options = ClusterOptions { clients: 0, shards: 2, ..options(0, 5, 1) };
    let mut cluster = start(&options);
    let get = PlannedCall { level: Level::All, ..options.mix.reads_of_all()[0] };
    cluster.begin_calls(0, vec![PlannedCall { verb: Verb::Put, level: Level::ONE, ..get }, get]);
    cluster.drive(SECOND);
    let mut history = cluster.histories().next().unwrap().1.clone();
    let Answer::Values(reading) = &mut history.events[1].answer else { panic!("the get failed") };
    reading.values.clear();
    let at = history.events[0].returned;
    let excuses = (0..5).flat_map(|node| [(node, 0), (node, 1)]).filter(|&(node, shard)| {
        history.marks = vec![Mark::ShardsLost { node, shards: Shards::of([shard], 2), at }];
        versions::check(&history).is_empty()
    });
    assert_eq!(excuses.count(), 3);
}

/// Clients retry a write that was not answered. If the retry has another idempotency key, the write is applied twice.
#[test]
#[ignore = "slow"]
fn repeated_write_is_caught_after_many_unknown_outcomes() {
    assert_caught(&["register"], |seed, variant| {
        let mut options =
            ClusterOptions { keeps_ids: variant == Variant::Correct, ..options(seed, 3, 1) };
        (options.mix.targets[0].namespace, options.mix.targets[0].weights) =
            (REGISTERS, [6, 8, 0, 0, 0]);
        (options.mix.levels, options.mix.flags) =
            (vec![Level::Default], vec![OperationFlags::default()]);
        (options.pause_max, options.disk_nanos_max) = (20 * MS, 10 * MS);
        let mut cluster = SimCluster::new(&options);
        cluster.quiet();
        cluster.start_in_turn();
        cluster.drive(5 * SECOND);
        // While a replica is down, writes to all replicas have unknown outcomes.
        cluster.crash(2);
        let put = PlannedCall {
            verb: Verb::Put,
            level: Level::All,
            deadline_ms: 100,
            ..options.mix.reads_of_all()[0]
        };
        cluster.begin_calls(0, vec![put; 30]);
        cluster.drive_until(cluster.now().after_nanos(30 * SECOND), SimCluster::are_clients_idle);
        cluster.resume_clients();
        cluster.drive(8 * SECOND);
        let (_, history) = cluster.histories().find(|(id, _)| *id == REGISTERS).unwrap();
        let is_unknown = |it: &&Event| it.call != Call::Get && it.answer == Answer::Perhaps;
        let unknown_before = |id: usize| history.events[..id].iter().filter(is_unknown).count();
        verdict(&cluster, |it| it.event.is_some_and(|id| unknown_before(id) >= 20))
    });
}

#[test]
#[ignore = "slow"]
fn coordinator_that_ignores_the_consistency_level_is_caught() {
    assert_caught(&["levels"], |seed, variant| {
        let mut scenario = ClusterScenario::draw(seed);
        scenario.options.planted_bug = planted(PlantedBug::IgnoredLevels, variant);
        scenario.run()
    });
}

#[test]
#[ignore = "slow"]
fn unanswered_delete_that_removes_later_puts_is_caught() {
    for (namespace, checker) in [(LWW, "versions"), (SIBLINGS, "siblings")] {
        assert_caught(&[checker], |seed, variant| {
            let mut options = options(seed, 3, 6);
            (options.mix.targets[0].namespace, options.mix.targets[0].weights) =
                (namespace, [4, 4, 4, 0, 0]);
            options.planted_bug = planted(PlantedBug::LingeringDeletes, variant);
            let mut cluster = start(&options);
            cluster.network().partition(&[0].into(), 3);
            cluster.drive(SECOND);
            cluster.heal();
            cluster.drive(2 * SECOND);
            verdict(&cluster, |_| true)
        });
    }
}

#[test]
#[ignore = "slow"]
fn write_that_bypasses_the_new_replicas_of_a_move_is_caught() {
    assert_caught(&["versions"], |seed, variant| {
        let mut options =
            ClusterOptions { spares: 1, moving_bytes_per_shard: 0, ..options(seed, 3, 30) };
        (options.clients, options.conditions.delay_max) = (20, 20 * MS);
        options.mix.levels = vec![Level::ONE, Level::All];
        options.rules.writes_to_both = variant == Variant::Correct;
        let mut cluster = start(&options);
        cluster.join_next();
        finish_moves(&mut cluster);
        verdict(&cluster, |_| true)
    });
}

#[test]
#[ignore = "slow"]
fn early_read_of_replicas_in_a_new_data_centre_is_caught() {
    assert_caught(&["versions"], |seed, variant| {
        let mut options = ClusterOptions {
            replicas_begin: 3,
            replicas_far: 1,
            partition_bits: 6,
            ..options(seed, 6, 100)
        };
        options.rules.new_owners_ready = variant == Variant::Correct;
        let mut cluster = start(&options);
        cluster.set_replica_counts(0, 3);
        finish_moves(&mut cluster);
        verdict(&cluster, |_| true)
    });
}

/// A lost disk takes a metadata node's acceptor state with it. If the node then votes as a new one, it undoes changes
/// that a majority has agreed on.
#[test]
#[ignore = "slow"]
fn vote_of_a_node_that_has_lost_its_disk_is_caught() {
    assert_caught(&["namespaces"], |seed, variant| {
        let recalls = variant == Variant::Correct;
        let mut cluster =
            start(&ClusterOptions { recalls, clients: 0, operators: 2, ..options(seed, 3, 1) });
        cluster.crash(2);
        cluster.drive(2 * SECOND);
        cluster.crash(1);
        cluster.lose_disks(0);
        cluster.start(0);
        cluster.start(2);
        cluster.drive(8 * SECOND);
        verdict(&cluster, |_| true)
    });
}
