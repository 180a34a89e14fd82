//! RENAME while clients of other nodes use the same keys.

use std::io::Write as _;

use super::Client;
use super::cluster::{three, wait_for_all_partitions};
use crate::support::server::{Server, scratch};

#[test]
#[ignore = "slow"]
fn rename_is_exact_while_other_clients_change_the_source() {
    let dir = scratch();
    let (nodes, redis, _) = three(&dir);
    let mut clients = redis.map(|address| Client::new(address.parse().unwrap()));
    clients.iter_mut().for_each(wait_for_all_partitions);
    nodes.iter().for_each(Server::await_ready);
    let [first, second, third] = &mut clients;

    let (writes, taken) = rename_beside_writers(first, [second, third], "INCR hits");
    assert_eq!(first.line("INCRBY hits 0"), format!(":{}", writes - taken));
    rename_beside_writers(first, [second, third], "SET hits 1");

    // One command gets the value, and the others leave no copy of it.
    for _ in 0..20 {
        first.expect_replies("MSET old 7 a 0 b 0|DEL a", "+OK|:1");
        first.0.write_all(b"RENAME old a\r\n").unwrap();
        second.0.write_all(b"RENAME old b\r\n").unwrap();
        third.expect_replies("EXISTS b", ":1");
        let mut winners = usize::from(third.line("DEL old") == ":1");
        for (client, key) in [(&mut *first, "a"), (&mut *second, "b")] {
            let (reply, value) = (client.reply().unwrap(), client.line(&format!("INCRBY {key} 0")));
            let outcome = (reply.as_str(), value.as_str());
            assert!(matches!(outcome, ("+OK", ":7") | ("-ERR no such key", ":0")), "{outcome:?}");
            winners += usize::from(reply == "+OK");
        }
        assert_eq!(winners, 1);
    }

    // The loser must not remove the result of the winner.
    for _ in 0..20 {
        first.expect_replies("SET old 7|DEL a", "+OK|:1");
        first.0.write_all(b"RENAME old a\r\n").unwrap();
        let replies = [second.line("RENAME old a"), first.reply().unwrap()];
        assert_eq!(replies.iter().filter(|it| *it == "+OK").count(), 1, "{replies:?}");
        first.expect_replies("GET a|EXISTS old", "$1|7|:0");
    }
}

/// Renames `hits` while the writers repeat a command. Returns the number of writes and the sum of the renamed values.
fn rename_beside_writers(
    client: &mut Client,
    writers: [&mut Client; 2],
    write: &str,
) -> (usize, usize) {
    let take = move |_| {
        (0..10_000).find(|_| client.line("EXISTS hits") == ":1").unwrap();
        assert_eq!(client.line("RENAME hits taken"), "+OK", "{write}");
        client.line("INCRBY taken 0")[1..].parse::<usize>().unwrap()
    };
    std::thread::scope(|scope| {
        let taker = scope.spawn(|| (0..5).map(take).sum());
        let repeat = |writer: &mut Client| {
            let replies = std::iter::from_fn(|| (!taker.is_finished()).then(|| writer.line(write)));
            replies.inspect(|reply| assert!(!reply.starts_with('-'), "{reply}")).count()
        };
        let writes = std::thread::scope(|scope| {
            let threads = writers.map(|writer| scope.spawn(|| repeat(writer)));
            threads.into_iter().map(|it| it.join().unwrap()).sum()
        });
        (writes, taker.join().unwrap())
    })
}
