//! One node of an Annulus cluster, without sockets or threads.
//!
//! [`ShardServer`] is the event loop of one shard: it takes bytes and messages, and produces bytes and messages. Time
//! and files come from a `Runtime` and a `Disk`, so the server and the simulator run the same code.
//!
//! ```text
//! event_loop          ShardServer: runs one loop iteration and dispatches finished tasks
//! frontend            client connections, permissions, the native and Redis protocols
//! replication         the services: coordinator, replica, membership, consensus, repair, rebalancing
//! context             state that the services share: the store, tasks, queues and outboxes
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

pub mod commands;
mod compat;
mod context;
#[doc(hidden)]
pub mod durable;
mod event_loop;
mod frontend;
pub mod health;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
mod lifecycle;
pub mod metadata;
pub mod metrics;
mod replication;
#[doc(hidden)]
pub mod start;
mod timeouts;
pub mod units;

pub use crate::context::admin::{AdminJob, NodeServices, Recalled, Vote, disk_level};
pub use crate::context::answer::{Answer, ConnectionKey, Origin};
pub use crate::context::hot::{HotKey, Load};
pub use crate::context::links::{Lane, LinkDown, Links, NoLinks};
pub use crate::context::mesh::{Message, MovesReport, Peers, ShardMap};
pub use crate::context::quotas::NodeQuotas;
pub use crate::event_loop::{Changes, ShardServer, ShardServerOptions};
pub use crate::frontend::redis::info::RedisTotals;
pub use crate::frontend::redis::script::CpuClock;
pub use crate::frontend::redis::script::cache::RedisScripts;
pub use crate::frontend::{Verdict, Wires};
pub use crate::metadata::map_readers::RedisMapReaders;
pub use crate::replication::ReplicationOptions;
pub use crate::replication::requests::feed::FeedRule;
// For the program and for backups; not a stable interface.
#[doc(hidden)]
pub use crate::{
    context::admin::SlowLogs,
    frontend::audit::{AUDIT, AuditedClient, Port as AuditedPort},
    replication::with_client_record,
};
// For the reference pages; not a stable interface.
#[doc(hidden)]
pub use crate::frontend::redis::extended::{EXTENDED_COMMANDS, ExtendedCommand};
#[doc(hidden)]
pub use crate::replication::anti_entropy::heartbeats::HeartbeatBoard;
