//! Lua scripts, `SET IFEQ` and `DELIFEQ` on the Redis port: the cache, transactions, permissions and clusters. The unit
//! tests of the node cover what happens inside a script.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Client, add_user, log_in, start};
use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, create_namespace, eventually, scratch};

/// An increment that loses updates unless the script is atomic.
const INCREMENT: &str =
    "\"local n = (redis.call('get', KEYS[1]) or 0) + 1 redis.call('set', KEYS[1], n) return n\"";
const READ: &str = "\"return redis.call('get', KEYS[1])\"";
const NO_SCRIPT: &str = "-NOSCRIPT No matching script. Please use EVAL.";
const PATIENCE: Duration = Duration::from_secs(120);

/// Returns the digest.
fn load(client: &mut Client, script: &str) -> String {
    assert_eq!(client.line(&format!("SCRIPT LOAD {script}")), "$40");
    client.reply().unwrap()
}

/// Sends the command 25 times on each connection at once, and checks that the replies are 1, 2, 3 and so on.
fn assert_counts_exactly(clients: Vec<Client>, command: &str) {
    let total = 25 * clients.len();
    let count = |mut client: Client| (0..25).map(|_| client.line(command)).collect::<Vec<_>>();
    let replies: BTreeSet<String> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            clients.into_iter().map(|it| scope.spawn(move || count(it))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(replies, (1..=total).map(|number| format!(":{number}")).collect());
}

#[test]
fn loaded_script_runs_atomically_on_every_shard_until_it_is_flushed() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    let digest = load(&mut client, INCREMENT);
    let connect = || (0..12).map(|_| Client::new(address)).collect::<Vec<_>>();
    assert_counts_exactly(connect(), &format!("EVALSHA {} 1 n", digest.to_uppercase()));
    client.expect_replies(&format!("SCRIPT EXISTS {digest} x|SCRIPT FLUSH"), "*2|:1|:0|+OK");
    for mut other in connect() {
        assert_eq!(other.line(&format!("EVALSHA {digest} 1 n")), NO_SCRIPT);
    }
    client.expect_replies(&format!("EVAL {INCREMENT} 1 n|EVALSHA {digest} 1 n"), ":301|:302");
}

#[test]
fn scripts_keep_their_order_in_pipelines_and_transactions() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    client.expect_replies(
        &format!("SET k 1|EVAL {INCREMENT} 1 k|EVAL 'return ARGV' 0 a|EVAL_RO {READ} 1 k|INCR k"),
        "+OK|:2|*1|$1|a|$1|2|:3",
    );
    client.expect_replies("SET k 4 IFEQ 9|SET k 4 IFEQ 3|DELIFEQ k 3|DELIFEQ k 4", "$-1|+OK|:0|:1");
    client.expect_replies(
        &format!("WATCH k|MULTI|INCR k|EVAL {INCREMENT} 1 k|EVALSHA x 1 k|EVAL 'return 7' 0|DELIFEQ k 2|EXEC"),
        &format!("+OK|+OK|+QUEUED|+QUEUED|+QUEUED|+QUEUED|+QUEUED|*5|:1|:2|{NO_SCRIPT}|:7|:1"),
    );
    client.expect_replies(
        &format!("WATCH k|SET k 1|MULTI|EVAL {INCREMENT} 1 k|EXEC|MULTI|EVAL {INCREMENT} 1 k|EVAL {INCREMENT} 1 j|EXEC"),
        "+OK|+OK|+OK|+QUEUED|*-1|+OK|+QUEUED|+QUEUED|*2|:2|:1",
    );
    client.expect_replies("COMMAND GETKEYS EVAL_RO x 1 k a", "*1|$1|k");
    client.expect_replies(
        "COMMAND INFO delifeq",
        "*1|*7|$7|delifeq|:3|*1|+write|:1|:1|:1|*1|+@write",
    );
    for (line, error) in [
        (&*format!("EVAL_RO {INCREMENT} 1 k"), "-ERR Write commands are not allowed"),
        ("EVAL 'return +' 0", "-ERR Error compiling script"),
        ("EVAL 'return 1' 2 k", "-ERR Number of keys can't be greater"),
        ("EVAL 'return 1' 1 ''", "-ERR invalid key size"),
        ("DELIFEQ k", "-ERR wrong number of arguments"),
    ] {
        let reply = client.line(line);
        assert!(reply.starts_with(error), "{line}: {reply}");
    }
}

/// More such scripts than one loop iteration may run: each of them has to wait, and none may be refused.
#[test]
fn endless_scripts_are_ended_one_after_the_other() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    let endless = "'while true do end'";
    let keyless = (0..5).map(|_| format!("EVAL {endless} 0\r\n"));
    let with_key = (0..9).map(|key| format!("EVAL {endless} 1 k{key}\r\n"));
    let first = client.line(&format!("{}PING", keyless.chain(with_key).collect::<String>()));
    for reply in [first].into_iter().chain((1..14).map(|_| client.reply().unwrap())) {
        assert!(reply.starts_with("-ERR the script exceeded the limit"), "{reply}");
    }
    assert_eq!(client.reply().unwrap(), "+PONG");
}

#[test]
fn scripts_have_the_permissions_of_their_user() {
    let dir = scratch();
    let (address, log) = (format!("127.0.0.1:{}", free_ports(1, 1)), dir.path().join("audit"));
    let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
    let server = setup.with("audit-log", log.to_str().unwrap()).start();
    let address = address.parse().unwrap();
    Client::new(address).expect_replies("SET k 1", "+OK");
    let admin = add_user(&server, "", "ann --admin");
    let mut reader = log_in(address, &add_user(&server, &admin, "reader --read redis-0"));
    let mut writer = log_in(address, &add_user(&server, &admin, "writer --write redis-0"));
    for line in ["EVAL 'return 1' 0", "SCRIPT LOAD 'return 1'", "DELIFEQ k 1"] {
        assert!(Client::new(address).line(line).starts_with("-NOAUTH "), "{line}");
    }
    reader.expect_replies(&format!("EVAL_RO {READ} 1 k|EVAL {READ} 1 k"), "$1|1|$1|1");
    let increment = format!("EVAL {INCREMENT} 1 k");
    for line in [&*increment, "DELIFEQ k 1", "SCRIPT FLUSH"] {
        assert!(reader.line(line).starts_with("-NOPERM "), "{line}");
    }
    reader.expect_replies(&format!("MULTI|{increment}|EXEC"), "+OK|+QUEUED|*1");
    assert!(reader.reply().unwrap().starts_with("-NOPERM "));
    for line in [&*increment, "DELIFEQ k 1", "SET k 2 IFEQ 1"] {
        assert!(writer.line(line).starts_with("-NOPERM "), "{line}");
    }
    log_in(address, &admin).expect_replies("GET k|SCRIPT FLUSH", "$1|1|+OK");
    for (user, request) in [("reader", "set"), ("reader", "script|flush"), ("writer", "eval")] {
        let wanted = [format!("\"user\":\"{user}\""), format!("\"request\":\"{request}\"")];
        eventually(&format!("{request} of {user} is audited"), PATIENCE, || {
            let text = std::fs::read_to_string(&log).unwrap();
            text.lines().any(|line| wanted.iter().all(|it| line.contains(it)))
        });
    }
}

/// The third node runs no scripts, so the other nodes run them for its keys too.
#[test]
fn scripts_are_atomic_across_nodes_and_can_be_turned_off() {
    let (dir, base) = (scratch(), free_ports(3, 2));
    let address = |node: u16, offset| format!("127.0.0.1:{}", base + 2 * node + offset);
    let all = [0, 1, 2].map(|node| address(node, 0)).join(",");
    let start = |node: u16| {
        let setup = Setup::new(dir.path().join(format!("node-{node}"))).with("join", &all);
        let setup = setup.with("partition-bits", "6").with("peer-listen", &address(node, 0));
        let setup = setup.with("redis-scripts", if node == 2 { "false" } else { "true" });
        setup.with("redis-listen", &address(node, 1)).start()
    };
    let servers = std::thread::scope(|scope| {
        [0, 1, 2].map(|node| scope.spawn(move || start(node))).map(|it| it.join().unwrap())
    });
    let create = ["ns", "create", "redis-0", "--mode", "linearizable"];
    create_namespace(|| servers[0].cli(&create));
    servers.iter().for_each(Server::await_ready);
    let connect = |node| Client::new(address(node, 1).parse().unwrap());
    for key in 0..64 {
        let put = ["put", &format!("warm{key}"), "v", "--ns", "redis-0", "--w", "all"];
        eventually("all replicas vote", PATIENCE, || servers[0].cli(&put).code == 0);
    }
    let digest = load(&mut connect(0), INCREMENT);
    for key in 0..12 {
        assert_eq!(connect(0).line(&format!("EVALSHA {digest} 1 once{key}")), ":1");
    }
    connect(1).expect_replies(&format!("EVALSHA {digest} 1 n"), ":1");
    assert_eq!(connect(1).line(&format!("EVALSHA {} 1 n", "0".repeat(40))), NO_SCRIPT);
    for key in 0..3 {
        let clients = [0, 1, 0, 1].map(connect).into();
        assert_counts_exactly(clients, &format!("EVAL {INCREMENT} 1 n{key}"));
    }
    for line in ["EVAL 'return 1' 0", "SCRIPT LOAD 'return 1'"] {
        assert!(connect(2).line(line).starts_with("-ERR scripts are turned off"), "{line}");
    }
    connect(2).expect_replies("SET n0 x IFEQ 100|DELIFEQ n0 x", "+OK|:1");
}
