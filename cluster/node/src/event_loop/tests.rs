//! The shard server on a simulated disk; requests come as from another shard of the node.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use annulus_cluster::consensus::Acceptor;
use annulus_cluster::{NodeId, NodeInfo, Weight};
use annulus_engine::disk::Disk;
use annulus_engine::identity::Identity;
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{Instant, NamespaceId, OriginId, Token, WallMicros};
use annulus_engine::options::{Options, SpaceOptions};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_engine::sim::{Fault, Op, Rule, SimDisk, SimDiskOptions, SimExecutor, SimRuntime};
use annulus_net::server_connection::{ConnectionOptions, ServerInfo};
use annulus_net::wire::FrameHeader;
use annulus_net::wire::fields::{Condition, Level, OperationFlags, Ttl};
use annulus_net::wire::frame::{HEADER_SIZE, Opcode};
use annulus_net::wire::hello::{Hello, Limits, VERSION, Welcome};
use annulus_net::wire::operation::{Get, Operation, Put, WriteOptions};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::slices::{FrameWriter, Head};
use annulus_net::wire::status::Status;

use super::*;
use crate::commands::NsOutcome;
use crate::commands::change::SchemaChange;
use crate::context::admin::{AdminJob, Recalled, Vote};
use crate::delivery::answer::ConnectionKey;
use crate::frontend::Verdict;
use crate::metadata::compression::Compression;
use crate::peers::links::{Lane, LinkDown, NoLinks};

/// No connections: all requests come as messages.
struct NoWires;

impl Wires for NoWires {
    fn out(&mut self, _connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        None
    }
    fn unsent(&self, _connection: ConnectionKey) -> usize {
        0
    }
    fn resume(&mut self, _connection: ConnectionKey) {}
    fn close(&mut self, _connection: ConnectionKey) {}
}

/// Collects the replies.
#[derive(Default)]
struct ReplyCollector(BTreeMap<u64, Status>);

impl Peers for ReplyCollector {
    fn send(&mut self, _shard: u32, message: Message) -> Result<(), Message> {
        let Message::Answer { id, status, .. } = message else { return Err(message) };
        assert!(self.0.insert(id, status).is_none(), "request {id} was answered twice");
        Ok(())
    }
}

/// Another shard that accepts requests without a reply, and collects the replies that it gets.
#[derive(Default)]
struct Silent(BTreeMap<u64, Status>);

impl Peers for Silent {
    fn send(&mut self, _shard: u32, message: Message) -> Result<(), Message> {
        if let Message::Answer { id, status, .. } = message {
            assert!(self.0.insert(id, status).is_none(), "request {id} was answered twice");
        }
        Ok(())
    }
}

pub(crate) mod cluster;
pub(crate) mod order;
mod quotas;
mod scripts;

struct NoServices;

impl NodeServices for NoServices {
    fn begin(&self, _command: &str, _arguments: &str) -> AdminJob {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn client_address(&self) -> String {
        String::new()
    }

    fn schema(&self) -> Schema {
        Schema::new(Compression::Lz4)
    }

    fn apply(&self, change: &SchemaChange, schema: &Schema) -> Result<NsOutcome, (Status, String)> {
        change.apply(schema, Compression::Lz4)
    }

    fn vote(&self, _wall: WallMicros, _request: &[u8]) -> Vote {
        Box::pin(std::future::ready(Err("there is no register".to_owned())))
    }

    fn recall(&self, _word: Option<Acceptor>) -> Recalled {
        Box::pin(std::future::ready(Ok(true)))
    }

    fn adopt_schema(&self, _bytes: &[u8]) -> AdminJob {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
}

/// The topology of a single node.
fn alone() -> Topology {
    let node = NodeInfo {
        id: NodeId(1),
        peer: "h:1".to_owned(),
        client: String::new(),
        dc: "dc".to_owned(),
        rack: "rack".to_owned(),
        weight: Weight::ONE,
    };
    Topology::new(NodeId(1), 6, vec![node], [3]).expect("one node")
}

struct World {
    executor: SimExecutor,
    disk: SimDisk,
    server: ShardServer<SimDisk, SimRuntime>,
    collector: ReplyCollector,
    next_id: u64,
}

impl World {
    fn new() -> World {
        World::with_cache(1 << 20)
    }

    fn with_cache(cache_size: usize) -> World {
        World::open(Options { cache_size, ..Options::default() })
    }

    /// Linearizable values have a header only with the sequence numbers of a member.
    fn member() -> World {
        let cache_size = 1 << 20;
        World::open(Options { cache_size, replicated: true, alone: true, ..Options::default() })
    }

    fn open(mut options: Options) -> World {
        let executor = SimExecutor::new(5);
        let runtime = executor.runtime();
        let disk = SimDisk::new(&runtime, SimDiskOptions::default());
        options.partition_bits = 6;
        options.memtable_size = 256 << 10;
        options.log.segment_size = 256 << 10;
        options.space = SpaceOptions { pace_below: 0, refuse_below: 0, reserve: 0 };
        let identity = Identity {
            cluster: 7,
            node: OriginId(1),
            shard: 0,
            shard_count: 1,
            hash_seed: 3,
            partition_bits: 6,
            created: if options.replicated { runtime.true_wall() } else { WallMicros(1) },
        };
        let dir = Path::new("data/shard-000");
        let shard = executor.run(async {
            disk.create_dir(Path::new("data")).await.expect("a new disk");
            disk.sync_dir(Path::new("")).await.expect("a new disk");
            Shard::open(disk.clone(), runtime.clone(), dir, &identity, options, None).await
        });
        let welcome = Welcome {
            version: VERSION,
            partition_bits: 6,
            shard_count: 1,
            shard: 0,
            node: OriginId(1),
            features: 0,
            cluster: 7,
            hash_seed: 3,
            map_version: 1,
            wall_us: 0,
            limits: Limits::default(),
            runs: Arc::default(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
        };
        let options = ShardServerOptions {
            facts: ServerInfo { welcome, options: ConnectionOptions::default(), gate: None },
            map: ShardMap::new(0, 1, 6),
            secret: ContextSecret([1, 2]),
            schema: Rc::new(Schema::new(Compression::Lz4)),
            message_memory: 1 << 20,
            services: Rc::new(NoServices),
            replication: ReplicationOptions {
                topology: Rc::new(alone()),
                life: 1,
                room_bytes_max: 0,
                rules: annulus_cluster::rebalance::plan::Rules::ALL,
                replace_after: None,
                follows_stamps: true,
            },
        };
        let server = ShardServer::new(shard.expect("the shard opens"), runtime, options);
        World { executor, disk, server, collector: ReplyCollector::default(), next_id: 0 }
    }

    fn send_request(&mut self, operation: &Operation<'_>) -> u64 {
        let runtime = self.executor.runtime();
        self.server.tick(runtime.now());
        let body = operation.to_pieces();
        self.next_id += 1;
        let (id, opcode) = (self.next_id, operation.opcode());
        let deadline = runtime.now().after_nanos(60_000_000_000);
        let message = Message::Request { from: 1, id, deadline, opcode, body };
        self.server.message(message, &mut NoWires);
        id
    }

    fn put(&mut self, key: &str, condition: Condition) -> u64 {
        self.put_with(key, Ttl::Never, condition)
    }

    fn put_with(&mut self, key: &str, ttl: Ttl, condition: Condition) -> u64 {
        let key = key.as_bytes();
        self.send_request(&Operation::Put(Put {
            token: Token::of_key(key, 3),
            namespace: NamespaceId(0),
            key,
            value: (&[7; 100]).into(),
            ttl,
            options: WriteOptions { condition, ..WriteOptions::default() },
        }))
    }

    fn get(&mut self, key: &str) -> u64 {
        let key = key.as_bytes();
        self.send_request(&Operation::Get(Get {
            token: Token::of_key(key, 3),
            namespace: NamespaceId(0),
            key,
            level: Level::default(),
            primary: Level::default(),
            max_staleness_ms: 0,
            flags: OperationFlags::default(),
        }))
    }

    /// One loop iteration, then time for the shard's own tasks.
    fn turn(&mut self) -> Instant {
        let runtime = self.executor.runtime();
        self.server.tick(runtime.now());
        self.server.turn(&mut NoWires, &mut self.collector, &mut NoLinks);
        self.executor.run(runtime.sleep_until(runtime.now().after_nanos(300_000)));
        runtime.now()
    }

    fn answer(&mut self, id: u64) -> Status {
        for _ in 0..100_000 {
            if let Some(status) = self.collector.0.remove(&id) {
                return status;
            }
            self.turn();
        }
        panic!("request {id} was not answered");
    }

    fn poisoned(&self) -> u64 {
        self.server.snapshot(&Census::default()).gauges.log_poisoned
    }
}

#[test]
fn cross_shard_timeout_is_may_be_applied_only_for_writes() {
    let mut world = World::new();
    let mut silent = Silent::default();
    let begun = world.executor.runtime().now();
    world.server.tick(begun);
    let late = [
        (Opcode::Get, Status::EXPIRED),
        (Opcode::Scan, Status::EXPIRED),
        (Opcode::Put, Status::MAY_BE_APPLIED),
        (Opcode::Delete, Status::MAY_BE_APPLIED),
    ];
    for (id, (opcode, _)) in (0..).zip(late) {
        let (origin, deadline) = (Origin::Shard { shard: 2, id }, begun.after_nanos(1_000_000));
        let forwarded = world.server.cx.forward(1, opcode, Vec::new().into(), deadline, origin);
        assert!(forwarded.is_ok());
    }
    let runtime = world.executor.runtime();
    while runtime.now().nanos_since(begun) < 100_000_000 {
        world.server.tick(runtime.now());
        world.server.turn(&mut NoWires, &mut silent, &mut NoLinks);
        world.executor.run(runtime.sleep_until(runtime.now().after_nanos(300_000)));
    }
    let answered: Vec<Status> = silent.0.into_values().collect();
    assert_eq!(answered, late.map(|(_, status)| status));
}

#[test]
fn poisoned_log_fails_pending_writes_and_shard_recovers() {
    let mut world = World::new();
    for i in 0..300 {
        let id = world.put(&format!("key{i}"), Condition::Always);
        assert_eq!(world.answer(id), Status::OK);
    }
    // The disk fails for the log, and again when the log is reopened.
    world.disk.inject(Rule::nth(Op::Write, 1, Fault::Eio).on("log/").forever());
    let blind = world.put("blind", Condition::Always);
    let conditional = world.put("conditional", Condition::IfAbsent);
    assert_eq!(world.answer(blind), Status::MAY_BE_APPLIED);
    assert_eq!(world.answer(conditional), Status::MAY_BE_APPLIED);
    assert_eq!(world.poisoned(), 1);
    let begun = world.executor.runtime().now();
    let mut turns = 0;
    while world.executor.runtime().now().nanos_since(begun) < 2_000_000_000 {
        turns += 1;
        if turns % 500 == 0 {
            let (read, absent) = (world.get("key7"), world.get("no such key"));
            let refused = world.put("refused", Condition::Always);
            let refused_too = world.put("refused", Condition::IfAbsent);
            assert_eq!(world.answer(read), Status::OK);
            assert_eq!(world.answer(absent), Status::NOT_FOUND);
            assert_eq!(world.answer(refused), Status::UNAVAILABLE);
            assert_eq!(world.answer(refused_too), Status::UNAVAILABLE);
        }
        world.turn();
    }
    assert_eq!(world.poisoned(), 1);
    world.disk.clear_faults();
    let healed = world.executor.runtime().now();
    while world.poisoned() == 1 {
        let waited = world.turn().nanos_since(healed);
        assert!(waited < 15_000_000_000, "it came not back");
    }
    assert_eq!(world.server.snapshot(&Census::default()).metrics.counters.log_reopened, 1);
    let id = world.put("after", Condition::Always);
    assert_eq!(world.answer(id), Status::OK);
    let id = world.get("refused");
    assert_eq!(world.answer(id), Status::NOT_FOUND);
    for i in 0..300 {
        let id = world.get(&format!("key{i}"));
        assert_eq!(world.answer(id), Status::OK, "key{i}");
    }
}

#[test]
fn expired_value_hides_the_previous_value() {
    let mut world = World::new();
    let now = world.executor.runtime().wall().as_millis();
    for (key, moment, status) in
        [("soon", now + 60_000, Status::OK), ("over", now - 60_000, Status::NOT_FOUND)]
    {
        let before = world.put(key, Condition::Always);
        assert_eq!(world.answer(before), Status::OK);
        let put = world.put_with(key, Ttl::At(moment), Condition::Always);
        assert_eq!(world.answer(put), Status::OK);
        let read = world.get(key);
        assert_eq!(world.answer(read), status, "{key}");
    }
    let never = world.put_with("never", Ttl::At(now + (1 << 46)), Condition::Always);
    assert_eq!(world.answer(never), Status::BAD_REQUEST, "as with a time to live that is too long");
}

#[test]
fn single_log_failure_is_recovered_quickly() {
    let mut world = World::new();
    let id = world.put("before", Condition::Always);
    assert_eq!(world.answer(id), Status::OK);
    world.disk.inject(Rule::nth(Op::Write, 1, Fault::Eio).on(".log"));
    let id = world.put("waits", Condition::Always);
    assert_eq!(world.answer(id), Status::MAY_BE_APPLIED);
    let begun = world.executor.runtime().now();
    while world.poisoned() == 1 {
        world.turn();
    }
    let nanos = world.executor.runtime().now().nanos_since(begun);
    assert!(nanos < 200_000_000, "{nanos}");
    let id = world.get("before");
    assert_eq!(world.answer(id), Status::OK);
    let id = world.put("waits", Condition::Always);
    assert_eq!(world.answer(id), Status::OK);
}

#[test]
fn connection_closed_for_bad_input_leaks_nothing() {
    let mut world = World::new();
    let key = ConnectionKey(7);
    world.server.accepted(key);
    assert_eq!(world.server.load().0, 1);
    let verdict = world.server.received(key, &[0xff; 64], &mut Vec::new(), 0);
    assert_eq!(verdict, Verdict::Close);
    assert_eq!(world.server.load(), (0, 0), "its requests in flight would hold up every stop");
    assert!(world.server.is_idle());
}

#[test]
fn draining_shard_refuses_requests_of_new_connections() {
    let mut world = World::new();
    world.server.drain(&mut NoWires);
    let key = ConnectionKey(7);
    world.server.accepted(key);
    let (mut writer, mut bytes, mut out) = (FrameWriter::default(), Vec::new(), Vec::new());
    for request in [Outgoing::Hello(Hello::default()), Outgoing::Stats] {
        let head = Head { opcode: request.opcode().request(), ..Head::default() };
        let mut body = Vec::new();
        request.encode(&mut body);
        writer.owned_message(&mut bytes, head, body);
    }
    writer.flush_slices(&mut bytes, usize::MAX);
    assert_eq!(world.server.received(key, &bytes, &mut out, 0), Verdict::Keep);
    let mut statuses = Vec::new();
    let mut at = 0;
    while let Some(head) = out[at..].first_chunk::<HEADER_SIZE>() {
        let header = FrameHeader::decode(head, at as u64).expect("a frame");
        statuses.push(header.status());
        at += header.frame_size();
    }
    // The reply to HELLO, CLOSE, and the refusal.
    assert_eq!(statuses, [Status::OK, Status::SHUTTING_DOWN, Status::SHUTTING_DOWN]);
    assert!(world.server.is_idle());
}
