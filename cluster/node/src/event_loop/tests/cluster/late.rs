//! Writes whose clients have given up are not applied after a pause or a delay.

use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::hello::{FEATURE_DEADLINE, Hello};

use super::*;
use crate::forward::timed::TIMED;
use crate::health::{Fault as NodeFault, Faults};
use crate::metadata::upgrade::Feature;

const PLAIN: OperationFlags = OperationFlags(0);
const CONNECTION: ConnectionKey = ConnectionKey(1);
const MODES: [namespaces::Mode; 3] =
    [namespaces::Mode::Lww, namespaces::Mode::Siblings, namespaces::Mode::Linearizable];

/// A cluster with timed forwards, and the ID of its namespace `redis-0`.
fn cluster_of(count: u32, mode: namespaces::Mode) -> (Cluster, u32) {
    let mut cluster = Cluster::new(count);
    for node in &cluster.nodes {
        let mut schema = node.services.schema();
        schema.raise(Feature::TimedForwards.level());
        node.services.set(schema);
    }
    let settings = Settings { mode: Some(mode), ..Settings::default() };
    let (status, reply) = cluster.create(1, "redis-0", settings);
    assert_eq!(status, Status::OK);
    cluster.run(1_000 * MS);
    (cluster, u32::try_from(reply["id"].as_u64().unwrap()).unwrap())
}

/// Stops the first node for this long, and begins its next loop iteration.
fn pause_first(cluster: &mut Cluster, millis: u64) {
    cluster.paused = Some(1);
    cluster.run(millis * MS);
    cluster.paused = None;
    cluster.nodes[0].server.tick(cluster.executor.runtime().now());
}

fn is_stored(cluster: &mut Cluster, namespace: u32, key: &str) -> bool {
    cluster.run(1_000 * MS);
    let (status, _) = cluster.get(1, namespace, key, PLAIN);
    assert_eq!(status.class(), Class::Answered, "{status}");
    status == Status::OK
}

/// A key whose first replica is, or none of whose replicas is, the first node.
fn key_with(cluster: &Cluster, namespace: u32, is_here: bool) -> String {
    let fits = |key: &String| {
        let partition = Token::of(NamespaceId(namespace), key.as_bytes(), 3).partition(BITS);
        let replicas = cluster.nodes[0].server.topology().replicas(partition);
        if is_here { replicas[0] == NodeId(1) } else { !replicas.contains(&NodeId(1)) }
    };
    (0..).map(|number| format!("key{number}")).find(fits).unwrap()
}

/// A client of the first node, whose clock has nothing in common with the node's.
struct Driver {
    connection: ClientConnection,
    unsent: Vec<u8>,
}

impl Driver {
    fn connect(cluster: &mut Cluster, features: u64) -> Driver {
        let server = &mut cluster.nodes[0].server;
        Rc::make_mut(&mut server.cx.server_info).welcome.features = FEATURE_DEADLINE;
        server.accepted(CONNECTION);
        let (hello, mut unsent) = (Hello { features, ..Hello::default() }, Vec::new());
        let connection = ClientConnection::new(&hello, Instant(u64::MAX), &mut unsent);
        let mut driver = Driver { connection, unsent };
        driver.deliver(cluster);
        driver
    }

    fn now(cluster: &Cluster) -> Instant {
        cluster.executor.runtime().now().after_nanos(77_777_777 * MS)
    }

    fn send(&mut self, cluster: &Cluster, request: &Outgoing<'_>, timeout_ms: u64) {
        let (now, out) = (Driver::now(cluster), &mut self.unsent);
        self.connection.send(now, now.after_nanos(timeout_ms * MS), 0, request, out).unwrap();
    }

    /// Returns the statuses of the requests that are answered at once.
    fn deliver(&mut self, cluster: &mut Cluster) -> Vec<Status> {
        let (bytes, mut out, mut statuses) = (std::mem::take(&mut self.unsent), vec![], vec![]);
        cluster.nodes[0].server.received(CONNECTION, &bytes, &mut out, 0);
        let mut visit = |event: Event<'_>| {
            if let Event::Reply(reply) = event {
                statuses.push(reply.status);
            }
        };
        self.connection.receive(&out, &mut visit).unwrap();
        self.connection.note_arrival(|| Driver::now(cluster));
        statuses
    }
}

#[test]
fn write_that_the_network_delays_beyond_its_deadline_is_refused() {
    for mode in MODES {
        let (mut cluster, id) = cluster_of(3, mode);
        let mut driver = Driver::connect(&mut cluster, FEATURE_DEADLINE);
        driver.send(&cluster, &Outgoing::Operation(put_of(id, "late", PLAIN)), 100);
        driver.send(&cluster, &Outgoing::Batch(&[put_of(id, "late", PLAIN)]), 100);
        driver.send(&cluster, &Outgoing::Operation(put_of(id, "patient", PLAIN)), 1_000);
        cluster.run(101 * MS);
        assert_eq!(driver.deliver(&mut cluster), [Status::EXPIRED; 2], "{mode:?}");
        assert!(!is_stored(&mut cluster, id, "late") && is_stored(&mut cluster, id, "patient"));
    }
}

#[test]
fn write_of_an_earlier_driver_is_refused_if_a_pause_outlasts_its_timeout() {
    let (mut cluster, id) = cluster_of(1, namespaces::Mode::Lww);
    let mut driver = Driver::connect(&mut cluster, 0);
    driver.send(&cluster, &Outgoing::Operation(put_of(id, "late", PLAIN)), 1_000);
    driver.send(&cluster, &Outgoing::Operation(put_of(id, "patient", PLAIN)), 5_000);
    pause_first(&mut cluster, 1_100);
    assert_eq!(driver.deliver(&mut cluster), [Status::EXPIRED]);
    assert!(!is_stored(&mut cluster, id, "late") && is_stored(&mut cluster, id, "patient"));
}

#[test]
fn write_that_reads_its_key_gets_no_timestamp_after_its_deadline() {
    let (mut cluster, id) = cluster_of(3, namespaces::Mode::Siblings);
    let mut driver = Driver::connect(&mut cluster, FEATURE_DEADLINE);
    driver.send(&cluster, &Outgoing::Operation(put_of(id, "late", PLAIN)), 100);
    assert_eq!(driver.deliver(&mut cluster), []);
    pause_first(&mut cluster, 200);
    assert!(!is_stored(&mut cluster, id, "late"));
}

#[test]
fn forwarded_write_that_the_network_delays_beyond_its_deadline_is_refused() {
    for mode in MODES {
        let (mut cluster, id) = cluster_of(5, mode);
        let key = key_with(&cluster, id, false);
        let mut driver = Driver::connect(&mut cluster, FEATURE_DEADLINE);
        // The first write to a node is sent again with the clock that the node reports.
        for at in 0..20 {
            assert_eq!(cluster.put(1, id, &format!("first{at}"), PLAIN).0, Status::OK);
        }
        driver.send(&cluster, &Outgoing::Operation(put_of(id, &key, PLAIN)), 100);
        driver.deliver(&mut cluster);
        let is_write = |(_, bytes): &mut (PeerShard, Vec<u8>)| {
            matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Forward { opcode, body, .. })
                if opcode & !TIMED == Opcode::Put.request() && body.ends_with(b"value"))
        };
        let delayed = (0..10).find_map(|_| {
            cluster.turn();
            let mut nodes = cluster.nodes.iter_mut().enumerate();
            nodes.find_map(|(to, node)| Some((to, node.inbox.extract_if(.., is_write).next()?)))
        });
        let (to, message) = delayed.expect("the write is forwarded");
        cluster.run(101 * MS);
        cluster.nodes[to].inbox.push(message);
        assert!(!is_stored(&mut cluster, id, &key), "{mode:?}");
    }
}

fn redis(cluster: &mut Cluster, commands: &str) -> String {
    let mut out = Vec::new();
    cluster.nodes[0].server.received_redis(CONNECTION, commands.as_bytes(), &mut out, 0);
    String::from_utf8(out).unwrap()
}

#[test]
fn redis_write_is_refused_after_a_long_pause_or_a_hangup_during_a_pause() {
    let cases = [(1_600, false, false), (600, true, false), (600, false, true), (0, true, true)];
    for (pause_ms, has_hung_up, is_applied) in cases {
        let (mut cluster, id) = cluster_of(1, namespaces::Mode::Lww);
        pause_first(&mut cluster, pause_ms);
        let server = &mut cluster.nodes[0].server;
        server.accepted_redis(CONNECTION, None, false);
        if has_hung_up && server.is_reading_backlog() {
            server.note_hangup(CONNECTION);
        }
        let replies = redis(&mut cluster, "SET a 1\r\nINCR b\r\nMULTI\r\nINCR c\r\nEXEC\r\n");
        assert_eq!(
            replies.matches("-TRYAGAIN").count(),
            if is_applied { 0 } else { 3 },
            "{replies}"
        );
        for key in ["a", "b", "c"] {
            assert_eq!(is_stored(&mut cluster, id, key), is_applied, "{pause_ms} {key}");
        }
        if !has_hung_up {
            redis(&mut cluster, "SET later 1\r\n");
            assert!(is_stored(&mut cluster, id, "later"));
        }
    }
}

#[test]
fn redis_change_that_is_forwarded_just_after_a_long_pause_is_applied() {
    let (mut cluster, namespace) = cluster_of(3, namespaces::Mode::Lww);
    let key = cluster.key_with_first_replica(NamespaceId(namespace), 1);
    cluster.nodes[1].server.accepted_redis(ConnectionKey(1), None, false);
    pause_first(&mut cluster, 1_600);
    // The second node learns that the first one runs again.
    cluster.run(5 * MS);
    let command = format!("INCR {key}\r\n");
    cluster.nodes[1].server.received_redis(
        ConnectionKey(1),
        command.as_bytes(),
        &mut Vec::new(),
        0,
    );
    cluster.run(100 * MS);
    assert_eq!(cluster.nodes[1].server.cx.metrics.borrow().counters.forwarded, 1);
    assert!(is_stored(&mut cluster, namespace, &key));
}

#[test]
fn redis_write_that_was_read_before_a_long_pause_does_not_replace_a_later_one() {
    for turns in 0..3 {
        let (mut cluster, id) = cluster_of(3, namespaces::Mode::Linearizable);
        let key = key_with(&cluster, id, true);
        cluster.nodes[0].server.accepted_redis(CONNECTION, None, false);
        redis(&mut cluster, &format!("SET {key} old\r\nSET {key} older\r\n"));
        (0..turns).for_each(|_| cluster.turn());
        cluster.paused = Some(1);
        // The other nodes receive nothing of it, and take over the key.
        for node in &mut cluster.nodes[1..] {
            node.inbox.clear();
            node.server.peer_down(NodeId(1));
        }
        cluster.run(2_000 * MS);
        assert_eq!(cluster.put(2, id, &key, PLAIN).0, Status::OK);
        cluster.nodes[1..].iter_mut().for_each(|node| node.server.peer_up(NodeId(1), 1));
        cluster.paused = None;
        cluster.run(3_000 * MS);
        let (_, body) = cluster.get(2, id, &key, PLAIN);
        let reply = response::ReadReply::decode(&body).unwrap();
        assert_eq!(reply.values[0].value.to_vec(), b"value", "{turns}");
    }
}

#[test]
fn siblings_write_that_leaves_a_stalled_disk_is_not_applied_later() {
    let (mut cluster, id) = cluster_of(3, namespaces::Mode::Siblings);
    let key = key_with(&cluster, id, true);
    let put = put_of(id, &key, PLAIN);
    assert_eq!(cluster.operation(1, &put).0, Status::OK);
    cluster.run(2_000 * MS);
    let shard = cluster.nodes[0].server.shard().clone();
    let stored = |cluster: &Cluster| {
        let read = shard.get(put.token(), NamespaceId(id), key.as_bytes());
        cluster.executor.run(read).unwrap().unwrap().timestamp
    };
    let before = stored(&cluster);
    cluster.executor.run(shard.flush()).unwrap();
    // The read ends before the deadline of the write.
    cluster.nodes[0].disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(3_000 * MS)).forever());
    let (request, _) = cluster.begin_forwarded(&put);
    cluster.run(1_500 * MS);
    let stalled = Faults::default().with(NodeFault::DiskStalled, true);
    cluster.nodes[0].server.note_condition(stalled, None);
    assert_eq!(cluster.wait(1, request).0, Status::BUSY);
    cluster.run(2_500 * MS);
    assert_eq!(stored(&cluster), before);
}
