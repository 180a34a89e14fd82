//! The injection of damage, and the scenario that damages several nodes.

use annulus_engine::model::NamespaceId;
use annulus_tests::cluster::{
    Aim, ClusterOptions, Damage, LWW, REGISTERS, SIBLINGS, SimCluster, StoredRecord,
};

use crate::regressions::{KEYS, SECOND, check, events, options, put, start, wait, write};

/// A cluster whose nodes have one write of each key in their logs.
fn start_with_keys(namespace: NamespaceId) -> (SimCluster, ClusterOptions) {
    let options = ClusterOptions { has_cache: false, shards: 2, ..options(1, 3, namespace) };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(namespace));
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
