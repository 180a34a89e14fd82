//! Quotas, as native and Redis clients of one shard see them. Time passes only when a test lets it.

use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::frame::flag;
use annulus_net::wire::hello::FEATURE_HEDGED;
use annulus_net::wire::operation::Delete;
use annulus_net::wire::response::{ReadReply, decode_batch, decode_failure};

use super::*;
use crate::metadata::namespaces::{Mode, Quota, Settings};
use crate::metrics::{NodeSnapshot, QuotaLimit, QuotaNumbers, ShardSnapshot};

const NATIVE: ConnectionKey = ConnectionKey(1);
const REDIS: ConnectionKey = ConnectionKey(2);
const MS: u64 = 1_000_000;
/// `redis-0`, which has the quota. `default` has none.
const LIMITED: NamespaceId = NamespaceId(8);
const FIRST_PAGE: Outgoing<'_> = Outgoing::Scan(annulus_net::wire::scan::Scan {
    namespace: LIMITED,
    count_max: 0,
    bytes_max: 0,
    flags: 0,
    range: annulus_engine::model::TokenRange::FULL,
    after: &[],
});

#[derive(Default)]
struct Sockets {
    out: BTreeMap<ConnectionKey, Vec<u8>>,
    resumed: Vec<ConnectionKey>,
}

impl Wires for Sockets {
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        Some(self.out.entry(connection).or_default())
    }
    fn unsent(&self, _connection: ConnectionKey) -> usize {
        0
    }
    fn resume(&mut self, connection: ConnectionKey) {
        self.resumed.push(connection);
    }
    fn close(&mut self, _connection: ConnectionKey) {}
}

struct Tenant {
    world: World,
    sockets: Sockets,
    client: ClientConnection,
    /// For the last bytes of the native connection.
    verdict: Verdict,
}

fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Operation<'a> {
    let (token, options) = (Token::of(LIMITED, key, 3), WriteOptions::default());
    let (namespace, value, ttl) = (LIMITED, value.into(), Ttl::Never);
    Operation::Put(Put { token, namespace, key, value, ttl, options })
}

fn get(key: &[u8]) -> Operation<'_> {
    Operation::Get(Get {
        token: Token::of(LIMITED, key, 3),
        namespace: LIMITED,
        key,
        level: Level::default(),
        primary: Level::default(),
        max_staleness_ms: 0,
        flags: OperationFlags::default(),
    })
}

fn delete(key: &[u8]) -> Operation<'_> {
    let (token, options) = (Token::of(LIMITED, key, 3), WriteOptions::default());
    Operation::Delete(Delete { token, namespace: LIMITED, key, options })
}

impl Tenant {
    fn new(quota: Quota) -> Tenant {
        Tenant::with_settings(quota, &Settings::sloppy())
    }

    fn with_settings(quota: Quota, settings: &Settings) -> Tenant {
        let is_linearizable = settings.mode == Some(Mode::Linearizable);
        let mut world = if is_linearizable { World::member() } else { World::new() };
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(3);
        schema.create("redis-0", settings, Compression::Lz4).unwrap();
        schema.set_quota("redis-0", quota.into()).unwrap();
        world.server.set_schema(Rc::new(schema));
        world.server.count_namespaces();
        world.server.serve_redis_scripts(Arc::default());
        Rc::make_mut(&mut world.server.cx.server_info).welcome.features |= FEATURE_HEDGED;
        world.server.accepted(NATIVE);
        world.server.accepted_redis(REDIS, None, false);
        let mut hello = Vec::new();
        let greeting = Hello { features: FEATURE_HEDGED, ..Hello::default() };
        let client = ClientConnection::new(&greeting, Instant(u64::MAX), &mut hello);
        let mut tenant =
            Tenant { world, sockets: Sockets::default(), client, verdict: Verdict::Keep };
        tenant.exchange(hello);
        tenant.wait(2_000 * MS);
        tenant
    }

    /// Runs some loop iterations, over this much time.
    fn wait(&mut self, nanos: u64) {
        let runtime = self.world.executor.runtime();
        // A longer time between two iterations would be a pause of the shard.
        let count = (nanos / (200 * MS)).max(20);
        for _ in 0..count {
            self.world.executor.run(runtime.sleep_until(runtime.now().after_nanos(nanos / count)));
            self.world.server.tick(runtime.now());
            self.world.server.turn(&mut self.sockets, &mut self.world.collector, &mut NoLinks);
        }
    }

    fn exchange(&mut self, mut bytes: Vec<u8>) -> Vec<(Status, Vec<u8>)> {
        self.client.fill_output(&mut bytes, usize::MAX);
        let out = self.sockets.out(NATIVE).unwrap();
        self.verdict = self.world.server.received(NATIVE, &bytes, out, 0);
        let mut replies = Vec::new();
        for _ in 0..1_000 {
            let out = self.sockets.out.remove(&NATIVE).unwrap_or_default();
            let received = self.client.receive(&out, &mut |event| {
                if let Event::Reply(reply) = event {
                    replies.push((reply.status, reply.body.to_vec()));
                }
            });
            received.unwrap();
            if self.client.waiting() == 0 {
                return replies;
            }
            self.wait(MS);
        }
        panic!("a request was not answered");
    }

    /// Sends the requests at one moment. Returns the replies in the order of their arrival.
    fn send(&mut self, requests: &[Outgoing<'_>]) -> Vec<(Status, Vec<u8>)> {
        let (now, mut bytes) = (self.world.executor.runtime().now(), Vec::new());
        for request in requests {
            self.client.send(now, now.after_nanos(10_000 * MS), 0, request, &mut bytes).unwrap();
        }
        self.exchange(bytes)
    }

    fn hedge(&mut self, request: Outgoing<'_>) -> Status {
        let (now, mut bytes) = (self.world.executor.runtime().now(), Vec::new());
        let deadline = now.after_nanos(10_000 * MS);
        self.client.send_with_flags(now, deadline, 0, flag::HEDGED, &request, &mut bytes).unwrap();
        self.exchange(bytes)[0].0
    }

    fn status(&mut self, operation: Operation<'_>) -> Status {
        self.send(&[Outgoing::Operation(operation)])[0].0
    }

    /// Sends commands, separated by `|`. Returns the first word of each line of the replies.
    fn redis(&mut self, commands: &str) -> String {
        let bytes = format!("{}\r\n", commands.replace('|', "\r\n")).into_bytes();
        self.world.server.received_redis(REDIS, &bytes, self.sockets.out(REDIS).unwrap(), 0);
        let mut out = Vec::new();
        loop {
            self.wait(MS);
            // A read may wait until the client has taken earlier replies.
            match self.sockets.out.remove(&REDIS).filter(|it| !it.is_empty()) {
                Some(more) => out.extend(more),
                None if self.world.server.is_idle() => break,
                None => {}
            }
        }
        let out = String::from_utf8(out).unwrap();
        out.lines().map(|line| line.split(' ').next().unwrap()).collect::<Vec<_>>().join(" ")
    }

    fn numbers(&self) -> QuotaNumbers {
        let cx = &self.world.server.cx;
        *cx.watched.quotas.numbers(cx.now, true).values().next().unwrap()
    }

    /// The limits that `status` reports.
    fn reached(&self) -> Vec<QuotaLimit> {
        let namespaces = self.world.server.namespaces();
        let node = NodeSnapshot {
            shards: vec![ShardSnapshot { namespaces, ..ShardSnapshot::default() }],
            namespace_names: [(LIMITED.0, "redis-0".to_owned())].into(),
            ..NodeSnapshot::default()
        };
        QuotaLimit::reached_on(&node).into_values().flatten().collect()
    }
}

#[test]
fn request_rate_refuses_with_a_delay_also_after_a_truncation() {
    let mut tenant = Tenant::new(Quota { requests_per_second: 10, ..Quota::default() });
    let mut schema = Schema::clone(&tenant.world.server.cx.schema);
    schema.truncate("redis-0").unwrap();
    tenant.world.server.set_schema(Rc::new(schema));
    tenant.wait(1_000 * MS);
    let replies = tenant.send(&[Outgoing::Operation(get(b"k")); 25]);
    assert_eq!(replies.iter().filter(|it| it.0 == Status::NOT_FOUND).count(), 10);
    let (status, body) = replies.iter().rfind(|it| it.0 != Status::NOT_FOUND).unwrap();
    let failure = decode_failure(*status, body).unwrap();
    assert_eq!((failure.status, failure.detail), (Status::RATE_LIMITED, 10));
    assert_eq!(tenant.status(get(b"k").with_namespace(NamespaceId(0))), Status::NOT_FOUND);
    tenant.wait(u64::from(failure.retry_after_ms) * MS);
    assert_eq!(tenant.status(get(b"k")), Status::NOT_FOUND);
    assert_eq!((tenant.numbers().requests, tenant.numbers().rate_refusals), (11, 15));
}

#[test]
fn hedges_are_free_up_to_a_tenth_of_a_rate() {
    let mut tenant = Tenant::new(Quota { bytes_per_second: 100_000, ..Quota::default() });
    let (write, read) = (put(b"k", &[b'v'; 15_000]), get(b"k"));
    for request in [
        Outgoing::Operation(write),
        Outgoing::Operation(read),
        Outgoing::Batch(&[read]),
        FIRST_PAGE,
    ] {
        let before = tenant.numbers().bytes;
        assert_eq!(tenant.hedge(request), Status::OK);
        assert_eq!(tenant.numbers().bytes, before, "{request:?}");
        tenant.hedge(request);
        assert!(tenant.numbers().bytes >= before + 15_000, "{request:?}");
        tenant.wait(3_000 * MS);
    }
    assert_eq!(tenant.status(put(b"k", &[b'v'; 200_000])), Status::OK);
    assert_eq!(tenant.hedge(Outgoing::Operation(read)), Status::RATE_LIMITED);
}

#[test]
fn hedge_of_a_large_read_is_refused() {
    let mut tenant = Tenant::new(Quota::default());
    assert_eq!(tenant.status(put(b"k", &[b'v'; 200_000])), Status::OK);
    assert_eq!(tenant.hedge(Outgoing::Operation(get(b"k"))), Status::BUSY);
    assert_eq!(tenant.hedge(Outgoing::Batch(&[get(b"k"), get(b"other")])), Status::BUSY);
    // A refusal would deny the write.
    assert_eq!(tenant.hedge(Outgoing::Batch(&[get(b"k"), put(b"other", b"v")])), Status::OK);
    assert_eq!(tenant.status(get(b"k")), Status::OK);
}

#[test]
fn hedge_cannot_pass_a_storage_quota() {
    let mut tenant = Tenant::new(Quota { stored_bytes: 1_000, ..Quota::default() });
    let quotas = &tenant.world.server.cx.watched.quotas;
    quotas.with_storage_limit().for_each(|it| it.set_combined_bytes(Some(1_000), None));
    assert_eq!(tenant.hedge(Outgoing::Operation(put(b"k", b"v"))), Status::FULL);
}

#[test]
fn batch_above_the_rate_succeeds_and_the_next_one_waits() {
    let mut tenant = Tenant::new(Quota { requests_per_second: 10, ..Quota::default() });
    let operations = [get(b"k"); 50];
    let replies = tenant.send(&[Outgoing::Batch(&operations), Outgoing::Batch(&operations)]);
    assert_eq!([replies[0].0, replies[1].0], [Status::OK, Status::RATE_LIMITED]);
    assert_eq!(decode_failure(replies[1].0, &replies[1].1).unwrap().retry_after_ms, 4_001);
    assert_eq!((tenant.numbers().requests, tenant.numbers().rate_refusals), (50, 1));
    assert_eq!(tenant.reached(), [QuotaLimit::Rate]);
    tenant.wait(11_000 * MS);
    assert_eq!(tenant.reached(), []);
}

/// For 10 s under a limit of 10,000 bytes/s, requests a page and then sends this many gets every 100 ms. Returns the
/// bytes of the pages, and the share of the gets that were refused.
fn export_beside(gets: usize) -> (usize, f64) {
    let mut tenant = Tenant::new(Quota { bytes_per_second: 10_000, ..Quota::default() });
    tenant.store(LIMITED, (0..100_u8).map(|it| vec![it]), Some(&[7; 200]), 0);
    let refused_gets = |tenant: &mut Tenant| {
        (0..gets).filter(|_| tenant.status(get(b"\x01")) == Status::RATE_LIMITED).count()
    };
    let (mut exported, mut refused) = (0, refused_gets(&mut tenant));
    for _ in 0..100 {
        tenant.wait(100 * MS);
        let (status, page) = tenant.send(&[FIRST_PAGE]).remove(0);
        exported += if status == Status::OK { page.len() } else { 0 };
        refused += refused_gets(&mut tenant);
    }
    assert_eq!(tenant.reached().is_empty(), refused == 0, "a waiting page is not reported");
    assert!(tenant.numbers().bytes < 130_000, "{:?}", tenant.numbers());
    (exported, refused as f64 / (100 * gets).max(1) as f64)
}

#[test]
fn export_and_application_share_a_rate() {
    let (alone, _) = export_beside(0);
    assert!(alone >= 100_000, "{alone}");
    let (exported, refused) = export_beside(2);
    assert!(exported >= 35_000 && refused == 0.0, "{exported} {refused}");
    // The application alone would use twice the rate.
    let (exported, refused) = export_beside(8);
    assert!(exported >= 15_000 && refused < 0.7, "{exported} {refused}");
}

#[test]
fn byte_rate_charges_writes_and_every_kind_of_read() {
    let mut tenant = Tenant::new(Quota { bytes_per_second: 5_000, ..Quota::default() });
    let mut expect_charge = |send: &dyn Fn(&mut Tenant)| {
        let before = tenant.numbers().bytes;
        send(&mut tenant);
        let charged = tenant.numbers().bytes - before;
        assert!((10_000..10_300).contains(&charged), "{charged}");
        assert_eq!(tenant.status(get(b"k")), Status::RATE_LIMITED);
        tenant.wait(3_000 * MS);
    };
    expect_charge(&|it| assert_eq!(it.status(put(b"k", &[b'v'; 10_000])), Status::OK));
    expect_charge(&|it| assert_eq!(it.status(get(b"k")), Status::OK));
    expect_charge(&|it| drop(it.send(&[Outgoing::Batch(&[get(b"k")])])));
    expect_charge(&|it| drop(it.send(&[FIRST_PAGE])));
    for commands in ["GET k", "MGET k other", "GETEX k", "MULTI|GET k|EXEC"] {
        expect_charge(&|it| assert!(it.redis(commands).contains("$10000")));
    }
}

#[test]
fn byte_rate_charges_the_bytes_that_a_command_generates() {
    let mut tenant = Tenant::new(Quota { bytes_per_second: 5_000, ..Quota::default() });
    let script = |call: &str, key: &str| format!("EVAL \"return redis.call({call})\" 1 {key}");
    for (commands, replies, bytes) in [
        ("SETRANGE a 9999 x".to_owned(), ":10000", 10_000),
        ("SETRANGE a 9998 x".to_owned(), ":10000", 0),
        ("SETBIT b 79999 1|SETBIT b 0 1|INCR n".to_owned(), ":0 :0 :1", 10_000),
        (script("'set', KEYS[1], ('x'):rep(10000)", "c"), "+OK", 10_000),
        (script("'hset', KEYS[1], 'f', ('x'):rep(10000)", "d"), ":1", 10_000),
        (script("'set', KEYS[1], ARGV[1]", &format!("e {}", "x".repeat(10_000))), "+OK", 10_000),
        (
            "MULTI|PING|SETRANGE f 9999 x|EXEC".to_owned(),
            "+OK +QUEUED +QUEUED *2 +PONG :10000",
            10_000,
        ),
    ] {
        let before = tenant.numbers().bytes;
        assert_eq!(tenant.redis(&commands), replies);
        let charged = tenant.numbers().bytes - before;
        assert!((bytes..bytes + 300).contains(&charged), "{commands:.60}: {charged}");
        tenant.wait(3_000 * MS);
    }
}

#[test]
fn redis_command_or_transaction_is_refused_or_charged_as_a_whole() {
    let mut tenant = Tenant::new(Quota { requests_per_second: 1, ..Quota::default() });
    assert_eq!(tenant.redis("MSET a 1 b 1 c 1|MSET a 2 d 2|DEL a b"), "+OK -TRYAGAIN -TRYAGAIN");
    assert_eq!(
        tenant.redis("EVAL 'return 1' 0|WATCH a|DBSIZE|PING"),
        "-TRYAGAIN -TRYAGAIN -TRYAGAIN +PONG"
    );
    let transaction = "MULTI|INCR a|INCR b|INCR d|EXEC";
    assert_eq!(tenant.redis(transaction), "+OK +QUEUED +QUEUED +QUEUED -TRYAGAIN");
    tenant.wait(3_000 * MS);
    assert_eq!(tenant.redis(transaction), "+OK +QUEUED +QUEUED +QUEUED *3 :2 :2 :1");
    tenant.wait(3_000 * MS);
    assert_eq!(tenant.redis("MULTI|INCR a|INCR a|EXEC"), "+OK +QUEUED +QUEUED *2 :3 :4");
    assert_eq!((tenant.numbers().requests, tenant.numbers().rate_refusals), (8, 6));
}

#[test]
fn storage_quota_refuses_only_what_adds_data() {
    let mut tenant = Tenant::new(Quota { stored_bytes: 1_000, ..Quota::default() });
    assert_eq!(tenant.status(put(b"large", &[7; 1_000])), Status::OK);
    assert_eq!(tenant.redis("MSET a 1 b 1 c 1 d 1"), "+OK");
    tenant.wait(60_000 * MS);
    assert_eq!(tenant.numbers().stored_bytes, 1_013);
    assert_eq!(tenant.reached(), [QuotaLimit::StoredBytes]);
    assert_eq!(tenant.status(put(b"k", b"v")), Status::FULL);
    let replies = tenant.send(&[Outgoing::Batch(&[put(b"k", b"v"), get(b"a"), delete(b"a")])]);
    let mut statuses = [Status::BUSY; 3];
    let results = decode_batch(&replies[0].1, &mut |result| {
        statuses[result.index as usize] = result.status;
        Ok(())
    });
    results.unwrap();
    assert_eq!(statuses, [Status::FULL, Status::OK, Status::OK]);
    assert_eq!(tenant.redis("MSET k 1 l 1|INCR b|GET b|DEL b"), "-OOM -OOM $1 1 :1");
    assert_eq!(tenant.redis("MULTI|DEL c|SET k 1|EXEC"), "+OK +QUEUED +QUEUED -OOM");
    let script = |call: &str| format!("EVAL \"return redis.call({call})\" 1 c");
    assert_eq!(tenant.redis(&script("'incr', KEYS[1]")), "-OOM");
    assert_eq!(
        tenant.redis(&format!("MULTI|{}|EXEC", script("'incr', KEYS[1]"))),
        "+OK +QUEUED *1 -OOM"
    );
    let replace = "EVAL \"redis.call('del', KEYS[1]) redis.call('set', KEYS[1], 2)\" 1 c";
    assert_eq!(tenant.redis(&format!("{replace}|GET c")), "-OOM $1 1");
    assert_eq!(tenant.redis(&script("'del', KEYS[1]")), ":1");
    assert_eq!(tenant.status(delete(b"large")), Status::OK);
    tenant.wait(60_000 * MS);
    assert_eq!((tenant.numbers().stored_bytes, tenant.status(put(b"k", b"v"))), (2, Status::OK));
}

#[test]
fn add_obeys_every_quota_and_counts_only_if_admitted() {
    let (key, delta) = ([b'k'; 492], 1_i64.to_le_bytes());
    let Operation::Put(mut add) = put(&key, &delta) else { unreachable!("it is a put") };
    add.options.flags = OperationFlags::ADD;
    for (quota, admitted, refusal) in [
        (Quota { requests_per_second: 10, ..Quota::default() }, 10, Status::RATE_LIMITED),
        (Quota { bytes_per_second: 2_000, ..Quota::default() }, 4, Status::RATE_LIMITED),
        (Quota { stored_bytes: 400, ..Quota::default() }, 0, Status::FULL),
    ] {
        let settings = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
        let mut tenant = Tenant::with_settings(quota, &settings);
        let mut schema = Schema::clone(&tenant.world.server.cx.schema);
        schema.raise(5);
        tenant.world.server.set_schema(Rc::new(schema));
        assert_eq!(tenant.status(Operation::Put(add)), Status::OK);
        tenant.wait(60_000 * MS);
        let replies = tenant.send(&[Outgoing::Operation(Operation::Put(add)); 25]);
        let count = |status| replies.iter().filter(|it| it.0 == status).count();
        assert_eq!([Status::OK, refusal].map(count), [admitted, 25 - admitted], "{quota:?}");
        tenant.wait(2_000 * MS);
        let (_, body) = tenant.send(&[Outgoing::Operation(get(&key))]).remove(0);
        let sum = ReadReply::decode(&body).unwrap().values[0].value.to_vec();
        assert_eq!(sum, (1 + admitted).to_string().as_bytes());
    }
}

#[test]
fn lock_is_renewed_and_released_at_the_storage_quota_and_while_others_are_in_debt() {
    let value = [b"0123456789abcdef".repeat(2), b" owner".to_vec()].concat();
    let Operation::Put(lock) = put(b"lock", &value) else { unreachable!("it is a put") };
    for (quota, refusal) in [
        (Quota { stored_bytes: 400, ..Quota::default() }, Status::FULL),
        (Quota { bytes_per_second: 150, ..Quota::default() }, Status::RATE_LIMITED),
    ] {
        let settings = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
        let mut tenant = Tenant::with_settings(quota, &settings);
        let write = |tenant: &mut Tenant, operation| {
            let (status, body) = tenant.send(&[Outgoing::Operation(operation)]).remove(0);
            assert_eq!(status, Status::OK, "{quota:?}");
            let version = annulus_net::wire::response::decode_write(&body).unwrap().version;
            WriteOptions {
                condition: annulus_net::wire::Condition::IfVersion(version),
                ..WriteOptions::default()
            }
        };
        let lock = Put { ttl: Ttl::Millis(3_600_000), ..lock };
        let options = write(&mut tenant, Operation::Put(lock));
        write(&mut tenant, put(b"large", &[7; 12_000]));
        tenant.wait(60_000 * MS);
        let other = Put { value: b"another kind of value".into(), options, ..lock };
        assert_eq!([lock, other].map(|it| tenant.status(Operation::Put(it))), [refusal; 2]);
        if refusal == Status::RATE_LIMITED {
            let batch = [Operation::Put(Put { options, ..lock }), put(b"k", b"v")];
            assert_eq!(tenant.send(&[Outgoing::Batch(&batch)])[0].0, refusal);
        }
        let options = write(&mut tenant, Operation::Put(Put { options, ..lock }));
        write(
            &mut tenant,
            Operation::Delete(Delete {
                token: lock.token,
                namespace: LIMITED,
                key: b"lock",
                options,
            }),
        );
    }
}

#[test]
fn storage_quota_does_not_count_siblings_that_are_gone() {
    let settings = Settings { mode: Some(Mode::Siblings), ..Settings::default() };
    let quota = Quota { stored_bytes: 1_000, ..Quota::default() };
    let mut tenant = Tenant::with_settings(quota, &settings);
    let Operation::Put(large) = put(b"large", &[7; 1_000]) else { unreachable!("it is a put") };
    let expiring = Put { ttl: Ttl::Millis(90_000), ..large };
    assert_eq!(tenant.status(Operation::Put(expiring)), Status::OK);
    tenant.wait(60_000 * MS);
    assert_eq!(tenant.status(put(b"k", b"v")), Status::FULL);
    tenant.wait(60_000 * MS);
    assert_eq!((tenant.numbers().stored_bytes, tenant.status(put(b"k", b"v"))), (0, Status::OK));
}

impl Tenant {
    fn change_schema<T>(&mut self, change: impl FnOnce(&mut Schema) -> T) -> T {
        let mut schema = Schema::clone(&self.world.server.cx.schema);
        let changed = change(&mut schema);
        self.world.server.set_schema(Rc::new(schema));
        changed
    }

    fn set_feed(&mut self, name: &str, retention_ms: u64) {
        self.change_schema(|it| it.set_feed(name, retention_ms, WallMicros(1)).unwrap());
    }

    /// Writes keys past the quota, or deletes them if there is no value.
    fn store(
        &mut self,
        namespace: NamespaceId,
        keys: impl IntoIterator<Item = Vec<u8>>,
        value: Option<&[u8]>,
        ttl_ms: u64,
    ) {
        use annulus_engine::shard::{Condition, Merge, Mutation};
        let (shard, runtime) = (self.world.server.cx.store.clone(), self.world.executor.runtime());
        for key in keys {
            let mutation = Mutation {
                token: Token::of(namespace, &key, 3),
                namespace,
                merge: Merge::LastWriteWins,
                key: &key,
                value: value.map(Into::into),
                expiry_ms: if ttl_ms == 0 { 0 } else { runtime.wall().as_millis() + ttl_ms },
                context: None,
                condition: Condition::None,
            };
            while let Err(error) = shard.apply(&mutation, runtime.wall()) {
                assert!(matches!(error, annulus_engine::Error::Busy { .. }), "{error}");
                self.world.executor.run_for_nanos(10 * MS);
            }
        }
    }

    fn flush(&mut self) {
        self.wait(100 * MS);
        self.world.executor.run(self.world.server.cx.store.flush()).unwrap();
    }
}

#[test]
fn storage_quota_counts_only_the_live_items_of_a_large_group() {
    let mut tenant = Tenant::new(Quota::default());
    let id = tenant.change_schema(|schema| {
        schema.create("chat", &Settings::sloppy(), Compression::Lz4).unwrap();
        crate::metadata::namespaces::enable_items(schema, "chat").unwrap();
        let quota = Quota { stored_bytes: 1 << 20, ..Quota::default() };
        schema.set_quota("chat", quota.into()).unwrap();
        schema.by_name("chat").unwrap().id
    });
    tenant.set_feed("chat", 3_600_000);
    let items = |range: std::ops::Range<u32>| {
        range.map(|it| annulus_engine::model::items::item_key(b"room", &it.to_be_bytes()).unwrap())
    };
    let expect = |tenant: &mut Tenant, live: u64, dead: u64| {
        // A count takes many loop iterations.
        (0..1_000).for_each(|_| tenant.wait(30 * MS));
        let QuotaNumbers { stored_bytes, tombstone_bytes, .. } = tenant.numbers();
        let is_near = |found: u64, expected: u64| found.abs_diff(expected) <= expected / 7;
        assert!(is_near(stored_bytes, live * 50), "{stored_bytes} for {live} items");
        assert!(is_near(tombstone_bytes, dead * 26), "{tombstone_bytes} for {dead} items");
    };
    // The shard has too many records to count them all.
    tenant.store(id, items(0..36_000), Some(&[1; 40]), 0);
    expect(&mut tenant, 36_000, 0);
    tenant.store(id, items(0..12_000), Some(&[2; 40]), 50_000);
    expect(&mut tenant, 36_000, 0);
    tenant.wait(30_000 * MS);
    expect(&mut tenant, 24_000, 12_000);
    tenant.store(id, items(12_000..36_000), None, 0);
    expect(&mut tenant, 0, 36_000);
    tenant.set_feed("chat", 10_000);
    expect(&mut tenant, 0, 0);
}

#[test]
fn tombstones_of_a_feed_are_limited_but_existing_keys_can_be_deleted() {
    let mut tenant = Tenant::new(Quota { stored_bytes: 100_000, ..Quota::default() });
    tenant.set_feed("redis-0", 3_600_000);
    let long = |number: u32| format!("{number:0984}").into_bytes();
    assert_eq!(tenant.redis("MSET a 1 b 1 c 1 d 1"), "+OK");
    tenant.store(LIMITED, (0..500).map(long), None, 0);
    tenant.store(LIMITED, (500..1_000).map(long), Some(&[7; 1_000]), 1);
    tenant.wait(30_000 * MS);
    assert_eq!(tenant.numbers().tombstone_bytes, 1_000_000);
    assert_eq!(tenant.status(delete(b"never")), Status::OK);
    tenant.store(LIMITED, (1_000..1_100).map(long), None, 0);
    tenant.flush();
    tenant.wait(30_000 * MS);

    let (status, body) = tenant.send(&[Outgoing::Operation(put(b"k", b"v"))]).remove(0);
    assert!(decode_failure(status, &body).unwrap().message.contains("ns set redis-0 --changes"));
    assert_eq!(tenant.reached(), [QuotaLimit::TombstoneBytes]);
    // Some of these keys pass the filter of a table.
    let absent: Vec<Vec<u8>> = (2_000..2_500).map(|it: u32| it.to_string().into()).collect();
    let deletes: Vec<_> = absent.iter().map(|key| Outgoing::Operation(delete(key))).collect();
    assert!(tenant.send(&deletes).iter().all(|reply| reply.0 == Status::FULL));
    assert_eq!([delete(b"a"), delete(b"a")].map(|it| tenant.status(it)), [Status::OK; 2]);
    assert_eq!(tenant.status(get(b"a")), Status::NOT_FOUND);
    assert_eq!(tenant.redis("RENAME b e|DEL b c|GET c"), "-OOM :2 $-1");
    assert!(tenant.world.server.cx.queue.is_empty());

    tenant.set_feed("redis-0", 10_000);
    tenant.wait(30_000 * MS);
    assert_eq!([put(b"k", b"v"), delete(b"x")].map(|it| tenant.status(it)), [Status::OK; 2]);
}

#[test]
fn expired_values_leave_the_disk_before_the_retention_of_a_feed_ends() {
    let mut tenant = Tenant::new(Quota::default());
    tenant.set_feed("redis-0", 3_600_000);
    let value: Vec<u8> =
        (0..1_000_u32).flat_map(|it| Token::of_key(&it.to_le_bytes(), 1).0.to_le_bytes()).collect();
    tenant.store(LIMITED, (0..200_u8).map(|it| vec![it]), Some(&value), 5_000);
    tenant.flush();
    let before = tenant.world.server.cx.store.stats().table_bytes;
    tenant.wait(60_000 * MS);
    let after = tenant.world.server.cx.store.stats();
    assert!(after.table_bytes < before / 10 && after.table_records == 200, "{before} {after:?}");
}

#[test]
fn flooding_connections_are_paused_and_resumed() {
    let mut tenant = Tenant::new(Quota { requests_per_second: 1, ..Quota::default() });
    let flood = [Outgoing::Operation(get(b"k")); 700];
    tenant.send(&flood);
    assert_eq!(tenant.verdict, Verdict::Keep);
    tenant.send(&flood);
    assert_eq!(tenant.verdict, Verdict::Pause);
    assert_eq!(tenant.redis("GET a|GET b"), "-TRYAGAIN");
    assert_eq!(tenant.sockets.resumed, []);
    tenant.wait(100 * MS);
    assert_eq!(tenant.sockets.resumed, [NATIVE]);
    assert!(!tenant.sockets.out[&REDIS].is_empty(), "the second command is answered");
}

#[test]
fn flooding_connection_that_uses_a_namespace_without_limits_is_not_paused() {
    let mut tenant = Tenant::new(Quota { requests_per_second: 1, ..Quota::default() });
    assert_eq!(tenant.status(get(b"k").with_namespace(NamespaceId(0))), Status::NOT_FOUND);
    for _ in 0..3 {
        tenant.send(&[Outgoing::Operation(get(b"k")); 700]);
        assert_eq!(tenant.verdict, Verdict::Keep);
    }
}
