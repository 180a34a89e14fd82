//! MULTI, EXEC and WATCH on one node.

use super::{Client, start};
use crate::support::server::scratch;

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
