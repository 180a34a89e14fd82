//! The annulus server as a library: configuration, one shard's loop, metrics.
//!
//! `tests` uses it to run a shard's production code without sockets.

pub mod admin;
mod authority;
pub mod backup;
pub mod boots;
pub mod cli;
pub mod cluster_key;
pub mod commands;
pub mod compression;
pub mod config;
mod durable;
pub mod inspect;
pub mod logging;
pub mod metadata;
pub mod metrics;
mod replication;
#[cfg(feature = "uring")]
pub mod server;
pub mod shard;
pub mod units;
mod volume;

// The names of the first release.
pub use metadata::{acceptor as registers, member_commands, members, namespaces};
#[cfg(feature = "uring")]
pub use server as serve;

/// Levels of formats and messages, and how the members of a cluster agree on one.
pub mod upgrade {
    pub use crate::commands::finalize::agree;
    pub use crate::metadata::upgrade::*;
}

/// The name of [`shard`] in the first release.
#[doc(hidden)]
pub mod pump {
    pub use crate::shard::{
        AdminJob, Answer, ConnectionKey, Lane, LinkDown, Links, Message, MovesReport, NoLinks,
        NodeServices as AdminDesk, Origin, Peers, Recalled, ReplicationOptions, ShardMap,
        ShardServer as Pump, ShardServerOptions as PumpOptions, Verdict, Vote, Wires, disk_level,
    };
}
