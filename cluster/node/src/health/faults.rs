//! The faults that a running node detects in itself and reports in gossip and in its status.
//!
//! Invariant: the bit and the name of a fault never change. Unknown bits and names are ignored, so later releases can
//! add faults.

use std::ops::BitOr;

use annulus_cluster::Partitioning;
use annulus_engine::model::Token;
use serde::{Deserialize, Serialize};

use crate::metrics::DiskLevel;

/// One fault. The number is its bit in gossip, where the bits from 38 on have other uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// A shard's thread has not run for several seconds.
    ShardStalled = 0,
    /// A write or sync has been outstanding for several seconds.
    DiskStalled = 1,
    /// A write or sync has failed, and none has succeeded since.
    DiskFailed = 2,
    /// New data is refused.
    DiskFull = 3,
    /// Writes are slowed.
    DiskLow = 4,
    /// The data directory is new and has not caught up, so the node counts for no read and does not vote on keys.
    Incomplete = 5,
    /// Some records cannot be read until they are rebuilt.
    Damaged = 6,
    /// The node refuses to coordinate writes, because its clock differs from those of the other nodes.
    ClockWrong = 7,
    /// The node is shutting down.
    Stopping = 8,
    /// The data directory is new, and the node cannot vote on metadata yet.
    NoMetadata = 9,
    /// The node has created a cluster at an address where another cluster expects a node. It refuses data requests.
    Conflict = 10,
    /// The node of a bootstrap list cannot tell yet whether its cluster is new. It refuses scans and backups.
    AwaitingNodes = 11,
    /// The node's replicas stay incomplete until an operator accepts that linearizable keys may revert.
    MajorityLost = 12,
    /// The disk has space again, but the node still lacks writes that it refused. Reads prefer other replicas.
    Behind = 13,
    /// The node cannot store the cluster's current users and namespaces, so it refuses clients.
    MetadataOutdated = 14,
    /// Writes and syncs have been slow for several seconds, so other replicas coordinate the writes.
    DiskSlow = 15,
    /// A drive is empty, and no other replica has some of its partitions. It stays empty until an operator accepts that.
    ReplicasLost = 16,
    /// The node will rebuild the shards of its failed drives on the others, so the cluster does not remove it.
    RebuildPending = 17,
}

/// The token space of a placement group is divided into this many *slices*. The shards of 2, 3, 4, 6, 8 or 12 equal
/// drives then fill whole slices.
pub(super) const SLICES: u32 = 24;
/// The bits of [`Faults`] that mark intact slices. Without them, a fault counts for the whole node.
const INTACT_SLICES: u64 = !(u64::MAX >> SLICES);

/// A set of faults. In JSON it is a list of names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<String>", into = "Vec<String>")]
pub struct Faults(u64);

/// Why a running node refuses scans and backups: its data may not be that of the cluster which its clients expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outage {
    /// [`Fault::Conflict`]. Requests for single keys are refused too.
    Conflict,
    /// [`Fault::AwaitingNodes`].
    AwaitingNodes,
    /// A single node has started without a drive. The shards of that drive refuse all requests.
    MissingDrive,
}

impl Outage {
    /// The error that clients receive.
    #[must_use]
    pub fn message(self) -> &'static str {
        match self {
            Outage::Conflict => {
                "cluster conflict: this node has created a new cluster at the address of another cluster's node; \
                 `annulus status` shows the remedy, and `annulus export --single-replica` reads its keys"
            }
            Outage::MissingDrive => {
                "this node has started without one of its drives, and has no other replica of those keys; repair or \
                 mount that drive, or give up its keys by starting once with --accept-loss"
            }
            Outage::AwaitingNodes => {
                "this node started empty and has not reached every node in `join`, so it cannot tell whether the \
                 cluster is new; start those nodes, or run `annulus recover --force` to continue without them and \
                 their data"
            }
        }
    }
}

impl Fault {
    /// All faults, in the order of their bits.
    pub const ALL: &[Fault] = &[
        Fault::ShardStalled,
        Fault::DiskStalled,
        Fault::DiskFailed,
        Fault::DiskFull,
        Fault::DiskLow,
        Fault::Incomplete,
        Fault::Damaged,
        Fault::ClockWrong,
        Fault::Stopping,
        Fault::NoMetadata,
        Fault::Conflict,
        Fault::AwaitingNodes,
        Fault::MajorityLost,
        Fault::Behind,
        Fault::MetadataOutdated,
        Fault::DiskSlow,
        Fault::ReplicasLost,
        Fault::RebuildPending,
    ];

    /// The name in JSON and in the metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Fault::ShardStalled => "shard_stalled",
            Fault::DiskStalled => "disk_stalled",
            Fault::DiskFailed => "disk_failed",
            Fault::DiskFull => "disk_full",
            Fault::DiskLow => "disk_low",
            Fault::Incomplete => "incomplete",
            Fault::Damaged => "damaged",
            Fault::ClockWrong => "clock_wrong",
            Fault::Stopping => "stopping",
            Fault::NoMetadata => "no_metadata",
            Fault::Conflict => "cluster_conflict",
            Fault::AwaitingNodes => "awaiting_nodes",
            Fault::MajorityLost => "majority_lost",
            Fault::Behind => "behind",
            Fault::MetadataOutdated => "metadata_outdated",
            Fault::DiskSlow => "disk_slow",
            Fault::ReplicasLost => "replicas_lost",
            Fault::RebuildPending => "rebuild_pending",
        }
    }

    /// Completes the sentence "node 2 has ...".
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Fault::ShardStalled => "a stalled shard",
            Fault::DiskStalled => "a stalled disk",
            Fault::DiskFailed => "a failed disk",
            Fault::DiskFull => "a full disk",
            Fault::DiskLow => "a nearly full disk",
            Fault::Incomplete => "incomplete replicas",
            Fault::Damaged => "damaged data",
            Fault::ClockWrong => "a wrong clock",
            Fault::Stopping => "begun to stop",
            Fault::NoMetadata => "no metadata vote yet",
            Fault::Conflict => "a cluster conflict",
            Fault::AwaitingNodes => "not reached every node of the bootstrap list",
            Fault::MajorityLost => "partitions that have lost a majority of their replicas",
            Fault::Behind => "not caught up after a full disk",
            Fault::MetadataOutdated => "outdated metadata that it cannot replace",
            Fault::DiskSlow => "a slow disk",
            Fault::ReplicasLost => "an empty drive with partitions that no other node has",
            Fault::RebuildPending => "shards to rebuild on its other drives",
        }
    }

    /// Whether the fault makes the cluster degraded. Most nodes never need a metadata vote, and a slow disk still
    /// counts for every quorum.
    pub(super) fn degrades(self) -> bool {
        !matches!(self, Fault::NoMetadata | Fault::DiskSlow | Fault::RebuildPending)
    }

    /// Whether quorums of the node's partitions must be able to do without it.
    pub(super) fn weakens_quorums(self) -> bool {
        !matches!(self, Fault::DiskLow | Fault::ClockWrong | Fault::NoMetadata | Fault::DiskSlow)
    }
}

impl Faults {
    /// The set with these bits.
    #[must_use]
    pub fn from_bits(bits: u64) -> Faults {
        Faults(bits)
    }

    /// The bits of the set.
    #[must_use]
    pub fn bits(self) -> u64 {
        self.0
    }

    /// The fault that this disk level is, if any.
    #[must_use]
    pub fn of_disk_level(level: DiskLevel) -> Faults {
        Faults::default()
            .with(Fault::DiskLow, level == DiskLevel::Pace)
            .with(Fault::DiskFull, level >= DiskLevel::Refuse)
    }

    /// The set with this fault added if it is present.
    #[inline]
    #[must_use]
    pub fn with(self, fault: Fault, is_present: bool) -> Faults {
        Faults(self.0 | u64::from(is_present) << fault as u32)
    }

    /// Whether the set contains the fault.
    #[inline]
    #[must_use]
    pub fn contains(self, fault: Fault) -> bool {
        self.0 >> fault as u32 & 1 == 1
    }

    /// The faults, the most serious first.
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.iter().copied().filter(move |fault| self.contains(*fault))
    }

    /// Whether the set contains no known fault.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Why the node refuses scans and backups, if it does.
    #[must_use]
    pub fn outage(self) -> Option<Outage> {
        let awaiting = self.contains(Fault::AwaitingNodes).then_some(Outage::AwaitingNodes);
        self.contains(Fault::Conflict).then_some(Outage::Conflict).or(awaiting)
    }

    /// The fault that keeps the node from completing any write, if there is one.
    #[inline]
    #[must_use]
    pub fn breakdown(self) -> Option<Fault> {
        let breakdowns = [Fault::ShardStalled, Fault::DiskStalled, Fault::DiskFailed];
        breakdowns.into_iter().find(|fault| self.contains(*fault))
    }

    /// Whether the node can append new data to its log.
    #[inline]
    #[doc(hidden)]
    #[must_use]
    pub fn stores_data(self) -> bool {
        !self.contains(Fault::DiskFull) && self.breakdown().is_none()
    }

    /// Whether writes that the node has acknowledged may be gone.
    pub(crate) fn may_have_lost_data(self) -> bool {
        [Fault::Incomplete, Fault::DiskFailed, Fault::Damaged].iter().any(|it| self.contains(*it))
    }

    /// Confines the faults of drives to the shards that have one, given the faults of each shard and its drive.
    #[doc(hidden)]
    #[must_use]
    pub fn confined_to(self, shards: &[Faults]) -> Faults {
        let (mut intact, count) = (INTACT_SLICES, shards.len() as u64);
        for (shard, _) in (0..).zip(shards).filter(|(_, it)| it.without_drive_faults() != **it) {
            let (first, end) = (shard * u64::from(SLICES), (shard + 1) * u64::from(SLICES));
            (first / count..end.div_ceil(count)).for_each(|slice| intact &= !slice_bit(slice));
        }
        Faults(self.0 | if intact == INTACT_SLICES { 0 } else { intact })
    }

    /// The set, confined as another report of the same node is.
    pub(crate) fn confined_like(self, other: Faults) -> Faults {
        Faults(self.0 | other.0 & INTACT_SLICES)
    }

    /// The faults of a slice, if it is known to be intact. Slice 0 is on the drive with the node's votes.
    pub(super) fn of_intact_slice(self, slice: u32) -> Option<Faults> {
        (self.0 & slice_bit(slice.into()) != 0).then(|| self.without_drive_faults())
    }

    /// The faults that may concern this key.
    pub(crate) fn of_token(self, partitioning: Partitioning, token: Token) -> Faults {
        let slice = partitioning.shard_of(token.partition(partitioning.bits), SLICES);
        self.of_intact_slice(slice).unwrap_or(self)
    }

    fn without_drive_faults(self) -> Faults {
        let faults = [
            Fault::DiskStalled,
            Fault::DiskFailed,
            Fault::DiskFull,
            Fault::Incomplete,
            Fault::MajorityLost,
            Fault::ReplicasLost,
            Fault::RebuildPending,
        ];
        faults.into_iter().fold(self, Faults::without)
    }

    /// The set without this fault.
    pub(crate) fn without(self, fault: Fault) -> Faults {
        Faults(self.0 & !(1 << fault as u32))
    }
}

fn slice_bit(slice: u64) -> u64 {
    1 << (u64::from(u64::BITS - SLICES) + slice)
}

impl BitOr for Faults {
    type Output = Faults;

    #[inline]
    fn bitor(self, other: Faults) -> Faults {
        Faults(self.0 | other.0)
    }
}

impl From<Vec<String>> for Faults {
    fn from(names: Vec<String>) -> Faults {
        let add = |all: Faults, fault: &Fault| {
            all.with(*fault, names.iter().any(|name| name == fault.name()))
        };
        Fault::ALL.iter().fold(Faults::default(), add)
    }
}

impl From<Faults> for Vec<String> {
    fn from(faults: Faults) -> Vec<String> {
        faults.iter().map(|fault| fault.name().to_owned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn faults_keep_their_bits_and_ignore_unknown_ones() {
        let faults = Faults::from_bits(0b10_0010 | 1 << 40);
        assert_eq!(json!(faults), json!(["disk_stalled", "incomplete"]));
        let parsed: Faults = serde_json::from_value(json!(["incomplete", "future"])).unwrap();
        assert_eq!(parsed.bits(), 0b10_0000);
        assert!(Faults::from_bits(1 << 40).is_empty());
        assert!(Fault::ALL.iter().enumerate().all(|(bit, fault)| *fault as usize == bit));
    }
}
