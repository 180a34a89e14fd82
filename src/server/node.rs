//! State that all threads of a node share: its identity, namespaces and state, and its shards' inboxes.
//!
//! Invariant: no request on the hot path touches anything here. A shard reads one atomic per loop iteration
//! to notice changes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock, mpsc as std_mpsc};
use std::time::Duration;

use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{KnownRings, NodeId};
use annulus_engine::driver::{RingWaker, host_clocks};
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{ClockState, NamespaceId, NodeClock, OriginId, Timestamp, WallMicros};
use annulus_net::driver::{ClientSlots, Detached, Mesh};
use annulus_net::login::Credential;
use annulus_net::wire::status::Status;
use annulus_node::commands::SlowLog;
use annulus_node::metadata::acceptor::Registers;
use annulus_node::metadata::member_commands::ConfiguredLocation;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::users;
use annulus_node::metrics::{
    BackupMetrics, Limits, NodeSnapshot, Process, RowCacheMetrics, SeriesScope, ShardSnapshot,
    TimingMetrics,
};
use annulus_node::{HeartbeatBoard, Load, Message, RedisMapReaders};
use futures_channel::{mpsc, oneshot};
use rustls::ServerConfig;

use crate::error::NodeError;
use crate::node::admission::Admission;
use crate::node::drives::{Drive, FileSystem};
use crate::node::health::ShardHealth;
use crate::node::monitor::Monitor;
use crate::node::skipped::{ListedDrives, SkippedDrives};
use crate::service_error::ServiceError;
use crate::service_manager::ServiceManager;
use crate::settings::{self, Settings};
use crate::tls::security::Security;
use annulus_admin::{Detail, HealthReport, Source};
use annulus_config::Config;

pub(crate) mod addresses;
pub(crate) mod admission;
pub(crate) mod archive_progress;
pub(crate) mod conflict;
mod contacts;
pub(crate) mod data_directory;
pub(crate) mod disk_state;
pub(crate) mod downtime;
pub(crate) mod drive_table;
pub(crate) mod drives;
pub(crate) mod exclusion;
mod gauges;
pub(crate) mod health;
pub(crate) mod linked;
mod lookups;
pub(crate) mod monitor;
mod peer_ips;
pub(crate) mod replacement;
pub(crate) mod requests;
pub(crate) mod skipped;
pub(crate) mod slot_maps;

use contacts::Contacts;
use gauges::Gauges;

/// How long a node that was bootstrapped from a list counts as new. After that its cluster may be in use, so only
/// an operator changes its format version and its placement.
const NEW_MEMBER_AGE_MAX: Duration = Duration::from_secs(600);

/// The identity of a node, from its data directory.
#[derive(Clone)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: u128,
    pub(crate) node: OriginId,
    pub(crate) hash_seed: u64,
    /// Initial partition bits of the ring.
    pub(crate) partition_bits: u32,
    pub(crate) shard_count: u32,
    /// When its oldest shard was created.
    pub(crate) created: WallMicros,
    pub(crate) secret: ContextSecret,
    /// The number with which its cluster was founded.
    pub(crate) founding: u64,
    /// Boot epoch: counts the starts of the node.
    pub(crate) boot_epoch: u64,
    /// Its directory was opened apart from its cluster: it has no peers.
    pub(crate) is_standalone: bool,
}

impl NodeIdentity {
    /// Whether there may be other members.
    pub(crate) fn has_peers(&self) -> bool {
        !self.is_standalone
    }
}

pub(crate) use annulus_node::internal::Phase as State;

/// What shards send to each other.
pub(crate) enum ShardMessage {
    /// A request or an answer.
    Message(Message),
    /// A connection that requested the receiving shard.
    Connection(Detached),
}

/// A request of another thread to a shard.
pub(crate) enum ShardRequest {
    /// Its metrics.
    Snapshot(Detail, mpsc::UnboundedSender<ShardSnapshot>),
    /// A comparison with the other replicas.
    Repair {
        /// Only partitions in which this namespace has records.
        only: Option<NamespaceId>,
        /// Whether to read all records as well.
        scrub: bool,
    },
    /// A compaction of all namespaces, or of this one.
    Compact(Option<NamespaceId>),
    /// The progress of that compaction.
    CompactionProgress(mpsc::UnboundedSender<Option<annulus_engine::shard::CompactionProgress>>),
    /// The keys and partitions with the most load.
    Load(mpsc::UnboundedSender<Load>),
    /// The same for the whole cluster, as the reply to `hot`.
    HotKeys(oneshot::Sender<(Status, Vec<u8>)>),
    /// Its slow log, which it then forgets if the flag is set.
    SlowLog(bool, mpsc::UnboundedSender<SlowLog>),
    /// The reply to a command without arguments.
    Command(&'static str, oneshot::Sender<(Status, Vec<u8>)>),
    /// A snapshot of its files in this directory. The reply has the greatest timestamp that it has used.
    Files(FilesStep, std::path::PathBuf, oneshot::Sender<Result<Timestamp, ServiceError>>),
    /// A step of the series of journals with this name.
    Recorder(String, requests::RecorderRequest),
}

/// What to do with a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FilesStep {
    /// Make one of what there is.
    Make,
    /// Make one, and add later writes.
    Begin,
    /// Make one of later writes only.
    Follow,
    /// End it at this moment.
    End(Timestamp),
    /// Add nothing more: it will be removed.
    Abandon,
}

/// A shard's inbox, for threads outside the mesh.
pub(crate) struct Inbox {
    pub(crate) requests: std_mpsc::Sender<ShardRequest>,
    pub(crate) waker: RingWaker,
}

/// Why the process has to end, if it has.
#[derive(Default)]
struct End {
    /// The node was removed from its cluster.
    is_removed: AtomicBool,
    /// It was removed after it had handed over all its partitions.
    is_decommissioned: AtomicBool,
    /// An operator has asked for it.
    is_requested: AtomicBool,
    /// This process cannot continue in its cluster, and what to start: the cluster was finalized at a level that
    /// this version does not support, or the data directory is a copy.
    outdated: OnceLock<String>,
}

/// This process's part in the creation of its cluster.
#[derive(Default)]
struct BootstrapState {
    /// Whether the node founds a cluster with others that have not agreed on its configured location yet.
    awaits_location: AtomicBool,
    /// Whether this process has created the data directory from a list of several members.
    is_list_member: AtomicBool,
    /// See [`Node::is_provisional`].
    is_provisional: AtomicBool,
}

pub(crate) struct Node {
    config: Arc<Config>,
    pub(super) settings: Settings,
    contacts: Contacts,
    /// The drives without which the node has started.
    pub(super) skipped: SkippedDrives,
    /// The other directories in `data-dir`.
    pub(super) data_dirs: Vec<std::path::PathBuf>,
    /// Those with shards. Set when the start has decided on them.
    pub(super) drives: OnceLock<Vec<Drive>>,
    /// Counts the client connections of all shards.
    client_slots: Arc<ClientSlots>,
    pub(crate) redis_map_readers: Arc<RedisMapReaders>,
    identity: OnceLock<(NodeIdentity, Arc<Mesh<ShardMessage>>)>,
    /// Whether it may take part in its cluster.
    pub(super) admission: Admission,
    /// One per shard, set when their number is known.
    health: OnceLock<Vec<ShardHealth>>,
    state: AtomicU8,
    bootstrap: BootstrapState,
    end: End,
    /// Counts changes of state, namespaces and inboxes.
    changes: AtomicU64,
    schema: RwLock<Arc<Schema>>,
    /// Of the newest schema that was received from the cluster.
    known_rings: RwLock<KnownRings>,
    /// Of the schema with which the shards start. The first shard computes them for all.
    pub(super) first_rings: OnceLock<KnownRings>,
    /// Held while the namespaces are being changed.
    pub(crate) changing: futures_util::lock::Mutex<()>,
    /// The node's acceptor state for registers; `None` before it has its directory.
    pub(crate) registers: futures_util::lock::Mutex<Option<Registers>>,
    /// Size of the tables that only snapshots kept when the latest `compact` began.
    pub(crate) snapshot_bytes_before_compaction: AtomicU64,
    /// Both are set during the start, if backups are configured.
    pub(crate) uploader: OnceLock<annulus_backup::uploader::Uploader>,
    pub(crate) loader: OnceLock<annulus_backup::loader::Loader>,
    pub(super) heartbeats: Arc<HeartbeatBoard>,
    inboxes: RwLock<Vec<Option<Inbox>>>,
    gauges: Gauges,
    monitor: Monitor,
    pub(crate) service_manager: ServiceManager,
    security: Security,
    clock: Arc<NodeClock>,
    started: std::time::Instant,
}

impl Node {
    #[expect(clippy::disallowed_methods, reason = "the node's age, shown to people")]
    pub(crate) fn new(
        config: Arc<Config>,
        source: settings::Source,
        client: SocketAddr,
        peer: SocketAddr,
    ) -> Result<Node, NodeError> {
        let schema = Schema::new(config.compression);
        let (contacts, settings) = (Contacts::new(client, peer), Settings::new(&config, source));
        Ok(Node {
            security: Security::new(&settings, contacts.names(&config))?,
            settings,
            skipped: SkippedDrives::default(),
            data_dirs: vec![config.data_dir.clone()],
            config,
            contacts,
            drives: OnceLock::new(),
            client_slots: Arc::default(),
            redis_map_readers: Arc::default(),
            identity: OnceLock::new(),
            admission: Admission::default(),
            health: OnceLock::new(),
            state: AtomicU8::new(State::Starting as u8),
            bootstrap: BootstrapState::default(),
            end: End::default(),
            changes: AtomicU64::new(1),
            schema: RwLock::new(Arc::new(schema)),
            known_rings: RwLock::default(),
            first_rings: OnceLock::new(),
            changing: futures_util::lock::Mutex::new(()),
            registers: futures_util::lock::Mutex::new(None),
            snapshot_bytes_before_compaction: AtomicU64::new(0),
            uploader: OnceLock::new(),
            loader: OnceLock::new(),
            heartbeats: Arc::default(),
            inboxes: RwLock::default(),
            gauges: Gauges::default(),
            monitor: Monitor::default(),
            service_manager: ServiceManager::new(),
            clock: Arc::new(NodeClock::new(host_clocks(), ClockState::Right)),
            started: std::time::Instant::now(),
        })
    }

    /// Its faults and its view of the cluster's health.
    pub(crate) fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    /// Sets all directories in `data-dir`, of which the configuration names only the primary one.
    pub(crate) fn with_data_dirs(self, listed: ListedDrives) -> Node {
        Node { data_dirs: listed.usable, skipped: SkippedDrives::new(listed.skipped), ..self }
    }

    /// Its certificates, and whose it accepts.
    pub(super) fn security(&self) -> &Security {
        &self.security
    }

    /// Counts the client connections of all shards.
    pub(super) fn client_slots(&self) -> &Arc<ClientSlots> {
        &self.client_slots
    }

    /// As at the start.
    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// With what has changed since.
    pub(crate) fn live_config(&self) -> Arc<Config> {
        self.settings.config()
    }

    /// The wall clock of all shards.
    pub(crate) fn clock(&self) -> &Arc<NodeClock> {
        &self.clock
    }

    /// The error of the host's clock, in microseconds; 0 if it is right.
    pub(crate) fn clock_off_us(&self) -> i64 {
        match self.clock.state() {
            ClockState::Off(micros) => micros,
            ClockState::Right | ClockState::Unknown => 0,
        }
    }

    fn limits(&self) -> Limits {
        let shards = self.identity().map_or(1, |identity| identity.shard_count);
        let connections = self.config.budget(shards).map_or(0, |budget| budget.connections_max);
        Limits {
            connections: connections.into(),
            memory_bytes: self.config.memory,
            open_files: self.config.open_files.unwrap_or(0),
        }
    }

    /// Whether no shard may serve until all have opened, as when the next start could still discard the data directory.
    pub(super) fn is_provisional(&self) -> bool {
        self.bootstrap.is_provisional.load(Ordering::Acquire)
    }

    pub(super) fn set_provisional(&self, is_provisional: bool) {
        self.bootstrap.is_provisional.store(is_provisional, Ordering::Release);
    }

    /// Records that the node founds a cluster with others in this start.
    pub(super) fn note_bootstrap(&self) {
        self.bootstrap.awaits_location.store(true, Ordering::Release);
    }

    /// Records that this process has created the data directory from a list of several members.
    pub(super) fn note_list_member(&self) {
        self.bootstrap.is_list_member.store(true, Ordering::Release);
    }

    /// Whether that was so recently that the cluster may count as new.
    pub(super) fn is_new_list_member(&self) -> bool {
        self.bootstrap.is_list_member.load(Ordering::Acquire)
            && self.started.elapsed() < NEW_MEMBER_AGE_MAX
    }

    /// Ends the founding if the topology has the configured location: from then on it determines the node's
    /// weight.
    pub(super) fn end_bootstrap(&self) {
        if self.is_bootstrapping() && self.identity().is_some() && self.is_placed() {
            self.bootstrap.awaits_location.store(false, Ordering::Release);
        }
    }

    pub(super) fn is_bootstrapping(&self) -> bool {
        self.bootstrap.awaits_location.load(Ordering::Acquire)
    }

    /// The location of the node, as configured at this start. Its weight counts until the topology has it
    /// once; from then on `annulus weight` changes it.
    pub(super) fn wanted_place(&self) -> ConfiguredLocation {
        let place = self.config.place.clone();
        ConfiguredLocation { weight: place.weight.filter(|_| self.is_bootstrapping()), ..place }
    }

    /// Whether the topology has the configured location of the node.
    pub(super) fn is_placed(&self) -> bool {
        let schema = self.schema();
        let own = self.identity().map(|identity| NodeId::from(identity.node));
        let known = schema.map().zip(own).and_then(|(map, own)| map.member(own));
        known.is_none_or(|member| self.wanted_place().is_as_in(&member.info))
    }

    pub(crate) fn set_identity(&self, identity: NodeIdentity, mesh: Arc<Mesh<ShardMessage>>) {
        let _ = self.health.set((0..identity.shard_count).map(|_| ShardHealth::new()).collect());
        // Set once, by the main thread.
        let _ = self.identity.set((identity, mesh));
        self.changed();
    }

    pub(crate) fn identity(&self) -> Option<&NodeIdentity> {
        self.identity.get().map(|(identity, _)| identity)
    }

    pub(crate) fn mesh(&self) -> Option<&Arc<Mesh<ShardMessage>>> {
        self.identity.get().map(|(_, mesh)| mesh)
    }

    /// The state of each shard; empty until their number is known.
    pub(crate) fn health(&self) -> &[ShardHealth] {
        self.health.get().map_or(&[], Vec::as_slice)
    }

    /// Whether no shard has a request of its own any more.
    pub(crate) fn is_drained(&self) -> bool {
        self.health().iter().all(ShardHealth::is_drained)
    }

    pub(crate) fn state(&self) -> State {
        match self.state.load(Ordering::Acquire) {
            0 => State::Starting,
            1 => State::Serving,
            _ => State::Draining,
        }
    }

    pub(crate) fn set_state(&self, state: State) {
        self.state.store(state as u8, Ordering::Release);
        self.changed();
    }

    pub(crate) fn has_other_members(&self) -> bool {
        self.schema().map().is_some_and(|map| map.members.len() > 1)
    }

    /// Whether the node with this ID was force-removed or is no longer a member.
    pub(crate) fn has_lost_member(&self, id: u32) -> bool {
        let schema = self.schema();
        let Some(map) = schema.map() else { return false };
        map.member(NodeId(id)).is_none_or(|member| member.state == MemberState::Dead)
    }

    /// Whether the cluster has never had another member.
    pub(super) fn was_always_alone(&self) -> bool {
        self.schema().map().is_some_and(|map| map.members.len() == 1 && map.next_id == 2)
    }

    /// Records that the node was removed from its cluster, and has nothing left to do.
    pub(super) fn note_removed(&self) {
        self.end.is_removed.store(true, Ordering::Release);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.end.is_removed.load(Ordering::Acquire)
    }

    pub(super) fn is_decommissioned(&self) -> bool {
        self.end.is_decommissioned.load(Ordering::Acquire)
    }

    /// Records that an operator has asked the node to stop.
    pub(super) fn request_stop(&self) {
        self.end.is_requested.store(true, Ordering::Release);
    }

    pub(super) fn is_to_stop(&self) -> bool {
        self.end.is_requested.load(Ordering::Acquire)
    }

    /// Records why this process cannot continue in its cluster.
    pub(super) fn note_outdated(&self, what: &str) {
        self.end.outdated.get_or_init(|| what.to_owned());
    }

    pub(super) fn outdated(&self) -> Option<&str> {
        self.end.outdated.get().map(String::as_str)
    }

    /// The number of changes so far; a shard reads the details when it differs from last time.
    #[inline]
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    pub(super) fn changed(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
        self.wake_all();
    }

    pub(crate) fn wake_all(&self) {
        for inbox in self.read_inboxes().iter().flatten() {
            inbox.waker.wake();
        }
    }

    pub(crate) fn schema(&self) -> Arc<Schema> {
        Arc::clone(&self.schema.read().expect("no holder of this lock panics"))
    }

    pub(crate) fn set_schema(&self, schema: Schema) {
        self.security.follow(schema.secrets());
        if let Some(own) = self.identity().map(|identity| NodeId::from(identity.node))
            && schema.map().is_some_and(|map| map.is_removed(own))
            && let Some(before) = self.schema().map().and_then(|map| map.member(own))
        {
            let is_leaving = before.state == MemberState::Leaving;
            self.end.is_decommissioned.store(is_leaving, Ordering::Release);
        }
        *self.schema.write().expect("no holder of this lock panics") = Arc::new(schema);
        self.end_bootstrap();
        // There may be new members.
        self.note_names_changed();
        self.changed();
    }

    pub(super) fn known_rings(&self) -> KnownRings {
        self.known_rings.read().expect("no holder of this lock panics").clone()
    }

    /// To be called before the schema that needs them is set.
    pub(super) fn set_known_rings(&self, rings: KnownRings) {
        *self.known_rings.write().expect("no holder of this lock panics") = rings;
    }

    pub(crate) fn join(&self, shard: u32, inbox: Inbox) {
        let mut inboxes = self.inboxes.write().expect("no holder of this lock panics");
        let index = shard as usize;
        if inboxes.len() <= index {
            inboxes.resize_with(index + 1, || None);
        }
        inboxes[index] = Some(inbox);
    }

    fn read_inboxes(&self) -> std::sync::RwLockReadGuard<'_, Vec<Option<Inbox>>> {
        self.inboxes.read().expect("no holder of this lock panics")
    }

    /// Sends a request to each shard, except those that have ended. Returns how many received it.
    pub(crate) fn send_to_all(&self, mut request: impl FnMut(usize) -> ShardRequest) -> usize {
        let count = self.read_inboxes().len();
        (0..count).filter(|index| self.send_to_shard(*index, || request(*index))).count()
    }

    /// The first shard that is not stalled, or else shard 0.
    fn running_shard(&self) -> usize {
        self.health().iter().position(|shard| !shard.is_stalled()).unwrap_or(0)
    }

    /// Whether the login is valid and has this permission on the cluster.
    fn has_permission(&self, login: Credential<'_>, permission: u8) -> bool {
        let is_permitted = |user: &users::User| user.rights.include_on_cluster(permission);
        let is_operator = login.name == users::OPERATOR;
        self.is_valid_login(login)
            && self.schema().user(login.name).map_or(is_operator, is_permitted)
    }

    /// Sends a request to a shard. Returns whether it received it.
    pub(crate) fn send_to_shard(
        &self,
        shard: usize,
        request: impl FnOnce() -> ShardRequest,
    ) -> bool {
        let inboxes = self.read_inboxes();
        let Some(Some(inbox)) = inboxes.get(shard) else { return false };
        let sent = inbox.requests.send(request()).is_ok();
        self.changes.fetch_add(1, Ordering::AcqRel);
        inbox.waker.wake();
        sent
    }
}

impl Source for Node {
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        Some(self.security.for_http())
    }

    fn is_guarded(&self) -> bool {
        self.config.admin_listen.is_some_and(|address| self.settings.is_guarded(address))
    }

    fn may_observe(&self, login: Credential<'_>) -> bool {
        self.has_permission(login, users::cluster_right::OBSERVE)
    }

    fn is_valid_login(&self, login: Credential<'_>) -> bool {
        let (schema, Some(identity)) = (self.schema(), self.identity()) else { return false };
        let now = self.clock.wall_at(host_clocks().steady_us);
        let operators = users::operator_hashes(schema.secrets(), identity.secret);
        users::recognize(&schema, &operators, login, now).is_some()
    }

    fn shard_count(&self) -> usize {
        self.identity().map_or(0, |identity| identity.shard_count as usize)
    }

    fn ask(&self, detail: Detail, reply: mpsc::UnboundedSender<ShardSnapshot>) {
        self.send_to_all(|_| ShardRequest::Snapshot(detail, reply.clone()));
    }

    fn describe(&self) -> NodeSnapshot {
        let identity = self.identity();
        NodeSnapshot {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: identity.map_or(0, |identity| identity.node.0),
            cluster: identity
                .map_or_else(String::new, |identity| format!("{:032x}", identity.cluster)),
            uptime_seconds: self.started.elapsed().as_secs(),
            disk_free_bytes: self.sum_over_drives(FileSystem::free),
            disk_total_bytes: self.sum_over_drives(|it| it.total_bytes),
            disk_level: self.disk_level(),
            process: Process::probe(),
            load_milli: self.load_milli(),
            scale_wanted: self.gauges.scale_wanted.load(Ordering::Relaxed),
            clock_off_us: self.clock_off_us(),
            certificate_seconds: self.security.seconds_left(),
            backup_age_seconds: self.backup_age(),
            limits: self.limits(),
            namespace_names: self.schema().iter().map(|it| (it.id.0, it.name.clone())).collect(),
            shards: Vec::new(),
        }
    }

    fn backup_metrics(&self) -> BackupMetrics {
        let mut backups = BackupMetrics::default();
        (backups.error, backups.archive_lag_seconds) = (self.backup_error(), self.archive_lag());
        backups
    }

    fn row_cache_metrics(&self) -> Vec<&RowCacheMetrics> {
        self.health().iter().map(|shard| &shard.row_cache).collect()
    }

    fn series_scope(&self) -> SeriesScope {
        if self.settings.metrics_per_shard() { SeriesScope::Shard } else { SeriesScope::Node }
    }

    fn timing_metrics(&self) -> TimingMetrics {
        let mut sum = TimingMetrics::default();
        self.health().iter().for_each(|shard| shard.add_timing_to(&mut sum));
        sum
    }

    fn ask_status(&self, reply: oneshot::Sender<(Status, Vec<u8>)>) {
        let mut reply = Some(reply);
        self.send_to_shard(self.running_shard(), || {
            ShardRequest::Command("status", reply.take().expect("asked once"))
        });
    }

    fn ready(&self) -> Result<(), String> {
        self.monitor().unready_reason(self).map_or(Ok(()), Err)
    }

    fn health_report(&self) -> Option<HealthReport> {
        self.monitor().report(self)
    }

    fn is_linearizable(&self, namespace: &str) -> bool {
        let linearizable = annulus_node::metadata::namespaces::Mode::Linearizable;
        self.schema().by_name(namespace).is_some_and(|it| it.mode == linearizable)
    }

    fn request_slow_log(&self, reply: oneshot::Sender<(Status, Vec<u8>)>) {
        self.send_to_shard(self.running_shard(), || ShardRequest::Command("slow", reply));
    }

    fn request_hot_keys(&self, reply: oneshot::Sender<(Status, Vec<u8>)>) {
        self.send_to_shard(self.running_shard(), || ShardRequest::HotKeys(reply));
    }

    fn may_see_keys(&self, login: Option<Credential<'_>>) -> bool {
        let config = &self.config;
        let mut addresses = [
            Some(config.listen),
            config.redis_listen,
            config.redis_cluster_listen,
            config.admin_listen,
        ]
        .into_iter()
        .flatten();
        let is_open =
            !self.schema().requires_login() && !addresses.any(|it| self.settings.is_guarded(it));
        is_open || login.is_some_and(|it| self.has_permission(it, users::cluster_right::ADMIN))
    }
}
