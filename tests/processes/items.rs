//! Ordered items with real processes: the command line, refusals, permissions, quotas, copies, and three nodes.

use std::ops::Range;
use std::time::Duration;

use annulus_engine::model::Token;
use annulus_net::client::{
    Access, BatchOperation, BlockingClient, BlockingNamespace, ClientOptions, Error, RangeOptions,
    WriteOptions, item_key,
};
use annulus_net::wire::hello::{FEATURE_ITEMS, Hello};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::{Get, Level, Operation, OperationFlags, Status};
use serde_json::{Value, json};

use crate::support::nodes::Nodes;
use crate::support::raw::Raw;
use crate::support::server::{
    CommandOutput, Server, Setup, create_namespace, eventually, load, scratch,
};

const PATIENCE: Duration = Duration::from_secs(60);

#[track_caller]
fn run(server: &Server, line: &str, code: i32) -> CommandOutput {
    server.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(code)
}

fn fill(items: &BlockingNamespace, group: &[u8], numbers: Range<u32>, value: &[u8]) {
    let put = |number: u32| BatchOperation::Put {
        key: item_key(group, &number.to_be_bytes()).unwrap(),
        value: value.to_vec(),
        options: WriteOptions::default(),
    };
    for chunk in numbers.map(put).collect::<Vec<_>>().chunks(500) {
        for (put, result) in chunk.iter().zip(items.batch(chunk, None)) {
            match (put, result) {
                // The batch exceeds the window of a replica.
                (BatchOperation::Put { key, .. }, Err(Error::NotStarted { .. })) => {
                    drop(items.put(key, value).unwrap());
                }
                (_, result) => drop(result.unwrap()),
            }
        }
    }
}

fn numbers(
    items: &BlockingNamespace,
    group: &[u8],
    options: RangeOptions,
) -> Result<Vec<u32>, Error> {
    items
        .range(group, options)
        .map(|item| Ok(u32::from_be_bytes(item?.item.try_into().unwrap())))
        .collect()
}

fn sorted_export(server: &Server, namespace: &str) -> Vec<String> {
    let output = run(server, &format!("export --ns {namespace}"), 0);
    let mut lines: Vec<String> = output.text().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn items_work_on_the_command_line_and_survive_export_and_restore() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let text = |line: &str| run(&server, line, 0).text().to_owned();
    text("ns create chat --items");
    for (item, value) in
        [("2026-12-26T10:00:00Z", "hello"), ("2026-12-25", "a\tb"), ("2027", "last")]
    {
        text(&format!("put room:7 {value} --item {item} --ns chat"));
    }
    text("put room:8 other --item 2026 --ns chat");
    assert_eq!(text("get room:7 --item 2026-12-26T10:00:00Z --ns chat"), "hello");
    assert_eq!(
        text("range room:7 --reverse --limit 2 --ns chat"),
        "2027\tlast\n2026-12-26T10:00:00Z\thello\n"
    );
    assert_eq!(
        text("range room:7 --from 2026-12-25 --to 2026-12-26T10:00:00Z --ns chat"),
        "2026-12-25\ta\\tb\n"
    );
    let line = run(&server, "range room:7 --prefix 2026-12-26 --json --ns chat", 0).json();
    assert_eq!((&line["item"], &line["value"]), (&json!("2026-12-26T10:00:00Z"), &json!("hello")));
    assert_eq!(text("scan room:7 --ns chat"), "room:7\n");
    let shell = server.cli_with_input(&["shell"], b"use chat\nrange room:8\n").expect_code(0);
    assert_eq!(shell.text(), "2026\tother\n");
    for (line, code) in [
        ("range room:9 --ns chat", 1),
        ("put room:7 again --item 2027 --if-absent --ns chat", 1),
        ("put room:7 value --ns chat", 2),
        ("put room:7 value --item= --ns chat", 2),
        ("del room:7 --prefix= --ns chat", 2),
        ("put room:7 value --item 1", 2),
        ("range room:7", 2),
        ("del room:7 --to 1", 2),
        ("range room:7 --r 4 --ns chat", 4),
        ("ns create redis-1 --items", 2),
        ("ns set chat --mode lww", 2),
        ("ns set default --items", 2),
    ] {
        let _ = run(&server, line, code);
    }

    text("ns create carts --items --mode siblings");
    let client = server.client();
    for value in [b"one", b"two"] {
        fill(&client.namespace("carts").unwrap(), b"\xff", 0..300, value);
    }
    let (chat, carts) = (sorted_export(&server, "chat"), sorted_export(&server, "carts"));
    assert_eq!((chat.len(), carts.len()), (4, 600));
    assert_eq!(chat[3], r#"{"key":"room:8","item":"2026","value":"other","ttl":"0s"}"#);
    text("ns create copy --items --mode siblings");
    let import = |namespace, lines: &[String], code| {
        let _ = server
            .cli_with_input(&["import", "-", "--ns", namespace], lines.join("\n").as_bytes())
            .expect_code(code);
    };
    import("copy", &carts, 0);
    assert_eq!(sorted_export(&server, "copy"), carts);
    import("default", &chat, 2);
    import("copy", &[r#"{"key":"k","value":"v"}"#.to_owned()], 2);
    for namespace in ["copy", "default"] {
        let arguments = ["import", "-", "--format", "csv", "--ns", namespace];
        let _ = server.cli_with_input(&arguments, b"key,item,value\nk,i,v\n").expect_code(0);
    }
    let history = b"key,item,value\nk,i,v\nother,i,v\nk,j,w\n";
    let refused =
        server.cli_with_input(&["import", "-", "--format", "csv"], history).expect_code(2);
    assert!(refused.stderr.contains("line 4: an earlier row"), "{}", refused.stderr);
    text("del other");
    text("put numbers v --item -5 --ns copy");
    assert_eq!(text("range numbers --from -4 --to -6 --prefix -5 --ns copy --r all"), "-5\tv\n");
    assert_eq!(text("get k --item i --ns copy") + &text("get k"), "vv");

    let target = dir.path().join("backup").display().to_string();
    text(&format!("backup {target}"));
    let other = Setup::new(dir.path().join("other")).start();
    assert!(
        run(&other, &format!("restore {target} --ns chat=default"), 1)
            .stderr
            .contains("ordered items")
    );
    let _ = run(&other, &format!("restore {target} --ns chat=talk --ns carts"), 0);
    assert_eq!((sorted_export(&other, "talk"), sorted_export(&other, "carts")), (chat, carts));
    assert_eq!(run(&other, "range room:8 --ns talk", 0).text(), "2026\tother\n");

    text("del room:7 --item 2027 --ns chat");
    assert_eq!(run(&server, "del room:7 --to 2026-12-26 --json --ns chat", 0).json()["deleted"], 1);
    assert_eq!(
        run(&server, "del room:7 --json --ns chat", 0).json(),
        json!({ "deleted": 1, "complete": true })
    );
    assert_eq!(text("scan --ns chat"), "room:8\n");
    let handle = client.namespace("chat").unwrap();
    text("ns truncate chat");
    fill(&handle, b"g", 0..3, b"new");
    let server = server.kill_nine().start();
    assert_eq!(sorted_export(&server, "chat").len(), 3);
}

#[test]
#[ignore = "slow"]
fn items_respect_features_permissions_and_quotas_and_report_large_groups() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let _ = run(&server, "ns create chat --items --max-stored-bytes 1GiB", 0);
    let client = server.client();
    let chat = client.namespace("chat").unwrap();
    let (namespace, key) = (chat.asynchronous().id(), item_key(b"room", b"item").unwrap());
    let (plain, hashed) = (OperationFlags::default(), OperationFlags::HASHED);
    for (features, key, flags, expected) in [
        (FEATURE_ITEMS, &key[..], plain, Status::NOT_FOUND),
        (0, &key, plain, Status::ITEMS_MISMATCH),
        (FEATURE_ITEMS, &key, hashed, Status::ITEMS_MISMATCH),
        (FEATURE_ITEMS, b"room:7", plain, Status::ITEMS_MISMATCH),
    ] {
        let (mut raw, _) =
            Raw::greeted(server.client, &Hello { features, ..Hello::default() }).unwrap();
        let (token, level, primary) = (Token::MIN, Level::Default, Level::Default);
        let get = Get { token, namespace, key, level, primary, max_staleness_ms: 0, flags };
        raw.send(1, &Outgoing::Operation(Operation::Get(get))).unwrap();
        assert_eq!(raw.frame().unwrap().unwrap().status(), expected);
    }

    // More items than a sample of the store reads.
    let arguments = "--ns chat --workload e --preload --keys 40000 --group-items 50000 --ops 200 --conns 4 --depth 64";
    assert_eq!(load(&server, &arguments.split(' ').collect::<Vec<_>>())["errors"], json!(0));
    let items_of = |group: &Value| group["items"].as_u64().unwrap_or(0);
    eventually("the group is reported", PATIENCE, || {
        items_of(&run(&server, "hot --json", 0).json()["groups"][0]) > 35_000
    });
    let (_, metrics) =
        server.http("GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    let metric = |name: &str| {
        let line = metrics
            .lines()
            .find_map(|it| it.strip_prefix(&format!("annulus_{name}{{namespace=\"chat\"}} ")));
        line.unwrap().parse::<u64>().unwrap()
    };
    assert!(metric("namespace_keys").abs_diff(40_000) < 6_000, "{}", metric("namespace_keys"));
    assert!(metric("namespace_largest_group_bytes") > 4_000_000);

    // The bytes of a range read are charged: 100 KB are far more than one second's worth.
    fill(&chat, b"room", 0..3, &[7; 100_000]);
    let _ = run(&server, "ns set chat --max-bytes-per-second 1KiB", 0);
    let limited =
        numbers(&chat, b"room", RangeOptions::default().with_timeout(Duration::from_millis(500)));
    assert!(
        matches!(limited, Err(Error::NotStarted { status: Status::RATE_LIMITED, .. })),
        "{limited:?}"
    );

    // A handle does not follow its name to a namespace of another kind.
    let _ = (run(&server, "ns drop chat", 0), run(&server, "ns create chat", 0));
    assert!(matches!(
        chat.put_item(b"g", b"i", b"v"),
        Err(Error::Refused { status: Status::NO_NAMESPACE, .. })
    ));
    assert!(!client.namespace("chat").unwrap().has_items());

    let _ = run(&server, "ns create log --items", 0);
    fill(&client.namespace("log").unwrap(), b"g", 0..5, b"v");
    let admin = run(&server, "user add ann --admin", 0);
    let log_of = |permissions: &str| {
        let mut command = std::process::Command::new(crate::support::server::binary());
        command.args(format!("user add {permissions} log --addr {}", server.client).split(' '));
        let login = command.env("ANNULUS_LOGIN", admin.text().trim_end()).output().unwrap().stdout;
        let access = Access {
            tls: None,
            login: Some(String::from_utf8(login).unwrap().trim_end().parse().unwrap()),
        };
        let options =
            ClientOptions { timeout: PATIENCE, ..ClientOptions::new([server.client.to_string()]) };
        BlockingClient::connect_with(options, access).unwrap().namespace("log").unwrap()
    };
    let (reader, writer) = (log_of("reader --read"), log_of("writer --write"));
    let is_denied = |error| matches!(error, Error::Refused { status: Status::DENIED, .. });
    assert!(is_denied(numbers(&writer, b"g", RangeOptions::default()).unwrap_err()));
    let stopped =
        reader.delete_range(b"g", RangeOptions::default(), &WriteOptions::default()).unwrap_err();
    assert!(stopped.deleted == 0 && is_denied(stopped.error));
    assert_eq!(numbers(&reader, b"g", RangeOptions::default()).unwrap(), [0, 1, 2, 3, 4]);
}

#[test]
fn quorum_range_returns_what_one_replica_has_missed() {
    let dir = scratch();
    let nodes = Nodes::start(dir.path(), 3);
    create_namespace(|| nodes.cli(1, &["ns", "create", "chat", "--items", "--mode=lww"]));
    let chat = nodes.namespace(1, "chat");
    fill(&chat, b"g", 0..600, b"old");
    nodes.kill_nine(3);
    // More changes than a page of the replica that misses them can be compared with.
    let first = RangeOptions::default().to(&500u32.to_be_bytes());
    eventually("the items are deleted", PATIENCE, || {
        chat.delete_range(b"g", first.clone(), &WriteOptions::default()).is_ok()
    });
    fill(&chat, b"g", 600..1200, b"new");
    let all =
        RangeOptions::default().with_level(Level::All).with_timeout(Duration::from_millis(300));
    assert!(matches!(numbers(&chat, b"g", all), Err(Error::NotStarted { .. })));
    fill(&chat, b"other", 0..2, b"v");
    let failed =
        nodes.cli(1, &["del", "other", "--w", "4", "--ns", "chat", "--json"]).expect_code(4);
    assert_eq!(failed.json(), json!({ "deleted": 0, "complete": false }));
    assert!(failed.stderr.contains("others may be left"), "{}", failed.stderr);
    assert!(!failed.stderr.contains("an empty bound"), "{}", failed.stderr);
    assert!(!failed.stderr.contains("run the command again"), "{}", failed.stderr);
    let listed_at_all = ["del", "other", "--r", "all", "--ns", "chat"];
    let failed = nodes.cli(1, &listed_at_all).expect_code(4);
    assert!(failed.stderr.contains("run the command again"), "{}", failed.stderr);
    nodes.kill_nine(1);
    nodes.restart(3);
    let chat = nodes.namespace(3, "chat");
    for page_size in [0, 70] {
        let options = RangeOptions::default().with_page_size(page_size);
        assert!(numbers(&chat, b"g", options.clone()).unwrap().into_iter().eq(500..1200));
        assert!(numbers(&chat, b"g", options.reverse()).unwrap().into_iter().eq((500..1200).rev()));
    }
}
