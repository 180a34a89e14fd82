//! The members of the cluster and what they agree on.
//!
//! ```text
//! gossip, clock        which nodes are alive, and how far their clocks differ
//! conditions           the input of the cluster's health
//! live_nodes           confirms which nodes are up, for a listing of Redis keys
//! consensus, settings  decide and spread the schema and the topology
//! truncation           switches the nodes to a namespace's new ID
//! rebalance            partitions that move, split, or lose a replica for good
//! ```

pub(crate) mod clock;
pub(crate) mod conditions;
pub(crate) mod consensus;
pub(crate) mod gossip;
pub(crate) mod live_nodes;
pub(crate) mod rebalance;
pub(crate) mod settings;
pub(crate) mod truncation;
