//! The replies to INFO and LATENCY, and the totals of the node that INFO shows.
//!
//! Invariant: INFO reads no keys and waits for no other shard. Each shard adds its own figures to the totals at most ten
//! times a second, and the key counts are the estimates of `accounting/sizes.rs`.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_redis::reply::Reply;
use annulus_redis::request::Arguments;

use crate::context::Context;
use crate::metadata::redis::DATABASES;
use crate::metadata::users::cluster_right;
use crate::redis::RedisConnections;
use crate::redis::commands::permissions::is_permitted_on_cluster;
use crate::redis::connection::session::RedisSession;

/// The version that clients see: below 6 they would leave out RESP3.
pub(crate) const VERSION: &str = "7.2.4";
/// Shortest time between two updates of the totals by one shard, in nanoseconds.
const PUBLISH_NANOS: u64 = 100_000_000;

/// The index of each figure. Those of the databases begin at `Databases`.
#[derive(Clone, Copy)]
enum Figure {
    Clients,
    Connections,
    Commands,
    Hits,
    Misses,
    ReceivedBytes,
    SentBytes,
    MemoryBytes,
    Databases,
}

/// The figures of one database: its keys, those with a TTL, and the sum of their expiry times in seconds.
const DATABASE_FIGURES: usize = 3;
const FIGURES: usize = Figure::Databases as usize + DATABASE_FIGURES * DATABASES as usize;

/// The figures that the Redis command `INFO` shows, summed over the shards of a node, which share this.
#[derive(Debug)]
#[non_exhaustive]
pub struct RedisTotals([AtomicU64; FIGURES]);

impl Default for RedisTotals {
    fn default() -> RedisTotals {
        RedisTotals([const { AtomicU64::new(0) }; FIGURES])
    }
}

/// The figures of one shard.
#[derive(Debug)]
struct Figures([u64; FIGURES]);

impl Default for Figures {
    fn default() -> Figures {
        Figures([0; FIGURES])
    }
}

/// The part of one shard in the totals.
#[derive(Debug, Default)]
pub(crate) struct Statistics {
    /// `None` on a node without a Redis port.
    totals: Option<Arc<RedisTotals>>,
    pub(crate) commands: u64,
    published: Figures,
    next_publish: Instant,
    started: Instant,
}

impl Statistics {
    pub(crate) fn new(totals: Arc<RedisTotals>, now: Instant) -> Statistics {
        Statistics { totals: Some(totals), started: now, ..Statistics::default() }
    }

    /// When the totals must be updated, if they lack commands of this shard.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let is_behind = self.commands != self.published.0[Figure::Commands as usize];
        (is_behind && self.totals.is_some()).then_some(self.next_publish)
    }

    fn total(&self, index: usize) -> u64 {
        self.totals
            .as_ref()
            .map_or(self.published.0[index], |it| it.0[index].load(Ordering::Relaxed))
    }
}

/// Updates the totals if that is due.
#[inline]
pub(crate) fn turn<D: Disk, R: Runtime>(cx: &Context<D, R>, redis: &mut RedisConnections) {
    if redis.statistics.totals.is_some() && cx.now >= redis.statistics.next_publish {
        publish(cx, redis, redis.sessions.len());
    }
}

fn publish<D: Disk, R: Runtime>(cx: &Context<D, R>, redis: &mut RedisConnections, clients: usize) {
    let (stats, counters) = (cx.store.stats(), &cx.metrics.borrow().counters);
    let mut figures = [0; FIGURES];
    for (figure, value) in [
        (Figure::Clients, clients as u64),
        (Figure::Connections, counters.connections_accepted),
        (Figure::Commands, redis.statistics.commands),
        (Figure::Hits, counters.get_hits),
        (Figure::Misses, counters.gets.saturating_sub(counters.get_hits)),
        (Figure::ReceivedBytes, counters.received_bytes),
        (Figure::SentBytes, counters.sent_bytes),
        (Figure::MemoryBytes, (stats.memory_bytes + stats.cache_bytes + stats.pinned_bytes) as u64),
    ] {
        figures[figure as usize] = value;
    }
    let (databases, _) = figures[Figure::Databases as usize..].as_chunks_mut::<DATABASE_FIGURES>();
    for (figures, namespace) in databases.iter_mut().zip(redis.databases) {
        let (Some(id), sizes) = (namespace, &cx.watched.sizes) else { continue };
        let expiring = sizes.expiring.get(&id).copied().unwrap_or_default();
        *figures =
            [sizes.stored.get(&id).map_or(0, |it| it.keys), expiring.keys, expiring.expiry_seconds];
    }
    let statistics = &mut redis.statistics;
    let before = std::mem::replace(&mut statistics.published.0, figures);
    for (index, total) in statistics.totals.iter().flat_map(|it| it.0.iter().enumerate()) {
        total.fetch_add(figures[index].wrapping_sub(before[index]), Ordering::Relaxed);
    }
    statistics.next_publish = cx.now.after_nanos(PUBLISH_NANOS);
}

/// The text of the requested sections; of all if none is requested.
pub(crate) fn text<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    redis: &mut RedisConnections,
    session: &RedisSession,
    requested: &[&[u8]],
) -> String {
    // The session is not in the table while it executes a command.
    publish(cx, redis, redis.sessions.len() + 1);
    let total = |figure: Figure| redis.statistics.total(figure as usize);
    let is_of_cluster = session.client.is_of_cluster;
    let may_observe = is_permitted_on_cluster(cx, session, cluster_right::OBSERVE);
    let observed = |lines: String| if may_observe { lines } else { String::new() };
    let mode = if is_of_cluster { "cluster" } else { "standalone" };
    let uptime = cx.now.nanos_since(redis.statistics.started) / 1_000_000_000;
    let memory = total(Figure::MemoryBytes);
    let sections = [
        (
            "Server",
            format!(
                "redis_version:{VERSION}\r\nredis_mode:{mode}\r\nserver_name:annulus\r\nannulus_version:{}\r\n\
                 os:Linux\r\narch_bits:64\r\n{}",
                env!("CARGO_PKG_VERSION"),
                observed(format!(
                    "process_id:{}\r\nuptime_in_seconds:{uptime}\r\nuptime_in_days:{}\r\n",
                    std::process::id(),
                    uptime / 86_400
                ))
            ),
        ),
        (
            "Clients",
            observed(format!(
                "connected_clients:{}\r\nblocked_clients:0\r\n",
                total(Figure::Clients)
            )),
        ),
        (
            "Memory",
            observed(format!(
                "used_memory:{memory}\r\nused_memory_human:{:.2}M\r\n",
                memory as f64 / f64::from(1 << 20)
            )) + "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n",
        ),
        (
            "Persistence",
            format!(
                "loading:0\r\nasync_loading:0\r\naof_enabled:1\r\naof_rewrite_in_progress:0\r\n\
                 rdb_bgsave_in_progress:0\r\nrdb_changes_since_last_save:0\r\n{}",
                observed(format!(
                    "annulus_disk_free_bytes:{}\r\n",
                    cx.store.stats().disk_free_bytes
                ))
            ),
        ),
        (
            "Stats",
            observed(format!(
                "total_connections_received:{}\r\ntotal_commands_processed:{}\r\ntotal_net_input_bytes:{}\r\n\
                 total_net_output_bytes:{}\r\nkeyspace_hits:{}\r\nkeyspace_misses:{}\r\nevicted_keys:0\r\n",
                total(Figure::Connections),
                total(Figure::Commands),
                total(Figure::ReceivedBytes),
                total(Figure::SentBytes),
                total(Figure::Hits),
                total(Figure::Misses),
            )),
        ),
        ("Replication", "role:master\r\nconnected_slaves:0\r\nmaster_repl_offset:0\r\n".to_owned()),
        ("Cluster", format!("cluster_enabled:{}\r\n", u8::from(is_of_cluster))),
        ("Keyspace", observed(keyspace(cx, redis, session))),
    ];
    let is_requested =
        |name: &str| requested.iter().any(|it| it.eq_ignore_ascii_case(name.as_bytes()));
    let is_all =
        requested.is_empty() || ["all", "default", "everything"].into_iter().any(is_requested);
    let mut text = String::new();
    for (name, lines) in sections.iter().filter(|(name, _)| is_all || is_requested(name)) {
        let end = if text.is_empty() { "" } else { "\r\n" };
        write!(text, "{end}# {name}\r\n{lines}").expect("a string takes all");
    }
    text
}

/// Replies to LATENCY as Redis does when latency monitoring is off. redis_exporter logs an error if it is refused.
pub(crate) fn latency(arguments: Arguments<'_>, reply: &mut Reply<'_>) {
    match (arguments.get(1).to_ascii_lowercase().as_slice(), arguments.len()) {
        (b"latest", 2) | (b"history", 3) => reply.array(0),
        (b"histogram", _) => reply.map(0),
        _ => reply.error(
            "ERR unknown subcommand or wrong number of arguments for 'latency': Annulus reports \
             latencies at /metrics",
        ),
    }
}

/// A line for each database that exists. The keys of the cluster are extrapolated from those of this node.
fn keyspace<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    redis: &RedisConnections,
    session: &RedisSession,
) -> String {
    let nodes = cx.network.topology.nodes().len().max(1) as u64;
    // Clients of clusters add up the counts of all nodes.
    let shares = if session.client.is_of_cluster { 1 } else { nodes };
    let mut text = String::new();
    for (database, id) in redis.databases.iter().enumerate() {
        let Some(namespace) = id.and_then(|id| cx.schema.get(id)) else { continue };
        let first = Figure::Databases as usize + DATABASE_FIGURES * database;
        let [keys, expires, expiry_seconds]: [u64; DATABASE_FIGURES] =
            std::array::from_fn(|index| redis.statistics.total(first + index));
        let mean_expiry_ms = expiry_seconds.checked_div(expires).unwrap_or(0).saturating_mul(1000);
        let ttl_ms = mean_expiry_ms.saturating_sub(cx.wall.as_millis());
        let [keys, expires] =
            [keys, expires].map(|it| it * shares / nodes.min(u64::from(namespace.n)));
        write!(text, "db{database}:keys={keys},expires={expires},avg_ttl={ttl_ms}\r\n")
            .expect("a string takes all");
    }
    text
}
