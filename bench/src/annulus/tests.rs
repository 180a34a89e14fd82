//! Tests of the target against the server's side of a connection, in memory and over a socket.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::TcpListener;

use annulus_engine::model::OriginId;
use annulus_net::server_connection::{
    ConnectionOptions, MemoryBudget, Replies, ServerConnection, ServerInfo,
};
use annulus_net::wire::Request as Incoming;
use annulus_net::wire::hello::{
    self, Limits, Mode, NamespaceInfo, Replica, Run, Welcome as ServerWelcome,
};
use annulus_net::wire::response::{Failure, Page, ReadInfo, ValueRef, WriteInfo};

use super::*;
use crate::keys::{Distribution, Stripe};
use crate::load::{Extras, Load, Mix, Until};
use crate::report::Report;
use crate::verify::VersionLog;

/// A server of two shards that stores its data in a map.
fn server_info(in_flight_max: u32) -> ServerInfo {
    let replica = |shard| Replica { node: OriginId(1), shard };
    ServerInfo {
        welcome: ServerWelcome {
            version: hello::VERSION,
            partition_bits: 7,
            shard_count: 2,
            shard: 0,
            node: OriginId(1),
            features: 0,
            cluster: 7,
            hash_seed: 42,
            map_version: 1,
            wall_us: 1,
            limits: Limits { in_flight_max, value_size_max: 300_000, ..Limits::default() },
            runs: vec![
                Run { length: 10, replicas: vec![replica(0)] },
                Run { length: 6, replicas: vec![replica(1)] },
                Run { length: 112, replicas: vec![replica(0)] },
            ]
            .into(),
            nodes: Vec::new(),
            namespaces: vec![NamespaceInfo {
                id: NamespaceId(8),
                mode: Mode::Lww,
                name: "default".into(),
            }],
        },
        options: ConnectionOptions::default(),
        gate: None,
    }
}

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn serve(
    map: &mut Map,
    replies: &mut Replies<'_>,
    ticket: annulus_net::server_connection::Ticket,
    request: &Incoming<'_>,
) {
    match request {
        Incoming::Put(put) if put.key == b"refused" => {
            replies.failure(ticket, &Failure::new(Status::BUSY, "later"));
        }
        Incoming::Put(put) => {
            map.insert(put.key.to_vec(), put.value.to_vec());
            replies.written(ticket, &WriteInfo::default());
        }
        Incoming::Get(get) => {
            let version = annulus_net::wire::Version::default();
            let found = map.get(get.key).map(|value| ValueRef {
                version,
                expiry_ms: 0,
                value: value.into(),
            });
            replies.read(ticket, &ReadInfo::default(), found.as_slice());
        }
        Incoming::Scan(scan) => replies.page(ticket, Page::new(scan, 100, 1000), None),
        _ => replies.failure(ticket, &Failure::new(Status::UNSUPPORTED, "")),
    }
}

fn levels() -> Levels {
    Levels {
        namespace: "default".into(),
        read: Level::Default,
        write: Level::Default,
        conditional: false,
    }
}

#[test]
fn requests_complete_once_with_any_window_size() {
    let info = server_info(3);
    let plan = Plan::new(&info.welcome, &levels(), Route::Any).unwrap();
    let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
    let (mut target, mut out, mut seen) = (plan.connect(0), Vec::new(), Vec::new());
    let mut map = Map::new();
    let mut turn = |target: &mut Annulus, out: &mut Vec<u8>, seen: &mut Vec<(u32, String)>| {
        let mut answers = Vec::new();
        let bytes = std::mem::take(out);
        let mut handler = |replies: &mut Replies<'_>,
                           arrival: annulus_net::server_connection::Arrival,
                           request: Incoming<'_>| {
            serve(&mut map, replies, arrival.ticket, &request);
        };
        server.receive(BEGIN, &bytes, &info, &mut answers, &mut handler).unwrap();
        server.fill_output(&mut answers, usize::MAX);
        let mut done = |id, reply: Reply<'_>| {
            let text = match reply {
                Reply::Value(value) => format!("value of {}", value.len()),
                other => format!("{other:?}"),
            };
            seen.push((id, text));
        };
        target.receive(&answers, out, &mut done).unwrap();
    };
    target.start(&mut out);
    turn(&mut target, &mut out, &mut seen);
    assert!(target.ready());
    assert!(target.check_sizes(16, 300_001).unwrap_err().contains("limit of 300000"));
    let big = vec![7; 200_000];
    target.put(0, &Write { key: b"big", value: &big }, &mut out);
    target.put(1, &Write { key: b"refused", value: b"v" }, &mut out);
    target.get(2, b"none", &mut out);
    target.get(3, b"big", &mut out);
    target.scan(4, b"big", 10, &mut out);
    (0..4).for_each(|_| turn(&mut target, &mut out, &mut seen));
    seen.sort();
    let texts: Vec<_> = seen.iter().map(|(id, text)| (*id, text.as_str())).collect();
    assert_eq!(
        texts,
        [
            (0, "Written"),
            (1, "NotStarted(\"BUSY: later\")"),
            (2, "Absent"),
            (3, "value of 200000"),
            (4, "Scanned(0)"),
        ]
    );
}

#[test]
fn linearizable_write_has_an_idempotency_key_until_the_server_refuses_it() {
    let mut info = server_info(8);
    (info.welcome.features, info.welcome.namespaces[0].mode) = (FEATURE_ONCE, Mode::Linearizable);
    let mut target = Plan::new(&info.welcome, &levels(), Route::Any).unwrap().connect(0);
    let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
    let (mut out, mut sent, mut written) = (Vec::new(), Vec::new(), Vec::new());
    let mut turns = |target: &mut Annulus, out: &mut Vec<u8>| {
        while !out.is_empty() {
            let (mut answers, bytes) = (Vec::new(), std::mem::take(out));
            let mut handler = |replies: &mut Replies<'_>,
                               arrival: annulus_net::server_connection::Arrival,
                               request: Incoming<'_>| {
                let Incoming::Put(put) = request else { panic!("only puts are sent") };
                sent.push((put.value.to_vec()[0], put.options.once.is_some()));
                match put.key == b"old" && put.options.once.is_some() {
                    true => replies.failure(arrival.ticket, &Failure::new(Status::OLD_ID, "")),
                    false => replies.written(arrival.ticket, &WriteInfo::default()),
                }
            };
            server.receive(BEGIN, &bytes, &info, &mut answers, &mut handler).unwrap();
            let mut done =
                |id, reply: Reply<'_>| written.push((id, matches!(reply, Reply::Written)));
            target.receive(&answers, out, &mut done).unwrap();
        }
    };
    target.start(&mut out);
    turns(&mut target, &mut out);
    target.put(0, &Write { key: b"old", value: &[0] }, &mut out);
    target.put(1, &Write { key: b"new", value: &[1] }, &mut out);
    turns(&mut target, &mut out);
    assert_eq!(
        (sent, written),
        (vec![(0, true), (1, true), (0, false)], vec![(1, true), (0, true)])
    );
}

#[test]
fn each_write_has_the_condition_of_its_own_read() {
    let (info, levels) = (server_info(1), Levels { conditional: true, ..levels() });
    let mut target = Plan::new(&info.welcome, &levels, Route::Any).unwrap().connect(0);
    let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
    let (mut out, mut conditions, mut seen) = (Vec::new(), Vec::new(), Vec::new());
    let version = annulus_net::wire::Version::default();
    let mut reads = 0;
    let mut turns = |target: &mut Annulus, out: &mut Vec<u8>| {
        while !out.is_empty() {
            let (mut answers, bytes) = (Vec::new(), std::mem::take(out));
            let mut handler = |replies: &mut Replies<'_>,
                               arrival: annulus_net::server_connection::Arrival,
                               request: Incoming<'_>| {
                if let Incoming::Put(put) = request {
                    conditions.push(put.options.condition);
                    return replies.written(arrival.ticket, &WriteInfo::default());
                }
                // The key is absent only for the first read.
                let value = ValueRef { version, expiry_ms: 0, value: b"v"[..].into() };
                let found = (reads > 0).then_some(value);
                replies.read(arrival.ticket, &ReadInfo::default(), found.as_slice());
                reads += 1;
            };
            server.receive(BEGIN, &bytes, &info, &mut answers, &mut handler).unwrap();
            target.receive(&answers, out, &mut |id, _| seen.push(id)).unwrap();
        }
    };
    target.start(&mut out);
    (0..3).for_each(|id| target.get(id, b"k", &mut out));
    turns(&mut target, &mut out);
    let write = Write { key: b"k", value: b"v" };
    (3..5).for_each(|id| target.put(id, &write, &mut out));
    target.forget_reads();
    target.put(5, &write, &mut out);
    turns(&mut target, &mut out);
    assert_eq!(conditions, [Condition::IfAbsent, Condition::IfVersion(version), Condition::Always]);
    assert_eq!(seen, [0, 1, 2, 3, 4, 5]);
}

#[test]
fn batches_are_full_and_wait_for_the_window() {
    let info = server_info(1);
    let single = Plan::new(&info.welcome, &levels(), Route::Any).unwrap().connect(0);
    let mut target = batches::Batches::new(single, 3);
    let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
    let (mut out, mut batches, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    target.start(&mut out);
    (0..4).for_each(|id| target.get(id, b"k", &mut out));
    target.put(4, &Write { key: b"key", value: b"value" }, &mut out);
    for _ in 0..3 {
        target.flush(&mut out);
        let (mut answers, bytes) = (Vec::new(), std::mem::take(&mut out));
        let mut handler = |replies: &mut Replies<'_>,
                           arrival: annulus_net::server_connection::Arrival,
                           request: Incoming<'_>| {
            let Incoming::Batch(batch) = request else { panic!("not a batch") };
            let value = |operation| {
                if let Operation::Put(put) = operation { put.value.to_vec() } else { Vec::new() }
            };
            batches.push((batch.count(), batch.iter().flat_map(value).collect::<Vec<_>>()));
            replies.failure(arrival.ticket, &Failure::new(Status::BUSY, "later"));
        };
        server.receive(BEGIN, &bytes, &info, &mut answers, &mut handler).unwrap();
        let mut done = |id, reply: Reply<'_>| {
            refused.extend(matches!(reply, Reply::NotStarted(_)).then_some(id))
        };
        target.receive(&answers, &mut out, &mut done).unwrap();
    }
    assert_eq!(batches, [(3, Vec::new()), (2, b"value".to_vec())]);
    assert_eq!(refused, [0, 1, 2, 3, 4]);
    let mut single = Plan::new(&info.welcome, &levels(), Route::Any).unwrap().connect(0);
    single.welcome = Some(info.welcome);
    let too_many = batches::Batches::new(single, 2_000);
    assert!(too_many.check_sizes(16, 1).unwrap_err().contains("batches of 2000"));
}

#[test]
fn lanes_are_dropped_if_one_has_no_key() {
    let plan = Plan::new(&server_info(8).welcome, &levels(), Route::Shards).unwrap();
    let keys = |count| (0..count).map(|i: u32| format!("key{i}").into_bytes());
    assert!(plan.fills_all_lanes(keys(100)) && !plan.fills_all_lanes(keys(1)));
    let plan = plan.without_lanes();
    assert!(plan.connect(0).serves(b"key0") && plan.connect(1).serves(b"key0"));
}

#[test]
fn ttls_and_deletes_reach_the_server_through_the_backlog() {
    let info = server_info(1);
    let mut target = Plan::new(&info.welcome, &levels(), Route::Any).unwrap().connect(0);
    let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
    let (mut out, mut received, mut written) = (Vec::new(), Vec::new(), 0);
    target.start(&mut out);
    target.put_with_ttl(0, &Write { key: b"k", value: b"v" }, Duration::from_secs(20), &mut out);
    target.delete(1, b"k", &mut out);
    for _ in 0..3 {
        let (mut answers, bytes) = (Vec::new(), std::mem::take(&mut out));
        let mut handler = |replies: &mut Replies<'_>,
                           arrival: annulus_net::server_connection::Arrival,
                           request: Incoming<'_>| {
            received.push(match request {
                Incoming::Put(put) => RequestKind::Put(put.ttl),
                Incoming::Delete(_) => RequestKind::Delete,
                _ => RequestKind::Get,
            });
            replies.written(arrival.ticket, &WriteInfo::default());
        };
        server.receive(BEGIN, &bytes, &info, &mut answers, &mut handler).unwrap();
        let mut done = |_, reply: Reply<'_>| written += u32::from(matches!(reply, Reply::Written));
        target.receive(&answers, &mut out, &mut done).unwrap();
    }
    assert_eq!(received, [RequestKind::Put(Ttl::Millis(20_000)), RequestKind::Delete]);
    assert_eq!(written, 2);
}

#[test]
fn full_window_drops_stale_requests_and_sends_newest_first() {
    let info = server_info(1);
    let plan = Plan::new(&info.welcome, &levels(), Route::Any).unwrap();
    let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
    let (mut target, mut out, mut seen) = (plan.connect(0), Vec::new(), Vec::new());
    let mut map = Map::new();
    let mut turn = |target: &mut Annulus, out: &mut Vec<u8>, seen: &mut Vec<(u32, String)>| {
        let (mut answers, bytes) = (Vec::new(), std::mem::take(out));
        let mut handler = |replies: &mut Replies<'_>,
                           arrival: annulus_net::server_connection::Arrival,
                           request: Incoming<'_>| {
            serve(&mut map, replies, arrival.ticket, &request);
        };
        server.receive(BEGIN, &bytes, &info, &mut answers, &mut handler).unwrap();
        let mut done = |id, reply: Reply<'_>| seen.push((id, format!("{reply:?}")));
        target.receive(&answers, out, &mut done).unwrap();
    };
    let ms = Duration::from_millis;
    target.start(&mut out);
    turn(&mut target, &mut out, &mut seen);
    // The window is one request: the others wait.
    for (id, at) in [(0, 0), (1, 10), (2, 70)] {
        target.set_time(ms(at), ms(at + 100));
        target.get(id, b"none", &mut out);
    }
    // The second has waited for more than half of its time.
    target.set_time(ms(75), ms(175));
    turn(&mut target, &mut out, &mut seen);
    target.set_time(ms(120), ms(220));
    turn(&mut target, &mut out, &mut seen);
    let late = format!("{:?}", Reply::NotStarted(UNSENT.to_owned()));
    let expected = [(0, "Absent".to_owned()), (2, "Absent".to_owned()), (1, late)];
    assert_eq!(seen, expected);
    assert!(out.is_empty());
}

#[test]
fn connection_serves_only_keys_of_its_shard() {
    let plan = Plan::new(&server_info(8).welcome, &levels(), Route::Shards).unwrap();
    let (first, second) = (plan.connect(0), plan.connect(1));
    assert_eq!((first.lane(), second.lane(), plan.connect(2).lane()), (0, 1, 0));
    for i in 0..1000 {
        let key = format!("key{i}").into_bytes();
        assert!(first.serves(&key) != second.serves(&key));
    }
    let unaware = Plan::new(&server_info(8).welcome, &levels(), Route::Any).unwrap();
    assert!(unaware.connect(0).serves(b"a") && unaware.connect(1).serves(b"a"));
}

#[test]
fn connection_to_a_cluster_serves_one_shard_of_its_server() {
    let mut welcome = server_info(8).welcome;
    let run = |length, node, shard| Run {
        length,
        replicas: vec![Replica { node: OriginId(node), shard }],
    };
    welcome.runs =
        vec![run(2, 1, 0), run(6, 2, 0), run(4, 1, 1), run(4, 2, 1), run(112, 1, 0)].into();
    let plan =
        Plan::new(&welcome, &levels(), Route::Replicas(&[OriginId(1), OriginId(2)])).unwrap();
    let plan = plan.with_shards(&welcome);
    let connections: Vec<_> = (0..4).map(|index| plan.connect(index)).collect();
    assert_eq!(connections.iter().map(Annulus::shard).collect::<Vec<_>>(), [0, 0, 1, 1]);
    for key in (0..1000).map(|i| format!("key{i}").into_bytes()) {
        let token = Token::of(plan.namespace, &key, welcome.hash_seed);
        let expected = match token.partition(plan.partition_bits).0 {
            0..2 => 0,
            2..8 => 1,
            8..12 => 2,
            _ => 3,
        };
        let serving: Vec<_> = (0..4).filter(|index| connections[*index].serves(&key)).collect();
        assert_eq!(serving, [expected]);
    }
}

#[test]
fn connection_serves_keys_of_its_primary_replica() {
    let mut welcome = server_info(8).welcome;
    let replica = |node| Replica { node: OriginId(node), shard: 0 };
    welcome.runs = vec![
        Run { length: 7, replicas: vec![replica(2), replica(1)] },
        Run { length: 6, replicas: vec![replica(1), replica(2)] },
        Run { length: 3, replicas: vec![replica(3), replica(1)] },
        Run { length: 112, replicas: vec![replica(3)] },
    ]
    .into();
    let servers = [OriginId(1), OriginId(2)];
    let plan = Plan::new(&welcome, &levels(), Route::Replicas(&servers)).unwrap();
    let served = |index: usize| {
        let connection = plan.connect(index);
        let keys = (0..1000).map(|i| format!("key{i}").into_bytes());
        keys.filter(|key| connection.serves(key)).count()
    };
    // Three of the namespace's 16 partitions have their first replica elsewhere; any connection serves them.
    assert!((500..625).contains(&served(0)), "{}", served(0));
    assert!((560..690).contains(&served(1)), "{}", served(1));
    assert_eq!(served(2), served(0));
    let both = served(0) + served(1) - 1000;
    assert!((130..250).contains(&both), "{both}");
}

#[test]
fn missing_namespace_error_names_it() {
    let levels = Levels { namespace: "other".into(), ..levels() };
    let error = Plan::new(&server_info(8).welcome, &levels, Route::Shards).unwrap_err();
    assert_eq!(error, "namespace other not found, or the user has no permission on it");
}

/// Defect of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Defect {
    None,
    /// Every seventh request is refused.
    Busy,
    /// It drains after the first request.
    Stops,
    /// After 500 requests all values are wrong.
    Lies,
}

/// Serves `connections` connections, one after another in turns, until all are closed.
fn serve_sockets(listener: &TcpListener, connections: usize, defect: Defect) {
    let map = RefCell::new(Map::new());
    let mut open: Vec<_> = (0..connections)
        .map(|_| {
            let (stream, _) = listener.accept().unwrap();
            stream.set_nonblocking(true).unwrap();
            (stream, None::<(ServerInfo, ServerConnection)>)
        })
        .collect();
    let mut input = vec![0; 64 << 10];
    let mut answered = 0;
    while !open.is_empty() {
        let mut idle = true;
        open.retain_mut(|(stream, state)| {
            let size = match stream.read(&mut input) {
                Ok(0) => return false,
                Ok(size) => size,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            };
            idle = false;
            // Identified by the shard that HELLO requests, at byte 12 of its body.
            let (info, server) = state.get_or_insert_with(|| {
                let head = annulus_net::wire::frame::HEADER_SIZE + 12;
                let mut info = server_info(8);
                info.welcome.shard = u32::from(input[head]) & 1;
                let server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
                (info, server)
            });
            let mut out = Vec::new();
            let mut handler = |replies: &mut Replies<'_>,
                               arrival: annulus_net::server_connection::Arrival,
                               request: Incoming<'_>| {
                answered += 1;
                if defect == Defect::Lies && answered == 500 {
                    map.borrow_mut().values_mut().for_each(|value| value[20] ^= 1);
                }
                if defect == Defect::Busy && answered % 7 == 0 {
                    let busy = Failure::new(Status::BUSY, "later");
                    return replies.failure(arrival.ticket, &busy);
                }
                serve(&mut map.borrow_mut(), replies, arrival.ticket, &request);
            };
            server.receive(BEGIN, &input[..size], info, &mut out, &mut handler).unwrap();
            server.fill_output(&mut out, usize::MAX);
            if defect == Defect::Stops && answered == 1 {
                server.drain(&mut out);
            }
            let mut rest = &out[..];
            while !rest.is_empty() {
                match stream.write(rest) {
                    Ok(sent) => rest = &rest[sent..],
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(_) => return false,
                }
            }
            true
        });
        if idle {
            std::thread::yield_now();
        }
    }
}

fn verified(route: Route<'_>, defect: Defect) -> (Report, Report, u64) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        serve_sockets(&listener, 4, Defect::Busy);
        serve_sockets(&listener, 4, defect);
    });
    // The second server starts empty, so the run is a preload and a run over one version log's keys.
    let plan = Plan::new(&server_info(8).welcome, &levels(), route).unwrap();
    let load = Load {
        addresses: vec![address],
        tls: None,
        mix: Mix { reads: 0.5, scans: 0.05, inserts: 0.1, read_modify_writes: 0.2 },
        distribution: Distribution::Zipf(0.9),
        keys: 200,
        stripe: Stripe { index: 1, count: 3 },
        key_size: 16,
        value_size: (40, 80),
        connections: 4,
        depth: 3,
        rate: None,
        deadline: None,
        until: Until::Sent(200),
        sequential: true,
        spin: false,
        seed: 5,
        progress: std::sync::Arc::default(),
    };
    let (mut preload, mut report) = (Report::default(), Report::default());
    let mut unused = VersionLog::new(load.stripe, load.keys);
    crate::load::run(&load, |i| plan.connect(i), &mut preload, Some(&mut unused)).unwrap();
    let mut version_log = VersionLog::new(load.stripe, load.keys);
    let load = Load { sequential: false, until: Until::Sent(3000), ..load };
    crate::load::run(&load, |i| plan.connect(i), &mut report, Some(&mut version_log)).unwrap();
    server.join().unwrap();
    (preload, report, version_log.verdict().0)
}

#[test]
fn load_writes_each_key_once_despite_refusals() {
    for route in [Route::Any, Route::Shards] {
        let (preload, report, wrong) = verified(route, Defect::None);
        let preload = preload.summary("", "");
        assert_eq!((preload.writes_us.count, preload.errors), (200, 0));
        let summary = report.summary("", "");
        assert_eq!((summary.errors, wrong, summary.lost), (0, 0, None));
        // Each read-modify-write is two operations.
        assert!(summary.ops > 3000 && summary.scans_us.count > 0);
    }
}

#[test]
fn corrupted_values_are_detected() {
    let (_, report, wrong) = verified(Route::Any, Defect::Lies);
    assert!(wrong > 0, "{:?}", report.summary("", ""));
}

#[test]
fn failover_leaves_a_stopping_node_without_an_error() {
    let addresses = [Defect::Stops, Defect::None].map(|defect| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // The second server gets its own connection at the start, and later that of the first.
        let serve = move || {
            let other = listener.try_clone().unwrap();
            if defect == Defect::None {
                std::thread::spawn(move || serve_sockets(&other, 1, defect));
            }
            serve_sockets(&listener, 1, defect);
        };
        std::thread::spawn(serve);
        address
    });
    let plan = Plan::new(&server_info(8).welcome, &levels(), Route::Any).unwrap();
    let load = Load {
        addresses: addresses.to_vec(),
        connections: 2,
        rate: None,
        until: Until::Sent(2_000),
        ..crate::load::tests::one_connection(addresses[0])
    };
    let mut extras = Extras { failover: Some(Duration::from_secs(20)), ..Extras::default() };
    let mut report = Report::default();
    crate::load::measure(&load, &mut extras, |i| plan.connect(i), &mut report, None).unwrap();
    let summary = report.summary("", "");
    assert_eq!((summary.ops, summary.errors), (2_000, 0));
    assert!(report.outages.lines()[0].contains("the node is stopping"));
}

#[test]
fn lost_connection_reports_writes_as_may_be_applied() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let info = server_info(8);
        let mut server = ServerConnection::new(BEGIN, &info, MemoryBudget::new(1 << 20));
        let (mut input, mut out) = (vec![0; 64 << 10], Vec::new());
        let size = stream.read(&mut input).unwrap();
        let mut handler = |_: &mut Replies<'_>, _, _: Incoming<'_>| {};
        server.receive(BEGIN, &input[..size], &info, &mut out, &mut handler).unwrap();
        stream.write_all(&out).unwrap();
        let _ = stream.read(&mut input).unwrap();
    });
    let plan = Plan::new(&server_info(8).welcome, &levels(), Route::Any).unwrap();
    let load = Load {
        addresses: vec![address],
        tls: None,
        mix: Mix { reads: 0.0, scans: 0.0, inserts: 0.0, read_modify_writes: 0.0 },
        distribution: Distribution::Uniform,
        keys: 100,
        stripe: Stripe::WHOLE,
        key_size: 16,
        value_size: (10, 10),
        connections: 1,
        depth: 2,
        rate: None,
        deadline: None,
        until: Until::Sent(100),
        sequential: false,
        spin: false,
        seed: 5,
        progress: std::sync::Arc::default(),
    };
    let mut report = Report::default();
    crate::load::run(&load, |i| plan.connect(i), &mut report, None).unwrap();
    server.join().unwrap();
    let summary = report.summary("", "");
    assert_eq!((summary.ops, summary.may_be_applied), (0, 2));
    assert!(summary.lost.is_some());
}
