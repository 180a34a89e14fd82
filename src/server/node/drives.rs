//! The drives of a running node: where each shard keeps its files, and the space and health of each drive.
//!
//! A *drive* is a directory in `data-dir` that contains shards. The *primary* drive contains shard 0, and is
//! `Config::data_dir`. `start/drives.rs` finds them.
//!
//! Invariant: every working drive has a copy of the node's metadata, except its votes, so the node survives the loss of
//! any drive. A shard's snapshots and journals are on its own drive.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::compaction::SharedSpace;
use annulus_node::health::Fault;
use annulus_node::internal::DriveObservation;
use annulus_node::metrics::{DiskLevel, DriveStatus};

use crate::layout::dir_name;
use crate::node::Node;
use crate::node::data_directory::DataDirectory;
use crate::node::disk_state::DiskState;
use crate::node::linked::LinkedDir;
use crate::service_error::ServiceError;

pub(crate) struct Drive {
    pub(crate) directory: DataDirectory,
    /// Ascending, and never empty.
    pub(crate) shards: Vec<u32>,
    pub(crate) file_system: Arc<FileSystem>,
    pub(crate) links: Vec<LinkedDir>,
    pub(crate) state: DiskState,
    /// The epoch of the last schema that this process has stored here. It is locked during the write.
    pub(crate) saved_epoch: futures_util::lock::Mutex<u64>,
    /// The revision of the Redis slot maps that this process has stored here.
    pub(crate) saved_maps_revision: AtomicU64,
}

/// The space of a drive. Directories on the same file system share it.
pub(crate) struct FileSystem {
    pub(crate) device: u64,
    pub(crate) total_bytes: u64,
    /// As a shard has last measured them.
    pub(crate) free_bytes: AtomicU64,
    pub(crate) shard_count: u32,
    /// What the compactions of those shards have claimed.
    pub(crate) claims: Arc<SharedSpace>,
}

impl Drive {
    pub(crate) fn dir(&self) -> &Path {
        self.directory.path()
    }

    /// Whether the directory of one of its shards is on another file system.
    pub(crate) fn is_linked(&self, shard: usize) -> bool {
        self.links.iter().flat_map(|it| &it.shards).any(|it| *it as usize == shard)
    }

    pub(crate) fn observe(&self) -> DriveObservation {
        DriveObservation { shards: self.shards.clone(), faults: self.state.faults() }
    }
}

impl FileSystem {
    pub(crate) fn free(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }
}

impl Node {
    /// The primary drive comes first. Empty until the node has its identity.
    pub(crate) fn drives(&self) -> &[Drive] {
        self.drives.get().map_or(&[], Vec::as_slice)
    }

    /// The drive of a shard; the primary one if there is no such shard.
    pub(crate) fn drive_of(&self, shard: usize) -> &Drive {
        let has_shard = |drive: &&Drive| drive.shards.iter().any(|it| *it as usize == shard);
        self.drives().iter().find(has_shard).unwrap_or(&self.drives()[0])
    }

    /// The directory of a shard in the snapshot that has the directory `dir` on the primary drive.
    pub(crate) fn shard_dir_in(&self, dir: &Path, shard: usize) -> PathBuf {
        self.on_drive(self.drive_of(shard), dir).join(dir_name(shard))
    }

    /// The same path as `dir`, which is on the primary drive, on another one.
    pub(crate) fn on_drive(&self, drive: &Drive, dir: &Path) -> PathBuf {
        drive.dir().join(self.relative(dir))
    }

    /// The drives that have not failed, or all if the node cannot continue without the others.
    pub(crate) fn drives_in_use(&self) -> Vec<&Drive> {
        let needs_all = !self.tolerates_failed_drives();
        self.drives().iter().filter(|drive| needs_all || !self.has_failed(drive)).collect()
    }

    /// The same path as `dir`, which is on the primary drive, on each of [`Node::writable_dirs`].
    pub(crate) fn on_each_drive(&self, dir: &Path) -> Vec<PathBuf> {
        self.writable_dirs().iter().map(|drive| drive.join(self.relative(dir))).collect()
    }

    /// The drives whose probes succeed, or else the primary one.
    pub(crate) fn writable_dirs(&self) -> Vec<&Path> {
        let working = self.drives().iter().filter(|it| it.state.faults().breakdown().is_none());
        let dirs: Vec<&Path> = working.map(Drive::dir).collect();
        if dirs.is_empty() { vec![&self.config.data_dir] } else { dirs }
    }

    /// Whether a drive still works, and other nodes can serve the shards of the rest.
    pub(crate) fn tolerates_failed_drives(&self) -> bool {
        self.monitor().observe(self).tolerates_failed_drives()
    }

    /// Ends the process if the path of a drive in use leads to another directory. A failed drive may be unmounted.
    pub(crate) fn check_directories(&self) {
        let in_use = self.writable_dirs();
        let drives = self.drives().iter().filter(|drive| in_use.contains(&drive.dir()));
        drives.for_each(|drive| drive.directory.exit_if_replaced());
    }

    /// The sum of a figure over the file systems of all drives.
    pub(crate) fn sum_over_drives(&self, bytes: impl Fn(&FileSystem) -> u64) -> u64 {
        let all = self.drives().iter().map(|it| (it.file_system.device, bytes(&it.file_system)));
        all.collect::<BTreeMap<_, _>>().values().sum()
    }

    /// With several drives, the bytes that the node can store before the first is full. All shards grow equally.
    pub(crate) fn usable_free_bytes(&self) -> Option<u64> {
        let spaces = self.several_drives().iter().map(|drive| &drive.file_system);
        let per_shard = spaces.map(|it| it.free() / u64::from(it.shard_count)).min()?;
        Some(per_shard.saturating_mul(self.health().len() as u64))
    }

    /// Empty unless the node has several drives or linked directories. Each shard is listed once.
    pub(crate) fn drive_statuses(&self) -> Vec<DriveStatus> {
        let status_of = |dir: &Path, shards: Vec<u32>, has_failed| {
            let mut health = shards.iter().filter_map(|it| self.health().get(*it as usize));
            let mut status = DriveStatus::default();
            status.is_incomplete = health.any(|it| it.faults().contains(Fault::Incomplete));
            (status.dir, status.shards, status.has_failed) =
                (dir.display().to_string(), shards, has_failed);
            status
        };
        let (substitutes, mut all) = (self.substitutes(), Vec::new());
        for drive in self.drives() {
            let own = drive
                .shards
                .iter()
                .filter(|it| !substitutes.contains(it) && !drive.is_linked(**it as usize));
            let has_failed = self.has_failed(drive);
            let mut status = status_of(drive.dir(), own.copied().collect(), has_failed);
            (status.free_bytes, status.total_bytes) =
                (drive.file_system.free(), drive.file_system.total_bytes);
            all.push(status);
            for link in &drive.links {
                let mut status = status_of(&link.dir, link.shards.clone(), has_failed);
                (status.free_bytes, status.total_bytes) =
                    (link.free_bytes.load(Ordering::Relaxed), link.total_bytes);
                all.push(status);
            }
        }
        for drive in &self.skipped.drives {
            let mut status = status_of(&drive.dir, self.substitutes_for(drive), true);
            status.skip_reason = Some(drive.reason.to_string());
            all.push(status);
        }
        if all.len() > 1 { all } else { Vec::new() }
    }

    /// The directory under which [`Node::drive_statuses`] lists a shard.
    pub(crate) fn drive_name_of(&self, shard: usize) -> Option<String> {
        let has_shard = |drive: &DriveStatus| drive.shards.iter().any(|it| *it as usize == shard);
        self.drive_statuses().into_iter().find(has_shard).map(|it| it.dir)
    }

    pub(crate) fn is_full(&self, drive: &Drive) -> bool {
        let mut shards = drive.shards.iter().filter_map(|it| self.health().get(*it as usize));
        shards.any(|it| DiskLevel::of(it.disk_level()) >= DiskLevel::Refuse)
    }

    /// Refuses work that needs all of several drives, if one has failed.
    pub(crate) fn require_all_drives(&self) -> Result<(), ServiceError> {
        let failed = self.several_drives().iter().find(|drive| self.has_failed(drive));
        let skipped = self.skipped.drives.iter().find(|it| !self.substitutes_for(it).is_empty());
        let dir = failed.map(Drive::dir).or(skipped.map(|it| it.dir.as_path()));
        dir.map_or(Ok(()), |dir| Err(ServiceError::FailedDrive(dir.to_owned())))
    }

    fn several_drives(&self) -> &[Drive] {
        if self.drives().len() > 1 { self.drives() } else { &[] }
    }

    fn has_failed(&self, drive: &Drive) -> bool {
        self.monitor().observe(self).has_failed(&drive.observe())
    }

    fn relative<'a>(&self, dir: &'a Path) -> &'a Path {
        dir.strip_prefix(&self.config.data_dir).expect("a path on the primary drive")
    }
}
