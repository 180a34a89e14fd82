//! Lists the files that this node offers for a step of the archive or for a backup.
//!
//! Invariant: a shard is either offered with all its files, or reported as missing. Only a cluster's node with several
//! drives reports missing shards; on any other node, the step fails.

use std::ops::RangeInclusive;
use std::path::Path;

use annulus_backup::recorder::{ARCHIVE_PREFIX, ShardReport};
use annulus_backup::reply::{Collected, CollectedShard, Offer};
use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::shard::JournalFile;
use annulus_node::commands::{BackupFile, JOURNAL_DIR};
use annulus_node::internal::Feature;

use crate::backup::snapshots::list_snapshot;
use crate::node::Node;
use crate::node::requests::{EndedJournals, RecorderRequest, on_all_recorders};
use crate::service_error::ServiceError;
use crate::stalls::unless_stalled;

/// By shard.
pub(super) struct Collection(Vec<ShardFiles>);

struct ShardFiles {
    created_us: u64,
    /// `None` if the shard was not recording yet, as on a new drive.
    report: Option<ShardReport>,
    files: Result<Vec<BackupFile>, ServiceError>,
    /// Whether `files` has failed only because the drive is stalled.
    is_stalled: bool,
}

/// Whether this node can take part with only some of its shards.
pub(super) fn may_be_partial(node: &Node) -> bool {
    node.drive_statuses().len() > 1
        && node.tolerates_failed_drives()
        && node.schema().has(Feature::PartialOffers)
}

impl Collection {
    /// Waits for the files of these journals of a series.
    pub(super) async fn of_journals(
        node: &Node,
        runtime: &ShardRuntime,
        name: &str,
        sequences: RangeInclusive<u64>,
    ) -> Result<Collection, ServiceError> {
        let (first, last) = sequences.into_inner();
        let request = |_, reply| RecorderRequest::Collect { first, last, reply };
        let all = on_all_recorders(node, name, request).await?;
        let (in_use, mut shards) = (node.drives_in_use(), Vec::new());
        for (shard, EndedJournals { created_us, report, mut files }) in all.into_iter().enumerate()
        {
            let drive = node.drive_of(shard);
            let files = if in_use.iter().any(|it| it.dir() == drive.dir()) {
                let files = async { files.await.map_err(|_| ServiceError::ShardStopped)? };
                unless_stalled(node, runtime, &[drive], files).await
            } else {
                // A shard that has stored no write needs no drive for the archive. A backup needs its tables too.
                let files = files.try_recv().ok().flatten().and_then(Result::ok);
                let files = files.filter(|it| it.is_empty() && name.starts_with(ARCHIVE_PREFIX));
                files.ok_or_else(|| ServiceError::FailedDrive(drive.dir().to_owned()))
            };
            let files = files.map(|files| files.iter().map(describe).collect());
            let is_stalled = files.is_err() && drive.state.stalled_seconds() > 0;
            shards.push(ShardFiles { created_us, report, files, is_stalled });
        }
        Ok(Collection(shards))
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &ShardReport> {
        self.0.iter().filter_map(|shard| shard.report.as_ref())
    }

    pub(super) fn is_recorded_by_all(&self) -> bool {
        self.0.iter().all(|shard| shard.report.is_some())
    }

    /// Adds the snapshot in `dir`. A drive that was left out of it has no such directory.
    pub(super) async fn add_snapshot(&mut self, node: &Node, disk: &RingDisk, dir: &Path) {
        for (index, shard) in self.0.iter_mut().enumerate() {
            let Ok(files) = &mut shard.files else { continue };
            match list_snapshot(disk, node.shard_dir_in(dir, index)).await {
                Ok(listed) => files.extend(listed),
                Err(error) => shard.files = Err(error),
            }
        }
    }

    pub(super) fn into_offer(self, node: &Node) -> Result<Offer, ServiceError> {
        let identity = node.identity().ok_or(ServiceError::Starting)?;
        let may_omit = may_be_partial(node) && self.0.iter().any(|it| it.files.is_ok());
        let is_stalled = self.0.iter().any(|it| it.is_stalled);
        let substitute = self.reports().next().map(ShardReport::for_missing_shard);
        let (mut shards, mut missing_shards) = (Vec::new(), Vec::new());
        for (shard, ShardFiles { created_us, report, files, .. }) in (0..).zip(self.0) {
            let files = match files {
                Err(error) if may_omit => {
                    tracing::info!(shard, %error, "a backup or the archive continues without this shard");
                    missing_shards.push(shard);
                    Vec::new()
                }
                files => files?,
            };
            let report = report.or_else(|| substitute.clone()).ok_or(ServiceError::NoJournals)?;
            shards.push(CollectedShard::new(created_us, report, files));
        }
        let collected =
            Collected::new(identity.cluster, identity.hash_seed, identity.partition_bits, shards);
        Ok(match missing_shards.is_empty() {
            true => Offer::Whole(collected),
            false => Offer::Partial { partial: collected, missing_shards, is_stalled },
        })
    }
}

fn describe(file: &JournalFile) -> BackupFile {
    BackupFile { name: format!("{JOURNAL_DIR}/{}", file.name), size: file.size, mark: None }
}
