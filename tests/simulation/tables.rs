//! Quorum reads of keys in tables: how many disks they use, and what each rule of "nothing new" is for.

use annulus_engine::model::NamespaceId;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::OperationFlags;
use annulus_node::internal::SafetyRule;
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::cluster::{ClusterOptions, LWW, REGISTERS, SIBLINGS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::scenarios::run_feature_seeds;

use crate::planted_bugs::{Variant, assert_caught};
use crate::regressions::{KEYS, SECOND, check, events, options, put, start, wait, write};

const MS: u64 = SECOND / 1000;

#[test]
#[ignore = "slow"]
fn guarantees_hold_with_data_in_tables() {
    let stats = run_feature_seeds("tables");
    assert!(2 * stats.iter().filter(|it| it.reads_saved >= 100).count() > stats.len());
}

#[test]
#[ignore = "slow"]
fn reads_are_stale_if_a_replica_ignores_its_recent_writes() {
    for rule in [SafetyRule::SearchMemtables, SafetyRule::SearchTables] {
        assert_caught(
            &["versions", "register", "siblings", "session", "as_of"],
            |seed, variant| {
                let mut scenario = ClusterScenario::draw_with_tables(seed);
                scenario.options.disabled_safety_rule =
                    (variant == Variant::Faulty).then_some(rule);
                scenario.run()
            },
        );
    }
}

/// Requests arrive together, so that they form batches.
fn uncached(namespace: NamespaceId) -> ClusterOptions {
    ClusterOptions { has_cache: false, gather_nanos: MS, ..options(1, 3, namespace) }
}

fn write_to_tables(cluster: &mut SimCluster, node: u32, namespace: NamespaceId) {
    write(cluster, node, 0..KEYS, put(namespace));
    cluster.drive(10 * MS);
    cluster.flush_all();
    cluster.drive(3 * SECOND);
}

/// Reads this many keys at once through node 0. Returns how many reads have succeeded.
fn read(cluster: &mut SimCluster, namespace: NamespaceId, keys: u32) -> usize {
    let before = events(cluster, namespace).len();
    for key in 0..keys {
        let get =
            PlannedCall { key, verb: Verb::Get, flags: OperationFlags::STRICT, ..put(namespace) };
        cluster.begin_calls(0, vec![get]);
    }
    wait(cluster, "the reads end", SimCluster::are_clients_idle);
    events(cluster, namespace)[before..].iter().filter(|it| it.reading().is_some()).count()
}

#[test]
fn quorum_read_uses_one_disk_even_after_a_node_has_crashed() {
    for namespace in [LWW, SIBLINGS, REGISTERS] {
        let mut cluster = start(&uncached(namespace));
        for nodes in [3, 2] {
            write_to_tables(&mut cluster, 1, namespace);
            let blocks = |it: &SimCluster| {
                (0..nodes).map(|node| it.shard(node, 0).stats().counters.blocks_read).sum::<u64>()
            };
            let before = blocks(&cluster);
            assert_eq!(read(&mut cluster, namespace, KEYS), KEYS as usize);
            assert_eq!(
                blocks(&cluster) - before,
                u64::from(KEYS),
                "{namespace:?} on {nodes} nodes"
            );
            cluster.crash(2);
            cluster.drive(10 * SECOND);
        }
        check(&mut cluster, uncached(namespace));
    }
}

#[test]
fn batched_reads_use_other_replicas_if_the_own_disk_stalls_or_fails() {
    for fault in [Fault::Delay(5 * SECOND), Fault::Eio, Fault::FlipBit] {
        for namespace in [LWW, REGISTERS] {
            let mut cluster = start(&uncached(namespace));
            write_to_tables(&mut cluster, 1, namespace);
            // The nodes learn their usual latencies.
            let get = |key| PlannedCall { key: key % KEYS, verb: Verb::Get, ..put(namespace) };
            cluster.begin_calls(0, (0..300).map(get).collect());
            wait(&mut cluster, "the reads end", SimCluster::are_clients_idle);
            // The leader's read succeeds.
            cluster.inject_disk_fault(0, 0, Rule::nth(Op::Read, 2, fault).on(".sst").forever());

            // The shard has memory for this many replies of unknown size.
            assert_eq!(read(&mut cluster, namespace, 5), 5, "{fault:?} {namespace:?}");
            let reads = events(&cluster, namespace).iter().filter(|it| it.reading().is_some());
            let times: Vec<u64> = reads.map(|it| it.returned - it.invoked).collect();
            assert!(
                times.iter().all(|nanos| *nanos < 30 * MS),
                "{fault:?} {namespace:?}: {times:?}"
            );
            check(&mut cluster, uncached(namespace));
        }
    }
}

/// Node 0 misses writes, node 1 loses the table that contains them, and node 2 becomes unreachable.
#[test]
fn reads_are_stale_if_a_damaged_replica_reports_nothing_new() {
    assert_caught(&["versions"], |_, variant| {
        let disabled_safety_rule =
            (variant == Variant::Faulty).then_some(SafetyRule::RequireIntact);
        let mut cluster = start(&ClusterOptions { disabled_safety_rule, ..uncached(LWW) });
        write_to_tables(&mut cluster, 1, LWW);
        cluster.network().partition(&[0].into(), 3);
        let old = cluster.disk(1, 0).files();
        write_to_tables(&mut cluster, 2, LWW);
        cluster.kill(1);
        for file @ (path, size) in &cluster.disk(1, 0).files() {
            if path.extension().is_some_and(|it| it == "sst") && !old.contains(file) {
                cluster.disk(1, 0).truncate(path, size / 100);
            }
        }
        let now = cluster.now();
        cluster.network().heal(now);
        cluster.network().partition(&[2].into(), 3);
        cluster.start(1);

        cluster.drive(2 * SECOND);
        read(&mut cluster, LWW, KEYS);
        cluster.violations().first().map_or(Ok(()), |it| Err(it.to_string()))
    });
}
