//! Repair of replicas that receive no writes and whose data changes unnoticed.

use annulus_engine::Error;
use annulus_engine::log::OnDamage;
use annulus_engine::model::{Kind, NamespaceId, Record, RecordRef, Token};
use annulus_engine::runtime::Runtime as _;
use annulus_engine::shard::{Condition, Merge, Mutation, Shard};
use annulus_net::wire::fields::Level;
use annulus_tests::calls::CallMix;
use annulus_tests::cluster::{ClusterOptions, LWW, SIBLINGS, SimCluster};
use annulus_tests::workload::HASH_SEED;

const SECOND: u64 = 1_000_000_000;
/// Number of keys of each namespace.
const KEYS: usize = 300;

fn key_of(index: usize) -> Vec<u8> {
    format!("key{index}").into_bytes()
}

fn token_of(index: usize) -> Token {
    Token::of(NamespaceId(0), &key_of(index), HASH_SEED)
}

/// Three nodes of one shard with the same records, written to all of them.
fn cluster() -> SimCluster {
    cluster_with_shards([1, 1, 1])
}

/// The shard of a node that has the key with this index.
fn shard_of(cluster: &SimCluster, node: u32, index: usize) -> u32 {
    let partitioning = cluster.partitioning();
    partitioning.shard_of(token_of(index).partition(partitioning.bits), cluster.shard_count(node))
}

fn cluster_with_shards(shard_counts: [u32; 3]) -> SimCluster {
    cluster_with(|it| it.shards_by_node = shard_counts.to_vec())
}

fn cluster_with(change: impl Fn(&mut ClusterOptions)) -> SimCluster {
    let mix = CallMix {
        targets: Vec::new(),
        levels: Vec::new(),
        primary: Level::Default,
        flags: Vec::new(),
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (1000, 1000),
    };
    let mut options = ClusterOptions::plain(11, 3, mix);
    change(&mut options);
    let mut cluster = SimCluster::new(&options);
    (0..3).for_each(|node| cluster.start(node));
    cluster.drive(3 * SECOND);
    for index in 0..KEYS {
        let node = u32::try_from(index % 3).expect("below 3");
        let shard = cluster.shard(node, shard_of(&cluster, node, index));
        for (namespace, merge) in [(LWW, Merge::LastWriteWins), (SIBLINGS, Merge::Siblings)] {
            let (key, value) = (key_of(index), vec![7; 100 + index]);
            let mutation = Mutation {
                token: token_of(index),
                namespace,
                merge,
                key: &key,
                value: Some((&value).into()),
                expiry_ms: 0,
                context: None,
                condition: Condition::None,
            };
            cluster.run(shard.apply_after_read(&mutation)).expect("a write");
        }
    }
    cluster.drive(10 * SECOND);
    assert_eq!(cluster.differences(), []);
    cluster
}

/// Runs until every pair of replicas was compared at least twice.
fn compare(cluster: &mut SimCluster) {
    for _ in 0..4 {
        (0..3).for_each(|node| cluster.start_repair(node, false));
        cluster.drive(20 * SECOND);
    }
}

fn record(cluster: &SimCluster, node: u32, namespace: NamespaceId, index: usize) -> Record {
    let shard = cluster.shard(node, shard_of(cluster, node, index));
    let found = cluster.run(shard.get(token_of(index), namespace, &key_of(index)));
    found.expect("a read").expect("the key")
}

fn counter_of(cluster: &SimCluster, node: u32, name: &str) -> u64 {
    let numbers = cluster.numbers(node, 0);
    let mut all = numbers.metrics.counters.each().chain(numbers.gauges.each());
    all.find(|(each, ..)| *each == name).expect("a name").2
}

fn counter(cluster: &SimCluster, name: &str) -> u64 {
    (0..3).map(|node| counter_of(cluster, node, name)).sum()
}

#[test]
fn silent_corruption_is_found_and_repaired() {
    let mut cluster = cluster();
    let shard = cluster.shard(2, 0);
    let wall = cluster.runtime().wall();
    // One value is changed and one key removed, without any trace.
    let good = [record(&cluster, 2, LWW, 5), record(&cluster, 2, LWW, 6)];
    let altered = Record { value: vec![8; 9], ..good[0].clone() };
    shard.merge_again(&altered.as_ref(), wall).expect("taken");
    let gone = RecordRef { kind: Kind::Delete, value: (&[]).into(), ..good[1].as_ref() };
    shard.merge_again(&gone, wall).expect("taken");
    cluster.drive(SECOND);
    assert_eq!(record(&cluster, 2, LWW, 5).value, altered.value);
    assert!(!cluster.differences().is_empty());
    compare(&mut cluster);
    assert_eq!(cluster.differences(), []);
    for node in 0..3 {
        assert_eq!(record(&cluster, node, LWW, 5).value, good[0].value);
        assert_eq!(record(&cluster, node, LWW, 6).value, good[1].value);
    }
    assert!(counter(&cluster, "repair_faults") > 0);
    // The healthy replicas received no records, not even temporarily. The other may have received a
    // key from both of them, requested and unrequested, before the first copy was visible.
    assert_eq!([0, 1].map(|node| counter_of(&cluster, node, "repaired_records")), [0, 0]);
    assert!((2..=8).contains(&counter_of(&cluster, 2, "repaired_records")));
}

/// Only shards with the same number compared their partitions.
#[test]
fn corruption_is_repaired_between_nodes_with_different_shard_counts() {
    let mut cluster = cluster_with_shards([1, 2, 4]);
    let on_shard = |shard| (0..KEYS).find(|index| shard_of(&cluster, 2, *index) == shard);
    let indexes = [0, 1, 2, 3].map(|shard| on_shard(shard).expect("a key of each shard"));
    let good = indexes.map(|index| record(&cluster, 2, LWW, index));
    for (shard, good) in (0..).zip(&good) {
        let altered = Record { value: vec![8; 9], ..good.clone() };
        let wall = cluster.runtime().wall();
        cluster.shard(2, shard).merge_again(&altered.as_ref(), wall).expect("taken");
    }
    cluster.drive(SECOND);
    assert!(!cluster.differences().is_empty());
    compare(&mut cluster);
    assert_eq!(cluster.differences(), []);
    assert_eq!(indexes.map(|index| record(&cluster, 2, LWW, index).value), good.map(|it| it.value));
}

/// Flips a bit in the largest table of node 1.
fn damage_table(cluster: &SimCluster) {
    let disk = cluster.disk(1, 0).clone();
    let mut tables = disk.files();
    tables.retain(|(path, _)| path.to_string_lossy().ends_with(".sst"));
    tables.sort_by_key(|(_, size)| *size);
    let (table, size) = tables.last().expect("a table");
    disk.flip_bit(table, size / 3 * 8);
}

#[test]
fn damaged_block_is_never_absent_and_is_rebuilt() {
    let mut cluster = cluster();
    let shard = cluster.shard(1, 0);
    cluster.run(shard.flush()).expect("a flush");
    damage_table(&cluster);
    let mut unreadable = 0;
    for index in 0..KEYS {
        for namespace in [LWW, SIBLINGS] {
            match cluster.run(shard.get(token_of(index), namespace, &key_of(index))) {
                Ok(found) => assert!(found.is_some(), "{index} is absent"),
                Err(Error::Corrupt { .. }) => unreadable += 1,
                Err(error) => panic!("{error}"),
            }
        }
    }
    assert!(unreadable > 0 && unreadable < 2 * KEYS, "{unreadable}");
    assert!(counter(&cluster, "partitions_damaged") > 0);
    cluster.drive(10 * SECOND);
    assert_eq!(shard.unknown_ranges(), []);
    assert_eq!(cluster.differences(), []);
    for index in 0..KEYS {
        record(&cluster, 1, LWW, index);
        record(&cluster, 1, SIBLINGS, index);
    }
    assert!(counter(&cluster, "ranges_refilled") > 0);
    // Records that were already known to be missing, and were being fetched, arrive by catch-up.
    let refilled = counter(&cluster, "refilled_records");
    let synced = counter(&cluster, "synced_records");
    assert!(refilled > 0 && refilled + synced >= unreadable as u64, "{refilled}, {synced}");
    compare(&mut cluster);
    assert_eq!(counter(&cluster, "repair_faults"), 0);
}

/// The restart skips sequences, which the other replicas cannot learn from a damaged one.
#[test]
fn damaged_block_is_rebuilt_after_a_restart_without_a_member() {
    let mut cluster = cluster();
    cluster.run(cluster.shard(1, 0).flush()).expect("a flush");
    cluster.kill(0);
    cluster.kill(1);
    cluster.start(1);
    cluster.drive(5 * SECOND);
    damage_table(&cluster);
    cluster.start(0);
    cluster.drive(5 * SECOND);
    for (index, namespace) in (0..KEYS).flat_map(|it| [(it, LWW), (it, SIBLINGS)]) {
        let _ = cluster.run(cluster.shard(1, 0).get(token_of(index), namespace, &key_of(index)));
    }
    cluster.drive(30 * SECOND);
    assert!(counter_of(&cluster, 1, "ranges_refilled") > 0);
    assert_eq!(cluster.shard(1, 0).unknown_ranges(), []);
    assert_eq!(cluster.differences(), []);
}

/// Damages the log of node 1, and starts the node with that loss accepted.
fn lose_log(cluster: &mut SimCluster) {
    let shard = cluster.shard(1, 0);
    let (identity, options) = (*shard.identity(), *shard.options());
    let dir = shard.dir().to_owned();
    drop(shard);
    cluster.kill(1);
    let disk = cluster.disk(1, 0).clone();
    // Some segments are not in use; records that are already in tables are not missing.
    for (path, _) in disk.files() {
        if path.to_string_lossy().ends_with(".log") {
            disk.overwrite(&path, 8_192, &[0xA5; 4_000]);
        }
    }
    let open = |on_damage| {
        let (disk, runtime) = (disk.clone(), cluster.runtime());
        cluster.run(Shard::open_with(disk, runtime, &dir, &identity, options, None, on_damage))
    };
    let error = open(OnDamage::Refuse).expect_err("damaged").to_string();
    assert!(error.contains("--accept-loss"), "{error}");
    let shard = open(OnDamage::Accept).expect("accepted");
    assert!(shard.stats().counters.log_records_lost > 10);
    assert!(!shard.unknown_ranges().is_empty());
    cluster.run(shard.close()).expect("closed");
    drop(shard);
    cluster.start(1);
}

/// The silent replica may be the only other one that has a lost write.
#[test]
fn accepted_log_loss_is_rebuilt_only_when_all_replicas_have_replied() {
    let mut cluster = cluster();
    cluster.kill(0);
    lose_log(&mut cluster);
    cluster.drive(20 * SECOND);
    assert_eq!(counter_of(&cluster, 1, "ranges_refilled"), 0);
    cluster.start(0);
    cluster.drive(30 * SECOND);
    assert_eq!(cluster.shard(1, 0).unknown_ranges(), []);
    assert_eq!(cluster.differences(), []);
}

/// After their restarts, the intact replicas must catch up with each other before one of them can help.
#[test]
fn lost_log_of_many_partitions_is_rebuilt_within_seconds() {
    let mut cluster = cluster_with(|it| (it.partition_bits, it.has_separate_drives) = (9, true));
    [0, 2].into_iter().for_each(|node| cluster.kill(node));
    lose_log(&mut cluster);
    [0, 2].into_iter().for_each(|node| cluster.start(node));
    cluster.drive(30 * SECOND);
    assert_eq!(cluster.shard(1, 0).unknown_ranges().len(), 0);
    assert_eq!(cluster.differences(), []);
}

#[test]
fn accepted_log_loss_is_recovered_from_other_replicas() {
    let mut cluster = cluster();
    lose_log(&mut cluster);
    cluster.drive(30 * SECOND);
    assert_eq!(cluster.shard(1, 0).unknown_ranges(), []);
    assert_eq!(cluster.differences(), []);
    for index in 0..KEYS {
        record(&cluster, 1, LWW, index);
        record(&cluster, 1, SIBLINGS, index);
    }
    // How many records were only in the log depends on the last flush. The rebuild must fetch all of them.
    assert!(counter_of(&cluster, 1, "refilled_records") > 0);
    assert_eq!(counter_of(&cluster, 1, "synced_records"), 0);
    compare(&mut cluster);
    assert_eq!(counter(&cluster, "repair_faults"), 0);
}

#[test]
fn round_over_equal_replicas_reads_nothing() {
    let mut cluster = cluster();
    compare(&mut cluster);
    assert_eq!(counter(&cluster, "repair_dirty_leaves"), 0);
    let read = counter(&cluster, "repair_read_bytes");
    let (rounds, bytes) = (counter(&cluster, "repair_rounds"), counter(&cluster, "repair_bytes"));
    assert!(read > 0);
    (0..3).for_each(|node| cluster.start_repair(node, false));
    cluster.drive(10 * SECOND);
    assert_eq!(counter(&cluster, "repair_read_bytes"), read);
    let rounds = counter(&cluster, "repair_rounds") - rounds;
    assert!(rounds >= 8 * 6, "{rounds}");
    // Request and reply, each counted when sent and when received.
    assert!((counter(&cluster, "repair_bytes") - bytes) / rounds <= 4 * 80);
    assert_eq!(counter(&cluster, "repair_faults"), 0);
    assert_eq!(counter(&cluster, "repair_checked"), 8 * 6);
    // On demand all data is read, and matches the trees.
    (0..3).for_each(|node| cluster.start_repair(node, true));
    cluster.drive(10 * SECOND);
    assert!(counter(&cluster, "repair_read_bytes") > read);
    assert_eq!(counter(&cluster, "scrub_mismatches"), 0);
}
