//! What linearizable requests cost in messages, and that a batch of reads returns only chosen records.

use annulus_cluster::message::batch::BatchMessage;

use super::batches::{assert_nothing_in_flight, begin, finalized, finalized_at, keys, values};
use super::linearizable_offers::offers_in;
use super::*;

const REGISTERS: u32 = 8;
const COUNT: usize = 20;

pub(super) fn with_namespace(mut cluster: Cluster) -> Cluster {
    let settings = Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
    assert_eq!(cluster.create(1, "registers", settings).0, Status::OK);
    cluster.run(2_500 * MS);
    cluster
}

fn put_all(cluster: &mut Cluster, at: u32, keys: &[String], value: &str) {
    let put = |key| match put_of(REGISTERS, key, OperationFlags::default()) {
        Operation::Put(put) => Operation::Put(Put { value: value.as_bytes().into(), ..put }),
        _ => unreachable!("it is a put"),
    };
    for id in begin(cluster, at, keys.iter().map(|key| put(key.as_str()))) {
        assert_eq!(cluster.wait(at, id).0, Status::OK);
    }
    cluster.run(10 * MS);
}

fn begin_gets(cluster: &mut Cluster, keys: &[String]) -> Vec<u64> {
    begin(cluster, 1, keys.iter().map(|key| get_of(REGISTERS, key, OperationFlags::default())))
}

fn is_key_request(bytes: &[u8]) -> bool {
    matches!(PeerMessage::decode(bytes), Ok(PeerMessage::KeyAsk { .. }))
}

fn is_batch(bytes: &[u8]) -> bool {
    BatchMessage::decode(bytes).is_some() || offers_in(bytes).is_some()
}

fn count_in_flight(cluster: &Cluster, is_counted: fn(&[u8]) -> bool) -> usize {
    cluster.nodes.iter().flat_map(|node| &node.inbox).filter(|(_, it)| is_counted(it)).count()
}

/// The first node misses these writes, and does not catch up.
fn put_behind_first_node(cluster: &mut Cluster, keys: &[String], value: &str) {
    cluster.lossy = Some(Lane::Background);
    cluster.cut_off(1);
    put_all(cluster, 2, keys, value);
    cluster.isolated.clear();
    cluster.meet();
    cluster.run(10 * MS);
}

#[test]
fn reads_share_one_message_only_after_finalization() {
    for (cluster, messages) in [(Cluster::new(3), (COUNT, 0)), (finalized(3), (2, 1))] {
        let (mut cluster, keys) = (with_namespace(cluster), keys(COUNT));
        let large = "large".repeat(2_000);
        put_all(&mut cluster, 1, &keys[..COUNT - 2], "v");
        put_all(&mut cluster, 1, &keys[COUNT - 1..], &large);
        let timed = |cluster: &mut Cluster| {
            let server = &mut cluster.nodes[0].server;
            server.end_turn();
            server.slow_log(true).served.values().map(|row| row.count).sum::<u64>()
        };
        timed(&mut cluster);
        let ids = begin_gets(&mut cluster, &keys);
        cluster.turn();
        // After finalization: the leader and the large value, and the followers.
        assert_eq!(
            [is_key_request, is_batch].map(|it| count_in_flight(&cluster, it)),
            <[_; 2]>::from(messages)
        );
        let mut expected = vec![("v".to_owned(), 2); COUNT];
        (expected[COUNT - 2].0, expected[COUNT - 1].0) = (String::new(), large);
        assert_eq!(values(&mut cluster, &ids), expected);
        assert_eq!(timed(&mut cluster), COUNT as u64);
        assert_nothing_in_flight(&mut cluster);
    }
}

#[test]
fn writes_with_different_replicas_share_one_message_per_node() {
    // With two rounds, the leader runs alone.
    assert_one_message_per_node(finalized_at(7, 5), 2);
    assert_one_message_per_node(finalized(7), 0);
}

fn assert_one_message_per_node(cluster: Cluster, single_requests: usize) {
    let mut cluster = with_namespace(cluster);
    let replicas_of = |cluster: &Cluster, key: &str| {
        let partition = Token::of(NamespaceId(REGISTERS), key.as_bytes(), 3).partition(BITS);
        cluster.nodes[0].server.topology().replicas(partition).to_vec()
    };
    let mut keys = keys(400);
    keys.retain(|key| replicas_of(&cluster, key)[0] == NodeId(1));
    // A batch needs a durable ceiling above its ballots.
    let server = &cluster.nodes[0].server;
    let ahead = Timestamp::new(WallMicros(server.cx.wall.0 + 50_000), 0);
    server.shard().ceiling_above(ahead, server.cx.wall).unwrap();
    cluster.run(10 * MS);
    let ids = begin(
        &mut cluster,
        1,
        keys.iter().map(|key| put_of(REGISTERS, key, OperationFlags::default())),
    );
    cluster.turn();
    let batches = |node: &Node| node.inbox.iter().filter(|(_, it)| is_batch(it)).count();
    assert_eq!(cluster.nodes[1..].iter().map(batches).max(), Some(1));
    assert_eq!(count_in_flight(&cluster, is_key_request), single_requests);
    // Only the second node runs, so its votes must count for its own keys and for no other.
    cluster.isolated.extend(3..=7);
    cluster.run(20 * MS);
    let mut chosen = 0;
    for (id, key) in ids.iter().zip(&keys) {
        let is_written = cluster.nodes[0].answers.0.get(id).is_some_and(|it| it.0 == Status::OK);
        assert_eq!(is_written, replicas_of(&cluster, key).contains(&NodeId(2)), "{key}");
        chosen += usize::from(is_written);
    }
    assert!((2..keys.len()).contains(&chosen), "{chosen}");
}

#[test]
fn follower_returns_a_write_that_its_replica_has_missed() {
    for (missed, is_flushed) in [(0..7, false), (3..9, false), (3..9, true)] {
        let (mut cluster, keys) = (with_namespace(finalized(3)), keys(COUNT));
        put_all(&mut cluster, 1, &keys, "old");
        put_behind_first_node(&mut cluster, &keys[missed.clone()], "new");
        for node in cluster.nodes.iter().skip(1).filter(|_| is_flushed) {
            cluster.executor.run(node.server.shard().flush()).unwrap();
        }
        let ids = begin_gets(&mut cluster, &keys);
        cluster.turn();
        assert_eq!(count_in_flight(&cluster, is_batch), 1);
        for (at, (value, _)) in values(&mut cluster, &ids).into_iter().enumerate() {
            assert_eq!(value, if missed.contains(&at) { "new" } else { "old" }, "key {at}");
        }
        assert_nothing_in_flight(&mut cluster);
    }
}

#[test]
fn replica_that_has_lost_its_disk_sends_no_digests() {
    for lost in [2, 3] {
        let (mut cluster, keys) = (with_namespace(finalized(3)), keys(COUNT));
        put_behind_first_node(&mut cluster, &keys, "v");
        cluster.replace_disk(lost);
        cluster.meet();
        cluster.run(10 * MS);
        for id in begin_gets(&mut cluster, &keys) {
            let (status, body) = cluster.wait(1, id);
            assert_eq!(status, Status::OK, "node {lost} is lost");
            assert_eq!(response::ReadReply::decode(&body).unwrap().values[0].value.to_vec(), b"v");
        }
    }
}

#[test]
fn followers_continue_without_a_paused_or_unreachable_replica() {
    for is_paused in [true, false] {
        let (mut cluster, keys) = (with_namespace(finalized(3)), keys(COUNT));
        put_all(&mut cluster, 1, &keys, "v");
        let ids = begin_gets(&mut cluster, &keys);
        cluster.turn();
        let has_batch = |node: &Node| node.inbox.iter().any(|(_, it)| is_batch(it));
        let (target, _) = (1..).zip(&cluster.nodes).find(|(_, it)| has_batch(it)).unwrap();
        cluster.paused = Some(target);
        if !is_paused {
            cluster.cut_off(target);
        }
        cluster.run(if is_paused { 4 * MS } else { 3 * MS / 2 });
        assert_eq!(cluster.nodes[0].answers.0.len(), COUNT);
        assert_eq!(values(&mut cluster, &ids), vec![("v".to_owned(), 2); COUNT]);
        assert!(cluster.nodes[0].server.is_idle());
    }
}

#[test]
fn only_a_key_that_is_written_often_is_reserved() {
    let mut cluster = with_namespace(finalized(3));
    let mut needs_promise = |pause_ms: u64| {
        cluster.run(pause_ms * MS);
        let id =
            begin(&mut cluster, 1, [put_of(REGISTERS, "k", OperationFlags::default())].into_iter());
        let mut requests = 0;
        while !cluster.nodes[0].answers.0.contains_key(&id[0]) {
            cluster.turn();
            requests +=
                count_in_flight(&cluster, |it| is_key_request(it) || offers_in(it).is_some());
        }
        assert_eq!(cluster.wait(1, id[0]).0, Status::OK);
        requests > 0
    };
    assert_eq!([0, 200, 10, 10, 10].map(&mut needs_promise), [true, true, true, false, false]);
}
