//! The command line of the `annulus` program.
//!
//! The other parts of the program are crates of their own, and this crate re-exports their released paths. Hidden items
//! serve only the workspace, and are not offered to programs.

pub mod cli;
pub mod inspect;

pub use annulus_admin as admin;
pub use annulus_backup as backup;
pub use annulus_config as config;
pub use annulus_config::{boots, cluster_key, logging};
pub use annulus_node::metadata::compression;
pub use annulus_node::{commands, health, metadata, metrics, units};
#[cfg(feature = "uring")]
pub use annulus_server as server;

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
