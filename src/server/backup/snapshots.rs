//! The directories in which a node keeps its files for a running backup.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use annulus_engine::disk::Disk as _;
use annulus_engine::driver::RingDisk;
use annulus_node::commands::{BackupFile, check_snapshot_name, is_file_of_backup};

use crate::layout::{BACKUP_PREFIX, SNAPSHOT_DIR};
use crate::node::Node;
use crate::node::requests::on_a_thread;
use crate::service_error::ServiceError;

/// Bytes at the end of a table that have its checksums.
const MARKED_SIZE: usize = 512;
/// Directories of a shard whose files belong to a backup.
const DIRS: [&str; 3] = ["", "log", "table"];

/// The directory of a backup, if the request is meant for this node.
pub(crate) fn directory_of(node: &Node, id: u32, name: &str) -> Result<PathBuf, ServiceError> {
    let own = node.identity().map_or(0, |identity| identity.node.0);
    if own != id {
        return Err(ServiceError::WrongNode { own, wanted: id });
    }
    check_snapshot_name(name).map_err(ServiceError::InvalidSnapshotName)?;
    Ok(node.config().data_dir.join(SNAPSHOT_DIR).join(format!("{BACKUP_PREFIX}{name}")))
}

/// The files of one shard's snapshot in a backup's directory.
pub(crate) async fn list_snapshot(
    disk: &RingDisk,
    shard_dir: PathBuf,
) -> Result<Vec<BackupFile>, ServiceError> {
    let mut names = Vec::new();
    for part in DIRS {
        let found = match disk.list(&shard_dir.join(part)).await {
            Err(error) if error.is_not_found() && !part.is_empty() => Vec::new(),
            found => found?,
        };
        let whole = |name| if part.is_empty() { name } else { format!("{part}/{name}") };
        names.extend(found.into_iter().map(whole).filter(|name| is_file_of_backup(name)));
    }
    on_a_thread(move || {
        let files = names.into_iter().map(|name| describe(&shard_dir, name));
        files.collect::<io::Result<_>>().map_err(ServiceError::Io)
    })
    .await
}

/// A file in the directory of a shard.
fn describe(dir: &Path, name: String) -> io::Result<BackupFile> {
    let file = std::fs::File::open(dir.join(&name))?;
    let size = file.metadata()?.len();
    let mut end = [0; MARKED_SIZE];
    let mark = match name.starts_with("table/") && size >= MARKED_SIZE as u64 {
        true => {
            match file.read_exact_at(&mut end, size - MARKED_SIZE as u64) {
                // The backup copies a bad sector as zeros.
                Err(error) if error.raw_os_error() == Some(libc::EIO) => end.fill(0),
                read => read?,
            }
            Some(crc32c::crc32c(&end))
        }
        false => None,
    };
    Ok(BackupFile { name, size, mark })
}

/// Renews the lease of a backup's directory.
#[expect(clippy::disallowed_methods, reason = "files have the host's time")]
pub(crate) fn renew(dir: &Path) -> io::Result<()> {
    std::fs::File::open(dir)?.set_modified(SystemTime::now())
}
