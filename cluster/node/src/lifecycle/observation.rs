//! Derives the faults of a node from the state of its shards and drives.
//!
//! Invariant: pure. The fault of one of several drives counts only for the keys of its shards.

use crate::health::{Fault, Faults};
use crate::metrics::DiskLevel;

/// The phases of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Its shards are opening.
    Starting = 0,
    /// It accepts requests.
    Serving = 1,
    /// It finishes its requests, and then ends.
    Draining = 2,
}

/// The state of a node at one time.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Its phase.
    pub phase: Phase,
    /// By shard number.
    pub shards: Vec<ShardObservation>,
    /// A shard that stands in for one of a missing drive belongs to that drive and to the one that contains it.
    pub drives: Vec<DriveObservation>,
    /// The faults of its membership and its metadata.
    pub metadata_faults: Faults,
    /// How far its clock is from those of the other nodes; 0 if it is within the limit.
    pub clock_off_us: i64,
    /// Whether it is not a single node.
    pub has_other_members: bool,
}

/// What a shard has last reported.
#[derive(Clone, Copy, Debug)]
pub struct ShardObservation {
    /// Those of its log, its data and its thread.
    pub faults: Faults,
    /// The space on its drive.
    pub disk_level: DiskLevel,
    /// It can vote on its partitions in the topologies below this generation.
    pub votes_below: u64,
}

/// What the probe of a drive has found.
#[derive(Clone, Debug)]
pub struct DriveObservation {
    /// The numbers of its shards.
    pub shards: Vec<u32>,
    /// Whether it is slow, stalled or has failed.
    pub faults: Faults,
}

impl Observation {
    /// The faults that the node reports.
    #[must_use]
    pub fn faults(&self) -> Faults {
        let (shards, drives) =
            (self.shards.iter().map(|it| it.faults), self.drives.iter().map(|it| it.faults));
        shards
            .chain(drives)
            .fold(Faults::of_disk_level(self.disk_level()) | self.metadata_faults, |all, it| {
                all | it
            })
            .with(Fault::ClockWrong, self.clock_off_us != 0)
            .with(Fault::Stopping, self.phase == Phase::Draining)
            .confined_to(&self.faults_by_shard())
    }

    /// That of the fullest drive.
    #[must_use]
    pub fn disk_level(&self) -> DiskLevel {
        self.shards.iter().map(|it| it.disk_level).max().unwrap_or_default()
    }

    /// Whether a drive completes no writes.
    #[must_use]
    pub fn has_failed(&self, drive: &DriveObservation) -> bool {
        let mut shards = drive.shards.iter().filter_map(|it| self.shards.get(*it as usize));
        drive.faults.breakdown().is_some() || shards.any(|it| it.faults.contains(Fault::DiskFailed))
    }

    /// Whether a drive still works, and other nodes can serve the shards of the rest.
    #[must_use]
    pub fn tolerates_failed_drives(&self) -> bool {
        self.has_other_members
            && self.drives.iter().any(|drive| !drive.shards.is_empty() && !self.has_failed(drive))
    }

    /// The shards of the drives that complete no writes.
    #[must_use]
    pub fn failed_shards(&self) -> Vec<u32> {
        self.drives
            .iter()
            .filter(|it| self.has_failed(it))
            .flat_map(|it| &it.shards)
            .copied()
            .collect()
    }

    /// The faults of each shard and its drive. Empty unless the node has several drives.
    fn faults_by_shard(&self) -> Vec<Faults> {
        let of_shard = |(number, shard): (u32, &ShardObservation)| {
            let drives = self.drives.iter().filter(|it| it.shards.contains(&number));
            drives.fold(shard.faults | Faults::of_disk_level(shard.disk_level), |all, it| {
                all | it.faults
            })
        };
        (0..).zip(&self.shards).take_while(|_| self.drives.len() > 1).map(of_shard).collect()
    }
}
