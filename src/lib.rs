//! The annulus server as a library: configuration, one shard's loop, metrics.
//!
//! `tests` uses it to run a shard's production code without sockets.

pub mod admin;
pub mod backup;
pub mod boots;
pub mod cli;
pub mod cluster_key;
pub mod commands;
pub mod config;
mod context;
mod durable;
mod event_loop;
mod frontend;
pub mod inspect;
pub mod logging;
pub mod metadata;
pub mod metrics;
mod replication;
#[cfg(feature = "uring")]
pub mod server;
pub mod units;
mod volume;

pub use metadata::compression;

// The names of the first release.
pub use metadata::{acceptor as registers, member_commands, members, namespaces};
#[cfg(feature = "uring")]
pub use server as serve;

/// The event loop of one shard, without sockets and threads.
pub mod shard {
    pub use crate::context::admin::{AdminJob, NodeServices, Recalled, Vote, disk_level};
    pub use crate::context::answer::{Answer, ConnectionKey, Origin};
    pub use crate::context::hot::{HotKey, Load};
    pub use crate::context::links::{Lane, LinkDown, Links, NoLinks};
    pub use crate::context::mesh::{Message, MovesReport, Peers, ShardMap};
    pub use crate::event_loop::{Changes, ShardServer, ShardServerOptions};
    pub use crate::frontend::{Verdict, Wires};
    pub use crate::replication::ReplicationOptions;
}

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
