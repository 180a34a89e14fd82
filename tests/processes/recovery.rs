//! Real nodes that lose their disks, or a majority of their cluster. The tests follow the advice that is printed.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use crate::support::nodes::free_ports;
use crate::support::schedule::release_slot;
use crate::support::server::{Server, Setup, annulus, eventually, make_default_sloppy, scratch};
use crate::support::site::Site;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Nodes on fixed ports, with their client addresses and their peer addresses.
fn setups(dir: &Path, count: u16) -> (Vec<Setup>, Vec<String>, Vec<String>) {
    let base = free_ports(count, 2);
    let addresses =
        |offset| (0..count).map(move |at| format!("127.0.0.1:{}", base + 2 * at + offset));
    let (clients, peers): (Vec<_>, Vec<_>) = (addresses(0).collect(), addresses(1).collect());
    let setup = |at: usize| {
        Setup::new(dir.join(format!("node-{}", at + 1)))
            .with("shards", "1")
            .with("spin", "0s")
            .with("partition-bits", "7")
            .with("listen", &clients[at])
            .with("peer-listen", &peers[at])
    };
    // Most of each test is a wait for timers.
    release_slot();
    ((0..count.into()).map(setup).collect(), clients, peers)
}

/// A cluster that is bootstrapped from a list, with the linearizable namespace `locks`.
fn from_list(dir: &Path, count: u16) -> Vec<Server> {
    let (setups, _, peers) = setups(dir, count);
    let listed = |setup: Setup| setup.with("join", &peers.join(","));
    let nodes = start_together(&setups.into_iter().map(listed).collect::<Vec<_>>());
    succeed(&nodes[0], &["ns", "create", "locks", "--mode", "linearizable"]);
    let has_data = |node: &Server| !node.setup().data_dir().join("INCOMPLETE").exists();
    eventually("the cluster is complete", TIMEOUT, || {
        nodes[0].is_settled(nodes.len()) && nodes.iter().all(has_data)
    });
    succeed(&nodes[0], &["status", "--wait"]);
    nodes
}

fn start_together(setups: &[Setup]) -> Vec<Server> {
    std::thread::scope(|scope| {
        let starting: Vec<_> = setups.iter().map(|setup| scope.spawn(|| setup.start())).collect();
        starting.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Checks that the node is not ready, and reports its cluster as unavailable.
#[track_caller]
fn expect_unavailable(node: &Server) {
    assert_eq!(node.status()["health"]["state"], "unavailable");
    eventually("it is not ready", TIMEOUT, || node.http("GET /ready HTTP/1.0\r\n\r\n").0 == 503);
}

/// Checks that reads, writes, exports, backups and changes of namespaces fail with this message.
#[track_caller]
fn expect_outage(node: &Server, message: &str) {
    expect_unavailable(node);
    expect_no_bulk_reads(node, message);
    let commands: [&[&str]; 3] =
        [&["get", "k", "--r", "one"], &["put", "k", "wrong", "--w", "one"], &["del", "k"]];
    expect_failures(node, message, &commands);
}

/// Checks that exports, backups and changes of namespaces fail with this message.
#[track_caller]
fn expect_no_bulk_reads(node: &Server, message: &str) {
    let target = node.setup().data_dir().with_extension("backups");
    let commands: [&[&str]; 3] =
        [&["export"], &["backup", target.to_str().unwrap()], &["ns", "create", "wrong"]];
    expect_failures(node, message, &commands);
}

#[track_caller]
fn expect_failures(node: &Server, message: &str, commands: &[&[&str]]) {
    let address = node.client.to_string();
    std::thread::scope(|scope| {
        for &command in commands {
            let words = [command, &["--addr", &address, "--timeout", "5s"]].concat();
            scope.spawn(move || {
                let output = annulus(words);
                assert!(
                    output.code != 0 && output.stderr.contains(message),
                    "{command:?}: {output:?}"
                );
            });
        }
    });
}

/// Repeats a command until it succeeds, and returns what it printed.
#[track_caller]
fn succeed(node: &Server, arguments: &[&str]) -> String {
    let mut text = String::new();
    eventually(&arguments.join(" "), TIMEOUT, || {
        let output = node.cli(arguments);
        text = output.text().to_owned();
        output.code == 0 || output.stderr.contains("exists")
    });
    text
}

fn lose_disk(node: Server) -> Setup {
    let setup = node.kill_nine();
    fs::remove_dir_all(setup.data_dir()).unwrap();
    setup
}

fn ids(node: &Server) -> Vec<u64> {
    node.status()["nodes"].as_array().unwrap().iter().map(|it| it["id"].as_u64().unwrap()).collect()
}

/// Waits until `status` advises this recovery, and runs it. Returns what the command printed on stderr.
#[track_caller]
fn recover_as_advised(node: &Server, lost: &str) -> String {
    let advice = format!("annulus recover {lost}\n");
    eventually(&advice, TIMEOUT, || node.cli(&["status"]).text().contains(&advice));
    let command: Vec<&str> = advice.split_whitespace().skip(1).collect();
    let unconfirmed = node.cli(&command).expect_code(4).stderr;
    assert!(
        unconfirmed.contains("What may be lost") && unconfirmed.contains("--yes"),
        "{unconfirmed}"
    );
    node.cli(&[&command[..], &["--yes"]].concat()).expect_code(0).stderr
}

#[test]
#[ignore = "slow"]
fn first_node_with_an_empty_disk_reports_the_conflict_and_rejoins() {
    let dir = scratch();
    let (setups, clients, _) = setups(dir.path(), 3);
    let joining = |at: usize| setups[at].clone().with("join", &clients.join(","));
    let first = joining(0).with("bootstrap", "true").start();
    let (second, third) = (joining(1).start(), joining(2).start());
    succeed(&first, &["ns", "create", "locks", "--mode", "linearizable"]);
    succeed(&first, &["status", "--wait"]);
    for namespace in ["default", "locks"] {
        succeed(&first, &["put", "k", "v", "--ns", namespace]);
    }
    let unattended = lose_disk(first);

    // A client writes to the new cluster before the old one has contacted it.
    [&second, &third].iter().for_each(|node| node.signal(libc::SIGSTOP));
    let redis = format!("127.0.0.1:{}", free_ports(1, 1));
    let wrong = setups[0].clone().with("redis-listen", &redis).start();
    succeed(&wrong, &["put", "stray", "v"]);
    [&second, &third].iter().for_each(|node| node.signal(libc::SIGCONT));
    let is_reported = || wrong.stderr().contains("cluster conflict");
    eventually("the conflict is logged", TIMEOUT, is_reported);
    expect_outage(&wrong, "cluster conflict");
    for command in ["GET stray", "SET stray w", "INCR n", "SCAN 0", "FLUSHDB"] {
        let (mut stream, mut reply) = (TcpStream::connect(&redis).unwrap(), String::new());
        write!(stream, "{command}\r\n").unwrap();
        BufReader::new(stream).read_line(&mut reply).unwrap();
        assert!(reply.starts_with('-') && reply.contains("cluster conflict"), "{command}: {reply}");
    }
    assert!(succeed(&wrong, &["export", "--single-replica"]).contains("stray"));
    let status = wrong.cli(&["status"]);
    assert!(
        status.text().contains("cluster conflict") && status.text().contains("`join`"),
        "{status:?}"
    );
    lose_disk(wrong);

    // A crash after the cluster has accepted the join, and before the node has stored anything.
    lose_disk(unattended.start());
    let rejoined = unattended.start();
    eventually("the lost node is replaced", TIMEOUT, || second.is_settled(3));
    assert_eq!(ids(&third)[..2], [2, 3]);
    assert_eq!(
        rejoined.cli(&["export", "--single-replica"]).expect_code(0).text().lines().count(),
        1
    );
    assert_eq!(succeed(&rejoined, &["get", "k", "--ns", "locks"]), "v");
}

#[test]
#[ignore = "slow"]
fn node_that_loses_its_disk_right_after_joining_joins_again() {
    let dir = scratch();
    let (setups, clients, _) = setups(dir.path(), 4);
    let joining = |at: usize| setups[at].clone().with("join", &clients[0]);
    let first = setups[0].start();
    let _others = (joining(1).start(), joining(2).start());
    succeed(&first, &["status", "--wait"]);
    let mut last = joining(3).start();
    for _ in 0..4 {
        // The first boot of a directory is numbered by the second in which it was created.
        let setup = lose_disk(last);
        last = setup.start();
        assert!(!last.stderr().contains("outdated copy"), "{}", last.stderr());
    }
    eventually("the node is a member", TIMEOUT, || first.is_settled(4) && last.is_settled(4));
}

#[test]
#[ignore = "slow"]
fn listed_node_with_an_empty_disk_does_not_count_until_it_has_its_data() {
    let dir = scratch();
    let mut nodes = from_list(dir.path(), 3);
    // Votes already protect linearizable keys from an empty replica.
    make_default_sloppy(|arguments| nodes[0].cli(arguments));
    succeed(&nodes[0], &["status", "--wait"]);
    let (third, second, first) = (nodes.remove(2), nodes.remove(1), nodes.remove(0));
    // The write reaches only the nodes 1 and 3. Node 2 remembers node 3 from its file.
    let (second, _) = second.terminate();
    succeed(&first, &["put", "k", "v"]);
    let (first, emptied) = (first.kill_nine(), lose_disk(third));

    let (second, third) = (second.start(), emptied.start());
    eventually("it learns of its past", TIMEOUT, || third.stderr().contains("replaces a lost one"));
    let third = third.kill_nine().start();
    eventually("both are linked", TIMEOUT, || third.status()["nodes"][1]["state"] == "up");
    for node in [&second, &third] {
        for command in [&["get", "k"][..], &["scan"]] {
            let output = node.cli(command);
            assert!(output.code > 1, "an empty replica has counted: {output:?}");
        }
    }
    [&second, &third].into_iter().for_each(expect_unavailable);
    assert_eq!(second.http("GET /safe-to-stop HTTP/1.0\r\n\r\n").0, 503);
    let target = dir.path().join("backups");
    fs::create_dir(&target).unwrap();
    let backup = second.cli(&["backup", target.to_str().unwrap()]);
    assert!(backup.code != 0 && backup.stderr.contains("lost a disk"), "{backup:?}");

    let address = second.client.to_string();
    let first = std::thread::scope(|scope| {
        let wait = scope.spawn(|| annulus(["status", "--wait", "--json", "--addr", &address]));
        let first = first.start();
        let status = wait.join().unwrap().expect_code(0).json();
        assert_eq!(status["nodes"][2]["membership"]["is_rebuilding"], false, "{status}");
        first
    });
    drop(first);
    assert_eq!(succeed(&second, &["get", "k"]), "v");
}

#[test]
#[ignore = "slow"]
fn emptied_majority_of_a_list_exports_nothing_until_the_loss_is_accepted() {
    let dir = scratch();
    let mut nodes = from_list(dir.path(), 3);
    for namespace in ["default", "locks"] {
        succeed(&nodes[0], &["put", "k", "v", "--ns", namespace]);
    }
    succeed(&nodes[0], &["status", "--wait"]);
    let intact = nodes.remove(2).kill_nine();
    let emptied = start_together(&nodes.into_iter().map(lose_disk).collect::<Vec<_>>());
    let plan = emptied[0].cli(&["recover", "--yes"]).expect_code(4).stderr;
    assert!(plan.contains("ALL KEYS in 16 of 16") && plan.contains("--force"), "{plan}");
    let unforced = r#"{"nodes": [3], "confirmed": true}"#;
    let refusal = emptied[0].client().admin("members.recover", unforced, None).unwrap_err();
    assert!(refusal.to_string().contains("--force"), "{refusal}");
    assert_ne!(emptied[0].status()["health"]["state"], "healthy");
    expect_no_bulk_reads(&emptied[0], "has not reached every node");

    // The emptied nodes may have had the only copies of a later value.
    let intact = intact.start();
    let stuck = intact.cli(&["status", "--wait"]).expect_code(1).stderr;
    assert!(stuck.contains("annulus recover --force"), "{stuck}");
    let address = intact.client.to_string();
    assert!(annulus(["get", "k", "--ns", "locks", "--addr", &address]).code > 1);
    let _ = intact.cli(&["recover", "--force", "--yes"]).expect_code(0);
    for namespace in ["default", "locks"] {
        assert_eq!(succeed(&emptied[1], &["get", "k", "--ns", namespace]), "v");
    }
}

#[test]
#[ignore = "slow"]
fn second_lost_disk_of_a_linearizable_partition_is_replaced_only_by_force() {
    let dir = scratch();
    let mut nodes = from_list(dir.path(), 5);
    let contact = nodes[0].client.to_string();
    let is_voter = |id: u64| {
        let voters = &nodes[0].status()["nodes"][0]["membership"]["metadata_nodes"][0];
        voters.as_array().unwrap().iter().any(|it| *it == id)
    };
    // The metadata keeps its majority.
    let mut lost: Vec<u64> = (2..=5).collect();
    lost.sort_by_key(|id| is_voter(*id));
    lost.truncate(2);
    lost.sort_unstable();
    let mut emptied =
        |id: u64| lose_disk(nodes.remove(usize::try_from(id).unwrap() - 1)).with("join", &contact);
    let (second, first) = (emptied(lost[1]), emptied(lost[0]));
    let _first = first.start();
    let refusal = second.refusal().stderr;
    assert!(
        refusal.contains("`default`") && refusal.contains("annulus recover --force"),
        "{refusal}"
    );
    let refusal = nodes[0].cli(&["replace", &lost[1].to_string()]).expect_code(1).stderr;
    assert!(refusal.contains("could revert"), "{refusal}");
    let plan = nodes[0].cli(&["recover", "--yes"]).expect_code(4).stderr;
    assert!(plan.contains("`locks`: acknowledged writes"), "{plan}");
    let _ = nodes[0].cli(&["recover", "--force", "--yes"]).expect_code(0);
    let second = second.start();
    succeed(&second, &["put", "k", "v", "--ns", "locks"]);
    eventually("the rebuild ends", TIMEOUT, || nodes[0].is_settled(5));
}

#[test]
#[ignore = "slow"]
fn two_of_five_nodes_recover_and_the_lost_ones_cannot_return() {
    let dir = scratch();
    let mut nodes = from_list(dir.path(), 5);
    let keys: Vec<String> = (0..8).map(|key| key.to_string()).collect();
    let mut kept = Vec::new();
    for key in &keys {
        succeed(&nodes[0], &["put", key, "v", "--ns", "locks"]);
        let ring = nodes[0].cli(&["ring", "--key", key, "--ns", "locks", "--json"]).json();
        let survivors =
            ring["replicas"].as_array().unwrap().iter().filter(|it| it["node"].as_u64() > Some(3));
        // One of two survivors has each acknowledged write.
        kept.extend((survivors.count() == 2).then_some(key));
    }
    let mut lost: Vec<Setup> = nodes.drain(..2).map(Server::kill_nine).collect();
    let refusal = nodes[1].cli(&["recover", "1", "2", "3", "--yes"]).expect_code(1).stderr;
    assert!(refusal.contains("still connected"), "{refusal}");
    eventually("the recovery is advised for both nodes", TIMEOUT, || {
        let console = nodes[1].http("GET /cluster HTTP/1.0\r\n\r\n").1;
        let advice = [succeed(&nodes[1], &["status"]), console];
        advice.iter().all(|it| it.matches("annulus recover 1 2 --force").count() == 2)
    });
    let plan = nodes[1].cli(&["recover", "1", "2", "--force"]).expect_code(4).stderr;
    assert!(plan.contains("This removes nodes 1, 2"), "{plan}");
    lost.push(nodes.remove(0).kill_nine());
    eventually("the links are down", TIMEOUT, || nodes[0].cli(&["recover"]).code == 4);

    // The node crashes when it has stored the recovery, and the command is repeated on the other one.
    let confirmation = r#"{"nodes": [1, 2, 3], "confirmed": true}"#;
    eventually("the recovery is stored", TIMEOUT, || {
        nodes[0].client().admin("members.recover", confirmation, None).is_ok()
    });
    let restarted = nodes.remove(0).kill_nine().start();
    nodes.insert(0, restarted);
    let refusals = || lost.iter().map(Setup::refusal);
    assert!(refusals().all(|it| it.stderr.contains("cannot rejoin")));
    succeed(&nodes[1], &["recover", "1", "2", "3", "--yes"]);
    assert_eq!(ids(&nodes[1]), [4, 5]);
    for key in kept {
        assert_eq!(succeed(&nodes[1], &["get", key, "--ns", "locks"]), "v");
    }
    for key in &keys {
        succeed(&nodes[1], &["put", key, "new", "--ns", "locks"]);
    }
    succeed(&nodes[0], &["ns", "create", "later"]);
    drop(nodes);
    assert!(refusals().all(|it| it.stderr.contains("cannot rejoin")), "also without a survivor");
}

#[test]
#[ignore = "slow"]
fn two_old_copies_stop_and_the_true_node_recovers() {
    let dir = scratch();
    let mut nodes = from_list(dir.path(), 3);
    succeed(&nodes[0], &["put", "k", "old", "--ns", "locks"]);
    let copy_of = |setup: &Setup| setup.data_dir().with_extension("copy");
    let copied: Vec<Setup> = nodes.drain(1..).map(|node| node.terminate().0).collect();
    for setup in &copied {
        let mut copy = std::process::Command::new("cp");
        assert!(
            copy.arg("-a").arg(setup.data_dir()).arg(copy_of(setup)).status().unwrap().success()
        );
        nodes.push(setup.start());
    }
    succeed(&nodes[0], &["put", "k", "new", "--ns", "locks"]);
    succeed(&nodes[0], &["put", "seen", "by all", "--w", "all"]);
    let original = nodes.remove(0).terminate().0;
    drop(nodes);
    for setup in &copied {
        fs::remove_dir_all(setup.data_dir()).unwrap();
        fs::rename(copy_of(setup), setup.data_dir()).unwrap();
    }
    let mut copies: Vec<Server> = copied.iter().map(Setup::start).collect();
    succeed(&copies[0], &["put", "linked", "v"]);

    let original = original.start();
    for copy in &mut copies {
        assert_eq!(copy.wait(TIMEOUT).unwrap().code(), Some(4));
        assert!(copy.stderr().contains("is a copy") && copy.stderr().contains("annulus recover"));
    }
    let printed = recover_as_advised(&original, "2 3");
    assert!(printed.contains("`locks`: acknowledged writes"), "{printed}");
    assert_eq!(succeed(&original, &["get", "k", "--ns", "locks"]), "new");
    fs::remove_dir_all(copied[0].data_dir()).unwrap();
    let joined = copied[0].clone().with("join", &original.client.to_string()).start();
    assert_eq!(succeed(&joined, &["get", "k", "--ns", "locks"]), "new");
}

#[test]
fn new_cluster_survives_the_loss_of_a_node_as_soon_as_it_is_ready() {
    let dir = scratch();
    let (setups, _, peers) = setups(dir.path(), 3);
    let listed = |setup: &Setup| setup.clone().with("join", &peers.join(","));
    let mut nodes: Vec<Server> = setups.iter().map(|setup| listed(setup).start()).collect();
    drop(nodes.remove(0).kill_nine());
    let restarted = nodes.remove(1).kill_nine().start();
    succeed(&restarted, &["ns", "create", "locks", "--mode", "linearizable"]);
    succeed(&restarted, &["put", "k", "v", "--ns", "locks"]);
    assert!(succeed(&nodes[0], &["export", "--ns", "locks"]).contains("\"k\""));
}

#[test]
#[ignore = "slow"]
fn joined_cluster_survives_the_loss_of_a_node_as_soon_as_all_are_ready() {
    let dir = scratch();
    let (setups, clients, _) = setups(dir.path(), 3);
    let join = |setup: &Setup| setup.clone().with("join", &clients[0]).start();
    let mut nodes = vec![setups[0].start(), join(&setups[1]), join(&setups[2])];
    for node in &nodes {
        eventually("it is ready", TIMEOUT, || node.http("GET /ready HTTP/1.0\r\n\r\n").0 == 200);
    }
    drop(nodes.remove(0).kill_nine());
    // The votes must also survive a restart.
    let nodes: Vec<Server> = nodes.into_iter().map(|it| it.kill_nine().start()).collect();
    succeed(&nodes[0], &["ns", "create", "locks", "--mode", "linearizable"]);
    succeed(&nodes[1], &["put", "k", "v", "--ns", "locks"]);
    // A scan requires a quorum of every partition.
    assert!(succeed(&nodes[0], &["export", "--ns", "locks"]).contains("\"k\""));
}

#[test]
#[ignore = "slow"]
fn joining_node_waits_for_a_cluster_that_is_still_starting() {
    let dir = scratch();
    let (setups, clients, _) = setups(dir.path(), 3);
    let joining = |setup: &Setup| setup.clone().with("join", &clients[0]);
    let (first, second) = (setups[0].start(), joining(&setups[1]).start());
    succeed(&first, &["status", "--wait"]);
    let (stopped, _) = second.terminate();
    let third = joining(&setups[2]).spawn();
    eventually("it waits", TIMEOUT, || third.stderr().contains("waiting for a majority"));
    let _second = stopped.start();
    eventually("it joins", TIMEOUT, || third.stderr().contains("joined the cluster"));
}

#[test]
fn cluster_recovers_from_a_listed_node_that_never_starts() {
    let dir = scratch();
    let (setups, _, peers) = setups(dir.path(), 3);
    let listed = |setup: &Setup| setup.clone().with("join", &peers.join(","));
    let nodes = start_together(&setups[..2].iter().map(listed).collect::<Vec<_>>());
    // The third node may have the keys of an existing cluster.
    let _ = nodes[1].cli(&["get", "k"]).expect_code(4);
    recover_as_advised(&nodes[1], "3 --force");
    succeed(&nodes[0], &["put", "k", "v"]);
    assert!(succeed(&nodes[1], &["export"]).contains("\"k\""));
}

#[test]
fn host_names_may_have_253_characters() {
    let dir = scratch();
    let (setups, clients, _) = setups(dir.path(), 2);
    let name = format!("{}{}.localhost", format!("{}.", "a".repeat(63)).repeat(3), "b".repeat(51));
    assert_eq!(name.len(), 253);
    let first = setups[0].start();
    let joining = setups[1].clone().with("join", &clients[0]);
    let refusal = joining.clone().with("advertise", &format!("c{name}")).refusal();
    assert!(refusal.stderr.contains("at most 253"), "{refusal:?}");
    // The second start reads the name from the topology.
    let second = joining.with("advertise", &name).start().kill_nine().start();
    assert_eq!(second.status()["nodes"][1]["address"], format!("{name}:{}", second.client.port()));
    assert_eq!(ids(&first), [1, 2]);
}

#[test]
#[ignore = "needs root"]
fn secured_hosts_refuse_loopback_addresses_and_report_a_conflict() {
    const PUBLIC: &str = "--peer-listen 0.0.0.0:7302";
    let mut site = Site::new(&["db1", "db2"]);
    release_slot();
    let first = "annulus serve --listen 0.0.0.0:7301 --shards 1 --partition-bits 7";
    let second = format!("ANNULUS_JOIN=\"$(cat invitation)\" {first}");
    let expect_refusal = |site: &Site, line: &str, what: &str| {
        let (code, _, stderr) =
            site.run(1, &line.replace("annulus serve", "timeout 60 annulus serve"));
        assert!(code == 4 && stderr.contains(what), "{code}: {stderr}");
    };
    site.serve(0, &format!("{first} --advertise db1"));
    site.succeed(0, "annulus login --data-dir annulus-data && annulus invite > invitation");
    site.copy(0);
    let own = "this node would advertise the loopback address";
    expect_refusal(&site, &second, own);
    let second_public = format!("{second} {PUBLIC} --advertise db2");
    site.kill(0);
    site.serve(0, first);
    expect_refusal(&site, &second_public, "restart that node with `peer-listen` and `advertise`");
    site.kill(0);
    let first = format!("{first} {PUBLIC} --advertise db1");
    site.serve(0, &first);
    site.serve(1, &second_public);
    site.succeed(0, "annulus status --wait && annulus put k v");
    site.kill(1);
    expect_refusal(&site, &second, own);
    site.serve(1, &second_public);

    site.kill(0);
    site.succeed(0, "rm -r annulus-data");
    site.serve(0, &first);
    eventually("the conflict is logged", TIMEOUT, || site.log(0).contains("cluster conflict"));
    site.kill(0);
    site.succeed(0, "rm -r annulus-data");
    // One of two nodes is no majority.
    site.succeed(1, "annulus login --data-dir annulus-data && annulus recover --yes");
    site.succeed(1, "annulus invite > invitation && annulus put k new");
    site.copy(1);
    site.serve(0, &format!("ANNULUS_JOIN=\"$(cat invitation)\" {first} --bootstrap"));
    assert_eq!(site.succeed(0, "annulus status --wait >/dev/null && annulus get k"), "new");
}
