//! A page of catch-up, rebuild or repair arrives while the memtables are full, and the topology then changes.

use annulus_cluster::message::RecordPage;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::sim::{Fault, Op, Rule};

use super::gate::running;
use super::peer_input::{PEER, REPAIR_ID, empty_seen_set, encoded, intercept, is_refused};
use super::waits::truncate;
use super::*;

const DEFAULT: NamespaceId = NamespaceId(0);

fn record<'a>(cluster: &Cluster, key: &'a [u8], value: &'a [u8], sequence: u64) -> RecordRef<'a> {
    let cx = &cluster.nodes[0].server.cx;
    RecordRef {
        token: Token::of(DEFAULT, key, 3),
        namespace: DEFAULT,
        incarnation: 0,
        kind: Kind::Put,
        dot: Dot { origin: OriginId(9), sequence },
        timestamp: cx.store.clock_now(cx.wall),
        expiry_ms: 0,
        key,
        value: value.into(),
    }
}

fn intercept_page(cluster: &mut Cluster) -> (PeerShard, Vec<u8>) {
    intercept(
        cluster,
        NodeId(1),
        |it| matches!(it, PeerMessage::SyncPage { records, .. } if records.iter().count() > 0),
    )
}

/// `page` brings the key `k` to node 1, which then has no other source.
fn check_page_waits(mut cluster: Cluster, (from, page): (PeerShard, Vec<u8>)) {
    let shard = cluster.nodes[0].server.shard().clone();
    cluster.isolated.insert(1);
    cluster.nodes[0].disk.inject(Rule::nth(Op::Sync, 1, Fault::Delay(4_000 * MS)).on("table"));
    for sequence in 1..200 {
        let filler = format!("filler{sequence}");
        let filler = record(&cluster, filler.as_bytes(), &[7; 20_000], sequence);
        if filler.token.partition(BITS) != Token::of(DEFAULT, b"k", 3).partition(BITS) {
            let _ = shard.merge_in(&filler, cluster.nodes[0].server.cx.wall);
        }
        cluster.turn();
    }
    assert!(shard.has_write_backlog());
    cluster.nodes[0].server.peer_message(from, 1, &page, &mut NoWires);
    cluster.cut_off(1);
    let node = &mut cluster.nodes[0];
    let mut map = ClusterMap::found(7, 0, BITS, node.server.topology().nodes().to_vec());
    map.replace(NodeId(3), 1).unwrap();
    let (mut schema, generation) = (node.services.schema(), map.generation);
    schema.set_map(map);
    node.services.set(schema);
    for is_done in [false, true] {
        cluster.run(3_000 * MS);
        let found =
            cluster.executor.run(shard.get_readable(Token::of(DEFAULT, b"k", 3), DEFAULT, b"k"));
        let is_confirmed = cluster.nodes[0].server.cx.network.fence.confirmed == generation;
        assert_eq!((found.unwrap().is_some(), is_confirmed), (is_done, is_done));
    }
}

#[test]
fn catch_up_page_waits_for_a_flush_and_holds_back_the_topology() {
    let (mut cluster, _) = running(3);
    cluster.isolated.insert(1);
    assert_eq!(cluster.put(2, 0, "k", OperationFlags::default()).0, Status::OK);
    cluster.isolated.clear();
    let page = intercept_page(&mut cluster);
    check_page_waits(cluster, page);
}

#[test]
fn rebuild_page_waits_for_a_flush_and_holds_back_the_topology() {
    let (mut cluster, _) = running(3);
    assert_eq!(cluster.put(1, 0, "k", OperationFlags::default()).0, Status::OK);
    cluster.run(2_000 * MS);
    let (shard, disk) = (cluster.nodes[0].server.shard().clone(), cluster.nodes[0].disk.clone());
    cluster.executor.run(shard.flush()).unwrap();
    let table = disk.files().into_iter().find(|it| it.0.to_string_lossy().ends_with(".sst"));
    disk.flip_bit(&table.unwrap().0, 8 * 10);
    assert!(cluster.executor.run(shard.get(Token::of(DEFAULT, b"k", 3), DEFAULT, b"k")).is_err());
    let page = intercept_page(&mut cluster);
    check_page_waits(cluster, page);
}

#[test]
fn repair_page_waits_for_a_flush_and_holds_back_the_topology() {
    let (cluster, _) = running(3);
    let (record, mut page, mut seen) = (record(&cluster, b"k", b"v", 1), RecordPage::new(), vec![]);
    let partition = record.token.partition(BITS);
    page.push(&record);
    cluster.nodes[0].server.shard().seen(partition).encode(&mut seen);
    let page = PeerMessage::SyncPage {
        id: REPAIR_ID,
        partition,
        records: page.list(),
        next: None,
        seen: &seen,
        helper_incarnation: 1,
    };
    check_page_waits(cluster, (PEER, encoded(&page)));
}

#[test]
fn page_that_crosses_a_truncation_is_not_counted_as_invalid() {
    let (mut cluster, _) = running(3);
    let (record, mut records) = (record(&cluster, b"k", b"v", 1), RecordPage::new());
    records.push(&record);
    let (partition, seen) = (record.token.partition(BITS), empty_seen_set());
    let page = |partition| PeerMessage::SyncPage {
        id: REPAIR_ID,
        partition,
        records: records.list(),
        next: None,
        seen: &seen,
        helper_incarnation: 1,
    };
    assert!(is_refused(&mut cluster, &page(PartitionId(partition.0 ^ 1))));
    truncate(&mut cluster);
    assert!(!is_refused(&mut cluster, &page(partition)));
}
