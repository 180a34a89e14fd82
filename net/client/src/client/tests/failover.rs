//! Tests of failover: several fake servers with the same data, of which one is paused, slow or gone.

use std::net::Shutdown;
use std::sync::MutexGuard;

use annulus_model::OriginId;
use annulus_wire::hello::{NodeLocation, Replica};

use super::*;
use crate::client::health::NodeState;
use crate::client::timer::Timer;

/// Replicas of one another: node 1 is the first replica of every key, then 2, then 3.
pub(super) struct Cluster {
    pub(super) nodes: Vec<FakeServer>,
}

impl Cluster {
    fn start() -> Cluster {
        Cluster::cluster_listing(3)
    }

    /// Three nodes, each of which sends clients a list of only the first `count`.
    fn cluster_listing(count: usize) -> Cluster {
        Cluster::with_window(count, server_info().welcome.limits.in_flight_max)
    }

    fn with_window(count: usize, window: u32) -> Cluster {
        Cluster::with(count, |welcome| welcome.limits.in_flight_max = window)
    }

    pub(super) fn with(count: usize, change: impl Fn(&mut Welcome)) -> Cluster {
        let listeners: Vec<TcpListener> =
            (0..3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let id = |at: usize| OriginId(u32::try_from(at + 1).unwrap());
        let address = |at: usize| listeners[at].local_addr().unwrap().to_string();
        let replica = |at| Replica { node: id(at), shard: 0 };
        let (values, register) = (Arc::default(), Arc::default());
        let start = |at: usize| {
            let mut info = server_info();
            info.welcome.node = id(at);
            change(&mut info.welcome);
            info.welcome.map_version = u64::from(count == 3);
            info.welcome.nodes = (0..count)
                .map(|at| Node {
                    id: id(at),
                    shard_count: 1,
                    address: address(at),
                    place: NodeLocation::default(),
                })
                .collect();
            let replicas = (0..count).map(replica).collect();
            info.welcome.runs = vec![Run { length: 16, replicas }].into();
            let store = Store {
                values: Arc::clone(&values),
                register: Arc::clone(&register),
                ..Store::default()
            };
            FakeServer::listen(&listeners[at], info, store)
        };
        Cluster { nodes: (0..3).map(start).collect() }
    }

    pub(super) fn options(&self) -> ClientOptions {
        ClientOptions {
            addresses: self.nodes.iter().map(|node| node.address.clone()).collect(),
            ..self.nodes[0].options()
        }
    }

    /// A namespace, once the client is connected to all nodes.
    pub(super) fn namespace(&self, options: ClientOptions) -> BlockingNamespace {
        let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
        space.put(b"k", b"v").unwrap();
        let pool = space.asynchronous().client().pool.clone();
        let connected = || pool.lock().slots.connected_from(OriginId(0)).count();
        until("all are connected", || connected() == 3);
        space
    }

    pub(super) fn pause(&self, node: usize) -> MutexGuard<'_, ()> {
        self.nodes[node].store.pause.lock().unwrap()
    }

    /// Requests with keys that each node received.
    pub(super) fn requests(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.store.requests.load(Ordering::SeqCst)).collect()
    }
}

pub(in crate::client) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..20_000 {
        if holds() {
            return;
        }
        block_on(Timer::start().unwrap().wait_until(Instant(1_000_000))).unwrap();
    }
    panic!("never: {what}");
}

fn timed<T>(run: impl FnOnce() -> T) -> (T, Duration) {
    #[expect(clippy::disallowed_methods, reason = "how long it takes is the question")]
    let begin = std::time::Instant::now();
    (run(), begin.elapsed())
}

fn if_version(length: u64) -> WriteOptions {
    WriteOptions { condition: Condition::IfVersion(version(length)), ..Default::default() }
}

#[test]
fn client_avoids_a_paused_node_and_returns_to_it() {
    let cluster = Cluster::start();
    // Long enough that a busy machine does not make the other nodes look silent too.
    let suspect_after_min = Duration::from_millis(500);
    let space = cluster.namespace(ClientOptions { suspect_after_min, ..cluster.options() });
    let pool = space.asynchronous().client().pool.clone();
    let paused = cluster.pause(0);
    // Reads are hedged until it is known to be silent; a write would wait for it.
    until("the paused node is silent", || {
        space.get(b"k").unwrap();
        let (now, mut state) = (pool.timer.clock.now(), pool.lock());
        state.watch(OriginId(1), now, &pool.options).health.node_state(now) == NodeState::Silent
    });
    // The node stays paused, so a request that waited for it would fail.
    for length in 1..51 {
        assert_eq!(space.get(b"k").unwrap().unwrap().len() as u64, length);
        let value = vec![b'v'; usize::try_from(length + 1).unwrap()];
        space.put_with(b"k", &value, &if_version(length)).unwrap();
    }
    // Unconditional writes are not sent to it either.
    space.put(b"k", b"v").unwrap();
    drop(paused);
    let before = cluster.requests();
    until("it is used again", || {
        space.get(b"k").unwrap();
        cluster.requests()[0] > before[0] + 20
    });
}

/// Abandoned requests can fill the window, and then no reply becomes overdue.
#[test]
fn client_avoids_a_paused_node_whose_window_is_full() {
    let cluster = Cluster::with_window(3, 1);
    let suspect_after_min = Duration::from_secs(1);
    let space = cluster.namespace(ClientOptions { suspect_after_min, ..cluster.options() });
    let paused = cluster.pause(0);
    let brief = WriteOptions { timeout: Some(Duration::from_millis(50)), ..Default::default() };
    space.put_with(b"abandoned", b"v", &brief).unwrap_err();
    space.put(b"k", b"other").unwrap();
    drop(paused);
    let before = cluster.requests();
    until("it is used again", || {
        space.put(b"k", b"v").unwrap();
        cluster.requests()[0] > before[0] + 20
    });
}

/// Retrying each request elsewhere would use up the budget.
#[test]
fn client_avoids_a_node_that_is_cut_off_from_the_others() {
    let cluster = Cluster::start();
    let suspect_after_min = Duration::from_secs(5);
    let space = cluster.namespace(ClientOptions { suspect_after_min, ..cluster.options() });
    cluster.nodes[0].store.is_cut_off.store(true, Ordering::SeqCst);
    for _ in 0..50 {
        space.put(b"k", b"v").unwrap();
    }
    cluster.nodes[0].store.is_cut_off.store(false, Ordering::SeqCst);
    let before = cluster.requests();
    until("it is used again", || {
        space.put(b"k", b"v").unwrap();
        cluster.requests()[0] > before[0]
    });
}

#[test]
fn blind_write_to_a_paused_node_is_not_resent() {
    let cluster = Cluster::start();
    let space = cluster.namespace(cluster.options());
    let paused = cluster.pause(0);
    let before = cluster.requests();
    let timeout = Some(Duration::from_millis(300));
    let options = WriteOptions { timeout, ..WriteOptions::default() };
    let (outcome, took) = timed(|| space.put_with(b"k", b"other", &options));
    assert_eq!(outcome.unwrap_err().class(), Class::MayBeApplied);
    assert!(took >= Duration::from_millis(290), "at its deadline: {took:?}");
    let if_absent = WriteOptions { condition: Condition::IfAbsent, ..options };
    assert_eq!(cluster.requests()[1..], before[1..]);
    // The next one goes to another node, because this one is known to be silent.
    space.put_with(b"new", b"v", &if_absent).unwrap();
    drop(paused);
}

#[test]
fn lost_connection_fails_a_blind_write_immediately() {
    let cluster = Cluster::start();
    let space = cluster.namespace(cluster.options());
    cluster.nodes[0].store.hang_up.store(true, Ordering::SeqCst);
    let (outcome, took) = timed(|| space.put(b"k", b"other"));
    assert_eq!(outcome.unwrap_err().class(), Class::MayBeApplied);
    assert!(took < Duration::from_secs(5), "{took:?}");
    cluster.nodes[0].store.hang_up.store(true, Ordering::SeqCst);
    assert_eq!(space.get(b"k").unwrap(), Some(b"v".to_vec()));
}

#[test]
fn conditional_write_with_lost_reply_is_not_resent() {
    let cluster = Cluster::start();
    let space = cluster.namespace(cluster.options());
    // The first node applies the write, and closes the connection instead of answering.
    cluster.nodes[0].store.apply_and_hang_up.store(true, Ordering::SeqCst);
    let error = space.put_with(b"k", b"longer", &if_version(1)).unwrap_err();
    assert_eq!(error.class(), Class::MayBeApplied, "{error}");
    assert_eq!(space.get(b"k").unwrap(), Some(b"longer".to_vec()));
    // If no attempt is unsure, a false condition is reported as one.
    let error = space.put_with(b"k", b"other", &if_version(1)).unwrap_err();
    assert!(matches!(error, Error::ConditionFailed { .. }), "{error}");
}

#[test]
fn lagging_node_does_not_decide_a_version_condition() {
    let cluster = Cluster::start();
    let space = cluster.namespace(cluster.options());
    space.put(b"k", b"long").unwrap();
    cluster.nodes[0].store.is_behind.store(true, Ordering::SeqCst);
    let before = cluster.requests();
    space.put_with(b"k", b"longer", &if_version(4)).unwrap();
    // The first node is left alone to catch up.
    space.put_with(b"k", b"the longest", &if_version(6)).unwrap();
    let after = cluster.requests();
    assert_eq!((after[0], after[1]), (before[0] + 1, before[1] + 2));
    // A condition on a version that no node has seen is false in the end.
    let error = space.put_with(b"k", b"v", &if_version(99)).unwrap_err();
    assert!(matches!(error, Error::ConditionFailed { .. }), "{error}");
}

#[test]
fn late_read_is_hedged_and_the_late_reply_is_ignored() {
    let cluster = Cluster::start();
    // Suspicion would cause a second copy too, but only after a minute.
    let options = ClientOptions {
        suspect_after_min: Duration::from_secs(60),
        hedge_percent: 100,
        ..cluster.options()
    };
    let space = cluster.namespace(options);
    let slow = cluster.nodes[0].store.pause_keys.lock().unwrap();
    let before = cluster.requests();
    let (value, took) = timed(|| space.get(b"k").unwrap());
    assert_eq!(value, Some(b"v".to_vec()));
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert_eq!(cluster.requests()[1], before[1] + 1);
    drop(slow);
    for _ in 0..20 {
        space.get(b"k").unwrap();
    }
    assert!(cluster.requests()[0] >= before[0] + 20, "the connection goes on");
}

#[test]
fn hedging_is_off_when_disabled_or_with_one_node() {
    let cluster = Cluster::start();
    let options = ClientOptions {
        suspect_after_min: Duration::from_secs(60),
        hedge_percent: 0,
        ..cluster.options()
    };
    let space = cluster.namespace(options);
    let alone = FakeServer::start();
    let before = cluster.requests();
    let timeout = Some(Duration::from_millis(100));
    let options = ReadOptions { timeout, ..ReadOptions::default() };
    for space in [space, alone.namespace()] {
        let error = space.read(b"never", &options).unwrap_err();
        assert_eq!(error.class(), Class::NotStarted, "{error}");
    }
    assert_eq!(cluster.requests()[1..], before[1..]);
    assert_eq!(alone.store.requests.load(Ordering::SeqCst), 1);
}

#[test]
fn scans_and_read_batches_leave_a_paused_node() {
    let cluster = Cluster::start();
    let space = cluster.namespace(cluster.options());
    let paused = cluster.pause(0);
    let records = space.scan(ScanOptions::default()).collect::<Result<Vec<_>>>().unwrap();
    assert_eq!(records.len(), 1);
    drop(paused);
    until("it is used again", || {
        let before = cluster.requests();
        space.get(b"k").unwrap();
        cluster.requests()[0] > before[0]
    });
    let paused = cluster.pause(0);
    let get = BatchOperation::Get { key: b"k".to_vec(), options: ReadOptions::default() };
    let (results, took) = timed(|| space.batch(&[get], None));
    assert!(matches!(&results[..], [Ok(BatchAnswer::Read(_))]), "{results:?}");
    assert!(took < Duration::from_secs(5), "{took:?}");
    drop(paused);
}

#[test]
fn paused_seed_does_not_delay_the_others() {
    let cluster = Cluster::start();
    let paused = cluster.pause(0);
    let options = ClientOptions { connect_timeout: Duration::from_secs(20), ..cluster.options() };
    let (client, took) = timed(|| BlockingClient::connect(options).unwrap());
    assert!(took < Duration::from_secs(15), "{took:?}");
    client.ping().unwrap();
    drop(paused);
}

#[test]
fn configured_addresses_missing_from_the_map_are_used() {
    let cluster = Cluster::cluster_listing(1);
    let space = cluster.namespace(cluster.options());
    let paused = cluster.pause(0);
    assert_eq!(space.get(b"k").unwrap(), Some(b"v".to_vec()));
    drop(paused);
}

#[test]
fn lost_node_is_rediscovered_at_its_address() {
    let cluster = Cluster::start();
    let space = cluster.namespace(cluster.options());
    let pool = space.asynchronous().client().pool.clone();
    cluster.nodes[0].store.refuse.store(true, Ordering::SeqCst);
    for socket in cluster.nodes[0].store.sockets.lock().unwrap().drain(..) {
        // May be closed already.
        let _ = socket.shutdown(Shutdown::Both);
    }
    for _ in 0..20 {
        assert_eq!(space.get(b"k").unwrap(), Some(b"v".to_vec()));
    }
    until("it is known to be gone", || !pool.is_healthy(OriginId(1)));
    let before = cluster.requests();
    space.get(b"k").unwrap();
    assert_eq!(cluster.requests()[0], before[0]);
    cluster.nodes[0].store.refuse.store(false, Ordering::SeqCst);
    until("it is used again", || {
        space.get(b"k").unwrap();
        cluster.requests()[0] > before[0]
    });
}

#[test]
fn absent_server_is_reported_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let error = BlockingClient::connect(ClientOptions::new([address])).err().unwrap();
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
}

#[test]
fn second_address_is_used_when_the_first_is_down() {
    let server = FakeServer::start();
    let addresses = ["127.0.0.1:1".to_owned(), server.address.clone()];
    let client = BlockingClient::connect(ClientOptions::new(addresses)).unwrap();
    client.ping().unwrap();
}

/// A client whose secret 1 has expired, while the third node is paused and keeps its connection.
fn with_expired_secret(
    cluster: &Cluster,
) -> (BlockingClient, BlockingNamespace, MutexGuard<'_, ()>) {
    let accept = |secret| {
        for node in &cluster.nodes {
            *node.store.secrets.valid.lock().unwrap() = vec![secret];
        }
    };
    accept(1);
    let (_, access) = parse_url(&login::url(&cluster.nodes[0], 1)).unwrap();
    let options = ClientOptions { connect_timeout: Duration::from_secs(60), ..cluster.options() };
    let client = BlockingClient::connect_with(options, access).unwrap();
    let (space, pool) = (client.namespace("default").unwrap(), client.asynchronous().pool);
    space.put(b"k", b"v").unwrap();
    until("all are connected", || client.metrics().connections == 3);
    let paused = cluster.pause(2);
    pool.lost(OriginId(3));
    accept(2);
    for node in &cluster.nodes[..2] {
        for socket in node.store.sockets.lock().unwrap().drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
    until("only the silent node is connected", || client.metrics().connections == 1);
    pool.lost(OriginId(1));
    pool.lost(OriginId(2));
    until("both nodes have refused the login", || {
        let (now, mut state) = (pool.timer.clock.now(), pool.lock());
        (1..=2).all(|id| state.watch(OriginId(id), now, &pool.options).backoff.has_failed())
    });
    (client, space, paused)
}

#[test]
fn rejected_login_fails_calls_unsent_until_it_is_valid_again() {
    let cluster = Cluster::start();
    let (client, space, _paused) = with_expired_secret(&cluster);
    let mut feed = space.asynchronous().changes(ChangesOptions::default().follow());
    for error in [
        space.put(b"k", b"w").unwrap_err(),
        space.put_with(b"k", b"w", &if_version(1)).unwrap_err(),
        client.ping().unwrap_err(),
        block_on(feed.next_batch()).unwrap_err(),
    ] {
        assert!(error.has_cause(crate::UnreachableCause::LoginRefused), "{error}");
        assert!(error.to_string().contains("the nodes reject the login"), "{error}");
        assert!(error.is_denied() && error.class() == Class::NotStarted, "{error}");
    }
    cluster.nodes[1].store.secrets.valid.lock().unwrap().push(1);
    until("the client has recovered", || space.put(b"k", b"w").is_ok());
}

#[test]
fn checked_login_revives_a_client_although_a_node_is_paused() {
    let cluster = Cluster::start();
    let (client, space, _paused) = with_expired_secret(&cluster);
    client.set_login_checked(login::url(&cluster.nodes[0], 2).parse().unwrap()).unwrap();
    space.put(b"k", b"w").unwrap();
}

#[test]
fn first_call_after_a_late_new_login_succeeds() {
    let cluster = Cluster::start();
    let (client, space, _paused) = with_expired_secret(&cluster);
    client.set_login(login::url(&cluster.nodes[0], 2).parse().unwrap()).unwrap();
    space.put(b"k", b"w").unwrap();
}
