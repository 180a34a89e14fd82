//! CLIENT TRACKING: in no mode can a client keep a reply in its cache.

use super::{Client, start};
use crate::support::server::scratch;

const INVALIDATION: &str = ">2|$10|invalidate|*1|$1|k";

#[test]
fn tracked_reads_are_invalidated_or_refused() {
    let dir = scratch();
    let (_server, address) = start(&dir);
    let mut client = Client::new(address);
    let expect_refusal = |client: &mut Client| {
        let reply = client.line("GET k");
        assert!(reply.starts_with("-ERR cannot track"), "{reply}");
    };
    client.expect_replies("SET k 1|CLIENT TRACKING ON OPTIN|CLIENT CACHING YES", "+OK|+OK|+OK");
    expect_refusal(&mut client);

    client.line("HELLO 3");
    while client.line_of_reply() != "*0" {}
    client.expect_replies(
        "GET k|CLIENT CACHING YES|GET k|GET k|PING",
        &format!("$1|1|+OK|$1|1|{INVALIDATION}|$1|1|+PONG"),
    );
    // EXEC runs these as one change, as a change between other commands, and one by one.
    for (other, reply) in [("SET k 1", "+OK"), ("PING", "+PONG"), ("SET j 1", "+OK")] {
        client.expect_replies(
            &format!("CLIENT CACHING YES|MULTI|GET k|{other}|EXEC"),
            &format!("+OK|+OK|+QUEUED|+QUEUED|*2|$1|1|{reply}|{INVALIDATION}"),
        );
    }
    client.expect_replies("CLIENT TRACKING OFF", "+OK");
    for mode in ["", "NOLOOP REDIRECT 7"] {
        let reply = client.line(&format!("CLIENT TRACKING ON {mode}"));
        assert!(reply.starts_with("-ERR cannot track all reads"), "{reply}");
        client.expect_replies("GET k", "$1|1");
    }
    client.expect_replies("CLIENT TRACKING ON OPTOUT|SET k 1", "+OK|+OK");
    expect_refusal(&mut client);
    client.expect_replies("CLIENT CACHING NO|GET k", "+OK|$1|1");
    expect_refusal(&mut client);
    client.expect_replies(
        "CLIENT TRACKING OFF|CLIENT TRACKING ON BCAST",
        &format!("+OK|+OK{}", "|>2|$10|invalidate|_".repeat(2)),
    );

    let mut client = Client::new(address);
    assert!(client.line("CLIENT TRACKING ON BCAST REDIRECT 7").starts_with("-ERR cannot redirect"));
    client.expect_replies("CLIENT TRACKING ON BCAST PREFIX k|GET j", "+OK|$1|1");
    expect_refusal(&mut client);
    client.expect_replies("RESET|GET k|CLIENT GETREDIR", "+RESET|$1|1|:-1");
}

#[test]
fn every_mode_is_refused_if_tracking_is_turned_off() {
    let dir = scratch();
    let (server, address) = start(&dir);
    let _server = server.terminate().0.with("redis-tracking", "false").start();
    let mut client = Client::new(address);
    client.expect_replies("SET k 1", "+OK");
    for mode in ["", "OPTIN", "OPTOUT", "BCAST"] {
        let reply = client.line(&format!("CLIENT TRACKING ON {mode}"));
        assert!(reply.starts_with("-ERR unknown subcommand"), "{reply}");
        client.expect_replies("GET k", "$1|1");
    }
}
