//! Logins, permissions and the audit log on the Redis port.

use std::time::Duration;

use annulus_net::redis::table::{COMMANDS, Class};

use super::{Client, add_user, log_in, start, user_command};
use crate::support::nodes::free_ports;
use crate::support::server::{Setup, eventually, scratch};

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
    client.expect_replies(
        &format!("RESET|AUTH default shop:{secret}|ACL WHOAMI"),
        "+RESET|+OK|$4|shop",
    );
    assert!(client.line(&format!("AUTH ann shop:{secret}")).starts_with("-WRONGPASS "));
    assert_eq!(Client::new(address).line(&format!("HELLO 3 AUTH default shop:{secret}")), "%7");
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
        "DUMP k",
        "RESTORE k 0 x",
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
    for (client, advice) in [(&mut shop, "`annulus ns create redis-0`"), (&mut ann, "`siblings`")] {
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
