//! The node's services: execute ADMIN commands and STATS for the whole node.
//!
//! Invariant: a change is answered when it is durable and all shards have been notified.

pub(crate) mod compact;

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use annulus_cluster::consensus::{Acceptor, RegisterId};
use annulus_cluster::{KnownRings, NodeId, Partitioning};
use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::io_backend::{IoBackend, fallback_reason};
use annulus_engine::model::WallMicros;
use annulus_engine::runtime::Runtime as _;
use annulus_net::wire::status::Status;
use annulus_node::commands::change::SchemaChange;
use annulus_node::commands::recovery::Membership;
use annulus_node::commands::{
    AdminCommand, ClusterStatus, Command, ConfigSet, GroupRow, HotKeyRow, HotPartitionRow,
    HotReply, HotReport, NodeDetails, NsOutcome, Placement, RepairReply, StatusReply,
    apply_to_namespaces, export_users,
};
use annulus_node::health::Outage;
use annulus_node::metadata::authority::Authority;
use annulus_node::metadata::member_commands::{ConfiguredLocation, Planned};
use annulus_node::metadata::namespaces::{Refusal, Schema};
use annulus_node::metadata::secret::ClusterSecret;
use annulus_node::metadata::upgrade;
use annulus_node::metrics::{CursorLag, NodeSnapshot};
use annulus_node::{AdminJob, HotKey, Load, NodeServices, Recalled, SlowLogs, Vote};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_channel::mpsc;
use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use serde_json::json;

use crate::backup::{files, journal, load, outdated, upload};
use crate::map::ClientEndpoint;
use crate::node::conflict;
use crate::node::monitor::outage_faults;
use crate::node::requests::{Reply, on_a_thread};
use crate::node::{Node, NodeIdentity, ShardRequest, State};
use crate::service_error::ServiceError;
use crate::{snapshots, stalls};
use annulus_admin::{Detail, Source as _};
use annulus_config::cluster_key::random_bytes;

/// How often a command that waits for other shards checks whether they are stalled, in nanoseconds.
const STALL_CHECK_NANOS: u64 = 250_000_000;

const PRIMARY_FAILED: &str = "the drive with this node's votes has failed";

/// The node's services, as one shard uses them.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) node: Arc<Node>,
    pub(crate) disk: RingDisk,
    pub(crate) runtime: ShardRuntime,
}

impl NodeServices for Services {
    fn begin(&self, command: &str, arguments: &str) -> AdminJob {
        match AdminCommand::parse(command, arguments) {
            Ok(command) => self.execute(command),
            Err(error) => Box::pin(std::future::ready(Err((error.status(), error.to_string())))),
        }
    }

    fn execute(&self, command: AdminCommand) -> AdminJob {
        let services = self.clone();
        Box::pin(async move { Ok(services.run_command(command).await?) })
    }

    fn slow_logs_of_shards(&self, reset: bool) -> Option<SlowLogs> {
        let services = self.clone();
        Some(Box::pin(async move {
            services.replies_of_shards(|reply| ShardRequest::SlowLog(reset, reply)).await
        }))
    }

    fn client_address(&self) -> String {
        self.node.client_address()
    }

    fn new_peer_address(&self) -> String {
        self.node.new_peer_address().to_owned()
    }

    fn note_client(&self, node: NodeId, address: &str, shard_count: u32) {
        self.node.note_client(node, ClientEndpoint { address: address.to_owned(), shard_count });
    }

    fn stop(&self) {
        self.node.request_stop();
    }

    fn set_planned_stops(&self, stops: Vec<Planned>) {
        self.node.monitor().set_planned_stops(stops);
    }

    fn planned_stops(&self) -> Vec<Planned> {
        self.node.monitor().planned_stops()
    }

    fn note_moved(&self, node: NodeId, address: &str) {
        self.node.change_addresses(|addresses| addresses.note_moved(node, address));
    }

    fn schema(&self) -> Schema {
        (*self.node.schema()).clone()
    }

    fn apply(&self, change: &SchemaChange, schema: &Schema) -> Result<NsOutcome, (Status, String)> {
        if matches!(change, SchemaChange::Join(_))
            && self.node.identity().is_some_and(|identity| identity.is_standalone)
        {
            return Err(ServiceError::Standalone.into());
        }
        if matches!(change, SchemaChange::Join(_)) && conflict::exists(&self.node) {
            return Err(ServiceError::Conflict.into());
        }
        let mut outcome = change.apply(schema, self.node.config().compression)?;
        if let Some(changed) = outcome.changed.as_mut().filter(|it| change.needs_secret(it)) {
            self.add_secret(changed).map_err(ServiceError::Io)?;
        }
        Ok(outcome)
    }

    fn add_secret(&self, changed: &mut Schema) -> io::Result<()> {
        changed.add_secret(ClusterSecret(random_bytes().map_err(io::Error::other)?));
        Ok(())
    }

    fn vote(&self, wall: WallMicros, request: &[u8]) -> Vote {
        let (services, request) = (self.clone(), request.to_vec());
        Box::pin(async move {
            let dir = services.dir_of_votes().ok_or(PRIMARY_FAILED)?;
            let mut registers = services.node.registers.lock().await;
            let registers = registers.as_mut().ok_or_else(not_started)?;
            let vote = registers.vote(&services.disk, dir, wall, &request).await;
            vote.map_err(|no_vote| no_vote.to_string())
        })
    }

    fn recall(&self, word: Option<Acceptor>) -> Recalled {
        let services = self.clone();
        Box::pin(async move {
            let (dir, register) =
                (services.dir_of_votes().ok_or(PRIMARY_FAILED)?, RegisterId::NAMESPACES);
            let mut registers = services.node.registers.lock().await;
            let registers = registers.as_mut().ok_or_else(not_started)?;
            let has_word = registers.recall(&services.disk, dir, register, word).await;
            has_word.map_err(|no_vote| no_vote.to_string())
        })
    }

    fn adopt_schema(&self, bytes: &[u8]) -> AdminJob {
        let (services, bytes) = (self.clone(), bytes.to_vec());
        Box::pin(async move {
            services.store_newer_schema(&bytes).await?;
            Ok(Vec::new())
        })
    }

    fn wanted_place(&self) -> ConfiguredLocation {
        self.node.wanted_place()
    }

    fn bootstrap_level(&self) -> Option<u16> {
        self.node.is_new_list_member().then(|| self.node.config().levels().highest)
    }

    fn may_lack_data(&self) -> bool {
        self.node.admission.replacement.may_lack_data()
    }

    fn usable_free_bytes(&self) -> Option<u64> {
        self.node.usable_free_bytes()
    }

    fn note_can_vote(&self, shard: u32, generation: u32) {
        self.node.health()[shard as usize].note_can_vote(generation);
    }

    fn accept_loss(&self) {
        self.node.admission.replacement.accept_loss();
    }

    fn is_unconfirmed(&self, shard: u32) -> bool {
        self.node.admission.replacement.is_unconfirmed(shard)
    }

    fn confirm_successor(&self, shard: u32) {
        self.node.confirm_successor(shard);
    }

    fn is_loss_accepted(&self) -> bool {
        self.node.admission.replacement.is_loss_accepted()
    }

    fn accepted_losses(&self) -> u64 {
        self.node.admission.replacement.accepted_losses()
    }

    fn was_down_at(&self, time: annulus_engine::model::Timestamp) -> bool {
        self.node.admission.downtime.contains(time)
    }

    fn has_lost_writes_since(&self, time: annulus_engine::model::Timestamp) -> bool {
        self.node.admission.downtime.has_lost_writes_since(time)
    }

    fn known_rings(&self) -> KnownRings {
        self.node.known_rings()
    }
}

/// Why a node does not vote. No vote is requested before it has its data directory.
fn not_started() -> String {
    ServiceError::Starting.to_string()
}

impl Services {
    /// The primary drive, unless the node continues without it. A vote that waits for that drive holds the lock of the
    /// registers, so call this first.
    fn dir_of_votes(&self) -> Option<&Path> {
        self.node.check_directories();
        self.node.writable_dirs().into_iter().find(|dir| *dir == self.node.config().data_dir)
    }

    /// Stores another node's schema and switches to it, unless this node's is at least as new.
    async fn store_newer_schema(&self, bytes: &[u8]) -> Result<(), ServiceError> {
        let path = self.node.config().data_dir.join(annulus_node::metadata::namespaces::FILE_NAME);
        let schema = Schema::decode(bytes, &path)?;
        if let Err(what) = upgrade::check(schema.level(), self.node.config().levels()) {
            self.node.note_outdated(&what);
            return Err(ServiceError::UnsupportedLevel(what));
        }
        // The shards of a node with a broken disk would never see the schema that removes it.
        let (known, own) =
            (self.node.schema(), self.node.identity().map(|it| NodeId::from(it.node)));
        if self.node.monitor().is_outdated(&known)
            && schema.epoch() > known.epoch()
            && schema.map().zip(own).is_some_and(|(map, own)| map.is_removed(own))
        {
            self.node.note_removed();
        }
        stalls::while_storing(&self.node, &self.runtime, schema.epoch(), self.switch_to(schema))
            .await
    }

    async fn switch_to(&self, mut schema: Schema) -> Result<(), ServiceError> {
        let _one_change_at_a_time = self.node.changing.lock().await;
        if schema.epoch() > self.node.schema().epoch() {
            schema.note_adopted(self.runtime.wall());
            let saved = stalls::save_schema(&self.node, &self.disk, &self.runtime, &schema).await;
            if saved.is_err() && self.node.has_other_members() {
                self.node.monitor().note_unstored_schema(schema.epoch());
                self.node.changed();
            }
            saved?;
            let (copies, known) = (schema.placement_groups(), self.node.known_rings());
            if let Some(map) = schema.map().cloned()
                && let Ok(rings) =
                    on_a_thread(move || Ok(KnownRings::of_map(&map, copies, known))).await
            {
                self.node.set_known_rings(rings);
            }
            self.node.set_schema(schema);
        }
        Ok(())
    }

    /// Sends a request to all shards and returns their replies. It does not wait for stalled shards.
    async fn replies_of_shards<T>(
        &self,
        request: impl Fn(mpsc::UnboundedSender<T>) -> ShardRequest,
    ) -> Vec<T> {
        let (reply, mut receiver) = mpsc::unbounded();
        let (shards, mut replies) = (self.node.send_to_all(|_| request(reply.clone())), Vec::new());
        drop(reply);
        let stalled = || self.node.health().iter().filter(|shard| shard.is_stalled()).count();
        while replies.len() + stalled() < shards {
            let check = self.runtime.sleep_until(self.runtime.now().after_nanos(STALL_CHECK_NANOS));
            match select(receiver.next(), pin!(check)).await {
                Either::Left((Some(reply), _)) => replies.push(reply),
                Either::Left((None, _)) => break,
                Either::Right(_) => {}
            }
        }
        replies
    }

    /// The metrics of all shards.
    async fn numbers(&self) -> NodeSnapshot {
        let mut shards =
            self.replies_of_shards(|reply| ShardRequest::Snapshot(Detail::All, reply)).await;
        shards.sort_by_key(|shard| shard.shard);
        NodeSnapshot { shards, ..self.node.describe() }
    }

    /// The keys and partitions with the most load at this node.
    async fn load_by_key(&self) -> HotReport {
        let loads = self.replies_of_shards(ShardRequest::Load).await;
        let schema = self.node.schema();
        let groups = loads.iter().flat_map(|load| &load.groups);
        let groups =
            groups.filter_map(|it| Some(GroupRow::new(&schema.get(it.namespace)?.name, it)));
        HotReport::new(loads.iter().map(|load| rates_of(load, &schema)), groups.collect())
    }

    async fn run_command(&self, command: AdminCommand) -> Reply {
        if command == AdminCommand::Stats {
            let stats = self.numbers().await.to_json_with(&self.node.backup_metrics());
            return Ok(stats.to_string().into());
        }
        let identity = self.node.identity().ok_or(ServiceError::Starting)?;
        if matches!(
            command,
            AdminCommand::BackupJournal(_) | AdminCommand::Base(Command::BackupBegin(_))
        ) && let Some(outage) = outage_faults(&self.node, &self.node.schema())
            .outage()
            .or(self.node.lacks_only_replicas().then_some(Outage::MissingDrive))
        {
            return Err(ServiceError::Outage(outage));
        }
        match &command {
            AdminCommand::Base(command) => self.execute_base(command, identity).await,
            AdminCommand::UserExport => {
                Ok(json!(export_users(&self.node.schema())).to_string().into())
            }
            AdminCommand::BackupJournal(request) => {
                journal::execute(&self.node, &self.disk, &self.runtime, request).await
            }
            AdminCommand::BackupUpload(request) => {
                upload::execute(&self.node, identity, request).await
            }
            AdminCommand::BackupLoad(request) => load::execute(&self.node, request),
            AdminCommand::Compact(request) => compact::start(&self.node, identity, request).await,
            AdminCommand::CompactStatus => compact::status(&self.node, identity).await,
            // The shard server executes all others.
            other => Err(ServiceError::NotLocal(other.name())),
        }
    }

    async fn execute_base(&self, command: &Command, identity: &NodeIdentity) -> Reply {
        match command {
            Command::Status => {
                let numbers = self.numbers().await;
                let mut reply = StatusReply::of_one(&self.placement(identity), &numbers);
                // `status --wait` waits for the lag, and so until the node has opened all its ports.
                if self.node.state() == State::Starting {
                    reply.nodes[0].as_of_lag_ms = None;
                }
                let mut details = NodeDetails::default();
                details.changes = CursorLag::of(&numbers);
                details.commit = annulus_config::version::commit().map(str::to_owned);
                details.io = Some(IoBackend::current().name().to_owned());
                details.io_fallback = fallback_reason().map(str::to_owned);
                details.backup_error = self.node.backup_metrics().error;
                details.backup = Some(self.node.backup_details());
                details.outdated_backup = outdated::warning(&self.node);
                details.archived = self.node.backups().progress.stored;
                details.quotas_reached = annulus_node::metrics::QuotaLimit::reached_on(&numbers);
                details.value_size_max = Some(self.node.config().value_size_max);
                details.common_options = self.node.settings.common_options();
                details.created_us = Some(identity.created.0);
                details.is_standalone = identity.is_standalone;
                details.faults = self.node.monitor().faults(&self.node);
                details.drives = self.node.drive_statuses();
                details.peer_address = Some(self.node.peer_name());
                details.membership = Some(self.membership());
                details.cpu_percent = Some(self.node.cpu_milli().div_ceil(10));
                details.recent_p99_us = self.node.monitor().recent_p99_us();
                details.lacks_connections = self.node.client_slots().are_exhausted();
                Ok(json!(ClusterStatus::of_one(reply, &details)).to_string().into())
            }
            Command::Repair(query) => {
                let schema = self.node.schema();
                let only = match &query.namespace {
                    None => None,
                    Some(name) => {
                        let missing = || Refusal::NotFound(name.clone());
                        Some(schema.by_name(name).ok_or_else(missing)?.id)
                    }
                };
                self.node.send_to_all(|_| ShardRequest::Repair { only, scrub: query.scrub });
                let reply = RepairReply::of_node(&self.numbers().await);
                Ok(json!(reply).to_string().into())
            }
            Command::RepairStatus => {
                let reply = RepairReply::of_node(&self.numbers().await);
                Ok(json!(reply).to_string().into())
            }
            Command::SnapshotCreate(named) => {
                snapshots::create(&self.node, &self.disk, &self.runtime, &named.name).await
            }
            Command::SnapshotList => snapshots::list(&self.node).await,
            Command::SnapshotDelete(named) => snapshots::delete(&self.node, &named.name).await,
            Command::NsList | Command::UserList => {
                let schema = self.node.schema();
                let listed = apply_to_namespaces(command, &schema, self.node.config().compression);
                match listed {
                    Some(Ok(outcome)) => Ok(outcome.reply.to_string().into()),
                    Some(Err(refusal)) => Err(refusal.into()),
                    None => Err(ServiceError::NotNamespaceCommand),
                }
            }
            Command::CertCa => {
                let schema = self.node.schema();

                let secret = schema.secrets().first().ok_or(ServiceError::NoCertificates)?;
                let authority = Authority::of(secret).and_then(|it| it.certificate());
                let mut reply = json!({ "pem": authority?.pem() });
                if let Some(previous) = schema.secrets().get(1) {
                    let fingerprint = Authority::of(previous)?.fingerprint()?;
                    reply["previous_ca"] = json!(annulus_net::hex::encode(&fingerprint));
                }
                Ok(reply.to_string().into())
            }
            Command::BackupBegin(of) => files::begin_backup(&self.node, of).await,
            Command::BackupEnd(end) => files::end_backup(&self.node, &self.disk, end).await,
            Command::BackupRead(read) => files::read_backup(&self.node, &self.runtime, read).await,
            Command::BackupDrop(of) => files::drop_backup(&self.node, of).await,
            Command::Hot => Ok(json!(self.load_by_key().await).to_string().into()),
            Command::ConfigShow => {
                Ok(json!({ "settings": self.node.settings.shown() }).to_string().into())
            }
            Command::ConfigSet(ConfigSet { name, value }) => {
                // Names of hosts among the options are looked up.
                let (node, option, wanted) = (Arc::clone(&self.node), name.clone(), value.clone());
                on_a_thread(move || Ok(node.settings.set(&option, &wanted)?)).await?;
                self.node.changed();
                Ok(json!({ "name": name, "value": value }).to_string().into())
            }
            // Other nodes take part in these: see the shard server.
            Command::Ring(_)
            | Command::MembersLeave(_)
            | Command::MembersReplace(_)
            | Command::MembersWeigh(_)
            | Command::MembersDrain(_)
            | Command::MembersStop(_)
            | Command::Split
            | Command::NsCreate(_)
            | Command::UserAdd(_)
            | Command::UserRotate(_)
            | Command::UserDrop(_)
            | Command::CertRotate(_)
            | Command::NsSet(_)
            | Command::NsDrop(_)
            | Command::Finalize => Err(ServiceError::NotLocal(command.name())),
        }
    }

    fn membership(&self) -> Membership {
        let mut membership = Membership::of(&self.node.schema());
        // The lock is held while a vote is written, and the status must not wait for the disk.
        membership.has_vote = self.node.registers.try_lock().is_none_or(|registers| {
            registers.as_ref().is_some_and(|it| it.acceptor(RegisterId::NAMESPACES).is_some())
        });
        membership.is_rebuilding = self.may_lack_data();
        membership.has_conflict = conflict::exists(&self.node);
        membership
    }

    fn partitions(&self, identity: &NodeIdentity) -> u32 {
        let cut = Partitioning { bits: identity.partition_bits, splits: 0 };
        let count = self.node.schema().placement_groups().partitions(cut).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    fn placement(&self, identity: &NodeIdentity) -> Placement {
        let config = self.node.config();
        Placement {
            address: self.node.client_address(),
            dc: config.dc.clone(),
            rack: config.rack.clone(),
            state: if self.node.state() == State::Draining { "draining" } else { "up" },
            weight: config.weight,
            partitions: self.partitions(identity),
            level_done: config.levels().highest,
            level: self.node.schema().level(),
        }
    }
}

/// What was counted, a second.
fn rates_of(load: &Load, schema: &Schema) -> HotReply {
    let rate = |count: u64| count as f64 * 1e9 / load.nanos.max(1) as f64;
    let key = |hot: &HotKey| {
        Some(HotKeyRow {
            ns: schema.get(hot.namespace)?.name.clone(),
            key_base64: STANDARD.encode(&hot.key),
            reads: rate(hot.reads),
            writes: rate(hot.writes),
        })
    };
    let partition = |(partition, count): (&u32, &u64)| HotPartitionRow {
        partition: *partition,
        requests: rate(*count),
    };
    HotReply {
        keys: load.keys.iter().filter_map(key).collect(),
        partitions: load.partitions.iter().map(partition).collect(),
        requests: rate(load.partitions.values().sum()),
    }
}
