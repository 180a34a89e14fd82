//! Snapshots of a shard whose tables are on another file system than `snapshots`, because of a symbolic link or a mount.
//!
//! Hard links cannot cross file systems. The snapshot of such a shard is therefore a directory in `shard-n/table`, and
//! the usual path is a symbolic link to it.
//!
//! Invariant: deletion follows no such link. It removes only directories with the name of a snapshot. All calls block.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use annulus_engine::tables::store::TABLE_DIR;

use crate::layout::{BACKUP_PREFIX, SNAPSHOT_DIR, dir_name};
use crate::node::Node;

/// A shard ignores the directories among its tables.
const SUFFIX: &str = ".snapshot";

/// The two possible locations of a shard's snapshot.
pub(crate) struct SnapshotPaths {
    usual: PathBuf,
    among_tables: PathBuf,
}

impl SnapshotPaths {
    /// `dir` is the snapshot's directory on the primary drive.
    pub(crate) fn new(node: &Node, dir: &Path, shard: usize) -> SnapshotPaths {
        let name = dir.file_name().expect("a snapshot has a name").to_string_lossy();
        SnapshotPaths {
            usual: node.shard_dir_in(dir, shard),
            among_tables: table_dir(node, shard).join(format!("{name}{SUFFIX}")),
        }
    }

    /// Makes the usual path lead to the file system of the tables.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        // The shard would otherwise create the directory of a drive that has vanished.
        self.among_tables.with_file_name(".").metadata()?;
        let device = |path: &Path| Some(path.parent()?.metadata().ok()?.dev());
        let devices = device(&self.usual).zip(device(&self.among_tables));
        // Two mounts of one device count too. Linux compares them before it looks for the file, which does not exist.
        let absent = self.among_tables.with_file_name(BACKUP_PREFIX);
        let crosses_mounts =
            fs::rename(absent, &self.usual).is_err_and(|it| it.kind() == ErrorKind::CrossesDevices);
        if crosses_mounts || devices.is_some_and(|(one, other)| one != other) {
            fs::create_dir(&self.among_tables)?;
            fs::File::open(self.among_tables.join(".."))?.sync_all()?;
            symlink(self.among_tables.canonicalize()?, &self.usual)?;
        }
        Ok(())
    }

    pub(crate) fn is_among_tables(&self) -> bool {
        self.among_tables.exists()
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        remove_tree(&self.among_tables).and_then(|()| remove_tree(&self.usual))
    }
}

/// Deletes the snapshots among a shard's tables whose backups have no directory on its drive, as after a move.
pub(crate) fn remove_orphans(node: &Node, shard: usize) {
    let snapshots = node.drive_of(shard).dir().join(SNAPSHOT_DIR);
    for (name, path) in list(&table_dir(node, shard)) {
        if name.starts_with(BACKUP_PREFIX)
            && !snapshots.join(name).exists()
            && let Err(error) = remove_tree(&path)
        {
            tracing::warn!(shard, %error, "cannot delete the snapshot of an abandoned backup");
        }
    }
}

/// The names and the paths of the snapshots in a directory of tables.
pub(crate) fn list(tables: &Path) -> Vec<(String, PathBuf)> {
    let named = |it: fs::DirEntry| {
        Some((it.file_name().to_str()?.strip_suffix(SUFFIX)?.to_owned(), it.path()))
    };
    fs::read_dir(tables).into_iter().flatten().flatten().filter_map(named).collect()
}

/// Deletes a directory with its content, if it exists.
pub(crate) fn remove_tree(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(crate) fn table_dir(node: &Node, shard: usize) -> PathBuf {
    node.drive_of(shard).dir().join(dir_name(shard)).join(TABLE_DIR)
}
