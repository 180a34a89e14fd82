//! One shard of one node: its disk, its shard server, and its pending input.
//!
//! Invariant: the shard server is that of production, and is called as a shard's thread calls it:
//! one loop iteration at a time, inputs first. The output of an iteration is returned to the
//! caller; nothing is delivered within the same iteration.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use annulus_backup::recorder::{Recorder, Rotated, Suspended};
use annulus_cluster::anti_entropy::{Census, PeerShard};
use annulus_cluster::rebalance::plan::Rules;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::Result;
use annulus_engine::disk::Disk as _;
use annulus_engine::identity::Identity;
use annulus_engine::log::OnDamage;
use annulus_engine::model::PartitionId;
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{Instant, NodeClock, WallMicros};
use annulus_engine::options::Options;
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::shard::Shard;
use annulus_engine::sim::{Rng, SimDisk, SimDiskOptions, SimExecutor, SimRuntime};
use annulus_net::server_connection::{ConnectionOptions, ServerInfo};
use annulus_net::wire::boots::{BootInfo, BootList};
use annulus_net::wire::hello::{
    FEATURE_ADD, FEATURE_DEADLINE, FEATURE_GROWTH, FEATURE_ITEMS, FEATURE_ONCE, Limits, VERSION,
    Welcome,
};
use annulus_node::health::Faults;
use annulus_node::internal::{SafetyRule, ShardDirectory};
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metrics::ShardSnapshot;
use annulus_node::{
    ConnectionKey, Lane, Message, ReplicationOptions, ShardMap, ShardServer, ShardServerOptions,
    Verdict, Wires as _,
};

use super::monitor::Monitor;
use super::redis::{RedisOptions, is_redis};
use super::services::{Generations, Machine, ServicesOf, SharedServices, SimServices};
use super::wires::{Input, NodeSet, SimLinks, SimMesh, SimWires};
use crate::history::origin_of;
use crate::network::{Packet, ShardAddress};
use crate::workload::HASH_SEED;

/// The longest time that a clean stop may take, in nanoseconds.
const DRAIN_NANOS: u64 = 10_000_000_000;
/// The shortest time between a start and the creation of a directory that replaces its disk, in microseconds.
const REPLACEMENT_US_MIN: u64 = 2_000_000;
/// Signs contexts on all nodes.
pub(super) const SECRET: ContextSecret = ContextSecret([3, 4]);
pub(super) const CLUSTER: u128 = 7;

pub(super) type SimShard = Shard<SimDisk, SimRuntime>;
type SimShardServer = ShardServer<SimDisk, SimRuntime>;
/// Where a task stores its result.
type Slot<T> = Rc<RefCell<Option<T>>>;
/// The journals of a closed shard, by series.
type SuspendedSeries = Vec<(String, Result<Suspended>)>;

/// The directory of a series' journals.
pub(super) fn journal_dir(series: &str) -> PathBuf {
    Path::new("journals").join(series)
}

/// The state of the shard.
enum Stage {
    Down,
    Opening(Slot<Result<(SimShard, Rc<SimServices>)>>),
    Up(Box<SimShardServer>),
    Draining(Box<SimShardServer>, Instant),
    Closing(Slot<Result<SuspendedSeries>>, SimShard),
}

/// A change of the shard's state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    Opened,
    /// With the error.
    NotOpened(String),
    /// Whether its log was closed properly.
    Stopped(bool),
}

/// Configuration that all hosts of a cluster share.
pub(super) struct Common {
    /// By node.
    pub(super) shard_counts: Vec<u32>,
    pub(super) options: Options,
    pub(super) ingested_bytes_min: Option<u64>,
    /// The hint quota of a shard.
    pub(super) room_bytes_max: u64,
    /// Options for the moves of partitions.
    pub(super) rules: Rules,
    pub(super) moving_bytes_per_shard: u64,
    /// After how many nanoseconds of downtime a node is force-removed.
    pub(super) replace_after: Option<u64>,
    /// Whether a node on a new disk fetches its acceptor state for the namespaces from the other
    /// nodes.
    pub(super) recalls: bool,
    /// Whether nodes check their clocks, and whether they follow timestamps far ahead of them.
    pub(super) checks_clocks: bool,
    pub(super) follows_stamps: bool,
    /// Whether operations of a connection on one key take effect in order.
    pub(super) keeps_order: bool,
    /// Whether a node with restored disks is refused, and whether the end of its log is also
    /// compared.
    pub(super) knows_copies: bool,
    pub(super) knows_log_ends: bool,
    pub(super) redis: RedisOptions,
    pub(super) disabled_feed_rule: Option<annulus_node::FeedRule>,
    pub(super) disabled_safety_rule: Option<SafetyRule>,
    pub(super) has_separate_drives: bool,
    /// Whether nodes detect and gossip their faults.
    pub(super) is_monitored: bool,
    /// Whether some messages between shards are refused, and some requests of backups are lost.
    pub(super) has_random_losses: bool,
    /// By node, its schema on a new disk; none for one that has not joined.
    pub(super) schemas: Vec<Option<Rc<Schema>>>,
    /// All schemas that any node ever had.
    pub(super) generations: Rc<RefCell<Generations>>,
}

/// The output of one loop iteration.
#[derive(Default)]
pub(super) struct TurnOutput {
    pub(super) bytes: Vec<(ConnectionKey, Vec<u8>)>,
    pub(super) closed: Vec<ConnectionKey>,
    pub(super) mesh: Vec<(u32, Message)>,
    /// The node has learned that it was removed from the cluster.
    pub(super) is_removed: bool,
    pub(super) envelopes: Vec<(PeerShard, Lane, Vec<u8>)>,
    /// The last record that was durable in the log when they were written.
    pub(super) log_end: u64,
}

pub(super) struct Host {
    pub(super) address: ShardAddress,
    /// Its task group in the executor.
    pub(super) group: u32,
    pub(super) runtime: SimRuntime,
    pub(super) disk: SimDisk,
    stage: Stage,
    pub(super) recorder: Recorder<SimDisk, SimRuntime>,
    /// Kept from a clean stop until the shard has opened.
    suspended: SuspendedSeries,
    /// The services of its node, while the shard is up, and the change count of the schema that the
    /// shard server last received.
    services: Option<(Rc<SimServices>, u64)>,
    inputs: VecDeque<Input>,
    mesh: VecDeque<Message>,
    packets: VecDeque<Packet>,
    wires: SimWires,
    /// Nodes that the shard server considers reachable.
    links: NodeSet,
    /// The boot epoch of its node.
    pub(super) boot_epoch: u64,
    /// The boots by which restored disks are recognized.
    pub(super) boots: BootInfo,
    pub(super) directory: ShardDirectory,
    /// The greatest sequence with which one of its boot epochs began.
    start_sequence_max: u64,
    /// Whether its disk has missed a start of the node, whose votes it must then not use.
    pub(super) has_outdated_votes: bool,
    /// The creation time of a directory whose log is damaged. An operator starts it with `--accept-loss`.
    pub(super) damaged_log: Option<u64>,
    /// Tables of which some reads return a wrong bit.
    pub(super) flaky_tables: Vec<PathBuf>,
    /// When it next publishes its state.
    pub(super) next_note: Instant,
    /// A loop iteration may have something to do.
    pub(super) dirty: bool,
    /// When the shard server's next time-out is due.
    pub(super) timeout: Option<Instant>,
}

impl Host {
    /// Creates a shard that is down, on a new disk.
    pub(super) fn new(
        address: ShardAddress,
        group: u32,
        executor: &SimExecutor,
        disk: SimDiskOptions,
    ) -> Host {
        let runtime = executor.runtime_of(group);
        // True time, whatever the node's own clock.
        let created = runtime.true_wall();
        let disk = SimDisk::new(&runtime, disk);
        Host {
            address,
            group,
            recorder: Recorder::new(runtime.clone()),
            suspended: Vec::new(),
            runtime,
            disk,
            stage: Stage::Down,
            services: None,
            inputs: VecDeque::new(),
            mesh: VecDeque::new(),
            packets: VecDeque::new(),
            wires: SimWires::default(),
            links: NodeSet::default(),
            boot_epoch: 0,
            boots: BootInfo::default(),
            directory: ShardDirectory { created_us: created.0, boot_epoch: 0 },
            start_sequence_max: 0,
            has_outdated_votes: false,
            damaged_log: None,
            flaky_tables: Vec::new(),
            next_note: Instant(0),
            dirty: false,
            timeout: None,
        }
    }

    /// Gives a shard that is down an empty disk. Returns the time at which its directory is created.
    pub(super) fn replace_disk(&mut self, options: SimDiskOptions) -> WallMicros {
        // Replacing a real drive takes longer than a clock that the other nodes accept can be ahead.
        let earliest_us =
            self.start_sequence_max.max(self.directory.created_us) + REPLACEMENT_US_MIN;
        let created_us = self.runtime.true_wall().0.max(earliest_us);
        self.disk = SimDisk::new(&self.runtime, options);
        self.directory = ShardDirectory { created_us, boot_epoch: 0 };
        self.boots.own = BootList::default();
        WallMicros(created_us)
    }

    pub(super) fn has_damaged_log(&self) -> bool {
        self.damaged_log == Some(self.directory.created_us)
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.stage, Stage::Down)
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.stage, Stage::Up(_))
    }

    pub(super) fn shard(&self) -> Option<SimShard> {
        match &self.stage {
            Stage::Up(server) => Some(server.shard().clone()),
            _ => None,
        }
    }

    /// The shard server, while it runs or drains.
    pub(super) fn server(&self) -> Option<&SimShardServer> {
        match &self.stage {
            Stage::Up(server) | Stage::Draining(server, _) => Some(server),
            _ => None,
        }
    }

    /// The monitor of its node; none if it is not running.
    pub(super) fn monitor(&self) -> Option<Rc<Monitor>> {
        self.services.as_ref().map(|(services, _)| Rc::clone(&services.monitor))
    }

    pub(super) fn note_condition(&mut self, faults: Faults) {
        if let Stage::Up(server) | Stage::Draining(server, _) = &mut self.stage {
            server.note_condition(faults, None);
            self.dirty = true;
        }
    }

    pub(super) fn snapshot(&self) -> Option<ShardSnapshot> {
        match &self.stage {
            Stage::Up(server) => {
                let mut census = Census::default();
                while !server.count(&mut census) {}
                Some(server.snapshot(&census))
            }
            _ => None,
        }
    }

    /// The state of its partition moves.
    pub(super) fn describe_moves(&self) -> String {
        match &self.stage {
            Stage::Up(server) => server.describe_moves(),
            Stage::Draining(server, until) => {
                format!("drains until {} us: {server:?}", until.0 / 1000)
            }
            Stage::Closing(_, shard) => format!("closes: {:?}", shard.closing()),
            Stage::Opening(_) => "opens".to_owned(),
            Stage::Down => "down".to_owned(),
        }
    }

    pub(super) fn start_repair(&mut self, scrub: bool) {
        if let Stage::Up(server) = &mut self.stage {
            server.tick(self.runtime.now());
            server.start_repair(None, scrub);
            self.dirty = true;
        }
    }

    /// The schema of its node; none if it is not running.
    pub(super) fn schema(&self) -> Option<Rc<Schema>> {
        self.services.as_ref().map(|(services, _)| services.shared_schema())
    }

    /// Ends the open journal of a series and opens the next one. The shard must be running.
    pub(super) fn rotate(&mut self, name: &str, dir: &Path, sequence: u64) -> Rotated {
        let (shard, schema) = self.shard().zip(self.schema()).expect("a running shard");
        // A shard's thread, too, applies the node's schema before it handles a request.
        self.recorder.note_schema(&schema);
        self.recorder.rotate(&shard, &schema, (name, dir), sequence).expect("one archiver")
    }

    fn resume_journals(&mut self, shard: &SimShard, schema: &Schema) {
        for (name, suspended) in std::mem::take(&mut self.suspended) {
            let series = (&*name, &*journal_dir(&name));
            // As in production, the archive then counts the node as missing.
            let _ = suspended.and_then(|it| self.recorder.resume(shard, schema, series, it));
        }
    }

    pub(super) fn has_open_vote(&self) -> bool {
        self.services.as_ref().is_some_and(|(services, _)| services.has_open_vote())
    }

    /// Starts to open the shard; the first one to open also opens the node's services.
    pub(super) fn start(
        &mut self,
        common: &Common,
        shared: &SharedServices,
        machine: &Machine,
        clock: &Arc<NodeClock>,
    ) {
        assert!(self.is_down(), "a shard is started when it is down");
        if common.checks_clocks {
            self.runtime = self.runtime.with_clock(clock);
        }
        self.recorder = Recorder::new(self.runtime.clone());
        self.boot_epoch += 1;
        self.directory.boot_epoch = self.boot_epoch;
        let slot = Slot::default();
        let (disk, runtime) = (self.disk.clone(), self.runtime.clone());
        let identity = Identity {
            created: WallMicros(self.directory.created_us),
            ..identity(self.address, common)
        };
        let mut options = common.options;
        // As in production, a node that no other has joined yet opens its shards as the only replica.
        let newest = common.generations.borrow().newest();
        let map = newest.as_ref().or(common.schemas[0].as_ref()).and_then(|it| it.map());
        options.alone |= map.is_some_and(|map| map.members.len() == 1);
        if let Some(durability) = common.redis.others_durability.filter(|_| self.address.node > 0) {
            options.log.durability = durability;
        }
        let (result_slot, shared) = (Rc::clone(&slot), Rc::clone(shared));
        let owner = machine.clone();
        let first = common.schemas[self.address.node as usize].clone();
        let first = first.expect("only members are started");
        let (generations, recalls) = (Rc::clone(&common.generations), common.recalls);
        let ingested_bytes_min = common.ingested_bytes_min;
        let on_damage = if self.has_damaged_log() { OnDamage::Accept } else { OnDamage::Refuse };
        self.runtime.spawn(Class::Foreground, async move {
            let open = async {
                let shard = open(disk, runtime, &identity, options, on_damage).await?;
                if let Some(bytes) = ingested_bytes_min {
                    shard.set_ingested_bytes_min(bytes);
                }
                let services =
                    SimServices::open(&shared, owner, &first, generations, recalls).await?;
                shard.split_to(services.shared_schema().map().map_or(0, |map| map.splits))?;
                Ok((shard, services))
            };
            let opened = open.await;
            *result_slot.borrow_mut() = Some(opened);
        });
        self.stage = Stage::Opening(slot);
    }

    /// Stops at once; tasks in progress are lost. Returns its connections.
    pub(super) fn end(&mut self, executor: &SimExecutor) -> Vec<ConnectionKey> {
        self.suspended = match &self.stage {
            Stage::Closing(slot, _) => slot.take().and_then(Result::ok).unwrap_or_default(),
            _ => Vec::new(),
        };
        (self.stage, self.services) = (Stage::Down, None);
        self.recorder = Recorder::new(self.runtime.clone());
        executor.kill_group(self.group);
        self.inputs.clear();
        self.mesh.clear();
        self.packets.clear();
        self.links = NodeSet::default();
        (self.dirty, self.timeout) = (false, None);
        std::mem::take(&mut self.wires).keys()
    }

    /// Starts a clean stop.
    pub(super) fn drain(&mut self) {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Down) {
            Stage::Up(mut server) => {
                server.drain(&mut self.wires);
                Stage::Draining(server, self.runtime.now().after_nanos(DRAIN_NANOS))
            }
            other => other,
        };
        self.dirty = true;
    }

    /// Checks whether a task of the current stage has ended.
    pub(super) fn poll_stage(&mut self, common: &Common) -> Option<Change> {
        match &self.stage {
            Stage::Opening(slot) => {
                let opened = slot.borrow_mut().take()?;
                match opened {
                    Ok((shard, services)) => {
                        self.damaged_log.take_if(|it| *it == self.directory.created_us);
                        self.begin_boot(shard.recovered().0);
                        self.resume_journals(&shard, &services.shared_schema());
                        let options = self.server_options(common, &services);
                        let mut server = ShardServer::new(shard, self.runtime.clone(), options);
                        server.set_schema(services.shared_schema());
                        server.set_keeps_order(common.keeps_order);
                        server.disable_feed_rule(common.disabled_feed_rule);
                        server.set_redis_mode(common.redis.mode);
                        server.serve_redis_scripts(Arc::clone(&services.scripts));
                        // Sooner than a real node, because most simulated nodes have one or two shards.
                        if server.map().count() > 1 {
                            server.share_heartbeats(Arc::clone(&services.heartbeats));
                        }
                        self.services = Some((Rc::clone(&services), services.changes()));
                        self.stage = Stage::Up(Box::new(server));
                        self.dirty = true;
                        Some(Change::Opened)
                    }
                    Err(error) => {
                        self.stage = Stage::Down;
                        Some(Change::NotOpened(error.to_string()))
                    }
                }
            }
            Stage::Closing(slot, _) => Some(Change::Stopped(slot.borrow().as_ref()?.is_ok())),
            Stage::Down | Stage::Up(_) | Stage::Draining(..) => None,
        }
    }

    /// A shard that is closing accepts no input.
    pub(super) fn takes_input(&self) -> bool {
        matches!(self.stage, Stage::Up(_) | Stage::Draining(..))
    }

    pub(super) fn push_input(&mut self, input: Input) {
        self.inputs.push_back(input);
        self.dirty = true;
    }

    pub(super) fn push_mesh(&mut self, message: Message) {
        self.mesh.push_back(message);
        self.dirty = true;
    }

    pub(super) fn push_parcel(&mut self, packet: Packet) {
        self.packets.push_back(packet);
        self.dirty = true;
    }

    pub(super) fn mesh_waiting(&self) -> usize {
        self.mesh.len()
    }

    /// Runs one iteration of the shard's loop. `reachable`: the nodes with established links.
    pub(super) fn turn(
        &mut self,
        mesh_waiting: &[usize],
        reachable: NodeSet,
        common: &Common,
        rng: &mut Rng,
    ) -> TurnOutput {
        let (server, drain_until) = match &mut self.stage {
            Stage::Up(server) => (server, None),
            Stage::Draining(server, until) => (server, Some(*until)),
            Stage::Down | Stage::Opening(_) | Stage::Closing(..) => {
                self.dirty = false;
                return TurnOutput::default();
            }
        };
        let now = self.runtime.now();
        let log_end = server.shard().durable().0;
        server.tick(now);
        if let Some((services, result_slot)) = &mut self.services
            && *result_slot != services.changes()
        {
            *result_slot = services.changes();
            self.recorder.note_schema(&services.shared_schema());
            server.set_schema(services.shared_schema());
        }
        let is_removed = server.is_removed();
        for input in &self.inputs {
            if let Input::Bytes(key, bytes) = input
                && !is_redis(*key)
            {
                server.prefetch(bytes);
            }
        }
        self.packets.iter().for_each(|packet| server.prefetch_peer(&packet.bytes));
        server.run_prefetch();
        for input in self.inputs.drain(..) {
            take_input(server, &mut self.wires, input);
        }
        for (key, bytes) in self.wires.take_resumed() {
            take_input(server, &mut self.wires, Input::Bytes(key, bytes));
        }
        for message in self.mesh.drain(..) {
            server.message(message, &mut self.wires);
        }
        for node in self.links.differences(reachable) {
            match reachable.contains(node) {
                true => server.peer_up(node, common.shard_counts[node.0 as usize - 1]),
                false => server.peer_down(node),
            }
        }
        self.links = reachable;
        for Packet { from, boot_epoch, bytes, .. } in self.packets.drain(..) {
            let from = PeerShard { node: node_id(from.node), shard: from.shard };
            server.peer_message(from, boot_epoch, &bytes, &mut self.wires);
        }
        let rng = common.has_random_losses.then_some(rng);
        let mut mesh = SimMesh { waiting: mesh_waiting, sent: Vec::new(), rng };
        let mut links = SimLinks { up: reachable, sent: Vec::new() };
        let worked = server.turn(&mut self.wires, &mut mesh, &mut links);
        let (sent, envelopes) = (mesh.sent, links.sent);
        server.end_turn();
        self.start_sequence_max =
            self.start_sequence_max.max(server.shard().start_sequence(PartitionId(0)));
        self.dirty = worked;
        self.timeout = server.next_timeout();
        let (bytes, closed) = self.wires.flush();
        let ready = drain_until.is_some_and(|until| server.is_idle() || now >= until);
        if let Some(until) = drain_until {
            self.timeout = Some(self.timeout.map_or(until, |timeout| timeout.min(until)));
        }
        self.timeout = self.timeout.map(|it| self.runtime.true_instant(it));
        if ready {
            self.close();
        }
        TurnOutput { bytes, closed, mesh: sent, is_removed, envelopes, log_end }
    }

    fn close(&mut self) {
        let Stage::Draining(server, _) = std::mem::replace(&mut self.stage, Stage::Down) else {
            return;
        };
        let shard = server.shard().clone();
        drop(server);
        let slot = Slot::default();
        let (result_slot, closing) = (Rc::clone(&slot), shard.clone());
        let recorder = std::mem::replace(&mut self.recorder, Recorder::new(self.runtime.clone()));
        self.runtime.spawn(Class::Foreground, async move {
            let closed = shard.close().await;
            let suspended = recorder.suspend(&shard).await;
            drop(shard);
            *result_slot.borrow_mut() = Some(closed.map(|()| suspended));
        });
        (self.stage, self.timeout, self.dirty) = (Stage::Closing(slot, closing), None, false);
    }

    fn server_options(&self, common: &Common, services: &Rc<SimServices>) -> ShardServerOptions {
        let Identity { shard_count, partition_bits, hash_seed, node, cluster, .. } =
            identity(self.address, common);
        let welcome = Welcome {
            version: VERSION,
            partition_bits: u8::try_from(partition_bits).expect("at most 19"),
            shard_count,
            shard: self.address.shard,
            node,
            features: FEATURE_ADD
                | FEATURE_DEADLINE
                | FEATURE_GROWTH
                | FEATURE_ONCE
                | FEATURE_ITEMS,
            cluster,
            hash_seed,
            map_version: 1,
            wall_us: 0,
            limits: Limits::default(),
            runs: Arc::default(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
        };
        let schema = services.shared_schema();
        let map = schema.map().expect("each node is a member");
        let own = node_id(self.address.node);
        let topology = Topology::of_map(own, map, schema.placement_groups());
        let default_deadline_ms = common.redis.request_timeout_ms;
        let options = ConnectionOptions { default_deadline_ms, ..ConnectionOptions::default() };
        ShardServerOptions {
            facts: ServerInfo { welcome, options, gate: None },
            map: ShardMap::new(self.address.shard, shard_count, partition_bits),
            secret: SECRET,
            schema: services.shared_schema(),
            message_memory: 4 << 20,
            services: Rc::new(ServicesOf(
                Rc::clone(services),
                common.moving_bytes_per_shard,
                common.disabled_safety_rule,
            )),
            replication: ReplicationOptions {
                topology: Rc::new(topology.expect("a few equal members have a ring")),
                life: self.boot_epoch,
                room_bytes_max: common.room_bytes_max,
                rules: common.rules,
                replace_after: common.replace_after,
                follows_stamps: common.follows_stamps,
            },
        }
    }
}

/// Opens a shard, also on a new disk.
async fn open(
    disk: SimDisk,
    runtime: SimRuntime,
    identity: &Identity,
    options: Options,
    on_damage: OnDamage,
) -> Result<SimShard> {
    disk.create_dir(Path::new("data")).await?;
    disk.sync_dir(Path::new("")).await?;
    Shard::open_with(disk, runtime, &shard_dir(identity), identity, options, None, on_damage).await
}

pub(super) fn shard_dir(identity: &Identity) -> PathBuf {
    Path::new("data").join(format!("shard-{:03}", identity.shard))
}

/// The node's id in the cluster: from 1.
pub(super) fn node_id(node: u32) -> NodeId {
    NodeId(origin_of(node).0)
}

pub(super) fn identity(address: ShardAddress, common: &Common) -> Identity {
    Identity {
        cluster: CLUSTER,
        node: origin_of(address.node),
        shard: address.shard,
        shard_count: common.shard_counts[address.node as usize],
        hash_seed: HASH_SEED,
        partition_bits: common.options.partition_bits,
        created: WallMicros(1),
    }
}

fn take_input(server: &mut SimShardServer, wires: &mut SimWires, input: Input) {
    match input {
        Input::Opened(key) => {
            wires.open(key);
            match is_redis(key) {
                true => server.accepted_redis(key, None, false),
                false => server.accepted(key),
            }
        }
        Input::Closed(key) => {
            wires.forget(key);
            server.closed(key);
        }
        Input::Bytes(key, bytes) => {
            let Some(bytes) = wires.hold(key, bytes) else { return };
            if !wires.is_open(key) {
                return;
            }
            let unsent = wires.unsent(key);
            let Some(out) = wires.out(key) else { return };
            let verdict = match is_redis(key) {
                true => server.received_redis(key, &bytes, out, unsent),
                false => server.received(key, &bytes, out, unsent),
            };
            match verdict {
                Verdict::Keep => {}
                Verdict::Pause => wires.pause(key),
                Verdict::Close => {
                    server.closed(key);
                    wires.close(key);
                }
                Verdict::HandOver { .. } => unreachable!("clients ask for any shard"),
            }
        }
    }
}
