//! Large commands, values and pipelines: a node slows them down and stays within its memory.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::{Client, PATIENCE, start};
use crate::support::nodes::free_ports;
use crate::support::server::{Setup, eventually, scratch};

/// Blocking clients send a whole pipeline before they read.
#[test]
#[ignore = "slow"]
fn pipeline_is_received_before_its_replies_are_read_up_to_a_limit() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    let reply = format!("$100000\r\n{}\r\n", "x".repeat(100_000));
    let echo = format!("*2\r\n$4\r\nECHO\r\n{reply}");
    let pair = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{reply}GET k\r\n");
    (0..300).for_each(|_| client.0.write_all(pair.as_bytes()).unwrap());
    (0..300).for_each(|_| assert!(client.read(5 + reply.len()) == format!("+OK\r\n{reply}")));
    (0..1500).for_each(|_| client.0.write_all(echo.as_bytes()).unwrap());
    let error = loop {
        match client.reply().unwrap().as_str() {
            "$100000" => drop(client.read(100_002)),
            other => break other.to_owned(),
        }
    };
    assert!(error.starts_with("-ERR the pipeline is too long"), "{error}");
    assert_eq!(client.reply(), None, "the connection is closed");
}

/// Clients repeat what was not started.
/// Of incomplete commands, the node holds as many bytes as it has memory for, and serves everybody else. It refuses none.
#[test]
#[ignore = "slow"]
fn large_commands_share_the_message_memory() {
    let dir = scratch();
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
    let server = setup.with("connection-timeout", "2m").with("request-timeout", "2m").start();
    let address = address.parse().unwrap();
    let value = "x".repeat(1_000_000);
    let mut begun = String::from("*15\r\n$4\r\nMSET\r\n");
    (0..7).for_each(|key| begun.push_str(&format!("$2\r\nk{key}\r\n$1000000\r\n{value}\r\n")));
    let unfinished = &begun[..begun.len() - 5];
    let before = server.resident();
    let (sent, may_finish) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for _ in 0..40 {
            scope.spawn(|| {
                let mut client = Client::new(address);
                client.0.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
                client.0.write_all(unfinished.as_bytes()).unwrap();
                sent.fetch_add(1, Ordering::Relaxed);
                eventually("it may finish", PATIENCE, || may_finish.load(Ordering::Relaxed));
                client.0.write_all(&begun.as_bytes()[unfinished.len()..]).unwrap();
                assert_eq!(client.reply().unwrap(), "+OK");
            });
        }
        eventually("one has sent its part", PATIENCE, || sent.load(Ordering::Relaxed) > 0);
        Client::new(address).expect_replies("SET a 1|GET a", "+OK|$1|1");
        let held = server.resident().saturating_sub(before);
        may_finish.store(true, Ordering::Relaxed);
        assert!(held < 150 << 20, "{} MiB of 280 are held", held >> 20);
    });
}

/// The writes of an MSET can exceed the memory of their shard, so they cannot all begin at once.
#[test]
fn mset_larger_than_memtables_is_throttled_not_refused() {
    for durability in ["sync", "periodic"] {
        let dir = scratch();
        let address = format!("127.0.0.1:{}", free_ports(1, 1));
        let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
        let setup = setup.with("shards", "1").with("memtable-size", "1MiB");
        let _server = setup.with("durability", durability).start();
        let mut client = Client::new(address.parse().unwrap());
        let value = "x".repeat(500_000);
        let pairs: String = (10..26).map(|key| format!("|$2|{key}|$500000|{value}")).collect();
        let mset = format!("*33|$4|MSET{pairs}").replace('|', "\r\n");
        eventually("all of it is taken", Duration::from_secs(10), || client.line(&mset) == "+OK");
        client.expect_replies("STRLEN 10|STRLEN 25", ":500000|:500000");
    }
}

/// As `redis-cli --pipe` sends them.
#[test]
fn large_pipelined_values_are_throttled_not_refused() {
    let dir = scratch();
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::bare(dir.path().join("data")).with("redis-listen", &address);
    let _server = setup.with("shards", "1").with("memory", "256MiB").start();
    let mut client = Client::new(address.parse().unwrap());
    let value = "x".repeat(400_000);
    for key in 100..500 {
        let name = if key < 300 { "$3\r\nSET" } else { "$4\r\nMSET" };
        let command = format!("*3\r\n{name}\r\n$3\r\n{key}\r\n$400000\r\n{value}\r\n");
        client.0.write_all(command.as_bytes()).unwrap();
    }
    (100..500).for_each(|key| assert_eq!(client.reply().unwrap(), "+OK", "{key}"));
}

#[test]
#[ignore = "slow"]
fn large_pipelined_replies_stay_within_memory() {
    let dir = scratch();
    let (server, address) = start(&dir);
    let mut client = Client::new(address);
    let reply = format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    assert_eq!(client.line(&format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{}", reply.trim_end())), "+OK");
    let before = server.resident_peak();
    std::thread::scope(|scope| {
        for depth in [100].into_iter().chain([3; 300]) {
            let (mut client, reply) = (Client::new(address), &reply);
            scope.spawn(move || {
                client.0.write_all("GET k\r\n".repeat(depth).as_bytes()).unwrap();
                (0..depth).for_each(|_| assert!(client.read(reply.len()) == *reply));
            });
        }
    });
    let held = server.resident_peak() - before;
    assert!(held < 100 << 20, "{} MiB", held >> 20);

    assert_eq!(client.line(&format!("MGET{}", " k".repeat(35))), "*35");
    (0..33).for_each(|_| assert!(client.read(reply.len()) == reply));
    (33..35).for_each(|_| assert!(client.reply().unwrap().contains("request fewer keys")));
}

#[test]
fn transactions_that_return_a_value_many_times_stay_within_memory() {
    let dir = scratch();
    let (server, address) = start(&dir);
    let (mut client, value) = (Client::new(address), "x".repeat(1_000_000));
    assert_eq!(client.line(&format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n{value}")), "+OK");
    let before = server.resident_peak();
    for write in ["", "EXPIRE k 1000\r\n"] {
        let transaction = format!("MULTI\r\n{}{write}EXEC\r\n", "GET k\r\n".repeat(15));
        let mut stalled: Vec<Client> = (0..60).map(|_| Client::new(address)).collect();
        stalled.iter_mut().for_each(|it| it.0.write_all(transaction.as_bytes()).unwrap());
        // This write waits behind those of the transactions that have begun.
        eventually("the key is changed", PATIENCE, || client.line("PERSIST k").starts_with(':'));
    }
    let held = server.resident_peak() - before;
    assert!(held < 150 << 20, "{} MiB", held >> 20);
}

/// Each stalled reader keeps the memory for three seconds before it is disconnected.
#[test]
fn read_behind_many_stalled_readers_ends_by_its_deadline() {
    let dir = scratch();
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
    let _server = setup.with("shards", "1").with("request-timeout", "2s").start();
    let connect = || Client::new(address.parse().unwrap());
    let (mut client, value) = (connect(), "x".repeat(1_000_000));
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n{value}");
    eventually("it is written", PATIENCE, || client.line(&set) == "+OK");
    let mut stalled: Vec<Client> = (0..100).map(|_| connect()).collect();
    let mget = format!("MGET{}\r\n", " k".repeat(30));
    stalled.iter_mut().for_each(|it| it.0.write_all(mget.as_bytes()).unwrap());
    // Without a deadline, the second read would wait for five minutes.
    for _ in 0..3 {
        let first = client.line("GET k");
        assert!(first == "$1000000" || first.contains("waited for memory"), "{first}");
        client.read(if first == "$1000000" { 1_000_002 } else { 0 });
    }
    connect().expect_replies("SET a 1|GET a", "+OK|$1|1");
}
