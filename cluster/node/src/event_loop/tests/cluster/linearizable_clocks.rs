//! One wrong clock shortens no linearizable TTL, whichever path starts or ends it.
//!
//! These nodes have no clock monitor, so each believes its clock for good.

use annulus_net::wire::fields::{Condition, Ttl};
use annulus_net::wire::response::ReadReply;

use super::batches::{begin, finalized};
use super::scans::scan;
use super::*;

const CONNECTION: ConnectionKey = ConnectionKey(1);
const TTL_MS: u64 = 10_000;
const ERROR_US: i64 = 12_000_000;

/// Three nodes with a linearizable Redis database, and a Redis connection to the first.
struct Clocks {
    cluster: Cluster,
    namespace: u32,
}

impl Clocks {
    /// All timestamps run ahead, as they do after a clock was wrong once, so that no ballot reveals a wrong clock.
    fn new() -> Clocks {
        let mut cluster = finalized(3);
        let settings =
            Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
        let namespace = cluster.create(1, "redis-0", settings).1["id"].as_u64().unwrap();
        cluster.run(2_500 * MS);
        let ahead = Timestamp::new(WallMicros(cluster.executor.runtime().wall().0 + 60_000_000), 0);
        for node in &mut cluster.nodes {
            node.server.cx.store.clock_follow(ahead);
            node.server.serve_redis_scripts(Arc::default());
        }
        cluster.nodes[0].server.accepted_redis(CONNECTION, None, false);
        cluster.run(100 * MS);
        Clocks { cluster, namespace: u32::try_from(namespace).unwrap() }
    }

    fn set_error(&mut self, node: u32, micros: i64) {
        self.cluster.executor.runtime_of(node).set_wall_offset(micros);
        self.cluster.turn();
    }

    /// Keys whose first replica is this node.
    fn keys(&self, node: u32, count: usize) -> Vec<String> {
        let topology = &self.cluster.nodes[0].server.cx.network.topology;
        let is_there = |key: &String| {
            let token = Token::of(NamespaceId(self.namespace), key.as_bytes(), 3);
            topology.replicas(token.partition(BITS))[0] == NodeId(node)
        };
        (0..).map(|it| format!("key{it}")).filter(is_there).take(count).collect()
    }

    fn put<'a>(&self, key: &'a str, ttl: Ttl, condition: Condition) -> Operation<'a> {
        let Operation::Put(mut put) = put_of(self.namespace, key, OperationFlags::default()) else {
            unreachable!("it is a put")
        };
        (put.value, put.ttl, put.options.condition) = (b"1".into(), ttl, condition);
        Operation::Put(put)
    }

    fn add<'a>(&self, key: &'a str) -> Operation<'a> {
        const ONE: &[u8; 8] = &1_i64.to_le_bytes();
        let Operation::Put(mut put) = self.put(key, Ttl::Millis(TTL_MS), Condition::Always) else {
            unreachable!("it is a put")
        };
        (put.value, put.options.flags) = (ONE.into(), OperationFlags::ADD);
        Operation::Put(put)
    }

    /// Sends the operations to the first node within one loop iteration.
    fn run(&mut self, all: Vec<Operation<'_>>) -> Vec<Status> {
        let ids = begin(&mut self.cluster, 1, all.into_iter());
        ids.into_iter().map(|id| self.cluster.wait(1, id).0).collect()
    }

    fn redis(&mut self, lines: &str) {
        let bytes = format!("{lines}\r\n").into_bytes();
        self.cluster.nodes[0].server.received_redis(CONNECTION, &bytes, &mut Vec::new(), 0);
        self.cluster.run(40 * MS);
    }

    fn true_ms(&self) -> u64 {
        self.cluster.executor.runtime().true_wall().as_millis()
    }

    /// The value and the expiry time that the second node returns.
    fn read(&mut self, key: &str) -> Option<(Vec<u8>, u64)> {
        let (status, body) = self.cluster.get(2, self.namespace, key, OperationFlags::default());
        assert_eq!(status.class(), Class::Answered, "{status}");
        let reply = ReadReply::decode(&body).unwrap();
        reply.values.first().map(|it| (it.value.to_vec(), it.expiry_ms))
    }

    /// The key's TTL has started by a correct clock, at `began_ms` or later.
    #[track_caller]
    fn assert_ttl(&mut self, key: &str, began_ms: u64) {
        let expiry_ms = self.read(key).unwrap_or_else(|| panic!("{key} has expired")).1;
        let starts = began_ms..=self.true_ms();
        assert!(starts.contains(&(expiry_ms - TTL_MS)), "{key}: {expiry_ms}, {starts:?}");
    }
}

#[test]
fn ttl_of_a_proposer_that_is_behind_starts_by_the_other_clocks() {
    for is_node_down in [false, true] {
        let mut clocks = Clocks::new();
        if is_node_down {
            clocks.cluster.cut_off(3);
        }
        let keys = clocks.keys(1, 8);
        // These two are reserved for the first node.
        for _ in 0..2 {
            let puts = keys[..2].iter().map(|it| clocks.put(it, Ttl::Never, Condition::Always));
            assert_eq!(clocks.run(puts.collect()), [Status::OK; 2]);
        }
        clocks.set_error(1, -ERROR_US);
        let (began_ms, ttl) = (clocks.true_ms(), Ttl::Millis(TTL_MS));
        let mut all = vec![
            clocks.put(&keys[1], Ttl::Never, Condition::Always),
            clocks.add(&keys[7]),
            clocks.add(&keys[7]),
            clocks.put(&keys[6], ttl, Condition::IfAbsent),
        ];
        all.extend(keys[..6].iter().map(|it| clocks.put(it, ttl, Condition::Always)));
        assert_eq!(clocks.run(all), [Status::OK; 10]);
        keys.iter().for_each(|key| clocks.assert_ttl(key, began_ms));
    }
}

#[test]
fn redis_ttl_of_a_node_that_is_behind_starts_by_the_other_clocks() {
    let commands = [
        "SET key 1 PX 10000",
        "SET key 1 NX EX 10",
        "SETEX key 10 1",
        "SET key 1\r\nEXPIRE key 10\r\nINCR key",
        "MULTI\r\nINCR key\r\nPEXPIRE key 10000\r\nINCR key\r\nEXEC",
        "SET key 1\r\nGETEX key PX 10000",
        "EVAL \"return redis.call('set', KEYS[1], 1, 'px', 10000)\" 1 key",
    ];
    let mut clocks = Clocks::new();
    clocks.set_error(1, -ERROR_US);
    for first_replica in [1, 2] {
        let keys = clocks.keys(first_replica, commands.len() + 1);
        for (command, key) in commands.iter().zip(&keys[1..]) {
            let began_ms = clocks.true_ms();
            clocks.redis(&command.replace("key", key));
            clocks.assert_ttl(key, began_ms);
        }
        let named_ms = clocks.true_ms() + TTL_MS;
        let unix_ms = annulus_redis::expiry::to_unix_ms(named_ms);
        clocks.redis(&format!("SET {0} 1 PXAT {unix_ms}\r\nINCR {0}", keys[0]));
        assert_eq!(clocks.read(&keys[0]), Some((b"2".to_vec(), named_ms)));
    }
}

#[test]
fn proposer_that_is_ahead_ends_no_ttl() {
    let mut clocks = Clocks::new();
    let (keys, ttl) = (clocks.keys(1, 4), Ttl::Millis(TTL_MS));
    for _ in 0..2 {
        clocks.run(keys.iter().map(|it| clocks.put(it, ttl, Condition::Always)).collect());
    }
    clocks.set_error(1, ERROR_US);
    clocks.redis(&format!("INCR {}", keys[3]));
    let all = vec![
        clocks.put(&keys[0], ttl, Condition::IfAbsent),
        clocks.add(&keys[1]),
        get_of(clocks.namespace, &keys[2], OperationFlags::default()),
    ];
    let ids = begin(&mut clocks.cluster, 1, all.into_iter());
    clocks.cluster.run(300 * MS);
    // The requests have waited for the clock, which a monitor corrects within a second.
    clocks.set_error(1, 0);
    let statuses = ids.into_iter().map(|id| clocks.cluster.wait(1, id).0);
    assert_eq!(statuses.collect::<Vec<_>>(), [Status::CONDITION_FALSE, Status::OK, Status::OK]);
    clocks.cluster.run(50 * MS);
    let values = keys.iter().map(|key| clocks.read(key).unwrap().0);
    assert_eq!(values.collect::<Vec<_>>(), [b"1", b"2", b"1", b"2"]);
}

#[test]
fn acceptor_that_is_ahead_lengthens_no_ttl() {
    for wrong in [2, 3] {
        let mut clocks = Clocks::new();
        clocks.set_error(wrong, ERROR_US);
        let (keys, began_ms) = (clocks.keys(1, 3), clocks.true_ms());
        let puts = keys.iter().map(|it| clocks.put(it, Ttl::Millis(TTL_MS), Condition::Always));
        assert_eq!(clocks.run(puts.collect()), [Status::OK; 3]);
        clocks.set_error(wrong, 0);
        keys.iter().for_each(|key| clocks.assert_ttl(key, began_ms));
    }
}

#[test]
fn acceptor_that_is_far_ahead_starts_no_ttl_while_a_replica_is_missing() {
    let mut clocks = Clocks::new();
    clocks.cluster.cut_off(3);
    clocks.set_error(2, 300 * ERROR_US);
    let (keys, began_ms) = (clocks.keys(1, 1), clocks.true_ms());
    let put = clocks.put(&keys[0], Ttl::Millis(TTL_MS), Condition::Always);
    let ids = begin(&mut clocks.cluster, 1, [put].into_iter());
    clocks.cluster.run(300 * MS);
    clocks.set_error(2, 0);
    assert_eq!(clocks.cluster.wait(1, ids[0]).0, Status::OK);
    clocks.assert_ttl(&keys[0], began_ms);
}

#[test]
fn redis_expiry_time_that_only_one_clock_has_reached_deletes_no_key() {
    let commands = [
        "SET key 1 NX PXAT time",
        "SET key 1\r\nPEXPIREAT key time",
        "SET key 1\r\nGETEX key PXAT time",
        "MULTI\r\nINCR key\r\nPEXPIREAT key time\r\nEXEC",
    ];
    let mut clocks = Clocks::new();
    let (keys, named_ms) = (clocks.keys(1, commands.len() + 1), clocks.true_ms() + TTL_MS);
    let time = |ms| annulus_redis::expiry::to_unix_ms(ms).to_string();
    clocks.set_error(1, ERROR_US);
    for (command, key) in commands.iter().zip(&keys[1..]) {
        clocks.redis(&command.replace("key", key).replace("time", &time(named_ms)));
        assert_eq!(clocks.read(key), Some((b"1".to_vec(), named_ms)), "{command}");
    }
    clocks.set_error(1, 0);
    let past = time(clocks.true_ms() - 1_000);
    clocks.redis(&format!("SET {0} 5\r\nPEXPIREAT {0} {past}\r\nINCR {0}", keys[0]));
    assert_eq!(clocks.read(&keys[0]), Some((b"1".to_vec(), 0)));
}

#[test]
fn skew_within_the_allowed_offset_only_delays_an_expiry() {
    for ahead in [1, 2] {
        let mut clocks = Clocks::new();
        clocks.cluster.cut_off(3);
        let keys = clocks.keys(1, 2);
        let puts = keys.iter().map(|it| clocks.put(it, Ttl::Millis(450), Condition::Always));
        assert_eq!(clocks.run(puts.collect()), [Status::OK; 2]);
        clocks.set_error(ahead, 490_000);
        let all = |clocks: &Clocks| {
            let get = get_of(clocks.namespace, &keys[0], OperationFlags::default());
            vec![get, clocks.put(&keys[0], Ttl::Never, Condition::IfAbsent)]
        };
        assert_eq!(clocks.run(all(&clocks)), [Status::OK, Status::CONDITION_FALSE]);
        assert_eq!(scan(&mut clocks.cluster, 1, clocks.namespace, 0).unwrap().len(), 2);
        assert_eq!(clocks.run(vec![clocks.add(&keys[1])]), [Status::OK]);
        clocks.redis(&format!("INCR {}", keys[1]));
        assert_eq!(clocks.read(&keys[1]).unwrap().0, b"3");
        clocks.cluster.run(450 * MS);
        assert_eq!(clocks.read(&keys[1]), None);
        assert_eq!(clocks.run(all(&clocks))[1], Status::OK);
    }
}
