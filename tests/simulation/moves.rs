//! Partition moves in simulated clusters: off a disk without free space, and under an operator's control.

use std::path::Path;

use annulus_cluster::rebalance::Stage;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Condition, Merge, Mutation};
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::durable::allocate_spares;
use annulus_node::metadata::{acceptor, namespaces};
use annulus_tests::calls::{CallMix, Target};
use annulus_tests::cluster::{ClusterOptions, LWW, REGISTERS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use serde_json::{Value, json};

const SECOND: u64 = 1_000_000_000;

/// A finalized cluster with clients, to which one node can be added.
fn options(nodes: u32) -> ClusterOptions {
    let target =
        |namespace| Target { namespace, keys: 48, weights: [4, 4, 1, 0, 0], ttl_one_in: 0 };
    let mix = CallMix {
        targets: [LWW, REGISTERS].map(target).to_vec(),
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::STRICT],
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (500, 1_000),
    };
    ClusterOptions {
        spares: 1,
        finalized: true,
        clients: 2,
        partition_bits: 4,
        pause_max: SECOND / 4,
        ..ClusterOptions::plain(1, nodes, mix)
    }
}

fn start(options: &ClusterOptions) -> SimCluster {
    let mut cluster = SimCluster::new(options);
    cluster.start_in_turn();
    cluster.drive(5 * SECOND);
    cluster
}

#[track_caller]
fn wait(cluster: &mut SimCluster, what: &str, done: impl Fn(&SimCluster) -> bool) {
    let until = cluster.now().after_nanos(40 * SECOND);
    assert!(cluster.drive_until(until, done), "timeout: {what}\n{}", cluster.describe_moves());
}

#[track_caller]
fn wait_until_settled(cluster: &mut SimCluster, members: usize) {
    wait(cluster, "the moves end", |it| {
        it.map().is_some_and(|map| map.is_settled() && map.members.len() == members)
    });
}

#[track_caller]
fn set(cluster: &mut SimCluster, change: &Value) {
    let epoch = |cluster: &SimCluster| cluster.schemas().iter().map(|it| it.epoch()).max();
    let before = epoch(cluster);
    cluster.change_members("map.set", change.to_string());
    wait(cluster, "the schema changes", |it| epoch(it) > before);
}

/// Ends the faults, and applies the checks of a random scenario.
#[track_caller]
fn check(cluster: &mut SimCluster, options: ClusterOptions) {
    let drawn = ClusterScenario::draw(options.seed);
    ClusterScenario { options, ..drawn }.heal(cluster).unwrap_or_else(|found| panic!("{found}"));
}

fn count_in(cluster: &SimCluster, stage: Stage) -> usize {
    cluster.map().map_or(0, |map| map.places.iter().filter(|it| it.stage == stage).count())
}

/// The full node is also the planner, and its log has no room for a ceiling of its clock.
#[test]
fn partitions_move_off_a_disk_without_a_free_byte() {
    let options = options(3);
    let mut cluster = start(&options);
    let disk = cluster.disk(0, 0).clone();
    for name in [namespaces::FILE_NAME, acceptor::FILE_NAME] {
        cluster.run(allocate_spares(&disk, Path::new("data"), name)).unwrap();
    }
    disk.set_capacity(0);
    cluster.drive(5 * SECOND);
    cluster.join_next();
    wait(&mut cluster, "the node has joined", |it| it.member_numbers().len() == 4);
    let map = cluster.map().unwrap();
    let topology = Topology::of_map(NodeId(1), &map, [3]).unwrap();
    let mut leaving: Vec<_> = map.partitions().collect();
    leaving.retain(|it| !topology.replicas_on(*it, map.last()).contains(&NodeId(1)));
    assert!(!leaving.is_empty());
    wait(&mut cluster, "the partitions leave the full node", |it| {
        let map = it.map().unwrap();
        leaving.iter().all(|it| map.placement(*it).at == map.last())
    });
    disk.set_capacity(1 << 40);
    wait_until_settled(&mut cluster, 4);
    check(&mut cluster, options);
}

/// Bytes that a joining node writes per 100 bytes of keys and values that it receives.
fn written_percent_of_a_join(ingested_bytes_min: Option<u64>) -> u64 {
    let options =
        ClusterOptions { clients: 0, partition_bits: 3, ingested_bytes_min, ..options(1) };
    let mut cluster = start(&options);
    let (shard, runtime, mut rng) = (cluster.shard(0, 0), cluster.runtime(), Rng::new(1));
    let keys: Vec<[u8; 8]> = (0..2_000u64).map(u64::to_le_bytes).collect();
    let token = |key: &[u8]| Token::of(LWW, key, shard.identity().hash_seed);
    for key in &keys {
        let value: Vec<u8> = (0..249).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        let mutation = Mutation {
            token: token(key),
            namespace: LWW,
            merge: Merge::LastWriteWins,
            key,
            value: Some(value.as_slice().into()),
            expiry_ms: 0,
            context: None,
            condition: Condition::None,
        };
        while shard.apply(&mutation, runtime.wall()).is_err() {
            cluster.drive(SECOND / 100);
        }
    }
    cluster.drive(SECOND);
    cluster.join_next();
    wait_until_settled(&mut cluster, 2);
    cluster.flush_all();
    cluster.drive(5 * SECOND);
    let (written, joined) = (cluster.disk(1, 0).written_bytes(), cluster.shard(1, 0));
    let has = |key: &&[u8; 8]| {
        cluster.run(joined.get(token(*key), LWW, *key)).expect("readable").is_some()
    };
    let received = keys.iter().filter(has).count() as u64;
    assert!(received > 700 && received == cluster.numbers(1, 0).metrics.counters.synced_records);
    written * 100 / (received * 2_000)
}

#[test]
fn join_writes_each_received_byte_about_once() {
    let [ingested, logged] = [None, Some(u64::MAX)].map(written_percent_of_a_join);
    println!("{ingested}% straight to tables, {logged}% through the log");
    assert!(ingested <= 150 && logged > 200);
}

#[track_caller]
fn run_ingesting(mut scenario: ClusterScenario) {
    scenario.options.ingested_bytes_min = Some(0);
    scenario.run().unwrap_or_else(|found| panic!("{found}"));
}

#[test]
fn ingestion_keeps_the_guarantees_while_nodes_join_and_fail() {
    run_ingesting(ClusterScenario::draw_with_members(2));
    run_ingesting(ClusterScenario::draw_with_killed_joiner(2));
}

#[test]
fn ingestion_keeps_the_guarantees_of_splits_and_the_archive() {
    run_ingesting(ClusterScenario::draw_with_splits(1));
    run_ingesting(ClusterScenario::draw_with_archive(8));
}

#[test]
fn throttled_join_is_slow_and_a_paused_one_stops() {
    let options = ClusterOptions { moving_bytes_per_shard: 0, ..options(3) };
    let mut cluster = start(&options);
    set(&mut cluster, &json!({ "move_bytes_per_second": 1 }));
    cluster.join_next();
    cluster.drive(10 * SECOND);
    assert!(count_in(&cluster, Stage::Both) > 0, "partitions are being copied");

    set(&mut cluster, &json!({ "moves_paused": true, "move_bytes_per_second": 0 }));
    wait(&mut cluster, "no partition moves", |it| {
        [Stage::Prepared, Stage::Both, Stage::New].iter().all(|stage| count_in(it, *stage) == 0)
    });
    let paused = cluster.map().unwrap();
    cluster.crash(0);
    cluster.start(0);
    cluster.drive(5 * SECOND);
    assert!(paused.partitions_left() > 0 && cluster.map() == Some(paused));

    set(&mut cluster, &json!({ "moves_paused": false }));
    wait_until_settled(&mut cluster, 4);
    check(&mut cluster, options);
}

#[test]
fn decommission_can_be_cancelled_in_each_stage() {
    let options = options(4);
    let mut cluster = start(&options);
    for stage in [Stage::Prepared, Stage::Both, Stage::New] {
        cluster.leave(3);
        wait(&mut cluster, "a partition reaches the stage", |it| count_in(it, stage) > 0);
        cluster.change_members("members.stay", json!({ "node": 4 }).to_string());
        wait_until_settled(&mut cluster, 4);
    }
    check(&mut cluster, options);
}

#[test]
fn pause_suspends_automatic_removal_but_not_a_rebuild() {
    let mut cluster = start(&ClusterOptions { replace_after: Some(2 * SECOND), ..options(4) });
    set(&mut cluster, &json!({ "moves_paused": true }));
    cluster.crash(3);
    cluster.drive(20 * SECOND);
    assert!(cluster.map().is_some_and(|map| map.is_settled() && map.members.len() == 4));
    cluster.replace(3);
    wait_until_settled(&mut cluster, 3);
}

/// The second data centre has the nodes with odd numbers.
#[test]
fn data_centre_that_is_cut_off_is_not_removed() {
    let replace_after = Some(5 * SECOND);
    let mut cluster =
        start(&ClusterOptions { replicas_far: 1, replace_after, clients: 0, ..options(5) });
    let (before, count) = (cluster.map(), cluster.node_count());
    cluster.network().partition(&[1, 3].into(), count);
    cluster.drive(30 * SECOND);
    let now = cluster.now();
    cluster.network().heal(now);
    cluster.drive(10 * SECOND);
    assert_eq!(cluster.map(), before);
}

#[test]
fn chosen_data_centre_changes_metadata_without_the_other() {
    let mut cluster = start(&ClusterOptions { replicas_far: 1, clients: 0, ..options(5) });
    set(&mut cluster, &json!({ "metadata_dc": "far" }));
    wait(&mut cluster, "all nodes know the new metadata nodes", |it| {
        let schemas = it.schemas();
        schemas
            .iter()
            .all(|it| it.map().is_some_and(|map| map.is_settled() && map.holders.len() == 3))
    });
    [0, 2, 4].into_iter().for_each(|node| cluster.crash(node));
    set(&mut cluster, &json!({ "moves_paused": true }));
}
