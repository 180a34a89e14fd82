//! Quotas with real nodes: forwarding, permissions, backups, `import` and `export`.

use std::time::Duration;

use annulus_net::wire::hello::Hello;
use annulus_net::wire::status::Status;
use serde_json::json;

use crate::support::raw::{self, Raw};
use crate::support::server::{Server, Setup, annulus, eventually, scratch};

const PATIENCE: Duration = Duration::from_secs(120);

/// A quota metric of the namespace `default`.
fn metric(server: &Server, name: &str) -> u64 {
    metric_of(server, "default", name)
}

fn metric_of(server: &Server, namespace: &str, name: &str) -> u64 {
    let (_, text) = server.http("GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n");
    let prefix = format!("annulus_namespace_quota_{name}{{namespace=\"{namespace}\"}} ");
    text.lines().find_map(|line| line.strip_prefix(&prefix)).map_or(0, |it| it.parse().unwrap())
}

#[track_caller]
fn run(server: &Server, line: &str) -> String {
    server.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(0).text().to_owned()
}

#[test]
#[ignore = "slow"]
fn import_and_export_slow_down_and_a_backup_keeps_the_quota() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    run(&server, "ns create a --max-requests-per-second 200 --max-stored-bytes 1GiB");
    let lines: String = (0..400)
        .map(|key| format!("{}\n", json!({"key": key.to_string(), "value": "v"})))
        .collect();
    let _ = server.cli_with_input(&["import", "-", "--ns", "a"], lines.as_bytes()).expect_code(0);
    run(&server, "ns set a --max-requests-per-second 0 --max-bytes-per-second 8KiB");
    assert_eq!(run(&server, "export --ns a").lines().count(), 400);

    // The restore would take hours if it were charged.
    run(&server, "ns set a --max-bytes-per-second 1");
    let target = dir.path().join("backups");
    std::fs::create_dir(&target).unwrap();
    run(&server, &format!("backup {}", target.display()));
    run(&server, &format!("restore {} --ns a=b", target.display()));
    let server = server.kill_nine().start();
    let quota = json!({"requests_per_second": 0, "bytes_per_second": 1, "stored_bytes": 1 << 30});
    assert_eq!(
        server.cli(&["ns", "list", "--json"]).json()["quotas"],
        json!({"a": quota, "b": quota})
    );
    assert!(run(&server, "ns list").contains("1GiB"));
}

/// The second node is in another data centre and stores no replica, so it forwards every request.
#[test]
fn forwarded_requests_are_charged_once_and_obey_the_storage_quota() {
    let dir = scratch();
    let setup =
        |name| Setup::new(dir.path().join(name)).with("shards", "2").with("partition-bits", "6");
    let first = setup("first").start();
    run(
        &first,
        "ns set default --dc dc1=1 --max-requests-per-second 100000 --max-stored-bytes 2000",
    );
    let second = setup("second").with("dc", "dc2").with("join", &first.client.to_string()).start();
    eventually("the node has joined", PATIENCE, || first.is_settled(2) && second.is_settled(2));
    let (mut connection, _) = Raw::greeted(second.client, &Hello::default()).unwrap();
    let mut admitted = 0;
    let mut put = |key: u8| {
        connection.send(1, &raw::put(&[key], &[7; 99])).unwrap();
        let status = connection.frame().unwrap().unwrap().status();
        admitted += u64::from(status != Status::FULL);
        status
    };
    for key in 0..20 {
        eventually("the key is written", PATIENCE, || put(key) == Status::OK);
    }
    eventually("the quota is reached", PATIENCE, || put(0) == Status::FULL);
    assert_eq!([&first, &second].map(|it| metric(it, "requests_total")), [0, admitted]);
    // Each node collects the sizes on a timer of its own.
    eventually("both nodes report the size", PATIENCE, || {
        [&first, &second].map(|it| metric(it, "stored_bytes")) == [2_000; 2]
    });
    run(&first, "ns truncate default");
    eventually("there is room again", PATIENCE, || second.cli(&["put", "k", "v"]).code == 0);
}

/// One node has the whole group and the other nothing, so neither can extrapolate from its own replicas.
#[test]
#[ignore = "slow"]
fn storage_quota_counts_a_group_of_items_once_on_every_node() {
    let dir = scratch();
    let setup = |name| Setup::new(dir.path().join(name)).with("partition-bits", "7");
    let first = setup("first").start();
    run(&first, "ns create chat --items --n 1 --max-stored-bytes 1000");
    let second = setup("second").with("join", &first.client.to_string()).start();
    eventually("the node has joined", PATIENCE, || first.is_settled(2) && second.is_settled(2));
    let put = |item| format!("put g {} --item {item} --ns chat", "v".repeat(296));
    for item in 1..=4 {
        run(&first, &put(item));
        eventually("both nodes report the size of the group", PATIENCE, || {
            [&first, &second]
                .map(|it| metric_of(it, "chat", "stored_bytes").abs_diff(300 * item) <= 1)
                == [true; 2]
        });
    }
    let refused = first.cli(&put(5).split(' ').collect::<Vec<_>>()).expect_code(4);
    assert!(refused.stderr.contains("storage quota exceeded"), "{}", refused.stderr);
    let line = format!("--retry-exit-code 75 {} --addr {}", put(5), first.client);
    let _ = annulus(line.split(' ')).expect_code(75);
    assert!(run(&second, "status").contains("`chat` has reached its storage quota"));
    run(&first, "ns truncate chat");
    run(&first, &put(5));
}
