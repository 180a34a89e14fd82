//! What two replicas know of each other at the beginning of a read, so that only one of them needs its disk.
//!
//! ```text
//! A takes its basis -> reads its own record
//!                   -> sends the basis to B -> B has no write of the key beyond A's announcement: "nothing new"
//! ```
//! A's record then includes all that B has. If B had also announced that record before the basis, both have the same one.
//! No clock and no third node is involved.
//!
//! Invariant: only announcements from before the basis count. A later one may list a write that the reader did not find,
//! and may have let the other replica purge a tombstone.

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Dot, PartitionId, Timestamp};

use super::announce::boot_epoch_of;
use super::{PeerShard, Replica, Tracking};
use crate::member::NodeId;

/// The announcements that a shard had made and received at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Basis {
    /// The version of its last own announcement.
    pub version: u128,
    received: u64,
}

#[doc(hidden)]
impl Tracking {
    /// The present basis. An earlier one is always safe.
    #[inline]
    #[must_use]
    pub fn basis(&self) -> Basis {
        Basis { version: self.version, received: self.received }
    }

    /// The boot epoch of this shard.
    #[inline]
    #[must_use]
    pub fn boot_epoch(&self) -> u64 {
        boot_epoch_of(self.version)
    }

    /// The boot epoch of a peer's last announcement; 0 if it has made none.
    #[inline]
    #[must_use]
    pub fn boot_epoch_of(&self, peer: PeerShard) -> u64 {
        self.peers.get(&peer).map_or(0, |it| it.boot_epoch)
    }

    /// The latest basis that is equivalent to an earlier one in these partitions. After a long read, the earlier one would
    /// be refused because of announcements for other partitions.
    #[must_use]
    pub fn renew_basis(
        &self,
        earlier: Basis,
        mut partitions: impl Iterator<Item = PartitionId>,
    ) -> Basis {
        let is_unchanged =
            |it| self.local(it).is_some_and(|it| it.announced.version <= earlier.version);
        let is_equivalent = boot_epoch_of(earlier.version) == boot_epoch_of(self.version)
            && partitions.all(is_unchanged);
        if is_equivalent { self.basis() } else { earlier }
    }

    /// Writes that a peer had seen when its basis had this version.
    #[must_use]
    pub fn seen_at_basis(
        &self,
        from: PeerShard,
        version: u128,
        partition: PartitionId,
    ) -> Option<&SeenSet> {
        let peer = self.peers.get(&from)?;
        // With its reply, the peer has discarded the announcements of earlier boot epochs, whose disk may be lost.
        let is_earlier = peer.boot_epoch == boot_epoch_of(version)
            && peer.version <= version
            && peer.knows_us_since.is_some();
        Some(&peer.entries.get(&partition).filter(|_| is_earlier)?.seen)
    }

    /// Whether a node had announced a write before this shard took the basis.
    #[must_use]
    pub fn was_announced(
        &self,
        basis: Basis,
        node: NodeId,
        partition: PartitionId,
        dot: Dot,
    ) -> bool {
        boot_epoch_of(basis.version) == boot_epoch_of(self.version)
            && self
                .entry(node, partition)
                .is_some_and(|it| it.received <= basis.received && it.seen.contains(dot))
    }

    /// Whether this replica has every write up to this timestamp.
    #[inline]
    #[must_use]
    pub fn is_complete_up_to(
        &self,
        partition: PartitionId,
        stamp: Timestamp,
        replica: &impl Replica,
    ) -> bool {
        stamp == Timestamp::ZERO
            || self.local(partition).is_some_and(|local| local.complete >= stamp)
            || self.complete(partition, replica) >= stamp
    }
}
