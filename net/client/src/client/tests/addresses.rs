//! Tests of nodes whose addresses change, and of host names with several IP addresses.

use std::net::{Shutdown, SocketAddr};
use std::sync::mpsc;

use annulus_wire::hello::{FEATURE_MAP, Hello, NodeLocation, Replica};

use super::failover::until;
use super::*;
use crate::client::dialer::{Dialer, Settings};
use crate::client::timer::Clock;

fn start_node(id: u32) -> FakeServer {
    let mut info = server_info();
    (info.welcome.node, info.welcome.features) = (OriginId(id), FEATURE_MAP);
    FakeServer::listen(&TcpListener::bind("127.0.0.1:0").unwrap(), info, Store::default())
}

/// Makes these servers list each other as nodes 1, 2 and so on, always with the same map version.
fn list(servers: &[&FakeServer]) {
    let node = |(id, server): (u32, &&FakeServer)| Node {
        id: OriginId(id),
        shard_count: 1,
        address: server.address.clone(),
        place: NodeLocation::default(),
    };
    let nodes: Vec<Node> = (1..).zip(servers).map(node).collect();
    let replicas = nodes.iter().map(|node| Replica { node: node.id, shard: 0 }).collect();
    let map = (1, vec![Run { length: 16, replicas }], nodes);
    servers.iter().for_each(|server| *server.store.map.lock().unwrap() = Some(map.clone()));
}

fn stop(server: &FakeServer) {
    server.store.refuse.store(true, Ordering::SeqCst);
    for socket in server.store.sockets.lock().unwrap().drain(..) {
        let _ = socket.shutdown(Shutdown::Both);
    }
}

fn until_served_by(server: &FakeServer, space: &BlockingNamespace) {
    let before = server.store.requests.load(Ordering::SeqCst);
    until("the node is used", || {
        // The client may know no working node for a moment.
        let _ = space.get(b"k");
        server.store.requests.load(Ordering::SeqCst) > before
    });
}

#[test]
fn node_is_found_at_a_new_address_while_another_node_is_up() {
    let [old, other, new] = [1, 2, 1].map(start_node);
    list(&[&old, &other]);
    // The old address is also the configured one.
    let options = ClientOptions { hedge_percent: 0, ..old.options() };
    let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    until_served_by(&old, &space);
    until("both are connected", || space.asynchronous().client().metrics().connections == 2);
    list(&[&new, &other]);
    stop(&old);
    until_served_by(&new, &space);
    // The configured address is tried again when the listed one fails.
    old.store.refuse.store(false, Ordering::SeqCst);
    stop(&new);
    until_served_by(&old, &space);
}

#[test]
fn every_address_of_a_host_name_is_tried() {
    let [closing, stalled, working] = [1, 2, 3].map(start_node);
    stop(&closing);
    let paused = stalled.store.pause.lock().unwrap();
    let unused = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    unused.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    let mut addresses = vec![unused.local_addr().unwrap().as_socket().unwrap()];
    addresses
        .extend([&closing, &stalled, &working].map(|it| it.address.parse::<SocketAddr>().unwrap()));
    let dialer = Dialer::with_resolver(Clock::start(), move |_| Ok(addresses.clone())).unwrap();
    let (access, timeout) = (Access::default(), Duration::from_secs(60));
    let settings = Arc::new(Settings { access, login_number: 0, name: String::new(), timeout });
    let (sender, opened) = mpsc::channel();
    let done = Box::new(move |opened| _ = sender.send(opened));
    dialer.dial("nodes.invalid", None, settings, &Hello::default(), done).unwrap();
    assert_eq!(opened.recv().unwrap().unwrap().welcome.node, OriginId(3));
    drop(paused);
}
