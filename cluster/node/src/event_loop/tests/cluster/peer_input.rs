//! A replica validates the messages of its peers, and keeps its limits while it serves them.

use annulus_cluster::internal::RebuildPrefix;
use annulus_cluster::message::{ReadResult, RecordPage, Want};
use annulus_engine::Error;
use annulus_engine::model::seen::SeenSet;

use super::*;
use crate::context::TASKS_MAX;

/// The sender of the messages that the tests deliver to node 1.
pub(super) const PEER: PeerShard = PeerShard { node: NodeId(2), shard: 0 };
/// The ID of a repair page that was not requested. `Fetch` IDs have this bit set too.
pub(super) const REPAIR_ID: u64 = 1 << 63;

pub(super) fn encoded(message: &PeerMessage<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

pub(super) fn empty_seen_set() -> Vec<u8> {
    let mut bytes = Vec::new();
    SeenSet::new().encode(&mut bytes);
    bytes
}

/// Delivers a message from [`PEER`] to node 1. Returns whether it was counted as refused.
pub(super) fn is_refused(cluster: &mut Cluster, message: &PeerMessage<'_>) -> bool {
    let bytes = encoded(message);
    assert!(PeerMessage::decode(&bytes).is_ok(), "the message itself is well-formed");
    let server = &mut cluster.nodes[0].server;
    let before = server.cx.metrics.borrow().counters.peer_refused;
    server.peer_message(PEER, 1, &bytes, &mut NoWires);
    server.cx.metrics.borrow().counters.peer_refused > before
}

/// Runs the cluster until a matching message is on its way to `node`, and removes that message.
pub(super) fn intercept(
    cluster: &mut Cluster,
    node: NodeId,
    is_wanted: impl Fn(&PeerMessage<'_>) -> bool,
) -> (PeerShard, Vec<u8>) {
    let found = (0..10_000).find_map(|_| {
        cluster.turn();
        let inbox = &mut cluster.nodes[node.0 as usize - 1].inbox;
        let at = inbox.iter().position(|(_, bytes)| {
            let message =
                RebuildPrefix::decode(bytes).and_then(Result::ok).map_or(&bytes[..], |it| it.1);
            PeerMessage::decode(message).is_ok_and(|it| is_wanted(&it))
        })?;
        Some(inbox.remove(at))
    });
    found.expect("the message is sent")
}

/// Checks that a message is accepted for partition 0, and refused for partitions beyond the ring.
fn check_partition_is_validated<'a>(message_for: impl Fn(PartitionId) -> PeerMessage<'a>) {
    let mut cluster = Cluster::new(3);
    assert!(!is_refused(&mut cluster, &message_for(PartitionId(0))));
    for partition in [1 << BITS, 0xffff].map(PartitionId) {
        let tasks = cluster.nodes[0].server.cx.tasks.len();
        assert!(is_refused(&mut cluster, &message_for(partition)), "{partition:?}");
        assert_eq!(cluster.nodes[0].server.cx.tasks.len(), tasks, "{partition:?}");
    }
    assert_eq!(cluster.put(1, 0, "k", OperationFlags::default()).0, Status::OK);
}

#[test]
fn sync_of_a_partition_beyond_the_ring_is_refused() {
    let seen = empty_seen_set();
    check_partition_is_validated(|partition| PeerMessage::Sync {
        id: 77,
        partition,
        seen: &seen,
        from: Token::MIN,
        after: None,
        bytes_max: 64 << 10,
    });
}

/// A request for the first page of partition 0, in the smallest size.
fn sync_of(seen: &[u8]) -> PeerMessage<'_> {
    let (partition, from) = (PartitionId(0), Token::MIN);
    PeerMessage::Sync { id: 77, partition, seen, from, after: None, bytes_max: 4 << 10 }
}

#[test]
fn sync_starts_no_task_beyond_the_limit() {
    let mut cluster = Cluster::new(3);
    let cx = &cluster.nodes[0].server.cx;
    while cx.tasks.len() < TASKS_MAX {
        cx.spawn(std::future::pending());
    }
    assert!(!is_refused(&mut cluster, &sync_of(&empty_seen_set())));
    assert_eq!(cluster.nodes[0].server.cx.tasks.len(), TASKS_MAX);
}

/// One page scanned the whole partition if the receiver lacked only sequences without records.
#[test]
fn sync_page_ends_after_scanning_many_records_that_the_receiver_has() {
    let mut cluster = Cluster::new(3);
    let is_in_first = |key: &String| {
        Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS) == PartitionId(0)
    };
    for key in (0..).map(|i| format!("{i:01000}")).filter(is_in_first).take(150) {
        assert_eq!(cluster.put(1, 0, &key, OperationFlags::default()).0, Status::OK);
    }
    cluster.run(100 * MS);
    let shard = cluster.nodes[0].server.shard().clone();
    let mut seen = Vec::new();
    shard.seen(PartitionId(0)).encode(&mut seen);
    let mut void = SeenSet::new();
    void.void_up_to(OriginId(9), 5, annulus_engine::model::Timestamp(1));
    shard.adopt_seen(PartitionId(0), &void).unwrap();
    cluster.run(100 * MS);
    assert!(!is_refused(&mut cluster, &sync_of(&seen)));
    let is_page = |it: &PeerMessage<'_>| matches!(it, PeerMessage::SyncPage { id: 77, .. });
    let (_, bytes) = intercept(&mut cluster, PEER.node, is_page);
    let Ok(PeerMessage::SyncPage { records, next, .. }) = PeerMessage::decode(&bytes) else {
        unreachable!("selected by its kind");
    };
    assert_eq!((records.iter().count(), next.is_some()), (0, true));
}

#[test]
fn fetch_of_a_partition_beyond_the_ring_is_refused() {
    check_partition_is_validated(|partition| PeerMessage::Fetch {
        id: REPAIR_ID | 77,
        partition,
        tokens: Vec::new(),
    });
}

#[test]
fn sync_page_of_a_partition_beyond_the_ring_is_refused() {
    let (seen, page) = (empty_seen_set(), RecordPage::new());
    check_partition_is_validated(|partition| PeerMessage::SyncPage {
        id: REPAIR_ID,
        partition,
        records: page.list(),
        next: None,
        seen: &seen,
        helper_incarnation: 1,
    });
}

#[test]
fn tree_request_for_a_partition_beyond_the_ring_is_refused() {
    check_partition_is_validated(|partition| PeerMessage::Tree {
        id: REPAIR_ID | 77,
        partition,
        seen_digest: 0,
        level: 0,
        index: 0,
    });
}

/// Sets the timestamps of all records to zero, if the message is a `SyncPage`.
fn zero_page_timestamps(bytes: &mut Vec<u8>) {
    if let Ok(PeerMessage::SyncPage { id, partition, records, next, seen, helper_incarnation }) =
        PeerMessage::decode(bytes)
    {
        let mut page = RecordPage::new();
        records.iter().for_each(|it| page.push(&RecordRef { timestamp: Timestamp::ZERO, ..it }));
        let records = page.list();
        *bytes = encoded(&PeerMessage::SyncPage {
            id,
            partition,
            records,
            next,
            seen,
            helper_incarnation,
        });
    }
}

#[test]
fn rebuild_completes_with_a_zero_timestamp_from_its_helper() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.put(1, 0, "k", OperationFlags::default()).0, Status::OK);
    cluster.run(100 * MS);
    let (shard, disk) = (cluster.nodes[0].server.shard().clone(), cluster.nodes[0].disk.clone());
    cluster.executor.run(shard.flush()).expect("a disk that works");
    let mut paths = disk.files().into_iter().map(|(path, _)| path);
    let table = paths.find(|path| path.to_string_lossy().ends_with(".sst")).expect("a table");
    // The table begins with its only data block.
    disk.flip_bit(&table, 8 * 10);
    let token = Token::of(NamespaceId(0), b"k", 3);
    let damaged = cluster.executor.run(shard.get(token, NamespaceId(0), b"k"));
    assert!(matches!(damaged, Err(Error::Corrupt { .. })), "{damaged:?}");

    // The first attempts fail while the helper is still catching up, so every page is changed.
    let is_rebuilt = (0..40_000).any(|_| {
        cluster.turn();
        cluster.nodes[0].inbox.iter_mut().for_each(|(_, bytes)| zero_page_timestamps(bytes));
        !shard.is_unknown(token)
    });
    assert!(is_rebuilt);
    let found = cluster.executor.run(shard.get(token, NamespaceId(0), b"k"));
    let found = found.expect("the key is readable").expect("the key exists");
    assert_eq!((found.timestamp, found.value.as_slice()), (Timestamp::ZERO, &b"value"[..]));
}

/// "Absent" would count towards the coordinator's quorum, although another shard may store the key.
#[test]
fn replica_read_of_another_shards_key_is_refused() {
    let mut cluster = Cluster::new(3);
    let token = Token::of(NamespaceId(0), b"k", 3);
    let server = &cluster.nodes[0].server;
    let (only_shard, epoch) = (server.cx.map, server.cx.network.topology.generation());
    let owner = ShardMap::new(0, 2, BITS).shard_of(token);
    for shard in 0..2 {
        let read = PeerMessage::Read {
            id: 77,
            deadline_us: 1_000_000,
            epoch,
            token,
            namespace: NamespaceId(0),
            key: b"k",
            want: Want::Full,
        };
        // The harness runs one shard per node. For this message, the server acts as one shard of two.
        cluster.nodes[0].server.cx.map = ShardMap::new(shard, 2, BITS);
        let was_refused = is_refused(&mut cluster, &read);
        cluster.nodes[0].server.cx.map = only_shard;
        let (_, bytes) =
            intercept(&mut cluster, PEER.node, |it| matches!(it, PeerMessage::ReadDone { .. }));
        let Ok(PeerMessage::ReadDone { id: 77, result }) = PeerMessage::decode(&bytes) else {
            panic!("the reply has the ID of the request")
        };
        if shard == owner {
            assert!(matches!(result, ReadResult::Full { record: None, .. }), "{result:?}");
        } else {
            assert_eq!(result, ReadResult::Refused(Status::BAD_REQUEST.0));
        }
        assert_eq!(was_refused, shard != owner);
    }
}

#[test]
fn read_repair_of_siblings_is_dropped_while_the_task_set_is_full() {
    let mut cluster = Cluster::new(5);
    let settings = Settings { mode: Some(namespaces::Mode::Siblings), ..Settings::default() };
    let (status, reply) = cluster.create(1, "siblings", settings);
    assert_eq!(status, Status::OK);
    let namespace = NamespaceId(u32::try_from(reply["id"].as_u64().unwrap()).unwrap());
    // Node 1 is no replica of the key, so it stores the key's records as hints. It cannot hand them off.
    let ring = Rc::clone(&cluster.nodes[0].server.cx.network.topology);
    let token_of = |key: &str| Token::of(namespace, key.as_bytes(), 3);
    let is_hint = |key: &String| !ring.is_replica_of(token_of(key).partition(BITS), NodeId(1));
    let key = (0..).map(|i| format!("key{i}")).find(is_hint).unwrap();
    let token = token_of(&key);
    cluster.isolated.insert(1);

    // Returns the number of tasks started, whether the record was stored, and whether the quota counts it.
    let repair = |cluster: &mut Cluster, sequence| {
        let hint_bytes = |cluster: &Cluster| {
            cluster.nodes[0].server.snapshot(&Census::default()).gauges.hint_bytes
        };
        let cx = &cluster.nodes[0].server.cx;
        let (tasks, bytes) = (cx.tasks.len(), hint_bytes(cluster));
        let record = RecordRef {
            token,
            namespace,
            incarnation: 1,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(PEER.node.0), sequence },
            timestamp: cx.store.clock_now(cx.wall),
            expiry_ms: 0,
            key: key.as_bytes(),
            value: b"value".into(),
        };
        let write = PeerMessage::Write { id: 0, deadline_us: 1, epoch: ring.generation(), record };
        assert!(!is_refused(cluster, &write));
        let started = cluster.nodes[0].server.cx.tasks.len() - tasks;
        cluster.run(100 * MS);
        let seen = cluster.nodes[0].server.shard().seen(token.partition(BITS));
        (started, seen.contains(record.dot), hint_bytes(cluster) > bytes)
    };
    assert_eq!(repair(&mut cluster, 1), (1, true, true));
    let cx = &cluster.nodes[0].server.cx;
    while cx.tasks.len() < TASKS_MAX {
        cx.spawn(std::future::pending());
    }
    assert_eq!(repair(&mut cluster, 2), (0, false, false));
}
