//! Tests of the client with more shards or nodes than connections, and with stalled connections.

use annulus_model::OriginId;
use annulus_wire::hello::{NodeLocation, Replica};

use super::failover::until;
use super::*;
use crate::client::health::Kind;
use crate::client::slots::Pooled as _;
use crate::client::timer::Ticked as _;

const SHARDS: u32 = 192;
const PARTITION_BITS: u8 = 13;

/// Nodes of 192 shards with the same data. Each partition has two replicas, on consecutive nodes.
fn start(count: u32) -> Vec<FakeServer> {
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let node = |(id, listener): (u32, &TcpListener)| Node {
        id: OriginId(id),
        shard_count: SHARDS,
        address: listener.local_addr().unwrap().to_string(),
        place: NodeLocation::default(),
    };
    let nodes: Vec<Node> = (1..).zip(&listeners).map(node).collect();
    let run = |at: u32| {
        let replica = |at| Replica { node: OriginId(at % count + 1), shard: at / count % SHARDS };
        Run { length: 1, replicas: vec![replica(at), replica(at + 1)] }
    };
    let runs: Arc<[Run]> = (0..1 << PARTITION_BITS).map(run).collect();
    let values = Arc::default();
    let listen = |(id, listener): (u32, &TcpListener)| {
        let mut info = server_info();
        let welcome = &mut info.welcome;
        (welcome.node, welcome.shard_count) = (OriginId(id), SHARDS);
        welcome.partition_bits = PARTITION_BITS;
        (welcome.runs, welcome.nodes) = (Arc::clone(&runs), nodes.clone());
        FakeServer::listen(
            listener,
            info,
            Store { values: Arc::clone(&values), ..Store::default() },
        )
    };
    (1..).zip(&listeners).map(listen).collect()
}

/// A client that never suspects a node or hedges, so that its routes do not depend on timing.
fn patient_client(server: &FakeServer) -> BlockingClient {
    let minute = Duration::from_secs(60);
    let options = ClientOptions {
        timeout: minute,
        connect_timeout: minute * 10,
        suspect_after_min: minute,
        hedge_percent: 0,
        ..server.options()
    };
    BlockingClient::connect(options).unwrap()
}

fn replicas(client: &BlockingClient, key: &[u8]) -> Vec<Replica> {
    client.welcome().unwrap().replicas(Token::of(NamespaceId(1), key, 42)).to_vec()
}

/// The connections that the client has not closed.
fn open_sockets(nodes: &[FakeServer]) -> usize {
    let open = |node: &FakeServer| {
        let sockets = node.store.sockets.lock().unwrap();
        sockets.iter().filter(|socket| socket.peer_addr().is_ok()).count()
    };
    nodes.iter().map(open).sum()
}

fn has_served(node: &FakeServer, key: &[u8]) -> bool {
    node.store.served_by.lock().unwrap().contains_key(key)
}

#[test]
fn shard_without_a_connection_is_reached_through_its_node() {
    let nodes = start(3);
    let client = patient_client(&nodes[0]);
    client.set_connections_max(12);
    let (space, pool) = (client.namespace("default").unwrap(), client.asynchronous().pool);
    space.get(b"k").unwrap();
    until("all nodes are connected", || pool.lock().slots.connected_from(OriginId(0)).count() == 3);
    for key in (0..600_u32).map(u32::to_le_bytes) {
        space.put(&key, b"v").unwrap();
        assert!(has_served(&nodes[replicas(&client, &key)[0].node.0 as usize - 1], &key));
    }
    until("the limit is reached", || open_sockets(&nodes) == 12);
}

#[test]
fn with_more_nodes_than_connections_a_connected_replica_is_preferred() {
    let nodes = start(24);
    let client = patient_client(&nodes[0]);
    client.set_connections_max(8);
    let (space, pool) = (client.namespace("default").unwrap(), client.asynchronous().pool);
    let connected = || pool.lock().slots.connected_from(OriginId(0)).collect::<Vec<_>>();
    let (mut keys, mut served_by_second) = ((0_u32..).map(u32::to_le_bytes), 0);
    until("second replicas serve the keys of unconnected nodes", || {
        let (key, before) = (keys.next().unwrap(), connected());
        space.put(&key, b"v").unwrap();
        assert!(connected().len() <= 8);
        let replicas = replicas(&client, &key);
        if let Some(at) = replicas.iter().position(|replica| before.contains(&replica.node))
            && connected() == before
        {
            assert!(has_served(&nodes[replicas[at].node.0 as usize - 1], &key));
            served_by_second += at;
        }
        served_by_second >= 50
    });
    until("the limit holds", || open_sockets(&nodes) == 8);
}

fn if_absent() -> WriteOptions {
    WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() }
}

#[test]
fn conditional_writes_reach_the_first_replica_with_more_nodes_than_connections() {
    let nodes = start(24);
    let client = patient_client(&nodes[0]);
    client.set_connections_max(4);
    let space = client.namespace("default").unwrap();
    // More writers than connections, so that they compete for the slots.
    let write = |writer: u8| {
        for number in 0..20 {
            let key = [writer, number];
            if number % 2 == 0 {
                space.put_with(&key, b"v", &if_absent()).unwrap();
            } else {
                let (key, value) = (key.to_vec(), b"v".to_vec());
                let put = BatchOperation::Put { key, value, options: if_absent() };
                space.batch(&[put], None).remove(0).unwrap();
            }
            assert!(has_served(&nodes[replicas(&client, &key)[0].node.0 as usize - 1], &key));
        }
    };
    std::thread::scope(|scope| {
        for writer in 0..8 {
            scope.spawn(move || write(writer));
        }
    });
    until("the limit holds", || open_sockets(&nodes) <= 4);
}

#[test]
fn conditional_write_goes_to_the_second_replica_if_the_first_accepts_no_connection() {
    let nodes = start(24);
    let key_of = |client: &BlockingClient, node: u32| {
        let mut keys = (0_u32..).map(u32::to_le_bytes);
        keys.find(|key| replicas(client, key)[0].node == OriginId(node)).unwrap()
    };
    let client = patient_client(&nodes[0]);
    client.set_connections_max(8);
    let space = client.namespace("default").unwrap();
    nodes[5].store.refuse.store(true, Ordering::SeqCst);
    space.put_with(&key_of(&client, 6), b"v", &if_absent()).unwrap();
    assert!(has_served(&nodes[6], &key_of(&client, 6)));

    // The second replica is the node that the client is connected to from the start.
    let suspect_after_min = Duration::from_millis(50);
    let connect_timeout = Duration::from_secs(600);
    let paused = nodes[23].store.pause.lock().unwrap();
    let options = ClientOptions { suspect_after_min, connect_timeout, ..nodes[0].options() };
    // The write waits for half of its timeout, and a busy host can use up the other half. Each try needs a new client,
    // which does not know that the node is silent.
    let is_served = |timeout_ms: u32| {
        let client = BlockingClient::connect(options.clone()).unwrap();
        let mut keys = (0_u32..).map(|number| [timeout_ms, number].map(u32::to_le_bytes).concat());
        let key = keys.find(|key| replicas(&client, key)[0].node == OriginId(24)).unwrap();
        let timeout = Some(Duration::from_millis(timeout_ms.into()));
        let options = WriteOptions { timeout, ..if_absent() };
        let written = client.namespace("default").unwrap().put_with(&key, b"v", &options);
        written.inspect(|_| assert!(has_served(&nodes[0], &key))).is_ok()
    };
    assert!([500, 4_000, 60_000].into_iter().any(is_served));
    drop(paused);
}

#[test]
fn node_stays_healthy_when_the_connection_of_its_ping_loses_its_slot() {
    let nodes = start(3);
    let client = patient_client(&nodes[0]);
    let (pool, node) = (client.asynchronous().pool, OriginId(1));
    let link = pool.lock().slots.link_to(node).cloned().unwrap();
    let paused = nodes[0].store.pause.lock().unwrap();
    // Forgets the pause before the next probe, which follows a new connection.
    pool.lock().watched.clear();
    let _ = pool.overdue(node, &link, Kind::Long, pool.timer.clock.now());
    until("the PING is sent", || link.is_busy());
    drop(link);
    let evicted = pool.lock().slots.take_links(node);
    drop(evicted);
    pool.tick(pool.timer.clock.now());
    assert!(pool.is_healthy(node));
    drop(paused);
    until("the PING is answered and its connection closed", || open_sockets(&nodes) == 0);
    assert!(pool.is_healthy(node));
}

#[test]
fn stalled_handshakes_do_not_delay_other_nodes() {
    let nodes = start(3);
    let client = patient_client(&nodes[0]);
    client.set_connections_max(24);
    let space = client.namespace("default").unwrap();
    let paused = nodes[1].store.pause.lock().unwrap();
    let mut keys = (0_u32..).map(u32::to_le_bytes);
    let accepted = |node: usize| nodes[node].store.sockets.lock().unwrap().len();
    until("the third node serves requests while the second one stalls", || {
        space.put(&keys.next().unwrap(), b"v").unwrap();
        accepted(1) > 0 && nodes[2].store.requests.load(Ordering::SeqCst) > 100
    });
    assert!(accepted(1) <= 8, "{}", accepted(1));
    drop(paused);
}

#[test]
fn full_window_of_timed_out_writes_fails_later_ones_as_not_started() {
    let mut info = server_info();
    info.welcome.limits.in_flight_bytes_max = 400_000;
    let server = FakeServer::with(info);
    let space = server.namespace();
    let paused = server.store.pause.lock().unwrap();
    let timeout = Some(Duration::from_millis(20));
    let options = WriteOptions { timeout, ..WriteOptions::default() };
    let class = |key: &[u8]| space.put_with(key, &vec![0; 250_000], &options).unwrap_err().class();
    assert_eq!([class(b"a"), class(b"b")], [Class::MayBeApplied, Class::NotStarted]);
    drop(paused);
}

#[test]
fn output_continues_in_order_after_the_socket_was_full() {
    let mut info = server_info();
    info.welcome.limits.in_flight_bytes_max = 32 << 20;
    let server = FakeServer::with(info);
    let space = patient_client(&server).namespace("default").unwrap();
    let paused = server.store.pause.lock().unwrap();
    // Each fits into one frame; together they exceed the buffers of both sockets.
    let value = |number: u16| number.to_le_bytes().repeat(6_000);
    let mut pipeline = space.pipeline(1_000);
    for number in 0..1_000_u16 {
        let key = number.to_le_bytes().to_vec();
        assert!(pipeline.put(number, key, value(number), WriteOptions::default()).is_none());
    }
    drop(paused);
    while let Some((number, result)) = pipeline.finish_one() {
        result.unwrap();
        assert_eq!(space.get(&number.to_le_bytes()).unwrap(), Some(value(number)));
    }
}

#[test]
fn host_name_is_resolved() {
    let server = FakeServer::start();
    let addresses = vec![server.address.replace("127.0.0.1", "localhost")];
    let connect_timeout = Duration::from_secs(60);
    let options = ClientOptions { addresses, connect_timeout, ..server.options() };
    BlockingClient::connect(options).unwrap().ping().unwrap();
}
