//! ADMIN and STATS: executed by the node's services, answered as JSON.

use std::future::Future;
use std::pin::Pin;

use annulus_cluster::consensus::Acceptor;
use annulus_cluster::{KnownRings, NodeId};
use annulus_engine::disk::Disk;
use annulus_engine::model::WallMicros;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{ShardStats, SpaceLevel};
use annulus_net::wire::hello::{self, NamespaceInfo};
use annulus_net::wire::status::Status;

use crate::commands::change::SchemaChange;
use crate::commands::{AdminCommand, NsOutcome, SlowLog, SlowQuery};
use crate::context::Context;
use crate::metadata::member_commands::{ConfiguredLocation, Planned};
use crate::metadata::namespaces::{Mode, Schema};
use crate::metrics::{Gauges, ReplicationLag, ShardMetrics, ShardSnapshot};

/// A running admin command. Returns its JSON, or a status and a message.
pub type AdminJob = Pin<Box<dyn Future<Output = Result<Vec<u8>, (Status, String)>>>>;

/// This node's vote on a register. Returns the encoded reply, or why there is none.
pub type Vote = Pin<Box<dyn Future<Output = Result<Vec<u8>, String>>>>;

/// Whether this node has acceptor state for a register, or why that is unknown.
pub type Recalled = Pin<Box<dyn Future<Output = Result<bool, String>>>>;

/// The slow logs of the shards of a node.
pub type SlowLogs = Pin<Box<dyn Future<Output = Vec<SlowLog>>>>;

/// The message with which a [`Vote`] or a [`Recalled`] has failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct AcceptorError(pub(crate) String);

/// Executes admin commands: it has access to the whole node, the shard server only to one shard.
pub trait NodeServices {
    /// Starts a command that is given by name; `stats` is the STATS request. The shard server calls this only for
    /// names that it does not know, and through the default of [`NodeServices::execute`].
    fn begin(&self, command: &str, arguments: &str) -> AdminJob;

    /// Starts a command that involves only this node.
    fn execute(&self, command: AdminCommand) -> AdminJob {
        self.begin(command.name(), &command.arguments())
    }

    /// The address at which clients reach this node.
    fn client_address(&self) -> String;

    /// The address at which other nodes reach this node, if it differs from the topology; else empty.
    fn new_peer_address(&self) -> String {
        String::new()
    }

    /// Records another node's client address and number of shards; 0 if that is unknown.
    fn note_client(&self, _node: NodeId, _address: &str, _shard_count: u32) {}

    /// The current namespaces of this node.
    fn schema(&self) -> Schema;

    /// Applies a change to a schema, and does not store the result.
    ///
    /// # Errors
    /// Why it is refused.
    fn apply(&self, change: &SchemaChange, schema: &Schema) -> Result<NsOutcome, (Status, String)>;

    /// Adds a random cluster secret to a changed schema that lacks one.
    ///
    /// # Errors
    /// The source of random numbers has failed.
    fn add_secret(&self, _changed: &mut Schema) -> std::io::Result<()> {
        Ok(())
    }

    /// Replies to a request to this node as an acceptor, once the state behind the reply is durable.
    fn vote(&self, wall: WallMicros, request: &[u8]) -> Vote;

    /// Whether this node has acceptor state for the register of namespaces, without which it does not vote.
    /// If it has none, it starts with `word`.
    fn recall(&self, word: Option<Acceptor>) -> Recalled;

    /// Adopts another node's newer schema.
    fn adopt_schema(&self, bytes: &[u8]) -> AdminJob;

    /// The slow logs of all shards, which then forget them if `reset`. With `None`, the caller uses only its own.
    #[doc(hidden)]
    fn slow_logs_of_shards(&self, _reset: bool) -> Option<SlowLogs> {
        None
    }

    /// Stops the node, as an operator has asked.
    fn stop(&self) {}

    /// Shares the planned stops that shard 0 knows with the other shards.
    fn set_planned_stops(&self, _stops: Vec<Planned>) {}

    /// The planned stops that were last shared. Some may have ended since.
    fn planned_stops(&self) -> Vec<Planned> {
        Vec::new()
    }

    /// Records the peer address that a member reports; empty if the topology is right.
    fn note_moved(&self, _node: NodeId, _address: &str) {}

    /// The location of this node, as configured at its start.
    fn wanted_place(&self) -> ConfiguredLocation {
        ConfiguredLocation::default()
    }

    /// The highest level that this node supports, if this process has recently created its data directory from a
    /// list of members. If all members report one, the cluster is new.
    fn bootstrap_level(&self) -> Option<u16> {
        None
    }

    /// Whether this node may be a replica of data that it has not received, because its data directory may replace
    /// a lost one.
    fn may_lack_data(&self) -> bool {
        false
    }

    /// Whether this shard replaces a lost one that may still return. It must then store nothing.
    #[doc(hidden)]
    fn is_unconfirmed(&self, _shard: u32) -> bool {
        false
    }

    /// Records that other replicas have the data of such a shard, or that an operator accepts its loss.
    #[doc(hidden)]
    fn confirm_successor(&self, _shard: u32) {}

    /// False only in a test that shows what the rule is for.
    #[doc(hidden)]
    fn obeys(&self, _rule: crate::lifecycle::SafetyRule) -> bool {
        true
    }

    /// With several drives, the bytes that the node can store before the first of them is full.
    #[doc(hidden)]
    fn usable_free_bytes(&self) -> Option<u64> {
        None
    }

    /// Records that all members have replied to this shard since its start, and that it has caught up with them.
    /// It can then vote on its partitions in the topology of this generation, also after a restart.
    #[doc(hidden)]
    fn note_can_vote(&self, _shard: u32, _generation: u32) {}

    /// Records that an operator accepts the loss of what only lost replicas had.
    fn accept_loss(&self) {}

    /// Whether [`NodeServices::accept_loss`] was called on this node.
    fn is_loss_accepted(&self) -> bool {
        false
    }

    /// How often it was called. Damage that is found later requires another call.
    #[doc(hidden)]
    fn accepted_losses(&self) -> u64 {
        self.is_loss_accepted().into()
    }

    /// Whether, according to its data directory, the whole node was down at this time.
    #[doc(hidden)]
    fn was_down_at(&self, _time: annulus_engine::model::Timestamp) -> bool {
        false
    }

    /// Whether this node has given up a part of its log since this time.
    #[doc(hidden)]
    fn has_lost_writes_since(&self, _time: annulus_engine::model::Timestamp) -> bool {
        false
    }

    /// Rings that another thread has computed for the newest schema. Missing ones are computed in the shard's
    /// loop.
    fn known_rings(&self) -> KnownRings {
        KnownRings::default()
    }

    /// How many bytes of partitions move to one shard at a time, when this node is the planner.
    fn moving_bytes_per_shard(&self) -> u64 {
        annulus_cluster::rebalance::window::BYTES_PER_SHARD
    }
}

/// The namespaces as HELLO reports them.
pub(crate) fn namespace_infos(schema: &Schema) -> Vec<NamespaceInfo> {
    let mut info: Vec<NamespaceInfo> = schema
        .iter()
        .map(|namespace| NamespaceInfo {
            id: schema.first_id(namespace.id),
            mode: match namespace.mode {
                Mode::Lww => hello::Mode::Lww,
                Mode::Siblings => hello::Mode::Siblings,
                Mode::Linearizable => hello::Mode::Linearizable,
            },
            name: namespace.name.clone(),
        })
        .collect();
    info.sort_by_key(|entry| entry.id);
    info
}

/// What the client connections of a shard currently hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientGauges {
    pub(crate) connections: u64,
    pub(crate) requests_in_flight: u64,
    pub(crate) request_bytes_in_flight: u64,
}

/// One shard's metrics, for other threads.
pub(crate) fn snapshot(
    shard: u32,
    metrics: &ShardMetrics,
    stats: &ShardStats,
    clients: ClientGauges,
    replication_lag: ReplicationLag,
) -> ShardSnapshot {
    let mut metrics = metrics.clone();
    let counters = &mut metrics.counters;
    counters.log_records = stats.log.records;
    counters.log_batches = stats.log.batches;
    counters.log_write_bytes = stats.log.device_bytes;
    counters.flushes = stats.counters.flushes;
    counters.flush_write_bytes = stats.counters.flushed_bytes;
    counters.compactions = stats.compactions;
    counters.compaction_read_bytes = stats.compaction_read_bytes;
    counters.compaction_write_bytes = stats.compacted_bytes;
    counters.log_syncs = stats.log.syncs;
    counters.log_sync_micros = stats.log.sync_nanos / 1000;
    counters.device_reads = stats.counters.blocks_read;
    counters.device_read_micros = stats.counters.block_read_nanos / 1000;
    counters.log_losses = stats.counters.log_losses;
    counters.log_records_lost = stats.counters.log_records_lost;
    counters.device_read_bytes = stats.counters.block_bytes_read;
    counters.cache_hits = stats.cache_hits;
    counters.cache_misses = stats.cache_misses;
    let gauges = Gauges {
        connections: clients.connections,
        requests_in_flight: clients.requests_in_flight,
        request_bytes_in_flight: clients.request_bytes_in_flight,
        memtable_records: stats.memory_keys as u64,
        memtable_bytes: stats.memory_bytes as u64,
        tables: stats.tables as u64,
        table_bytes: stats.table_bytes,
        table_records: stats.table_records,
        compaction_debt_bytes: stats.debt_bytes,
        log_segments: stats.log.segments_live as u64,
        log_replay_bytes: stats.log_replay_bytes,
        log_pending_bytes: stats.log_pending_bytes as u64,
        cache_bytes: stats.cache_bytes as u64,
        pinned_bytes: stats.pinned_bytes as u64,
        ranges_unreadable: stats.ranges_unreadable as u64,
        log_poisoned: u64::from(stats.poisoned.is_some()),
        ..Gauges::default()
    };
    ShardSnapshot { shard, metrics, gauges, standing: replication_lag, ..ShardSnapshot::default() }
}

/// Converts the disk's level for the metrics.
#[must_use]
pub fn disk_level(level: SpaceLevel) -> crate::metrics::DiskLevel {
    use crate::metrics::DiskLevel;
    match level {
        SpaceLevel::Normal => DiskLevel::Ok,
        SpaceLevel::Pace => DiskLevel::Pace,
        SpaceLevel::RefuseData => DiskLevel::Refuse,
        SpaceLevel::Reserve => DiskLevel::Reserve,
    }
}

impl<D: Disk, R: Runtime> Context<D, R> {
    /// The slow log of this shard, with all keys. If `reset`, the shard then forgets it.
    pub(crate) fn slow_log(&self, reset: bool) -> SlowLog {
        let log = self.timings.slow_log(self.network.topology.own(), self.map, &self.schema);
        if reset {
            self.timings.reset_slow_log(self.now);
        }
        log
    }

    /// The same for all shards of this node.
    pub(crate) fn slow_log_of_node(
        &self,
        query: &SlowQuery,
    ) -> impl Future<Output = SlowLog> + use<D, R> {
        let own = || Box::pin(std::future::ready(vec![self.slow_log(query.reset)]));
        let shards = self.services.slow_logs_of_shards(query.reset).unwrap_or_else(|| own());
        let (node, limit) = (self.network.topology.own().0, query.row_limit());
        async move { SlowLog { node, ..SlowLog::default() }.merge(shards.await, limit) }
    }
}
