//! One node of the lockstep cluster: a shard server, the executor of its engine's tasks, and its buffers.
//!
//! Invariant: [`Node::run`] calls the shard server as `src/server/thread/turn.rs` does, and allocates nothing itself
//! once its buffers have grown.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use annulus_cluster::Topology;
use annulus_cluster::rebalance::plan::Rules;
use annulus_cluster::rebalance::window::BYTES_PER_SHARD;
use annulus_engine::disk::Disk as _;
use annulus_engine::identity::Identity;
use annulus_engine::model::{ClockState, Instant, NodeClock};
use annulus_engine::options::Options;
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::shard::Shard;
use annulus_engine::sim::{SimDisk, SimDiskOptions, SimExecutor, SimRuntime, Step};
use annulus_net::server_connection::{ConnectionOptions, ServerInfo};
use annulus_net::wire::hello::{FEATURE_NO_CONTEXT, FEATURE_ONCE, Limits, VERSION, Welcome};
use annulus_node::metadata::namespaces::Schema;
use annulus_node::{
    ConnectionKey, Message, Peers, ReplicationOptions, ShardMap, ShardServer, ShardServerOptions,
    Verdict, Wires,
};

use super::links::{BOOT_EPOCH, Envelopes, FramedLinks};
use super::poll_ready;
use crate::cluster::host::{CLUSTER, SECRET, node_id};
use crate::cluster::monitor::{Drive, Monitor};
use crate::cluster::services::{Generations, Machine, ServicesOf, SharedServices, SimServices};
use crate::history::origin_of;
use crate::workload::HASH_SEED;

/// Keys that are prefetched together, as in the server.
const PREFETCHED_KEYS: usize = 64;

/// What a client's connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Native,
    Redis,
}

/// The buffers of a client's connection.
#[derive(Default)]
pub(super) struct Socket {
    pub(super) input: Vec<u8>,
    pub(super) out: Vec<u8>,
}

/// The key of a connection is its position.
#[derive(Default)]
pub(super) struct Sockets {
    pub(super) all: Vec<Socket>,
    /// The positions of the sockets with input.
    pub(super) readable: Vec<usize>,
}

pub(super) struct Node {
    pub(super) server: ShardServer<SimDisk, SimRuntime>,
    pub(super) executor: SimExecutor,
    pub(super) disk: SimDisk,
    pub(super) links: FramedLinks,
    pub(super) sockets: Sockets,
    runtime: SimRuntime,
    monitor: Rc<Monitor>,
    envelopes: Envelopes,
    woken: Arc<WakeFlag>,
    /// When the shard server's next time-out is due.
    timeout: Option<Instant>,
}

impl Node {
    /// Starts a node on a new disk, whose operations run on `disks`.
    pub(super) fn open(
        node: u32,
        shard_count: u32,
        schema: &Schema,
        disks: &SimExecutor,
        set_counting: fn(bool) -> bool,
    ) -> Node {
        let map = schema.map().expect("the cluster has members");
        let count = u32::try_from(map.members.len()).expect("a few nodes");
        let executor = SimExecutor::new(u64::from(node));
        let state = if count == 1 { ClockState::Right } else { ClockState::Unknown };
        let clock = Arc::new(NodeClock::new(executor.runtime().host_clocks(), state));
        let runtime = executor.runtime().with_clock(&clock);
        let options = SimDiskOptions { latency_nanos_max: 0, ..SimDiskOptions::default() };
        let disk = SimDisk::new(&disks.runtime(), options);
        disk.exclude_from_meter(set_counting);
        let identity = Identity {
            cluster: CLUSTER,
            node: origin_of(node),
            shard: 0,
            shard_count,
            hash_seed: HASH_SEED,
            partition_bits: map.partition_bits,
            created: runtime.true_wall(),
        };
        let links = FramedLinks::new(&identity, count);
        let opened = Rc::new(RefCell::new(None));
        let opening = open_server(disk.clone(), runtime.clone(), identity, schema.clone());
        let result = Rc::clone(&opened);
        runtime.spawn(Class::Foreground, async move {
            result.replace(Some(opening.await.expect("the disk has no faults")));
        });
        while poll_ready(&executor) | poll_ready(disks) {}
        let (mut server, monitor) = opened.take().expect("a new shard waits only for its disk");
        let woken = Arc::new(WakeFlag(AtomicBool::new(false)));
        server.set_waker(Waker::from(Arc::clone(&woken)));
        let (sockets, envelopes) = (Sockets::default(), Envelopes::default());
        Node {
            server,
            executor,
            disk,
            links,
            sockets,
            runtime,
            monitor,
            envelopes,
            woken,
            timeout: None,
        }
    }

    pub(super) fn dial(&mut self, other: &mut Node, now: Instant) {
        self.links.dial(&mut other.links, now);
        self.server.peer_up(other.server.topology().own(), other.server.map().count());
        self.woken.wake_by_ref();
    }

    /// Whether the node is alone, or has caught up with the others and can vote.
    pub(super) fn is_ready(&self) -> bool {
        self.server.topology().is_alone() || !self.monitor.votes_below.borrow().is_empty()
    }

    /// Accepts a client's connection, and returns the position of its socket.
    pub(super) fn accept(&mut self, protocol: Protocol) -> usize {
        let position = self.sockets.all.len();
        self.sockets.all.push(Socket::default());
        let connection = ConnectionKey(position as u64);
        match protocol {
            Protocol::Native => self.server.accepted(connection),
            Protocol::Redis => self.server.accepted_redis(connection, None, false),
        }
        position
    }

    /// When the node has work without input. It must be idle.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        let Step::Idle(timer) = self.executor.step() else { panic!("a task is ready") };
        timer.into_iter().chain(self.timeout).min()
    }

    /// Runs tasks and loop iterations until a shard's thread would sleep. Returns whether it would have woken up.
    pub(super) fn run(&mut self) -> bool {
        let is_due = poll_ready(&self.executor)
            || self.woken.0.load(Ordering::Relaxed)
            || !self.sockets.readable.is_empty()
            || self.links.has_input()
            || self.timeout.is_some_and(|timeout| timeout <= self.runtime.now());
        if is_due {
            while self.turn() | poll_ready(&self.executor) | self.woken.0.load(Ordering::Relaxed) {}
        }
        is_due
    }

    /// Runs one loop iteration. Returns whether it had work.
    fn turn(&mut self) -> bool {
        self.woken.0.store(false, Ordering::Relaxed);
        let now = self.runtime.now();
        self.server.tick(now);
        self.links.receive(now, &mut self.envelopes);
        let has_input = !self.sockets.readable.is_empty() || !self.envelopes.senders.is_empty();
        self.receive_requests();
        self.receive_messages();
        self.links.log_end = self.server.shard().durable().0;
        let worked = self.server.turn(&mut self.sockets, &mut NoMesh, &mut self.links) || has_input;
        self.links.flush();
        self.server.end_turn();
        if !worked {
            self.server.note_idle();
            self.timeout = self.server.next_timeout();
        }
        worked
    }

    fn receive_requests(&mut self) {
        let (server, Sockets { all, readable }) = (&mut self.server, &mut self.sockets);
        let mut rest = readable.as_slice();
        while !rest.is_empty() {
            let mut count = 0;
            while count < rest.len() && server.prefetch_count() < PREFETCHED_KEYS {
                server.prefetch(&all[rest[count]].input);
                count += 1;
            }
            server.run_prefetch();
            for &position in &rest[..count] {
                let Socket { input, out } = &mut all[position];
                let (connection, unsent) = (ConnectionKey(position as u64), out.len());
                let verdict = match server.is_redis(connection) {
                    true => server.received_redis(connection, input, out, unsent),
                    false => server.received(connection, input, out, unsent),
                };
                assert_eq!(verdict, Verdict::Keep);
                input.clear();
            }
            rest = &rest[count..];
        }
        readable.clear();
    }

    fn receive_messages(&mut self) {
        let (server, Envelopes { bytes, senders }) = (&mut self.server, &mut self.envelopes);
        for part in senders.chunks(PREFETCHED_KEYS) {
            part.iter().for_each(|(_, range)| server.prefetch_peer(&bytes[range.clone()]));
            server.run_prefetch();
            for (from, range) in part {
                server.peer_message(*from, BOOT_EPOCH, &bytes[range.clone()], &mut self.sockets);
            }
        }
        senders.clear();
        bytes.clear();
    }
}

async fn open_server(
    disk: SimDisk,
    runtime: SimRuntime,
    identity: Identity,
    schema: Schema,
) -> annulus_engine::Result<(ShardServer<SimDisk, SimRuntime>, Rc<Monitor>)> {
    let (own, map) = (node_id(identity.node.0 - 1), schema.map().expect("the cluster has members"));
    let mut options = Options {
        partition_bits: identity.partition_bits,
        // A few blocks, so that reads of flushed keys go to the disk.
        cache_size: 32 << 10,
        replicated: true,
        alone: map.members.len() == 1,
        ..Options::default()
    };
    // Holds all records of a run, and takes little time to create.
    options.log.segment_size = if identity.shard_count == 1 { 8 << 20 } else { 4 << 20 };
    disk.create_dir(Path::new("data")).await?;
    let dir = Path::new("data/shard-000");
    let shard = Shard::open(disk.clone(), runtime.clone(), dir, &identity, options, None).await?;
    let generations = Rc::new(RefCell::new(Generations::new(runtime.clone())));
    let shared = SharedServices::default();
    let monitor = Rc::new(Monitor::new(vec![Drive::new(disk, runtime.clone(), vec![0])]));
    let machine = Machine { node: own, monitor, has_outdated_votes: false };
    let services = SimServices::open(&shared, machine, &schema, generations, true).await?;
    let topology = Topology::of_map(own, map, schema.placement_groups());
    let welcome = Welcome {
        version: VERSION,
        partition_bits: u8::try_from(identity.partition_bits).expect("at most 19"),
        shard_count: identity.shard_count,
        shard: 0,
        node: identity.node,
        features: FEATURE_NO_CONTEXT | FEATURE_ONCE,
        cluster: CLUSTER,
        hash_seed: HASH_SEED,
        map_version: 1,
        wall_us: 0,
        limits: Limits::default(),
        runs: Arc::default(),
        nodes: Vec::new(),
        namespaces: Vec::new(),
    };
    let (schema, monitor) = (services.shared_schema(), Rc::clone(&services.monitor));
    let options = ShardServerOptions {
        facts: ServerInfo { welcome, options: ConnectionOptions::default(), gate: None },
        map: ShardMap::new(0, identity.shard_count, identity.partition_bits),
        secret: SECRET,
        schema: Rc::clone(&schema),
        message_memory: 64 << 20,
        services: Rc::new(ServicesOf(services, BYTES_PER_SHARD, None)),
        replication: ReplicationOptions {
            topology: Rc::new(topology.expect("a few equal members have a ring")),
            life: BOOT_EPOCH,
            room_bytes_max: u64::MAX,
            rules: Rules::ALL,
            replace_after: None,
            follows_stamps: true,
        },
    };
    let mut server = ShardServer::new(shard, runtime, options);
    server.set_schema(schema);
    Ok((server, monitor))
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Wires for Sockets {
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        self.all.get_mut(usize::try_from(connection.0).ok()?).map(|socket| &mut socket.out)
    }

    fn unsent(&self, connection: ConnectionKey) -> usize {
        let position = usize::try_from(connection.0).expect("a position");
        self.all[position].out.len()
    }

    fn resume(&mut self, _connection: ConnectionKey) {}

    fn close(&mut self, connection: ConnectionKey) {
        panic!("the node has closed connection {}", connection.0);
    }
}

/// The mesh of a node whose other shards do not run.
struct NoMesh;

impl Peers for NoMesh {
    fn send(&mut self, _shard: u32, message: Message) -> Result<(), Message> {
        assert!(!matches!(message, Message::Request { .. }), "all keys are on the first shard");
        Ok(())
    }
}
