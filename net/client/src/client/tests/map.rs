//! Tests of how a connected client follows a partition map that changes.

use std::thread;

use annulus_model::OriginId;
use annulus_wire::hello::{FEATURE_MAP, NodeLocation, Replica};

use super::failover::until;
use super::*;

/// Nodes 1 to 3 with the same data, each of which sends clients its own map.
struct Moving {
    nodes: Vec<FakeServer>,
}

impl Moving {
    /// All start with version 1, which has only the first node. The third is in another data centre.
    fn start() -> Moving {
        let start = |id| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let mut info = server_info();
            (info.welcome.node, info.welcome.features) = (OriginId(id), FEATURE_MAP);
            FakeServer::listen(&listener, info, Store::default())
        };
        let moving = Moving { nodes: (1..=3).map(start).collect() };
        (1..=3).for_each(|node| moving.set_map(node, 1, &[1]));
        moving
    }

    fn node(&self, node: u32) -> &FakeServer {
        &self.nodes[node as usize - 1]
    }

    /// Gives a node a map with these members, which are the replicas of all keys in this order.
    fn set_map(&self, node: u32, version: u64, on: &[u32]) {
        let id = |replica: &u32| OriginId(*replica);
        let address = |replica: &u32| self.node(*replica).address.clone();
        let dc = |replica: &u32| if *replica == 3 { "west" } else { "east" };
        let place =
            |replica: &u32| NodeLocation { dc: dc(replica).into(), rack: format!("r{replica}") };
        let replicas = on.iter().map(|replica| Replica { node: id(replica), shard: 0 }).collect();
        let nodes = on.iter().map(|it| Node {
            id: id(it),
            shard_count: 1,
            address: address(it),
            place: place(it),
        });
        let map = (version, vec![Run { length: 16, replicas }], nodes.collect());
        *self.node(node).store.map.lock().unwrap() = Some(map);
    }

    fn requests(&self, node: u32) -> u64 {
        self.node(node).store.requests.load(Ordering::SeqCst)
    }

    fn repeated_hellos(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.store.repeated_hellos.load(Ordering::SeqCst)).collect()
    }
}

#[test]
fn stale_map_is_refreshed_once_and_requests_follow_it() {
    let cluster = Moving::start();
    let space = cluster.node(1).namespace();
    space.get(b"k").unwrap();
    (1..=3).for_each(|node| cluster.set_map(node, 5, &[2, 3]));
    until("the new replica is asked", || {
        space.get(b"k").unwrap();
        cluster.requests(2) > 0
    });
    assert!(cluster.requests(1) > 1, "meanwhile the old one was");
    let before = cluster.requests(1);
    for _ in 0..100 {
        space.get(b"k").unwrap();
    }
    assert_eq!(cluster.requests(1), before);
    assert_eq!(cluster.repeated_hellos(), [1, 0, 0]);
    // Removed nodes have no connection, and each member has one.
    let pool = space.asynchronous().client().pool.clone();
    let connected = || {
        let state = pool.lock();
        state.slots.connected_from(OriginId(0)).map(|node| node.0).collect::<Vec<_>>()
    };
    until("the others are connected", || connected() == [2, 3]);
}

/// A client that connects while the cluster starts knows only one node, and cannot fail over.
#[test]
fn incomplete_map_is_refreshed_without_jitter() {
    let cluster = Moving::start();
    for seed in 0..8 {
        cluster.set_map(1, 0, &[1]);
        let options = ClientOptions { seed: Some(seed), ..cluster.node(1).options() };
        let client = BlockingClient::connect(options).unwrap();
        let space = client.namespace("default").unwrap();
        cluster.set_map(1, 1, &[1, 2]);
        space.get(b"k").unwrap();
        let pool = client.asynchronous().pool;
        until("the request is scheduled", || {
            let state = pool.lock();
            state.question.refresh.due().is_some() || state.addresses.len() == 2
        });
        let due = pool.lock().question.refresh.due();
        assert!(due.is_none_or(|due| due <= pool.timer.clock.now()), "{due:?}");
        until("the other member is known", || client.welcome().unwrap().nodes.len() == 2);
    }
}

#[test]
fn lagging_node_does_not_restore_an_old_map() {
    let cluster = Moving::start();
    cluster.set_map(1, 5, &[2, 1]);
    let space = cluster.node(1).namespace();
    // The second node still has the first map, reports a difference, and its map brings nothing new.
    until("it is asked", || {
        space.get(b"k").unwrap();
        cluster.repeated_hellos()[1] > 0
    });
    let before = cluster.requests(2);
    for _ in 0..100 {
        space.get(b"k").unwrap();
    }
    assert_eq!(cluster.requests(2), before + 100);
    let known = space.asynchronous().client().welcome().unwrap();
    assert_eq!(known.map_version, 5);
}

#[test]
fn remote_nodes_are_used_only_while_local_ones_are_silent() {
    let cluster = Moving::start();
    (1..=3).for_each(|node| cluster.set_map(node, 2, &[1, 2, 3]));
    let options = |dc: &str, rack: &str| ClientOptions {
        data_centre: dc.to_owned(),
        rack: rack.to_owned(),
        leave_after: Some(Duration::ZERO),
        ..cluster.node(1).options()
    };
    for (dc, rack, near) in [("west", "", 3), ("east", "r2", 2), ("east", "r9", 1)] {
        let client = BlockingClient::connect(options(dc, rack)).unwrap();
        let space = client.namespace("default").unwrap();
        let is_requested = || {
            let before = cluster.requests(near);
            space.get(b"k").unwrap();
            cluster.requests(near) > before
        };
        // On a busy host, the near node can be late, and the client then rightly uses another one.
        until(&format!("{dc} {rack} gets 50 consecutive requests"), || {
            (0..50).all(|_| is_requested())
        });
        let paused = cluster.node(near).store.pause.lock().unwrap();
        for _ in 0..20 {
            space.get(b"k").unwrap();
        }
        drop(paused);
        until("it is asked again", is_requested);
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test may sleep")]
fn client_stays_in_its_data_centre_during_a_brief_outage() {
    // Regression: while the client's own data centre was busy, a write went to the other one, and
    // the next read from the own did not return it.
    let cluster = Moving::start();
    (1..=3).for_each(|node| cluster.set_map(node, 2, &[1, 2, 3]));
    let elsewhere = || cluster.requests(1) + cluster.requests(2);
    for leave_after in [ClientOptions::default().leave_after, None] {
        let options = ClientOptions {
            data_centre: "west".to_owned(),
            leave_after,
            timeout: Duration::from_secs(10),
            ..cluster.node(1).options()
        };
        let client = BlockingClient::connect(options).unwrap();
        let space = client.namespace("default").unwrap();
        until("the near one is connected", || {
            let before = cluster.requests(3);
            let _ = space.get(b"k");
            cluster.requests(3) > before
        });
        let before = elsewhere();
        for _ in 0..3 {
            let paused = cluster.node(3).store.pause.lock().unwrap();
            thread::scope(|scope| {
                let read = scope.spawn(|| space.get(b"k").unwrap());
                thread::sleep(Duration::from_millis(200));
                drop(paused);
                let _ = read.join().unwrap();
            });
        }
        assert_eq!(elsewhere(), before, "{leave_after:?}");
    }
}
