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
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardEntry {
    #[serde(flatten)]
    pub(crate) lineage: Lineage,
    /// The absolute path of its data directory.
    pub(crate) dir: String,
    /// Where the file system of that directory was mounted, or `/` if it was not a volume.
    pub(crate) mount_point: String,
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

    /// The table that follows this one.
    pub(crate) fn with_shards(&self, shards: Vec<ShardEntry>) -> DriveTable {
        DriveTable { generation: self.generation + 1, shards }
    }
}

impl ShardEntry {
    /// For a shard in this data directory, which need not exist yet.
    pub(crate) fn new(dir: &Path, lineage: Lineage) -> ShardEntry {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let existing = dir.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
        let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
        let top = existing.ancestors().take_while(|it| device(it) == device(&existing)).last();
        let mount_point = match mount_of(&dir) {
            Mount::Root => "/".to_owned(),
            Mount::Volume | Mount::Missing(_) => top.unwrap_or(&existing).display().to_string(),
        };
        ShardEntry { lineage, dir: dir.display().to_string(), mount_point, is_pending: false }
    }
}
