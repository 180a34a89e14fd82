//! The injection of damage, and the scenario that damages several nodes.

use annulus_engine::model::NamespaceId;
use annulus_net::wire::fields::Level;
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::checker::{self, Tally};
use annulus_tests::cluster::{
    Aim, ClusterOptions, Damage, LWW, REGISTERS, SIBLINGS, SimCluster, StoredRecord,
};
use annulus_tests::history::{Answer, History};
use annulus_tests::network::NetworkConditions;
use annulus_tests::scenarios::run_feature_seeds;

use crate::regressions::{KEYS, SECOND, check, events, options, put, start, wait, write};

/// A cluster whose nodes have one write of each key in their logs.
fn start_with_keys(namespace: NamespaceId) -> (SimCluster, ClusterOptions) {
    let options = ClusterOptions { has_cache: false, shards: 2, ..options(1, 3, namespace) };
    let mut cluster = start(&options);
    cluster.begin_calls(0, (0..KEYS).map(|key| PlannedCall { key, ..put(namespace) }).collect());
    wait(&mut cluster, "the writes end", SimCluster::are_clients_idle);
    // The simulator refuses a few messages between shards.
    let refused = events(&cluster, namespace).iter().filter(|it| it.answer == Answer::NotStarted);
    for key in refused.map(|it| it.key).collect::<Vec<_>>() {
        write(&mut cluster, 0, key..key + 1, put(namespace));
    }
    assert_eq!(
        events(&cluster, namespace).iter().filter_map(|it| it.receipt()).count(),
        KEYS as usize
    );
    cluster.drive(2 * SECOND);
    (cluster, options)
}

/// Also waits for the compactions, and for the repair that reads new tables.
fn flush(cluster: &mut SimCluster) {
    cluster.flush_all();
    cluster.drive(30 * SECOND);
}

/// The keys whose write is in one of the records.
fn keys_in(cluster: &SimCluster, namespace: NamespaceId, records: &[StoredRecord]) -> Vec<u32> {
    let is_stored = |version| records.iter().any(|it| it.writes.contains(&version));
    let events = events(cluster, namespace).iter();
    events
        .filter(|it| it.receipt().is_some_and(|it| is_stored(it.version)))
        .map(|it| it.key)
        .collect()
}

#[test]
fn injector_reports_the_records_that_it_destroys() {
    use Damage::{Block, FlakyReads, Footer, Log, Sector};
    for namespace in [LWW, SIBLINGS, REGISTERS] {
        for damage in [Block, Sector, FlakyReads, Footer, Log] {
            let (mut cluster, _) = start_with_keys(namespace);
            if damage != Log {
                assert_eq!(cluster.damage(0, Block, Aim::Random), [], "there is no table yet");
                flush(&mut cluster);
            }
            let destroyed = cluster.damage(1, damage, Aim::Key(namespace, 7));
            let [lost, kept, elsewhere] =
                [destroyed, cluster.stored_records(1), cluster.stored_records(2)]
                    .map(|records| keys_in(&cluster, namespace, &records));
            assert!(lost.contains(&7) && !kept.is_empty(), "{damage:?}: {lost:?}");
            assert!((0..KEYS).all(|key| lost.contains(&key) != kept.contains(&key)), "{damage:?}");
            assert_eq!(elsewhere.len(), KEYS as usize);
        }
    }
}

#[test]
fn node_finds_injected_damage_only_when_it_reads_the_file() {
    for damage in [Damage::Block, Damage::Footer, Damage::Log] {
        let (mut cluster, options) = start_with_keys(LWW);
        if damage != Damage::Log {
            flush(&mut cluster);
        }
        cluster.network().partition(&[1].into(), 3);
        cluster.damage(1, damage, Aim::Key(LWW, 7));
        let is_found = |it: &SimCluster| {
            it.is_up(1) && (0..2).any(|shard| !it.shard(1, shard).unknown_ranges().is_empty())
        };
        cluster.drive(2 * SECOND);
        assert!(!is_found(&cluster), "{damage:?}");
        cluster.start(1);
        cluster.discover_damage(1);
        wait(&mut cluster, "the damage is found", is_found);
        check(&mut cluster, options);
        assert!(keys_in(&cluster, LWW, &cluster.stored_records(1)).contains(&7), "{damage:?}");
    }
}

/// Key 7 is written through node 0 while the `absent` nodes are down. `strike` then injects faults. Returns the history
/// with a final read, which is altered to find nothing.
fn history_without_the_write(
    absent: &[u32],
    level: Level,
    strike: impl FnOnce(&mut SimCluster),
) -> History {
    let options = ClusterOptions { has_cache: false, ..options(1, 3, LWW) };
    let mut cluster = start(&options);
    absent.iter().for_each(|node| cluster.kill(*node));
    cluster.drive(SECOND);
    write(&mut cluster, 0, 7..8, PlannedCall { level, ..put(LWW) });
    flush(&mut cluster);
    strike(&mut cluster);
    check(&mut cluster, options);
    let mut history = cluster.histories().next().expect("the first namespace").1.clone();
    let read = history.events.iter_mut().rfind(|it| it.key == 7).expect("the final read");
    let Answer::Values(reading) = &mut read.answer else { panic!("{read:?}") };
    reading.values.clear();
    history
}

fn damage_key(nodes: &[u32]) -> impl FnOnce(&mut SimCluster) {
    move |cluster| {
        for node in nodes {
            assert_ne!(cluster.damage(*node, Damage::Block, Aim::Key(LWW, 7)), []);
        }
    }
}

#[test]
fn damage_excuses_a_lost_write_only_if_it_destroys_every_copy() {
    let is_excused = |absent: &[u32], level, damaged: &[u32]| {
        let history = history_without_the_write(absent, level, damage_key(damaged));
        let is_excused = checker::check(&history).is_empty();
        assert!(!is_excused || Tally::of(&history).reads_excused_by_damage.unproved > 0);
        is_excused
    };
    assert!(is_excused(&[1, 2], Level::ONE, &[0]));
    assert!(!is_excused(&[], Level::ONE, &[0]), "the write has reached the other replicas");
    assert!(is_excused(&[2], Level::Quorum, &[0, 1]));
    assert!(!is_excused(&[2], Level::Quorum, &[0]), "node 1 has it");
    assert!(!is_excused(&[], Level::Quorum, &[0, 1]), "node 2 has it");
}

#[test]
fn damage_in_the_range_of_a_key_does_not_excuse_the_loss_of_its_intact_copy() {
    let history = history_without_the_write(&[2], Level::Quorum, |cluster| {
        // The range of the new table includes key 7.
        write(cluster, 0, 8..KEYS, put(LWW));
        cluster.flush(1, 0);
        cluster.drive(SECOND / 10);
        damage_key(&[0])(cluster);
        cluster.damage(1, Damage::Footer, Aim::Key(LWW, 8));
        assert!(keys_in(cluster, LWW, &cluster.stored_records(1)).contains(&7));
    });
    assert_ne!(checker::check(&history), []);
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_with_damage_on_several_nodes() {
    let stats = run_feature_seeds("holes");
    let (several, losses) = (|it: &&_| matches!(it, (2.., _)), |it: &&_| matches!(it, (_, 1..)));
    let damage: Vec<(usize, usize)> = stats.iter().map(|it| it.damage).collect();
    assert!(3 * damage.iter().filter(several).count() > damage.len(), "{damage:?}");
    assert!(damage.iter().filter(losses).count() > 1, "{damage:?}");
}

/// The message with the write arrives after the rebuild has found no copy, and before a catch-up has adopted its seen-set.
#[test]
fn delayed_write_does_not_reach_one_replica_after_a_rebuild_has_given_it_up() {
    for namespace in [LWW, SIBLINGS] {
        let options = ClusterOptions { has_cache: false, ..options(1, 3, namespace) };
        let mut cluster = start(&options);
        let unordered = NetworkConditions { ordered: false, ..NetworkConditions::fair() };
        cluster.network().set_conditions(unordered);
        cluster.network().set_far([0].into(), 100 * SECOND);
        write(&mut cluster, 0, 0..1, PlannedCall { level: Level::Count(1), ..put(namespace) });
        cluster.flush(0, 0);
        cluster.drive(SECOND / 2);
        assert_ne!(cluster.damage(0, Damage::Block, Aim::Key(namespace, 0)), []);
        cluster.network().set_far([].into(), 0);
        cluster.discover_damage(0);
        wait(&mut cluster, "the rebuild ends", |it| {
            it.numbers(0, 0).metrics.counters.ranges_refilled > 0
        });
        cluster.pause(0);
        let now = cluster.now();
        cluster.network().heal(now);
        cluster.drive(2 * SECOND);
        check(&mut cluster, options);
    }
}

/// Node 2 has only the first write of each key. Nodes 0 and 1 have overwritten or deleted them.
fn start_with_a_replica_behind(namespace: NamespaceId) -> (SimCluster, ClusterOptions) {
    let options = ClusterOptions { has_cache: false, ..options(1, 3, namespace) };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(namespace));
    flush(&mut cluster);
    cluster.kill(2);
    cluster.drive(SECOND);
    write(&mut cluster, 0, 0..KEYS / 2, put(namespace));
    write(&mut cluster, 0, KEYS / 2..KEYS, PlannedCall { verb: Verb::Delete, ..put(namespace) });
    cluster.drive(2 * SECOND);
    (cluster, options)
}

#[test]
fn intact_records_survive_damage_to_the_logs_or_footers_of_both_copies() {
    for namespace in [LWW, SIBLINGS, REGISTERS] {
        for damage in [Damage::Log, Damage::Footer] {
            let (mut cluster, options) = start_with_a_replica_behind(namespace);
            if damage == Damage::Footer {
                flush(&mut cluster);
            }
            for node in 0..2 {
                assert_ne!(cluster.damage(node, damage, Aim::Key(namespace, node)), []);
            }
            (0..3).for_each(|node| cluster.start(node));
            check(&mut cluster, options);
        }
    }
}
