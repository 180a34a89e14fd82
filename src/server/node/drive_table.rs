//! The `DRIVES` file: which shard directories belong to a node with several drives, and where they were last seen.
//!
//! Invariant: every drive with a shard has the file before that shard is created. The copy with the highest generation
//! is valid, so the remaining drives reveal a missing drive, one that was rolled back, and one that was replaced.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use annulus_backup::mounts::{Mount, mount_of};
use annulus_config::durable;
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_node::internal::Lineage;
use serde::{Deserialize, Serialize};

pub(crate) const FILE_NAME: &str = annulus_config::internal::DRIVE_TABLE_NAME;

/// The content of the file, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriveTable {
    pub(crate) generation: u64,
    /// By shard number.
    pub(crate) shards: Vec<ShardEntry>,
    /// The listed drives that a start could not use, and that have had no shard since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) skipped: Vec<DriveLocation>,
}

/// Where a drive was last seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriveLocation {
    /// The absolute path of its data directory.
    pub(crate) dir: String,
    /// Where the file system of that directory was mounted, or `/` if it was not a volume.
    pub(crate) mount_point: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardEntry {
    #[serde(flatten)]
    pub(crate) lineage: Lineage,
    #[serde(flatten)]
    pub(crate) place: DriveLocation,
    /// The skipped drive that has the original of this shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) home: Option<DriveLocation>,
    /// Whether a start has given up the shard's data, and may not have created its new directory yet.
    pub(crate) is_pending: bool,
}

impl DriveTable {
    pub(crate) fn load(dir: &Path) -> io::Result<Option<DriveTable>> {
        let file = match std::fs::File::open(dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        Ok(Some(serde_json::from_slice(&bounded::read(file, SMALL_FILE_SIZE_MAX)?)?))
    }

    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        durable::replace(dir, FILE_NAME, &serde_json::to_vec_pretty(self)?, durable::READABLE)
    }

    /// The table for a snapshot, whose shards have no boot epoch.
    pub(crate) fn of_snapshot(mut self) -> DriveTable {
        self.shards
            .iter_mut()
            .for_each(|shard| shard.lineage = Lineage::new(shard.lineage.current.created_us));
        self
    }

    pub(crate) fn has_skipped(&self, dir: &Path) -> bool {
        self.skipped.iter().any(|it| it.is_at(dir))
    }

    /// The table that follows this one.
    pub(crate) fn with_shards(&self, shards: Vec<ShardEntry>) -> DriveTable {
        DriveTable { generation: self.generation + 1, shards, skipped: self.skipped.clone() }
    }
}

impl ShardEntry {
    /// For a shard in this data directory, which need not exist yet.
    pub(crate) fn new(dir: &Path, lineage: Lineage) -> ShardEntry {
        ShardEntry { lineage, place: DriveLocation::of(dir), home: None, is_pending: false }
    }

    /// The skipped drive, if this shard is a *substitute*: a successor on another drive that has stored nothing yet.
    pub(crate) fn awaited_drive(&self) -> Option<&DriveLocation> {
        self.home.as_ref().filter(|_| self.lineage.original.is_some())
    }
}

impl DriveLocation {
    /// Whether it has this path. Does not access the drive.
    pub(crate) fn is_at(&self, dir: &Path) -> bool {
        std::path::absolute(dir)
            .is_ok_and(|it| Path::new(&*it.to_string_lossy()) == Path::new(&self.dir))
    }

    /// The present place of a data directory, which need not exist yet.
    pub(crate) fn of(dir: &Path) -> DriveLocation {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let existing = dir.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
        let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
        let top = existing.ancestors().take_while(|it| device(it) == device(&existing)).last();
        let mount_point = match mount_of(&dir) {
            Mount::Root => "/".to_owned(),
            Mount::Volume | Mount::Missing(_) => top.unwrap_or(&existing).display().to_string(),
        };
        DriveLocation { dir: dir.display().to_string(), mount_point }
    }
}
