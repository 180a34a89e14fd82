//! The start of a node, from the lock on its data directory to its admission to the cluster.
//!
//! `annulus_node::start` makes the decisions. These modules collect its evidence and execute its steps:
//!
//! ```text
//! claim       locks the directory, and acts on each decision
//! drives      finds the shards on several drives, and replaces lost ones
//! survey      reads the directory
//! formation   with an empty directory: creates a cluster, joins one, or waits
//! probe       asks the nodes in `join`
//! first_start discards the shards of a first start that has failed
//! roll_call   after the shards have opened: asks the members whether the directory is a copy
//! ```

pub(crate) mod bootstrap;
pub(crate) mod claim;
mod confirmation;
pub(crate) mod directory;
pub(crate) mod drives;
pub(crate) mod first_start;
pub(crate) mod formation;
mod former_peers;
pub(crate) mod initial;
mod join;
mod options;
pub(crate) mod probe;
pub(crate) mod recycle;
pub(crate) mod retire;
pub(crate) mod roll_call;
mod single_node;
mod standalone;
mod survey;
