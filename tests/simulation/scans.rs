//! Quorum scans of keys in tables: how many disks they use, and what each rule of a listing is for.

use annulus_engine::model::NamespaceId;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_node::internal::SafetyRule;
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::cluster::{ClusterOptions, LWW, REGISTERS, SIBLINGS, SimCluster};

use crate::planted_bugs::{Variant, assert_caught};
use crate::regressions::{KEYS, SECOND, check, events, options, put, start, wait, write};

const MS: u64 = SECOND / 1000;

fn flush(cluster: &mut SimCluster) {
    cluster.drive(10 * MS);
    cluster.flush_all();
    cluster.drive(3 * SECOND);
}

fn begin_scan(cluster: &mut SimCluster, node: u32, namespace: NamespaceId) {
    cluster
        .begin_scan(node, PlannedCall { verb: Verb::Get, deadline_ms: 25_000, ..put(namespace) });
}

fn scan(cluster: &mut SimCluster, node: u32, namespace: NamespaceId) {
    begin_scan(cluster, node, namespace);
    wait(cluster, "the scan ends", SimCluster::are_clients_idle);
}

fn reconnect(cluster: &mut SimCluster) {
    let now = cluster.now();
    cluster.network().heal(now);
}

fn delay_table_read(cluster: &mut SimCluster, node: u32, nth: u64, nanos: u64) {
    cluster.inject_disk_fault(node, 0, Rule::nth(Op::Read, nth, Fault::Delay(nanos)).on(".sst"));
}

/// Requires that the script breaks a guarantee only without the rule. The script begins with all keys in tables, and
/// receives a pause that grows with each attempt.
fn assert_needed(rule: SafetyRule, namespace: NamespaceId, script: impl Fn(&mut SimCluster, u64)) {
    assert_caught(&["versions", "resurrection", "siblings", "register"], |attempt, variant| {
        let disabled_safety_rule = (variant == Variant::Faulty).then_some(rule);
        let mut cluster = start(&ClusterOptions {
            disabled_safety_rule,
            ..options(1 + attempt / 20, 3, namespace)
        });
        write(&mut cluster, 1, 0..KEYS, put(namespace));
        flush(&mut cluster);
        script(&mut cluster, attempt % 20 * 50 * MS);
        wait(&mut cluster, "the scan ends", SimCluster::are_clients_idle);
        cluster.violations().first().map_or(Ok(()), |it| Err(it.to_string()))
    });
}

/// Cuts node 0 off, and writes all keys.
fn miss(cluster: &mut SimCluster, call: PlannedCall) {
    cluster.network().partition(&[0].into(), 3);
    write(cluster, 2, 0..KEYS, call);
}

#[test]
fn quorum_scan_uses_one_disk_even_after_a_node_has_crashed() {
    for namespace in [LWW, SIBLINGS, REGISTERS] {
        let mut cluster = start(&options(1, 3, namespace));
        for nodes in [3, 2] {
            write(&mut cluster, 1, 0..KEYS, put(namespace));
            flush(&mut cluster);
            cluster.drive(10 * SECOND);
            // These writes are not announced yet.
            write(&mut cluster, 1, 0..4, put(namespace));
            cluster.drive(5 * MS);
            let read = |it: &SimCluster| {
                Vec::from_iter((0..nodes).map(|node| it.disk(node, 0).read_bytes()))
            };
            let before = read(&cluster);
            scan(&mut cluster, 0, namespace);
            let after = read(&cluster);
            assert!(
                before[0] < after[0] && before[1..] == after[1..],
                "{namespace:?}: {before:?} {after:?}"
            );
            let mut reads = events(&cluster, namespace).iter().rev().take(KEYS as usize);
            assert!(reads.all(|it| it.reading().is_some()));
            cluster.crash(2);
            cluster.drive(10 * SECOND);
        }
        check(&mut cluster, options(1, 3, namespace));
    }
}

#[test]
fn scan_is_stale_if_a_listing_ignores_memtables_or_tables() {
    for rule in [SafetyRule::ListMemtables, SafetyRule::ListTables] {
        for namespace in [LWW, SIBLINGS] {
            assert_needed(rule, namespace, |cluster, pause| {
                miss(cluster, put(namespace));
                if rule == SafetyRule::ListTables {
                    flush(cluster);
                }
                reconnect(cluster);
                cluster.drive(pause);
                begin_scan(cluster, 0, namespace);
            });
        }
    }
}

/// Node 0 catches up after its scan has passed the first keys.
#[test]
fn scan_is_stale_with_a_basis_from_after_its_read() {
    assert_needed(SafetyRule::KeepPageBasis, LWW, |cluster, pause| {
        miss(cluster, put(LWW));
        reconnect(cluster);
        cluster.drive(pause);
        delay_table_read(cluster, 0, 2, 5 * SECOND);
        begin_scan(cluster, 0, LWW);
    });
}

#[test]
fn scan_shows_deleted_keys_if_their_tombstones_are_purged_during_a_listing() {
    assert_needed(SafetyRule::RequireSameTables, LWW, |cluster, pause| {
        miss(cluster, PlannedCall { verb: Verb::Delete, ..put(LWW) });
        flush(cluster);
        reconnect(cluster);
        // Without a spare replica, the scan waits for node 1.
        cluster.network().partition(&[2].into(), 3);
        cluster.drive(pause);
        delay_table_read(cluster, 1, 1, 20 * SECOND);
        begin_scan(cluster, 0, LWW);
        cluster.drive(100 * MS);
        reconnect(cluster);
        for _ in 0..6 {
            flush(cluster);
            cluster.compact_all();
        }
    });
}

/// Node 1 cannot read the table that contains the writes which node 0 has missed.
#[test]
fn scan_is_stale_if_a_damaged_replica_omits_records() {
    assert_needed(SafetyRule::ListDamaged, LWW, |cluster, pause| {
        miss(cluster, put(LWW));
        flush(cluster);
        cluster.inject_disk_fault(
            1,
            0,
            Rule::nth(Op::Read, 1, Fault::FlipBit).on(".sst").forever(),
        );
        reconnect(cluster);
        cluster.network().partition(&[2].into(), 3);
        cluster.drive(3 * SECOND + pause);
        begin_scan(cluster, 0, LWW);
    });
}

/// A write of a hot key reaches only its proposer. Later, the other nodes read the key without that node.
#[test]
fn scan_shows_a_write_that_was_not_chosen_if_omitted_keys_count_as_equal() {
    assert_needed(SafetyRule::ConfirmOmitted, REGISTERS, |cluster, pause| {
        let key = u32::try_from(pause / (50 * MS)).expect("few attempts");
        (0..2).for_each(|_| write(cluster, 0, key..key + 1, put(REGISTERS)));
        cluster.drive(120 * MS);
        cluster.network().partition(&[0].into(), 3);
        cluster.begin_calls(0, vec![PlannedCall { key, deadline_ms: 50, ..put(REGISTERS) }]);
        cluster.drive(200 * MS);
        reconnect(cluster);
        scan(cluster, 0, REGISTERS);
        cluster.network().partition(&[0].into(), 3);
        begin_scan(cluster, 1, REGISTERS);
    });
}

/// The topology changes during the read of node 0, which ends before the node has announced the drop of a partition. The
/// test drops it, because a whole move would also have to go unnoticed by the other replica.
#[test]
fn scan_loses_keys_if_its_basis_outlasts_a_move() {
    assert_caught(&["versions"], |seed, variant| {
        let disabled_safety_rule =
            (variant == Variant::Faulty).then_some(SafetyRule::RequireSameTopology);
        let mut cluster =
            start(&ClusterOptions { disabled_safety_rule, spares: 1, ..options(seed, 3, LWW) });
        write(&mut cluster, 1, 0..KEYS, put(LWW));
        cluster.flush(0, 0);
        cluster.drive(3 * SECOND);
        delay_table_read(&mut cluster, 0, 1, 2 * SECOND);
        begin_scan(&mut cluster, 0, LWW);
        cluster.resume_clients();
        cluster.network().partition(&[3].into(), 4);
        cluster.join_next();
        cluster.drive(2 * SECOND - MS);
        let shard = cluster.shard(0, 0);
        shard
            .drop_partition(shard.partition_of(LWW.placement_group().range().first))
            .expect("logged");
        wait(&mut cluster, "the scan ends", SimCluster::are_clients_idle);
        cluster.violations().first().map_or(Ok(()), |it| Err(it.to_string()))
    });
}

#[test]
fn scan_is_answered_at_its_deadline_while_the_disk_stalls() {
    let mut cluster = start(&options(1, 3, LWW));
    write(&mut cluster, 1, 0..KEYS, put(LWW));
    flush(&mut cluster);
    delay_table_read(&mut cluster, 0, 1, 5 * SECOND);
    cluster.begin_scan(0, PlannedCall { verb: Verb::Get, ..put(LWW) });
    cluster.drive(6 * SECOND);
    assert_eq!(cluster.violations(), []);
}
