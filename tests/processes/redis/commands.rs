//! Commands on one node: the order of their replies, the mode of new databases, SCAN and MSET.

use std::io::{Read as _, Write as _};
use std::time::Instant;

use super::{Client, PATIENCE, start};
use crate::support::nodes::free_ports;
use crate::support::server::{Setup, eventually, scratch};

#[test]
#[expect(clippy::disallowed_methods, reason = "a TTL runs in real time")]
fn commands_and_replies_keep_their_order() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    // A read sees the write before it, which has to reach the disk first.
    client.expect_replies(
        "SET a 1|GET a|INCR a|APPEND a 0|GET a|DEL a b|GET a",
        "+OK|$1|1|:2|:2|$2|20|:1|$-1",
    );
    client.expect_replies("MSET x 1 y 2|MGET x none y|EXISTS x x z", "+OK|*3|$1|1|$-1|$1|2|:2");
    let began = Instant::now();
    client.expect_replies("SET l me NX EX 90|SET l you NX|TTL l", "+OK|$-1");
    let ttl: f64 = client.reply().unwrap().strip_prefix(':').unwrap().parse().unwrap();
    assert!(((90.0 - began.elapsed().as_secs_f64()).round()..=90.0).contains(&ttl), "{ttl}");
    client.expect_replies("MULTI|INCR n|INCR n|EXEC", "+OK|+QUEUED|+QUEUED|*2|:1|:2");
    client.expect_replies("MULTI|SET k 1|GET x|EXEC", "+OK|+QUEUED|+QUEUED|*2|+OK|$1|1");
    client.expect_replies("MULTI|NONSENSE|EXEC", "+OK|-ERR unknown command 'NONSENSE', with args beginning with: |-EXECABORT Transaction discarded because of previous errors.");
    client.expect_replies("RENAME x z|GET z|GET x|RENAME none z", "+OK|$1|1|$-1|-ERR no such key");
    client.expect_replies(
        "HSET h f v|HGETALL h|TYPE h|GET h",
        ":1|*2|$1|f|$1|v|+hash|-WRONGTYPE Operation against a key holding the wrong kind of value",
    );
    client.expect_replies("SELECT 3|GET z|SET z 3|SELECT 0|GET z", "+OK|$-1|+OK|+OK|$1|1");
    client.expect_replies(
        "FLUSHDB|DBSIZE|SELECT 3|GET z|SELECT 16",
        "+OK|:0|+OK|$1|3|-ERR DB index is out of range",
    );
    client.expect_replies("INCR r|RESET|GET r|SELECT 3|GET r", ":1|+RESET|$-1|+OK|$1|1");
    client.expect_replies(
        "HELLO 3|GET none",
        "%7|$6|server|$5|redis|$7|version|$5|7.2.4|$5|proto|:3|$2|id",
    );
    // Too long for this server, and the next command is carried out all the same.
    let mut client = Client::new(address);
    let long = "x".repeat(3 << 20);
    let request = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{long}\r\nPING\r\n", long.len());
    client.0.write_all(request.as_bytes()).unwrap();
    assert!(
        client
            .line("PING")
            .starts_with("-ERR request too large: a value may have at most 1048576 bytes")
    );
    assert_eq!(client.read(14), "+PONG\r\n+PONG\r\n");
    // More keys in one command than a shard takes operations at once.
    let keys = |end: &str| (0..6000).map(|key| format!(" many:{key}{end}")).collect::<String>();
    client.expect_replies(&format!("MSET{}|DEL many:7", keys(" v")), "+OK|:1");
    let found = client.line(&format!("MGET{}", keys("")));
    assert_eq!(found, "*6000");
    client.read(5999 * 7 + 5);
    client.expect_replies(
        &format!("EXISTS{}|DEL{}|DEL{}", keys(""), keys(""), keys("")),
        ":5999|:5999|:0",
    );
    let mut browser = Client::new(address);
    assert!(browser.line("POST / HTTP/1.1").starts_with("-ERR unknown command 'POST'"));
    assert_eq!(browser.0.read(&mut [0; 9]).unwrap(), 0, "it is closed");
}

#[test]
fn new_database_is_linearizable_unless_configured_otherwise() {
    for (option, value, mode) in [
        ("durability", "sync", "linearizable"),
        ("durability", "periodic", "linearizable"),
        ("redis-mode", "lww", "lww"),
    ] {
        let (dir, address) = (scratch(), format!("127.0.0.1:{}", free_ports(1, 1)));
        let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
        let server = setup.with(option, value).start();
        Client::new(address.parse().unwrap()).expect_replies("SET k v|APPEND k w", "+OK|:2");
        let listed = server.cli(&["ns", "list", "--json"]).expect_code(0).json();
        assert_eq!(listed["namespaces"][1]["mode"], mode, "{option} {value}");
        let found = server.cli(&["get", "k", "--ns", "redis-0"]).expect_code(0);
        assert_eq!(found.text().trim_end(), "vw");
    }
}

#[test]
#[ignore = "slow"]
fn info_counts_the_keys_that_have_a_ttl() {
    let dir = scratch();
    let (server, address) = start(&dir);
    let _ = server.cli(&["ns", "create", "redis-1", "--mode", "lww"]).expect_code(0);
    let mut client = Client::new(address);
    for database in 0..2 {
        let lines = format!("SELECT {database}|SET a 1|SET b 1 EX 1000|SET c 1|EXPIRE c 3000");
        client.expect_replies(&lines, "+OK|+OK|+OK|+OK|:1");
    }
    eventually("both databases are counted", PATIENCE, || {
        let size: usize = client.line("INFO keyspace")[1..].parse().unwrap();
        let info = client.read(size + 2);
        let ttls = info.lines().filter_map(|line| line.split_once(":keys=3,expires=2,avg_ttl="));
        ttls.filter(|(_, ms)| (1_800_000..=2_000_000).contains(&ms.parse::<u64>().unwrap())).count()
            == 2
    });
}

#[test]
fn scan_finds_all_keys_once_and_counters_lose_nothing() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    let lines: Vec<String> = (0..500).map(|key| format!("SET key-{key} {key}")).collect();
    client.expect_replies(&lines.join("|"), &vec!["+OK"; 500].join("|"));
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        assert_eq!(client.line(&format!("SCAN {cursor} COUNT 7 MATCH key-*")), "*2");
        let word = |client: &mut Client| {
            let _ = client.line_of_reply();
            client.line_of_reply()
        };
        cursor = word(&mut client);
        let count: usize = client.line_of_reply()[1..].parse().unwrap();
        found.extend((0..count).map(|_| word(&mut client)));
        assert!(cursor.parse::<u64>().unwrap() < 1 << 53, "{cursor}");
        if cursor == "0" {
            break;
        }
    }
    found.sort();
    assert_eq!(found.len(), 500);
    found.dedup();
    assert_eq!(found.len(), 500);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut client = Client::new(address);
                for _ in 0..50 {
                    assert!(client.line("INCR n").starts_with(':'));
                }
            });
        }
    });
    client.expect_replies("GET n", "$3|200");
}

/// An MSET of more keys than are under way at a time was carried out from its end.
#[test]
fn mset_keeps_the_last_value_of_a_repeated_key() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    for others in [1, 3000] {
        let between: String = (0..others).map(|number| format!("k{number} v ")).collect();
        client.expect_replies(
            &format!("MSET key first {between}key last|GET key|GET k0"),
            "+OK|$4|last|$1|v",
        );
    }
}

#[test]
fn default_database_has_a_change_feed() {
    let dir = scratch();
    let (server, address) = start(&dir);
    let mut client = Client::new(address);
    client.expect_replies("SET gone 1|INCR counter", "+OK|:1");
    let _ = server.cli(&["ns", "set", "redis-0", "--changes", "1h"]).expect_code(0);
    client.expect_replies("DEL gone|INCR counter", ":1|:2");
    let output = server.cli(&["changes", "--ns", "redis-0"]).expect_code(0);
    let has = |key, state| output.text().lines().any(|it| it.contains(key) && it.contains(state));
    assert!(has("counter", r#""value":"2""#) && has("gone", "deleted"), "{}", output.text());
}
