//! Copies of the data directories of real nodes: snapshots, copies of running and of stopped nodes.
//! Beside the cluster, and in a node's place, they are refused without effect on the cluster. Apart
//! from it they open.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::nodes::free_ports;
use crate::support::server::{CommandOutput, Server, Setup, eventually, scratch};

const SETTLED: Duration = Duration::from_secs(240);

/// Three nodes on fixed ports, as one cluster.
fn found(dir: &Path) -> Vec<Server> {
    let base = free_ports(3, 2);
    let peer = |index: u16| format!("127.0.0.1:{}", base + 2 * index);
    let all = [0, 1, 2].map(peer).join(",");
    let setup = |index: u16| {
        Setup::new(dir.join(format!("node-{}", index + 1)))
            .with("shards", "1")
            .with("partition-bits", "6")
            .with("listen", &format!("127.0.0.1:{}", base + 2 * index + 1))
            .with("peer-listen", &peer(index))
            .with("join", &all)
    };
    let nodes: Vec<Server> = (0..3).map(|index| setup(index).start()).collect();
    eventually("they know one another", SETTLED, || nodes[0].is_settled(3));
    nodes
}

/// Copies a directory to a new one. `cp` fails if a running node renames a file that it has listed.
fn copy(from: &Path, to: &Path) {
    eventually(&format!("{} is copied", from.display()), SETTLED, || {
        let _ = std::fs::remove_dir_all(to);
        Command::new("cp").arg("-a").arg(from).arg(to).status().is_ok_and(|it| it.success())
    });
}

#[track_caller]
fn expect_refusal(ran: &CommandOutput) {
    assert_eq!(ran.code, 4, "{ran:?}");
    for words in ["is a copy of the data directory of node", "annulus replace", "--standalone"] {
        assert!(ran.stderr.contains(words), "{words}: {ran:?}");
    }
}

fn write_everywhere(nodes: &[Server], what: &str) {
    for (at, node) in nodes.iter().enumerate() {
        let _ = node.cli(&["put", &format!("{what}-{at}"), "v", "--w", "all"]).expect_code(0);
    }
}

#[test]
#[ignore = "slow"]
fn copies_of_running_nodes_are_refused_without_disruption() {
    let dir = scratch();
    let nodes = found(dir.path());
    nodes.iter().for_each(Server::await_ready);
    write_everywhere(&nodes, "before");
    let broken = || {
        nodes
            .iter()
            .map(|node| node.stderr().matches("cannot connect to node").count())
            .sum::<usize>()
    };
    let broken_before = broken();
    let mut copies = Vec::new();
    for (at, node) in nodes.iter().enumerate() {
        let _ = node.cli(&["snapshot", "create", "s"]).expect_code(0);
        let data = node.setup().data_dir();
        for (kind, from) in [("snapshot", data.join("snapshots/s")), ("live", data.to_owned())] {
            let to = dir.path().join(format!("{kind}-{at}"));
            copy(&from, &to);
            copies.push(to);
        }
    }
    // All at once, as a restore test would.
    std::thread::scope(|scope| {
        let start = |dir: &PathBuf| {
            let dir = dir.clone();
            scope.spawn(move || Setup::new(&dir).refusal())
        };
        let started: Vec<_> = copies.iter().map(start).collect();
        write_everywhere(&nodes, "meanwhile");
        started.into_iter().for_each(|it| expect_refusal(&it.join().expect("it ends")));
    });
    write_everywhere(&nodes, "after");
    assert_eq!(broken(), broken_before, "no link was given up for a copy");

    // Apart from the cluster each copy has its data, accepts writes, and stays standalone.
    for copy in &copies[..2] {
        for setup in [Setup::new(copy).standalone(), Setup::new(copy)] {
            let alone = setup.start();
            assert_eq!(alone.cli(&["get", "before-1"]).expect_code(0).text(), "v");
            let _ = alone.cli(&["get", "after-1"]).expect_code(1);
            let _ = alone.cli(&["put", "new", "v"]).expect_code(0);
            assert_eq!(alone.status()["nodes"].as_array().map(Vec::len), Some(1));
            drop(alone.terminate());
        }
    }
    write_everywhere(&nodes, "in the end");
}

#[test]
fn old_copy_is_refused_and_moved_directory_is_accepted() {
    let dir = scratch();
    let mut nodes = found(dir.path());
    write_everywhere(&nodes, "before");
    let last = nodes.remove(2);
    let setup = last.setup().clone();
    let data = setup.data_dir().to_owned();
    let backup = dir.path().join("backup");
    copy(&data, &backup);
    let _ = last.cli(&["put", "since", "v", "--w", "all"]).expect_code(0);
    eventually("the others have heard how far its log is", SETTLED, || {
        last.cli(&["get", "since", "--r", "all"]).code == 0
    });
    // After a kill the node continues, from the same directory and from another path.
    let last = last.kill_nine().start();
    let _ = last.terminate();
    let elsewhere = dir.path().join("elsewhere");
    copy(&data, &elsewhere);
    std::fs::rename(&data, dir.path().join("gone")).expect("it is renamed");
    let moved = Setup::new(&elsewhere).start();
    eventually("it is there again", SETTLED, || nodes[0].is_settled(3));
    write_everywhere(&nodes, "after");
    drop(moved.terminate());
    // The backup, in the node's place and with its address.
    copy(&backup, &data);
    for _ in 0..3 {
        expect_refusal(&setup.refusal());
    }
    // The same holds for the old directory that was left behind by the move.
    std::fs::rename(dir.path().join("gone"), dir.path().join("found")).expect("it is renamed");
    expect_refusal(&Setup::new(dir.path().join("found")).refusal());
}
