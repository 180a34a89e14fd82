//! Redis clients of several nodes: failures, restarts, forwarding, and the port for Redis Cluster clients.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Client, PATIENCE};
use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, create_namespace, eventually, scratch};

/// Clients of Redis do not retry. A node that started accepted forwarded requests before it could reply, and one
/// that stopped was forwarded requests until it exited.
#[test]
#[ignore = "slow"]
fn clients_of_other_nodes_do_not_notice_a_restart() {
    let (dir, base) = (scratch(), free_ports(3, 2));
    let address = |node: u16, offset| format!("127.0.0.1:{}", base + 2 * node + offset);
    let all = [0, 1, 2].map(|node| address(node, 0)).join(",");
    let start = |node: u16, shards| {
        let setup = Setup::new(dir.path().join(format!("node-{node}"))).with("shards", shards);
        let setup = setup.with("partition-bits", "6").with("join", &all);
        setup.with("peer-listen", &address(node, 0)).with("redis-listen", &address(node, 1)).start()
    };
    let [first, second, mut third] = std::thread::scope(|scope| {
        let starting = [(0, "2"), (1, "1"), (2, "3")]
            .map(|(node, shards)| scope.spawn(move || start(node, shards)));
        starting.map(|it| it.join().unwrap())
    });
    create_namespace(|| first.cli(&["ns", "create", "redis-0", "--mode", "linearizable"]));
    [&first, &second, &third].into_iter().for_each(Server::await_ready);
    let connect = |node| Client::new(address(node, 1).parse().unwrap());
    for node in 0..3 {
        let mut client = connect(node);
        eventually("it serves", PATIENCE, || client.line("SET warm up") == "+OK");
    }
    for _ in 0..3 {
        let is_over = &AtomicBool::new(false);
        third = std::thread::scope(|scope| {
            for writer in 0..8 {
                let mut client = connect(writer % 2);
                scope.spawn(move || {
                    // Bounded, so that a failed restart ends the test.
                    for key in (0..100_000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                        assert_eq!(client.line(&format!("SET {writer}-{key} v")), "+OK");
                    }
                });
            }
            let restarted = third.terminate().0.start();
            eventually("all nodes are up", PATIENCE, || first.is_settled(3));
            is_over.store(true, Ordering::Relaxed);
            restarted
        });
    }
}

#[test]
#[ignore = "slow"]
fn flushdb_is_safe_before_and_after_finalization() {
    let dir = scratch();
    let (nodes, redis, _) = three_with(&dir, Setup::restarted);
    let connect = |index: usize| Client::new(redis[index].parse().unwrap());
    let create = ["ns", "create", "redis-0", "--mode", "linearizable"];
    eventually("it is created", Duration::from_secs(60), || nodes[0].cli(&create).code <= 1);
    let refused = nodes[0].cli(&["ns", "truncate", "redis-0"]).expect_code(1);
    assert!(refused.stderr.contains("annulus finalize"), "{refused:?}");
    let mut flusher = connect(0);
    wait_for_all_partitions(&mut flusher);
    for index in 0..3 {
        let mut client = connect(index);
        eventually("it serves", Duration::from_secs(60), || client.line("SET k v") == "+OK");
    }
    flusher.expect_replies("FLUSHDB|GET k", "+OK|$-1");
    eventually("it is finalized", Duration::from_secs(60), || {
        nodes[0].cli(&["finalize"]).code == 0
    });
    std::thread::scope(|scope| {
        let flushes = scope.spawn(move || {
            (0..30).for_each(|_| {
                flusher.expect_replies("SET own 1|FLUSHDB|INCR own|GET own", "+OK|+OK|:1|$1|1")
            });
        });
        let mut clients = [0, 1, 2].map(connect);
        while !flushes.is_finished() {
            for client in &mut clients {
                client.0.write_all(b"SET a 1\r\nINCR n\r\nEXISTS a\r\nDBSIZE\r\n").unwrap();
            }
            for client in &mut clients {
                let replies = [(); 4].map(|()| client.reply().unwrap());
                assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
            }
        }
    });
    let listed = nodes[2].cli(&["ns", "list", "--json"]).expect_code(0).json();
    assert_eq!(listed["namespaces"][1]["mode"], "linearizable");
}

/// In a new cluster, the partitions of a linearizable database become available one by one. A scan needs all of them.
pub(super) fn wait_for_all_partitions(client: &mut Client) {
    eventually("all partitions serve", PATIENCE, || client.line("DBSIZE").starts_with(':'));
}

/// Waits until the other two nodes serve all partitions without `third`. A replica of a new cluster votes only after it
/// has exchanged the partition with both others, so a node that is killed earlier leaves it without a majority.
#[expect(clippy::disallowed_methods, reason = "processes take real time")]
fn wait_until_dispensable(third: &Server, client: &mut Client) {
    eventually("two nodes serve all partitions", PATIENCE, || {
        third.signal(libc::SIGSTOP);
        let is_served = client.line("DBSIZE").starts_with(':');
        third.signal(libc::SIGCONT);
        if !is_served {
            // The exchange needs the third node.
            std::thread::sleep(Duration::from_secs(2));
        }
        is_served
    });
}

/// Three nodes, their addresses for clients of Redis, and those for clients that know clusters.
pub(super) fn three(dir: &tempfile::TempDir) -> ([Server; 3], [String; 3], [String; 3]) {
    three_with(dir, Setup::clone)
}

/// `prepare` is applied to the first node before any node starts.
fn three_with(
    dir: &tempfile::TempDir,
    prepare: fn(&Setup) -> Setup,
) -> ([Server; 3], [String; 3], [String; 3]) {
    let base = free_ports(3, 4);
    let address = |index: u16, port: u16| format!("127.0.0.1:{}", base + 4 * index + port);
    let [peers, redis, listen, mut cluster] =
        [0, 1, 2, 3].map(|port| [0, 1, 2].map(|index| address(index, port)));
    // Each node has another distance between its ports.
    cluster.reverse();
    let mut setups = [0, 1, 2].map(|index: usize| {
        let setup = Setup::new(dir.path().join(format!("node-{index}"))).with("shards", "1");
        let setup = setup.with("peer-listen", &peers[index]).with("join", &peers.join(","));
        let setup = setup.with("listen", &listen[index]).with("redis-listen", &redis[index]);
        setup.with("redis-cluster-listen", &cluster[index])
    });
    setups[0] = prepare(&setups[0]);
    let nodes = std::thread::scope(|scope| {
        setups.map(|setup| scope.spawn(move || setup.start())).map(|it| it.join().unwrap())
    });
    (nodes, redis, cluster)
}

#[test]
#[ignore = "slow"]
fn wait_reports_only_replicas_that_the_write_level_requires() {
    let dir = scratch();
    let (nodes, redis, _) = three(&dir);
    let mut client = Client::new(redis[0].parse().unwrap());
    wait_for_all_partitions(&mut client);
    eventually("the key is written", PATIENCE, || client.line("SET k 1") == "+OK");
    assert_eq!(client.line("WAIT 2 0"), ":1");
    let _ = nodes[0].cli(&["ns", "create", "redis-1", "--w", "one"]).expect_code(0);
    eventually("the weakest database counts", PATIENCE, || client.line("WAIT 1 0") == ":0");
}

/// The reply exceeds the usual size of a message between nodes.
#[test]
#[ignore = "slow"]
fn write_with_a_large_reply_is_applied_once_through_every_node() {
    const SIZE: usize = 1_000_000;
    let dir = scratch();
    let (_nodes, redis, _) = three(&dir);
    let mut clients = redis.map(|address| Client::new(address.parse().unwrap()));
    clients.iter_mut().for_each(wait_for_all_partitions);
    eventually("the key is written", PATIENCE, || {
        clients[0].line(&format!("SETRANGE large {} x", SIZE - 1)) == format!(":{SIZE}")
    });
    for (index, client) in clients.iter_mut().enumerate() {
        client.expect_replies("MULTI", "+OK");
        (0..10).for_each(|_| client.expect_replies("GET large", "+QUEUED"));
        client.expect_replies("APPEND large y", "+QUEUED");
        assert_eq!(client.line("EXEC"), "*11");
        for _ in 0..10 {
            assert_eq!(client.reply(), Some(format!("${}", SIZE + index)));
            client.read(SIZE + index + 2);
        }
        assert_eq!(client.reply(), Some(format!(":{}", SIZE + index + 1)));
    }
}

#[test]
#[ignore = "slow"]
fn cluster_keeps_serving_without_one_node() {
    let dir = scratch();
    let (nodes, redis, cluster) = three(&dir);
    let mut clients = [0, 1].map(|index| Client::new(redis[index].parse().unwrap()));
    wait_for_all_partitions(&mut clients[0]);
    eventually("the key is written", Duration::from_secs(60), || {
        clients[0].line("SET k 1") == "+OK"
    });
    eventually("any node has it", Duration::from_secs(20), || clients[1].line("INCR k") == ":2");
    std::thread::scope(|scope| {
        for address in &redis {
            scope.spawn(|| {
                let mut client = Client::new(address.parse().unwrap());
                for _ in 0..40 {
                    let reply = client.line("INCR together");
                    assert!(reply.starts_with(':'), "{reply}");
                }
            });
        }
    });
    clients[0].expect_replies("GET together", "$3|120");
    // Clients of clusters find all nodes, and each key at one of them.
    let mut members = cluster.clone().map(|address| Client::new(address.parse().unwrap()));
    wait_for_slot_map(&cluster, 3);
    for key in 0..50 {
        assert_eq!(members[key % 3].line(&format!("SET key:{key} 1")), "+OK");
    }
    let shown = members.each_mut().map(count_keys);
    assert_eq!(shown.iter().sum::<usize>(), 52, "{shown:?}");
    assert!(shown.iter().all(|count| *count < 52), "{shown:?}");
    assert!(members[0].line("SELECT 1").starts_with("-ERR SELECT is not allowed"));
    wait_until_dispensable(&nodes[2], &mut clients[0]);
    let [_first, _second, third] = nodes;
    third.kill_nine();
    for count in 3..200 {
        let client = &mut clients[count % 2];
        eventually("two nodes count", PATIENCE, || client.line("INCR k").starts_with(':'));
    }
    let count: usize = clients[0].line("INCR k")[1..].parse().unwrap();
    assert!(count >= 200, "{count}");
}

/// The reply to DBSIZE, which is repeated after an error as a cluster client would.
fn count_keys(client: &mut Client) -> usize {
    let mut reply = String::new();
    eventually("the keys are counted", PATIENCE, || {
        reply = client.line("DBSIZE");
        reply.starts_with(':')
    });
    reply[1..].parse().unwrap()
}

/// Waits until the slot map of each address contains this number of nodes, without reading the map.
fn wait_for_slot_map(addresses: &[String], nodes: usize) {
    for address in addresses {
        eventually("the slot map is complete", PATIENCE, || {
            let info = text(&mut Client::new(address.parse().unwrap()), "CLUSTER INFO");
            info.contains(&format!("cluster_size:{nodes}"))
        });
    }
}

fn text(client: &mut Client, line: &str) -> String {
    let size: usize = client.line(line)[1..].parse().unwrap();
    client.read(size + 2)
}

/// Adds the keys of one SCAN reply to `found`, and returns the next cursor.
fn scan_page(client: &mut Client, cursor: &str, found: &mut Vec<String>) -> String {
    let scan = format!("SCAN {cursor} COUNT 10");
    eventually("the page is read", PATIENCE, || client.line(&scan) == "*2");
    let word = |client: &mut Client| client.reply().and_then(|_size| client.reply()).unwrap();
    let next = word(client);
    let count: usize = client.reply().unwrap()[1..].parse().unwrap();
    found.extend((0..count).map(|_| word(client)));
    next
}

#[test]
#[ignore = "slow"]
fn cluster_client_with_an_outdated_map_lists_all_keys_and_is_redirected() {
    let dir = scratch();
    let ([first, second, third], redis, cluster) = three(&dir);
    let connect = |node: usize| Client::new(cluster[node].parse().unwrap());
    let mut writer = Client::new(redis[0].parse().unwrap());
    wait_for_all_partitions(&mut writer);
    let keys: Vec<String> = (100..500).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        eventually("the key is written", PATIENCE, || {
            writer.line(&format!("SET {key} v")) == "+OK"
        });
    }
    wait_until_dispensable(&third, &mut writer);
    wait_for_slot_map(&cluster, 3);
    let count = |nodes: usize| (0..nodes).map(|it| count_keys(&mut connect(it))).sum::<usize>();
    let finish_scan = |node: usize, mut cursor: String, found: &mut Vec<String>| {
        while cursor != "0" {
            assert!(cursor.parse::<u64>().unwrap() < 1 << 53, "{cursor}");
            cursor = scan_page(&mut connect(node), &cursor, found);
        }
        found.sort();
    };
    let connect_as = |library: &str, node: usize| {
        let mut client = connect(node);
        client.expect_replies(&format!("CLIENT SETINFO LIB-NAME {library}"), "+OK");
        client
    };
    let plain_clients_get_all_keys = || {
        for node in 0..3 {
            let (mut client, mut cursor, mut found) =
                (connect_as("plain", node), "0".to_owned(), Vec::new());
            loop {
                cursor = scan_page(&mut client, &cursor, &mut found);
                if cursor == "0" {
                    break;
                }
            }
            found.sort();
            assert_eq!(found, keys, "node {node}");
        }
    };
    assert_eq!(count(3), keys.len());
    plain_clients_get_all_keys();
    let (mut early, mut found) = (Vec::new(), Vec::new());
    let early_cursor = scan_page(&mut connect(1), "0", &mut early);

    let stopped = third.terminate().0;
    wait_for_slot_map(&cluster[..2], 2);
    let [old_map, ..] = [connect(0), connect_as("routing", 0), connect_as("jedis", 0)]
        .map(|mut it| text(&mut it, "CLUSTER NODES"));
    assert_eq!(count(2), keys.len());
    let cursors = [0, 1].map(|node| scan_page(&mut connect(node), "0", &mut found));

    let third = stopped.start();
    third.await_ready();
    wait_for_slot_map(&cluster, 3);
    assert_eq!([count(2), count(3)], [keys.len(); 2]);
    plain_clients_get_all_keys();
    (0..).zip(cursors).for_each(|(node, cursor)| finish_scan(node, cursor, &mut found));
    assert_eq!(found, keys);
    // This SCAN began with a third of the slots, and can no longer rely on the other nodes.
    finish_scan(1, early_cursor, &mut early);
    early.dedup();
    assert_eq!(early, keys);

    // The old map is not forgotten when its nodes restart.
    let [first, second] = [first, second].map(|node| {
        let node = node.terminate().0.start();
        node.await_ready();
        wait_for_slot_map(&cluster, 3);
        node
    });
    // Another process on this host reloads its map after each refusal. That says nothing about this client's map.
    let counts_are_exact_or_refused = || {
        for nodes in [2, 2, 3, 3] {
            let counts = (0..nodes).map(|node| {
                connect(node).line("DBSIZE");
                text(&mut connect(node), "CLUSTER NODES");
                let reply = connect(node).line("DBSIZE");
                let is_refused =
                    reply.starts_with("-CLUSTERDOWN") || reply.starts_with("-TRYAGAIN");
                (!is_refused).then(|| reply[1..].parse::<usize>().expect(&reply))
            });
            let sum: Option<usize> = counts.sum();
            assert!(sum.is_none_or(|it| it == keys.len()), "{sum:?} from {nodes} nodes");
        }
    };
    counts_are_exact_or_refused();
    let _restarted = [first, second, third].map(|it| it.terminate().0).map(|it| it.start());
    wait_for_slot_map(&cluster, 3);
    counts_are_exact_or_refused();
    eventually("a library that has read only the new map can count", PATIENCE, || {
        text(&mut connect_as("new", 0), "CLUSTER NODES");
        let counts =
            (0..3).map(|node| connect_as("new", node).line("DBSIZE")[1..].parse::<usize>().ok());
        counts.sum::<Option<usize>>().inspect(|sum| assert_eq!(*sum, keys.len())).is_some()
    });
    found.clear();
    for node in 0..2 {
        let cursor = scan_page(&mut connect(node), "0", &mut found);
        finish_scan(node, cursor, &mut found);
    }
    found.dedup();
    assert_eq!(found, keys);

    let lower = usize::from(!old_map.lines().next().unwrap().contains("myself"));
    let connect_both = |library| [lower, 1 - lower].map(|node| connect_as(library, node));
    let (mut plain, mut halves) = (connect_as("routing", 0), connect_both("routing"));
    // The keys of these plain clients happen to fit the old map.
    let mut similar = [connect_both("plain"), [lower, 1 - lower].map(connect)];
    eventually("only the cluster client is redirected", PATIENCE, || {
        keys.iter().any(|key| {
            assert!(!plain.line(&format!("EXISTS {key}")).starts_with("-MOVED"));
            let slot: usize = plain.line(&format!("CLUSTER KEYSLOT {key}"))[1..].parse().unwrap();
            for clients in &mut similar {
                assert!(!clients[slot / 8192].line(&format!("EXISTS {key}")).starts_with("-MOVED"));
            }
            halves[slot / 8192].line(&format!("EXISTS {key}"))
                == format!("-MOVED {slot} {}", cluster[2])
        })
    });
    // Spring reads the map on a connection of Jedis, which then needs only one key.
    eventually("Jedis is redirected at its first key", PATIENCE, || {
        keys.iter().any(|key| {
            let slot: usize = plain.line(&format!("CLUSTER KEYSLOT {key}"))[1..].parse().unwrap();
            let mut jedis = connect_as("jedis(spring)", [lower, 1 - lower][slot / 8192]);
            assert!(!jedis.line(&format!("EXISTS {key}")).starts_with("-MOVED"));
            text(&mut jedis, "CLUSTER NODES");
            jedis.line(&format!("EXISTS {key}")) == format!("-MOVED {slot} {}", cluster[2])
        })
    });
}

#[test]
#[ignore = "slow"]
fn nodes_can_list_only_their_own_slots_and_never_redirect() {
    let dir = scratch();
    let (nodes, redis, cluster) = three(&dir);
    create_namespace(|| nodes[0].cli(&["ns", "create", "redis-0", "--mode", "lww"]));
    let mut writer = Client::new(redis[0].parse().unwrap());
    for key in 0..100 {
        eventually("it is set", PATIENCE, || writer.line(&format!("SET k{key} v")) == "+OK");
    }
    let restart = |node: Server| {
        let setup = node.terminate().0.with("redis-cluster-own-slots", "true");
        let node = setup.with("redis-cluster-redirect", "false").start();
        node.await_ready();
        wait_for_slot_map(&cluster, 3);
        node
    };
    let connect = |node: usize| {
        let mut client = Client::new(cluster[node].parse().unwrap());
        client.expect_replies("CLIENT SETINFO LIB-NAME jedis", "+OK");
        client
    };
    let list = || {
        let mut found = Vec::new();
        for mut client in (0..3).map(connect) {
            let mut cursor = scan_page(&mut client, "0", &mut found);
            while cursor != "0" {
                cursor = scan_page(&mut client, &cursor, &mut found);
            }
        }
        found.sort();
        found
    };
    let [first, second, third] = nodes;
    let _first = restart(first);
    // While the option differs, no node leaves its keys to the first one.
    text(&mut connect(1), "CLUSTER NODES");
    let mut found = list();
    found.dedup();
    assert_eq!(found.len(), 100);

    let [_second, third] = [second, third].map(restart);
    assert_eq!(list(), found);
    let stopped = third.terminate().0;
    wait_for_slot_map(&cluster[..2], 2);
    let mut outdated = [0, 1].map(connect);
    let map = outdated.each_mut().map(|client| text(client, "CLUSTER NODES"));
    let _third = stopped.start();
    wait_for_slot_map(&cluster, 3);
    for (client, map) in outdated.iter_mut().zip(map) {
        let half = usize::from(!map.lines().next().unwrap().contains("myself"));
        for key in &found {
            let slot: usize = client.line(&format!("CLUSTER KEYSLOT {key}"))[1..].parse().unwrap();
            let is_moved =
                slot / 8192 == half && client.line(&format!("EXISTS {key}")).starts_with("-MOVED");
            assert!(!is_moved, "{key}");
        }
        assert!(client.line("DBSIZE").contains("the slot map has changed"));
    }
    assert_eq!((0..3).map(|node| count_keys(&mut connect(node))).sum::<usize>(), 100);
}

/// No node may leave its keys to one that has already replied with only its own slots.
#[test]
#[ignore = "slow"]
fn cluster_listing_is_complete_if_a_node_stops_or_restarts_between_replies() {
    let dir = scratch();
    let (nodes, redis, cluster) = three(&dir);
    let connect = |node: usize| Client::new(cluster[node].parse().unwrap());
    let mut writer = Client::new(redis[0].parse().unwrap());
    wait_for_all_partitions(&mut writer);
    let keys: Vec<String> = (100..300).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        eventually("the key is written", PATIENCE, || {
            writer.line(&format!("SET {key} v")) == "+OK"
        });
    }
    wait_until_dispensable(&nodes[2], &mut writer);
    wait_for_slot_map(&cluster, 3);
    let list = |node: usize, pattern: &str| -> Vec<String> {
        let (mut client, mut header) = (connect(node), String::new());
        eventually("the keys are listed", PATIENCE, || {
            header = client.line(&format!("KEYS {pattern}"));
            header.starts_with('*')
        });
        let count: usize = header[1..].parse().unwrap();
        (0..count).map(|_| client.reply().and_then(|_size| client.reply()).unwrap()).collect()
    };
    let part = |node: usize, pattern: &str| {
        let found = list(node, pattern);
        assert!(!found.is_empty(), "node {node} lists nothing for {pattern}");
        found
    };
    // The node with the higher ID lists no keys once the third one has stopped.
    let id = |node: usize| text(&mut connect(node), "CLUSTER MYID");
    let (early, late) = if id(0) < id(1) { (0, 1) } else { (1, 0) };
    assert_eq!((0..3).map(|it| count_keys(&mut connect(it))).sum::<usize>(), keys.len());
    let mut across_stop = [part(early, "key:*"), part(2, "key:*")].concat();
    let mut across_restart = [part(early, "k*"), part(late, "k*")].concat();
    let count = count_keys(&mut connect(early)) + count_keys(&mut connect(2));
    assert!(count < keys.len(), "{count}");

    let [_first, _second, third] = nodes;
    let stopped = third.terminate().0;
    wait_for_slot_map(&cluster[..2], 2);
    text(&mut connect(0), "CLUSTER NODES");
    eventually("another listing has no duplicates", PATIENCE, || {
        list(0, "*").len() + list(1, "*").len() == keys.len()
    });
    across_stop.extend(list(late, "key:*"));
    let reply = connect(late).line("DBSIZE");
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");

    let third = stopped.start();
    third.await_ready();
    wait_for_slot_map(&cluster, 3);
    eventually("another listing has no duplicates", PATIENCE, || {
        (0..3).map(|node| list(node, "?*").len()).sum::<usize>() == keys.len()
    });
    across_restart.extend(list(2, "k*"));
    for mut found in [across_stop, across_restart] {
        found.sort();
        found.dedup();
        assert_eq!(found, keys);
    }
}

/// redis-py keeps the replies that it has, and after a failure repeats a listing only on the other nodes of the new map.
/// A reply for a third of the slots then became a listing that lacked the paused node's third.
#[test]
#[ignore = "slow"]
fn cluster_listing_is_not_divided_with_a_node_that_has_just_paused() {
    let dir = scratch();
    let ([_first, _second, third], redis, cluster) = three(&dir);
    let connect = |node: usize| Client::new(cluster[node].parse().unwrap());
    let mut writer = Client::new(redis[0].parse().unwrap());
    wait_for_all_partitions(&mut writer);
    for key in 0..200 {
        eventually("the key is written", PATIENCE, || {
            writer.line(&format!("SET key:{key} v")) == "+OK"
        });
    }
    wait_until_dispensable(&third, &mut writer);
    wait_for_slot_map(&cluster, 3);
    let mut clients = [0, 1, 2].map(connect);
    assert_eq!(clients.iter_mut().map(count_keys).sum::<usize>(), 200);

    third.signal(libc::SIGSTOP);
    let counts = std::thread::scope(|scope| {
        let [first, second, _] = clients.each_mut();
        [first, second].map(|it| scope.spawn(|| count_keys(it))).map(|it| it.join().unwrap())
    });
    assert_eq!(counts.iter().sum::<usize>(), 200, "{counts:?}");

    third.signal(libc::SIGCONT);
    wait_for_slot_map(&cluster, 3);
    assert_eq!(clients.iter_mut().map(count_keys).sum::<usize>(), 200);
}

#[test]
fn slot_map_has_the_port_of_each_node_and_a_minority_lists_nothing() {
    let dir = scratch();
    let ([first, second, third], _, cluster) = three(&dir);
    let connect = |node: usize| Client::new(cluster[node].parse().unwrap());
    let create = ["ns", "create", "redis-0", "--mode", "lww", "--r", "one"];
    create_namespace(|| first.cli(&create));
    wait_for_slot_map(&cluster, 3);
    for mut client in [0, 1, 2].map(connect) {
        eventually("the map has all ports", PATIENCE, || {
            let size: usize = client.line("CLUSTER NODES")[1..].parse().unwrap();
            let map = client.read(size + 2);
            cluster.iter().all(|address| map.contains(&format!(" {address}@")))
        });
    }
    second.kill_nine();
    third.kill_nine();
    wait_for_slot_map(&cluster[..1], 1);
    let mut client = connect(0);
    for line in ["DBSIZE", "KEYS *", "SCAN 0"] {
        let reply = client.line(line);
        assert!(
            reply.starts_with("-CLUSTERDOWN ") && reply.contains("majority"),
            "{line}: {reply}"
        );
    }
}

/// What a client was told of its changes.
#[derive(Default)]
struct ChangeCounts {
    made: u64,
    /// Perhaps made.
    uncertain: u64,
}

#[test]
fn linearizable_counters_and_locks_survive_a_node_failure() {
    let dir = scratch();
    let (nodes, redis, _) = three(&dir);
    create_namespace(|| nodes[0].cli(&["ns", "create", "redis-0", "--mode", "linearizable"]));
    let mut first = Client::new(redis[0].parse().unwrap());
    eventually("it answers", Duration::from_secs(60), || first.line("SET count 0") == "+OK");
    wait_for_all_partitions(&mut first);
    wait_until_dispensable(&nodes[2], &mut first);
    let redis = &redis;
    let work = |worker: usize| {
        let (mut counted, mut locked) = (ChangeCounts::default(), Vec::new());
        let mut node = worker % 3;
        let mut client = Client::new(redis[node].parse().unwrap());
        for round in 0..150 {
            for line in ["INCR count".to_owned(), format!("SET lock:{round} {worker} NX")] {
                let reply = loop {
                    let sent = client.0.write_all(format!("{line}\r\n").as_bytes());
                    match sent.ok().and_then(|()| client.reply()) {
                        // Not started: a client repeats it.
                        Some(reply)
                            if reply.starts_with("-TRYAGAIN")
                                || reply.starts_with("-CLUSTERDOWN") => {}
                        Some(reply) => break reply,
                        None => {
                            // The node is gone, perhaps after it has done it.
                            node = (node + 1) % 2;
                            client = Client::new(redis[node].parse().unwrap());
                            break "-UNCERTAIN".to_owned();
                        }
                    }
                };
                match (reply.as_str(), line.starts_with("INCR")) {
                    (reply, true) if reply.starts_with(':') => counted.made += 1,
                    (_, true) => counted.uncertain += 1,
                    ("+OK", false) => locked.push(round),
                    _ => {}
                }
            }
        }
        (counted, locked)
    };
    let [_first, _second, third] = nodes;
    let counts: Vec<(ChangeCounts, Vec<u32>)> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..6).map(|worker| scope.spawn(move || work(worker))).collect();
        eventually("they are at work", Duration::from_secs(60), || {
            first.line("EXISTS lock:40") == ":1"
        });
        third.kill_nine();
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    });
    let made: u64 = counts.iter().map(|it| it.0.made).sum();
    let uncertain: u64 = counts.iter().map(|it| it.0.uncertain).sum();
    let count: u64 = first.line("INCRBY count 0")[1..].parse().unwrap();
    assert!(
        (made..=made + uncertain).contains(&count),
        "{made} <= {count} <= {made} + {uncertain}"
    );
    assert!(made > 800 && uncertain < 50, "{made} {uncertain}");
    let mut locks: Vec<u32> = counts.into_iter().flat_map(|it| it.1).collect();
    let all = locks.len();
    locks.sort_unstable();
    locks.dedup();
    assert_eq!(locks.len(), all, "nobody holds a lock with another");
    assert!(all > 130, "{all}");
}

/// Each increment gets its own number, whichever node receives it, and the locks that were taken while a node was down
/// stay taken.
#[test]
#[ignore = "slow"]
fn default_database_keeps_counters_and_locks_across_a_restart() {
    let dir = scratch();
    let ([first, second, third], redis, _) = three(&dir);
    let connect = |node: usize| Client::new(redis[node].parse().unwrap());
    wait_for_all_partitions(&mut connect(0));
    for node in 0..3 {
        let mut client = connect(node);
        eventually("it serves", PATIENCE, || client.line("SET warm up") == "+OK");
    }
    [&first, &second, &third].into_iter().for_each(Server::await_ready);
    // Several counters, so that each node is likely to be the first replica of one.
    let count = |nodes: usize| {
        let work = |worker: usize| {
            let (mut client, key) = (connect(worker % nodes), worker % 4);
            let mut numbers = Vec::new();
            for _ in 0..10 {
                client.0.write_all(format!("INCR n{key}\r\n").repeat(5).as_bytes()).unwrap();
                let replies = [(); 5].map(|()| client.reply().unwrap());
                assert!(replies.iter().all(|it| it.starts_with(':')), "{replies:?}");
                numbers.extend(replies.map(|it| (key, it[1..].parse::<usize>().unwrap())));
            }
            assert!(numbers.is_sorted(), "{numbers:?}");
            numbers
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..24).map(|it| scope.spawn(move || work(it))).collect();
            workers.into_iter().flat_map(|it| it.join().unwrap()).collect::<Vec<_>>()
        })
    };
    let lock = |node: usize, reply: &str| {
        let lines: Vec<String> =
            (0..300).map(|it| format!("SET lock{it} {node} NX EX 900")).collect();
        connect(node).expect_replies(&lines.join("|"), &[reply; 300].join("|"));
    };
    let mut numbers = count(3);
    let stopped = third.terminate().0;
    numbers.extend(count(2));
    lock(0, "+OK");
    let _third = stopped.start();
    lock(1, "$-1");
    eventually("all nodes are up", PATIENCE, || first.is_settled(3));
    lock(2, "$-1");
    numbers.extend(count(3));
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq((0..4).flat_map(|key| (1..=900).map(move |it| (key, it)))));
}

/// The connection's shard forwarded a change itself, and so connected to every shard of the other nodes.
#[test]
#[ignore = "slow"]
fn changes_use_only_links_between_shards_that_share_partitions() {
    let (dir, base) = (scratch(), free_ports(2, 2));
    let address = |node: u16, offset| format!("127.0.0.1:{}", base + 2 * node + offset);
    let both = [0, 1].map(|node| address(node, 0)).join(",");
    let start = |node: u16| {
        let setup = Setup::new(dir.path().join(format!("node-{node}"))).with("shards", "4");
        let setup = setup.with("partition-bits", "6").with("join", &both);
        setup.with("peer-listen", &address(node, 0)).with("redis-listen", &address(node, 1)).start()
    };
    let [first, _second] = std::thread::scope(|scope| {
        [0, 1].map(|node| scope.spawn(move || start(node))).map(|it| it.join().unwrap())
    });
    let mut client = Client::new(address(0, 1).parse().unwrap());
    for key in 0..100 {
        let line = format!("INCR {key}");
        eventually("the key is written", PATIENCE, || client.line(&line).starts_with(':'));
    }
    let (_, metrics) = first.http("GET /metrics HTTP/1.0\r\n\r\n");
    let values = |name: &str| -> Vec<u64> {
        let lines = metrics.lines().filter(|line| line.starts_with(name));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
    };
    assert!(values("annulus_forwarded").iter().sum::<u64>() > 0, "{metrics}");
    let links = values("annulus_peer_links_up{");
    assert!(links.len() == 4 && links.iter().all(|lanes| *lanes <= 2), "{links:?}");
}
