//! The Rust driver against a real node: forks, `update`, and namespaces that are created again.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]
#![expect(clippy::disallowed_types, reason = "the relay's threads share what they record")]

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{
    Access, BatchAnswer, BatchOperation, BlockingClient, BlockingNamespace, ChangesOptions,
    ClientOptions, Error, RangeOptions, Read, ReadOptions, ScanOptions, WriteOptions, Written,
    block_on,
};
use annulus_net::wire::hello::Mode;
use annulus_net::wire::{Class, Status, Ttl};

use crate::support::child;
use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, eventually, scratch};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn start(dir: &tempfile::TempDir, shards: &str) -> Server {
    Setup::new(dir.path().join("data")).with("shards", shards).start()
}

fn create(server: &Server, name: &str, mode: &str) {
    let _ = server.cli(&["ns", "create", name, "--mode", mode]).expect_code(0);
}

fn create_again(server: &Server, name: &str, mode: &str) {
    let _ = server.cli(&["ns", "drop", name]).expect_code(0);
    create(server, name, mode);
}

fn options(address: SocketAddr) -> ClientOptions {
    let addresses = [address.to_string()];
    ClientOptions {
        timeout: WAIT_TIMEOUT,
        connect_timeout: WAIT_TIMEOUT,
        ..ClientOptions::new(addresses)
    }
}

fn read(keys: &BlockingNamespace, key: &[u8]) -> Read {
    keys.read(key, &ReadOptions::default()).unwrap()
}

fn unchanged(read: &Read) -> WriteOptions {
    WriteOptions::default().if_unchanged(read)
}

/// Adds a byte, so that the length of the value counts the changes.
fn append(value: Option<&[u8]>) -> Option<Vec<u8>> {
    Some([value.unwrap_or_default(), b"+"].concat())
}

/// A key that is long enough for the relay to recognize it in a request.
const UPDATED_KEY: &[u8] = b"updated key";

/// Forwards connections to a node, and records what clients send.
#[derive(Default)]
struct Relay {
    requests: Mutex<Vec<Vec<u8>>>,
    closed_by_clients: AtomicUsize,
    /// Close the connection instead of forwarding the reply to the next request for
    /// [`UPDATED_KEY`]. The driver also sends requests of its own, such as pings.
    loses_reply: AtomicBool,
}

impl Relay {
    fn start(server: &Server) -> (Arc<Relay>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, node) = (listener.local_addr().unwrap(), server.client);
        let relay = Arc::new(Relay::default());
        let shared = Arc::clone(&relay);
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, node) = (client.unwrap(), TcpStream::connect(node).unwrap());
                let relay = Arc::clone(&shared);
                thread::spawn(move || relay.serve(&client, &node));
            }
        });
        (relay, address)
    }

    fn serve(&self, mut client: &TcpStream, mut node: &TcpStream) {
        let drops_next_reply = &AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut bytes = [0; 4096];
                while let Ok(size @ 1..) = node.read(&mut bytes)
                    && !drops_next_reply.load(Ordering::SeqCst)
                    && client.write_all(&bytes[..size]).is_ok()
                {}
                let _ = client.shutdown(Shutdown::Both);
                park_forever();
            });
            let mut bytes = [0; 4096];
            while let Ok(size @ 1..) = client.read(&mut bytes) {
                self.requests.lock().unwrap().push(bytes[..size].to_vec());
                if bytes[..size].windows(UPDATED_KEY.len()).any(|part| part == UPDATED_KEY)
                    && self.loses_reply.swap(false, Ordering::SeqCst)
                {
                    drops_next_reply.store(true, Ordering::SeqCst);
                }
                let _ = node.write_all(&bytes[..size]);
            }
            self.closed_by_clients.fetch_add(1, Ordering::SeqCst);
            let _ = node.shutdown(Shutdown::Both);
        });
    }

    /// The client numbers of the idempotency IDs, 16 bytes each, that precede this key.
    fn idempotency_ids(&self, key: &[u8]) -> BTreeSet<Vec<u8>> {
        let requests = self.requests.lock().unwrap();
        let places = requests.iter().flat_map(|request| request.windows(16 + key.len()));
        places.filter(|place| place.ends_with(key)).map(|place| place[..8].to_vec()).collect()
    }
}

/// Keeps the relay's threads from ending while the test forks; see [`in_own_process`].
fn park_forever() {
    loop {
        thread::park();
    }
}

/// Runs `work` in a child process, which must succeed. The parent gets `inherited` back.
fn in_child<T>(inherited: T, work: impl FnOnce(T)) -> T {
    // SAFETY: the child runs only `work` and ends with `_exit`. glibc keeps its allocator usable.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    if child == 0 {
        let failed = catch_unwind(AssertUnwindSafe(|| work(inherited))).is_err();
        // SAFETY: ends the child without the test harness's exit handlers.
        unsafe { libc::_exit(i32::from(failed)) };
    }
    let (until, mut status) = (Instant::now() + WAIT_TIMEOUT * 2, 0);
    // SAFETY: `status` is valid for writes.
    while unsafe { libc::waitpid(child, &raw mut status, libc::WNOHANG) } == 0 {
        if Instant::now() > until {
            // SAFETY: the child has not been waited for, so its ID is still its own.
            unsafe { libc::kill(child, libc::SIGKILL) };
        }
        thread::sleep(Duration::from_millis(2));
    }
    assert_eq!(status, 0, "the child failed or hung");
    inherited
}

/// Runs a test that forks in a process without other tests. The standard library takes a lock when a
/// thread starts or ends, and a forked child cannot start threads if that lock was held at the fork.
fn in_own_process(name: &str, test: fn()) {
    match child::argument() {
        Some(_) => test(),
        None => child::run(&format!("drivers::{name}"), ""),
    }
}

#[test]
fn forked_clients_have_their_own_ids_and_connections() {
    in_own_process("forked_clients_have_their_own_ids_and_connections", fork_with_open_connections);
}

fn fork_with_open_connections() {
    let dir = scratch();
    let server = start(&dir, "1");
    create(&server, "locks", "linearizable");
    let (relay, address) = Relay::start(&server);
    // A fixed seed must not repeat the IDs either.
    let connect = || {
        let client = BlockingClient::connect(ClientOptions { seed: Some(7), ..options(address) });
        client.unwrap().namespace("locks").unwrap()
    };
    let mut keys = connect();
    keys.put(b"worker", b"parent").unwrap();
    for _ in 0..2 {
        in_child((), |()| _ = connect().put(b"worker", b"own client").unwrap());
        keys = in_child(keys, |keys| {
            keys.put(b"worker", b"child").unwrap();
            thread::sleep(Duration::from_millis(50));
            let keys = in_child(keys, |keys| _ = keys.put(b"worker", b"grandchild").unwrap());
            assert_eq!(keys.get(b"worker").unwrap().unwrap(), b"grandchild");
            assert_eq!(keys.scan(ScanOptions::default()).count(), 1);
        });
    }
    assert_eq!(relay.idempotency_ids(b"workerparent").len(), 1);
    let ids = ["parent", "own client", "child", "grandchild"]
        .iter()
        .flat_map(|value| relay.idempotency_ids(format!("worker{value}").as_bytes()));
    assert_eq!(ids.collect::<BTreeSet<_>>().len(), 7);
    let closed = || relay.closed_by_clients.load(Ordering::SeqCst);
    eventually("the children's connections end", WAIT_TIMEOUT, || closed() == 6);

    // The only handle is dropped, or closed, in a child that never used it.
    keys = in_child(keys, drop);
    keys = in_child(keys, |keys| block_on(keys.asynchronous().client().close()));
    // A write is in flight during the fork.
    server.signal(libc::SIGSTOP);
    let mut pipeline = keys.pipeline(4);
    assert!(pipeline.put((), b"late".to_vec(), b"v".to_vec(), WriteOptions::default()).is_none());
    pipeline = in_child(pipeline, drop);
    pipeline = in_child(pipeline, |mut pipeline| {
        assert_eq!(pipeline.finish_one().unwrap().1.unwrap_err().class(), Class::MayBeApplied);
    });
    server.signal(libc::SIGCONT);
    pipeline.finish_one().unwrap().1.unwrap();
    assert_eq!(closed(), 6, "a child has ended its parent's connection");

    // Other threads hold the client's locks at some of these forks.
    let (is_done, started) = (AtomicBool::new(false), std::sync::Barrier::new(3));
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                started.wait();
                while !is_done.load(Ordering::SeqCst) {
                    keys.get(b"busy").unwrap();
                }
            });
        }
        started.wait();
        let forks = catch_unwind(AssertUnwindSafe(|| {
            for _ in 0..20 {
                in_child((), |()| _ = keys.update(b"busy", append).unwrap());
            }
        }));
        is_done.store(true, Ordering::SeqCst);
        forks.unwrap();
    });
    assert_eq!(keys.get(b"busy").unwrap().unwrap().len(), 20);
}

#[test]
fn forked_client_refuses_another_cluster_at_the_same_address() {
    in_own_process(
        "forked_client_refuses_another_cluster_at_the_same_address",
        fork_after_the_cluster_was_replaced,
    );
}

fn fork_after_the_cluster_was_replaced() {
    let (dir, other_dir) = (scratch(), scratch());
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::new(dir.path().join("data")).with("shards", "1");
    let server = setup.with("listen", &address).start();
    create(&server, "carts", "lww");
    let keys = server.client().namespace("carts").unwrap();
    let _ = server.kill_nine();
    let other = Setup::new(other_dir.path().join("data")).with("listen", &address).start();
    // It gets the ID that `carts` had.
    create(&other, "orders", "lww");
    let is_refused = |keys: &BlockingNamespace| {
        let error = keys.put(b"k", b"v").unwrap_err();
        assert!(error.to_string().contains("another cluster"), "{error}");
    };
    in_child(keys, |keys| {
        is_refused(&keys);
        thread::sleep(Duration::from_millis(50));
        in_child(keys, |keys| is_refused(&keys));
    });
    assert_eq!(other.client().namespace("orders").unwrap().get(b"k").unwrap(), None);
}

#[test]
fn concurrent_updates_are_each_applied_once() {
    let dir = scratch();
    let server = start(&dir, "2");
    create(&server, "counters", "linearizable");
    let shared = server.client().namespace("counters").unwrap();
    let lengths: BTreeSet<usize> = thread::scope(|scope| {
        let spawn = |index| {
            let own = server.client().namespace("counters").unwrap();
            let keys = if index < 3 { shared.clone() } else { own };
            let update = move |_| keys.update(b"n", append).unwrap().unwrap().len();
            scope.spawn(move || (0..15).map(update).collect::<Vec<_>>())
        };
        let workers: Vec<_> = (0..6).map(spawn).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    assert_eq!(lengths, (1..=90).collect());
}

#[test]
fn update_is_not_applied_twice_after_a_lost_reply() {
    let dir = scratch();
    let server = start(&dir, "1");
    let (relay, address) = Relay::start(&server);
    for mode in ["linearizable", "lww", "siblings"] {
        create(&server, mode, mode);
        let keys = BlockingClient::connect(options(address)).unwrap().namespace(mode).unwrap();
        // The first update is conditional on absence, the second on a version.
        for length in 1..=2 {
            let mut calls = 0;
            let updated = keys.update(UPDATED_KEY, |value| {
                calls += 1;
                relay.loses_reply.store(calls == 1, Ordering::SeqCst);
                append(value)
            });
            match mode {
                "linearizable" => assert_eq!(updated.unwrap().unwrap().len(), length),
                _ => assert_eq!(updated.unwrap_err().class(), Class::MayBeApplied),
            }
            let stored = keys.get(UPDATED_KEY).unwrap().unwrap();
            assert_eq!((calls, stored.len()), (1, length), "{mode}");
        }
    }
}

#[test]
fn update_keeps_expiry_deletes_merges_siblings_and_gives_up() {
    let dir = scratch();
    let server = start(&dir, "2");
    let _ =
        server.cli(&["ns", "create", "l", "--mode", "linearizable", "--ttl", "9h"]).expect_code(0);
    let keys = server.client().namespace("l").unwrap();
    let expiry = || read(&keys, b"k").values[0].expiry_ms;
    keys.update(b"k", append).unwrap();
    assert_ne!(expiry(), 0, "a new key gets the namespace's TTL");
    for ttl in [Ttl::Millis(3_600_000), Ttl::Never] {
        let (before, options) = (expiry(), WriteOptions { ttl, ..WriteOptions::default() });
        keys.update_with(b"k", &options, |value| Ok::<_, Error>(append(value))).unwrap();
        let set = expiry();
        keys.update(b"k", append).unwrap();
        assert!(set < before && expiry() == set, "{ttl:?}");
    }

    let briefly = WriteOptions { timeout: Some(Duration::from_secs(2)), ..WriteOptions::default() };
    let always_behind = keys.update_with(b"k", &briefly, |_| {
        keys.put(b"k", b"theirs")?;
        Ok(Some(b"mine".to_vec()))
    });
    assert!(matches!(always_behind, Err(Error::ConditionFailed { .. })), "{always_behind:?}");
    let failed = keys.update_with(b"k", &briefly, |_| Err(Error::Siblings { count: 0 }));
    assert_eq!(failed, Err(Error::Siblings { count: 0 }));
    assert_eq!(keys.get(b"k").unwrap().unwrap(), b"theirs");
    for _ in 0..2 {
        assert_eq!((keys.update(b"k", |_| None), keys.get(b"k")), (Ok(None), Ok(None)));
    }

    create(&server, "s", "siblings");
    let carts = server.client().namespace("s").unwrap();
    carts.put(b"k", b"a").unwrap();
    carts.put(b"k", b"b").unwrap();
    assert_eq!(carts.update(b"k", append), Err(Error::Siblings { count: 2 }));
    let merging = carts.clone().with_resolver(|siblings| vec![b'm'; siblings.len()]);
    merging.update(b"k", append).unwrap();
    assert_eq!(carts.get(b"k").unwrap().unwrap(), b"mm+");
    carts.update(b"k", append).unwrap();
    assert_eq!(carts.get(b"k").unwrap().unwrap(), b"mm++");
}

/// The namespace's default TTL would make a permanent key expire.
#[test]
fn get_with_a_resolver_keeps_the_expiry_time() {
    let dir = scratch();
    let server = start(&dir, "2");
    let _ = server.cli(&["ns", "create", "s", "--mode", "siblings", "--ttl", "1h"]).expect_code(0);
    let carts = server.client().namespace("s").unwrap().with_resolver(|_| b"merged".to_vec());
    for (key, ttl) in [(b"a", Ttl::Never), (b"b", Ttl::Millis(86_400_000))] {
        for value in [b"1", b"2"] {
            carts.put_with(key, value, &WriteOptions { ttl, ..WriteOptions::default() }).unwrap();
        }
        let expiries =
            || read(&carts, key).values.iter().map(|it| it.expiry_ms).collect::<Vec<_>>();
        let latest = expiries().into_iter().max().unwrap();
        assert_eq!(carts.get(key).unwrap().unwrap(), b"merged");
        assert_eq!(expiries(), [latest]);
    }
}

/// The context in the reply covers only the siblings that the client has read or written.
#[test]
fn context_of_a_write_does_not_replace_unread_siblings() {
    let dir = scratch();
    let server = start(&dir, "1");
    create(&server, "s", "siblings");
    let carts = server.client().namespace("s").unwrap();
    let after =
        |written: Written| WriteOptions { context: written.context, ..WriteOptions::default() };
    let has = |value: &[u8]| read(&carts, b"k").values.iter().any(|it| it.value == value);

    let first = carts.put(b"k", b"first").unwrap();
    let second = carts.put_with(b"k", b"second", &after(first)).unwrap();
    assert_eq!(carts.get(b"k").unwrap().unwrap(), b"second");
    carts.put(b"k", b"theirs").unwrap();
    let third = carts.put_with(b"k", b"third", &after(second)).unwrap();
    let fourth = carts.put_with(b"k", b"fourth", &after(third)).unwrap();
    assert!(has(b"theirs") && has(b"fourth") && !has(b"second"));
    carts.delete_with(b"k", &after(fourth)).unwrap();
    assert!(has(b"theirs"));
}

#[test]
fn get_with_a_resolver_does_not_undo_a_delete() {
    let dir = scratch();
    let server = start(&dir, "1");
    create(&server, "s", "siblings");
    let carts = server.client().namespace("s").unwrap();
    carts.put(b"k", b"a").unwrap();
    carts.put(b"k", b"b").unwrap();
    let other = carts.clone();
    let merging = server.client().namespace("s").unwrap().with_resolver(move |_| {
        thread::scope(|scope| scope.spawn(|| other.delete(b"k").unwrap()).join().unwrap());
        b"merged".to_vec()
    });
    assert_eq!(merging.get(b"k").unwrap().unwrap(), b"merged");
    assert_eq!(carts.get(b"k"), Ok(None));
}

/// On the wire, a duration with the highest bit set is a time in the past, which would delete the key.
#[test]
fn ttl_above_the_limit_is_refused() {
    let dir = scratch();
    let server = start(&dir, "1");
    let keys = server.client().namespace("default").unwrap();
    keys.put(b"k", b"old").unwrap();
    let durations = [(1 << 45) + 1, (1 << 63) + 5, u64::MAX].map(Ttl::Millis);
    for ttl in durations.into_iter().chain([u64::MAX >> 1, (1 << 63) + 5].map(Ttl::At)) {
        let result = keys.put_with(b"k", b"new", &WriteOptions { ttl, ..WriteOptions::default() });
        assert!(matches!(result, Err(Error::Refused { status: Status::TOO_BIG, .. })), "{ttl:?}");
    }
    assert_eq!(keys.get(b"k").unwrap().unwrap(), b"old");
}

/// They would otherwise time out if the caller is slow.
#[test]
fn pipeline_sends_later_writes_of_a_key_before_it_is_full() {
    let dir = scratch();
    let server = start(&dir, "1");
    let [keys, observer] = [(); 2].map(|()| server.client().namespace("default").unwrap());
    let (mut pipeline, timeout) = (keys.pipeline(100_000), Some(Duration::from_secs(60)));
    let options = WriteOptions { timeout, ..WriteOptions::default() };
    pipeline.put((), b"k".to_vec(), b"first".to_vec(), options.clone());
    eventually("a later write is applied", Duration::from_secs(30), || {
        assert!(pipeline.put((), b"k".to_vec(), b"later".to_vec(), options.clone()).is_none());
        observer.get(b"k").is_ok_and(|value| value.as_deref() == Some(b"later"))
    });
    while let Some(((), result)) = pipeline.finish_one() {
        result.unwrap();
    }
}

#[test]
fn if_unchanged_holds_for_absent_and_present_keys() {
    let dir = scratch();
    let server = start(&dir, "2");
    for mode in ["linearizable", "lww", "siblings"] {
        create(&server, mode, mode);
        let keys = server.client().namespace(mode).unwrap();
        let absent = unchanged(&read(&keys, b"k"));
        keys.delete_with(b"k", &absent).unwrap();
        keys.put_with(b"k", b"1", &absent).unwrap();
        let first = unchanged(&read(&keys, b"k"));
        let current = keys.put_with(b"k", b"2", &first).unwrap().version;
        for stale in [&absent, &first] {
            for result in [keys.put_with(b"k", b"3", stale), keys.delete_with(b"k", stale)] {
                let error = result.unwrap_err();
                let is_expected =
                    matches!(error, Error::ConditionFailed { current: it, .. } if it == current);
                assert!(is_expected, "{mode}: {error}");
            }
        }
        assert_eq!(keys.get(b"k").unwrap().unwrap(), b"2");
        keys.delete_with(b"k", &unchanged(&read(&keys, b"k"))).unwrap();
        assert_eq!(keys.get(b"k").unwrap(), None);
    }
}

#[test]
fn batch_checks_delete_of_an_absent_key_in_order() {
    let dir = scratch();
    let server = start(&dir, "1");
    for mode in ["linearizable", "lww", "siblings"] {
        create(&server, mode, mode);
        let keys = server.client().namespace(mode).unwrap();
        let (key, options) = (b"k".to_vec(), unchanged(&read(&keys, b"k")));
        let delete = BatchOperation::Delete { key: key.clone(), options };
        let put = BatchOperation::Put { key, value: vec![1], options: WriteOptions::default() };
        let results = keys.batch(&[delete.clone(), put, delete], None);
        let is_expected = matches!(
            results[..],
            [
                Ok(BatchAnswer::Written(_)),
                Ok(BatchAnswer::Written(_)),
                Err(Error::ConditionFailed { .. })
            ]
        );
        assert!(is_expected, "{mode}: {results:?}");
        assert_eq!(keys.get(b"k").unwrap(), Some(vec![1]));
    }
}

#[test]
fn operations_follow_a_recreated_namespace() {
    let dir = scratch();
    let server = start(&dir, "2");
    create(&server, "carts", "lww");
    let keys = server.client().namespace("carts").unwrap();
    let stored = |key: &[u8]| server.client().namespace("carts").unwrap().get(key).unwrap();
    keys.put(b"k", b"old").unwrap();
    let before = unchanged(&read(&keys, b"k"));

    create_again(&server, "carts", "siblings");
    assert_eq!(keys.get(b"k").unwrap(), None);
    assert_eq!(keys.asynchronous().mode(), Mode::Siblings);
    assert!(matches!(keys.put_with(b"k", b"v", &before), Err(Error::ConditionFailed { .. })));

    create_again(&server, "carts", "linearizable");
    let mut pipeline = keys.pipeline(8);
    for value in 0..20 {
        let ended = pipeline.put((), b"k".to_vec(), vec![value], WriteOptions::default());
        assert!(ended.is_none_or(|((), result)| result.is_ok()));
    }
    while let Some(((), result)) = pipeline.finish_one() {
        result.unwrap();
    }
    assert_eq!((stored(b"k"), keys.asynchronous().mode()), (Some(vec![19]), Mode::Linearizable));

    let mut calls = 0;
    let updated = keys.update(b"k", |value| {
        calls += 1;
        if calls == 1 {
            create_again(&server, "carts", "lww");
        }
        append(value)
    });
    assert_eq!((updated.unwrap(), stored(b"k")), (append(None), append(None)));

    create_again(&server, "carts", "lww");
    let put = |key| BatchOperation::Put { key, value: vec![1], options: WriteOptions::default() };
    let mut batch: Vec<_> = (0..50).map(|key| put(vec![key])).collect();
    batch.extend([
        put(Vec::new()),
        BatchOperation::Get { key: vec![7], options: Default::default() },
    ]);
    let results = keys.batch(&batch, None);
    assert_eq!(results.iter().position(Result::is_err), Some(50), "only the empty key");
    assert!(matches!(&results[51], Ok(BatchAnswer::Read(read)) if read.values.len() == 1));

    // A scan does not mix the keys of two namespaces.
    let mut begun = keys.scan(ScanOptions { count_max: 1, ..ScanOptions::default() });
    let unbegun = keys.scan(ScanOptions::default());
    begun.next().unwrap().unwrap();
    create_again(&server, "carts", "lww");
    server.client().namespace("carts").unwrap().put(b"new", b"v").unwrap();
    assert_eq!(unbegun.map(|record| record.unwrap().key).collect::<Vec<_>>(), [b"new"]);
    assert!(matches!(begun.next(), Some(Err(Error::Refused { status: Status::NO_NAMESPACE, .. }))));

    let _ = server.cli(&["ns", "drop", "carts"]).expect_code(0);
    assert!(matches!(keys.delete(b"k"), Err(Error::Refused { status: Status::NO_NAMESPACE, .. })));
    create(&server, "carts", "lww");
    keys.delete(b"k").unwrap();
}

#[test]
fn restricted_user_follows_a_recreated_namespace() {
    let dir = scratch();
    let server = start(&dir, "2");
    let run = |login: &str, arguments: &[&str]| {
        let mut command = std::process::Command::new(crate::support::server::binary());
        command.args(arguments).args(["--addr", &server.client.to_string()]);
        let output =
            command.env("XDG_CONFIG_HOME", dir.path()).env("ANNULUS_LOGIN", login).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    };
    let admin = run("", &["user", "add", "ann", "--admin"]);
    run(&admin, &["ns", "create", "carts"]);
    let login = run(&admin, &["user", "add", "shop", "--write", "carts"]).parse().unwrap();
    let access = Access { login: Some(login), tls: None };
    let client = BlockingClient::connect_with(options(server.client), access).unwrap();
    let keys = client.namespace("carts").unwrap();
    keys.put(b"k", b"old").unwrap();
    run(&admin, &["ns", "drop", "carts"]);
    run(&admin, &["ns", "create", "carts"]);
    assert!(matches!(keys.put(b"k", b"v"), Err(Error::Refused { status: Status::DENIED, .. })));
    run(&admin, &["user", "grant", "shop", "--write", "carts"]);
    keys.put(b"k", b"new").unwrap();
    assert_eq!(run(&admin, &["get", "k", "--ns", "carts"]), "new");
}

#[test]
fn full_socket_does_not_block_the_caller_past_its_deadline() {
    let dir = scratch();
    let server = start(&dir, "1");
    let keys = server.namespace();
    let timeout = Some(Duration::from_millis(5));
    let briefly = WriteOptions { timeout, ..WriteOptions::default() };
    server.signal(libc::SIGSTOP);
    // More than the buffers of both sockets hold. A blocked write would last for 10 s.
    let took = (0..130_u8).map(|key| {
        let began = Instant::now();
        keys.put_with(&[key], &vec![key; 60_000], &briefly).unwrap_err();
        began.elapsed()
    });
    let longest = took.max().unwrap();
    server.signal(libc::SIGCONT);
    assert!(longest < Duration::from_secs(8), "{longest:?}");
    eventually("the node serves again", WAIT_TIMEOUT, || keys.put(b"after", b"v").is_ok());
}

#[test]
fn threads_are_fixed_and_sockets_are_bounded() {
    in_own_process("threads_are_fixed_and_sockets_are_bounded", count_threads_and_sockets);
}

fn count_threads_and_sockets() {
    let entries = |dir: &str| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let threads = || {
        let names = entries("/proc/self/task").flat_map(|it| std::fs::read(it.join("comm")));
        names.filter(|name| name.starts_with(b"annulus-")).count()
    };
    let descriptors = |kind: &str| {
        let targets = entries("/proc/self/fd").flat_map(std::fs::read_link);
        targets.filter(|target| target.to_string_lossy().starts_with(kind)).count()
    };
    for shards in [2, 16] {
        let dir = scratch();
        let setup = Setup::new(dir.path().join("data")).with("memory", "1GiB");
        let server = setup.with("shards", &shards.to_string()).start();
        let (sockets_before, others_before) = (descriptors("socket:"), descriptors("anon_inode:"));
        let sockets = || descriptors("socket:") - sockets_before;
        let client = BlockingClient::connect(options(server.client)).unwrap();
        let keys = client.namespace("default").unwrap();
        assert_eq!(sockets(), 1, "connections are opened on demand");
        let use_all_shards = || {
            for key in 0..=u8::MAX {
                assert_eq!(keys.get(&[key]).unwrap(), None);
            }
        };
        eventually("every shard is connected", WAIT_TIMEOUT, || {
            use_all_shards();
            sockets() == shards
        });
        assert_eq!((threads(), descriptors("anon_inode:") - others_before), (3, 4));

        client.set_connections_max(4);
        eventually("the limit applies", WAIT_TIMEOUT, || {
            use_all_shards();
            sockets() == shards.min(4)
        });
        let more = (0..20).map(|_| BlockingClient::connect(options(server.client)).unwrap());
        let more: Vec<_> = more.collect();
        more.iter().for_each(|client| _ = client.ping().unwrap());
        // A thread sets its name when it first runs.
        eventually("all threads have started", WAIT_TIMEOUT, || threads() >= 12);
        assert_eq!(threads(), 12, "clients share four groups of threads");
        drop((client, keys, more));
        eventually("everything is released", WAIT_TIMEOUT, || {
            (threads(), sockets(), descriptors("anon_inode:")) == (0, 0, others_before)
        });
    }
}

#[test]
fn close_ends_the_connections_of_all_handles() {
    let dir = scratch();
    let server = start(&dir, "1");
    let (relay, address) = Relay::start(&server);
    let client = BlockingClient::connect(options(address)).unwrap();
    let keys = client.namespace("default").unwrap();
    keys.put(b"k", b"v").unwrap();
    client.close();
    assert!(matches!(keys.get(b"k"), Err(Error::Unreachable { what }) if what.contains("closed")));
    eventually("the connection ends", WAIT_TIMEOUT, || {
        relay.closed_by_clients.load(Ordering::SeqCst) == 1
    });
}

/// Their clients have given up, and new timestamps would let them replace later writes.
#[test]
fn writes_that_were_abandoned_during_a_pause_are_not_applied() {
    let (dir, port) = (scratch(), free_ports(1, 1));
    let redis = format!("127.0.0.1:{port}");
    let setup = Setup::new(dir.path().join("data")).with("shards", "2");
    let server = setup.with("redis-listen", &redis).start();
    create(&server, "redis-0", "lww");
    let keys = server.client().namespace("redis-0").unwrap();
    keys.put(b"connected", b"1").unwrap();
    server.signal(libc::SIGSTOP);
    let stat = format!("/proc/{}/stat", server.pid());
    let is_stopped = || std::fs::read_to_string(&stat).unwrap().contains(") T ");
    eventually("the node is stopped", WAIT_TIMEOUT, is_stopped);
    thread::sleep(Duration::from_millis(200));
    // This connection waits in the accept queue, and is closed.
    TcpStream::connect(&redis).unwrap().write_all(b"SET of-redis late\r\n").unwrap();
    let options = WriteOptions { timeout: Some(Duration::from_millis(500)), ..Default::default() };
    assert!(keys.put_with(b"of-driver", b"late", &options).is_err());
    server.signal(libc::SIGCONT);
    // A client that sends and leaves is served again after the backlog.
    eventually("a write of a closed connection is applied", WAIT_TIMEOUT, || {
        TcpStream::connect(&redis).unwrap().write_all(b"SET forgotten 1\r\n").unwrap();
        keys.get(b"forgotten").unwrap().is_some()
    });
    assert_eq!((keys.get(b"of-redis").unwrap(), keys.get(b"of-driver").unwrap()), (None, None));
}

/// Polls a call twice, so that it may receive a reply and send its next request, and then drops it.
fn poll_and_drop<T>(call: impl Future<Output = T>) -> Option<T> {
    let mut call = std::pin::pin!(call);
    (0..2).find_map(|_| {
        thread::sleep(Duration::from_micros(50));
        match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    })
}

/// All pages of a reader, with a dropped call before each.
fn pages_despite_drops<T>(mut next: impl AsyncFnMut() -> Result<Option<T>, Error>) -> Vec<T> {
    let page = || {
        let early = poll_and_drop(next());
        early.unwrap_or_else(|| block_on(next())).unwrap()
    };
    std::iter::from_fn(page).collect()
}

#[test]
fn dropped_calls_lose_nothing_of_a_scan_a_range_or_a_feed() {
    let dir = scratch();
    let server = start(&dir, "2");
    let _ = server.cli(&["ns", "create", "chat", "--items", "--changes", "1h"]).expect_code(0);
    let chat = server.client().namespace("chat").unwrap().asynchronous();
    for item in 1..=60 {
        block_on(chat.put_item(b"g", &[item], &vec![item; 50_000])).unwrap();
    }
    let mut scan = chat.scan(ScanOptions::default().with_page_size(3));
    assert_eq!(pages_despite_drops(async || scan.next_page().await).concat().len(), 60);
    let mut range = chat.range(b"g", RangeOptions::default().with_page_size(3));
    let items = pages_despite_drops(async || range.next_page().await).concat();
    assert!(items.iter().map(|it| it.item[0]).eq(1..=60));
    let mut feed = chat.changes(ChangesOptions::default());
    let batches = pages_despite_drops(async || feed.next_batch().await);
    let keys: BTreeSet<_> = batches.iter().flat_map(|it| &it.records).map(|it| &it.key).collect();
    assert!(keys.len() == 60 && batches.last().unwrap().cursor.is_some());
}

#[test]
fn forked_child_leaves_the_connections_of_a_runtime_alone() {
    in_own_process("forked_child_leaves_the_connections_of_a_runtime_alone", || {
        let dir = scratch();
        let server = start(&dir, "1");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (options, handle) = (options(server.client), runtime.handle().clone());
        let client = runtime
            .block_on(annulus_client::Client::connect_on_runtime(
                options,
                Access::default(),
                handle,
            ))
            .unwrap();
        runtime.block_on(client.ping()).unwrap();
        let opened = client.metrics().connections_opened;
        let runtime = in_child(runtime, |runtime| {
            drop(runtime);
            block_on(client.ping()).unwrap();
        });
        runtime.block_on(client.ping()).unwrap();
        assert_eq!(client.metrics().connections_opened, opened);
    });
}

/// Repeats a request while a small node has no memory for it.
async fn admitted<T>(request: impl AsyncFn() -> Result<T, Error>) -> T {
    for _ in 0..10_000 {
        match request().await {
            Err(Error::NotStarted { status: Status::BUSY, .. }) => {}
            result => return result.unwrap(),
        }
    }
    panic!("the node stays busy");
}

#[test]
fn client_on_a_runtime_survives_a_lost_node_and_the_end_of_the_runtime() {
    let dir = scratch();
    let nodes = crate::support::nodes::Nodes::start(dir.path(), 3);
    crate::support::server::make_default_sloppy(|arguments| nodes.cli(1, arguments));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let options = options(nodes.client_address(1));
    let connecting = annulus_client::Client::connect_on_runtime(
        options,
        Access::default(),
        runtime.handle().clone(),
    );
    let keys =
        runtime.block_on(async { connecting.await.unwrap().namespace("default").await.unwrap() });
    // Together, these values fill the buffers of a socket.
    let value = |number: u8| vec![number; usize::from(number) * 16_000];
    let write =
        async |number: u8| admitted(async || keys.put(&[number], &value(number)).await).await;
    let check = async |number: u8| {
        assert!(admitted(async || keys.get(&[number]).await).await == Some(value(number)));
    };
    runtime.block_on(futures_util::future::join_all((0..60).map(write)));
    runtime.block_on(futures_util::future::join_all((0..60).map(check)));
    assert!(runtime.metrics().num_alive_tasks() >= 3, "each connection has a task");

    nodes.kill_nine(1);
    runtime.block_on(futures_util::future::join_all((0..60).map(check)));
    drop(runtime);
    (0..60).for_each(|number| block_on(check(number)));
    block_on(keys.client().close());
}
