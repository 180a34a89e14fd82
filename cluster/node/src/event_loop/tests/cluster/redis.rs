//! Which node gets the changes of a Redis client, and how they meet the writes of native clients.

use annulus_net::wire::operation::Delete;
use annulus_redis::internal::script::Digest;

use super::*;
use crate::delivery::mesh::EXTENSION_WRITE;
use crate::metadata::upgrade::Feature;

const CONNECTION: ConnectionKey = ConnectionKey(1);

/// Three nodes of which only the first runs scripts, so the others refuse a change with a script as unsupported. Also
/// returns a key whose first replica is node 2.
fn cluster_and_key() -> (Cluster, String) {
    let mut cluster = Cluster::new(3);
    let (status, reply) = cluster.create(1, "redis-0", Settings::sloppy());
    assert_eq!(status, Status::OK);
    cluster.run(100 * MS);
    let namespace = NamespaceId(u32::try_from(reply["id"].as_u64().unwrap()).unwrap());
    let server = &mut cluster.nodes[0].server;
    server.serve_redis_scripts(Arc::default());
    server.accepted_redis(CONNECTION, None, false);
    let key = cluster.key_with_first_replica(namespace, 2);
    (cluster, key)
}

/// Sends a command to the first node. Returns the nodes that receive its change.
fn receivers(cluster: &mut Cluster, command: &str) -> Vec<u32> {
    let bytes = format!("{command}\r\n").into_bytes();
    cluster.nodes[0].server.received_redis(CONNECTION, &bytes, &mut Vec::new(), 0);
    let is_change = |(_, bytes): &(PeerShard, Vec<u8>)| {
        let message = PeerMessage::decode(bytes);
        matches!(message, Ok(PeerMessage::Forward { opcode, .. }) if opcode == EXTENSION_WRITE.request())
    };
    let mut receivers = Vec::new();
    for _ in 0..2_000 {
        cluster.turn();
        // A link is broken for one loop iteration only.
        cluster.broken = None;
        let nodes = (1..).zip(&cluster.nodes);
        receivers.extend(nodes.filter(|(_, it)| it.inbox.iter().any(is_change)).map(|(id, _)| id));
    }
    receivers
}

#[test]
fn node_that_refuses_a_redis_change_gets_none_for_a_while() {
    let (mut cluster, key) = cluster_and_key();
    assert_eq!(receivers(&mut cluster, &format!("EVAL 'return 1' 1 {key}")), [2]);
    assert_eq!(receivers(&mut cluster, &format!("INCR {key}")), [0; 0]);
    cluster.run(10_000 * MS);
    assert_eq!(receivers(&mut cluster, &format!("INCR {key}")), [2]);
}

#[test]
fn set_wins_over_a_change_that_a_node_with_a_fast_clock_has_made() {
    let mut cluster = Cluster::new(3);
    let (_, reply) = cluster.create(1, "redis-0", Settings::sloppy());
    cluster.run(2_500 * MS);
    let namespace = NamespaceId(u32::try_from(reply["id"].as_u64().unwrap()).unwrap());
    let topology = Rc::clone(&cluster.nodes[0].server.cx.network.topology);
    let replicas =
        |key: &String| topology.replicas(Token::of(namespace, key.as_bytes(), 3).partition(BITS));
    let key = (0..1_000)
        .map(|it| format!("key{it}"))
        .find(|it| replicas(it)[1..].contains(&NodeId(1)))
        .unwrap();
    let first = replicas(&key)[0].0;
    cluster.executor.runtime_of(first).set_wall_offset(300_000);
    cluster.nodes[0].server.accepted_redis(CONNECTION, None, false);
    cluster.lossy = Some(Lane::Background);
    for command in [format!("INCR {key}\r\n"), format!("SET {key} last\r\n")] {
        cluster.nodes[0].server.received_redis(CONNECTION, command.as_bytes(), &mut Vec::new(), 0);
        for _ in 0..60 {
            cluster.turn();
            // The client's node misses the write of the change.
            cluster.nodes[0].inbox.retain(|(_, it)| {
                !matches!(PeerMessage::decode(it), Ok(PeerMessage::Write { .. }))
            });
        }
    }
    let (_, body) = cluster.get(first, namespace.0, &key, OperationFlags::default());
    assert_eq!(response::ReadReply::decode(&body).unwrap().values[0].value.to_vec(), b"last");
}

/// The change must not go to node 3, whose refusal would count against node 2.
#[test]
fn unsent_redis_change_does_not_count_against_its_node() {
    let (mut cluster, key) = cluster_and_key();
    cluster.broken = Some(NodeId(2));
    let script = format!("EVAL \"return redis.call('incr', KEYS[1])\" 1 {key}");
    let first = receivers(&mut cluster, &script);
    let namespace = cluster.nodes[0].server.cx.schema.by_name("redis-0").unwrap().id.0;
    let (status, _) = cluster.get(1, namespace, &key, OperationFlags::default());
    assert_eq!(status, Status::OK, "the script has run");
    assert_eq!(receivers(&mut cluster, &format!("INCR {key}")), [2]);
    assert_eq!(first, [0; 0], "the first node has queued the script itself");
}

/// A node of format version 3 would apply the other commands after it has aborted a script.
#[test]
fn transaction_with_a_script_is_not_forwarded_before_finalization() {
    let (mut cluster, key) = cluster_and_key();
    let transaction = format!("MULTI\r\nINCR {key}\r\nEVAL 'return 1' 1 {key}\r\nEXEC");
    assert_eq!(receivers(&mut cluster, &transaction), [0; 0]);
    assert_eq!(receivers(&mut cluster, &format!("MULTI\r\nINCR {key}\r\nEXEC")), [2]);
}

/// The delete stands for a put and a delete. It either follows the transaction or aborts it, so the key is absent.
#[test]
fn watch_notices_a_native_delete_in_any_step_of_exec() {
    for mode in [namespaces::Mode::Lww, namespaces::Mode::Linearizable] {
        let mut cluster = Cluster::new(3);
        for node in &cluster.nodes {
            let mut schema = node.services.schema();
            schema.raise(Feature::Absence.level());
            node.services.set(schema);
        }
        let (_, reply) =
            cluster.create(1, "redis-0", Settings { mode: Some(mode), ..Settings::default() });
        cluster.run(3_000 * MS);
        let id = u32::try_from(reply["id"].as_u64().unwrap()).unwrap();
        cluster.nodes[0].server.accepted_redis(CONNECTION, None, false);
        let send = |cluster: &mut Cluster, lines: String| {
            cluster.nodes[0].server.received_redis(
                CONNECTION,
                lines.as_bytes(),
                &mut Vec::new(),
                0,
            );
        };
        // Without a delete, the transaction is applied.
        for turns in (0..10).map(Some).chain([None]) {
            let (key, namespace) = (format!("key{turns:?}"), NamespaceId(id));
            let token = Token::of(namespace, key.as_bytes(), 3);
            let first =
                cluster.nodes[0].server.cx.network.topology.replicas(token.partition(BITS))[0];
            send(&mut cluster, format!("WATCH {key}\r\n"));
            cluster.run(20 * MS);
            send(&mut cluster, format!("MULTI\r\nSET {key} 1\r\nEXEC\r\n"));
            if let Some(turns) = turns {
                (0..turns).for_each(|_| cluster.turn());
                let options = WriteOptions::default();
                let delete = Delete { token, namespace, key: key.as_bytes(), options };
                assert_eq!(cluster.operation(first.0, &Operation::Delete(delete)).0, Status::OK);
            }
            cluster.run(100 * MS);
            let expected = if turns.is_some() { Status::NOT_FOUND } else { Status::OK };
            assert_eq!(
                cluster.get(1, id, &key, OperationFlags::default()).0,
                expected,
                "{mode:?} {turns:?}"
            );
        }
    }
}

/// Pauses node 2 while a change for its key waits there, resumes it, and returns the status of a read of that key.
fn status_after_pause(cluster: &mut Cluster, key: &str, pause_nanos: u64) -> Status {
    cluster.paused = Some(2);
    let command = format!("INCR {key}\r\n");
    cluster.nodes[0].server.received_redis(CONNECTION, command.as_bytes(), &mut Vec::new(), 0);
    cluster.run(pause_nanos);
    cluster.paused = None;
    cluster.run(3_000 * MS);
    let namespace = cluster.nodes[0].server.cx.schema.by_name("redis-0").unwrap().id.0;
    cluster.get(1, namespace, key, OperationFlags::default()).0
}

#[test]
fn redis_change_is_dropped_if_its_sender_gave_up_during_a_pause() {
    let (mut cluster, key) = cluster_and_key();
    assert_eq!(status_after_pause(&mut cluster, &key, 15_000 * MS), Status::NOT_FOUND);
}

#[test]
fn redis_change_is_applied_if_its_sender_still_waits_after_a_pause() {
    for pause_ms in [200, 2_050] {
        let (mut cluster, key) = cluster_and_key();
        assert_eq!(status_after_pause(&mut cluster, &key, pause_ms * MS), Status::OK, "{pause_ms}");
        assert_eq!(receivers(&mut cluster, &format!("INCR {key}")), [2], "{pause_ms}");
    }
}

#[test]
fn pipelined_lww_sets_do_not_wait_for_a_paused_first_replica() {
    let (mut cluster, key) = cluster_and_key();
    cluster.paused = Some(2);
    let commands = format!("SET {key} a\r\nSET {key} b\r\nGET {key}\r\nSET {key} c EX 100");
    assert!(execute(&mut cluster, 1, &commands) < 100 * MS);
    assert_eq!(stored(&mut cluster, &key), ("c".to_owned(), true));
}

/// One clock must order them.
#[test]
fn lww_set_that_is_held_behind_a_change_follows_it_to_the_first_replica() {
    let (mut cluster, key) = cluster_and_key();
    let commands = format!("INCR {key}\r\nGET {key}\r\nSET {key} last");
    assert_eq!(receivers(&mut cluster, &commands), [2, 2]);
    assert_eq!(stored(&mut cluster, &key).0, "last");
    assert_eq!(receivers(&mut cluster, &format!("GET {key}\r\nSET {key} again")), [0; 0]);
}

/// Three finalized nodes with a linearizable database, and a key whose first replica is this node.
fn linearizable_cluster_and_key(first: u32) -> (Cluster, String) {
    let mut cluster = Cluster::new(3);
    for node in &cluster.nodes {
        let mut schema = node.services.schema();
        schema.raise(Feature::Absence.level());
        node.services.set(schema);
    }
    let mode = Some(namespaces::Mode::Linearizable);
    let (_, reply) = cluster.create(1, "redis-0", Settings { mode, ..Settings::default() });
    cluster.run(3_000 * MS);
    let namespace = NamespaceId(u32::try_from(reply["id"].as_u64().unwrap()).unwrap());
    let server = &mut cluster.nodes[0].server;
    server.accepted_redis(CONNECTION, None, false);
    let key = cluster.key_with_first_replica(namespace, first);
    (cluster, key)
}

/// Sends each command on a new connection of the first node. Returns the nodes that queue a change meanwhile.
fn queueing_nodes(cluster: &mut Cluster, commands: &[String]) -> BTreeSet<u32> {
    for (connection, command) in (2..).map(ConnectionKey).zip(commands) {
        let server = &mut cluster.nodes[0].server;
        server.accepted_redis(connection, None, false);
        server.received_redis(connection, format!("{command}\r\n").as_bytes(), &mut Vec::new(), 0);
    }
    let mut nodes = BTreeSet::new();
    for _ in 0..400 {
        cluster.turn();
        cluster.broken = None;
        let all = (1..).zip(&cluster.nodes);
        nodes.extend(all.filter(|it| !it.1.server.redis.queues.is_empty()).map(|it| it.0));
    }
    assert!(cluster.nodes[0].server.redis.sessions.values().all(|it| it.is_idle()));
    nodes
}

/// The value of a key, and whether it expires.
fn stored(cluster: &mut Cluster, key: &str) -> (String, bool) {
    let namespace = cluster.nodes[0].server.cx.schema.by_name("redis-0").unwrap().id.0;
    let (_, body) = cluster.get(1, namespace, key, OperationFlags::default());
    let found = annulus_net::wire::response::decode_first_value(&body).unwrap().1.unwrap();
    (String::from_utf8(found.value.to_vec()).unwrap(), found.expiry_ms != 0)
}

#[test]
fn linearizable_set_is_queued_only_if_its_key_is_busy() {
    for first in [1, 2] {
        let (mut cluster, key) = linearizable_cluster_and_key(first);
        let cluster = &mut cluster;
        // The first forward to a node is repeated with that node's clock.
        assert_eq!(queueing_nodes(cluster, &[format!("SET {key} a EX 100")]), [].into());
        assert_eq!(stored(cluster, &key), ("a".to_owned(), true));
        let sets = ["b", "c", "1"].map(|value| format!("SET {key} {value}"));
        assert_eq!(queueing_nodes(cluster, &sets), [first].into());
        assert_eq!(stored(cluster, &key), ("1".to_owned(), false));
        queueing_nodes(cluster, &[format!("SET {key} 5\r\nSET {key} 7\r\nINCR {key}")]);
        assert_eq!(stored(cluster, &key).0, "8");
    }
}

#[test]
fn unsent_linearizable_set_is_queued_by_its_own_node_before_later_commands() {
    let (mut cluster, key) = linearizable_cluster_and_key(2);
    cluster.broken = Some(NodeId(2));
    let commands = [format!("SET {key} first px 100000\r\nAPPEND {key} +second")];
    assert!(queueing_nodes(&mut cluster, &commands).contains(&1));
    assert_eq!(stored(&mut cluster, &key), ("first+second".to_owned(), true));
}

const SCRIPT: &str = "return redis.call('incr', KEYS[1])";

/// Three nodes that run scripts, each with one connection.
fn cluster_with_scripts() -> Cluster {
    let (mut cluster, _) = cluster_and_key();
    for node in &mut cluster.nodes[1..] {
        node.server.serve_redis_scripts(Arc::default());
        node.server.accepted_redis(CONNECTION, None, false);
    }
    cluster
}

/// Sends commands to a node, and returns how long it takes to reply to all of them, in nanoseconds.
fn execute(cluster: &mut Cluster, node: usize, commands: &str) -> u64 {
    let (bytes, begin) = (format!("{commands}\r\n"), cluster.executor.runtime().now());
    cluster.nodes[node - 1].server.received_redis(CONNECTION, bytes.as_bytes(), &mut Vec::new(), 0);
    for _ in 0..10_000 {
        let sessions = &mut cluster.nodes[node - 1].server.redis.sessions;
        if sessions.get_mut(CONNECTION).is_some_and(|it| it.is_idle() && !it.is_blocked) {
            return cluster.executor.runtime().now().nanos_since(begin);
        }
        cluster.turn();
    }
    panic!("node {node} has not replied to {commands}");
}

/// For each node, whether its cache contains [`SCRIPT`].
fn caches(cluster: &mut Cluster) -> Vec<bool> {
    let scripts = cluster.nodes.iter_mut().map(|it| it.server.redis.scripts.as_mut());
    scripts.map(|it| it.unwrap().find(Digest::of(SCRIPT.as_bytes())).is_some()).collect()
}

fn exists(cluster: &mut Cluster, key: &str) -> bool {
    let namespace = cluster.nodes[0].server.cx.schema.by_name("redis-0").unwrap().id.0;
    cluster.get(1, namespace, key, OperationFlags::default()).0 == Status::OK
}

#[test]
fn script_load_and_flush_reach_every_node_before_their_reply() {
    let mut cluster = cluster_with_scripts();
    let load = format!("SCRIPT LOAD \"{SCRIPT}\"");
    for load in [format!("MULTI\r\n{load}\r\nEXEC"), load] {
        execute(&mut cluster, 1, &load);
        assert_eq!(caches(&mut cluster), [true; 3], "{load}");
        execute(&mut cluster, 2, "SCRIPT FLUSH");
        assert_eq!(caches(&mut cluster), [false; 3], "{load}");
    }
    execute(&mut cluster, 3, &format!("EVALSHA {} 1 k", Digest::of(SCRIPT.as_bytes())));
    assert!(!exists(&mut cluster, "k"));
}

#[test]
fn restarted_node_fetches_a_script_although_another_node_is_paused() {
    let mut cluster = cluster_with_scripts();
    execute(&mut cluster, 1, &format!("SCRIPT LOAD \"{SCRIPT}\""));
    let digest = Digest::of(SCRIPT.as_bytes());
    for (key, commands) in [
        ("plain", format!("EVALSHA {digest} 1 plain")),
        ("queued", format!("MULTI\r\nEVALSHA {digest} 1 queued\r\nEXEC")),
    ] {
        cluster.nodes[2].server.serve_redis_scripts(Arc::default());
        execute(&mut cluster, 3, &commands);
        assert!(exists(&mut cluster, key), "{commands}");
    }
    cluster.nodes[2].server.serve_redis_scripts(Arc::default());
    cluster.paused = Some(1);
    assert!(execute(&mut cluster, 3, &format!("EVALSHA {digest} 0")) < 100 * MS);
    assert_eq!(caches(&mut cluster), [true; 3]);
    for command in [format!("EVALSHA {} 0", "0".repeat(40)), "SCRIPT LOAD 'return 2'".to_owned()] {
        assert!(execute(&mut cluster, 3, &command) < 1_100 * MS, "{command}");
    }
}
