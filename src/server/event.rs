//! What the other threads of a node report to its main thread.

use crate::error::NodeError;
use crate::node::NodeIdentity;

/// A message to the main thread.
pub(crate) enum MainEvent {
    /// Shard 0 has opened the data directory; this is the node.
    Identity(Box<NodeIdentity>),
    /// The shard serves.
    Ready {
        /// What it has replayed from its log.
        records: u64,
        bytes: u64,
    },
    /// Another task that the start waits for is done.
    Prepared,
    /// The shard has ended, normally or with an error.
    Ended(u32, Result<(), NodeError>),
    /// The configuration is to be read again.
    Reload,
    /// The node must stop, for this reason.
    Stop(&'static str),
    /// This process cannot continue in its cluster, for this reason.
    Outdated(String),
}
