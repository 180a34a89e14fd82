//! The port for clients of Redis: their requests as bytes, with the replies that they wait for. `tests/clients` has the
//! clients themselves.

#![expect(clippy::unwrap_used, reason = "what is not there fails the test")]

mod scripts;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_net::redis::table::{COMMANDS, Class};

use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, eventually, scratch};

const PATIENCE: Duration = Duration::from_secs(120);

/// A connection that compares bytes.
struct Client(TcpStream);

impl Client {
    fn new(address: SocketAddr) -> Client {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        Client(stream)
    }

    fn read(&mut self, size: usize) -> String {
        let mut bytes = Vec::new();
        let result = (&self.0).take(size as u64).read_to_end(&mut bytes);
        assert_eq!(bytes.len(), size, "{result:?} after \"{}\"", bytes.escape_ascii());
        String::from_utf8(bytes).unwrap()
    }

    /// Sends lines, and expects these replies, all in one piece.
    #[track_caller]
    fn expect_replies(&mut self, lines: &str, replies: &str) {
        self.0.write_all(format!("{}\r\n", lines.replace('|', "\r\n")).as_bytes()).unwrap();
        let expected = format!("{}\r\n", replies.replace('|', "\r\n"));
        assert_eq!(self.read(expected.len()), expected, "{lines}");
    }

    /// Sends a line, and returns the first line of the reply.
    fn line(&mut self, line: &str) -> String {
        self.0.write_all(format!("{line}\r\n").as_bytes()).unwrap();
        self.reply().expect("the server answers")
    }

    /// The next line; `None` if the connection has ended.
    fn reply(&mut self) -> Option<String> {
        let (mut reply, mut next) = (Vec::new(), [0]);
        while !reply.ends_with(b"\r\n") {
            self.0.read_exact(&mut next).ok()?;
            reply.push(next[0]);
        }
        Some(String::from_utf8(reply).unwrap().trim_end().to_owned())
    }
}

fn start(dir: &tempfile::TempDir) -> (Server, SocketAddr) {
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
    (setup.start(), address.parse().unwrap())
}

/// Clients of Redis do not retry. A node that started accepted forwarded requests before it could reply, and one
/// that stopped was forwarded requests until it exited.
#[test]
fn clients_of_other_nodes_do_not_notice_a_restart() {
    let (dir, base) = (scratch(), free_ports(3, 2));
    let address = |node: u16, offset| format!("127.0.0.1:{}", base + 2 * node + offset);
    let all = [0, 1, 2].map(|node| address(node, 0)).join(",");
    let start = |node: u16, shards| {
        let setup = Setup::new(dir.path().join(format!("node-{node}"))).with("shards", shards);
        let setup = setup.with("partition-bits", "6").with("join", &all);
        setup.with("peer-listen", &address(node, 0)).with("redis-listen", &address(node, 1)).start()
    };
    let [first, _second, mut third] = std::thread::scope(|scope| {
        let starting = [(0, "2"), (1, "1"), (2, "3")]
            .map(|(node, shards)| scope.spawn(move || start(node, shards)));
        starting.map(|it| it.join().unwrap())
    });
    let patience = Duration::from_secs(120);
    let create = ["ns", "create", "redis-0", "--mode", "linearizable"];
    eventually("the namespace is created", patience, || first.cli(&create).code == 0);
    let connect = |node| Client::new(address(node, 1).parse().unwrap());
    for key in 0..64 {
        let put = ["put", &format!("warm{key}"), "v", "--ns", "redis-0", "--w", "all"];
        eventually("all replicas vote", patience, || first.cli(&put).code == 0);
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
            eventually("all nodes are up", patience, || first.is_settled(3));
            is_over.store(true, Ordering::Relaxed);
            restarted
        });
    }
}

#[test]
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
    client.expect_replies("SET l me NX EX 9|SET l you NX|TTL l", "+OK|$-1|:9");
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
fn transaction_aborts_after_a_watched_key_changes() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let (mut one, mut other) = (Client::new(address), Client::new(address));
    one.expect_replies("SET k 1|WATCH k|MULTI|INCR k", "+OK|+OK|+OK|+QUEUED");
    other.expect_replies("SET k 5", "+OK");
    one.expect_replies("EXEC|GET k", "*-1|$1|5");
    one.expect_replies("WATCH k|MULTI|INCR k|EXEC", "+OK|+OK|+QUEUED|*1|:6");
    one.expect_replies("WATCH k w|MULTI|GET k", "+OK|+OK|+QUEUED");
    other.expect_replies("SET w 1", "+OK");
    one.expect_replies("EXEC|WATCH w|MULTI|GET k|EXEC", "*-1|+OK|+OK|+QUEUED|*1|$1|6");
    for delete in ["DEL", "UNLINK"] {
        one.expect_replies(&format!("SET d 1|WATCH d|MULTI|{delete} d"), "+OK|+OK|+OK|+QUEUED");
        other.expect_replies("SET d 2", "+OK");
        one.expect_replies("EXEC|GET d", "*-1|$1|2");
        one.expect_replies(
            &format!("WATCH d|MULTI|{delete} d|EXEC|GET d"),
            "+OK|+OK|+QUEUED|*1|:1|$-1",
        );
        one.expect_replies(
            &format!("WATCH d|MULTI|SET d 3|{delete} d|EXISTS d|EXEC"),
            "+OK|+OK|+QUEUED|+QUEUED|+QUEUED|*3|+OK|:1|:0",
        );
        one.expect_replies(&format!("WATCH d|MULTI|{delete} d k"), "+OK|+OK|+QUEUED");
        assert!(one.line("EXEC").starts_with("-EXECABORT "));
    }
    let long = "k".repeat(annulus_engine::model::limits::KEY_SIZE_MAX + 1);
    assert!(one.line(&format!("WATCH {long}")).starts_with("-ERR invalid key size"));
    one.expect_replies(&format!("MULTI|SET {long} v|EXEC"), "+OK|+QUEUED|*1");
    assert!(one.reply().unwrap().starts_with("-ERR invalid key size"));
    one.expect_replies(
        "WATCH k|MULTI|SET other 1|EXEC",
        "+OK|+OK|+QUEUED|-EXECABORT a transaction that writes after WATCH must watch and access one key only",
    );
}

#[test]
fn transaction_on_one_key_may_contain_any_command() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let (mut one, mut other) = (Client::new(address), Client::new(address));
    let commands = "MULTI|PING|MSET k 1|UNWATCH|INCR k|MGET k k|ECHO end";
    let queued = format!("+OK|+OK{}", "|+QUEUED".repeat(6));
    one.expect_replies(&format!("WATCH k|{commands}"), &queued);
    one.expect_replies("EXEC", "*6|+PONG|+OK|+OK|:2|*2|$1|2|$1|2|$3|end");
    one.expect_replies(&format!("WATCH k|{commands}"), &queued);
    other.expect_replies("DEL k", ":1");
    one.expect_replies("EXEC|EXISTS k", "*-1|:0");
    one.expect_replies(
        "MULTI|SELECT 1|INCR k|EXEC|GET k|SELECT 0|GET k",
        "+OK|+QUEUED|+QUEUED|*2|+OK|:1|$1|1|+OK|$-1",
    );
    // A key that was created and deleted has changed, and a watched key belongs to its database.
    for key in ["k", "never-written"] {
        one.expect_replies(&format!("WATCH {key}"), "+OK");
        other.expect_replies(&format!("INCR {key}|DEL {key}"), ":1|:1");
        one.expect_replies(&format!("MULTI|SET {key} 1|EXEC"), "+OK|+QUEUED|*-1");
    }
    one.expect_replies("WATCH k|SELECT 1|MULTI|INCR k|EXEC", "+OK|+OK|+OK|+QUEUED|*1|:2");
    one.expect_replies("WATCH k|SELECT 0|MULTI|INCR k", "+OK|+OK|+OK|+QUEUED");
    other.expect_replies("SELECT 1|INCR k", "+OK|:3");
    one.expect_replies("EXEC|EXISTS k", "*-1|:0");
}

#[test]
fn new_database_is_linearizable_unless_configured_otherwise() {
    for (option, value, mode) in [
        ("durability", "sync", "linearizable"),
        ("durability", "periodic", "lww"),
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

/// Blocking clients send a whole pipeline before they read.
#[test]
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

/// With this many keys, some belong to the other shard, which answers after the command has returned.
#[test]
fn watch_works_for_keys_of_all_shards() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    client.expect_replies("SET k 1", "+OK");
    for key in (0..32).map(|number| format!("w{number}")) {
        client.expect_replies(&format!("WATCH {key}|MULTI|GET k|EXEC"), "+OK|+OK|+QUEUED|*1|$1|1");
        for (forget, replies) in [("UNWATCH", "+OK"), ("MULTI|DISCARD", "+OK|+OK")] {
            client.expect_replies(
                &format!("WATCH {key}|{forget}|SET {key} 1|MULTI|GET k|EXEC"),
                &format!("+OK|{replies}|+OK|+OK|+QUEUED|*1|$1|1"),
            );
        }
        client.expect_replies(
            &format!("WATCH k {key}|SET {key} 2|MULTI|GET k|EXEC"),
            "+OK|+OK|+OK|+QUEUED|*-1",
        );
    }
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

impl Client {
    fn line_of_reply(&mut self) -> String {
        let mut reply = String::new();
        while !reply.ends_with("\r\n") {
            reply.push_str(&self.read(1));
        }
        reply.trim_end().to_owned()
    }
}

#[test]
fn permissions_apply_on_the_redis_port() {
    let dir = scratch();
    let (server, address) = start(&dir);
    Client::new(address).expect_replies("SET k v", "+OK");
    let add = ["user", "add", "shop", "--read", "redis-0"];
    let login = server.cli(&add).expect_code(0).text().trim_end().to_owned();
    let secret = login.split([':', '@']).nth(2).unwrap();
    let mut client = Client::new(address);
    client.expect_replies("GET k", "-NOAUTH Authentication required.");
    client.expect_replies(
        &format!("AUTH shop {}", "0".repeat(40)),
        "-WRONGPASS invalid username-password pair or user is disabled.",
    );
    client.expect_replies(&format!("AUTH shop {secret}|GET k|ACL WHOAMI"), "+OK|$1|v|$4|shop");
    assert!(client.line("SET k w").starts_with("-NOPERM "));
    // For clients that only know a password.
    Client::new(address).expect_replies(&format!("AUTH shop:{secret}|GET k"), "+OK|$1|v");
}

/// Adds a user as the user of `login`, or as the first user. Returns the new login.
fn add_user(server: &Server, login: &str, arguments: &str) -> String {
    user_command(server, login, &format!("add {arguments}"))
}

/// Runs `annulus user` with these arguments, and returns its output.
fn user_command(server: &Server, login: &str, arguments: &str) -> String {
    let mut command = std::process::Command::new(crate::support::server::binary());
    command.arg("user").args(arguments.split(' ')).env("ANNULUS_LOGIN", login);
    let output = command.args(["--addr", &server.client.to_string()]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

fn log_in(address: SocketAddr, login: &str) -> Client {
    let mut client = Client::new(address);
    client.expect_replies(&format!("AUTH {}", login.split(['/', '@']).nth(2).unwrap()), "+OK");
    client
}

/// Sends a transaction whose last command the user may not run.
#[track_caller]
fn expect_refused_transaction(client: &mut Client, commands: &[&str]) {
    let (refused, permitted) = commands.split_last().unwrap();
    client.expect_replies("MULTI", "+OK");
    permitted.iter().for_each(|line| client.expect_replies(line, "+QUEUED"));
    let reply = client.line(refused);
    assert!(reply.starts_with("-NOPERM "), "{refused}: {reply}");
    client.expect_replies("EXEC", "-EXECABORT Transaction discarded because of previous errors.");
}

/// The permitted commands of a transaction over several keys used to be applied.
#[test]
fn transaction_with_a_forbidden_command_applies_nothing() {
    let dir = scratch();
    let (server, address) = start(&dir);
    Client::new(address).expect_replies("SET k 1|SELECT 1|SET k 1", "+OK|+OK|+OK");
    let admin = add_user(&server, "", "ann --admin");
    let mut ann = log_in(address, &admin);
    let rights = "shop --write redis-0 --read redis-1";
    let mut shop = log_in(address, &add_user(&server, &admin, rights));
    for forbidden in [
        "GET k",
        "INCR k",
        "SET k 2 GET",
        "DEL k j",
        "RENAME k j",
        "COPY k j",
        "DBSIZE",
        "FLUSHDB",
        "FLUSHALL",
        "DELIFEQ k 1",
        "EVAL 'return 1' 0",
        "SCRIPT FLUSH",
        "SELECT 1|SET k 2",
        "SELECT 1|SELECT 99|SET k 2",
        "SELECT 2|GET k",
    ] {
        let commands: Vec<&str> = ["SET a 1"].into_iter().chain(forbidden.split('|')).collect();
        expect_refused_transaction(&mut shop, &commands);
    }
    ann.expect_replies("EXISTS a", ":0");
    shop.expect_replies(
        "MULTI|SETNX b 1|MSET c 1 d 1|SELECT 1|GET k|SELECT 0|EXEC",
        &format!("+OK{}|*5|:1|+OK|+OK|$1|1|+OK", "|+QUEUED".repeat(5)),
    );

    shop.expect_replies("MULTI|SET a 1|SELECT 1|GET k", "+OK|+QUEUED|+QUEUED|+QUEUED");
    user_command(&server, &admin, "revoke shop --read redis-1");
    assert!(shop.line("EXEC").starts_with("-NOPERM "));
    ann.expect_replies("EXISTS a", ":0");
}

#[test]
fn data_commands_need_their_permission() {
    let dir = scratch();
    let (server, address) = start(&dir);
    Client::new(address).expect_replies("SET k v|SELECT 1|SET k v", "+OK|+OK|+OK");
    let admin = add_user(&server, "", "ann --admin");
    let mut outsider = log_in(address, &add_user(&server, &admin, "out --read redis-1"));
    let mut reader = log_in(address, &add_user(&server, &admin, "reader --read redis-0"));
    for command in COMMANDS.iter().filter(|it| it.class != Class::Connection) {
        let count = usize::try_from(command.arity.abs()).unwrap();
        let line = format!("{}{}", command.name, " 0".repeat(count - 1));
        assert!(outsider.line(&line).starts_with("-NOPERM "), "{line}");
        assert!(!command.writes() || reader.line(&line).starts_with("-NOPERM "), "{line}");
    }
    assert!(outsider.line("WATCH k").starts_with("-NOPERM "));
    reader.expect_replies("DBSIZE|KEYS *", ":1|*1|$1|k");
    expect_refused_transaction(&mut outsider, &["DBSIZE"]);
    expect_refused_transaction(&mut reader, &["PERSIST absent"]);
    for (mut client, may_observe) in [(reader, false), (log_in(address, &admin), true)] {
        let size = client.line("INFO")[1..].parse().unwrap();
        let info = client.read(size);
        assert!(info.contains("redis_version:") && info.contains("loading:0"), "{info}");
        assert_eq!(info.contains("keyspace_hits") || info.contains("disk_free"), may_observe);
    }
}

#[test]
fn audit_log_has_the_changes_and_refusals_of_redis_clients() {
    let dir = scratch();
    let (address, log) = (format!("127.0.0.1:{}", free_ports(1, 1)), dir.path().join("audit"));
    let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
    let server = setup.with("audit-log", log.to_str().unwrap()).start();
    let address = address.parse().unwrap();
    Client::new(address).expect_replies("SET k 1", "+OK");
    let admin = add_user(&server, "", "ann --admin");
    let mut writer = log_in(address, &add_user(&server, &admin, "writer --write redis-0"));
    let is_audited = |user: &str, field: &str, value: &str| {
        let wanted = [format!("\"user\":\"{user}\""), format!("\"{field}\":\"{value}\"")];
        eventually(&format!("{value} of {user} is audited"), Duration::from_secs(20), || {
            let text = std::fs::read_to_string(&log).unwrap();
            text.lines().any(|line| wanted.iter().all(|it| line.contains(it)))
        });
    };
    // INCR is permitted as a command, and refused when it reads the old value.
    for (line, request) in [("FLUSHDB", "flushdb"), ("DBSIZE", "dbsize"), ("INCR k", "get")] {
        assert!(writer.line(line).starts_with("-NOPERM "), "{line}");
        is_audited("writer", "request", request);
    }
    log_in(address, &admin).expect_replies("FLUSHDB|SELECT 1|SET k v", "+OK|+OK|+OK");
    is_audited("ann", "command", "ns.truncate");
    is_audited("ann", "command", "ns.create");
    log_in(address, &admin).expect_replies("SCRIPT FLUSH", "+OK");
    is_audited("ann", "command", "script|flush");
}

#[test]
fn command_gets_a_reply_if_its_database_cannot_be_created() {
    let dir = scratch();
    let (server, address) = start(&dir);
    let _ = server.cli(&["ns", "create", "redis-1", "--mode", "siblings"]).expect_code(0);
    let admin = add_user(&server, "", "ann --admin");
    let mut shop = log_in(address, &add_user(&server, &admin, "shop --read * --write *"));
    let mut ann = log_in(address, &admin);
    ann.expect_replies("SELECT 1", "+OK");
    for (client, advice) in
        [(&mut shop, "`annulus ns create redis-0 --mode linearizable`"), (&mut ann, "`siblings`")]
    {
        for line in ["GET k", "SET k v", "DBSIZE", "FLUSHDB"] {
            assert!(client.line(line).contains(advice), "{line}");
        }
    }
    expect_refused_transaction(&mut shop, &["INCR k"]);
    ann.expect_replies("MULTI|INCR k", "+OK|+QUEUED");
    assert!(ann.line("EXEC").contains("`siblings`"));
    ann.expect_replies("SELECT 0|SET k v", "+OK|+OK");
    shop.expect_replies("GET k", "$1|v");
}

#[test]
fn flush_needs_govern_on_all_databases_and_keeps_permissions() {
    let dir = scratch();
    let (server, address) = start(&dir);
    Client::new(address).expect_replies("SET k v|SELECT 1|SET k v", "+OK|+OK|+OK");
    let admin = add_user(&server, "", "ann --admin");
    let rights = "shop --read redis-0,redis-1 --write redis-0 --govern redis-0";
    let mut shop = log_in(address, &add_user(&server, &admin, rights));
    assert!(shop.line("FLUSHALL").starts_with("-NOPERM "));
    shop.expect_replies("FLUSHDB now|GET k", "-ERR syntax error|$1|v");
    shop.expect_replies(
        "FLUSHDB|GET k|SET n 1|FLUSHDB ASYNC|INCR n|DBSIZE",
        "+OK|$-1|+OK|+OK|:1|:1",
    );
    shop.expect_replies("SELECT 1|GET k", "+OK|$1|v");
    log_in(address, &admin).expect_replies("FLUSHALL|SELECT 1|SET a b|DBSIZE", "+OK|+OK|+OK|:1");
    shop.expect_replies("GET k|GET a|SELECT 0|INCR n", "$-1|$1|b|+OK|:1");
}

#[test]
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
fn wait_for_all_partitions(client: &mut Client) {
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
fn three(dir: &tempfile::TempDir) -> ([Server; 3], [String; 3], [String; 3]) {
    three_with(dir, Setup::clone)
}

/// `prepare` is applied to the first node before any node starts.
fn three_with(
    dir: &tempfile::TempDir,
    prepare: fn(&Setup) -> Setup,
) -> ([Server; 3], [String; 3], [String; 3]) {
    let base = free_ports(3, 4);
    let address = |index: u16, port: u16| format!("127.0.0.1:{}", base + 4 * index + port);
    let [peers, redis, listen, cluster] =
        [0, 1, 2, 3].map(|port| [0, 1, 2].map(|index| address(index, port)));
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
    eventually("all are in the slots", Duration::from_secs(20), || {
        let is_complete = members[2].line("CLUSTER SLOTS") == "*3";
        members[2] = Client::new(cluster[2].parse().unwrap());
        is_complete
    });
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

const OUTDATED_MAP: &str = "-CLUSTERDOWN cannot list keys: the slot map has changed";

/// The reply to DBSIZE, which is repeated after an error as a cluster client would.
fn count_keys(client: &mut Client) -> usize {
    let mut reply = String::new();
    eventually("the keys are counted", PATIENCE, || {
        reply = client.line("DBSIZE");
        reply.starts_with(':')
    });
    reply[1..].parse().unwrap()
}

/// Waits until the slot map of each address contains this number of nodes.
fn wait_for_slot_map(addresses: &[String], nodes: usize) {
    for address in addresses {
        eventually("the slot map is complete", PATIENCE, || {
            Client::new(address.parse().unwrap()).line("CLUSTER SLOTS") == format!("*{nodes}")
        });
    }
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

/// No node replies MOVED, so a client with an outdated map used to get the keys of only some slots without an error.
#[test]
fn cluster_listing_is_complete_or_refused_after_the_slot_map_changes() {
    let dir = scratch();
    let ([_first, _second, third], redis, cluster) = three(&dir);
    let connect = |node: usize| Client::new(cluster[node].parse().unwrap());
    let mut writer = Client::new(redis[0].parse().unwrap());
    wait_for_all_partitions(&mut writer);
    let keys: Vec<String> = (100..300).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        eventually("the key is written", PATIENCE, || {
            writer.line(&format!("SET {key} v")) == "+OK"
        });
    }
    wait_until_dispensable(&third, &mut writer);
    wait_for_slot_map(&cluster, 3);
    let mut idle = connect(0);
    idle.expect_replies("PING", "+PONG");

    let stopped = third.terminate().0;
    wait_for_slot_map(&cluster[..2], 2);
    let (mut clients, mut found) = ([0, 1].map(connect), Vec::new());
    assert_eq!(clients.iter_mut().map(count_keys).sum::<usize>(), keys.len());
    let cursors = clients.each_mut().map(|client| scan_page(client, "0", &mut found));
    let mut outdated = ["DBSIZE", "KEYS *", "SCAN 0"].map(|line| (connect(1), line));
    outdated.iter_mut().for_each(|(client, _)| client.expect_replies("PING", "+PONG"));

    let _third = stopped.start();
    wait_for_slot_map(&cluster, 3);
    for (client, line) in &mut outdated {
        client.expect_replies("GET key:100", "$1|v");
        let reply = client.line(line);
        assert!(reply.starts_with(OUTDATED_MAP), "{line}: {reply}");
    }
    // The map has changed back, but the client of this connection may have read it from another node in between.
    assert!(idle.line("DBSIZE").starts_with(OUTDATED_MAP));
    let counts = [&mut idle, &mut outdated[0].0, &mut connect(2)].map(count_keys);
    assert_eq!(counts.iter().sum::<usize>(), keys.len(), "{counts:?}");

    // A SCAN that began with two nodes continues with their slots, also on a new connection.
    for (mut client, mut cursor) in [connect(0), connect(1)].into_iter().zip(cursors) {
        while cursor != "0" {
            assert!(cursor.parse::<u64>().unwrap() < 1 << 53, "{cursor}");
            cursor = scan_page(&mut client, &cursor, &mut found);
        }
    }
    found.sort();
    assert_eq!(found, keys);

    // A connection that has read the new map is not refused.
    let size: usize = clients[0].line("CLUSTER NODES")[1..].parse().unwrap();
    clients[0].read(size + 2);
    assert!(!clients[0].line("DBSIZE").starts_with(OUTDATED_MAP));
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
    eventually("the database is made", Duration::from_secs(60), || {
        nodes[0].cli(&["ns", "create", "redis-0", "--mode", "linearizable"]).code == 0
    });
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
fn default_database_keeps_counters_and_locks_across_a_restart() {
    let dir = scratch();
    let ([first, _second, third], redis, _) = three(&dir);
    let connect = |node: usize| Client::new(redis[node].parse().unwrap());
    wait_for_all_partitions(&mut connect(0));
    for node in 0..3 {
        let mut client = connect(node);
        eventually("it serves", PATIENCE, || client.line("SET warm up") == "+OK");
    }
    for key in 0..32 {
        let put = ["put", &format!("warm{key}"), "v", "--ns", "redis-0", "--w", "all"];
        eventually("all replicas vote", PATIENCE, || first.cli(&put).code == 0);
    }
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

/// Clients repeat what was not started.
/// Of incomplete commands, the node holds as many bytes as it has memory for, and serves everybody else. It refuses none.
#[test]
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

/// All writes of an MSET were begun at once. Where they were more than the memory of their shard takes, it was refused
/// with TRYAGAIN however often it was repeated.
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

/// As `redis-cli --pipe` sends them. Half of them were refused, because each began without waiting for the others.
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

/// Every reply was made at once: the node took a gigabyte, and then closed the connections.
#[test]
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

/// The connection's shard forwarded a change itself, and so connected to every shard of the other nodes.
#[test]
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
