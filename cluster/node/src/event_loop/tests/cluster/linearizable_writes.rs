//! Linearizable writes of one loop iteration share their messages, and each gets the answer that it would get alone.

use annulus_cluster::message::batch::BatchMessage;
use annulus_cluster::message::{Reason, WriteResult};
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::{Condition, OnceId, Version};

use super::batches::{assert_nothing_in_flight, begin, finalized, finalized_at};
use super::linearizable_batches::with_namespace;
use super::*;
use crate::health::{Fault as NodeFault, Faults};
use crate::metadata::upgrade::Feature;

pub(super) const REGISTERS: NamespaceId = NamespaceId(8);
const COUNT: usize = 12;

/// Its batches take two rounds.
pub(super) fn without_offers() -> Cluster {
    finalized_at(3, Feature::Offers.level() - 1)
}

/// A cluster, and keys whose first replica is its first node.
pub(super) fn prepared(cluster: Cluster) -> (Cluster, Vec<String>) {
    let cluster = with_namespace(cluster);
    let topology = &cluster.nodes[0].server.cx.network.topology;
    let is_first = |key: &String| topology.replicas(token(key).partition(BITS))[0] == NodeId(1);
    let keys = (0..).map(|number| format!("key:{number}")).filter(is_first).take(COUNT).collect();
    (cluster, keys)
}

pub(super) fn token(key: &str) -> Token {
    Token::of(REGISTERS, key.as_bytes(), 3)
}

pub(super) fn if_absent() -> WriteOptions<'static> {
    WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() }
}

pub(super) fn begin_puts(
    cluster: &mut Cluster,
    at: u32,
    keys: &[String],
    options: WriteOptions<'_>,
) -> Vec<u64> {
    let puts = keys.iter().map(|key| match put_of(REGISTERS.0, key, OperationFlags::default()) {
        Operation::Put(put) => Operation::Put(Put { options, ..put }),
        _ => unreachable!("it is a put"),
    });
    begin(cluster, at, puts)
}

pub(super) fn statuses(cluster: &mut Cluster, ids: &[u64]) -> Vec<Status> {
    ids.iter().map(|id| cluster.wait(1, *id).0).collect()
}

/// The versions of writes that must succeed.
pub(super) fn written(cluster: &mut Cluster, at: u32, ids: &[u64]) -> Vec<Version> {
    let version = |id: &u64| {
        let (status, body) = cluster.wait(at, *id);
        assert_eq!(status, Status::OK, "{:?}", response::decode_failure(status, &body));
        response::decode_write(&body).unwrap().version
    };
    ids.iter().map(version).collect()
}

pub(super) fn put_all(
    cluster: &mut Cluster,
    at: u32,
    keys: &[String],
    options: WriteOptions<'_>,
) -> Vec<Version> {
    let ids = begin_puts(cluster, at, keys, options);
    written(cluster, at, &ids)
}

/// The versions that clients see of the records of one node.
pub(super) fn stored(cluster: &Cluster, node: usize, keys: &[String]) -> Vec<Version> {
    let version = |key: &String| {
        let found =
            cluster.nodes[node - 1].server.shard().get(token(key), REGISTERS, key.as_bytes());
        let record = cluster.executor.run(found).unwrap()?;
        let (timestamp, dot) = annulus_cluster::linearizable::value::version_of(&record.as_ref());
        Some(Version { timestamp, dot })
    };
    keys.iter().filter_map(version).collect()
}

/// Runs until a batch of proposals is about to reach the second node. Returns the IDs of the proposals.
pub(super) fn run_until_proposed(cluster: &mut Cluster) -> Vec<u64> {
    let ids = |(_, bytes): &(PeerShard, Vec<u8>)| match BatchMessage::decode(bytes) {
        Some(Ok(BatchMessage::KeyAccepts(it))) => {
            Some(it.proposals().map(|it| it.unwrap().id).collect())
        }
        _ => None,
    };
    let found = (0..20).find_map(|_| {
        cluster.turn();
        cluster.nodes[1].inbox.iter().find_map(ids)
    });
    found.expect("the followers are proposed")
}

#[test]
fn writes_share_their_messages_only_after_finalization() {
    // After finalization: those of the leader, and as many for all followers.
    for (cluster, expected) in [(Cluster::new(3), 8 * COUNT), (without_offers(), 8 + 8)] {
        let (mut cluster, keys) = prepared(cluster);
        let timed = |cluster: &mut Cluster| {
            let server = &mut cluster.nodes[0].server;
            server.end_turn();
            server.slow_log(true).served.values().map(|row| row.count).sum::<u64>()
        };
        timed(&mut cluster);
        let is_counted = |(_, bytes): &&(PeerShard, Vec<u8>)| {
            let name = PeerMessage::decode(bytes).map_or("key_batch", |it| it.name());
            name.starts_with("key_") || name == "write_done"
        };
        let (ids, mut messages) = (begin_puts(&mut cluster, 1, &keys, if_absent()), 0);
        for _ in 0..40 {
            cluster.turn();
            messages += cluster.nodes.iter().flat_map(|it| &it.inbox).filter(is_counted).count();
        }
        assert_eq!(messages, expected);
        let versions = written(&mut cluster, 1, &ids);
        (1..=3).for_each(|node| assert_eq!(stored(&cluster, node, &keys), versions));
        assert_eq!(timed(&mut cluster), COUNT as u64);
        assert_eq!(cluster.nodes[0].server.cx.metrics.borrow().counters.puts, COUNT as u64);
        assert_nothing_in_flight(&mut cluster);
    }
}

#[test]
fn follower_never_builds_on_a_record_that_only_its_proposer_has() {
    for is_flushed in [false, true] {
        let (mut cluster, keys) = prepared(finalized(3));
        let once = Some(OnceId { client: 1, number: cluster.executor.runtime().wall().0 });
        let retried = WriteOptions { once, ..WriteOptions::default() };
        cluster.lossy = Some(Lane::Background);
        cluster.cut_off(1);
        let missed = put_all(&mut cluster, 2, &keys[2..10], retried);
        cluster.isolated.clear();
        cluster.meet();
        cluster.run(200 * MS);
        for node in cluster.nodes.iter().skip(1).filter(|_| is_flushed) {
            cluster.executor.run(node.server.shard().flush()).unwrap();
        }
        assert_eq!(stored(&cluster, 1, &keys), []);
        let conditional = begin_puts(&mut cluster, 1, &keys[..6], if_absent());
        let blind = begin_puts(&mut cluster, 1, &keys[6..], WriteOptions::default());
        let expected = [[Status::OK; 2].as_slice(), &[Status::CONDITION_FALSE; 4]].concat();
        assert_eq!(statuses(&mut cluster, &conditional), expected);
        written(&mut cluster, 1, &blind);
        // The keys still remember the writes that the proposer has missed.
        assert_eq!(put_all(&mut cluster, 1, &keys[2..10], retried), missed);
    }
}

#[test]
fn follower_remembers_its_idempotency_key_and_earlier_ones() {
    let (mut cluster, keys) = prepared(finalized(3));
    let number = cluster.executor.runtime().wall().0;
    let [first, second] = [1, 2].map(|client| WriteOptions {
        once: Some(OnceId { client, number }),
        ..WriteOptions::default()
    });
    let mut put = |options| {
        cluster.run(200 * MS);
        put_all(&mut cluster, 1, &keys, options)
    };
    let versions = [first, second].map(&mut put);
    assert_ne!(versions[0], versions[1]);
    assert_eq!([first, second].map(&mut put), versions);
}

#[test]
fn writes_of_one_key_keep_their_order_and_reserve_it() {
    let (mut cluster, keys) = prepared(without_offers());
    let twice = [&keys[..], &keys[..]].concat();
    let ids = begin_puts(&mut cluster, 1, &twice, WriteOptions::default());
    assert_eq!(run_until_proposed(&mut cluster).len(), COUNT - 1);
    let is_request = |(_, bytes): &(PeerShard, Vec<u8>)| {
        matches!(PeerMessage::decode(bytes), Ok(PeerMessage::KeyAsk { .. }))
    };
    for _ in 0..40 {
        cluster.turn();
        assert!(!cluster.nodes[1].inbox.iter().any(is_request));
    }
    let versions = written(&mut cluster, 1, &ids);
    assert_eq!(stored(&cluster, 2, &keys), versions[COUNT..]);
}

#[test]
fn follower_recognizes_its_own_write_after_its_votes_were_lost() {
    let (mut cluster, keys) = prepared(without_offers());
    let ids = begin_puts(&mut cluster, 1, &keys, if_absent());
    run_until_proposed(&mut cluster);
    cluster.nodes[2].inbox.clear();
    for node in [2, 3] {
        cluster.nodes[0].server.peer_interrupted(NodeId(node));
    }
    let versions = written(&mut cluster, 1, &ids);
    assert_eq!(stored(&cluster, 2, &keys), versions);
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn followers_use_and_reach_replicas_that_read_their_keys_from_disk() {
    for flushed in [&[3][..], &[2, 3]] {
        let (mut cluster, keys) = prepared(finalized(3));
        put_all(&mut cluster, 1, &keys, WriteOptions::default());
        cluster.run(200 * MS);
        for node in flushed.iter().map(|id| &cluster.nodes[id - 1]) {
            cluster.executor.run(node.server.shard().flush()).unwrap();
        }
        cluster.lossy = Some(Lane::Background);
        cluster.nodes[2].disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(20 * MS)).forever());
        let versions = put_all(&mut cluster, 1, &keys, WriteOptions::default());
        cluster.run(100 * MS);
        (1..=3).for_each(|node| assert_eq!(stored(&cluster, node, &keys), versions));
    }
}

#[test]
fn proposals_are_sent_again_to_a_busy_replica() {
    let (mut cluster, keys) = prepared(without_offers());
    cluster.paused = Some(3);
    let ids = begin_puts(&mut cluster, 1, &keys, if_absent());
    for id in run_until_proposed(&mut cluster) {
        let (mut bytes, result) =
            (Vec::new(), WriteResult::Refused(Status::BUSY.0, Reason::Status));
        PeerMessage::WriteDone { id, result }.encode(&mut bytes);
        cluster.nodes[0].inbox.push((PeerShard { node: NodeId(2), shard: 0 }, bytes));
    }
    cluster.nodes[1].inbox.retain(|(_, bytes)| BatchMessage::decode(bytes).is_none());
    cluster.run(20 * MS);
    assert_eq!(cluster.nodes[0].answers.0.len(), 1);
    cluster.run(20 * MS);
    assert_eq!(cluster.nodes[0].answers.0.len(), COUNT);
    assert_eq!(written(&mut cluster, 1, &ids), stored(&cluster, 2, &keys));
}

#[test]
fn follower_without_a_majority_reports_whether_it_was_proposed() {
    for (is_proposed, expected) in [(false, Status::UNAVAILABLE), (true, Status::MAY_BE_APPLIED)] {
        let (mut cluster, keys) = prepared(without_offers());
        let ids = begin_puts(&mut cluster, 1, &keys, if_absent());
        if is_proposed {
            run_until_proposed(&mut cluster);
        }
        cluster.isolated.insert(1);
        assert_eq!(statuses(&mut cluster, &ids), [expected; COUNT]);
        assert_eq!(stored(&cluster, 1, &keys).len(), if is_proposed { COUNT } else { 0 });
        assert!(cluster.nodes[0].server.replication.is_idle());
    }
}

#[test]
fn followers_leave_a_stalled_proposer_unless_they_are_proposed() {
    for (is_proposed, waited_ms, expected) in [
        (false, 1_100, Status::OK),
        (false, 1_500, Status::BUSY),
        (true, 1_100, Status::MAY_BE_APPLIED),
    ] {
        let (mut cluster, keys) = prepared(without_offers());
        let ids = begin_puts(&mut cluster, 1, &keys, if_absent());
        if is_proposed {
            run_until_proposed(&mut cluster);
        }
        cluster.isolated.insert(1);
        cluster.run(10 * MS);
        cluster.isolated.clear();
        cluster.run(waited_ms * MS);
        assert!(ids.iter().all(|id| !cluster.nodes[0].answers.0.contains_key(id)));
        let stalled = Faults::default().with(NodeFault::DiskStalled, true);
        cluster.nodes[0].server.note_condition(stalled, None);
        assert_eq!(statuses(&mut cluster, &ids), [expected; COUNT]);
        assert_nothing_in_flight(&mut cluster);
        assert_eq!(stored(&cluster, 1, &keys).is_empty(), expected == Status::BUSY);
    }
}
