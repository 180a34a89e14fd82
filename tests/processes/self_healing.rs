//! Real processes that maintain their cluster: a node comes back on another port, one gets a
//! greater share, one dies and is replaced by the others, and no node that is needed is removed.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, create_namespace, eventually, scratch};

/// Time for every operation to complete.
const SETTLED: Duration = Duration::from_secs(240);

fn initial_member_setup(base: u16, dir: &Path, index: u16, all: &str) -> Setup {
    Setup::new(dir.join(format!("node-{}", index + 1)))
        .with("shards", "1")
        .with("partition-bits", "8")
        .with("peer-listen", &format!("127.0.0.1:{}", base + index))
        .with("replace-after", "10s")
        .with("join", all)
}

/// The rows of the members, by id.
fn rows(server: &Server) -> Vec<Value> {
    let status = server.cli(&["status", "--json"]).expect_code(0).json();
    status["nodes"].as_array().unwrap().clone()
}

fn are_up(server: &Server, members: usize) -> bool {
    let rows = rows(server);
    rows.len() == members && rows.iter().all(|row| row["state"] == "up")
}

#[test]
#[ignore = "slow"]
fn nodes_change_address_and_weight_and_are_replaced() {
    let dir = scratch();
    let base = free_ports(4, 1);
    let all: Vec<String> = (0..4).map(|index| format!("127.0.0.1:{}", base + index)).collect();
    let all = all.join(",");
    let mut nodes: Vec<Server> = std::thread::scope(|scope| {
        let start = |index| initial_member_setup(base, dir.path(), index, &all).start();
        let starting: Vec<_> = (0..4).map(|index| scope.spawn(move || start(index))).collect();
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    });
    eventually("the four know one another", SETTLED, || are_up(&nodes[0], 4));
    nodes.iter().for_each(Server::await_ready);
    let _ = nodes[0].cli(&["put", "boat", "afloat", "--w", "all"]).expect_code(0);

    // Members can change once the metadata replicas have connected.
    eventually("they agree on a change", SETTLED, || {
        nodes[0].cli(&["ns", "create", "first"]).code != 4
    });

    // The third node restarts at another address: it announces that, and the others reach it.
    let elsewhere = format!("127.0.0.1:{}", free_ports(1, 1));
    let third = nodes.remove(2).kill_nine().with("peer-listen", &elsewhere).start();
    nodes.insert(2, third);
    eventually("the others follow it", SETTLED, || {
        are_up(&nodes[0], 4) && are_up(&nodes[1], 4) && are_up(&nodes[2], 4)
    });
    let _ = nodes[1].cli(&["put", "boat", "ashore", "--w", "all"]).expect_code(0);

    // Doubles the share of the second node.
    let share = |at: usize| rows(&nodes[0])[at]["partitions"].as_u64().unwrap();
    let before = share(1);
    let _ = nodes[0].cli(&["weight", "2", "200", "--wait"]).expect_code(0);
    assert!(share(1) > before, "{before} partitions, now {}", share(1));
    assert_eq!(rows(&nodes[0])[1]["weight"], 200);

    // The fourth node dies, and no operator acts.
    let fourth = nodes.remove(3).kill_nine();
    eventually("it is made up for", SETTLED, || are_up(&nodes[0], 3));
    let _ = nodes[0].cli(&["status", "--wait"]).expect_code(0);
    let found = nodes[2].cli(&["get", "boat", "--r", "all"]).expect_code(0);
    assert_eq!(found.stdout, b"ashore");
    // It comes back too late, and exits when the others report its removal.
    let code = match fourth.try_start() {
        Ok(mut back) => back.wait(SETTLED).and_then(|status| status.code()),
        Err(ran) => Some(ran.code),
    };
    assert_eq!(code, Some(0));

    let forced = nodes[0].cli(&["decommission", "4", "--wait"]).expect_code(1);
    assert!(forced.stderr.contains("was removed by force"), "{forced:?}");

    let refused = nodes[0].cli(&["decommission", "1", "--wait"]).expect_code(1);
    assert!(refused.stderr.contains("2 nodes would be left"), "{refused:?}");
}

/// The initial nodes get one list, which contains no racks; each node knows only its own rack.
#[test]
fn initial_nodes_use_their_configured_locations() {
    let dir = scratch();
    let base = free_ports(4, 1);
    let all: Vec<String> = (0..4).map(|index| format!("127.0.0.1:{}", base + index)).collect();
    let all = all.join(",");
    let racks = ["a", "a", "b", "b"];
    let nodes: Vec<Server> = std::thread::scope(|scope| {
        let start = |index: u16| {
            let setup = initial_member_setup(base, dir.path(), index, &all);
            let setup = setup.with("rack", racks[usize::from(index)]);
            if index == 3 { setup.with("weight", "200") } else { setup }.start()
        };
        let starting: Vec<_> = (0..4).map(|index| scope.spawn(move || start(index))).collect();
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    });
    eventually("the four know one another", SETTLED, || are_up(&nodes[0], 4));
    let shown: Vec<Value> = rows(&nodes[1]).iter().map(|row| row["rack"].clone()).collect();
    assert_eq!(shown, racks);
    assert_eq!(rows(&nodes[1])[3]["weight"], 200);
    let _ = nodes[0].cli(&["ns", "create", "two", "--n", "2"]).expect_code(0);
    for key in 0..20 {
        let ring = nodes[2].cli(&["ring", "--ns", "two", "--json", "--key", &format!("k{key}")]);
        let ring = ring.expect_code(0).json();
        let rack = |at: usize| {
            let node = ring["replicas"][at]["node"].as_u64().unwrap();
            racks[usize::try_from(node).unwrap() - 1]
        };
        assert_ne!(rack(0), rack(1), "{ring}");
    }
}

/// Until the initial nodes have connected, nothing can be agreed on, not even a new address of one
/// of them.
#[test]
fn initial_node_that_moves_before_first_contact_is_found() {
    let dir = scratch();
    let base = free_ports(4, 1);
    let all: Vec<String> = (0..3).map(|index| format!("127.0.0.1:{}", base + index)).collect();
    let all = all.join(",");
    let first = initial_member_setup(base, dir.path(), 0, &all).start().kill_nine();
    let first = first.with("peer-listen", &format!("127.0.0.1:{}", base + 3)).start();
    let second = initial_member_setup(base, dir.path(), 1, &all).start();
    let _third = initial_member_setup(base, dir.path(), 2, &all).start();
    eventually("all are up", SETTLED, || are_up(&first, 3) && are_up(&second, 3));
    create_namespace(|| second.cli(&["ns", "create", "first"]));
}
