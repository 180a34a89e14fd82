//! `SimCluster`: complete nodes, with production's shard server, connections and engine, on
//! simulated disks and a simulated network, in one thread from one seed.
//!
//! Invariant: the same options and the same sequence of method calls give the same history.
//! Everything that happens is a step of [`SimCluster::drive`]: one poll of a task, one loop
//! iteration of a shard server, one delivery, one action of a client, in an order that the seed
//! decides.
//! ```text
//! client -- ClientConnection -- bytes in pieces -- ServerConnection -- shard server -- shard -- SimDisk
//!                                       mesh of the node <-- shard server --> Network, other nodes
//! ```
//!
//! `options.rs` has the configuration, `host.rs` one shard, `services.rs` what a node's shards
//! share, `wires.rs` the connections, `client.rs` the clients, `operator.rs` the operators that
//! change namespaces, `nodes.rs` starts, stops and faults of nodes, `members.rs` membership
//! changes, `history_log.rs` the clients' histories, `drive.rs` the event loop, `findings.rs` the checks
//! after a run, `restores.rs` disks restored from a copy, `archives.rs` backups and the archive,
//! `point_in_time.rs` restores of them, `backups.rs` backups as earlier releases make them,
//! `backup_target.rs` their files, `archive_faults.rs` the excuses for refusing them,
//! `redis.rs` the Redis clients, `items.rs` the clients of ordered items, `scripted.rs` clients that are
//! `async` functions, `monitor.rs` the faults and the readiness of nodes.
//! `observer.rs` records what clients cannot see, and `planted.rs` has bugs that test the checkers.
//! `drives.rs` has the faults of single drives, and `hedging.rs` the clients that hedge.
//! `damage.rs` damages files, and `survey.rs` finds the records that a disk still has. `recovery.rs` accepts losses.
//! `logging.rs` prints the nodes' log.
//! Nodes are numbered from 0; as origins of writes, from 1.

mod archive_faults;
mod archives;
mod backup_target;
mod backups;
mod burst;
mod client;
mod damage;
mod drive;
pub(crate) mod driver_support;
mod drives;
mod feed;
mod findings;
mod hedging;
mod history_log;
mod host;
mod items;
mod leases;
pub(crate) mod lockstep;
pub mod logging;
mod members;
mod monitor;
mod nodes;
mod observer;
mod operator;
mod options;
mod planted;
mod point_in_time;
mod recovery;
mod redis;
mod restores;
mod scans;
pub(crate) mod scripted;
mod services;
mod survey;
pub(crate) mod users;
mod watcher;
mod wires;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub use self::scans::ScanMix;
use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;
use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_engine::options::{Durability, Options};
use annulus_engine::runtime::Runtime as _;
use annulus_engine::shard::Shard;
use annulus_engine::sim::{Rng, SimDisk, SimDiskOptions, SimExecutor, SimRuntime};
use annulus_net::wire::status::Status as ReplyStatus;
use annulus_node::ConnectionKey;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metrics::ShardSnapshot;
pub use backup_target::BackupStats;
use client::Client;
pub use damage::{Aim, Damage};
pub use drives::{DriveEvent, DriveStats};
pub use feed::FeedOptions;
use hedging::HedgingClients;
pub use hedging::{AttemptReply, HedgeStats};
use history_log::HistoryLog;
use host::{Common, Host};
use items::ItemClients;
pub(crate) use items::ItemOptions;
pub use leases::LeaseRules;
use operator::Operator;
pub(crate) use options::has_registers;
pub use options::{ClusterOptions, FEW, ITEM_REGISTERS, LWW, REGISTERS, SIBLINGS};
use options::{centres, registers_of, schema};
pub use planted::PlantedBug;
use redis::RedisClients;
pub use redis::RedisOptions;
use restores::DiskCopy;
pub use survey::StoredRecord;
use wires::Streams;

use crate::calls::{CallMix, PlannedCall};
use crate::checker::{Tally, Violation};
use crate::history::{History, Mark, Mode, Rules};
use crate::network::{Network, ShardAddress};
use crate::store::tiny_options;

/// A disk with this capacity refuses new data, and still has room for deletes.
pub const FULL_DISK_BYTES: u64 = 64 << 20;
/// Time for the final reads, in nanoseconds.
const AUDIT_NANOS: u64 = 60_000_000_000;
/// The most disk operations for which a record of the log waits: its write, a sync in progress and the next sync, each
/// of at most two segments. Segments are tiny here, so it can also wait for the creation of two, of six operations each.
const LOG_OPERATIONS_MAX: u64 = 5 + 2 * 6;
const SLOW_DISK_NANOS: u64 = 10_000_000;

struct Node {
    hosts: Vec<Host>,
    files: drives::DriveFiles,
    /// Offset of its wall clock from true time, in microseconds.
    wall_offset: i64,
    paused: bool,
    /// It should run: it was started and not stopped since.
    wanted: bool,
    /// Its disks may fail, which may keep it from starting.
    ailing: bool,
    /// Since when one of its disks has been slow or failing.
    disk_faulty_since: Option<Instant>,
    /// Time of its last change: start, stop, pause, resume, disk trouble.
    disturbed: Instant,
    /// The longest time that an operation of a troubled disk may take, in nanoseconds.
    disk_delay: u64,
    paused_at: Instant,
    /// When its schema last gave the restricted user the right to write.
    restricted_may_write_at: Instant,
}

/// The destination of a connection.
#[derive(Clone, Copy, Debug)]
struct Route {
    client: u32,
    address: ShardAddress,
}

/// A simulated cluster; see the module.
pub struct SimCluster {
    executor: SimExecutor,
    rng: Rng,
    common: Common,
    nodes: Vec<Node>,
    network: Network,
    streams: Streams,
    routes: BTreeMap<ConnectionKey, Route>,
    clients: Vec<Client>,
    hedging: HedgingClients,
    operators: Vec<Operator>,
    redis: RedisClients,
    items: ItemClients,
    feeds: feed::FeedReaders,
    holders: leases::Holders,
    scripted: scripted::Scripted,
    /// The operator that changes membership; none if membership is fixed.
    membership_operator: Option<usize>,
    /// The number of schemas already processed for new and removed members.
    tended: usize,
    /// Number of nodes that were requested to join so far.
    joins_requested: u32,
    mix: CallMix,
    /// Number of data centres.
    centres: usize,
    nodes_per_host: u32,
    /// How clients and operators log in; empty if nobody has to.
    credential: Vec<u8>,
    /// When the last operation of a slow disk will have ended, as far as known.
    settles_at: Instant,
    disk_nanos_max: u64,
    /// By node, an earlier copy of its disks.
    disk_copies: BTreeMap<u32, DiskCopy>,
    /// Nodes whose disks were restored from such a copy.
    restored: BTreeSet<u32>,
    /// Those of them that have not been admitted since, each with the time of its copy.
    unadmitted: BTreeMap<u32, u64>,
    drives: drives::Drives,
    /// The key at which the last damage aimed.
    last_victim: (NamespaceId, Token),
    recovery: recovery::Recovery,
    copies_refused: u64,
    archive: archives::Archive,
    history_log: HistoryLog,
    observer: observer::Observer,
    /// The unproved results of the audits.
    audits: Tally,
    /// Violations that are not found in histories.
    broken: Vec<Violation>,
    /// Log of what happened to the nodes.
    event_log: Vec<(Instant, String)>,
    turns: u64,
}

impl SimCluster {
    /// Creates a cluster of nodes that are down, with empty disks.
    ///
    /// # Panics
    /// When the namespaces cannot be created.
    #[must_use]
    pub fn new(options: &ClusterOptions) -> SimCluster {
        let mut rng = Rng::new(options.seed ^ 0xC105_7E40);
        let executor = SimExecutor::new(rng.next_u64());
        let mut engine = Options {
            partition_bits: options.partition_bits + PLACEMENT_GROUP_BITS,
            ..tiny_options()
        };
        engine.log.durability = options.durability;
        // A slow disk could not create tiny segments as fast as they fill, and records would wait for more than two.
        if options.durability != Durability::Sync && options.disk_nanos_max > SLOW_DISK_NANOS {
            engine.log.segment_size *= 8;
        }
        (engine.space.pace_below, engine.space.refuse_below) = (FULL_DISK_BYTES, FULL_DISK_BYTES);
        if !options.has_cache {
            engine.cache_size = 0;
        }
        engine.replicated = true;
        engine.alone = options.nodes + options.spares == 1;
        let first = Rc::new(schema(options, engine.partition_bits));
        let all = options.nodes + options.spares;
        let common = Common {
            shard_counts: options.shard_counts(),
            options: engine,
            room_bytes_max: options.room_bytes_max,
            rules: options.rules,
            moving_bytes_per_shard: options.moving_bytes_per_shard,
            replace_after: options.replace_after,
            recalls: options.recalls,
            checks_clocks: options.checks_clocks,
            follows_stamps: options.follows_stamps,
            keeps_order: options.keeps_order,
            ingested_bytes_min: options.ingested_bytes_min,
            knows_copies: options.knows_copies,
            knows_log_ends: options.knows_log_ends,
            redis: RedisOptions::default(),
            disabled_feed_rule: None,
            disabled_safety_rule: options.disabled_safety_rule,
            has_separate_drives: options.has_separate_drives,
            is_monitored: options.has_separate_drives,
            has_random_losses: true,
            schemas: (0..all).map(|it| (it < options.nodes).then(|| first.clone())).collect(),
            generations: Rc::new(services::Generations::new(executor.runtime()).into()),
        };
        common.generations.borrow_mut().note(host::node_id(0), &first);
        let mut group = 0;
        let mut host = |node, shard, rng: &mut Rng| {
            let seed = rng.next_u64();
            let disk = disk_options(seed, options.disk_nanos_max);
            let host = Host::new(ShardAddress { node, shard }, group, &executor, disk);
            group += 1;
            host
        };
        let nodes = (0..all)
            .zip(options.shard_counts())
            .map(|(node, shard_count)| Node {
                hosts: (0..shard_count).map(|shard| host(node, shard, &mut rng)).collect(),
                files: drives::DriveFiles::default(),
                wall_offset: 0,
                paused: false,
                wanted: false,
                ailing: false,
                disk_faulty_since: None,
                disturbed: Instant(0),
                disk_delay: 0,
                paused_at: Instant(0),
                restricted_may_write_at: Instant(0),
            })
            .collect();
        let now = executor.runtime().now();
        let credential = match options.users {
            true => users::login(users::DEFAULT_USER).credential(),
            false => Vec::new(),
        };
        let clients = (0..options.clients)
            .map(|number| {
                let (seed, pause_max) = (rng.next_u64(), options.pause_max);
                let mut client = Client::new(number, all, seed, &options.mix, pause_max, now);
                client.scans = options.scans;
                client.keeps_ids = options.keeps_ids;
                client.bursts.clone_from(&options.bursts);
                client.credential.clone_from(&credential);
                client
            })
            .collect();
        let mut operators: Vec<Operator> = (0..options.operators)
            .map(|index| Operator::new(index, all, rng.next_u64(), now))
            .collect();
        let has_membership_operator =
            options.spares > 0 || options.replicas_begin > 0 || options.users;
        let membership_operator = has_membership_operator.then_some(operators.len());
        if membership_operator.is_some() {
            operators.push(Operator::membership_operator(
                options.operators,
                all,
                rng.next_u64(),
                now,
            ));
        }
        operators.iter_mut().for_each(|operator| operator.credential.clone_from(&credential));
        if options.users {
            let index = u32::try_from(operators.len()).expect("a few operators");
            operators.push(Operator::restricted(index, all, rng.next_u64(), now));
        }
        let mut history_log = HistoryLog::default();
        history_log.planted_bug = options.planted_bug;
        if centres(options) > 1 {
            history_log.local_namespaces = vec![LWW, SIBLINGS, FEW];
        }
        let window_nanos = match options.durability {
            Durability::Sync => 0,
            Durability::Periodic { window_ms } => {
                (window_ms + 100) * 1_000_000 + LOG_OPERATIONS_MAX * options.disk_nanos_max
            }
        };
        let rules = |mode| Rules {
            // Any two quorums of one replica intersect.
            replicas: if options.quorums_intersect { 1 } else { options.replicas },
            wall_at_zero_us: executor.runtime().true_wall().0 - now.0 / 1000,
            window_nanos,
            ..Rules::of(mode)
        };
        history_log.add_namespace(LWW, rules(Mode::Lww));
        history_log.add_namespace(SIBLINGS, rules(Mode::Siblings));
        history_log
            .add_namespace(registers_of(&options.mix).unwrap_or(REGISTERS), rules(Mode::Register));
        history_log
            .add_namespace(FEW, Rules { replicas: options.replicas_few, ..rules(Mode::Lww) });
        let mut network = Network::new(rng.next_u64(), options.conditions);
        if options.replicas_far > 0 {
            network.set_far((0..all).filter(|node| node % 2 == 1).collect(), options.far_nanos);
        }
        SimCluster {
            network,
            streams: Streams::new(rng.next_u64(), 400_000, options.gather_nanos),
            routes: BTreeMap::new(),
            executor,
            rng,
            common,
            nodes,
            clients,
            hedging: HedgingClients::new(options),
            operators,
            redis: RedisClients::default(),
            items: ItemClients::default(),
            feeds: feed::FeedReaders::default(),
            holders: leases::Holders::default(),
            scripted: scripted::Scripted::default(),
            membership_operator,
            tended: 0,
            joins_requested: options.nodes,
            mix: options.mix.clone(),
            credential,
            centres: centres(options),
            nodes_per_host: options.nodes_per_host,
            settles_at: now,
            disk_nanos_max: options.disk_nanos_max,
            disk_copies: BTreeMap::new(),
            restored: BTreeSet::new(),
            unadmitted: BTreeMap::new(),
            drives: drives::Drives::default(),
            last_victim: (LWW, Token::MIN),
            recovery: recovery::Recovery::default(),
            copies_refused: 0,
            archive: archives::Archive::default(),
            history_log,
            observer: observer::Observer::default(),
            audits: Tally::default(),
            broken: Vec::new(),
            event_log: Vec::new(),
            turns: 0,
        }
    }

    /// Turns off the faults that no test has injected: refused messages between shards, lost requests of backups, and
    /// the stalls of tiny logs and memtables. Call it before the first node starts.
    pub(crate) fn remove_incidental_faults(&mut self) {
        self.common.has_random_losses = false;
        let (options, usual) = (&mut self.common.options, Options::default());
        options.log.batch_size = usual.log.batch_size;
        options.log.overlap_size = usual.log.overlap_size;
        (options.log.segment_size, options.memtable_size) = (512 << 10, 1 << 20);
        (options.cache_size, options.block_size) = (1 << 20, usual.block_size);
    }

    /// Replaces the schema with which the nodes start.
    pub(crate) fn change_first_schema(&mut self, change: impl FnOnce(Schema) -> Schema) {
        let first = self.common.schemas[0].as_deref().expect("the first node is a member");
        let schema = Rc::new(change(first.clone()));
        self.common.generations.borrow_mut().note(host::node_id(0), &schema);
        self.common.schemas.iter_mut().flatten().for_each(|first| *first = Rc::clone(&schema));
    }

    /// The current virtual time.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.executor.runtime().now()
    }

    /// The number of nodes.
    #[must_use]
    pub fn node_count(&self) -> u32 {
        u32::try_from(self.nodes.len()).expect("a few nodes")
    }

    /// The network between the nodes.
    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// The number of shards of a node.
    #[must_use]
    pub fn shard_count(&self, node: u32) -> u32 {
        self.common.shard_counts[node as usize]
    }

    /// The current disk of a shard; a crash replaces it.
    #[must_use]
    pub fn disk(&self, node: u32, shard: u32) -> &SimDisk {
        &self.nodes[node as usize].hosts[shard as usize].disk
    }

    /// The engine of a running shard.
    ///
    /// # Panics
    /// When the shard is not running.
    #[must_use]
    pub fn shard(&self, node: u32, shard: u32) -> Shard<SimDisk, SimRuntime> {
        self.nodes[node as usize].hosts[shard as usize].shard().expect("a shard that serves")
    }

    /// The metrics of a running shard.
    ///
    /// # Panics
    /// When the shard is not running.
    #[must_use]
    pub fn numbers(&self, node: u32, shard: u32) -> ShardSnapshot {
        self.nodes[node as usize].hosts[shard as usize].snapshot().expect("a shard that serves")
    }

    /// Runs an engine task to completion while everything else continues.
    pub fn run<T>(&self, task: impl Future<Output = T>) -> T {
        self.executor.run(task)
    }

    /// The runtime with the cluster's clock.
    #[must_use]
    pub fn runtime(&self) -> SimRuntime {
        self.executor.runtime()
    }

    /// Makes a node compare all its data with the other replicas; with `scrub` it also reads all
    /// its data.
    pub fn start_repair(&mut self, node: u32, scrub: bool) {
        self.nodes[node as usize].hosts.iter_mut().for_each(|host| host.start_repair(scrub));
    }

    /// Whether all shards of the node are running.
    #[must_use]
    pub fn is_up(&self, node: u32) -> bool {
        self.nodes[node as usize].hosts.iter().all(Host::is_up)
    }

    /// Whether all shards of the node are down.
    #[must_use]
    pub fn is_down(&self, node: u32) -> bool {
        self.nodes[node as usize].hosts.iter().all(Host::is_down)
    }

    /// Adds an entry to the log of what happened to the nodes.
    pub fn note(&mut self, what: String) {
        self.event_log.push((self.now(), what));
    }

    /// The log of what happened to the nodes.
    #[must_use]
    pub fn event_log(&self) -> &[(Instant, String)] {
        &self.event_log
    }

    /// Former name of [`Self::event_log`].
    #[deprecated(note = "renamed to `event_log`")]
    #[must_use]
    pub fn diary(&self) -> &[(Instant, String)] {
        self.event_log()
    }

    /// Number of bursts of operations on one key that clients have sent.
    #[must_use]
    pub fn bursts(&self) -> u64 {
        self.clients.iter().map(|client| client.bursts_made).sum()
    }

    pub(crate) fn hedge_stats(&self) -> HedgeStats {
        self.hedging.stats
    }

    /// Loop iterations of all shard servers so far: equal in two runs of one seed.
    #[must_use]
    pub fn turns(&self) -> u64 {
        self.turns
    }

    /// Replies so far, by status.
    #[must_use]
    pub fn answers(&self) -> &BTreeMap<ReplyStatus, u64> {
        &self.history_log.answers
    }

    /// The histories so far, by namespace.
    pub fn histories(&self) -> impl Iterator<Item = (NamespaceId, &History)> {
        self.history_log.histories()
    }

    /// Like [`Self::quiet`], but only for the clients that read and write single keys.
    pub fn quiet_clients(&mut self) {
        self.clients.iter_mut().for_each(|client| client.is_quiet = true);
        self.hedging.set_quiet(true);
    }

    /// Lets the clients of single keys only read, until they resume.
    pub(crate) fn end_writes(&mut self) {
        self.clients.iter_mut().for_each(|client| client.calls.is_read_only = true);
        self.hedging.set_quiet(true);
    }

    /// Stops clients from starting calls; calls in progress continue.
    pub fn quiet(&mut self) {
        self.quiet_clients();
        self.operators.iter_mut().for_each(|operator| operator.is_quiet = true);
        self.redis.set_quiet(true);
        self.items.set_quiet(true);
        (self.feeds.is_quiet, self.holders.is_quiet) = (true, true);
    }

    /// Lets clients make calls again.
    pub fn resume_clients(&mut self) {
        self.ignore_losses();
        let now = self.now();
        for client in &mut self.clients {
            client.wake(now);
        }
        for operator in &mut self.operators {
            operator.wake(now);
        }
        self.hedging.set_quiet(false);
        self.redis.set_quiet(false);
        self.items.set_quiet(false);
        (self.feeds.is_quiet, self.holders.is_quiet) = (false, false);
        self.resume_feed_readers();
    }

    /// Former name of [`Self::resume_clients`].
    #[deprecated(note = "renamed to `resume_clients`")]
    pub fn unquiet(&mut self) {
        self.resume_clients()
    }

    /// Adds a client that makes these calls on this node, one after another and without retries.
    pub fn begin_calls(&mut self, node: u32, calls: Vec<PlannedCall>) {
        let client = self.new_auditor(node).with_calls(calls);
        self.clients.push(client);
    }

    /// The same for a get that is sent as a scan of all keys.
    pub fn begin_scan(&mut self, node: u32, get: PlannedCall) {
        self.begin_calls(node, vec![get]);
        let client = self.clients.last_mut().expect("it was just added");
        client.scans = Some(ScanMix { one_in: 1, neighbours: 1 << 16 });
    }

    /// Whether no client has a call in progress or will begin one.
    #[must_use]
    pub fn are_clients_idle(&self) -> bool {
        self.clients.iter().all(|client| client.next_at().is_none())
            && self.hedging.next_at().is_none()
    }

    fn new_auditor(&mut self, node: u32) -> Client {
        let number = u32::try_from(self.clients.len()).expect("a few clients");
        let mut auditor = Client::auditor(number, node, self.rng.next_u64(), &self.mix, self.now());
        auditor.credential.clone_from(&self.credential);
        auditor
    }

    /// Reads every key from every node, at every level of the mix, and waits for the replies.
    ///
    /// # Errors
    /// When a read got no result in spite of retries, although no fault is active.
    pub fn audit(&mut self) -> Result<(), String> {
        let now = self.now();
        let drivers = self.clients.len();
        for node in self.member_numbers() {
            let auditor = self.new_auditor(node);
            self.clients.push(auditor);
        }
        let until = now.after_nanos(AUDIT_NANOS);
        let done = |cluster: &SimCluster| {
            cluster.clients[drivers..].iter().all(|client| client.next_at().is_none())
        };
        let ended = self.drive_until(until, done);
        self.clients.truncate(drivers);
        self.count_repeated_reads(now);
        let auditors = drivers..operator::FIRST as usize;
        let is_over = |route: &Route| auditors.contains(&(route.client as usize));
        let over = self.routes.extract_if(.., |_, route| is_over(route));
        for (key, route) in over {
            self.streams.closed_by_client(now, key, route.address);
        }
        self.audit_feeds();
        if ended {
            return Ok(());
        }
        let incomplete = self.incomplete_nodes();
        Err(format!(
            "final reads were not answered; nodes with incomplete replicas: {incomplete:?}"
        ))
    }

    /// When all operations that began on a slow disk have ended: until then a write with an unknown
    /// outcome may still take effect.
    #[must_use]
    pub fn settles_at(&self) -> Instant {
        self.settles_at
    }

    /// Records that all replicas are equal now and nothing is in progress.
    pub fn mark_converged(&mut self) {
        let at = self.now().0;
        self.history_log.mark(Mark::Converged { at });
    }
}

fn disk_options(seed: u64, latency_nanos_max: u64) -> SimDiskOptions {
    SimDiskOptions { latency_nanos_max, ..SimDiskOptions::seeded(seed) }
}
