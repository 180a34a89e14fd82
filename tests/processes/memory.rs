//! `memory` bounds what clients can cause: each request type comes from hundreds of connections on three nodes, and
//! most of them stop reading or vanish.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Barrier;
use std::time::Duration;

use annulus_engine::model::{NamespaceId, Token, TokenRange};
use annulus_net::wire::Status;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::fields::{Condition, Level};
use annulus_net::wire::hello::{FEATURE_CHANGES, FEATURE_ITEMS, Hello, Welcome};
use annulus_net::wire::operation::{Get, Operation, Put, WriteOptions};
use annulus_net::wire::range::Selection;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::decode_batch;
use annulus_net::wire::scan::{RANGE, Scan};
use annulus_net::wire::slices::Head;

use crate::support::nodes::free_ports;
use crate::support::raw::{self, Raw};
use crate::support::schedule;
use crate::support::server::{Server, Setup, create_namespace, eventually, scratch};

const PATIENCE: Duration = Duration::from_secs(240);
const MIB: u64 = 1 << 20;
/// The data is too small to fill the cache and the memtables, so the whole budget of 256 MiB would be a weak limit. The
/// other shares and the 10% beyond the budget come to about this much.
const GROWTH_MAX: u64 = 116 * MIB;
const CONNECTIONS: usize = 300;
const VALUE_SIZE: usize = 500_000;
const KEYS: usize = 12;

/// What each connection of a workload sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Range,
    Scan,
    Changes,
    Get,
    /// Many values that each fit into a frame, from one replica.
    ShortGets,
    Batch,
    /// Conditional writes to one key, which wait for each other.
    Puts,
    /// These commands, and how many replies they have.
    Redis(&'static str, usize),
    Transaction,
    Watch,
}

const LOADS: [Load; 17] = [
    Load::Range,
    Load::Scan,
    Load::Changes,
    Load::Get,
    Load::ShortGets,
    Load::Batch,
    Load::Puts,
    Load::Redis("GET big0\r\nGET big1\r\n", 2),
    Load::Redis("MGET big0 big1 big2 big3\r\n", 1),
    Load::Redis("HGETALL hash\r\nHGETALL hash\r\n", 2),
    // The replies are short, but the values are read.
    Load::Redis("WATCH big0 big1\r\nSTRLEN big2\r\nEXISTS big3 big4 big5 big6\r\n", 3),
    // The reply of a write cannot be dropped and read again.
    Load::Redis("GETEX big0 PERSIST\r\n", 1),
    Load::Redis("KEYS *\r\n", 1),
    Load::Redis("SCAN 0 COUNT 1000\r\n", 1),
    Load::Redis(
        "EVAL_RO \"return {redis.call('get', KEYS[1]), redis.call('get', KEYS[1])}\" 1 big0\r\n",
        1,
    ),
    Load::Transaction,
    Load::Watch,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    Healthy,
    /// Reads nothing, and stays until the healthy readers of the workload are done.
    Stalled,
    /// Closes the connection once the requests are sent.
    Vanished,
}

#[derive(Clone, Copy)]
struct Clients {
    stalled_max: usize,
    /// Half of the connections begin with small replies, which makes the large ones unexpected.
    has_unexpected: bool,
}

struct Node {
    server: Server,
    redis: SocketAddr,
}

#[test]
#[ignore = "slow"]
fn every_request_type_stays_within_the_memory_budget() {
    schedule::run_alone();
    let dir = scratch();
    let nodes = start(dir.path());
    fill(&nodes[0]);
    let before = nodes.each_ref().map(|node| node.server.resident());
    let mut excesses = Vec::new();
    let mut run = |loads: &[Load], clients: Clients, limits: [u64; 3]| {
        for node in &nodes {
            // Resets the peak where the kernel allows it, so that the message names the right workload.
            let _ = std::fs::write(format!("/proc/{}/clear_refs", node.server.pid()), "5");
        }
        drive(&nodes, loads, clients);
        let peaks = nodes.each_ref().map(|node| node.server.resident_peak());
        let [from, to] = [before, peaks].map(|sizes| sizes.map(|size| size / MIB));
        eprintln!("{loads:?}: from {from:?} to {to:?} MiB");
        if peaks.iter().zip(limits).any(|(peak, limit)| *peak > limit) {
            excesses.push(format!("{loads:?}: from {from:?} to {to:?} MiB"));
        }
    };
    // Each stalled reader delays the others by seconds once such readers fill the account, so most come together.
    for load in LOADS {
        run(
            &[load],
            Clients { stalled_max: 6, has_unexpected: false },
            before.map(|it| it + GROWTH_MAX),
        );
    }
    // Reads that are under way when their size turns out to be unexpected can take more than the share of requests.
    run(&LOADS, Clients { stalled_max: 90, has_unexpected: true }, [256 * MIB * 11 / 10; 3]);
    assert!(excesses.is_empty(), "{excesses:#?}");
}

/// The memtables fill up faster than they are flushed, so replicas are busy and repairs compete with the writes.
#[test]
#[ignore = "slow"]
fn concurrent_changes_of_large_values_wait_instead_of_failing() {
    schedule::run_alone();
    let dir = scratch();
    let nodes = start(dir.path());
    let create = ["ns", "create", "redis-0", "--mode", "linearizable"];
    create_namespace(|| nodes[0].server.cli(&create));
    nodes.iter().for_each(|node| node.server.await_ready());
    let value = "x".repeat(VALUE_SIZE);
    let clients: Vec<(usize, Redis)> = (0..45)
        .map(|key| {
            let (mut client, set) =
                (Redis::connect(nodes[key % 3].redis), command(&["SET", &key.to_string(), &value]));
            eventually("the key is written", PATIENCE, || client.call(&set).is_none());
            (key, client)
        })
        .collect();
    std::thread::scope(|scope| {
        for (key, mut client) in clients {
            scope.spawn(move || {
                for _ in 0..6 {
                    assert_eq!(client.call(&format!("APPEND {key} y\r\n")), None);
                }
            });
        }
    });
}

#[test]
#[ignore = "slow"]
fn short_commands_that_create_large_values_stay_within_the_memory_budget() {
    schedule::run_alone();
    let dir = scratch();
    let nodes = start(dir.path());
    let create = ["ns", "create", "redis-0", "--mode", "linearizable"];
    create_namespace(|| nodes[0].server.cli(&create));
    nodes.iter().for_each(|node| node.server.await_ready());
    let mut clients: Vec<Redis> =
        (0..CONNECTIONS).map(|_| Redis::connect(nodes[0].redis)).collect();
    eventually("Redis writes", PATIENCE, || clients[0].call("SET a 1\r\n").is_none());
    for (key, client) in clients.iter_mut().enumerate() {
        client.0.get_mut().write_all(format!("SETRANGE {key} 1000000 x\r\n").as_bytes()).unwrap();
    }
    clients.iter_mut().for_each(|client| assert_eq!(client.reply(), None));
    let peaks = nodes.each_ref().map(|node| node.server.resident_peak() / MIB);
    assert!(peaks.iter().all(|peak| *peak <= 256 * 11 / 10), "{peaks:?} MiB");
}

/// The share of a `memory` of 256 MiB is about 20 MB.
#[test]
fn transactions_and_watched_keys_are_refused_beyond_their_share() {
    let dir = scratch();
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let _server = Setup::new(dir.path().join("data"))
        .with("shards", "1")
        .with("redis-listen", &address)
        .start();
    let [mut first, mut second] = [(); 2].map(|()| Redis::connect(address.parse().unwrap()));
    let set = command(&["SET", "k", &"x".repeat(VALUE_SIZE)]);
    let queue = |client: &mut Redis| {
        assert_eq!(client.call("MULTI\r\n"), None);
        (0..30).find_map(|_| client.call(&set))
    };
    assert_eq!(queue(&mut first), None, "15 MB fit");
    let error = queue(&mut second).unwrap();
    assert!(error.starts_with("-ERR not enough memory"), "{error}");
    assert!(second.call("EXEC\r\n").unwrap().starts_with("-EXECABORT"));
    let error = second.call(&watch(2000)).unwrap();
    assert!(error.starts_with("-ERR not enough memory"), "{error}");
    assert_eq!(second.call("SET small 1\r\n"), None);
    assert_eq!(first.call("EXEC\r\n"), None);
    assert_eq!(queue(&mut second), None, "the memory was given back");
}

fn start(dir: &std::path::Path) -> [Node; 3] {
    let base = free_ports(3, 2);
    let address = |node: u16, offset| format!("127.0.0.1:{}", base + 2 * node + offset);
    let all = [0, 1, 2].map(|node| address(node, 0)).join(",");
    let start = |node: u16, shards| {
        let setup = Setup::new(dir.join(format!("node-{node}"))).with("shards", shards);
        let setup = setup.with("partition-bits", "6").with("join", &all).with("spin", "0");
        let setup = setup.with("request-timeout", "4m").with("connection-timeout", "4m");
        let setup =
            setup.with("peer-listen", &address(node, 0)).with("redis-listen", &address(node, 1));
        Node { server: setup.start(), redis: address(node, 1).parse().unwrap() }
    };
    std::thread::scope(|scope| {
        [(0, "1"), (1, "2"), (2, "1")]
            .map(|(node, shards)| scope.spawn(move || start(node, shards)))
            .map(|it| it.join().unwrap())
    })
}

fn fill(Node { server, redis }: &Node) {
    for create in [
        &["data", "--changes", "1h"][..],
        &["chat", "--items"],
        &["cache", "--mode", "lww"],
        &["redis-0", "--mode", "linearizable"],
    ] {
        let create = [&["ns", "create"][..], create].concat();
        create_namespace(|| server.cli(&create));
    }
    let client = server.client();
    let [data, chat] = ["data", "chat"].map(|name| client.namespace(name).unwrap());
    let mut redis = Redis::connect(*redis);
    let mut write = |words: &[&str]| {
        eventually("Redis writes", PATIENCE, || redis.call(&command(words)).is_none())
    };
    let value = "x".repeat(VALUE_SIZE);
    for key in (0..KEYS).map(|key| format!("big{key}")) {
        eventually("it is written", PATIENCE, || {
            data.put(key.as_bytes(), value.as_bytes()).is_ok()
        });
        write(&["SET", &key, &value]);
    }
    eventually("all replicas have it", PATIENCE, || {
        let put = ["put", "short", &value[..30_000], "--ns", "cache", "--w", "all"];
        server.cli(&put).code == 0
    });
    write(&["HSET", "hash", "field", &value]);
    for item in 0..100 {
        chat.put_item(b"room", format!("{item:03}").as_bytes(), &[7; 10_000]).unwrap();
        write(&["MSET", &format!("a{item:04000}"), "1", &format!("b{item:04000}"), "1"]);
    }
    // Readers of the feed need a watermark.
    eventually("the feed is served", PATIENCE, || {
        let (mut raw, welcome) = greet(server.client);
        send(&mut raw, &welcome, Load::Changes);
        receive(&mut raw, 1).is_ok()
    });
}

/// Runs the loads on all nodes at once. Panics if a healthy reader gets an error.
fn drive(nodes: &[Node; 3], loads: &[Load], Clients { stalled_max, has_unexpected }: Clients) {
    let addresses = nodes.each_ref().map(|node| (node.server.client, node.redis));
    let (start, end) = (&Barrier::new(CONNECTIONS), &Barrier::new(CONNECTIONS));
    let client = |index: usize| {
        let (native, redis) = addresses[index % 3];
        let (load, turn) = (loads[index / 3 % loads.len()], index / 3 / loads.len());
        let reader = match turn % 3 {
            0 => Reader::Healthy,
            1 if turn / 3 * 3 * loads.len() < stalled_max => Reader::Stalled,
            _ => Reader::Vanished,
        };
        let is_unexpected = has_unexpected && turn % 2 == 1;
        let outcome = match load {
            Load::Redis(..) | Load::Transaction | Load::Watch => {
                run_redis(redis, load, reader, is_unexpected, start)
            }
            _ => run_native(native, load, reader, is_unexpected, start),
        };
        end.wait();
        outcome.err().map(|error| format!("{load:?}: {error}"))
    };
    let errors: Vec<String> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..CONNECTIONS).map(|index| scope.spawn(move || client(index))).collect();
        threads.into_iter().filter_map(|it| it.join().unwrap()).collect()
    });
    assert!(errors.is_empty(), "{} readers failed, the first with {}", errors.len(), errors[0]);
}

/// Returns the connection if it stays open.
fn run_native(
    address: SocketAddr,
    load: Load,
    reader: Reader,
    is_unexpected: bool,
    start: &Barrier,
) -> Result<Option<TcpStream>, String> {
    let (mut raw, welcome) = greet(address);
    for _ in 0..8 * usize::from(is_unexpected) {
        // Only the size of the reply matters.
        drop(raw.send(1, &raw::get(b"absent")).and_then(|()| raw.frame()));
    }
    start.wait();
    match reader {
        Reader::Vanished => _ = send(&mut raw, &welcome, load),
        Reader::Stalled => {
            raw.shrink_receive_buffer();
            raw.stream.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
            (0..8).for_each(|_| _ = send(&mut raw, &welcome, load));
            return Ok(Some(raw.stream));
        }
        // As a driver does, it repeats requests that have not started because a replica was busy.
        Reader::Healthy => {
            let mut attempt = || {
                let count = send(&mut raw, &welcome, load);
                receive(&mut raw, count)
            };
            (0..20).fold(attempt(), |outcome, _| outcome.or_else(|_| attempt()))?;
        }
    }
    Ok(None)
}

fn greet(address: SocketAddr) -> (Raw, Welcome) {
    let hello = Hello { features: FEATURE_ITEMS | FEATURE_CHANGES, ..Hello::default() };
    let (raw, welcome) = Raw::greeted(address, &hello).unwrap();
    raw.stream.set_read_timeout(Some(PATIENCE)).unwrap();
    raw.stream.set_write_timeout(Some(PATIENCE)).unwrap();
    (raw, welcome)
}

fn get(namespace: NamespaceId, key: &[u8]) -> Operation<'_> {
    let Outgoing::Operation(Operation::Get(get)) = raw::get(key) else { unreachable!() };
    Operation::Get(Get { namespace, ..get })
}

/// Sends the requests of a load, as far as the socket takes them. Returns their number.
fn send(raw: &mut Raw, welcome: &Welcome, load: Load) -> u32 {
    let id = |name: &str| welcome.namespaces.iter().find(|it| it.name == name).unwrap().id;
    let (namespace, range) = (id("data"), id("data").placement_group().range());
    let scan = Scan { namespace, count_max: 0, bytes_max: 0, flags: 0, range, after: &[] };
    let selection = Selection::new(b"room", b"", b"").to_vec();
    let changes = ChangesRequest {
        namespace,
        from: Token::MIN,
        ranges: vec![range],
        ..ChangesRequest::default()
    };
    let (changes, batch) =
        (changes.to_vec(), [b"big0", b"big1", b"big2", b"big3"].map(|key| get(namespace, key)));
    let Outgoing::Operation(Operation::Put(put)) = raw::put(b"hot", &[7; 2000]) else {
        unreachable!()
    };
    let (request, count) = match load {
        Load::Range => {
            let (namespace, range) = (id("chat"), TokenRange::FULL);
            (Outgoing::Scan(Scan { namespace, flags: RANGE, range, after: &selection, ..scan }), 1)
        }
        Load::Scan => (Outgoing::Scan(scan), 1),
        Load::Changes => (Outgoing::Changes(&changes), 1),
        Load::Get => (Outgoing::Operation(batch[0]), 2),
        Load::ShortGets => {
            let Operation::Get(get) = get(id("cache"), b"short") else { unreachable!() };
            (Outgoing::Operation(Operation::Get(Get { level: Level::Count(1), ..get })), 40)
        }
        Load::Batch => (Outgoing::Batch(&batch), 1),
        _ => {
            let options = WriteOptions { condition: Condition::IfAbsent, ..put.options };
            (
                Outgoing::Operation(Operation::Put(Put {
                    namespace: id("default"),
                    options,
                    ..put
                })),
                20,
            )
        }
    };
    let head =
        |request_id| Head { request_id, opcode: request.opcode().request(), ..Head::default() };
    let frames = (1..=count).map(|id| raw.frames_of(head(id), &|body| request.encode(body)));
    let bytes = frames.collect::<Vec<_>>().concat();
    // A stalled reader may have been paused or disconnected, and a healthy one notices that when it reads.
    drop(raw.stream.write_all(&bytes));
    count
}

/// Reads this many replies. Returns the last error among them.
fn receive(raw: &mut Raw, mut count: u32) -> Result<(), String> {
    let (mut outcome, mut batch) = (Ok(()), Vec::new());
    while count > 0 {
        let frame =
            raw.frame().map_err(|error| error.to_string())?.ok_or("the connection was closed")?;
        let (mut body, mut is_last) = (&frame.body[..], true);
        if frame.header.is_slice() {
            let [size, offset] =
                [0, 4].map(|at| u32::from_le_bytes(body[at..at + 4].try_into().unwrap()) as usize);
            body = &body[8..];
            is_last = offset + body.len() == size;
        }
        if ![Status::OK, Status::CONDITION_FALSE].contains(&frame.status()) {
            outcome = Err(frame.message());
        } else if frame.header.opcode == annulus_net::wire::Opcode::Batch.reply() {
            batch.extend_from_slice(body);
        }
        count -= u32::from(is_last);
    }
    if !batch.is_empty() {
        let mut check = |result: annulus_net::wire::response::BatchResult<'_>| {
            if result.status != Status::OK || result.body.len() < VALUE_SIZE {
                outcome = Err(format!("a read of the batch has status {:?}", result.status));
            }
            Ok(())
        };
        decode_batch(&batch, &mut check).unwrap();
    }
    outcome
}

/// Returns the connection if it stays open.
fn run_redis(
    address: SocketAddr,
    load: Load,
    reader: Reader,
    is_unexpected: bool,
    start: &Barrier,
) -> Result<Option<TcpStream>, String> {
    let mut client = Redis::connect(address);
    for _ in 0..8 * usize::from(is_unexpected) {
        drop(client.call("GET absent\r\n"));
    }
    start.wait();
    let (commands, count) = match load {
        Load::Redis(commands, count) => (commands.to_owned(), count),
        Load::Watch => (watch(100), 1),
        _ => (format!("MULTI\r\n{}", command(&["SET", "k", &"x".repeat(50_000)]).repeat(20)), 21),
    };
    let repeats = if reader == Reader::Stalled && matches!(load, Load::Redis(..)) { 16 } else { 1 };
    client
        .0
        .get_mut()
        .write_all(commands.repeat(repeats).as_bytes())
        .map_err(|error| error.to_string())?;
    match reader {
        Reader::Vanished if matches!(load, Load::Redis(..)) => return Ok(None),
        Reader::Stalled => {}
        _ => {
            let is_refusal = |error: &String| error.starts_with("-ERR not enough memory");
            let errors: Vec<String> = (0..count).filter_map(|_| client.reply()).collect();
            errors.into_iter().find(|error| !is_refusal(error)).map_or(Ok(()), Err)?;
        }
    }
    Ok(Some(client.0.into_inner()))
}

fn command(words: &[&str]) -> String {
    let arguments: String =
        words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{arguments}", words.len())
}

/// WATCH of this many keys of 4,000 bytes.
fn watch(count: usize) -> String {
    let keys: Vec<String> = (0..count).map(|key| format!("{key:04000}")).collect();
    command(&std::iter::once("WATCH").chain(keys.iter().map(String::as_str)).collect::<Vec<_>>())
}

struct Redis(BufReader<TcpStream>);

impl Redis {
    fn connect(address: SocketAddr) -> Redis {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.set_write_timeout(Some(PATIENCE)).unwrap();
        Redis(BufReader::new(stream))
    }

    /// Sends a command. Returns the first error in its reply.
    fn call(&mut self, command: &str) -> Option<String> {
        self.0
            .get_mut()
            .write_all(command.as_bytes())
            .err()
            .map(|it| it.to_string())
            .or_else(|| self.reply())
    }

    /// Reads a reply. Returns the first error in it; a missing value is one.
    fn reply(&mut self) -> Option<String> {
        let mut line = String::new();
        if let Err(error) = self.0.read_line(&mut line) {
            return Some(error.to_string());
        }
        let size = line.get(1..).and_then(|it| it.trim_end().parse::<u64>().ok());
        match (line.chars().next(), size) {
            (Some('+' | ':'), _) => None,
            (Some('*'), Some(count)) => (0..count).fold(None, |error, _| error.or(self.reply())),
            (Some('$'), Some(size)) => {
                let copied = std::io::copy(&mut (&mut self.0).take(size + 2), &mut std::io::sink());
                (copied.ok() != Some(size + 2)).then(|| "the value is incomplete".to_owned())
            }
            _ => Some(line),
        }
    }
}
