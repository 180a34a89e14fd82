//! The requests of one loop iteration share their messages, and each gets the answer that it would get alone.

use annulus_cluster::message::batch::BatchMessage;
use annulus_net::wire::response::ReadReply;

use super::*;
use crate::metadata::upgrade::LEVELS;

const COUNT: usize = 20;

pub(super) fn finalized(count: u32) -> Cluster {
    finalized_at(count, LEVELS.highest)
}

pub(super) fn finalized_at(count: u32, level: u16) -> Cluster {
    let mut cluster = Cluster::new(count);
    for node in &cluster.nodes {
        let mut schema = node.services.schema.borrow().clone();
        schema.raise(level);
        node.services.set(schema);
    }
    cluster.run(100 * MS);
    cluster
}

pub(super) fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key:{number}")).collect()
}

/// Sends operations to a node within one loop iteration.
pub(super) fn begin<'a>(
    cluster: &mut Cluster,
    at: u32,
    all: impl Iterator<Item = Operation<'a>>,
) -> Vec<u64> {
    all.map(|operation| {
        let mut body = Vec::new();
        operation.encode(&mut body);
        cluster.begin(at, operation.opcode(), body)
    })
    .collect()
}

fn begin_puts(cluster: &mut Cluster, at: u32, keys: &[String], value: &str) -> Vec<u64> {
    let put = |key| match put_of(0, key, OperationFlags::default()) {
        Operation::Put(put) => Operation::Put(Put { value: value.as_bytes().into(), ..put }),
        _ => unreachable!("it is a put"),
    };
    begin(cluster, at, keys.iter().map(|key| put(key.as_str())))
}

fn begin_gets(cluster: &mut Cluster, keys: &[String]) -> Vec<u64> {
    begin(cluster, 1, keys.iter().map(|key| get_of(0, key, OperationFlags::default())))
}

fn put_all(cluster: &mut Cluster, at: u32, keys: &[String], value: &str) {
    for id in begin_puts(cluster, at, keys, value) {
        assert_eq!(cluster.wait(at, id).0, Status::OK);
    }
    cluster.run(10 * MS);
}

/// The values that these reads of the first node return, each with the number of replicas that it is from.
pub(super) fn values(cluster: &mut Cluster, ids: &[u64]) -> Vec<(String, u8)> {
    let value = |id: &u64| {
        let (status, body) = cluster.wait(1, *id);
        assert_eq!(status.class(), Class::Answered, "{status}");
        let reply = ReadReply::decode(&body).unwrap();
        let bytes = reply.values.first().map(|it| it.value.to_vec()).unwrap_or_default();
        (String::from_utf8(bytes).unwrap(), reply.facts.primaries)
    };
    ids.iter().map(value).collect()
}

fn is_request(bytes: &[u8]) -> bool {
    BatchMessage::decode(bytes).is_some()
        || matches!(
            PeerMessage::decode(bytes),
            Ok(PeerMessage::Write { .. } | PeerMessage::Read { .. })
        )
}

fn requests_in(node: &Node) -> usize {
    node.inbox.iter().filter(|(_, bytes)| is_request(bytes)).count()
}

fn stored_version(cluster: &Cluster, node: usize, key: &str) -> Option<(Timestamp, Dot)> {
    let (shard, namespace) = (cluster.nodes[node - 1].server.shard(), NamespaceId(0));
    let found = shard.get(Token::of(namespace, key.as_bytes(), 3), namespace, key.as_bytes());
    cluster.executor.run(found).unwrap().map(|record| record.as_ref().version())
}

pub(super) fn assert_nothing_in_flight(cluster: &mut Cluster) {
    cluster.run(6_000 * MS);
    for node in &cluster.nodes {
        let health = node.server.cx.health();
        assert!(health.peers().all(|peer| peer.in_flight == 0), "{health:?}");
        assert!(node.server.is_idle() && node.server.load().1 == 0);
    }
}

#[test]
fn writes_share_one_message_per_replica_only_after_finalization() {
    for (mut cluster, messages) in [(Cluster::new(3), COUNT), (finalized(3), 1)] {
        let keys = keys(COUNT);
        let ids = begin_puts(&mut cluster, 1, &keys, "v");
        cluster.turn();
        assert_eq!([1, 2].map(|at| requests_in(&cluster.nodes[at])), [messages; 2]);
        cluster.run(10 * MS);
        for (id, key) in ids.into_iter().zip(&keys) {
            let (status, body) = cluster.wait(1, id);
            let info = response::decode_write(&body).unwrap();
            assert!(status == Status::OK && info.durable >= 2, "{info:?}");
            let version = Some((info.version.timestamp, info.version.dot));
            assert_eq!([1, 2, 3].map(|node| stored_version(&cluster, node, key)), [version; 3]);
        }
        let server = &mut cluster.nodes[0].server;
        server.end_turn();
        assert_eq!(server.cx.metrics.borrow().counters.puts, COUNT as u64);
        assert_nothing_in_flight(&mut cluster);
    }
}

#[test]
fn writes_reach_exactly_the_replicas_of_their_keys() {
    let (mut cluster, keys) = (finalized(5), keys(100));
    put_all(&mut cluster, 1, &keys, "v");
    for key in &keys {
        let partition = Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS);
        let replicas = cluster.nodes[0].server.topology().replicas(partition).to_vec();
        for node in 1..=5 {
            let is_stored = stored_version(&cluster, node as usize, key).is_some();
            assert_eq!(is_stored, replicas.contains(&NodeId(node)), "{key} on {node}");
        }
    }
}

/// Keys of the default namespace that the first node is a replica of, each with its other replicas.
fn keys_of_first_node(cluster: &Cluster) -> (Vec<String>, Vec<Vec<u32>>) {
    let others = |key: String| {
        let partition = Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS);
        let replicas = cluster.nodes[0].server.topology().replicas(partition);
        let others: Vec<_> = replicas.iter().map(|it| it.0).filter(|it| *it != 1).collect();
        (others.len() == 2).then_some((key, others))
    };
    keys(120).into_iter().filter_map(others).unzip()
}

#[test]
fn writes_with_different_replicas_share_one_message_per_node() {
    let mut cluster = finalized(7);
    let (keys, others) = keys_of_first_node(&cluster);
    assert!(others.iter().collect::<BTreeSet<_>>().len() > 6);
    let ids = begin_puts(&mut cluster, 1, &keys, "v");
    cluster.turn();
    assert_eq!(cluster.nodes[1..].iter().map(requests_in).collect::<Vec<_>>(), [1; 6]);
    // Only the second node receives its message, so its reply must count for its own keys and for no other.
    let held: Vec<_> =
        cluster.nodes[2..].iter_mut().map(|it| std::mem::take(&mut it.inbox)).collect();
    cluster.run(20 * MS);
    for (id, others) in ids.iter().zip(&others) {
        assert_eq!(cluster.nodes[0].answers.0.contains_key(id), others.contains(&2), "{others:?}");
    }
    cluster.nodes[2..].iter_mut().zip(held).for_each(|(node, held)| node.inbox.extend(held));
    for id in ids {
        assert_eq!(cluster.wait(1, id).0, Status::OK);
    }
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn reads_with_different_replicas_share_batches_and_survive_any_paused_node() {
    for paused in 2..=7 {
        let mut cluster = finalized(7);
        let (keys, _) = keys_of_first_node(&cluster);
        put_all(&mut cluster, 2, &keys, "old");
        // The first node misses every third write.
        let missed: Vec<_> = keys.iter().step_by(3).cloned().collect();
        cluster.lossy = Some(Lane::Background);
        cluster.paused = Some(1);
        for key in &missed {
            let partition = Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS);
            let replicas = cluster.nodes[0].server.topology().replicas(partition);
            let coordinator = replicas.iter().find(|it| it.0 != 1).unwrap().0;
            put_all(&mut cluster, coordinator, std::slice::from_ref(key), "new");
        }
        cluster.nodes[0].inbox.retain(|(_, bytes)| !is_request(bytes));
        cluster.paused = None;
        cluster.turn();
        cluster.paused = Some(paused);
        let ids = begin_gets(&mut cluster, &keys);
        cluster.turn();
        assert!(cluster.nodes.iter().all(|it| requests_in(it) <= 2), "a leader and its followers");
        cluster.run(100 * MS);
        assert_eq!(cluster.nodes[0].answers.0.len(), keys.len());
        for (key, (value, replicas)) in keys.iter().zip(values(&mut cluster, &ids)) {
            assert_eq!(
                (&*value, replicas >= 2),
                (if missed.contains(key) { "new" } else { "old" }, true),
                "{key}"
            );
        }
        cluster.paused = None;
        assert_nothing_in_flight(&mut cluster);
    }
}

#[test]
fn reads_do_not_follow_a_leader_that_has_only_one_replica_to_choose() {
    let mut cluster = finalized(5);
    let (keys, others) = keys_of_first_node(&cluster);
    cluster.cut_off(3);
    cluster.run(10 * MS);
    cluster.paused = Some(2);
    let with = |wanted: [u32; 2]| {
        let is_wanted =
            |(_, others): &(&String, &Vec<u32>)| wanted.iter().all(|it| others.contains(it));
        keys.iter().zip(&others).find(is_wanted).unwrap().0.clone()
    };
    let ids = begin_gets(&mut cluster, &[with([2, 3]), with([2, 4]), with([2, 5])]);
    cluster.run(30 * MS);
    assert!(ids[1..].iter().all(|id| cluster.nodes[0].answers.0.contains_key(id)));
}

#[test]
fn deletes_do_not_share_the_message_of_puts_that_a_full_replica_refuses() {
    let (mut cluster, keys) = (finalized(3), keys(4));
    let operation = |(at, key): (usize, _)| match put_of(0, key, OperationFlags::default()) {
        Operation::Put(Put { token, namespace, key, options, .. }) if at % 2 == 1 => {
            Operation::Delete(annulus_net::wire::operation::Delete {
                token,
                namespace,
                key,
                options,
            })
        }
        put => put,
    };
    begin(&mut cluster, 1, keys.iter().map(String::as_str).enumerate().map(operation));
    cluster.turn();
    assert_eq!(requests_in(&cluster.nodes[1]), 2);
}

#[test]
fn batch_is_not_acknowledged_without_a_quorum() {
    let mut cluster = finalized(3);
    cluster.cut_off(3);
    cluster.paused = Some(2);
    for id in begin_puts(&mut cluster, 1, &keys(COUNT), "v") {
        assert_eq!(cluster.wait(1, id).0, Status::MAY_BE_APPLIED);
    }
    cluster.paused = None;
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn replica_refuses_a_batch_with_an_invalid_record() {
    let mut cluster = finalized(3);
    cluster.cut_off(3);
    let keys = keys(COUNT);
    let ids = begin_puts(&mut cluster, 1, &keys, "v");
    cluster.turn();
    let (_, bytes) = cluster.nodes[1].inbox.iter_mut().find(|(_, it)| is_request(it)).unwrap();
    // The last byte of the last key.
    let at = bytes.len() - 2;
    bytes[at] ^= 1;
    for id in ids {
        assert_eq!(cluster.wait(1, id).0, Status::MAY_BE_APPLIED);
    }
    assert_eq!(cluster.nodes[1].server.cx.metrics.borrow().counters.peer_refused, 1);
}

#[test]
fn burst_of_batches_stays_within_the_windows() {
    let mut cluster = finalized(3);
    let ids = begin_puts(&mut cluster, 1, &keys(600), "v");
    let health = cluster.nodes[0].server.cx.health();
    assert_eq!(health.peers().map(|peer| peer.in_flight).collect::<Vec<_>>(), [160; 3]);
    for id in ids {
        assert_eq!(cluster.wait(1, id).0, Status::OK);
    }
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn reads_share_one_request_for_digests() {
    let (mut cluster, keys) = (finalized(3), keys(COUNT));
    put_all(&mut cluster, 1, &keys[1..], "v");
    put_all(&mut cluster, 1, &keys[5..6], &"large".repeat(2_000));
    let ids = begin_gets(&mut cluster, &keys);
    cluster.turn();
    // The leader, its followers, and the large value.
    assert_eq!(cluster.nodes.iter().map(requests_in).sum::<usize>(), 3);
    let mut expected = vec![("v".to_owned(), 2); COUNT];
    (expected[0].0, expected[5].0) = (String::new(), "large".repeat(2_000));
    assert_eq!(values(&mut cluster, &ids), expected);
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn read_in_a_batch_returns_a_write_that_its_coordinator_has_missed() {
    // The leader is among the missed keys or not, and the other replicas have them in memory or on disk.
    for (missed, is_flushed) in [(0..7, false), (3..9, false), (3..9, true)] {
        let (mut cluster, keys) = (finalized(3), keys(COUNT));
        put_all(&mut cluster, 1, &keys, "old");
        cluster.lossy = Some(Lane::Background);
        cluster.paused = Some(1);
        put_all(&mut cluster, 2, &keys[missed.clone()], "new");
        cluster.nodes[0].inbox.retain(|(_, bytes)| !is_request(bytes));
        cluster.paused = None;
        for node in cluster.nodes.iter().skip(1).filter(|_| is_flushed) {
            cluster.executor.run(node.server.shard().flush()).unwrap();
        }
        let ids = begin_gets(&mut cluster, &keys);
        for (at, (value, replicas)) in values(&mut cluster, &ids).into_iter().enumerate() {
            assert_eq!(value, if missed.contains(&at) { "new" } else { "old" }, "key {at}");
            assert!(replicas >= 2);
        }
        assert_nothing_in_flight(&mut cluster);
    }
}

#[test]
fn followers_are_hedged_with_their_leader() {
    let (mut cluster, keys) = (finalized(3), keys(COUNT));
    put_all(&mut cluster, 1, &keys, "v");
    let ids = begin_gets(&mut cluster, &keys);
    cluster.turn();
    cluster.paused = (2..=3).find(|id| requests_in(&cluster.nodes[*id as usize - 1]) > 0);
    cluster.run(30 * MS);
    assert_eq!(cluster.nodes[0].answers.0.len(), COUNT);
    assert_eq!(values(&mut cluster, &ids), vec![("v".to_owned(), 2); COUNT]);
    cluster.paused = None;
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn followers_continue_by_themselves_if_their_message_is_lost() {
    let (mut cluster, keys) = (finalized(3), keys(COUNT));
    put_all(&mut cluster, 1, &keys, "v");
    let ids = begin_gets(&mut cluster, &keys);
    cluster.turn();
    for node in &mut cluster.nodes {
        node.inbox.retain(|(_, bytes)| BatchMessage::decode(bytes).is_none());
    }
    cluster.run(5 * MS);
    assert_eq!(cluster.nodes[0].answers.0.len(), COUNT);
    assert_eq!(values(&mut cluster, &ids), vec![("v".to_owned(), 2); COUNT]);
}

#[test]
fn repeated_digests_of_one_replica_count_once() {
    let (mut cluster, keys) = (finalized(3), keys(COUNT));
    cluster.paused = Some(3);
    let get = |key| match get_of(0, key, OperationFlags::default()) {
        Operation::Get(get) => Operation::Get(Get { level: Level::All, ..get }),
        _ => unreachable!("it is a get"),
    };
    let ids = begin(&mut cluster, 1, keys.iter().map(|key| get(key.as_str())));
    cluster.turn();
    cluster.nodes[1].inbox.extend_from_within(..);
    cluster.run(10 * MS);
    assert!(cluster.nodes[0].answers.0.is_empty());
    cluster.paused = None;
    assert_eq!(values(&mut cluster, &ids), vec![(String::new(), 3); COUNT]);
}

#[test]
fn each_request_of_a_batch_is_timed_once() {
    let (mut cluster, keys) = (finalized(3), keys(COUNT));
    put_all(&mut cluster, 1, &keys, "v");
    let ids = begin_gets(&mut cluster, &keys);
    values(&mut cluster, &ids);
    let server = &mut cluster.nodes[0].server;
    server.end_turn();
    let timed: u64 = server.slow_log(false).served.values().map(|row| row.count).sum();
    assert_eq!(timed, 2 * COUNT as u64);
}
