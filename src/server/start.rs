//! The start of a node, from the lock on its data directory to its admission to the cluster.

pub(crate) mod bootstrap;
pub(crate) mod claim;
pub(crate) mod directory;
pub(crate) mod initial;
pub(crate) mod join;
pub(crate) mod retire;
pub(crate) mod roll_call;
pub(crate) mod single_node;
mod standalone;
pub(crate) mod unattended;
