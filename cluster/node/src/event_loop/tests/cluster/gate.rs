//! Every kind of request at a node that may not serve it, or that has just started.

use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::model::ClockState;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::operation::Delete;
use annulus_net::wire::range::Selection;
use annulus_net::wire::scan::{RANGE, SINGLE_REPLICA};

use super::*;
use crate::health::Outage;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::LEVELS;
use crate::requests::admission::gate::Obstacle;

const PLAIN: OperationFlags = OperationFlags(0);

/// An encoded request.
type Encoded = (Opcode, Vec<u8>);

pub(super) fn encode(operation: &Operation<'_>) -> Encoded {
    let mut body = Vec::new();
    operation.encode(&mut body);
    (operation.opcode(), body)
}

pub(super) fn scan_of(namespace: NamespaceId, flags: u16) -> Encoded {
    let range = namespace.placement_group().range();
    let scan = Scan { namespace, count_max: 1, bytes_max: 0, flags, range, after: &[] };
    (Opcode::Scan, scan.to_vec())
}

/// A get, put and delete, a linearizable get and put, a scan, a range read, a request for changes, and a scan of a
/// single replica.
fn all_kinds(cluster: &Cluster, locks: NamespaceId) -> [Encoded; 9] {
    let items = cluster.nodes[0].services.schema().by_name("items").unwrap().id;
    let Operation::Put(Put { token, namespace, key, options, .. }) = put_of(0, "deleted", PLAIN)
    else {
        unreachable!()
    };
    let selection = Selection::new(b"group", b"", b"");
    let (range, after) = (selection.tokens(items, 3), &selection.to_vec());
    let range_read =
        Scan { namespace: items, count_max: 1, bytes_max: 0, flags: RANGE, range, after };
    let ranges = vec![namespace.placement_group().range()];
    [
        encode(&get_of(0, "read", PLAIN)),
        encode(&put_of(0, "written", PLAIN)),
        encode(&Operation::Delete(Delete { token, namespace, key, options })),
        encode(&get_of(locks.0, "read", PLAIN)),
        encode(&put_of(locks.0, "written", PLAIN)),
        scan_of(namespace, 0),
        (Opcode::Scan, range_read.to_vec()),
        (Opcode::Changes, ChangesRequest { namespace, ranges, ..Default::default() }.to_vec()),
        scan_of(namespace, SINGLE_REPLICA),
    ]
}

/// Nodes that have just started and have no links, and the ID of their linearizable namespace.
pub(super) fn starting(count: u32) -> (Cluster, NamespaceId) {
    let mut cluster = Cluster::apart(count);
    let mut schema = cluster.nodes[0].services.schema();
    let settings = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
    let locks = schema.create("locks", &settings, Compression::Lz4).unwrap();
    schema.raise(LEVELS.highest);
    schema.create("items", &Settings::sloppy(), Compression::Lz4).unwrap();
    namespaces::enable_items(&mut schema, "items").unwrap();
    for node in &mut cluster.nodes {
        node.services.schema.replace(schema.clone());
        node.server.set_schema(Rc::new(schema.clone()));
    }
    (cluster, locks)
}

/// The same after the start has ended.
pub(super) fn running(count: u32) -> (Cluster, NamespaceId) {
    let (mut cluster, locks) = starting(count);
    cluster.meet();
    cluster.run(5_000 * MS);
    (cluster, locks)
}

/// Node 1 starts again with an empty disk, and has no links yet.
pub(super) fn restart_first_node(cluster: &mut Cluster) {
    cluster.cut_off(1);
    cluster.turn();
    cluster.replace_disk(1);
    cluster.isolated.clear();
}

pub(super) fn message_of((status, body): &(Status, Vec<u8>)) -> &str {
    match status.class() {
        Class::Answered => "",
        _ => response::decode_failure(*status, body).unwrap().message,
    }
}

/// Makes node 1 meet the obstacle.
fn cause(cluster: &mut Cluster, obstacle: Obstacle) {
    let node = &mut cluster.nodes[0];
    match obstacle {
        Obstacle::Outage(outage) => node.server.set_outage(Some(outage)),
        Obstacle::Removed => {
            let mut map = ClusterMap::found(7, 0, BITS, node.server.topology().nodes().to_vec());
            map.replace(NodeId(1), 1).unwrap();
            let mut schema = node.services.schema();
            schema.set_map(map);
            node.server.set_schema(Rc::new(schema));
        }
        Obstacle::MayBeRemoved => {
            restart_first_node(cluster);
            cluster.fail_to_meet(1);
        }
        Obstacle::ClockUnknown => node.server.cx.watched.serving.set_clock(ClockState::Unknown),
        Obstacle::ClockOff(micros) => {
            node.server.cx.watched.serving.set_clock(ClockState::Off(micros.cast_signed()));
        }
        Obstacle::HandedOver => {
            node.server.cx.store.suspend_versions();
            node.server.cx.watched.serving.set_open(false);
        }
    }
}

/// Scans, range reads, linearizable keys and the feed were served by a node that was being replaced, or may have been.
#[test]
fn every_kind_of_request_is_refused_at_once_for_the_reasons_of_its_kind() {
    // One mark for each of `all_kinds`.
    let rows = [
        (Obstacle::Outage(Outage::Conflict), "xxxxxxxx."),
        (Obstacle::Outage(Outage::AwaitingNodes), ".....xxxx"),
        (Obstacle::Removed, "xxxxxxxx."),
        (Obstacle::MayBeRemoved, "xxxxxxxx."),
        (Obstacle::ClockUnknown, ".xx.x...."),
        (Obstacle::ClockOff(9_000_000), ".xx.x...."),
        (Obstacle::HandedOver, ".xx.x...."),
    ];
    for (obstacle, expected) in rows {
        let (mut cluster, locks) = running(3);
        // A request opens the gate, so the obstacle must close it again.
        assert!(cluster.answers_alone(1) && cluster.nodes[0].server.cx.watched.serving.is_open());
        cause(&mut cluster, obstacle);
        let began = cluster.executor.runtime().now();
        let answers =
            all_kinds(&cluster, locks).map(|(opcode, body)| cluster.request(1, opcode, body));
        let is_refused = |answer| message_of(answer) == obstacle.failure().message;
        let marks: String =
            answers.iter().map(|it| if is_refused(it) { 'x' } else { '.' }).collect();
        assert_eq!(marks, expected, "{obstacle:?}");
        assert_eq!(answers[8].0 == Status::OK, expected.ends_with('.'), "{obstacle:?}");
        assert!(cluster.executor.runtime().now().nanos_since(began) < 500 * MS, "{obstacle:?}");
    }
}

/// The shards of a node open their links at different times.
#[test]
fn requests_wait_for_the_links_of_a_node_that_has_just_started() {
    for count in [3, 5] {
        let (mut cluster, locks) = running(count);
        let expected =
            all_kinds(&cluster, locks).map(|(opcode, body)| cluster.request(1, opcode, body).0);
        // The namespace has no change feed, which a node reports only after the gate.
        let is_served = |at: usize| (expected[at].class() == Class::Answered) == (at != 7);
        assert!((0..9).all(is_served) && expected[7] != Status::UNAVAILABLE, "{expected:?}");
        restart_first_node(&mut cluster);
        let requests =
            all_kinds(&cluster, locks).map(|(opcode, body)| cluster.begin(1, opcode, body));
        cluster.run(300 * MS);
        cluster.meet();
        let answers = requests.map(|request| cluster.wait(1, request));
        let messages: Vec<&str> = answers.iter().map(message_of).collect();
        assert_eq!(answers.each_ref().map(|it| it.0), expected, "{count} nodes: {messages:?}");
    }
}

/// A node that starts takes the first announcement of each replica for a restart, and discards that replica's votes.
#[test]
fn linearizable_operations_outlast_the_first_announcement_of_a_replica() {
    let (mut cluster, locks) = running(3);
    cluster.cut_off(3);
    let server = &mut cluster.nodes[0].server;
    server.replication.replicate_anew(&mut server.cx);
    let mut requests = Vec::new();
    for number in 0..400 {
        let key = format!("key{number}");
        for operation in [get_of(locks.0, &key, PLAIN), put_of(locks.0, &key, PLAIN)] {
            let (opcode, body) = encode(&operation);
            requests.push(cluster.begin(1, opcode, body));
        }
        cluster.run(MS);
    }
    for request in requests {
        let answer = cluster.wait(1, request);
        assert_eq!(answer.0.class(), Class::Answered, "{}", message_of(&answer));
    }
}

#[test]
fn request_waits_for_a_silent_node_for_a_limited_time_and_not_for_one_that_is_down() {
    let (mut cluster, _) = starting(3);
    cluster.isolated.insert(1);
    let wait_nanos = |cluster: &mut Cluster| {
        let began = cluster.executor.runtime().now();
        assert_eq!(cluster.get(1, 0, "k", PLAIN).0, Status::UNAVAILABLE);
        cluster.executor.runtime().now().nanos_since(began)
    };
    cluster.nodes[0].server.peer_down(NodeId(2));
    assert!((1_000 * MS..1_100 * MS).contains(&wait_nanos(&mut cluster)));
    cluster.nodes[0].server.peer_down(NodeId(3));
    assert!(wait_nanos(&mut cluster) < 10 * MS);
}

#[test]
fn node_with_an_empty_disk_waits_for_a_majority_of_other_replicas() {
    let (mut cluster, _) = running(3);
    assert_eq!(cluster.put(1, 0, "k", PLAIN).0, Status::OK);
    restart_first_node(&mut cluster);
    cluster.nodes[0].server.peer_up(NodeId(2), 1);
    cluster.nodes[1].server.peer_up(NodeId(1), 1);
    cluster.run(100 * MS);
    let (opcode, body) = encode(&get_of(0, "k", PLAIN));
    let request = cluster.begin(1, opcode, body);
    cluster.run(200 * MS);
    assert!(!cluster.nodes[0].answers.0.contains_key(&request));
    cluster.meet();
    assert_eq!(cluster.wait(1, request).0, Status::OK);
}

#[test]
fn full_node_that_cannot_take_its_handover_back_forwards_writes() {
    let (mut cluster, locks) = running(3);
    cluster.nodes[0].disk.set_capacity(super::harness::FULL_DISK_BYTES);
    cluster.run(2_500 * MS);
    cause(&mut cluster, Obstacle::HandedOver);
    for namespace in [0, locks.0] {
        assert_eq!(message_of(&cluster.put(1, namespace, "k", PLAIN)), "");
    }
}

#[test]
fn write_does_not_overtake_one_that_waits() {
    let (mut cluster, _) = starting(3);
    let begin_put = |cluster: &mut Cluster, value: &[u8]| {
        let Operation::Put(put) = put_of(0, "k", PLAIN) else { unreachable!() };
        let (opcode, body) = encode(&Operation::Put(Put { value: value.into(), ..put }));
        cluster.begin(1, opcode, body)
    };
    let mut requests = vec![begin_put(&mut cluster, b"first")];
    cluster.meet();
    // Some of these arrive after the links are up, and before the waiting ones have begun.
    for _ in 0..20 {
        requests.push(begin_put(&mut cluster, b"later"));
        cluster.turn();
    }
    let version = |request| {
        let (status, body) = cluster.wait(1, request);
        assert_eq!(status, Status::OK);
        response::decode_write(&body).unwrap().version.timestamp
    };
    let versions: Vec<Timestamp> = requests.into_iter().map(version).collect();
    assert!(versions.is_sorted(), "{versions:?}");
}

#[test]
fn waiting_request_does_not_begin_under_a_newer_schema() {
    let (mut cluster, _) = starting(3);
    let mut schema = cluster.nodes[1].services.schema();
    schema.create("newer", &Settings::sloppy(), Compression::Lz4).unwrap();
    cluster.nodes[1..].iter().for_each(|node| node.services.set(schema.clone()));
    let (opcode, body) = encode(&put_of(0, "k", PLAIN));
    let request = cluster.begin(1, opcode, body);
    cluster.turn();
    cluster.meet();
    assert!(message_of(&cluster.wait(1, request)).contains("newer cluster metadata"));
    assert_eq!(cluster.get(1, 0, "k", PLAIN).0, Status::NOT_FOUND);
}

/// The next check of the waiting requests must not be due within the same loop iteration.
#[test]
fn slow_loop_iteration_ends_while_a_request_waits() {
    let (mut cluster, _) = starting(3);
    let (opcode, body) = encode(&get_of(0, "k", PLAIN));
    let request = cluster.begin(1, opcode, body);
    let runtime = cluster.executor.runtime();
    cluster.executor.run(runtime.sleep_until(runtime.now().after_nanos(200 * MS)));
    let node = &mut cluster.nodes[0];
    node.server.turn(&mut NoWires, &mut node.answers, &mut crate::NoLinks);
    cluster.meet();
    assert_eq!(cluster.wait(1, request).0, Status::NOT_FOUND);
}

#[test]
fn waiting_write_is_refused_after_a_pause() {
    let (mut cluster, _) = starting(3);
    let (opcode, body) = encode(&put_of(0, "k", PLAIN));
    let request = cluster.begin(1, opcode, body);
    cluster.paused = Some(1);
    cluster.meet();
    cluster.run(2_000 * MS);
    cluster.paused = None;
    assert_eq!(cluster.wait(1, request).0, Status::BUSY);
}

/// A replica counts for a linearizable namespace only after all nodes have replied to it. Until then, every node refused
/// the scan at once, so that a client's retries ended first.
#[test]
fn scan_waits_for_replicas_that_are_about_to_become_complete() {
    let (mut cluster, locks) = starting(3);
    cluster.meet();
    cluster.run(20 * MS);
    let partition = locks.placement_group().range().first.partition(BITS);
    assert!(cluster.nodes.iter().all(|node| !node.server.shard().is_founded(partition)));
    let (opcode, body) = scan_of(locks, 0);
    assert_eq!(message_of(&cluster.request(1, opcode, body)), "");
}

#[test]
fn scan_waits_for_incomplete_replicas_for_a_limited_time_and_not_while_one_is_down() {
    let (mut cluster, locks) = starting(3);
    cluster.lossy = Some(Lane::Background);
    cluster.meet();
    cluster.run(20 * MS);
    let wait_nanos = |cluster: &mut Cluster| {
        let ((opcode, body), began) = (scan_of(locks, 0), cluster.executor.runtime().now());
        assert!(message_of(&cluster.request(1, opcode, body)).contains("too few replicas"));
        cluster.executor.runtime().now().nanos_since(began)
    };
    assert!((1_800 * MS..2_100 * MS).contains(&wait_nanos(&mut cluster)));
    cluster.cut_off(3);
    assert!(wait_nanos(&mut cluster) < 10 * MS);
}
