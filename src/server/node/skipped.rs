//! The drives without which a node has started (`start/drives/triage.rs`).
//!
//! Each of their shards has a *substitute* on a working drive: an empty successor that stores nothing, and counts as
//! failed. `watch/failed_drives.rs` either takes the drive back, or releases the substitutes to copy their data.
//! A single node has nothing to copy from, so its substitutes refuse requests until the drive returns.
//!
//! Invariant: a substitute is confirmed only after its release, or if an operator accepts the loss.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_node::health::{Fault, Faults};
use annulus_node::internal::DriveObservation;

use crate::node::Node;
use crate::node::disk_state::DiskState;
use crate::node::drive_table::{DriveLocation, DriveTable};

/// The directories in `data-dir`.
pub(crate) struct ListedDrives {
    pub(crate) usable: Vec<PathBuf>,
    pub(crate) skipped: Vec<SkippedDrive>,
}

pub(crate) struct SkippedDrive {
    pub(crate) dir: PathBuf,
    /// `None` if the node has never used it.
    pub(crate) place: Option<DriveLocation>,
    pub(crate) reason: SkipReason,
    /// Shows whether a thread waits for it.
    pub(crate) state: Arc<DiskState>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SkipReason {
    #[error(transparent)]
    Failed(io::Error),
    #[error("its metadata is damaged: {0}")]
    Damaged(String),
    #[error("a test write does not complete")]
    Stalled,
    #[error("its volume is not mounted")]
    NotMounted,
    #[error("it had failed for longer than replace-after")]
    GivenUp,
    #[error("its shards are outdated")]
    Outdated,
}

#[derive(Default)]
pub(crate) struct SkippedDrives {
    pub(crate) drives: Vec<SkippedDrive>,
    /// The table that this start has stored.
    pub(crate) table: OnceLock<DriveTable>,
    /// Whether the substitutes may be confirmed.
    pub(crate) are_released: AtomicBool,
    /// Whether the node reports [`Fault::RebuildPending`].
    pub(crate) is_rebuild_pending: AtomicBool,
}

impl SkippedDrives {
    pub(crate) fn new(drives: Vec<SkippedDrive>) -> SkippedDrives {
        SkippedDrives { drives, ..SkippedDrives::default() }
    }
}

impl Node {
    /// The shards that still stand in for those of this drive.
    pub(crate) fn substitutes_for(&self, drive: &SkippedDrive) -> Vec<u32> {
        let entries = (0..).zip(self.skipped.table.get().into_iter().flat_map(|it| &it.shards));
        let own =
            entries.filter(|(_, it)| it.awaited_drive().is_some_and(|home| home.is_at(&drive.dir)));
        own.map(|(shard, _)| shard)
            .filter(|it| self.admission.replacement.is_unconfirmed(*it))
            .collect()
    }

    /// The same for all drives.
    pub(crate) fn substitutes(&self) -> Vec<u32> {
        self.skipped.drives.iter().flat_map(|it| self.substitutes_for(it)).collect()
    }

    /// Whether this shard stands in for one whose keys no other node has.
    pub(crate) fn lacks_only_replica(&self, shard: u32) -> bool {
        !self.has_other_members() && self.admission.replacement.is_unconfirmed(shard)
    }

    /// Whether any shard does.
    pub(crate) fn lacks_only_replicas(&self) -> bool {
        self.drives().iter().flat_map(|it| &it.shards).any(|it| self.lacks_only_replica(*it))
    }

    pub(crate) fn observe_skipped(&self, drive: &SkippedDrive) -> DriveObservation {
        let shards = self.substitutes_for(drive);
        DriveObservation {
            faults: Faults::default().with(Fault::DiskFailed, !shards.is_empty()),
            shards,
        }
    }

    /// Records that other replicas have the data of a successor, unless it still waits for its drive.
    pub(crate) fn confirm_successor(&self, shard: u32) {
        let replacement = &self.admission.replacement;
        if self.skipped.are_released.load(Ordering::Relaxed)
            || replacement.is_loss_accepted()
            || !self.substitutes().contains(&shard)
        {
            replacement.confirm(shard);
        }
    }
}
