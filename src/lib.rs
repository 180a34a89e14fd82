//! The annulus process: command line, configuration, threads, sockets and logs.
//!
//! The database node is in `annulus-node`, and backups are in `annulus-backup`. This crate re-exports their released
//! paths.

pub mod admin;
pub mod boots;
pub mod cli;
pub mod cluster_key;
mod cluster_secret;
pub mod config;
mod durable;
pub mod inspect;
pub mod logging;
#[cfg(feature = "uring")]
pub mod server;

pub use annulus_backup as backup;
pub use annulus_node::metadata::compression;
pub use annulus_node::{commands, health, metadata, metrics, units};

// The names of the first release.
pub use metadata::{acceptor as registers, member_commands, members, namespaces};
#[cfg(feature = "uring")]
pub use server as serve;

/// The event loop of one shard, without sockets and threads.
pub mod shard {
    pub use annulus_node::{
        AdminJob, Answer, Changes, ConnectionKey, HotKey, Lane, LinkDown, Links, Load, Message,
        MovesReport, NoLinks, NodeServices, Origin, Peers, Recalled, ReplicationOptions, ShardMap,
        ShardServer, ShardServerOptions, Verdict, Vote, Wires, disk_level,
    };
}

/// Levels of formats and messages, and how the members of a cluster agree on one.
pub mod upgrade {
    pub use annulus_node::commands::finalize::agree;
    pub use annulus_node::metadata::upgrade::*;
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
