//! One node of an Annulus cluster, without sockets or threads.
//!
//! [`ShardServer`] is the event loop of one shard: it takes bytes and messages, and produces bytes and messages. Time
//! and files come from a `Runtime` and a `Disk`, so the server and the simulator run the same code.
//!
//! ```text
//! event_loop          ShardServer: runs one loop iteration and dispatches finished tasks
//! native, redis       the two client ports
//! frontend            what both need: permissions, the audit log, the entrance, the memory of replies
//! anti_entropy        what each replica has seen, and how it fetches what it lacks
//! requests            gets, writes, scans and feeds, from their admission to their reply
//! operator            admin commands that concern the whole cluster
//! membership          which nodes are alive, the metadata, and where partitions move
//! replica             what this shard may store, and how it serves other coordinators
//! forward, ids        requests that another node runs, and the IDs of messages
//! context             state that the services share: the store, the time, tasks and queues
//! accounting, peers   quotas, sizes and the slow log; the condition of the other nodes, and the links to them
//! delivery            answers, and their way to a connection, another shard or another node
//! commands            admin commands and their replies
//! lifecycle           what a node decides about its drives, its faults and its readiness
//! health              the health of the cluster, from the conditions of its nodes
//! start               the decision whether a node opens its directory, joins a cluster or creates one
//! metadata, metrics   the schema, users and members; counters and latencies
//! timeouts            the timeouts and intervals of replication
//! ```
//!
//! Invariant: a module imports only the modules below it in this list. `compat` converts released types for any of them.
//!
//! Items that this documentation hides are released aliases, or are meant only for the other crates of Annulus.

#![forbid(unsafe_code)]

mod accounting;
mod anti_entropy;
pub mod commands;
mod compat;
mod context;
mod delivery;
#[doc(hidden)]
pub mod durable;
mod event_loop;
mod forward;
mod frontend;
pub mod health;
mod ids;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
mod lifecycle;
mod membership;
pub mod metadata;
pub mod metrics;
mod native;
mod operator;
mod peers;
mod redis;
mod replica;
mod requests;
#[doc(hidden)]
pub mod start;
mod timeouts;
pub mod units;

use annulus_cluster::coordinator::Fallbacks;
use annulus_engine::model::Instant;

pub use crate::accounting::hot::{HotKey, Load};
pub use crate::accounting::quotas::NodeQuotas;
pub use crate::context::admin::{AdminJob, NodeServices, Recalled, Vote, disk_level};
pub use crate::delivery::answer::{Answer, ConnectionKey, Origin};
pub use crate::delivery::mesh::{Message, MovesReport, Peers, ShardMap};
pub use crate::event_loop::{Changes, ShardServer, ShardServerOptions};
pub use crate::frontend::{Verdict, Wires};
pub use crate::membership::ReplicationOptions;
pub use crate::peers::links::{Lane, LinkDown, Links, NoLinks};
pub use crate::redis::cluster::map_readers::RedisMapReaders;
pub use crate::redis::commands::info::RedisTotals;
pub use crate::requests::feed::FeedRule;
pub use annulus_redis::internal::script::CpuClock;
pub use annulus_redis::internal::script::cache::RedisScripts;
// For the program and for backups; not a stable interface.
#[doc(hidden)]
pub use crate::context::admin::SlowLogs;
#[doc(hidden)]
pub use crate::delivery::reply::with_client_record;
#[doc(hidden)]
pub use crate::frontend::audit::{AUDIT, AuditedClient, Port as AuditedPort};
// For the reference pages; not a stable interface.
#[doc(hidden)]
pub use crate::anti_entropy::heartbeats::HeartbeatBoard;
#[doc(hidden)]
pub use annulus_redis::internal::extended::{EXTENDED_COMMANDS, ExtendedCommand};

/// The state of a shard's replication services. `event_loop/services.rs` drives them.
struct Replication {
    quorums: requests::quorum::Quorums,
    forwards: forward::Forwards,
    own_faults: requests::admission::own_faults::OwnFaults,
    replica: replica::Replica,
    /// `None` if each shard announces its clock directly.
    heartbeats: Option<anti_entropy::heartbeats::HeartbeatExchange>,
    /// Boot epoch of the node, and how often this shard was reopened since.
    boot_epoch: (u64, u64),
    settings: membership::settings::Settings,
    early: requests::admission::early::EarlyRequests,
    fallbacks: Fallbacks,
    catch_up: anti_entropy::streaming::catch_up::CatchUp,
    repair: anti_entropy::streaming::repair::Repair,
    rebuild: anti_entropy::streaming::rebuild::Rebuild,
    gossip: membership::gossip::Gossip,
    registers: membership::consensus::Registers,
    paxos: requests::linearizable::Paxos,
    moves: membership::rebalance::moves::Moves,
    grace: membership::rebalance::grace::GraceExtender,
    absent: membership::rebalance::absent::Absent,
    feeds: requests::feed::Feeds,
    anti_entropy: anti_entropy::AntiEntropy,
    missed_writes: anti_entropy::missed_writes::MissedWrites,
    handovers: anti_entropy::handover::Handovers,
    sequences: replica::sequences::SequenceStart,
    /// The last result of [`Replication::window`], and until when it may be reused.
    window: (Option<u32>, Instant),
    /// Until then, only a timer of theirs makes a loop iteration visit the background services.
    next_background: Instant,
}
