//! The main cells of the simulation's table of operations and impairments, with real processes, the Rust driver and
//! the command line.
//!
//! Invariant: no operation is repeated by the test. Each column begins when the cluster has reported its impairment,
//! and all timeouts are far longer than a stall of the machine.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use annulus_net::client::{
    BatchAnswer, BatchOperation, BlockingClient, ClientOptions, RangeOptions, ReadOptions,
    WriteOptions,
};

use crate::disk_full::{on_a_small_disk, seen_from_here};
use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, eventually, scratch};

const PATIENCE: Duration = Duration::from_secs(60);
const MODES: [&str; 3] = ["lww", "siblings", "linearizable"];

/// A cluster with an impaired node, as its clients see it.
struct Column<'a> {
    /// Also the prefix of the keys and of the namespaces that the rows create.
    name: &'a str,
    /// A healthy node.
    node: &'a Server,
    redis: &'a str,
    backups: PathBuf,
    client: BlockingClient,
}

type Row = fn(&Column<'_>);

/// These rows hold under every impairment. All rows of a column run at the same time.
const QUORUM_ROWS: &[Row] =
    &[single_keys, largest_batches, ranges, redis, import_and_export, backup_and_restore];
/// These rows hold unless the node may have a write that no other node has.
const WATERMARK_ROWS: &[Row] = &[feed, bounded_staleness];

#[test]
#[ignore = "needs user namespaces"]
fn operations_succeed_while_a_node_is_stopped_killed_paused_or_full() {
    let dir = scratch();
    let port = free_ports(1, 3);
    let [redis, listen, peer_listen] = [0, 1, 2].map(|it| format!("127.0.0.1:{}", port + it));
    let setup = |name: &str| Setup::new(dir.path().join(name)).with("shards", "1");
    let first = setup("1").with("partition-bits", "4").with("redis-listen", &redis).start();
    let join = |setup: Setup| setup.with("join", &first.client.to_string()).start();
    let second = join(
        setup("2").with("shards", "2").with("listen", &listen).with("peer-listen", &peer_listen),
    );
    let third = join(on_a_small_disk(dir.path()));
    run(&first, "status --wait");
    for mode in MODES {
        run(&first, &format!("ns create {mode} --mode {mode}"));
    }
    run(&first, "ns create saved");
    run(&first, "ns create items --items");
    run(&first, "ns create feed --mode lww --changes 1h");

    let check = |name: &str, reason: &str, ready: &[&Server], rows: &[&[Row]]| {
        println!("column {name}");
        await_health(ready, Some(reason));
        let options = ClientOptions {
            timeout: PATIENCE,
            ..ClientOptions::new(ready.iter().map(|node| node.client.to_string()))
        };
        let mut client = None;
        // The default timeout of a handshake is as short as a stall.
        eventually("the driver connects", PATIENCE, || {
            client = BlockingClient::connect(options.clone()).ok();
            client.is_some()
        });
        let (client, backups) = (client.unwrap(), dir.path().join(name));
        let column = Column { name, node: &first, redis: &redis, backups, client };
        std::thread::scope(|scope| {
            let column = &column;
            rows.concat().into_iter().for_each(|row| drop(scope.spawn(move || row(column))));
        });
        await_health(ready, Some(reason));
    };

    let (others, is_down) = ([&first, &third], "node 2 is down or unreachable");
    await_health(&[&first, &second, &third], None);
    let (stopped, _) = second.terminate();
    check("stopped", is_down, &others, &[QUORUM_ROWS, WATERMARK_ROWS]);

    let second = stopped.start();
    await_health(&[&first, &second, &third], None);
    let killed = second.kill_nine();
    check("killed", is_down, &others, &[QUORUM_ROWS]);

    let second = killed.start();
    await_health(&[&first, &second, &third], None);
    second.signal(libc::SIGSTOP);
    check("paused", is_down, &others, &[QUORUM_ROWS]);
    second.signal(libc::SIGCONT);

    await_health(&[&first, &second, &third], None);
    fill_disk(&third);
    let ready = [&first, &second, &third];
    check("full", "node 3 has a full disk", &ready, &[QUORUM_ROWS, WATERMARK_ROWS]);
}

#[track_caller]
fn run(node: &Server, line: &str) -> String {
    node.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(0).text().to_owned()
}

/// Waits until the nodes are ready, and `status` and the metric show a cluster that is healthy, or degraded for this
/// reason.
fn await_health(nodes: &[&Server], reason: Option<&str>) {
    let state = if reason.is_some() { "degraded" } else { "healthy" };
    let metric = format!("\nannulus_cluster_health {}\n", u8::from(reason.is_some()));
    eventually(reason.unwrap_or(state), PATIENCE, || {
        let is_reported = nodes.iter().all(|node| {
            let get = |path: &str| node.http(&format!("GET {path} HTTP/1.0\r\n\r\n"));
            get("/metrics").1.contains(&metric) && get("/ready").0 == 200
        });
        is_reported && {
            let health = &nodes[0].status()["health"];
            health["state"] == state && reason.is_none_or(|it| health["reasons"][0] == it)
        }
    });
}

/// Leaves less than four times the reserve free.
fn fill_disk(node: &Server) {
    let mut file = File::create(seen_from_here(node, "filler")).unwrap();
    let size = node.stats()["disk_free_bytes"].as_u64().unwrap() - (10 << 20);
    let piece = vec![7; 1 << 20];
    (0..size >> 20).for_each(|_| file.write_all(&piece).unwrap());
}

impl Column<'_> {
    fn keys(&self, count: usize) -> Vec<Vec<u8>> {
        (0..count).map(|number| format!("{}{number:04}", self.name).into_bytes()).collect()
    }
}

fn single_keys(column: &Column<'_>) {
    for mode in MODES {
        let namespace = column.client.namespace(mode).unwrap();
        for key in column.keys(12) {
            namespace.put(&key, &key).unwrap();
            let read = namespace.read(&key, &ReadOptions::default()).unwrap();
            assert!(read.values.iter().map(|it| &it.value).eq([&key]), "{mode}: {read:?}");
            let options = WriteOptions { context: read.context, ..WriteOptions::default() };
            namespace.delete_with(&key, &options).unwrap();
            assert_eq!(namespace.get(&key).unwrap(), None, "{mode}");
        }
    }
    let registers = column.client.namespace("linearizable").unwrap();
    for count in 1..=3 {
        let append = |old: Option<&[u8]>| Some([old.unwrap_or_default(), b"x"].concat());
        let updated = registers.update(column.name.as_bytes(), append).unwrap();
        assert_eq!(updated, Some(vec![b'x'; count]));
    }
}

fn largest_batches(column: &Column<'_>) {
    let (namespace, keys) = (column.client.namespace("default").unwrap(), column.keys(1_024));
    let put = |key: &Vec<u8>| BatchOperation::Put {
        key: key.clone(),
        value: key.clone(),
        options: WriteOptions::default(),
    };
    for answer in namespace.batch(&keys.iter().map(put).collect::<Vec<_>>(), None) {
        answer.unwrap();
    }
    let get =
        |key: &Vec<u8>| BatchOperation::Get { key: key.clone(), options: ReadOptions::default() };
    let answers = namespace.batch(&keys.iter().map(get).collect::<Vec<_>>(), None);
    for (key, answer) in keys.iter().zip(answers) {
        let Ok(BatchAnswer::Read(read)) = answer else { panic!("{answer:?}") };
        assert!(read.values.iter().map(|it| &it.value).eq([key]), "{read:?}");
    }
}

fn ranges(column: &Column<'_>) {
    let (namespace, group) = (column.client.namespace("items").unwrap(), column.name.as_bytes());
    for item in b"abcd".chunks(1) {
        namespace.put_item(group, item, item).unwrap();
    }
    let first_two = RangeOptions::default().to(b"c");
    assert_eq!(namespace.delete_range(group, first_two, &WriteOptions::default()).unwrap(), 2);
    let left = namespace.range(group, RangeOptions::default());
    let left: Vec<_> = left.map(|item| item.unwrap().value().unwrap().to_vec()).collect();
    assert_eq!(left, [b"c", b"d"]);
}

fn redis(column: &Column<'_>) {
    let mut stream = TcpStream::connect(column.redis).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let (mut commands, mut expected) = (String::new(), String::new());
    for key in column.keys(8).iter().map(|key| String::from_utf8_lossy(key)) {
        let script = "return(redis.call([[INCR]],KEYS[1]))";
        commands += &format!("SET {key} 1\nMULTI\nINCR {key}\nEXEC\nEVAL {script} 1 {key}\n");
        expected += "+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n:2\r\n:3\r\n";
    }
    stream.write_all(format!("{commands}QUIT\n").replace('\n', "\r\n").as_bytes()).unwrap();
    assert_eq!(io::read_to_string(stream).unwrap(), expected + "+OK\r\n");
}

/// The sorted keys of the records that a command prints.
fn printed_keys(node: &Server, line: &str) -> Vec<Vec<u8>> {
    let key = |line: &str| {
        let record: serde_json::Value = serde_json::from_str(line).unwrap();
        record["key"].as_str().map(|key| key.as_bytes().to_vec())
    };
    let mut keys: Vec<_> = run(node, line).lines().filter_map(key).collect();
    keys.sort();
    keys.dedup();
    keys
}

fn import_and_export(column: &Column<'_>) {
    let (Column { name, node, .. }, keys) = (column, column.keys(100));
    let line = |key: &Vec<u8>| format!("{{\"key\":\"{}\",\"value\":\"v\"}}\n", key.escape_ascii());
    let lines: String = keys.iter().map(line).collect();
    run(node, &format!("ns create {name}"));
    let _ = node.cli_with_input(&["import", "-", "--ns", name], lines.as_bytes()).expect_code(0);
    assert_eq!(printed_keys(node, &format!("export --ns {name}")), keys);
}

fn backup_and_restore(column: &Column<'_>) {
    let (Column { name, node, .. }, target) = (column, column.backups.to_str().unwrap());
    let (namespace, key) = (column.client.namespace("saved").unwrap(), name.as_bytes());
    namespace.put(b"key", key).unwrap();
    std::fs::create_dir(target).unwrap();
    let _ = node.cli(&["backup", target]).expect_code(0);
    let _ = node.cli(&["restore", target, "--ns", &format!("saved={name}-copy")]).expect_code(0);
    assert_eq!(run(node, &format!("get key --ns {name}-copy")), *name);
}

fn feed(column: &Column<'_>) {
    let (namespace, keys) = (column.client.namespace("feed").unwrap(), column.keys(12));
    keys.iter().for_each(|key| drop(namespace.put(key, key).unwrap()));
    let line = format!("changes --ns feed --prefix {}", column.name);
    assert_eq!(printed_keys(column.node, &line), keys);
}

/// `as_of` passes a write that was made during the impairment.
fn bounded_staleness(column: &Column<'_>) {
    let (namespace, key) = (column.client.namespace("lww").unwrap(), column.name.as_bytes());
    let written = namespace.put(key, key).unwrap().version.timestamp;
    let options = ReadOptions { max_staleness: Some(PATIENCE), ..ReadOptions::default() };
    eventually("`as_of` passes the write", PATIENCE, || {
        namespace.read(key, &options).unwrap().as_of >= written
    });
}
