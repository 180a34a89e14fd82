//! Tests of the client against a server made of `ServerConnection` on loopback, with a map as its
//! store and a few keys that misbehave.

#![expect(clippy::disallowed_types, reason = "threads of the test share the store")]

mod addresses;
mod causes;
mod coordination;
pub(super) mod failover;
mod feeds;
#[path = "../../../src/server_connection/tests/fixtures.rs"]
mod fixtures;
mod hedging;
mod locks;
mod login;
mod map;
mod metrics;
mod registers;
mod resend;
mod scale;
mod streams;
mod updates;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use annulus_model::{Dot, Instant, NamespaceId, OriginId, Record, Timestamp, Token};
use annulus_net::server_connection::{
    ConnectionOptions, MemoryBudget, Received, Replies, ServerConnection, ServerInfo, Ticket,
};
use annulus_wire::Class;
use annulus_wire::Status;
use annulus_wire::fields::{Condition, OnceId, Version};
use annulus_wire::frame::Opcode;
use annulus_wire::hello::{FEATURE_ONCE, MAGIC, Mode, NamespaceInfo, Node, Run};
use annulus_wire::operation::Operation;
use annulus_wire::request::Request;
use annulus_wire::response::{BatchResults, Failure, Page, ReadInfo, ValueRef, WriteInfo};

use self::fixtures::{server_info, version};
use super::*;

/// Values by `(token, key)`; more than one are siblings.
type Values = BTreeMap<(Token, Vec<u8>), Vec<Vec<u8>>>;

/// Version, runs and nodes.
type PartitionMap = (u64, Vec<Run>, Vec<Node>);

/// State shared by the connections of one fake server.
#[derive(Default)]
struct Store {
    values: Arc<Mutex<Values>>,
    register: Arc<Mutex<registers::Register>>,
    /// Holding it pauses the server.
    pause: Mutex<()>,
    /// Holding it stops all replies to requests with a key.
    pause_keys: Mutex<()>,
    /// Shard that served a key last.
    served_by: Mutex<BTreeMap<Vec<u8>, u32>>,
    requests: AtomicU64,
    /// The monotonic clock of the server.
    clock_nanos: AtomicU64,
    /// Answer this many keyed requests with BUSY.
    busy: AtomicU64,
    /// Answer this many operations of batches with BUSY.
    busy_in_batches: AtomicU64,
    /// Use `RATE_LIMITED` instead of BUSY.
    is_rate_limited: AtomicBool,
    /// Answer the gets of batches from this index on with `TOO_BIG`.
    too_big_from: Mutex<Option<u32>>,
    /// The secrets that are accepted; if there are none, no login is.
    secrets: Arc<login::Secrets>,
    /// Answer this many puts of batches with `MAY_BE_APPLIED`.
    unknown_in_batches: AtomicU64,
    /// The idempotency keys of the puts in batches.
    batch_ids: Mutex<Vec<Option<OnceId>>>,
    /// Retry delay sent with these replies, in milliseconds; 0 means 1.
    busy_pause_ms: AtomicU32,
    /// Whether it refuses requests with keys as `UNAVAILABLE`.
    is_cut_off: AtomicBool,
    /// Close the connection at the next keyed request, without an answer.
    hang_up: AtomicBool,
    /// The same, after the request was executed.
    apply_and_hang_up: AtomicBool,
    /// Refuse writes with once-ids: it is unknown whether they were applied.
    forgets: AtomicBool,
    /// Evaluate conditions as if nothing had been written since the first version.
    is_behind: AtomicBool,
    refuses_scans: AtomicBool,
    /// Close connections as they come.
    refuse: AtomicBool,
    /// Connections that were made.
    sockets: Mutex<Vec<TcpStream>>,
    /// Partition map sent to clients from then on.
    map: Mutex<Option<PartitionMap>>,
    /// The ID of the namespace from then on. Requests with keys are then denied.
    namespace_id: Mutex<Option<NamespaceId>>,
    /// Number of HELLOs after the first of each connection.
    repeated_hellos: AtomicU64,
    /// Features that are offered from then on.
    new_features: AtomicU64,
    /// The flags of the single puts.
    put_flags: Mutex<Vec<annulus_wire::OperationFlags>>,
    feed: Mutex<feeds::Feed>,
    /// Drain all connections at their next request.
    drain: AtomicBool,
}

struct FakeServer {
    address: String,
    store: Arc<Store>,
    /// The listening socket, as a type that can be shut down.
    listener: TcpStream,
}

/// All tests share the descriptors of one process, which may have only 1,024.
impl Drop for FakeServer {
    fn drop(&mut self) {
        let _ = self.listener.shutdown(std::net::Shutdown::Both);
    }
}

impl FakeServer {
    fn start() -> FakeServer {
        FakeServer::with(server_info())
    }

    fn with(mut info: ServerInfo) -> FakeServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        info.welcome.nodes[0].address = listener.local_addr().unwrap().to_string();
        FakeServer::listen(&listener, info, Store::default())
    }

    fn listen(listener: &TcpListener, info: ServerInfo, store: Store) -> FakeServer {
        let address = listener.local_addr().unwrap().to_string();
        let [listener, handle] = [(); 2].map(|()| listener.try_clone().unwrap());
        let store = Arc::new(store);
        let shared = Arc::clone(&store);
        let ServerInfo { welcome, options, .. } = info;
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(std::result::Result::ok) {
                let (welcome, store) = (welcome.clone(), Arc::clone(&shared));
                if store.refuse.load(Ordering::SeqCst) {
                    continue;
                }
                store.sockets.lock().unwrap().push(socket.try_clone().unwrap());
                std::thread::spawn(move || {
                    serve(
                        &socket,
                        ServerInfo { welcome, options, gate: store.secrets.gate() },
                        &store,
                    );
                    // Also for the copy above.
                    let _ = socket.shutdown(std::net::Shutdown::Both);
                });
            }
        });
        FakeServer { address, store, listener: OwnedFd::from(handle).into() }
    }

    fn options(&self) -> ClientOptions {
        ClientOptions {
            seed: Some(7),
            timeout: Duration::from_secs(10),
            ..ClientOptions::new([&self.address])
        }
    }

    fn client(&self) -> BlockingClient {
        BlockingClient::connect(self.options()).unwrap()
    }

    fn namespace(&self) -> BlockingNamespace {
        self.client().namespace("default").unwrap()
    }
}

fn serve(mut socket: &TcpStream, mut info: ServerInfo, store: &Store) {
    let budget = MemoryBudget::new(64 << 20);
    let mut connection = ServerConnection::new(Instant(0), &info, budget.clone());
    let (mut out, mut buffer) = (Vec::new(), vec![0; 16 << 10]);
    let mut handed: Option<Vec<u8>> = None;
    loop {
        let bytes = match handed.take() {
            Some(bytes) => bytes,
            None => match socket.read(&mut buffer) {
                Ok(read) if read > 0 => buffer[..read].to_vec(),
                _ => return,
            },
        };
        drop(store.pause.lock().unwrap());
        if let Some((version, runs, nodes)) = store.map.lock().unwrap().clone() {
            let welcome = &mut info.welcome;
            (welcome.map_version, welcome.runs, welcome.nodes) = (version, runs.into(), nodes);
        }
        if let Some(id) = *store.namespace_id.lock().unwrap() {
            info.welcome.namespaces[0].id = id;
        }
        info.welcome.features |= store.new_features.load(Ordering::SeqCst);
        if connection.is_greeted() {
            let hellos = bytes.windows(MAGIC.len()).filter(|bytes| **bytes == MAGIC).count();
            store.repeated_hellos.fetch_add(hellos as u64, Ordering::SeqCst);
        }
        let mut hang_up = false;
        let shard = info.welcome.shard;
        let outcome = connection.receive(
            Instant(store.clock_nanos.load(Ordering::SeqCst)),
            &bytes,
            &info,
            &mut out,
            &mut |replies, arrival, request| {
                hang_up |= !handle(store, shard, replies, arrival.ticket, &request);
            },
        );
        if hang_up {
            return;
        }
        if store.drain.swap(false, Ordering::SeqCst) {
            connection.drain(&mut out);
        }
        match outcome {
            Ok(Received::HandOver { shard, bytes }) => {
                info.welcome.shard = shard;
                connection = ServerConnection::new(Instant(0), &info, budget.clone());
                handed = Some(bytes);
            }
            Ok(Received::Continue) => {}
            Err(_) => {
                let _ = socket.write_all(&out);
                return;
            }
        }
        if !connection.is_greeted() {
            // Skips the delay before a wrong secret is refused.
            let later = Instant(store.clock_nanos.load(Ordering::SeqCst) + 1_000_000_000);
            if connection.handle_timeout(later, &info, &mut out).is_err() {
                let _ = socket.write_all(&out);
                return;
            }
        }
        connection.fill_output(&mut out, usize::MAX);
        if socket.write_all(&out).is_err() || connection.is_drained() {
            return;
        }
        out.clear();
    }
}

/// Answers a request. False: close the connection instead.
fn handle(
    store: &Store,
    shard: u32,
    replies: &mut Replies<'_>,
    ticket: Ticket,
    request: &Request<'_>,
) -> bool {
    store.requests.fetch_add(1, Ordering::SeqCst);
    if registers::Register::serves(request) {
        store.register.lock().unwrap().handle(replies, ticket, request);
        return true;
    }
    let note = |key: &[u8]| {
        store.served_by.lock().unwrap().insert(key.to_vec(), shard);
    };
    let is_limited = store.is_rate_limited.load(Ordering::SeqCst);
    let busy = if is_limited { Status::RATE_LIMITED } else { Status::BUSY };
    let keyed = matches!(request, Request::Get(_) | Request::Put(_) | Request::Delete(_));
    if keyed && store.namespace_id.lock().unwrap().is_some() {
        replies.failure(ticket, &Failure::new(Status::DENIED, "refused by the test"));
        return true;
    }
    if (keyed || matches!(request, Request::Batch(_)))
        && store.hang_up.swap(false, Ordering::SeqCst)
    {
        return false;
    }
    if keyed && store.is_cut_off.load(Ordering::SeqCst) {
        replies.failure(ticket, &Failure::new(Status::UNAVAILABLE, "too few replicas"));
        return true;
    }
    if keyed && store.busy.load(Ordering::SeqCst) > 0 {
        store.busy.fetch_sub(1, Ordering::SeqCst);
        let pause = store.busy_pause_ms.load(Ordering::SeqCst).max(1);
        replies.failure(ticket, &Failure::new(busy, "refused by the test").retry_after(pause));
        return true;
    }
    if keyed {
        drop(store.pause_keys.lock().unwrap());
    }
    if let Request::Put(put) = request
        && put.options.once.is_some()
        && store.forgets.load(Ordering::SeqCst)
    {
        replies.failure(ticket, &Failure::new(Status::OLD_ID, "refused by the test"));
        return true;
    }
    let mut values = store.values.lock().unwrap();
    match *request {
        Request::Get(get) if get.key == b"never" => {}
        Request::Put(put) if put.key == b"never" => {}
        Request::Get(get) => {
            note(get.key);
            let found = values.get(&(get.token, get.key.to_vec()));
            let found: Vec<ValueRef<'_>> = found
                .into_iter()
                .flatten()
                .map(|value| ValueRef {
                    version: version(value.len() as u64),
                    expiry_ms: 0,
                    value: value.into(),
                })
                .collect();
            let info = ReadInfo { context: b"ctx", answers: 1, ..ReadInfo::default() };
            replies.read(ticket, &info, &found);
        }
        Request::Put(put) => {
            note(put.key);
            store.put_flags.lock().unwrap().push(put.options.flags);
            let siblings = values.entry((put.token, put.key.to_vec())).or_default();
            let mut live = siblings.first().map_or(Version::default(), |v| version(v.len() as u64));
            if store.is_behind.load(Ordering::SeqCst) {
                live = version(1);
            }
            let holds = match put.options.condition {
                Condition::Always => true,
                Condition::IfAbsent => siblings.is_empty(),
                Condition::IfVersion(wanted) => wanted == live,
            };
            if !holds {
                let info = WriteInfo { version: live, ..WriteInfo::default() };
                replies.condition_false(ticket, &info);
                return true;
            }
            if put.key.starts_with(b"sibling") && put.options.context.is_none() {
                siblings.push(put.value.to_vec());
            } else {
                *siblings = vec![put.value.to_vec()];
            }
            let version = version(put.value.len() as u64);
            replies
                .written(ticket, &WriteInfo { version, acks: 1, durable: 1, ..Default::default() });
        }
        Request::Delete(delete) => {
            values.remove(&(delete.token, delete.key.to_vec()));
            replies.written(ticket, &WriteInfo::default());
        }
        Request::Batch(batch) => {
            let mut results = BatchResults::new(batch.count());
            for (index, operation) in (0..).zip(batch.iter()) {
                note(operation.key().1);
                if let Operation::Put(put) = operation {
                    store.batch_ids.lock().unwrap().push(put.options.once);
                }
                match operation {
                    Operation::Put(_) if store.unknown_in_batches.load(Ordering::SeqCst) > 0 => {
                        store.unknown_in_batches.fetch_sub(1, Ordering::SeqCst);
                        let failure = Failure::new(Status::MAY_BE_APPLIED, "scripted failure");
                        results.failure(index, Opcode::Put, &failure);
                    }
                    Operation::Put(put)
                        if put.options.once.is_some() && store.forgets.load(Ordering::SeqCst) =>
                    {
                        results.failure(
                            index,
                            Opcode::Put,
                            &Failure::new(Status::OLD_ID, "scripted failure"),
                        );
                    }
                    Operation::Put(put)
                        if put.options.condition == Condition::IfAbsent
                            && values.contains_key(&(put.token, put.key.to_vec())) =>
                    {
                        let info = WriteInfo::default();
                        results.write(index, Opcode::Put, Status::CONDITION_FALSE, &info);
                    }
                    _ if store.busy_in_batches.load(Ordering::SeqCst) > 0 => {
                        store.busy_in_batches.fetch_sub(1, Ordering::SeqCst);
                        let failure = Failure::new(busy, "refused by the test");
                        results.failure(index, operation.opcode(), &failure);
                    }
                    Operation::Get(_)
                        if store.too_big_from.lock().unwrap().is_some_and(|from| index >= from) =>
                    {
                        results.failure(
                            index,
                            Opcode::Get,
                            &Failure::new(Status::TOO_BIG, "reply"),
                        );
                    }
                    Operation::Get(get) if get.key == b"busy" => {
                        let failure = Failure::new(Status::BUSY, "this one");
                        results.failure(index, Opcode::Get, &failure);
                    }
                    Operation::Get(get) => {
                        let found = values.get(&(get.token, get.key.to_vec()));
                        let found: Vec<ValueRef<'_>> = found
                            .into_iter()
                            .flatten()
                            .map(|value| ValueRef {
                                version: version(1),
                                expiry_ms: 0,
                                value: value.into(),
                            })
                            .collect();
                        results.read(index, &ReadInfo::default(), &found);
                    }
                    Operation::Put(put) => {
                        values.insert((put.token, put.key.to_vec()), vec![put.value.to_vec()]);
                        results.write(index, Opcode::Put, Status::OK, &WriteInfo::default());
                    }
                    Operation::Delete(_) => {
                        results.write(index, Opcode::Delete, Status::OK, &WriteInfo::default());
                    }
                }
            }
            replies.batch(ticket, results);
        }
        Request::Scan(_) if store.refuses_scans.load(Ordering::SeqCst) => {
            replies.failure(ticket, &Failure::new(Status::FAILED, "refused by the test"));
        }
        Request::Scan(scan) => {
            let mut page = Page::new(&scan, 7, 100_000);
            let mut last = None;
            for ((token, key), value) in values.range((scan.range.first, scan.after.to_vec())..) {
                if *token > scan.range.last || (*token, &key[..]) == (scan.range.first, scan.after)
                {
                    continue;
                }
                if page.is_full() {
                    return {
                        replies.page(ticket, page, last);
                        true
                    };
                }
                page.push(&annulus_model::RecordRef {
                    token: *token,
                    namespace: scan.namespace,
                    incarnation: 0,
                    kind: annulus_model::Kind::Put,
                    dot: Default::default(),
                    timestamp: Default::default(),
                    expiry_ms: 0,
                    key,
                    value: (&value[0]).into(),
                });
                last = Some((*token, &key[..]));
            }
            replies.page(ticket, page, None);
        }
        Request::Changes(body) => store.feed.lock().unwrap().handle(replies, ticket, body),
        Request::Stats => replies.json(ticket, br#"{"gets":1}"#.to_vec()),
        Request::Admin(admin) if admin.command == "fail" => {
            replies.failure(ticket, &Failure::new(Status::FAILED, "no such thing"));
        }
        Request::Admin(admin) => {
            replies.json(ticket, format!("{}:{}", admin.command, admin.json).into_bytes());
        }
        Request::Hello(_) | Request::Ping(_) => unreachable!("answered by the connection"),
    }
    !(keyed && store.apply_and_hang_up.swap(false, Ordering::SeqCst))
}

#[test]
fn put_get_and_delete_work() {
    let server = FakeServer::start();
    let space = server.namespace();
    assert_eq!(space.get(b"k").unwrap(), None);
    let written = space.put(b"k", b"value").unwrap();
    assert_eq!((written.version, written.acks, written.durable), (version(5), 1, 1));
    assert_eq!(space.get(b"k").unwrap(), Some(b"value".to_vec()));
    let read = space.read(b"k", &ReadOptions::default()).unwrap();
    assert_eq!(read.context, Some(Context(b"ctx".to_vec())));
    space.delete(b"k").unwrap();
    assert_eq!(space.get(b"k").unwrap(), None);
}

#[test]
fn large_values_are_sent_in_slices() {
    let server = FakeServer::start();
    let space = server.namespace();
    let value: Vec<u8> = (0..250_000u32).map(|i| u8::try_from(i % 253).unwrap()).collect();
    space.put(b"long", &value).unwrap();
    assert_eq!(space.get(b"long").unwrap(), Some(value));
}

#[test]
fn oversized_request_is_refused_before_sending() {
    let server = FakeServer::start();
    let space = server.namespace();
    let sent = server.store.requests.load(Ordering::SeqCst);
    for error in [
        space.put(b"k", &vec![0; 300_001]).unwrap_err(),
        space.put(&[0; 4097], b"").unwrap_err(),
        space.put(b"", b"").unwrap_err(),
        space.get(b"").unwrap_err(),
    ] {
        assert!(matches!(error, Error::Refused { .. }), "{error}");
    }
    assert_eq!(server.store.requests.load(Ordering::SeqCst), sent);
}

#[test]
fn requests_go_to_the_shard_of_their_key() {
    let server = FakeServer::start();
    let space = server.namespace();
    let welcome = server.client().welcome().unwrap();
    let keys: Vec<Vec<u8>> = (0..40u8).map(|i| vec![b'k', i]).collect();
    let replica = |key: &[u8]| welcome.replicas(Token::of(NamespaceId(1), key, 42))[0].shard;
    assert!(keys.iter().any(|key| replica(key) == 0) && keys.iter().any(|key| replica(key) == 1));
    // The connection to the second shard is made in the background; until then the first serves.
    let mut rounds = 0;
    loop {
        for key in &keys {
            space.get(key).unwrap();
        }
        let served = server.store.served_by.lock().unwrap().clone();
        if keys.iter().all(|key| served[key] == replica(key)) {
            break;
        }
        rounds += 1;
        assert!(rounds < 10_000, "the second shard was never used");
    }
}

#[test]
fn many_requests_share_the_connections() {
    let server = FakeServer::start();
    let space = server.namespace().asynchronous();
    let mut tasks: Vec<_> = (0..200u32)
        .map(|i| {
            let space = space.clone();
            Box::pin(async move {
                let key = i.to_le_bytes();
                space.put(&key, &key).await?;
                space.get(&key).await
            })
        })
        .collect();
    let mut done = Vec::new();
    // Polls all, as a runtime's join would.
    block_on(std::future::poll_fn(|context| {
        let mut index = 0;
        while index < tasks.len() {
            match tasks[index].as_mut().poll(context) {
                Poll::Ready(outcome) => {
                    done.push(outcome.unwrap().unwrap());
                    drop(tasks.swap_remove(index));
                }
                Poll::Pending => index += 1,
            }
        }
        if tasks.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }));
    assert_eq!(done.len(), 200);
}

#[test]
fn narrow_window_is_respected_without_failures() {
    let mut info = server_info();
    info.welcome.limits.in_flight_max = 2;
    let server = FakeServer::with(info);
    let space = server.namespace();
    let mut pipeline = space.pipeline(50);
    let mut results = Vec::new();
    for tag in 0..300u32 {
        let key = tag.to_le_bytes().to_vec();
        results.extend(pipeline.put(tag, key, b"v".to_vec(), WriteOptions::default()));
    }
    while let Some(result) = pipeline.finish_one() {
        results.push(result);
    }
    let tags: Vec<u32> = results.iter().map(|(tag, _)| *tag).collect();
    assert_eq!(tags, (0..300).collect::<Vec<_>>());
    assert!(results.iter().all(|(_, result)| result.is_ok()), "{results:?}");
}

#[test]
fn busy_is_retried_within_the_budget() {
    let server = FakeServer::start();
    let space = server.namespace();
    server.store.busy.store(3, Ordering::SeqCst);
    space.put(b"k", b"v").unwrap();
    // Of the burst of ten retries seven are left.
    server.store.busy.store(1_000, Ordering::SeqCst);
    let before = server.store.requests.load(Ordering::SeqCst);
    let error = space.put(b"k", b"v").unwrap_err();
    assert!(matches!(error, Error::NotStarted { status: Status::BUSY, .. }), "{error}");
    let tried = server.store.requests.load(Ordering::SeqCst) - before;
    // On a slow host, each of the two calls can have two free retries.
    assert!((1 + 7..=1 + 7 + 4).contains(&tried), "one attempt and what the budget had: {tried}");
}

#[test]
fn slow_attempt_allows_two_retries_without_the_budget() {
    let server = FakeServer::start();
    let options = ClientOptions { backoff_max: Duration::ZERO, ..server.options() };
    let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    let store = &server.store;
    let put = || space.put(b"k", b"v").unwrap_err();
    let get = [BatchOperation::Get { key: b"k".to_vec(), options: Default::default() }];
    let batch = || space.batch(&get, None).remove(0).unwrap_err();
    let calls: [(&dyn Fn() -> Error, _); 2] =
        [(&put, &store.busy), (&batch, &store.busy_in_batches)];
    store.busy.store(1_000, Ordering::SeqCst);
    put();
    for (call, busy) in calls {
        busy.store(1_000, Ordering::SeqCst);
        let (paused, is_paused) = std::sync::mpsc::channel();
        let error = std::thread::scope(|scope| {
            scope.spawn(move || {
                let _pause = store.pause.lock().unwrap();
                paused.send(()).unwrap();
                #[expect(clippy::disallowed_methods, reason = "the attempt must be slow")]
                std::thread::sleep(Duration::from_millis(500));
            });
            is_paused.recv().unwrap();
            call()
        });
        assert!(error.to_string().ends_with("retry budget is empty"), "{error}");
        assert_eq!(1_000 - busy.load(Ordering::SeqCst), 1 + 2);
    }
}

#[test]
fn rate_limited_request_is_retried_without_the_budget_while_the_wait_fits() {
    let server = FakeServer::start();
    let options = ClientOptions { backoff_max: Duration::ZERO, ..server.options() };
    let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    server.store.is_rate_limited.store(true, Ordering::SeqCst);
    server.store.busy.store(15, Ordering::SeqCst);
    space.put(b"k", b"v").unwrap();
    server.store.busy.store(1, Ordering::SeqCst);
    server.store.busy_pause_ms.store(9_500, Ordering::SeqCst);
    assert!(space.put(b"k", b"v").unwrap_err().is_rate_limited());
}

#[test]
#[ignore = "measures real time"]
fn pipelined_writes_back_off_together_on_busy() {
    let server = FakeServer::start();
    let space = server.namespace();
    server.store.busy.store(8, Ordering::SeqCst);
    server.store.busy_pause_ms.store(250, Ordering::SeqCst);
    let options = WriteOptions { timeout: Some(Duration::from_secs(20)), ..Default::default() };
    let mut pipeline = space.pipeline(8);
    #[expect(clippy::disallowed_methods, reason = "how long it takes is the question")]
    let begin = std::time::Instant::now();
    for tag in 0..8u32 {
        let key = tag.to_le_bytes().to_vec();
        assert!(pipeline.put(tag, key, b"v".to_vec(), options.clone()).is_none());
    }
    while let Some((_, result)) = pipeline.finish_one() {
        result.unwrap();
    }
    // One after another they would take two seconds.
    let took = begin.elapsed();
    assert!(took < Duration::from_millis(1_500), "{took:?}");
}

#[test]
fn dropped_pipeline_completes_its_writes() {
    let server = FakeServer::start();
    let space = server.namespace();
    server.store.busy.store(1, Ordering::SeqCst);
    let mut pipeline = space.pipeline(8);
    for value in 0..5u8 {
        assert!(pipeline.put((), b"k".to_vec(), vec![value], WriteOptions::default()).is_none());
    }
    drop(pipeline);
    assert_eq!(space.get(b"k").unwrap(), Some(vec![4]));
}

#[test]
fn write_with_a_wrong_estimate_of_the_clock_is_resent_without_the_retry_budget() {
    let mut info = server_info();
    info.welcome.features = annulus_wire::hello::FEATURE_DEADLINE;
    let server = FakeServer::with(info);
    let space = server.namespace();
    for round in 0..30u8 {
        server.store.clock_nanos.fetch_add(60_000_000_000, Ordering::SeqCst);
        space.put(b"k", &[round]).unwrap();
    }
    assert_eq!(server.store.requests.load(Ordering::SeqCst), 30);
}

#[test]
fn retried_write_is_not_overtaken_on_its_key() {
    let server = FakeServer::start();
    let space = server.namespace();
    for round in 0..10u32 {
        let key = round.to_le_bytes().to_vec();
        server.store.busy.store(1, Ordering::SeqCst);
        let mut pipeline = space.pipeline(8);
        for value in 0..5u8 {
            let options = WriteOptions::default();
            assert!(pipeline.put(value, key.clone(), vec![value], options).is_none());
        }
        while let Some((_, result)) = pipeline.finish_one() {
            result.unwrap();
        }
        assert_eq!(space.get(&key).unwrap(), Some(vec![4]), "{round}");
    }
}

#[test]
fn lost_connection_leaves_write_uncertain_and_retries_read() {
    let server = FakeServer::start();
    let space = server.namespace();
    server.store.hang_up.store(true, Ordering::SeqCst);
    let error = space.put(b"k", b"v").unwrap_err();
    assert_eq!(error.class(), Class::MayBeApplied, "{error}");
    space.put(b"k", b"v").unwrap();
    server.store.hang_up.store(true, Ordering::SeqCst);
    assert_eq!(space.get(b"k").unwrap(), Some(b"v".to_vec()));
}

/// A server that supports once-ids.
fn server_that_remembers() -> FakeServer {
    let mut info = server_info();
    info.welcome.features = FEATURE_ONCE;
    let namespaces = &mut info.welcome.namespaces;
    namespaces.iter_mut().for_each(|namespace| namespace.mode = Mode::Linearizable);
    FakeServer::with(info)
}

#[test]
fn write_with_idempotency_key_is_retried() {
    let server = server_that_remembers();
    let space = server.namespace();
    server.store.hang_up.store(true, Ordering::SeqCst);
    space.put(b"k", b"v").unwrap();
}

#[test]
fn write_drops_a_refused_id_unless_it_may_be_applied() {
    let server = server_that_remembers();
    let space = server.namespace();
    server.store.forgets.store(true, Ordering::SeqCst);
    space.put(b"k", b"v").unwrap();
    server.store.hang_up.store(true, Ordering::SeqCst);
    let error = space.put(b"k", b"w").unwrap_err();
    assert_eq!(error.class(), Class::MayBeApplied, "{error}");
    assert_eq!(space.get(b"k").unwrap(), Some(b"v".to_vec()));
}

#[test]
fn existing_key_does_not_resolve_an_uncertain_earlier_attempt() {
    let server = server_that_remembers();
    let space = server.namespace();
    space.put(b"k", b"v").unwrap();
    let if_absent = WriteOptions { condition: Condition::IfAbsent, ..Default::default() };
    let error = space.put_with(b"k", b"w", &if_absent).unwrap_err();
    assert!(matches!(error, Error::ConditionFailed { .. }), "{error}");
    server.store.hang_up.store(true, Ordering::SeqCst);
    let error = space.put_with(b"k", b"w", &if_absent).unwrap_err();
    assert_eq!(error.class(), Class::MayBeApplied, "{error}");
}

#[test]
fn operations_end_by_their_deadline() {
    let server = FakeServer::start();
    let space = server.namespace();
    let timeout = Some(Duration::from_millis(50));
    let error = space.read(b"never", &ReadOptions { timeout, ..Default::default() }).unwrap_err();
    assert_eq!(error.class(), Class::NotStarted, "{error}");
    let options = WriteOptions { timeout, ..Default::default() };
    let error = space.put_with(b"never", b"v", &options).unwrap_err();
    assert_eq!(error.class(), Class::MayBeApplied, "{error}");
}

#[test]
fn failed_condition_returns_the_live_version() {
    let server = FakeServer::start();
    let space = server.namespace();
    let if_absent = WriteOptions { condition: Condition::IfAbsent, ..Default::default() };
    space.put_with(b"k", b"one", &if_absent).unwrap();
    let error = space.put_with(b"k", b"two", &if_absent).unwrap_err();
    assert_eq!(error, Error::ConditionFailed { current: version(3), context: None });
    let condition = Condition::IfVersion(version(3));
    space.put_with(b"k", b"four", &WriteOptions { condition, ..Default::default() }).unwrap();
}

#[test]
fn siblings_are_an_error_or_are_resolved_and_written_back() {
    let server = FakeServer::start();
    let space = server.namespace();
    space.put(b"sibling", b"a").unwrap();
    space.put(b"sibling", b"b").unwrap();
    assert_eq!(space.get(b"sibling").unwrap_err(), Error::Siblings { count: 2 });
    let join = |siblings: &[Sibling]| {
        siblings.iter().flat_map(|sibling| sibling.value.clone()).collect::<Vec<u8>>()
    };
    let resolving = space.clone().with_resolver(join);
    assert_eq!(resolving.get(b"sibling").unwrap(), Some(b"ab".to_vec()));
    assert_eq!(space.get(b"sibling").unwrap(), Some(b"ab".to_vec()), "written back");
}

#[test]
fn batch_is_split_by_shard_and_results_keep_their_order() {
    let server = FakeServer::start();
    let options = ClientOptions { backoff_max: Duration::from_millis(1), ..server.options() };
    let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    let key = |i: u8| vec![b'b', i];
    let mut operations: Vec<BatchOperation> = (0..30)
        .map(|i| BatchOperation::Put { key: key(i), value: vec![i], options: Default::default() })
        .collect();
    assert!(space.batch(&operations, None).iter().all(Result::is_ok));
    operations =
        (0..30).map(|i| BatchOperation::Get { key: key(i), options: Default::default() }).collect();
    operations.push(BatchOperation::Get { key: b"busy".to_vec(), options: Default::default() });
    operations.push(BatchOperation::Get { key: Vec::new(), options: Default::default() });
    let results = space.batch(&operations, None);
    for i in 0..30u8 {
        let Ok(BatchAnswer::Read(read)) = &results[usize::from(i)] else { panic!("{results:?}") };
        assert_eq!(read.values[0].value, [i]);
    }
    assert!(matches!(results[30], Err(Error::NotStarted { .. })));
    assert!(matches!(results[31], Err(Error::Refused { .. })));
}

#[test]
fn scan_returns_every_record_once_in_order() {
    let server = FakeServer::start();
    let space = server.namespace();
    for i in 0..100u8 {
        space.put(&[b's', i], &[i]).unwrap();
    }
    let records: Vec<Record> = space.scan(ScanOptions::default()).collect::<Result<_>>().unwrap();
    assert_eq!(records.len(), 100);
    let order = |record: &Record| (record.token, record.key.clone());
    assert!(records.windows(2).all(|pair| order(&pair[0]) < order(&pair[1])));
}

#[test]
fn stats_admin_and_ping_succeed() {
    let server = FakeServer::start();
    let client = server.client();
    assert_eq!(client.stats().unwrap(), r#"{"gets":1}"#);
    assert_eq!(client.admin("ns.list", "{}", None).unwrap(), "ns.list:{}");
    let error = client.admin("fail", "{}", None).unwrap_err();
    assert!(matches!(error, Error::Refused { status: Status::FAILED, .. }), "{error}");
    client.ping().unwrap();
}

#[test]
fn client_leaves_a_draining_server_without_errors() {
    let server = FakeServer::start();
    let space = server.namespace();
    server.store.drain.store(true, Ordering::SeqCst);
    for i in 0..20u8 {
        space.put(&[i], b"v").unwrap();
    }
}

#[test]
fn unknown_namespace_error_names_it() {
    let mut info = server_info();
    info.welcome.namespaces.push(NamespaceInfo {
        id: NamespaceId(2),
        mode: Mode::Siblings,
        name: "carts".to_owned(),
    });
    let server = FakeServer::with(info);
    let client = server.client();
    let error = client.namespace("nobody").err().unwrap();
    assert_eq!(error, Error::NoNamespace { name: "nobody".to_owned() });
    assert!(error.to_string().contains("no permission"), "{error}");
    let carts = client.namespace("carts").unwrap().asynchronous();
    assert_eq!((carts.id(), carts.mode(), carts.name()), (NamespaceId(2), Mode::Siblings, "carts"));
}

#[test]
fn handle_of_a_namespace_that_has_changed_its_kind_says_to_open_it_again() {
    let server = FakeServer::start();
    let client = server.client().asynchronous();
    let open = || block_on(client.namespace("default")).unwrap();
    let old = open();
    *server.store.namespace_id.lock().unwrap() = Some(NamespaceId(1 << 31 | 2));
    assert!(old.item_key(b"g", b"i").unwrap_err().to_string().ends_with("open it again"));
    assert!(open().has_items());
    for error in [old.item_key(b"g", b"i").unwrap_err(), block_on(old.put(b"k", b"v")).unwrap_err()]
    {
        assert!(error.to_string().contains("created again with ordered items; open it"), "{error}");
    }
}
