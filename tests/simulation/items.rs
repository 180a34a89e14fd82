//! Ordered items in simulated clusters; see `item_scenario.rs`, and `cluster_scenario/items.rs` for linearizable ones.

use annulus_cluster::rebalance::Stage;
use annulus_engine::model::NamespaceId;
use annulus_engine::options::Durability;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_node::internal::SafetyRule;
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::cluster::{ClusterOptions, ITEM_REGISTERS, REGISTERS, ScanMix, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::item_history::ItemStats;
use annulus_tests::item_scenario::ItemScenario;
use annulus_tests::scenarios::{feature_seeds, run_feature_seeds};

use crate::planted_bugs::{Variant, assert_caught};
use crate::regressions::{SECOND, events, options, put, read_keys, start, wait, write};

const MS: u64 = SECOND / 1000;

#[test]
#[ignore = "slow"]
fn range_reads_lose_and_revive_no_item_under_faults_and_topology_changes() {
    let run = |seed| ItemScenario::draw(seed).run().unwrap_or_else(|found| panic!("{found}"));
    let stats: Vec<ItemStats> = feature_seeds("items").map(run).collect();
    let sum = |count: fn(&ItemStats) -> u64| stats.iter().map(count).sum::<u64>();
    let counts = [
        ("pages", 300, sum(|it| it.pages)),
        ("short pages", 20, sum(|it| it.short_pages)),
        ("required items", 2_000, sum(|it| it.required_items)),
        ("required deletes", 500, sum(|it| it.required_deletes)),
    ];
    println!("{counts:?}");
    assert!(counts.iter().all(|(_, least, count)| count >= least), "{counts:?}");
}

#[test]
#[ignore = "slow"]
fn linearizable_items_and_their_ranges_stay_linearizable_under_faults_and_topology_changes() {
    for name in ["default-items", "register-items"] {
        let answered: u64 = run_feature_seeds(name).iter().map(|it| it.answered).sum();
        assert!(answered > 2_000, "{name}: {answered}");
    }
}

fn without(rule: SafetyRule, variant: Variant) -> Option<SafetyRule> {
    (variant == Variant::Faulty).then_some(rule)
}

fn verdict(cluster: &SimCluster) -> Result<(), String> {
    cluster.violations().first().map_or(Ok(()), |it| Err(it.to_string()))
}

fn delay_syncs(cluster: &mut SimCluster, nanos: u64) {
    for node in 0..3 {
        let rule = Rule::nth(Op::Sync, 1, Fault::Delay(nanos)).on(".log").times(1_000);
        cluster.inject_disk_fault(node, 0, rule);
    }
}

#[test]
fn items_of_one_group_are_written_as_concurrently_as_keys() {
    let nanos_in = |namespace: NamespaceId| {
        let mut cluster = start(&options(1, 3, namespace));
        delay_syncs(&mut cluster, 20 * MS);
        for key in 0..8 {
            cluster.begin_calls(0, vec![PlannedCall { key, ..put(namespace) }]);
        }
        wait(&mut cluster, "the writes end", SimCluster::are_clients_idle);
        let writes = events(&cluster, namespace);
        assert!(writes.iter().all(|it| it.receipt().is_some()), "{writes:?}");
        writes.iter().map(|it| it.returned - it.invoked).max().unwrap()
    };
    let (items, keys) = (nanos_in(ITEM_REGISTERS), nanos_in(REGISTERS));
    assert!(items < keys + 30 * MS, "{items} ns for items, {keys} ns for keys");
}

#[test]
fn range_that_settles_no_disputed_item_is_caught() {
    assert_caught(&["register"], |seed, variant| {
        let mut scenario = ClusterScenario::draw_default_items(seed);
        scenario.options.disabled_safety_rule = without(SafetyRule::SettleDisputed, variant);
        scenario.run()
    });
}

/// All replicas have the write in memory, and lose power before their syncs end.
#[test]
fn range_that_returns_an_unsynced_item_is_caught() {
    assert_caught(&["register"], |seed, variant| {
        let mut cluster = start(&ClusterOptions {
            durability: Durability::Periodic { window_ms: 1_000 },
            disabled_safety_rule: without(SafetyRule::SyncRanges, variant),
            ..options(seed, 3, ITEM_REGISTERS)
        });
        let (put, get) =
            (put(ITEM_REGISTERS), PlannedCall { verb: Verb::Get, ..put(ITEM_REGISTERS) });
        write(&mut cluster, 0, 0..1, put);
        delay_syncs(&mut cluster, SECOND);
        cluster.begin_calls(0, vec![put]);
        cluster.drive(20 * MS);
        cluster.begin_scan(0, get);
        cluster.drive(20 * MS);
        (0..3).for_each(|node| cluster.crash(node));
        cluster.heal();
        cluster.start_in_turn();
        cluster.drive(5 * SECOND);
        read_keys(&mut cluster, 0, get);
        verdict(&cluster)
    });
}

/// A group's only old replica is cut off just when the other nodes begin to read from the new ones.
#[test]
#[ignore = "slow"]
fn range_that_trusts_one_set_of_replicas_during_a_move_is_caught() {
    assert_caught(&["register"], |seed, variant| {
        let mut options = ClusterOptions {
            disabled_safety_rule: without(SafetyRule::SettleMoving, variant),
            replicas_begin: 3,
            quorums_intersect: true,
            clients: 12,
            pause_max: 10 * MS,
            scans: Some(ScanMix { one_in: 1, neighbours: 8 }),
            ..options(seed, 3, ITEM_REGISTERS)
        };
        (options.mix.targets[0].keys, options.mix.targets[0].weights) = (16, [3, 2, 0, 0, 0]);
        options.mix.deadline_ms = (20, 50);
        let mut cluster = start(&options);
        let has_stage = |cluster: &SimCluster, stage| {
            cluster.map().is_some_and(|map| map.places.iter().any(|it| it.stage == stage))
        };
        // Wakes only the operator.
        cluster.resume_clients();
        cluster.quiet_clients();
        cluster.set_replica_counts(1, 0);
        wait(&mut cluster, "the first move begins", |it| has_stage(it, Stage::New));
        wait(&mut cluster, "it ends", |it| it.map().is_some_and(|map| map.is_settled()));
        cluster.resume_clients();
        cluster.set_replica_counts(3, 0);
        wait(&mut cluster, "reads go to the new set", |it| has_stage(it, Stage::New));
        cluster.network().partition(&[1 + u32::from(seed % 2 == 0)].into(), 3);
        cluster.drive(300 * MS);
        verdict(&cluster)
    });
}
