//! Rebuilds after which a replica has seen a write, but does not find its record. Other replicas report "nothing new" for
//! such a key, so a quorum does not hide the mistake.

use std::path::PathBuf;

use annulus_cluster::rebalance::{ClusterMap, MemberState};
use annulus_engine::model::NamespaceId;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_tests::calls::{PlannedCall, Verb};
use annulus_tests::cluster::{
    ClusterOptions, DriveEvent, FEW, LWW, REGISTERS, RedisOptions, SIBLINGS, SimCluster,
};
use annulus_tests::resp::Reply;

use crate::regressions::{
    KEYS, SECOND, check, events, options, put, read_keys, start, wait, write,
};

const MS: u64 = SECOND / 1000;

fn start_uncached(namespace: NamespaceId) -> SimCluster {
    start(&ClusterOptions { has_cache: false, ..options(1, 3, namespace) })
}

fn tables(cluster: &SimCluster, node: u32) -> Vec<PathBuf> {
    let files = cluster.disk(node, 0).files().into_iter().map(|it| it.0);
    files.filter(|it| it.extension().is_some_and(|it| it == "sst")).collect()
}

/// Flushes all nodes, and returns the new table of node 0.
fn flush(cluster: &mut SimCluster) -> PathBuf {
    cluster.drive(3 * SECOND);
    let old = tables(cluster, 0);
    cluster.flush_all();
    cluster.drive(3 * SECOND);
    tables(cluster, 0).into_iter().find(|it| !old.contains(it)).expect("a table")
}

/// Flushes one node, and damages the first block of its newest table.
fn flush_and_damage(cluster: &mut SimCluster, node: u32) {
    cluster.drive(SECOND);
    cluster.flush(node, 0);
    cluster.drive(SECOND);
    let table = tables(cluster, node).into_iter().max().expect("a table");
    cluster.disk(node, 0).flip_bit(&table, 200);
}

fn call(cluster: &mut SimCluster, namespace: NamespaceId, verb: Verb, level: Level) {
    cluster.begin_calls(0, vec![PlannedCall { verb, level, deadline_ms: 5_000, ..put(namespace) }]);
}

fn is_rebuilt(cluster: &SimCluster) -> bool {
    cluster.numbers(0, 0).metrics.counters.ranges_refilled > 0
        && cluster.shard(0, 0).unknown_ranges().is_empty()
}

fn is_damaged(cluster: &SimCluster, node: u32) -> bool {
    !cluster.shard(node, 0).unknown_ranges().is_empty()
}

/// Kills a node, and destroys all its tables.
fn destroy_tables(cluster: &mut SimCluster, node: u32) {
    cluster.kill(node);
    tables(cluster, node).iter().for_each(|path| cluster.disk(node, 0).truncate(path, 10));
}

/// Reads every key through node 2.
fn failed_gets(cluster: &mut SimCluster, namespace: NamespaceId) -> usize {
    KEYS as usize - read_keys(cluster, 2, put(namespace)).len()
}

fn pending_losses(cluster: &SimCluster) -> usize {
    cluster.schemas()[0].losses().iter().filter(|it| !it.is_accepted).count()
}

fn wake_operators(cluster: &mut SimCluster) {
    cluster.resume_clients();
    cluster.quiet_clients();
}

fn accept_loss(cluster: &mut SimCluster) {
    cluster.accept_loss();
    wait(cluster, "the loss is accepted", |it| pending_losses(it) == 0);
    cluster.drive(SECOND);
}

fn violations(cluster: &mut SimCluster) -> Vec<String> {
    wait(cluster, "the calls end", SimCluster::are_clients_idle);
    cluster.violations().iter().map(ToString::to_string).collect()
}

#[test]
fn read_of_a_damaged_block_is_not_absent_if_it_outlasts_the_rebuild() {
    let mut cluster = start_uncached(LWW);
    write(&mut cluster, 0, 0..8, put(LWW));
    let table = flush(&mut cluster);
    cluster.disk(0, 0).flip_bit(&table, 400);
    cluster.inject_disk_fault(0, 0, Rule::nth(Op::Read, 1, Fault::Delay(2 * SECOND)).on(".sst"));
    call(&mut cluster, LWW, Verb::Get, Level::All);
    cluster.drive(50 * MS);
    cluster.begin_calls(0, vec![PlannedCall { key: 7, verb: Verb::Get, ..put(LWW) }]);
    wait(&mut cluster, "the block is rebuilt", is_rebuilt);
    assert!(!cluster.are_clients_idle());
    let found = violations(&mut cluster);
    assert!(found.is_empty(), "{found:#?}");
}

/// The other replicas have purged the tombstone, and node 0 still has the value in an older table.
#[test]
fn deleted_key_stays_deleted_if_the_last_tombstone_is_damaged() {
    for namespace in [LWW, REGISTERS] {
        let mut cluster = start_uncached(namespace);
        write(&mut cluster, 0, 0..40, put(namespace));
        let older = flush(&mut cluster);
        // This keeps node 0 from compacting.
        let rule = Rule::nth(Op::Read, 1, Fault::NoDescriptor).on(&older.to_string_lossy());
        cluster.inject_disk_fault(0, 0, rule.forever());
        // After the retry window, a linearizable delete need not read that table.
        cluster.drive(if namespace == REGISTERS { 65 * SECOND } else { 0 });
        write(&mut cluster, 0, 0..1, PlannedCall { verb: Verb::Delete, ..put(namespace) });
        let table = flush(&mut cluster);
        // A linearizable delete is kept for two minutes, with its idempotency key.
        cluster.drive(if namespace == REGISTERS { 130 * SECOND } else { 0 });
        for _ in 0..3 {
            for node in [1, 2] {
                cluster.flush(node, 0);
                cluster.shard(node, 0).request_compaction(None, cluster.now());
            }
            cluster.drive(2 * SECOND);
        }
        cluster.disk(0, 0).flip_bit(&table, 200);
        cluster.heal_disk(0, 0);
        cluster.start_repair(0, true);
        wait(&mut cluster, "the block is rebuilt", is_rebuilt);
        call(&mut cluster, namespace, Verb::Get, Level::Default);
        let found = violations(&mut cluster);
        assert!(found.is_empty(), "{found:#?}");
    }
}

/// Node 2 misses a write, and node 1 is cut off between its acknowledgement and its next announcement.
#[test]
fn acknowledged_write_survives_a_rebuild_while_its_other_replica_is_cut_off() {
    let mut cluster = start_uncached(LWW);
    cluster.kill(2);
    cluster.drive(SECOND);
    write(&mut cluster, 0, 0..1, put(LWW));
    cluster.network().partition(&[1].into(), 3);
    let table = flush(&mut cluster);
    cluster.disk(0, 0).flip_bit(&table, 200);
    cluster.start(2);
    cluster.drive(8 * SECOND);
    let now = cluster.now();
    cluster.network().heal(now);
    cluster.drive(8 * SECOND);
    call(&mut cluster, LWW, Verb::Get, Level::All);
    let found = violations(&mut cluster);
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn damage_ends_in_the_partitions_of_other_nodes_too() {
    let options = ClusterOptions { has_cache: false, partition_bits: 5, ..options(1, 5, LWW) };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    let table = flush(&mut cluster);
    cluster.kill(0);
    cluster.disk(0, 0).truncate(&table, 10);
    cluster.start(0);
    wait(&mut cluster, "the table is rebuilt", |it| it.is_up(0) && is_rebuilt(it));
    check(&mut cluster, options);
}

/// Node 2 has missed all writes, and neither of the damaged nodes can bring it up to date.
#[test]
fn writes_survive_damage_in_different_blocks_of_both_their_replicas() {
    for seed in 0..4 {
        let damaged = if seed < 2 { [0, 1] } else { [1, 0] };
        let options = ClusterOptions {
            has_cache: false,
            has_separate_drives: true,
            partition_bits: 0,
            ..options(seed, 3, LWW)
        };

        let mut cluster = start(&options);
        cluster.kill(2);
        cluster.drive(SECOND);
        write(&mut cluster, 0, 0..KEYS, put(LWW));
        flush(&mut cluster);
        for (node, tenths) in damaged.into_iter().zip([[1, 5], [3, 7]]) {
            let mut files = cluster.disk(node, 0).files().into_iter();
            let (table, size) =
                files.find(|it| it.0.extension().is_some_and(|it| it == "sst")).unwrap();
            for tenths in tenths {
                cluster.disk(node, 0).flip_bit(&table, size * 8 * tenths / 10);
            }
        }
        cluster.network().partition(&[1].into(), 3);
        for node in damaged {
            let get =
                |key| PlannedCall { key, verb: Verb::Get, level: Level::Count(1), ..put(LWW) };
            cluster.begin_calls(node, (0..KEYS).map(get).collect());
            wait(&mut cluster, "the reads end", SimCluster::are_clients_idle);
            assert!(!cluster.shard(node, 0).unknown_ranges().is_empty());
        }
        cluster.start(2);
        cluster.drive((3 + seed) * SECOND);
        let now = cluster.now();
        cluster.network().heal(now);
        wait(&mut cluster, "the block is rebuilt", is_rebuilt);
        check(&mut cluster, options);
    }
}

/// Node 1 has a damaged block, and cannot read its other table either. Node 2 has all writes.
#[test]
fn failing_replica_does_not_prevent_a_rebuild_from_a_complete_one() {
    for fault in [Fault::NoDescriptor, Fault::Hang] {
        let mut cluster = start(&ClusterOptions {
            has_cache: false,
            has_separate_drives: true,
            partition_bits: 1,
            ..options(1, 3, LWW)
        });
        write(&mut cluster, 0, 1..20, put(LWW));
        let own = flush(&mut cluster);
        let older = tables(&cluster, 1).remove(0);
        let rule = Rule::nth(Op::Read, 1, fault).on(&older.to_string_lossy());
        cluster.inject_disk_fault(1, 0, rule.forever());
        write(&mut cluster, 0, 0..1, put(LWW));
        flush_and_damage(&mut cluster, 1);
        cluster.begin_calls(1, vec![PlannedCall { verb: Verb::Get, ..put(LWW) }]);
        cluster.drive(3 * SECOND);
        assert!(!cluster.shard(1, 0).unknown_ranges().is_empty());
        cluster.disk(0, 0).flip_bit(&own, 400);
        cluster.start_repair(0, true);
        // Requests to a disk that hangs must time out first.
        cluster.drive_until(cluster.now().after_nanos(30 * SECOND), is_rebuilt);
        wait(&mut cluster, &format!("the block is rebuilt despite {fault:?}"), is_rebuilt);
    }
}

/// Only nodes 0 and 1 have the latest writes, which `origin` has coordinated. Node 0 finds that their table is damaged, and node 1
/// loses its drive. Returns when all nodes have run for a while.
fn lose_both_copies(
    namespace: NamespaceId,
    origin: u32,
    restarts: bool,
) -> (SimCluster, ClusterOptions) {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        shards: 2,
        ..options(1, 3, namespace)
    };
    let mut cluster = start(&options);
    lose_both_copies_in(&mut cluster, namespace, origin, restarts);
    (cluster, options)
}

fn lose_both_copies_in(
    cluster: &mut SimCluster,
    namespace: NamespaceId,
    origin: u32,
    restarts: bool,
) {
    write(cluster, origin, 0..KEYS, put(namespace));
    cluster.drive(SECOND);
    cluster.kill(2);
    cluster.drive(SECOND);
    write(cluster, origin, 0..KEYS, put(namespace));
    let table = flush(cluster);
    cluster.strike_drive(1, 0, DriveEvent::Replace);
    if restarts {
        cluster.kill(0);
        cluster.disk(0, 0).truncate(&table, 10);
        cluster.start(0);
    } else {
        cluster.disk(0, 0).flip_bit(&table, 400);
        cluster.start_repair(0, true);
    }
    wait(cluster, "the damage is found", |it| it.is_up(0) && is_damaged(it, 0));
    cluster.start(1);
    cluster.start(2);
    cluster.drive(30 * SECOND);
}

/// No replica has the writes of node 1, and the others cannot read the damaged block of node 0.
#[test]
fn rebuild_ends_if_the_coordinator_has_lost_the_only_other_copy() {
    for origin in [0, 1] {
        let (mut cluster, options) = lose_both_copies(LWW, origin, false);
        assert!(is_rebuilt(&cluster), "origin {origin}");
        check(&mut cluster, options);
    }
}

#[test]
fn damage_and_a_lost_drive_revert_no_linearizable_key_until_the_loss_is_accepted() {
    for (origin, restarts) in [(0, false), (1, false), (0, true), (1, true)] {
        let (mut cluster, options) = lose_both_copies(REGISTERS, origin, restarts);
        assert!(is_rebuilt(&cluster), "origin {origin}, restarts {restarts}");
        assert!(cluster.awaits_operator(0, 0));
        assert!(failed_gets(&mut cluster, REGISTERS) > 0);
        assert_eq!(failed_gets(&mut cluster, LWW), 0);
        accept_loss(&mut cluster);
        assert_eq!(failed_gets(&mut cluster, REGISTERS), 0);
        check(&mut cluster, options);
    }
}

/// The rebuild must not depend on the vote of the damaged replica.
#[test]
fn linearizable_keys_are_rebuilt_from_the_only_other_replica() {
    let options = ClusterOptions { has_cache: false, ..options(1, 2, REGISTERS) };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(REGISTERS));
    let table = flush(&mut cluster);
    cluster.kill(0);
    cluster.disk(0, 0).truncate(&table, 10);
    cluster.start(0);
    wait(&mut cluster, "the table is rebuilt", |it| it.is_up(0) && is_rebuilt(it));
    check(&mut cluster, options);
}

/// Node 2 has all writes, but is cut off for a while. Until then, only the empty node 1 replies to the rebuild.
#[test]
fn damage_and_a_lost_drive_need_no_operator_if_the_third_replica_is_complete() {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        shards: 2,
        ..options(1, 3, REGISTERS)
    };
    let mut cluster = start(&options);
    write(&mut cluster, 1, 0..KEYS, put(REGISTERS));
    let table = flush(&mut cluster);
    cluster.strike_drive(1, 0, DriveEvent::Replace);
    cluster.network().partition(&[2].into(), 3);
    cluster.disk(0, 0).flip_bit(&table, 400);
    cluster.start_repair(0, true);
    cluster.start(1);
    let awaits_operator = |it: &SimCluster| (0..3).any(|node| it.awaits_operator(node, 0));
    assert!(!cluster.drive_until(cluster.now().after_nanos(15 * SECOND), awaits_operator));
    assert!(!cluster.shard(0, 0).unknown_ranges().is_empty());
    let now = cluster.now();
    cluster.network().heal(now);
    wait(&mut cluster, "the block is rebuilt", |it| is_rebuilt(it) || awaits_operator(it));
    assert!(is_rebuilt(&cluster));
    check(&mut cluster, options);
    assert_eq!(cluster.drive_stats().accepted_losses, 0);
}

#[test]
fn accepted_loss_does_not_cover_a_later_one() {
    let (mut cluster, options) = lose_both_copies(REGISTERS, 0, false);
    accept_loss(&mut cluster);
    cluster.drive(30 * SECOND);
    assert!(!is_damaged(&cluster, 0));
    lose_both_copies_in(&mut cluster, REGISTERS, 0, false);
    assert!(cluster.awaits_operator(0, 0));
    accept_loss(&mut cluster);
    check(&mut cluster, options);
}

/// Only node 0 has the deletes. They are in its log, and do not name the values that its seen-set implies.
#[test]
fn rebuild_does_not_restore_siblings_that_a_readable_write_has_replaced() {
    let options = ClusterOptions { has_cache: false, ..options(1, 3, SIBLINGS) };
    let mut cluster = start(&options);
    write(&mut cluster, 1, 0..KEYS, put(SIBLINGS));
    flush(&mut cluster);
    cluster.network().partition(&[0].into(), 3);
    let alone = PlannedCall { level: Level::Count(1), with_context: true, ..put(SIBLINGS) };
    let read_and_delete =
        |key| [Verb::Get, Verb::Delete].map(|verb| PlannedCall { key, verb, ..alone });
    cluster.begin_calls(0, (0..KEYS).flat_map(read_and_delete).collect());
    wait(&mut cluster, "the deletes end", SimCluster::are_clients_idle);
    let writes = events(&cluster, SIBLINGS).iter().filter(|it| it.receipt().is_some());
    assert_eq!(writes.count(), 2 * KEYS as usize);
    destroy_tables(&mut cluster, 0);
    cluster.start(0);
    wait(&mut cluster, "the damage is found", |it| it.is_up(0) && is_damaged(it, 0));
    let now = cluster.now();
    cluster.network().heal(now);
    wait(&mut cluster, "the table is rebuilt", is_rebuilt);
    cluster.drive(5 * SECOND);
    call(&mut cluster, SIBLINGS, Verb::Get, Level::All);
    wait(&mut cluster, "the read ends", SimCluster::are_clients_idle);
    let read = events(&cluster, SIBLINGS).last().unwrap();
    assert!(read.reading().is_some_and(|it| it.values.is_empty()), "{read:?}");
    check(&mut cluster, options);
}

/// Node 1 has a later value of each key, but lacks the one that node 0 has lost. It is damaged too, so node 0 merges its
/// states before those of node 2.
#[test]
fn state_from_a_damaged_replica_does_not_replace_lost_siblings() {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        partition_bits: 0,
        ..options(1, 3, SIBLINGS)
    };
    let mut cluster = start(&options);
    cluster.network().partition(&[1].into(), 3);
    write(&mut cluster, 0, 0..KEYS, put(SIBLINGS));
    flush(&mut cluster);
    write(&mut cluster, 1, 0..KEYS, PlannedCall { level: Level::Count(1), ..put(SIBLINGS) });
    cluster.flush(1, 0);
    cluster.drive(3 * SECOND);
    let disk = cluster.disk(1, 0);
    let is_table = |it: &(PathBuf, u64)| it.0.extension().is_some_and(|it| it == "sst");
    disk.flip_bit(&disk.files().into_iter().find(is_table).unwrap().0, 400);
    cluster.start_repair(1, true);
    wait(&mut cluster, "the damage is found", |it| is_damaged(it, 1));
    destroy_tables(&mut cluster, 0);
    let now = cluster.now();
    cluster.network().heal(now);
    cluster.network().cut(1, 2);
    cluster.network().cut(2, 1);
    cluster.start(0);
    wait(&mut cluster, "the table is rebuilt", |it| it.is_up(0) && is_rebuilt(it));
    check(&mut cluster, options);
}

/// Node 0 has the only copy of its write, behind an older damaged block. If node 1 rebuilt without that write, the rebuild
/// of node 0 would take it for deleted.
#[test]
fn write_of_a_damaged_coordinator_survives_the_rebuild_of_its_other_replica() {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        partition_bits: 0,
        ..options(1, 3, LWW)
    };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 8..40, put(LWW));
    let older = flush(&mut cluster);
    // After these writes, node 2 can catch up without reading the older table.
    (0..2).for_each(|node| write(&mut cluster, node, 40..41, put(LWW)));
    cluster.drive(SECOND);
    cluster.kill(2);
    cluster.drive(SECOND);
    write(&mut cluster, 0, 0..7, put(LWW));
    write(&mut cluster, 1, 7..8, put(LWW));
    flush_and_damage(&mut cluster, 1);
    cluster.disk(0, 0).flip_bit(&older, 200);
    (0..2).for_each(|node| cluster.start_repair(node, true));
    wait(&mut cluster, "the damage is found", |it| is_damaged(it, 0) && is_damaged(it, 1));
    cluster.network().cut(0, 2);
    cluster.network().cut(2, 0);
    cluster.start(2);
    cluster.drive(20 * SECOND);
    let now = cluster.now();
    cluster.network().heal(now);
    wait(&mut cluster, "the blocks are rebuilt", |it| !is_damaged(it, 0) && !is_damaged(it, 1));
    let get = PlannedCall { verb: Verb::Get, level: Level::All, ..put(LWW) };
    cluster.begin_calls(0, (0..8).map(|key| PlannedCall { key, ..get }).collect());
    wait(&mut cluster, "the reads end", SimCluster::are_clients_idle);
    // The checker excuses a loss if both replicas of a write were damaged.
    for read in events(&cluster, LWW).iter().rev().take(8) {
        assert!(read.reading().is_some_and(|it| it.values.len() == 1), "{read:?}");
    }
    check(&mut cluster, options);
}

/// Neither rebuild may depend on the vote of the other damaged replica.
#[test]
fn same_linearizable_keys_are_rebuilt_on_two_replicas_and_revert_only_if_accepted() {
    for has_third_copy in [true, false] {
        let options = ClusterOptions {
            has_cache: false,
            has_separate_drives: true,
            ..options(1, 3, REGISTERS)
        };
        let mut cluster = start(&options);
        if !has_third_copy {
            cluster.kill(2);
            cluster.drive(SECOND);
        }
        write(&mut cluster, 0, 0..KEYS, put(REGISTERS));
        flush(&mut cluster);
        (0..2).for_each(|node| destroy_tables(&mut cluster, node));
        (0..3).for_each(|node| cluster.start(node));
        cluster.drive(30 * SECOND);
        assert!(!is_damaged(&cluster, 0) && !is_damaged(&cluster, 1));
        assert_eq!(pending_losses(&cluster), usize::from(!has_third_copy));
        // A restart does not forget the loss.
        for node in 0..3 {
            cluster.kill(node);
            cluster.start(node);
            cluster.drive(5 * SECOND);
        }
        assert_eq!(
            failed_gets(&mut cluster, REGISTERS),
            if has_third_copy { 0 } else { KEYS as usize }
        );
        accept_loss(&mut cluster);
        check(&mut cluster, options);
    }
}

#[test]
fn rebuild_that_needs_a_damaged_source_waits_for_finalize() {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        finalized: false,
        older_format: 5,
        ..options(1, 3, LWW)
    };
    let mut cluster = start(&options);
    cluster.kill(2);
    cluster.drive(SECOND);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    flush(&mut cluster);
    (0..2).for_each(|node| destroy_tables(&mut cluster, node));
    (0..3).for_each(|node| cluster.start(node));
    cluster.drive(30 * SECOND);
    assert!(is_damaged(&cluster, 0) && is_damaged(&cluster, 1));
    cluster.finalize();
    wait(&mut cluster, "the damage ends", |it| !is_damaged(it, 0) && !is_damaged(it, 1));
    assert_eq!(pending_losses(&cluster), 1);
    check(&mut cluster, options);
}

#[test]
fn finalize_does_not_wait_for_the_removal_of_a_lost_node() {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        spares: 1,
        finalized: false,
        older_format: 5,
        ..options(1, 4, LWW)
    };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    flush(&mut cluster);
    cluster.kill(3);
    cluster.drive(10 * SECOND);
    wake_operators(&mut cluster);
    cluster.replace(3);
    let is_dead = |map: ClusterMap| map.members.iter().any(|it| it.state == MemberState::Dead);
    wait(&mut cluster, "the removal begins", |it| it.map().is_some_and(is_dead));
    (0..2).for_each(|node| destroy_tables(&mut cluster, node));
    (0..2).for_each(|node| cluster.start(node));
    cluster.drive(20 * SECOND);
    assert!(cluster.map().is_some_and(is_dead), "the removal waits for the rebuild");
    cluster.finalize();
    wait(&mut cluster, "the format version rises", SimCluster::is_finalized);
    cluster.drive(10 * SECOND);
    cluster.recover();
    wait(&mut cluster, "the removal ends", |it| !it.map().is_some_and(is_dead));
    assert!(!is_damaged(&cluster, 0) && !is_damaged(&cluster, 1));
}

#[test]
fn sole_replica_keeps_its_hole_across_a_restart_until_the_loss_is_accepted() {
    for (nodes, namespace) in [(1, LWW), (3, FEW)] {
        let options = ClusterOptions {
            has_cache: false,
            replicas_few: (nodes > 1).into(),
            ..options(1, nodes, namespace)
        };
        let mut cluster = start(&options);
        write(&mut cluster, 0, 0..KEYS, put(namespace));
        flush_and_damage(&mut cluster, 0);
        cluster.discover_damage(0);
        wait(&mut cluster, "the loss is recorded", |it| pending_losses(it) == 1);
        cluster.kill(0);
        cluster.start(0);
        wait(&mut cluster, "the node runs", |it| it.is_up(0));
        assert!(is_damaged(&cluster, 0));
        cluster.drive(20 * SECOND);
        assert!(is_damaged(&cluster, 0));
        accept_loss(&mut cluster);
        wait(&mut cluster, "the damage ends", |it| !is_damaged(it, 0) && pending_losses(it) == 0);
    }
}

/// The node to which a partition moves has none of its writes yet, so they had never reached a second disk.
#[test]
fn damage_of_a_sole_replica_is_a_loss_although_its_partition_is_moving() {
    let options = ClusterOptions { has_cache: false, spares: 1, ..options(1, 1, LWW) };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    flush_and_damage(&mut cluster, 0);
    wake_operators(&mut cluster);
    cluster.join_next();
    wait(&mut cluster, "the loss is recorded", |it| pending_losses(it) == 1);
    cluster.drive(20 * SECOND);
    assert!(is_damaged(&cluster, 0));
    accept_loss(&mut cluster);
    wait(&mut cluster, "the damage ends", |it| !is_damaged(it, 0) && pending_losses(it) == 0);
    wait(&mut cluster, "the moves end", |it| it.map().is_some_and(|map| map.is_settled()));
    assert_eq!(cluster.member_numbers(), [0, 1]);
}

/// Each partition is first found to be damaged on the other replica too.
#[test]
fn many_partitions_that_are_damaged_on_two_replicas_are_rebuilt_without_pauses() {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        partition_bits: 7,
        ..options(1, 3, REGISTERS)
    };
    let mut cluster = start(&options);
    write(&mut cluster, 2, 0..KEYS, put(REGISTERS));
    flush(&mut cluster);
    for node in 0..2 {
        let disk = cluster.disk(node, 0);
        let tables =
            disk.files().into_iter().filter(|it| it.0.extension().is_some_and(|it| it == "sst"));
        for (path, size) in tables {
            (1..8).for_each(|tenths| disk.flip_bit(&path, size * 8 * tenths / 10));
        }
        cluster.start_repair(node, true);
    }
    wait(&mut cluster, "the damage is found", |it| is_damaged(it, 0) && is_damaged(it, 1));
    wait(&mut cluster, "the blocks are rebuilt", |it| !is_damaged(it, 0) && !is_damaged(it, 1));
    check(&mut cluster, options);
}

/// Node 1 crashes before its first catch-up. It then needs the sequences that node 0 has skipped, and node 0 needed its vote.
#[test]
fn rebuild_ends_beside_a_replica_that_has_never_voted() {
    let mut staged = 0;
    for seed in 0..8 {
        let options = ClusterOptions { has_cache: false, ..options(seed, 3, REGISTERS) };
        let mut cluster = SimCluster::new(&options);
        cluster.quiet();
        (0..3).for_each(|node| cluster.start(node));
        let votes = |cluster: &SimCluster, node| {
            cluster.is_up(node) && cluster.shard(node, 0).gaps().is_empty()
        };
        wait(&mut cluster, "two nodes vote", |it| votes(it, 0) && votes(it, 2));
        if votes(&cluster, 1) {
            continue;
        }
        staged += 1;
        cluster.crash(1);
        cluster.drive(6 * SECOND);
        write(&mut cluster, 0, 0..KEYS, put(REGISTERS));
        flush(&mut cluster);
        destroy_tables(&mut cluster, 0);
        cluster.start(0);
        cluster.drive(3 * SECOND);
        cluster.start(1);
        wait(&mut cluster, "the table is rebuilt", is_rebuilt);
        check(&mut cluster, options);
    }
    assert!(staged > 0);
}

/// The rebuild can still read the block, from the cache or because the error was transient. Once its range is complete, later
/// errors of the block are ignored.
#[test]
fn records_survive_a_damaged_block_that_was_readable_during_its_rebuild() {
    for (namespace, has_cache) in
        [LWW, SIBLINGS, REGISTERS].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let options = ClusterOptions { has_cache, ..options(1, 3, namespace) };
        let mut cluster = start(&options);
        write(&mut cluster, 0, 0..8, put(namespace));
        let table = flush(&mut cluster);
        let get_all = |cluster: &mut SimCluster| {
            let get = |key| PlannedCall { key, verb: Verb::Get, ..put(namespace) };
            cluster.begin_calls(0, (0..8).map(get).collect());
            violations(cluster)
        };
        (0..3).for_each(|_| assert!(get_all(&mut cluster).is_empty()));
        cluster.disk(0, 0).flip_bit(&table, 400);
        cluster.start_repair(0, true);
        wait(&mut cluster, "the damage is found", |it| is_damaged(it, 0));
        if !has_cache {
            cluster.disk(0, 0).flip_bit(&table, 400);
        }
        wait(&mut cluster, "the block is rebuilt", is_rebuilt);
        if !has_cache {
            cluster.disk(0, 0).flip_bit(&table, 400);
        }
        assert_eq!(cluster.numbers(0, 0).metrics.counters.corruptions, 1);
        cluster.kill(0);
        cluster.start(0);
        cluster.drive(10 * SECOND);
        let found = get_all(&mut cluster);
        assert!(found.is_empty(), "{namespace:?}, cache {has_cache}: {found:#?}");
        check(&mut cluster, options);
    }
}

/// The other nodes can read only the keys that they have in memory, so no rebuild ends.
fn block_rebuilds(cluster: &mut SimCluster, nodes: u32, damaged: u32) {
    for node in (0..nodes).filter(|it| *it != damaged) {
        let rule = Rule::nth(Op::Read, 1, Fault::NoDescriptor).on(".sst");
        cluster.inject_disk_fault(node, 0, rule.forever());
    }
}

#[test]
fn write_that_reads_a_damaged_key_runs_on_another_replica() {
    let writes =
        [(SIBLINGS, Verb::Put, 3), (LWW, Verb::PutIfAbsent, 3), (LWW, Verb::PutIfAbsent, 2)];
    // Two nodes are in different data centres.
    for (namespace, verb, nodes) in writes {
        let options = ClusterOptions {
            has_cache: false,
            partition_bits: 0,
            replicas_far: (nodes == 2).into(),
            ..options(1, nodes, namespace)
        };
        let mut cluster = start(&options);
        write(&mut cluster, 0, 1..KEYS, put(namespace));
        flush(&mut cluster);
        block_rebuilds(&mut cluster, nodes, 0);
        let first = if namespace == LWW { Verb::Delete } else { Verb::Put };
        write(&mut cluster, 0, 0..1, PlannedCall { verb: first, ..put(namespace) });
        flush_and_damage(&mut cluster, 0);
        call(&mut cluster, namespace, Verb::Get, Level::Count(1));
        wait(&mut cluster, "the damage is found", |it| is_damaged(it, 0) && it.are_clients_idle());
        write(
            &mut cluster,
            0,
            0..1,
            PlannedCall { verb, flags: OperationFlags::STALE_OK, ..put(namespace) },
        );
        assert!(is_damaged(&cluster, 0));
        check(&mut cluster, options);
    }
}

/// A Redis command writes through the first replica of its key, which is the damaged node in one of the rounds.
#[test]
fn local_write_reaches_the_data_centre_of_its_client_if_a_damaged_replica_forwards_it() {
    for damaged in 0..4 {
        let (entry, neighbour) = (damaged ^ 1, damaged ^ 3);
        let mut cluster = SimCluster::new(&ClusterOptions {
            has_cache: false,
            partition_bits: 0,
            replicas: 4,
            replicas_far: 2,
            spares: 1,
            ..options(1, 4, LWW)
        });
        cluster.serve_redis(RedisOptions::default());
        cluster.start_in_turn();
        cluster.drive(5 * SECOND);
        let create = r#"{"name":"redis-0","settings":{"mode":"lww","dc":{"dc":2,"far":2},"w":"local","r":"local","availability":"ap"}}"#;
        cluster.change_members("ns.create", create.to_owned());
        cluster.drive(5 * SECOND);
        let database = cluster.schemas()[0].by_name("redis-0").expect("it was created").id;
        let partition = database.placement_group().range().first.partition(0);

        let (near, far) = (cluster.connect_redis(damaged), cluster.connect_redis(entry));
        cluster.call_redis(far, &[vec!["SET", "counter", "0"]]);
        flush(&mut cluster);
        block_rebuilds(&mut cluster, 4, damaged);
        cluster.call_redis(far, &[vec!["SET", "counter", "1"]]);
        flush_and_damage(&mut cluster, damaged);
        cluster.call_redis(near, &[vec!["GET", "counter"]]);
        cluster.drive(SECOND);
        assert!(is_damaged(&cluster, damaged));

        let before = cluster.shard(neighbour, 0).seen(partition);
        (0..4).for_each(|node| cluster.network().slow_down(node, neighbour, MS / 20));
        assert_eq!(cluster.call_redis(far, &[vec!["DEL", "counter"]]), [Reply::Integer(1)]);
        assert!(!before.covers(&cluster.shard(neighbour, 0).seen(partition)), "node {damaged}");
    }
}

/// The block contains several partitions, and stays unreadable until the last one is rebuilt.
#[test]
fn reads_avoid_a_partly_rebuilt_block() {
    let options = ClusterOptions { has_cache: false, partition_bits: 6, ..options(1, 3, LWW) };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 0..KEYS, put(LWW));
    flush_and_damage(&mut cluster, 0);
    cluster.start_repair(0, true);
    let counters = |cluster: &SimCluster| cluster.numbers(0, 0).metrics.counters;
    wait(&mut cluster, "a record is fetched", |it| counters(it).refilled_records > 0);
    let cleared = counters(&cluster).ranges_refilled;
    wait(&mut cluster, "its range is cleared", |it| counters(it).ranges_refilled > cleared);
    assert!(is_damaged(&cluster, 0));

    for key in 0..KEYS {
        let get = PlannedCall { key, verb: Verb::Get, level: Level::ONE, ..put(LWW) };
        cluster.begin_calls(0, vec![get]);
    }
    wait(&mut cluster, "the reads end", SimCluster::are_clients_idle);
    assert!(events(&cluster, LWW)[KEYS as usize..].iter().all(|it| it.reading().is_some()));
    check(&mut cluster, options);
}

#[test]
fn damaged_hint_is_not_given_up_while_another_fallback_is_down() {
    damage_one_of_two_hints(false);
}

#[test]
fn damaged_hint_is_not_given_up_while_its_coordinator_is_cut_off_from_the_replicas() {
    damage_one_of_two_hints(true);
}

#[test]
fn two_fallbacks_with_the_same_damaged_hint_do_not_wait_for_each_other() {
    let (mut cluster, options, replicas, fallbacks) = with_two_hints(0);
    for node in fallbacks {
        flush_and_damage(&mut cluster, node);
    }
    for node in replicas {
        cluster.start(node);
    }
    wait(&mut cluster, "the damage is found", |it| {
        fallbacks.iter().any(|node| is_damaged(it, *node))
    });
    cluster.drive(20 * SECOND);
    assert!(!fallbacks.iter().any(|node| is_damaged(&cluster, *node)));
    check(&mut cluster, options);
}

/// Kills the replicas of key 0, and writes it through one of the two other nodes. Returns the replicas and those nodes.
fn with_two_hints(coordinator: usize) -> (SimCluster, ClusterOptions, Vec<u32>, [u32; 2]) {
    let options = ClusterOptions {
        has_cache: false,
        has_separate_drives: true,
        partition_bits: 0,
        ..options(1, 5, LWW)
    };
    let mut cluster = start(&options);
    write(&mut cluster, 0, 1..2, put(LWW));
    cluster.drive(SECOND);
    cluster.flush_all();
    cluster.drive(3 * SECOND);
    let partition = LWW.placement_group().range().first.partition(cluster.partitioning().bits);
    let (replicas, fallbacks): (Vec<u32>, Vec<u32>) =
        (0..5).partition(|it| cluster.shard(*it, 0).partition_records(partition) > 0);
    replicas.iter().for_each(|it| cluster.kill(*it));
    cluster.drive(5 * SECOND);
    let sloppy = PlannedCall { primary: Level::None, flags: OperationFlags::SLOPPY, ..put(LWW) };
    write(&mut cluster, fallbacks[coordinator], 0..1, sloppy);
    (cluster, options, replicas, fallbacks.try_into().expect("two fallbacks"))
}

/// One fallback restarts with a damaged block, and the other cannot deliver its hint yet.
fn damage_one_of_two_hints(is_other_coordinator: bool) {
    let (mut cluster, options, replicas, [damaged, other]) =
        with_two_hints(is_other_coordinator.into());
    if is_other_coordinator {
        for replica in &replicas {
            cluster.network().cut(other, *replica);
            cluster.network().cut(*replica, other);
        }
    } else {
        cluster.kill(other);
    }
    flush_and_damage(&mut cluster, damaged);
    cluster.kill(damaged);
    replicas.iter().chain([&damaged]).for_each(|it| cluster.start(*it));
    wait(&mut cluster, "the damage is found", |it| it.is_up(damaged) && is_damaged(it, damaged));
    cluster.drive(20 * SECOND);
    let now = cluster.now();
    cluster.network().heal(now);
    cluster.start(other);
    cluster.drive(20 * SECOND);
    assert!(!is_damaged(&cluster, damaged));
    call(&mut cluster, LWW, Verb::Get, Level::All);
    wait(&mut cluster, "the read ends", SimCluster::are_clients_idle);
    let read = events(&cluster, LWW).last().expect("the read");
    assert!(read.reading().is_some_and(|it| !it.values.is_empty()), "{read:?}");
    check(&mut cluster, options);
}

/// Two nodes stay damaged for 50 s, so the back-off of the catch-ups between them would outlast their rebuilds.
#[test]
fn catch_up_resumes_when_a_long_rebuild_ends() {
    annulus_tests::scenarios::Scenario::named("holes").run(7_540_013);
}
