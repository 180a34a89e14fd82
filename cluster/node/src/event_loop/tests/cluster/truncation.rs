//! Requests at all nodes while a namespace is truncated, with nodes that learn of it late or not at all.

use annulus_cluster::consensus::holders;
use annulus_cluster::coordinator::PeerStatus;

use super::*;
use crate::metadata::upgrade::Feature;

const PLAIN: OperationFlags = OperationFlags(0);

/// Three nodes at the level that has truncation, with a namespace `data` of this mode.
fn cluster(mode: namespaces::Mode) -> Cluster {
    cluster_of(3, mode)
}

fn cluster_of(count: u32, mode: namespaces::Mode) -> Cluster {
    let mut cluster = Cluster::new(count);
    for node in &cluster.nodes {
        let mut schema = node.services.schema();
        schema.raise(Feature::Truncation.level());
        node.services.set(schema);
    }
    let settings = Settings { mode: Some(mode), ..Settings::default() };
    assert_eq!(cluster.create(1, "data", settings).0, Status::OK);
    cluster.run(3_000 * MS);
    cluster
}

fn truncate() -> AdminCommand {
    AdminCommand::NsTruncate(Named { name: "data".into() })
}

/// The ID that the shards of a node give to the requests of their clients.
fn id_at(cluster: &Cluster, at: u32) -> u32 {
    cluster.nodes[at as usize - 1].server.cx.schema.by_name("data").unwrap().id.0
}

fn begin(cluster: &mut Cluster, at: u32, operation: &Operation<'_>) -> u64 {
    let mut body = Vec::new();
    operation.encode(&mut body);
    cluster.begin(at, operation.opcode(), body)
}

/// A request, with the loop iterations in which it began and ended.
struct Call {
    at: u32,
    id: u64,
    /// The key of a write; `None` reads the key that was written before the truncation.
    written: Option<String>,
    began: u32,
    ended: Option<(u32, Status)>,
}

/// Reads and writes at every node in every loop iteration of a truncation, while node 3 receives its messages `lag`
/// iterations late.
fn calls_during_truncation(cluster: &mut Cluster, lag: usize) -> Vec<Call> {
    assert_eq!(cluster.put(1, id_at(cluster, 1), "old", PLAIN).0, Status::OK);
    let (mut calls, mut delayed) = (Vec::<Call>::new(), std::collections::VecDeque::new());
    let (mut command, mut returned) = (0, None);
    for turn in 0.. {
        if turn == 10 {
            command = cluster.begin_admin(1, &truncate());
        }
        let is_over = returned.is_some_and(|at| turn > at + 10);
        for at in (1..=3).filter(|_| !is_over) {
            let (namespace, key) = (id_at(cluster, at), format!("{lag}-{turn}-{at}"));
            let id = begin(cluster, at, &get_of(namespace, "old", PLAIN));
            calls.push(Call { at, id, written: None, began: turn, ended: None });
            let id = begin(cluster, at, &put_of(namespace, &key, PLAIN));
            calls.push(Call { at, id, written: Some(key), began: turn, ended: None });
        }
        delayed.push_back(std::mem::take(&mut cluster.nodes[2].inbox));
        if delayed.len() > lag {
            cluster.nodes[2].inbox = delayed.pop_front().unwrap();
        }
        cluster.turn();
        for call in calls.iter_mut().filter(|call| call.ended.is_none()) {
            let answer = cluster.nodes[call.at as usize - 1].answers.0.remove(&call.id);
            call.ended = answer.map(|(status, _)| (turn, status));
        }
        if let Some((status, _)) = cluster.nodes[0].answers.0.remove(&command) {
            assert_eq!(status, Status::OK);
            returned = Some(turn);
        }
        if is_over && calls.iter().all(|call| call.ended.is_some()) {
            break;
        }
        assert!(turn < 20_000, "a request was not answered");
    }
    cluster.nodes[2].inbox.splice(0..0, delayed.into_iter().flatten());
    let is_late = |call: &&Call| call.written.is_none() && Some(call.began) > returned;
    assert!(calls.iter().filter(is_late).all(|call| call.ended.unwrap().1 == Status::NOT_FOUND));
    calls
}

#[test]
fn truncation_is_atomic_across_nodes_and_fails_no_request() {
    use namespaces::Mode::{Linearizable, Lww, Siblings};
    for mode in [Lww, Siblings, Linearizable] {
        let mut cluster = cluster(mode);
        for lag in [0, 3, 20] {
            // The moment is after the beginning of each request before it, and before the end of each other one.
            let (mut earliest, mut latest) = (0, u32::MAX);
            for call in calls_during_truncation(&mut cluster, lag) {
                let (ended, mut status) = call.ended.unwrap();
                assert_eq!(status.class(), Class::Answered, "{mode:?}, lag {lag}: {status}");
                if let Some(key) = &call.written {
                    status = cluster.get(2, id_at(&cluster, 2), key, PLAIN).0;
                }
                match (status == Status::OK) == call.written.is_none() {
                    true => earliest = earliest.max(call.began),
                    false => latest = latest.min(ended),
                }
            }
            assert!(
                10 <= earliest && earliest <= latest,
                "{mode:?}, lag {lag}: {earliest} {latest}"
            );
        }
    }
}

/// Runs until node 3 answers, and loses every message that would bring it the schema.
fn wait_without_schema(cluster: &mut Cluster, id: u64) -> Status {
    loop {
        cluster.nodes[2].inbox.retain(|(_, bytes)| {
            !matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Settings { .. }))
        });
        cluster.turn();
        if let Some((status, _)) = cluster.nodes[2].answers.0.remove(&id) {
            return status;
        }
    }
}

#[test]
fn missed_truncation_causes_no_stale_read_or_lost_write() {
    for mode in [namespaces::Mode::Lww, namespaces::Mode::Linearizable] {
        let mut cluster = cluster(mode);
        let old = id_at(&cluster, 3);
        assert_eq!(cluster.put(3, old, "old", PLAIN).0, Status::OK);
        // Its links stay up, as those of a paused process do.
        cluster.run(100 * MS);
        cluster.isolated.insert(3);
        assert_eq!(cluster.admin(1, &truncate()).0, Status::OK);
        cluster.isolated.clear();
        let read = begin(&mut cluster, 3, &get_of(old, "old", PLAIN));
        let write = begin(&mut cluster, 3, &put_of(old, "new", PLAIN));
        assert_ne!(wait_without_schema(&mut cluster, read), Status::OK, "{mode:?}");
        let written = wait_without_schema(&mut cluster, write) == Status::OK;
        assert_eq!(id_at(&cluster, 3), old);
        cluster.run(11_000 * MS);
        let new = id_at(&cluster, 3);
        assert!(!written || cluster.get(1, new, "new", PLAIN).0 == Status::OK, "{mode:?}");
        assert_eq!(cluster.get(3, new, "old", PLAIN).0, Status::NOT_FOUND);
    }
}

#[test]
fn forwarded_request_waits_for_the_schema_with_its_id() {
    let mut cluster = cluster(namespaces::Mode::Lww);
    let next = id_at(&cluster, 2) + 8;
    let write = begin(&mut cluster, 2, &put_of(next, "early", PLAIN));
    let never = begin(&mut cluster, 2, &put_of(next + 8, "early", PLAIN));
    cluster.run(50 * MS);
    assert_eq!(cluster.admin(1, &truncate()).0, Status::OK);
    assert_eq!(cluster.wait(2, write).0, Status::OK);
    assert_eq!(cluster.get(3, next, "early", PLAIN).0, Status::OK);
    assert_eq!(cluster.wait(2, never).0, Status::EXPIRED);
}

#[test]
fn old_records_are_kept_for_in_flight_requests_then_released() {
    let mut cluster = cluster(namespaces::Mode::Lww);
    let old = NamespaceId(id_at(&cluster, 1));
    let is_released = |node: &Node| {
        let cx = &node.server.cx;
        cx.network.truncations.dropped_ranges(&cx.schema).iter().any(|it| it.contains(&old))
    };
    assert_eq!(cluster.admin(1, &truncate()).0, Status::OK);
    assert!(!cluster.nodes.iter().any(is_released));
    cluster.run(5_100 * MS);
    assert!(cluster.nodes.iter().all(is_released));
}

/// Two of five nodes that are a quorum of some partition, while the others can change the schema; and one of those.
fn minority_with_quorum(cluster: &Cluster) -> ([u32; 2], u32) {
    let topology = &cluster.nodes[0].server.cx.network.topology;
    let voters = holders(7, topology.nodes());
    let is_spare = |pair: &&[NodeId]| {
        pair.iter().filter(|node| voters.contains(node)).count() * 2 < voters.len()
    };
    let mut pairs = topology.partitions().map(|partition| &topology.replicas(partition)[..2]);
    let pair = pairs.find(is_spare).unwrap();
    ([pair[0].0, pair[1].0], (1..=5).find(|node| !pair.contains(&NodeId(*node))).unwrap())
}

#[test]
fn truncation_is_refused_if_unreachable_nodes_form_a_quorum() {
    let mut cluster = cluster_of(5, namespaces::Mode::Lww);
    let ([one, other], at) = minority_with_quorum(&cluster);
    cluster.cut_off(one);
    assert_eq!(cluster.admin(at, &truncate()).0, Status::OK);
    let before = id_at(&cluster, at);
    cluster.cut_off(other);
    let (status, body) = cluster.admin(at, &truncate());
    assert_eq!(status, Status::UNAVAILABLE);
    assert!(String::from_utf8_lossy(&body).contains("are a quorum"));
    cluster.run(100 * MS);
    assert_eq!(id_at(&cluster, at), before);
}

#[test]
fn truncation_missed_by_a_quorum_does_not_succeed() {
    let mut cluster = cluster_of(5, namespaces::Mode::Lww);
    let (pair, at) = minority_with_quorum(&cluster);
    cluster.isolated.extend(pair);
    let (status, body) = cluster.admin(at, &truncate());
    assert_eq!(status, Status::MAY_BE_APPLIED);
    let message = String::from_utf8_lossy(&body);
    assert!(message.contains("stored but incomplete") && message.contains("do not repeat"));
}

#[test]
fn request_waiting_for_schema_is_not_overtaken() {
    let mut cluster = cluster(namespaces::Mode::Lww);
    let mut schema = cluster.nodes[0].services.schema();
    let id = schema.create("new", &Settings::sloppy(), Compression::Lz4).unwrap().0;
    let write = begin(&mut cluster, 1, &put_of(id, "k", PLAIN));
    cluster.run(5 * MS);
    for node in &mut cluster.nodes {
        node.services.set(schema.clone());
        node.server.set_schema(Rc::new(schema.clone()));
    }
    // In the loop iteration that brought the schema.
    let Operation::Put(put) = put_of(id, "k", PLAIN) else { unreachable!() };
    let later = Operation::Put(Put { value: b"later".into(), ..put });
    let later = begin(&mut cluster, 1, &later);
    assert_eq!((cluster.wait(1, write).0, cluster.wait(1, later).0), (Status::OK, Status::OK));
    let (_, body) = cluster.get(2, id, "k", PLAIN);
    assert!(body.windows(5).any(|bytes| bytes == b"later"));
}

#[test]
fn paused_node_delays_requests_briefly_and_suspect_not_at_all() {
    for (peer_status, held_ms_max) in [(PeerStatus::Healthy, 600), (PeerStatus::Suspected, 50)] {
        let mut cluster = cluster(namespaces::Mode::Lww);
        let (old, runtime) = (id_at(&cluster, 1), cluster.executor.runtime());
        cluster.isolated.insert(3);
        while cluster.nodes[0].server.cx.health().peer_status(NodeId(3)) < peer_status {
            cluster.turn();
        }
        let command = cluster.begin_admin(1, &truncate());
        while id_at(&cluster, 1) == old {
            cluster.turn();
        }
        let began = runtime.now();
        assert_eq!(cluster.put(1, id_at(&cluster, 1), "k", PLAIN).0, Status::OK);
        assert!(runtime.now().nanos_since(began) < held_ms_max * MS, "{peer_status:?}");
        assert_eq!(cluster.wait(1, command).0, Status::OK);
    }
}

#[test]
fn slow_truncation_on_a_node_fails_no_client_write() {
    use crate::delivery::answer::RedisOperationId;
    use crate::delivery::reply::Target;
    let mut cluster = cluster(namespaces::Mode::Lww);
    let (old, runtime) = (id_at(&cluster, 3), cluster.executor.runtime());
    cluster.begin_admin(1, &truncate());
    // Node 3 receives the schema, but neither confirms it nor passes it to its shard.
    for _ in 0..1_600 {
        cluster.nodes[2].inbox.retain(|(_, bytes)| {
            !matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Forward { .. }))
        });
        cluster.nodes[2].services.changed.set(false);
        cluster.turn();
    }
    assert!(id_at(&cluster, 3) == old && id_at(&cluster, 1) != old);
    let (server, deadline) = (&mut cluster.nodes[2].server, runtime.now().after_nanos(1_000 * MS));
    let mut answer = |_: &Answer<'_>| panic!("the write was not held");
    let client =
        Target::Redis(&mut answer, ConnectionKey(1), RedisOperationId { slot: 0, part: 0 });
    server.replication.coordinate(&mut server.cx, client, deadline, 0, &put_of(old, "k", PLAIN));
    cluster.run(50 * MS);
    cluster.nodes[2].services.changed.set(true);
    cluster.run(100 * MS);
    assert_eq!(cluster.get(1, id_at(&cluster, 1), "k", PLAIN).0, Status::OK);
}
