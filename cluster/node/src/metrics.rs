//! Counters and latencies of a shard, the snapshot that the admin thread gets, and its JSON output;
//! `prometheus.rs` has the text output.
//!
//! Invariant: counting is an addition to a plain integer of the shard's own thread; nothing is shared. A
//! shard replies to a request with a [`ShardSnapshot`], a `Send` copy; the receiver computes the sums. Names
//! of counters are stable: scripts and dashboards use them. Keys, values and seeds never appear here.

mod drives;
mod feed;
mod health;
mod latency;
mod process;
mod prometheus;
mod quota;
mod row_cache;
mod timing;
mod usage;

use std::collections::BTreeMap;

use annulus_cluster::membership::MemberView;
use annulus_engine::io_backend::IoBackend;
use serde::Serialize;
use serde_json::{Map, Value, json};

pub use crate::metrics::drives::DriveStatus;
pub use crate::metrics::feed::CursorLag;
pub use crate::metrics::health::HealthMetrics;
pub use crate::metrics::latency::Latency;
pub use crate::metrics::process::{LOG_LINES_LOST, Process};
#[doc(hidden)]
pub use crate::metrics::prometheus::SeriesScope;
pub use crate::metrics::quota::QuotaLimit;
pub(crate) use crate::metrics::quota::QuotaNumbers;
pub use crate::metrics::row_cache::RowCacheMetrics;
#[doc(hidden)]
pub use crate::metrics::timing::{Stage, TimingMetrics};
pub use crate::metrics::usage::NamespaceNumbers;
pub(crate) use crate::metrics::usage::{StoredSize, Usage};

/// Declares the metrics of a shard once: the struct, how it is summed, and names with help texts.
macro_rules! numbers {
    ($(#[$meta:meta])* $struct:ident, $kind:literal;
     $($(#[doc = $doc:literal])+ $name:ident;)+) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
        pub struct $struct {
            $($(#[doc = $doc])+ pub $name: u64,)+
        }

        impl $struct {
            /// Adds another shard's values.
            pub fn merge(&mut self, other: &$struct) {
                $(self.$name += other.$name;)+
            }

            /// Name, help and value of each.
            pub fn each(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
                [$((stringify!($name), concat!($($doc),+), self.$name)),+].into_iter()
            }
        }
    };
}

numbers! {
    /// Counters of a shard since its start; they only increase.
    Counters, "counter";
    /// Get requests answered, found or not.
    gets;
    /// Get requests that found a value.
    get_hits;
    /// Gets answered without a disk read: from memtables and the cache.
    get_memory_hits;
    /// Put requests answered with success.
    puts;
    /// Delete requests answered with success.
    deletes;
    /// Batches answered.
    batches;
    /// Pages of scans answered.
    scans;
    /// Requests that failed before anything was started.
    errors_not_started;
    /// Requests that failed although the write may have been applied.
    errors_may_be_applied;
    /// Requests refused because a queue was full.
    refused_busy;
    /// Writes refused because the disk is full.
    refused_full;
    /// Requests whose deadline had passed before they were started.
    refused_expired;
    /// Requests passed to another shard of this node.
    hops_out;
    /// Requests received from another shard of this node.
    hops_in;
    /// Connections accepted.
    connections_accepted;
    /// Connections closed because of invalid input or unread replies.
    connections_shed;
    /// Logins refused, of unknown users for example.
    logins_refused;
    /// Bytes received from clients.
    received_bytes;
    /// Bytes sent to clients and other nodes.
    sent_bytes;
    /// Keys and values of acknowledged writes, in bytes.
    user_write_bytes;
    /// Records appended to the commit log.
    log_records;
    /// Batches written to the commit log; each is one device write and sync under `sync`.
    log_batches;
    /// Bytes written to the device for the commit log, padding included.
    log_write_bytes;
    /// Times a shard was reopened after a failed write or sync of its commit log.
    log_reopened;
    /// Memtables flushed to tables.
    flushes;
    /// Bytes written to the device by flushes.
    flush_write_bytes;
    /// Completed compaction steps.
    compactions;
    /// Bytes read from the device by compaction.
    compaction_read_bytes;
    /// Bytes written to the device by compaction.
    compaction_write_bytes;
    /// Syncs of the commit log. A disk write that is durable without a separate sync counts as one.
    log_syncs;
    /// Time spent in syncs of the commit log, in microseconds.
    log_sync_micros;
    /// Reads of table blocks from the device for gets.
    device_reads;
    /// Time spent in device reads for gets, in microseconds.
    device_read_micros;
    /// Bytes read from the device for gets.
    device_read_bytes;
    /// Table lookups that found their block or row in the cache.
    cache_hits;
    /// Table lookups that found neither their block nor their row in the cache.
    cache_misses;
    /// Blocks or records that failed their checksum.
    corruptions;
    /// Damaged parts of the commit log that the operator allowed this start to skip.
    log_losses;
    /// Records in the skipped parts of the commit log, as far as their number is known.
    log_records_lost;
    /// Messages received by the replication of this shard.
    peer_messages;
    /// Messages and records of other nodes that were refused.
    peer_refused;
    /// Requests forwarded to replicas of their keys on other nodes.
    forwarded;
    /// Records that this replica had missed and later fetched from other replicas (catch-up).
    synced_records;
    /// Records repaired here after a comparison with other replicas.
    repaired_records;
    /// Records fetched from another replica because a block could not be read.
    refilled_records;
    /// Ranges that could not be read and were rebuilt.
    ranges_refilled;
    /// Completed comparisons of a partition with another replica.
    repair_rounds;
    /// Comparisons that found a difference: a fault of disk, memory or program.
    repair_faults;
    /// Keys found to differ from another replica that had seen the same writes.
    repair_keys_differing;
    /// Bytes of comparison messages, sent and received, without records.
    repair_bytes;
    /// Bytes read for comparisons and scrubs.
    repair_read_bytes;
    /// Key ranges (Merkle tree leaves), or pieces of tables, read by scrubs.
    scrubbed_leaves;
    /// Table reads for repair or scrubbing that found damage; on a single node, damaged blocks.
    scrub_damaged;
    /// Table reads for repair or scrubbing whose records did not match the stored hashes.
    scrub_mismatches;
    /// Hints for other nodes refused because the hint quota was full.
    hints_refused;
    /// Reads that found a stale replica and repaired it.
    read_repairs;
    /// Attempts at a linearizable operation that lost to a competing attempt on the same key.
    cas_conflicts;
    /// Linearizable keys that this replica read from a majority because a record that it had
    /// fetched from one other replica might have been outdated. This is normal after an outage and
    /// needs no action.
    keys_mended;
    /// Outdated or missing records of linearizable keys that this replica updated from the result
    /// of a majority read. A client's request can cause that read, or the replica can start it to
    /// catch up. In the second case, `annulus_keys_mended_total` rises too. This is normal after an
    /// outage and needs no action.
    keys_learned;
    /// Nanoseconds for which writes were delayed because compaction was behind.
    write_delay_nanos;
    /// Iterations of the shard's loop.
    turns;
    /// Messages sent to shards of other nodes.
    peer_messages_sent;
    /// Messages to shards of other nodes that were dropped: the connection was down, or its queue was full.
    peer_messages_refused;
    /// Messages received from shards of other nodes.
    peer_messages_received;
    /// Bytes received from shards of other nodes.
    peer_received_bytes;
    /// Connections opened to shards of other nodes.
    peer_links_opened;
    /// Connections to shards of other nodes that broke or could not be opened.
    peer_links_broken;
    /// Connections between nodes that were refused or closed for a protocol reason.
    peer_refusals;
    /// Probes sent to other nodes.
    gossip_probes;
    /// Probes without a reply, neither direct nor through another node.
    gossip_probes_failed;
    /// Times this node suspected another node.
    gossip_accusations;
    /// Suspicions withheld because this node itself receives too few replies.
    gossip_withheld;
    /// Suspicions of this node that it refuted.
    gossip_contradictions;
    /// Times a node was declared down.
    gossip_downs;
}

numbers! {
    /// Present state of a shard.
    Gauges, "gauge";
    /// Open client connections.
    connections;
    /// Requests in flight.
    requests_in_flight;
    /// Client requests allowed in flight while the shard is overloaded; 0 if there is no limit.
    requests_allowed;
    /// Bytes of requests and replies in flight.
    request_bytes_in_flight;
    /// Records in memtables.
    memtable_records;
    /// Memory used by memtables, in bytes.
    memtable_bytes;
    /// Live tables.
    tables;
    /// Size of live tables in bytes.
    table_bytes;
    /// Records in live tables, superseded ones included.
    table_records;
    /// Size of tables above the last level, which compaction has still to merge, in bytes.
    compaction_debt_bytes;
    /// Live segments of the commit log.
    log_segments;
    /// Bytes of log that a restart would replay.
    log_replay_bytes;
    /// Bytes appended to the log and not durable.
    log_pending_bytes;
    /// Memory used by cached blocks and rows, in bytes.
    cache_bytes;
    /// Memory used by filters and indexes, in bytes.
    pinned_bytes;
    /// Ranges of tables that compaction skips because it cannot read them.
    ranges_unreadable;
    /// 1 when the commit log is poisoned by a failed write or sync.
    log_poisoned;
    /// Partitions that this node is a replica of.
    partitions_held;
    /// Partitions whose replicas have all seen the same writes.
    partitions_in_sync;
    /// Partitions in which this replica lacks writes that another replica has.
    partitions_behind;
    /// Partitions in which this replica is up to date and another replica lacks writes.
    partitions_ahead;
    /// Partitions with a replica that has not reported its state.
    partitions_unknown;
    /// Partitions for which this node holds hints.
    partitions_hosted;
    /// Bytes of hints held for other nodes.
    hint_bytes;
    /// Hint quota in bytes.
    hint_bytes_max;
    /// Partitions with a range that cannot be read and is not rebuilt.
    partitions_damaged;
    /// Writes that this node lacks.
    writes_lacked;
    /// Catch-up sessions in progress, in which this replica fetches writes that it missed.
    syncs;
    /// Repair pairs: one for each partition of this shard and each other replica of that partition.
    repair_pairs;
    /// Repair pairs (a partition and another replica) whose last comparison was complete.
    repair_checked;
    /// Repair pairs (a partition and another replica) whose last comparison found a difference.
    repair_differing;
    /// Comparisons in progress.
    repair_open;
    /// Key ranges (Merkle tree leaves) that must be read before repair can compare them.
    repair_dirty_leaves;
    /// Memory used by the Merkle trees with which repair compares replicas, in bytes.
    repair_tree_bytes;
    /// Key ranges (Merkle tree leaves) that a requested scrub has still to read.
    scrub_demanded;
    /// Bytes that a requested scrub has still to read, on a single node.
    scrub_bytes_left;
    /// Open connections to shards of other nodes.
    peer_links_up;
    /// Connections from shards of other nodes.
    peer_connections;
    /// Incoming connections of other nodes whose handshake is not complete.
    peer_connections_half_open;
    /// Gossip's estimate of how slow this node itself is: 0 is healthy, 7 the worst.
    gossip_local_health;
    /// Broadcasts that wait to be sent with a message.
    gossip_rumours;
    /// Nodes believed to be alive, including this one.
    members_alive;
    /// Nodes that some other node could not reach.
    members_suspect;
    /// Nodes that this node cannot reach, but that no second node has reported.
    members_unreachable;
    /// Nodes that are down.
    members_down;
}

/// A shard's counters and latencies, updated in place by its thread.
#[derive(Clone, Debug, Default)]
pub struct ShardMetrics {
    /// Counters since the start.
    pub counters: Counters,
    /// From the arrival of a get to its reply, on the shard of its client. It includes all waits, and failed requests.
    pub read_latency: Latency,
    /// The same for writes.
    pub write_latency: Latency,
    /// Time of reads on this shard alone, without other replicas.
    pub own_reads: Latency,
    /// Time of writes on this shard alone, for clients and for coordinators on other nodes. A write that waited only
    /// for its sync counts as zero.
    pub own_writes: Latency,
    /// Duration of loop iterations: what arrives during one waits for its end.
    pub turn_time: Latency,
}

/// A copy of a shard's state for other threads.
#[derive(Clone, Debug, Default)]
pub struct ShardSnapshot {
    /// Index of the shard.
    pub shard: u32,
    /// Counters and latencies.
    pub metrics: ShardMetrics,
    /// Present state.
    pub gauges: Gauges,
    /// Hints and replication lag.
    pub standing: ReplicationLag,
    /// Nodes that delay the purge of tombstones, with the number of partitions.
    pub tombstones_waiting_for: Vec<(u32, u64)>,
    /// Connections between nodes that were refused or closed, by reason; empty without peers.
    pub peer_refusals: Vec<(&'static str, u64)>,
    /// The members of the cluster as the shard knows them; empty without a cluster.
    pub members: Vec<MemberView>,
    /// Requests and data of each namespace; empty if only counters were wanted.
    pub namespaces: Vec<NamespaceNumbers>,
}

/// Replication state of a shard; `None` is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationLag {
    /// Hints that some replica has not confirmed to have.
    pub hints_owed: Option<u64>,
    /// Replication lag of the partition that lags most, in milliseconds.
    pub as_of_lag_ms: Option<u64>,
}

#[doc(hidden)]
pub use self::ReplicationLag as Standing;

/// How full the disk is, and how writes are limited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskLevel {
    /// Enough space.
    #[default]
    Ok,
    /// Writes are slowed.
    Pace,
    /// New data is refused, deletes are accepted.
    Refuse,
    /// As `Refuse`, and less is free than `disk-reserve`.
    Reserve,
}

impl DiskLevel {
    /// The level with this number, from 0.
    #[must_use]
    pub fn of(number: u8) -> DiskLevel {
        match number {
            0 => DiskLevel::Ok,
            1 => DiskLevel::Pace,
            2 => DiskLevel::Refuse,
            _ => DiskLevel::Reserve,
        }
    }
}

/// A node's state, summed from its shards: what `/stats` and the STATS request show.
#[derive(Clone, Debug, Default)]
pub struct NodeSnapshot {
    /// Version of the program.
    pub version: String,
    /// Id of the node in its cluster.
    pub node: u32,
    /// Id of the cluster, in hex.
    pub cluster: String,
    /// Seconds since the node began to serve.
    pub uptime_seconds: u64,
    /// Free bytes of the file system that holds the data.
    pub disk_free_bytes: u64,
    /// Size of that file system.
    pub disk_total_bytes: u64,
    /// How the free space limits writes.
    pub disk_level: DiskLevel,
    /// Metrics of the process.
    pub process: Process,
    /// Load in thousandths of the node's capacity; 0 outside a cluster.
    pub load_milli: u64,
    /// How many nodes should join the cluster, or leave it if negative.
    pub scale_wanted: i32,
    /// How far the host's clock is ahead of those of other members, in microseconds; 0 while the offset is
    /// allowed. Otherwise the node refuses writes.
    pub clock_off_us: i64,
    /// Seconds until the configured certificate ends.
    pub certificate_seconds: Option<i64>,
    /// Seconds since the newest backup was begun, if backups are configured; the time since 1970 if there is none.
    pub backup_age_seconds: Option<u64>,
    /// The limits of what the node uses.
    pub limits: Limits,
    /// The names of the namespaces, by id.
    pub namespace_names: BTreeMap<u32, String>,
    /// The snapshot of each shard.
    pub shards: Vec<ShardSnapshot>,
}

/// The state of a node's backups, shown next to its [`NodeSnapshot`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupMetrics {
    /// Why the last backup, its retention or the last step of the archive failed on this node.
    pub error: Option<String>,
    /// Seconds of writes that the archive lacks, if this node is the archiver.
    pub archive_lag_seconds: Option<u64>,
}

/// What the node may use at most; 0 is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Client connections.
    pub connections: u64,
    /// Memory in bytes, as configured.
    pub memory_bytes: u64,
    /// Open file descriptors.
    pub open_files: u64,
}

impl NodeSnapshot {
    /// Counters summed over all shards.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut sum = Counters::default();
        self.shards.iter().for_each(|shard| sum.merge(&shard.metrics.counters));
        sum
    }

    /// Gauges summed over all shards.
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        let mut sum = Gauges::default();
        self.shards.iter().for_each(|shard| sum.merge(&shard.gauges));
        sum
    }

    /// One latency histogram merged over all shards.
    fn latency(&self, pick: impl Fn(&ShardMetrics) -> &Latency) -> Latency {
        let mut sum = Latency::default();
        self.shards.iter().for_each(|shard| sum.merge(pick(&shard.metrics)));
        sum
    }

    /// The document of `/stats` and of `annulus stats --json`. Latencies in microseconds.
    #[must_use]
    pub fn to_json(&self) -> Value {
        self.to_json_with(&BackupMetrics::default())
    }

    /// The same document with the state of the node's backups.
    #[must_use]
    pub fn to_json_with(&self, backups: &BackupMetrics) -> Value {
        let sums = ShardMetrics {
            counters: self.counters(),
            read_latency: self.latency(|m| &m.read_latency),
            write_latency: self.latency(|m| &m.write_latency),
            turn_time: self.latency(|m| &m.turn_time),
            ..ShardMetrics::default()
        };
        let shards: Vec<Value> = self
            .shards
            .iter()
            .map(|shard| {
                let mut document = numbers_json(&shard.metrics, &shard.gauges);
                document.insert("shard".into(), shard.shard.into());
                Value::Object(document)
            })
            .collect();
        let mut document = numbers_json(&sums, &self.gauges());
        document.insert("version".into(), self.version.clone().into());
        document.insert("io".into(), IoBackend::current().name().into());
        document.insert("node".into(), self.node.into());
        document.insert("cluster".into(), self.cluster.clone().into());
        document.insert("uptime_seconds".into(), self.uptime_seconds.into());
        document.insert("disk_free_bytes".into(), self.disk_free_bytes.into());
        document.insert("disk_total_bytes".into(), self.disk_total_bytes.into());
        document.insert("disk_level".into(), json!(self.disk_level));
        document.insert("process".into(), json!(self.process));
        document.insert("load".into(), json!(self.load_milli as f64 / 1000.0));
        document.insert("scale_wanted".into(), self.scale_wanted.into());
        document.insert("clock_off_us".into(), self.clock_off_us.into());
        document.insert("certificate_seconds".into(), self.certificate_seconds.into());
        document.insert("backup_age_seconds".into(), self.backup_age_seconds.into());
        document.insert("backup_error".into(), backups.error.clone().into());
        document.insert("backup_archive_lag_seconds".into(), backups.archive_lag_seconds.into());
        document.insert("amplification".into(), self.amplification());
        document.insert("limits".into(), json!(self.limits));
        document.insert("latency_buckets".into(), json!({ "read": sums.read_latency.buckets_us(), "write": sums.write_latency.buckets_us() }));
        document.insert("namespaces".into(), self.namespaces_to_json());
        document.insert("shards".into(), shards.into());
        Value::Object(document)
    }

    /// Device I/O per byte or request of clients; null without any.
    fn amplification(&self) -> Value {
        let c = self.counters();
        let part = |above: u64, below: u64| (below > 0).then(|| above as f64 / below as f64);
        let written = c.log_write_bytes + c.flush_write_bytes + c.compaction_write_bytes;
        json!({
            "disk_write_bytes": written,
            "disk_write_bytes_per_user_byte": part(written, c.user_write_bytes),
            "table_write_bytes_per_user_byte":
                part(c.flush_write_bytes + c.compaction_write_bytes, c.user_write_bytes),
            "disk_reads_per_get": part(c.device_reads, c.gets),
            "cache_hit_ratio": part(c.cache_hits, c.cache_hits + c.cache_misses),
        })
    }
}

fn numbers_json(metrics: &ShardMetrics, gauges: &Gauges) -> Map<String, Value> {
    let mut document = Map::new();
    document.insert("counters".into(), json!(metrics.counters));
    document.insert("gauges".into(), json!(gauges));
    document.insert(
        "latency_us".into(),
        json!({
            "read": metrics.read_latency.to_json(),
            "write": metrics.write_latency.to_json(),
            "turn": metrics.turn_time.to_json(),
        }),
    );
    document
}

#[cfg(test)]
mod tests {
    use annulus_cluster::NodeId;
    use annulus_cluster::membership::Status;
    use annulus_cluster::message::NodeHealth;

    use super::*;

    pub(super) fn node() -> NodeSnapshot {
        let shard = |shard, gets| {
            let mut snapshot = ShardSnapshot { shard, ..ShardSnapshot::default() };
            snapshot.metrics.counters.gets = gets;
            snapshot.metrics.counters.device_reads = 1;
            snapshot.metrics.read_latency.record(1500);
            snapshot.gauges.tables = 2;
            snapshot.namespaces =
                vec![NamespaceNumbers::of_test(0, 3), NamespaceNumbers::of_test(7, 1)];
            snapshot.standing = ReplicationLag { hints_owed: Some(0), as_of_lag_ms: Some(40) };
            snapshot.members = vec![MemberView {
                node: NodeId(2),
                status: Status::Alive,
                incarnation: 1,
                heartbeat: 9,
                heartbeat_age_nanos: 0,
                health: NodeHealth::default(),
                clock_ahead_us: Some(-1_500),
            }];
            snapshot
        };
        NodeSnapshot {
            shards: vec![shard(0, 3), shard(1, 5)],
            certificate_seconds: Some(86400),
            backup_age_seconds: Some(60),
            namespace_names: BTreeMap::from([(0, "default".to_owned())]),
            ..NodeSnapshot::default()
        }
    }

    #[test]
    fn json_contains_totals_and_each_shard() {
        let document = node().to_json();
        assert_eq!(document["counters"]["gets"], 8);
        assert_eq!(document["gauges"]["tables"], 4);
        assert_eq!(document["shards"][1]["counters"]["gets"], 5);
        assert_eq!(document["latency_us"]["read"]["count"], 2);
        assert_eq!(document["amplification"]["disk_reads_per_get"], 0.25);
        assert!(document["amplification"]["disk_write_bytes_per_user_byte"].is_null());
    }
}
