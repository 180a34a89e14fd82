//! Topology changes: members that join and leave, and partitions that move.
//!
//! The topology is one value of the register (`consensus.rs`). It has the members, the *layouts* that
//! partitions are on or move to, and for each partition its stage between two of them. Replicas are not
//! stored: the ring computes them from a layout. A change of members adds a layout; then each partition
//! moves from its layout to the last one.
//!
//! ```text
//! stage      writes go to           reads from   next stage when ([`plan`])
//! Settled    old                    old          -
//! Prepared   old                    old          the old replicas have confirmed it, and new replicas have
//!                                                nothing of the partition any more
//! Both       old and new, W in each old          each new replica has all that each old one had when it
//!                                                began to refuse writes that go to old alone
//! New        old and new, W in each new          the old replicas refuse reads of old
//! Settled    new                    new
//! ```
//!
//! Correctness: a replica *fences*: it refuses requests with an older topology than it has confirmed. So
//! the reply of a quorum to a coordinator with an old topology cannot conflict with a newer one: every
//! step forward waits for all old replicas, and a quorum has one of them. A write acknowledged before
//! `Both` is on an old replica, from before its fence, and so is copied to the new replicas before `New`;
//! a later one is on W of the old and W of the new. `Prepared` protects tombstones: from then on the old
//! replicas purge none before the new ones have it, and a new replica starts empty, takes everything from
//! old replicas and keeps no hints, so no earlier copy survives a purged tombstone.
//!
//! Moved data is dropped like hints: when all replicas have all of it, the partition generation is
//! deleted. Any step back from `Prepared` and `Both` is safe; `New` only goes forward.
//!
//! # Changed replication
//! When the namespaces of a placement group get more replicas, or replicas in another data centre, the
//! members stay the same and the partitions move in the same way: their layouts keep the old replication.
//!
//! With fewer replicas, in total or in a data centre, all replicas that have a write may be released. `Both`
//! therefore also waits until each *remaining* replica has all that each old one had.
//!
//! # Members that move to another rack
//! A member that starts in another rack or data centre changes the rings, so partitions move too: their
//! layouts keep the old locations ([`Layout::places`]).
//!
//! # Placement versions
//! Each layout has a placement version. `annulus rebalance` adds a layout of the same members with the newest
//! version, and later layouts keep that version.
//!
//! # Splits
//! `annulus split` divides each partition in two. That alone moves no data: the first layout is still that
//! of whole partitions, and both halves are where it places the whole. A second one has the same nodes and
//! the ring of the smaller partitions; those with other replicas there move as after any change.
//!
//! Invariants: node ids are not reused. Changes are serialized by the register, and a step applies only to
//! the topology that it was planned for. Pure.

pub mod absent;
pub mod plan;
pub mod progress;
pub mod space;
pub mod window;

#[cfg(test)]
mod tests;

pub use crate::map::{
    ClusterMap, LAYOUTS_MAX, Layout, MEMBERS_MAX, MapMember, MemberLocation, MemberState,
    PartitionPlacement, Refused, SPLITS_MAX, Stage,
};

#[doc(hidden)]
pub use self::MemberLocation as MemberPlace;

#[doc(hidden)]
pub use self::PartitionPlacement as Place;
