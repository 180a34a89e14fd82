//! Change feeds with real nodes: the command line, the driver, permissions, backups, and the example that mirrors a cluster
//! in SQLite.

#![expect(clippy::disallowed_methods, reason = "the writer is paced by the real clock")]

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use annulus_net::client::{ChangesOptions, Error};
use annulus_net::wire::Status;
use annulus_net::wire::changes::{ChangesHead, ChangesRequest};
use annulus_net::wire::hello::{FEATURE_CHANGES, Hello};
use annulus_net::wire::login::Login;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::scan::Scan;
use serde_json::{Value, json};

use crate::support::nodes::{Nodes, free_ports};
use crate::support::raw::Raw;
use crate::support::server::{
    Server, Setup, StopOnDrop, annulus_with_input, binary, create_namespace, eventually,
    plain_command, scratch,
};

const PATIENCE: Duration = Duration::from_secs(120);

#[track_caller]
fn run(server: &Server, line: &str) -> String {
    server.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(0).text().to_owned()
}

#[track_caller]
fn assert_refused(server: &Server, line: &str, code: i32, reason: &str) {
    let output = server.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(code);
    assert!(output.stderr.contains(reason), "{line}: {}", output.stderr);
}

/// The sorted records that `annulus changes` prints, and the cursor on its last line.
#[track_caller]
fn changes(server: &Server, arguments: &str) -> (Vec<String>, String) {
    let text = run(server, &format!("changes {arguments}"));
    let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    let mut records: Vec<String> =
        text.lines().filter(|it| !it.starts_with("{\"cursor\"")).map(Into::into).collect();
    records.sort();
    records.dedup();
    (records, last["cursor"].as_str().unwrap().to_owned())
}

#[test]
fn single_node_keeps_deletes_and_refuses_foreign_cursors() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    assert_refused(&server, "changes", 4, "NO_FEED");
    assert_refused(&server, "ns create other --mode siblings --changes 1h", 2, "siblings");
    assert_refused(&server, "ns set default --changes 1s", 2, "expected 10s");
    run(&server, "ns create orders --changes 24h --max-requests-per-second 100000");
    assert_refused(
        &server,
        "ns set orders --mode siblings",
        2,
        "ns truncate orders --mode siblings",
    );
    let orders = server.client().namespace("orders").unwrap();
    for key in 0..40 {
        // Together they need several pages on each shard.
        orders.put(format!("k{key}").as_bytes(), &[b'v'; 100_000]).unwrap();
    }
    let (copy, cursor) = changes(&server, "--ns orders");
    let mut exported: Vec<String> =
        run(&server, "export --ns orders --versions").lines().map(Into::into).collect();
    exported.sort();
    assert!(copy.len() == 40 && copy == exported);
    let (some, of_prefix) = changes(&server, "--ns orders --prefix k1");
    assert_eq!(some.len(), 11);
    assert_refused(
        &server,
        &format!("changes --ns orders --since {of_prefix}"),
        4,
        "another key prefix",
    );
    assert_refused(
        &server,
        &format!("changes --ns orders --since 1{}", &cursor[2..]),
        2,
        "invalid cursor",
    );

    // A delete and an expired record survive a restart and a compaction.
    run(&server, "del k1 --ns orders");
    run(&server, "put k2 v --ns orders --ttl 1ms");
    let server = server.kill_nine().start();
    changes(&server, "--ns orders --prefix none");
    run(&server, "compact");
    let (deleted, cursor) = changes(&server, &format!("--ns orders --since {cursor}"));
    assert!(
        deleted.len() == 2 && deleted.iter().all(|it| it.contains("\"deleted\":true")),
        "{deleted:?}"
    );
    let since = format!("changes --ns orders --since {cursor}");
    assert_eq!(changes(&server, &since["changes ".len()..]).0, Vec::<String>::new());
    let (_, metrics) = server.http("GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n");
    assert!(metrics.contains("annulus_namespace_changes_cursor_age_ms{namespace=\"orders\"} "));

    let target = dir.path().join("backups");
    std::fs::create_dir(&target).unwrap();
    run(&server, &format!("backup {}", target.display()));
    run(&server, &format!("restore {} --ns orders=copy", target.display()));
    let retentions = &server.cli(&["ns", "list", "--json"]).json()["changes_ms"];
    assert_eq!(*retentions, json!({"orders": 86_400_000, "copy": 86_400_000}));
    assert_refused(
        &server,
        &format!("changes --ns copy --since {cursor}"),
        4,
        "CURSOR_OTHER_NAMESPACE",
    );
    let other = Setup::new(dir.path().join("other")).start();
    run(&other, "ns create orders --changes 24h");
    assert_refused(&other, &since, 4, "CURSOR_OTHER_CLUSTER");
    run(&server, "ns set orders --changes 0s");
    assert_refused(&server, &since, 4, "NO_FEED");
    run(&server, "ns set orders --changes 24h");
    assert_refused(&server, &since, 4, "CURSOR_TOO_OLD");

    // A running reader notices both ways of emptying the namespace.
    let orders = server.client().namespace("orders").unwrap();
    for commands in
        [&["ns truncate orders"][..], &["ns drop orders", "ns create orders --changes 1h"]]
    {
        let mut feed = orders.changes(ChangesOptions::default().follow());
        feed.by_ref().map(Result::unwrap).find_map(|batch| batch.cursor).unwrap();
        commands.iter().for_each(|command| drop(run(&server, command)));
        let error = feed.find_map(Result::err).unwrap();
        assert!(
            matches!(error, Error::Refused { status: Status::CURSOR_OTHER_NAMESPACE, .. }),
            "{error}"
        );
    }

    // Reading requires the read permission, and changing the retention the govern permission.
    let run_as = |login: &str, line: &str| {
        let mut command = plain_command(binary());
        command.args(line.split(' ')).args(["--addr", &server.client.to_string()]);
        let output = command
            .env("XDG_CONFIG_HOME", dir.path())
            .env("ANNULUS_LOGIN", login.trim())
            .output()
            .unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    let (_, admin) = run_as("", "user add admin --admin");
    let [reader, writer, owner] = ["read", "write", "govern"]
        .map(|it| run_as(&admin, &format!("user add {it} --{it} orders")).1);
    let codes = |line| [&reader, &writer, &owner].map(|login| run_as(login, line).0);
    assert_eq!(codes("changes --ns orders")[..2], [0, 4]);
    assert_eq!(codes("ns set orders --changes 2h"), [4, 4, 0]);
    assert_eq!(codes("ns set orders --changes 2h --max-stored-bytes 1GiB"), [4, 4, 4]);
}

/// The example, which is killed when this is dropped.
struct Mirror(Child);

impl Mirror {
    fn command(database: &Path, nodes: &Nodes) -> Command {
        let addresses: Vec<String> =
            (1..=3).map(|node| nodes.client_address(node).to_string()).collect();
        let mut command = plain_command("python3");
        command
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/net/examples/sqlite_mirror.py"))
            .arg(database);
        command.arg("--annulus").arg(binary()).args([
            "--ns",
            "orders",
            "--addr",
            &addresses.join(","),
        ]);
        command
    }

    fn follow(database: &Path, nodes: &Nodes) -> Mirror {
        Mirror(
            Mirror::command(database, nodes).arg("--follow").stderr(Stdio::null()).spawn().unwrap(),
        )
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The rows of a query of two columns; none while the database is not ready.
fn query(database: &Path, sql: &str) -> BTreeMap<String, String> {
    let program = "import json, sqlite3, sys; print(json.dumps(dict(sqlite3.connect(sys.argv[1]).execute(sys.argv[2]))))";
    let output =
        plain_command("python3").args(["-c", program]).arg(database).arg(sql).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

#[test]
#[ignore = "needs python3"]
fn sqlite_mirror_stays_correct_while_nodes_and_the_reader_are_killed() {
    let dir = scratch();
    let nodes = Nodes::start(dir.path(), 3);
    // A linearizable feed would not wait for a node that is down.
    let create = ["ns", "create", "orders", "--mode=lww", "--changes", "1h"];
    create_namespace(|| nodes.cli(1, &create));
    let (database, orders) = (dir.path().join("orders.db"), nodes.namespace(1, "orders"));
    let cursor = || query(&database, "SELECT 'cursor', text FROM cursor");
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let await_writes = || {
        let before = written.load(SeqCst);
        eventually("writes succeed", PATIENCE, || written.load(SeqCst) > before + 50);
    };
    std::thread::scope(|threads| {
        let _stop = StopOnDrop(&stop);
        threads.spawn(|| {
            // Most keys are written only twice, so that a lost change is not hidden by a later one.
            for number in (0u64..).take_while(|_| !stop.load(SeqCst)) {
                let result = match number % 3 {
                    0 => orders.delete(format!("k{}", number / 2).as_bytes()),
                    _ => orders.put(format!("k{number}").as_bytes(), number.to_string().as_bytes()),
                };
                written.fetch_add(u64::from(result.is_ok()), SeqCst);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        for node in [1, 2] {
            let (before, _mirror) = (cursor(), Mirror::follow(&database, &nodes));
            eventually("the mirror has a new cursor", PATIENCE, || cursor() > before);
            nodes.kill_nine(node);
            await_writes();
            if node == 2 {
                let address = nodes.client_address(3).to_string();
                let line = ["changes", "--ns", "orders", "--timeout", "2s", "--addr", &address];
                let output = annulus_with_input(line, b"").expect_code(4);
                assert!(output.stderr.contains("node 2 is unreachable"), "{}", output.stderr);
                let output = nodes.cli(3, &["changes", "--ns", "orders", "--allow-missing-nodes"]);
                let output = output.expect_code(0);
                let last: Value =
                    serde_json::from_str(output.text().lines().last().unwrap()).unwrap();
                assert!(last["missing_nodes"].as_array().unwrap().contains(&json!(2)), "{last}");
            }
            let stalled = cursor();
            nodes.restart(node);
            eventually("the cursor advances again", PATIENCE, || cursor() > stalled);
            await_writes();
        }
    });
    assert!(Mirror::command(&database, &nodes).status().unwrap().success());
    let pair = |line: &String| {
        let line: Value = serde_json::from_str(line).unwrap();
        Some((line["key"].as_str()?.to_owned(), line["value"].as_str()?.to_owned()))
    };
    let stored: BTreeMap<String, String> =
        nodes.converged("orders", PATIENCE).iter().filter_map(pair).collect();
    assert!(stored.len() > 50);
    assert_eq!(query(&database, "SELECT CAST(key AS TEXT), CAST(value AS TEXT) FROM live"), stored);
}

#[test]
fn feed_of_a_separate_namespace_with_items_filters_by_group() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    let id = |line| server.cli(&["ns", "create", line, "--items", "--separate", "--json"]).json();
    let first = id("first")["id"].as_u64().unwrap();
    // Its ID is below that of the older namespace with items.
    let plain = server.cli(&["ns", "create", "plain", "--separate", "--json"]).json();
    assert_eq!(plain["name"], "plain");
    assert!(![0, first % 8].contains(&(plain["id"].as_u64().unwrap() % 8)));

    run(&server, "ns create chat --items --separate --changes 1h --max-requests-per-second 100000");
    for (group, item) in [("room:7", "a"), ("room:7", "b"), ("roo", "m:7")] {
        run(&server, &format!("put {group} text --item {item} --ns chat"));
    }
    let items = |records: Vec<String>| -> Vec<Value> {
        let parsed = records.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
        parsed.map(|it| json!([it["key"], it["item"], it["deleted"] == true])).collect()
    };
    let (copy, cursor) = changes(&server, "--ns chat --prefix room");
    assert_eq!(items(copy), [json!(["room:7", "a", false]), json!(["room:7", "b", false])]);
    run(&server, "del room:7 --item a --ns chat");
    let (later, _) = changes(&server, &format!("--ns chat --prefix room --since {cursor}"));
    assert_eq!(items(later), [json!(["room:7", "a", true])]);
}

#[test]
#[ignore = "slow"]
fn following_reader_ends_when_its_cluster_or_its_login_is_gone() {
    let dir = scratch();
    // Another process could take an ephemeral port while the node restarts.
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::new(dir.path().join("data")).with("listen", &address);
    let command = |server: &Server, login: &str, line: &str| {
        let mut command = plain_command(binary());
        command.args(line.split(' ')).args(["--addr", &server.client.to_string()]);
        command.env("XDG_CONFIG_HOME", dir.path()).env("ANNULUS_LOGIN", login.trim());
        command
    };
    let output_of =
        |mut command: Command| String::from_utf8(command.output().unwrap().stdout).unwrap();
    let follow = |server: &Server, login: &str| {
        let mut command = command(server, login, "changes --follow --timeout 1s");
        let mut reader = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        reader
    };
    let expect_end = |mut reader: Child, code: i32, reason: &str| {
        eventually("the reader ends", PATIENCE, || reader.try_wait().unwrap().is_some());
        let output = reader.wait_with_output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(code) && stderr.contains(reason), "{stderr}");
        String::from_utf8(output.stdout).unwrap()
    };

    let server = setup.start();
    run(&server, "ns set default --changes 1h");
    let reader = follow(&server, "");
    let setup = server.kill_nine();
    std::fs::remove_dir_all(setup.data_dir()).unwrap();
    // One request then covers the whole feed.
    let server = setup.with("shards", "1").start();
    expect_end(reader, 4, "CURSOR_OTHER_CLUSTER");

    run(&server, "ns set default --changes 1h");
    let admin = output_of(command(&server, "", "user add admin --admin"));
    let login = output_of(command(&server, &admin, "user add ann --read default"));
    let refusal = command(&server, &login, "hot").output().unwrap().stderr;
    assert!(String::from_utf8(refusal).unwrap().contains("`admin`"));
    let reader = follow(&server, &login);
    output_of(command(&server, &admin, "user rotate ann --old-for 1s"));
    expect_end(reader, 3, "login refused");

    let login = output_of(command(&server, &admin, "user add bob --read default"));
    let reader = follow(&server, &login);
    output_of(command(&server, &admin, "user revoke bob --read default"));
    output_of(command(&server, &admin, "put key rotated"));
    assert!(!expect_end(reader, 4, "DENIED").contains("rotated"));

    // A request with the same ID is answered while the feed waits.
    let login = output_of(command(&server, &admin, "user add eve --read default"));
    let credential = login.trim().parse::<Login>().unwrap().credential();
    let hello = Hello { credential: &credential, features: FEATURE_CHANGES, ..Hello::default() };
    let (mut raw, welcome) = Raw::greeted(server.client, &hello).unwrap();
    let reply = |raw: &mut Raw| {
        std::iter::from_fn(|| raw.frame().unwrap()).find(|it| it.header.request_id == 1).unwrap()
    };
    let namespace = welcome.namespaces[0].id;
    let range = namespace.placement_group().range();
    let copy = ChangesRequest { namespace, ranges: vec![range], ..ChangesRequest::default() };
    raw.send(1, &Outgoing::Changes(&copy.to_vec())).unwrap();
    let (head, _) = ChangesHead::decode(&reply(&mut raw).body, namespace).unwrap();

    let waiting = ChangesRequest {
        position: head.position,
        wait_ms: 10_000,
        since: head.watermark,
        prefix: b"late".to_vec(),
        ..copy
    };
    let scan = Scan { namespace, count_max: 0, bytes_max: 0, flags: 0, range, after: &[] };
    raw.send(1, &Outgoing::Changes(&waiting.to_vec())).unwrap();
    raw.send(1, &Outgoing::Scan(scan)).unwrap();
    assert_eq!(reply(&mut raw).status(), Status::OK);
    output_of(command(&server, &admin, "user revoke eve --read default"));
    output_of(command(&server, &admin, "put late secret"));
    let page = reply(&mut raw);
    assert!(!String::from_utf8_lossy(&page.body).contains("secret"));
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

fn roll_back(directory: &Path, copy: &Path) {
    std::fs::remove_dir_all(directory).unwrap();
    copy_directory(copy, directory);
}

#[test]
#[ignore = "slow"]
fn slow_full_copy_fails_early_or_ends_with_a_new_cursor() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "1").start();
    run(&server, "ns set default --changes 10s");
    let keys = server.namespace();
    for key in 0..8_u8 {
        // Each fills a page.
        keys.put(&[b'k', key], &[key; 1 << 20]).unwrap();
    }
    keys.put(b"small", b"v").unwrap();
    // The first cursor is now above all writes.
    changes(&server, "--prefix none");
    let [mut long, mut short] = ["k", "small"].map(|prefix| {
        let mut feed = keys.changes(ChangesOptions::default().with_prefix(prefix));
        assert!(feed.by_ref().any(|batch| !batch.unwrap().records.is_empty()));
        feed
    });
    let mut prompt = keys.changes(ChangesOptions::default()).filter_map(|it| it.unwrap().cursor);
    let first = prompt.next().unwrap();
    assert!(prompt.last().unwrap().timestamp() > first.timestamp());
    crate::support::schedule::release_slot();
    let since = format!("changes --prefix none --since {first}");
    let since: Vec<&str> = since.split(' ').collect();
    eventually("the retention has passed", PATIENCE, || server.cli(&since).code != 0);
    // The start of a copy is rounded up to a second.
    std::thread::sleep(Duration::from_secs(1));
    let error = long.next().unwrap().unwrap_err().to_string();
    assert!(error.contains("the full copy has taken longer than the 10s"), "{error}");
    let error = short.find_map(Result::err).unwrap();
    assert!(matches!(error, Error::Refused { status: Status::CURSOR_TOO_OLD, .. }), "{error}");
}

#[test]
#[ignore = "slow"]
fn single_node_refuses_cursors_after_a_rollback_or_an_accepted_loss() {
    let dir = scratch();
    let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
    let server = Setup::new(&data).with("shards", "2").start();
    run(&server, "ns set default --changes 1h");
    let keys = server.namespace();
    (0..100_u8).for_each(|key| drop(keys.put(&[b'k', key], &[key; 1_000]).unwrap()));
    let (_, early) = changes(&server, "--prefix lost");
    server.signal(libc::SIGSTOP);
    copy_directory(&data, &copy);
    server.signal(libc::SIGCONT);
    keys.put(b"lost", b"v").unwrap();
    let (_, late) = changes(&server, "--prefix lost");
    let since = |cursor: &str| format!("changes --prefix lost --since {cursor}");
    let server = server.kill_nine().start();
    run(&server, &since(&late));

    let mut setup = server.kill_nine();
    roll_back(&data, &copy);
    for _ in 0..2 {
        let server = setup.start();
        assert_refused(&server, &since(&late), 4, "rolled back");
        run(&server, &since(&early));
        setup = server.kill_nine();
    }

    roll_back(&data, &copy);
    let log = data.join("shard-000/log/0000000001.log");
    let mut bytes = std::fs::read(&log).unwrap();
    bytes[20_000..24_000].fill(0xA5);
    std::fs::write(&log, bytes).unwrap();
    let server = setup.accepting_loss().start();
    assert_refused(&server, &since(&early), 4, "CURSOR_TOO_OLD");
    let (_, new) = changes(&server, "--prefix lost");
    run(&server.kill_nine().start(), &since(&new));
}

#[test]
fn single_node_refuses_cursors_from_before_the_loss_of_a_drive() {
    let dir = scratch();
    let server = crate::drives::on_drives(dir.path(), &["a", "b"]).start();
    run(&server, "ns set default --changes 1h");
    let (_, old) = changes(&server, "--ns default");
    let setup = server.terminate().0;
    std::fs::remove_dir_all(dir.path().join("b")).unwrap();
    let server = setup.accepting_loss().start();
    assert_refused(&server, &format!("changes --since {old}"), 4, "CURSOR_TOO_OLD");
    let (_, new) = changes(&server, "--ns default");
    run(&server.kill_nine().start(), &format!("changes --since {new}"));
}

#[test]
#[ignore = "slow"]
fn cluster_refuses_cursors_after_a_rollback_of_all_nodes_or_a_recovery() {
    let dir = scratch();
    let nodes = Nodes::start(dir.path(), 3);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let set = ["ns", "set", "default", "--changes", "1h"];
    eventually("the cluster is finalized", PATIENCE, || nodes.cli(1, &set).code == 0);
    let cursor = |nodes: &Nodes| {
        let output = nodes.cli(1, &["changes"]).expect_code(0);
        let last: Value = serde_json::from_str(output.text().lines().last().unwrap()).unwrap();
        last["cursor"].as_str().unwrap().to_owned()
    };
    let since = |nodes: &Nodes, cursor: &str| nodes.cli(1, &["changes", "--since", cursor]);
    let directories =
        |node: u16| ["node", "copy"].map(|it| dir.path().join(format!("{it}-{node}")));
    let early = cursor(&nodes);
    (1..=3).for_each(|node| nodes.signal(node, libc::SIGSTOP));
    (1..=3).map(directories).for_each(|[data, copy]| copy_directory(&data, &copy));
    (1..=3).for_each(|node| nodes.signal(node, libc::SIGCONT));
    let late = cursor(&nodes);
    (1..=3).for_each(|node| nodes.kill_nine(node));
    (1..=3).map(directories).for_each(|[data, copy]| roll_back(&data, &copy));
    let nodes = nodes.again_with(3);
    assert!(since(&nodes, &late).expect_code(4).stderr.contains("rolled back"));
    let _ = since(&nodes, &early).expect_code(0);

    (2..=3).for_each(|node| nodes.kill_nine(node));
    eventually("it recovers", PATIENCE, || nodes.cli(1, &["recover", "--yes"]).code == 0);
    assert!(since(&nodes, &early).expect_code(4).stderr.contains("CURSOR_TOO_OLD"));
}
