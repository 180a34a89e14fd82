//! `slow` names the replica that requests wait for, what that replica waits for, and the nodes that do not report.

use super::*;
use crate::commands::{SlowQuery, SlowReply};
use crate::delivery::mesh::REDIS_RELAY;
use crate::metadata::namespaces::Mode;
use crate::metrics::ShardMetrics;
use crate::redis::changes::route::encoded_incr;

const CONNECTION: ConnectionKey = ConnectionKey(1);

/// Two of three nodes, so that a quorum needs node 2. Also returns a key whose first replica is node 1.
fn two_running(mode: Mode) -> (Cluster, String) {
    let mut cluster = Cluster::new(3);
    let (status, reply) =
        cluster.create(1, "redis-0", Settings { mode: Some(mode), ..Settings::default() });
    assert_eq!(status, Status::OK);
    cluster.run(2_000 * MS);
    cluster.cut_off(3);
    let namespace = NamespaceId(u32::try_from(reply["id"].as_u64().unwrap()).unwrap());
    let server = &mut cluster.nodes[0].server;
    server.accepted_redis(CONNECTION, None, false);
    let key = cluster.key_with_first_replica(namespace, 1);
    (cluster, key)
}

/// Running nodes with an `lww` database, and a key whose first replica is node 2.
fn with_remote_key(nodes: u32) -> (Cluster, String) {
    let mut cluster = Cluster::new(nodes);
    let (_, reply) = cluster.create(1, "redis-0", Settings::sloppy());
    cluster.run(100 * MS);
    let namespace = NamespaceId(u32::try_from(reply["id"].as_u64().unwrap()).unwrap());
    let server = &mut cluster.nodes[0].server;
    server.accepted_redis(CONNECTION, None, false);
    let key = cluster.key_with_first_replica(namespace, 2);
    (cluster, key)
}

fn metrics(cluster: &Cluster, node: usize) -> ShardMetrics {
    cluster.nodes[node - 1].server.snapshot(&Default::default()).metrics
}

fn send(cluster: &mut Cluster, command: &str) {
    let server = &mut cluster.nodes[0].server;
    server.tick(cluster.executor.runtime().now());
    server.received_redis(CONNECTION, format!("{command}\r\n").as_bytes(), &mut Vec::new(), 0);
}

fn slow(cluster: &mut Cluster, reset: bool) -> SlowReply {
    let command = AdminCommand::Slow(SlowQuery { reset, ..SlowQuery::default() });
    let (status, json) = cluster.admin(2, &command);
    assert_eq!(status, Status::OK);
    serde_json::from_slice(&json).unwrap()
}

#[test]
fn slow_log_sync_of_a_replica_is_named_with_its_node() {
    for mode in [Mode::Lww, Mode::Linearizable] {
        let (mut cluster, key) = two_running(mode);
        let delay = Rule::nth(Op::Write, 1, Fault::Delay(80 * MS)).on("log/").forever();
        cluster.nodes[1].disk.inject(delay);
        send(&mut cluster, &format!("SET {key} v"));
        cluster.run(500 * MS);
        let reply = slow(&mut cluster, true);
        let (verdict, slowest) = (reply.verdict.as_ref().unwrap(), &reply.requests[0]);
        assert!(verdict.summary.ends_with("above p99 is log syncs on node 2."), "{reply:#?}");
        assert_eq!((slowest.node, slowest.stages()[0].0.as_str()), (1, "replica 2"));
        assert_eq!((slowest.ns.as_deref(), &slowest.key_base64), (Some("redis-0"), &None));
        assert_eq!(reply.not_reporting.iter().map(|it| it.node).collect::<Vec<_>>(), [3]);
        assert_eq!(slow(&mut cluster, false).requests, []);
    }
}

#[test]
fn late_reply_of_a_replica_is_named() {
    for mode in [Mode::Lww, Mode::Linearizable] {
        let (mut cluster, key) = two_running(mode);
        cluster.paused = Some(2);
        send(&mut cluster, &format!("GET {key}"));
        cluster.run(80 * MS);
        cluster.paused = None;
        cluster.run(20 * MS);
        let reply = slow(&mut cluster, false);
        let verdict = reply.verdict.as_ref().unwrap();
        assert_eq!((verdict.cause.as_str(), verdict.node), ("replicas", 2), "{reply:#?}");
        assert_eq!(reply.requests[0].replica, Some(2));
    }
}

#[test]
fn write_latency_includes_the_wait_for_a_paused_node() {
    let (mut cluster, key) = with_remote_key(3);
    cluster.paused = Some(2);
    send(&mut cluster, &format!("INCR {key}"));
    cluster.run(200 * MS);
    cluster.paused = None;
    cluster.run(50 * MS);
    let latency = metrics(&cluster, 1).write_latency;
    assert!(latency.count() == 1 && latency.max_nanos() >= 200 * MS, "{latency:?}");
}

/// The first node is not a replica of some of the keys.
#[test]
fn latency_of_each_request_is_counted_once_on_the_node_of_its_client() {
    let (mut cluster, _) = with_remote_key(4);
    for key in 0..10 {
        send(&mut cluster, &format!("SET {key} 1\r\nINCR {key}\r\nGET {key}"));
    }
    cluster.run(200 * MS);
    let counts = [1, 2, 3, 4].map(|node| {
        let ShardMetrics { read_latency, write_latency, .. } = metrics(&cluster, node);
        (read_latency.count(), write_latency.count())
    });
    assert_eq!(counts, [(10, 20), (0, 0), (0, 0), (0, 0)]);
}

/// Node 2 runs no scripts, so it returns the change, which the first node then executes itself.
#[test]
fn returned_redis_change_is_one_request_without_an_error() {
    let (mut cluster, key) = with_remote_key(3);
    cluster.nodes[0].server.serve_redis_scripts(Arc::default());
    cluster.paused = Some(2);
    send(&mut cluster, &format!("EVAL \"return redis.call('incr', KEYS[1])\" 1 {key}"));
    cluster.run(80 * MS);
    cluster.paused = None;
    cluster.run(50 * MS);
    let rows = cluster.nodes[0].server.slow_log(false).requests;
    assert!(
        rows.len() == 1 && rows[0].error.is_none() && rows[0].duration_us > 80_000,
        "{rows:#?}"
    );
    assert_eq!(metrics(&cluster, 1).write_latency.count(), 1);
}

#[test]
fn redis_command_that_reads_many_pages_is_one_request() {
    let (mut cluster, _) = with_remote_key(5);
    for (command, operation) in [("KEYS *", "keys"), ("DBSIZE", "dbsize")] {
        cluster.nodes[0].server.slow_log(true);
        send(&mut cluster, command);
        cluster.run(2_000 * MS);
        let log = cluster.nodes[0].server.slow_log(false);
        assert_eq!(log.clients.values().map(|row| row.count).sum::<u64>(), 1, "{log:#?}");
        assert!(log.requests[0].operation == operation && log.requests[0].duration_us > 10_000);
    }
    assert_eq!(metrics(&cluster, 1).write_latency.count(), 0);
}

#[test]
fn script_without_a_key_gets_the_time_of_its_loop_iteration() {
    let (mut cluster, _) = with_remote_key(3);
    cluster.nodes[0].server.serve_redis_scripts(Arc::default());
    send(&mut cluster, "EVAL \"return 1\" 0");
    let server = &mut cluster.nodes[0].server;
    server.cx.timings.end_turn(30 * MS);
    let rows = server.slow_log(false).requests;
    assert!(rows[0].operation == "script" && rows[0].duration_us >= 30_000, "{rows:#?}");
}

/// Rows of two shards are joined by their key.
#[test]
fn relayed_redis_change_has_its_key() {
    let (mut cluster, key) = with_remote_key(3);
    let namespace = cluster.nodes[0].server.cx.schema.by_name("redis-0").unwrap().id;
    let token = Token::of(namespace, key.as_bytes(), 3);
    let body = encoded_incr(token, namespace, key.as_bytes());
    assert_eq!(cluster.request(1, REDIS_RELAY, body).0, Status::OK);
    cluster.turn();
    let rows = cluster.nodes[0].server.slow_log(false).requests;
    assert_eq!((rows.len(), rows[0].key_size, rows[0].replica), (1, Some(key.len()), Some(2)));
}

/// The admin port requests it in this way, and needs no login on loopback.
#[test]
fn slow_log_for_the_admin_port_has_no_keys() {
    let (mut cluster, key) = with_remote_key(3);
    send(&mut cluster, &format!("INCR {key}"));
    cluster.run(50 * MS);
    let (sender, mut receiver) = futures_channel::oneshot::channel();
    cluster.nodes[0].server.command("slow", sender);
    cluster.run(50 * MS);
    let reply: SlowReply =
        serde_json::from_slice(&receiver.try_recv().unwrap().unwrap().1).unwrap();
    let keys: Vec<_> = reply.requests.iter().map(|it| (&it.key_base64, it.key_size)).collect();
    assert_eq!(keys, [(&None, None); 2]);
}

#[test]
fn slow_scan_names_the_replica_that_it_waited_for() {
    let (mut cluster, _) = two_running(Mode::Lww);
    let (namespace, after) = (NamespaceId(0), &[][..]);
    let range = namespace.placement_group().range();
    let scan = Scan { namespace, count_max: 20, bytes_max: 0, flags: 0, range, after };
    cluster.paused = Some(2);
    let id = cluster.begin(1, Opcode::Scan, scan.to_vec());
    cluster.run(80 * MS);
    cluster.paused = None;
    assert_eq!(cluster.wait(1, id).0, Status::OK);
    let row = &slow(&mut cluster, false).requests[0];
    assert_eq!((&*row.operation, row.ns.as_deref()), ("scan", Some("default")));
    assert_eq!(row.stages()[0].0, "replica 2");
}

#[test]
fn pages_for_a_client_are_slow_requests_but_no_gets_or_writes() {
    let (mut cluster, _) = two_running(Mode::Lww);
    send(&mut cluster, "SCAN 0");
    cluster.run(200 * MS);
    assert_eq!(cluster.nodes[0].server.slow_log(false).requests[0].operation, "scan");
    let ShardMetrics { read_latency, write_latency, .. } = metrics(&cluster, 1);
    assert_eq!((read_latency.count(), write_latency.count()), (0, 0));
}
