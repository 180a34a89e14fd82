//! Membership, data placement and replication of a cluster, without I/O.
//!
//! Invariant: pure. Nothing here reads a clock, uses randomness or does I/O, so all nodes with the same
//! state compute the same placement. See `docs/internals/replication.md`.
//!
//! [`member`] defines nodes, [`partitioning`] partitions, [`ring`] the replicas of each partition, and [`topology`]
//! has all of them as one node sees them. [`message`] is the protocol between shards of different nodes.
//! [`repair`] checks that replicas which have seen the same writes hold the same records, and [`anti_entropy`]
//! records which replica has seen which writes. [`coordinator`] runs reads and writes on the replicas of a
//! key, and [`membership`] detects failed nodes. [`consensus`] is the consensus of all nodes, one value a
//! register; most of that value is the [`map`], which [`rebalance`] changes: members and partitions. [`linearizable`] makes
//! registers of the keys of a namespace. [`hints`] limits the hints that a node keeps, and [`scale`]
//! recommends how many nodes to add or remove. [`hardware`] describes the hosts and shards of nodes for placement.
//!
//! Items that this documentation hides are released aliases, or are meant only for the other crates of Annulus.

#![forbid(unsafe_code)]

pub mod anti_entropy;
pub mod clock;
mod compat;
pub mod consensus;
pub mod coordinator;
mod copies;
pub mod hardware;
pub mod hints;
#[doc(hidden)]
pub mod internal;
pub mod linearizable;
pub mod map;
pub mod member;
pub mod membership;
pub mod message;
mod partition_map;
pub mod partitioning;
pub mod rebalance;
mod rebuild;
pub mod repair;
pub mod ring;
pub mod scale;
mod timeouts;
pub mod topology;

pub use copies::{Copies, PlacementGroups};
pub use member::{Member, NodeId, NodeInfo, Weight};
pub use partitioning::Partitioning;
pub use ring::{Ring, RingError, VirtualNode};
pub use topology::{KnownRings, Topology};

// Released names of modules.
#[doc(hidden)]
pub use {
    anti_entropy as tracking, consensus as register, hints as room, linearizable as keys,
    partitioning as cut, rebalance as moves,
};

#[doc(hidden)]
pub use self::Partitioning as Cut;
