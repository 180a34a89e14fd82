//! Backups of a shard whose tables are on another file system than `snapshots`, because of a symbolic link or a mount.
//!
//! Hard links cannot cross file systems. The snapshot of such a shard is therefore in `shard-n/table/backup@NAME`, and
//! the backup's directory has a symbolic link to it.
//!
//! Invariant: deletion follows no such link. It removes only directories with the name of a backup. All calls block.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use annulus_engine::tables::store::TABLE_DIR;

use crate::layout::{BACKUP_PREFIX, SNAPSHOT_DIR, dir_name};
use crate::node::Node;
use crate::snapshots::remove_tree;

/// The two possible locations of a shard's snapshot.
pub(super) struct SnapshotPaths {
    usual: PathBuf,
    among_tables: PathBuf,
}

impl SnapshotPaths {
    /// `dir` is the backup's directory on the primary drive.
    pub(super) fn new(node: &Node, dir: &Path, shard: usize) -> SnapshotPaths {
        let name = dir.file_name().expect("a backup has a name");
        SnapshotPaths {
            usual: node.shard_dir_in(dir, shard),
            among_tables: table_dir(node, shard).join(name),
        }
    }

    /// Makes the usual path lead to the file system of the tables.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let device = |path: &Path| Some(path.parent()?.metadata().ok()?.dev());
        let devices = device(&self.usual).zip(device(&self.among_tables));
        // Two mounts of one device count too. Linux compares them before it looks for the file, which does not exist.
        let absent = self.among_tables.with_file_name(BACKUP_PREFIX);
        let crosses_mounts =
            fs::rename(absent, &self.usual).is_err_and(|it| it.kind() == ErrorKind::CrossesDevices);
        if crosses_mounts || devices.is_some_and(|(one, other)| one != other) {
            symlink(std::path::absolute(&self.among_tables)?, &self.usual)?;
            fs::create_dir(&self.among_tables)?;
        }
        Ok(())
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        remove_tree(&self.among_tables).and_then(|()| remove_tree(&self.usual))
    }
}

/// Deletes the snapshots among a shard's tables whose backups have no directory on its drive, as after a move.
pub(super) fn remove_orphans(node: &Node, shard: usize) {
    let snapshots = node.drive_of(shard).dir().join(SNAPSHOT_DIR);
    for entry in fs::read_dir(table_dir(node, shard)).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(BACKUP_PREFIX)
            && !snapshots.join(name).exists()
            && let Err(error) = remove_tree(&entry.path())
        {
            tracing::warn!(shard, %error, "cannot delete the snapshot of an abandoned backup");
        }
    }
}

fn table_dir(node: &Node, shard: usize) -> PathBuf {
    node.drive_of(shard).dir().join(dir_name(shard)).join(TABLE_DIR)
}
