//! The data directory as an operator provides it: missing or existing, a mount point, a link, on a disk that
//! is full or read-only, or owned by another user.
//!
//! Invariant: no foreign file in it is changed; a directory that cannot be used is refused with the cause and
//! the remedy.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use annulus_engine::disk::Disk;
use annulus_engine::driver::RingDisk;
use annulus_engine::error::means_full;
use annulus_engine::shard::BALLAST_NAME;
use annulus_engine::{Error, identity};

use crate::error::NodeError;
use crate::layout::dir_name;

/// Creates the directory if it is missing, and locks it for this process.
///
/// # Errors
/// Why it cannot be used, and the remedy.
pub(crate) async fn take(
    disk: &RingDisk,
    dir: &Path,
) -> Result<<RingDisk as Disk>::Lock, NodeError> {
    disk.create_dir(dir).await.map_err(|error| NodeError::Directory(explain(dir, &error)))?;
    if !dir.join(dir_name(0)).join(identity::FILE_NAME).exists() {
        sync_above(disk, dir).await?;
    }
    make_room(disk, dir).await;
    let lock = disk.lock(dir).await.map_err(|error| match error {
        Error::Mismatch { what, remedy, .. } => {
            NodeError::Directory(format!("{} is in use: {what}; {remedy}", dir.display()))
        }
        error => NodeError::Directory(explain(dir, &error)),
    })?;
    warn_of_owner(dir);
    Ok(lock)
}

/// Syncs the parent directory, so that the directory survives a power failure as its contents do.
async fn sync_above(disk: &RingDisk, dir: &Path) -> Result<(), NodeError> {
    let above = match dir.parent() {
        Some(above) if above.as_os_str().is_empty() => Path::new("."),
        Some(above) => above,
        None => return Ok(()),
    };
    match disk.sync_dir(above).await {
        // A process may be allowed to create names in a directory, and not to read it.
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            sync_file_system(dir).map_err(NodeError::file(dir))
        }
        synced => synced.map_err(|error| NodeError::Directory(explain(dir, &error))),
    }
}

/// Syncs the file system that contains the directory.
fn sync_file_system(dir: &Path) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;
    let open = File::open(dir)?;
    // SAFETY: an open descriptor and no memory.
    match unsafe { libc::syncfs(open.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A start writes a few small files before the shards are opened. On a full disk their space comes from the
/// shards' ballast, or from the lists of hot blocks, which are only needed to warm the cache.
async fn make_room(disk: &RingDisk, dir: &Path) {
    const NEEDED: usize = 64 << 10;
    let probe = dir.join("ROOM.new");
    let is_full = || {
        let written = std::fs::write(&probe, vec![1; NEEDED]);
        let _ = std::fs::remove_file(&probe);
        written.is_err_and(|error| means_full(&error))
    };
    for name in [BALLAST_NAME, "WARM"] {
        if !is_full() {
            return;
        }
        for shard in shards(dir).unwrap_or_default() {
            let _ = std::fs::remove_file(shard.join(name));
            let _ = disk.sync_dir(&shard).await;
        }
    }
}

/// The directories of the shards.
pub(crate) fn shards(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let is_shard = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("shard-"))
    };
    let paths = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    paths.filter(|path| path.as_ref().map_or(true, is_shard)).collect()
}

/// Deletes the shards, and the files that stand for those on other drives.
pub(super) fn remove_shards(dir: &Path) -> io::Result<()> {
    let remove = |path: PathBuf| {
        if path.is_file() { std::fs::remove_file(path) } else { std::fs::remove_dir_all(path) }
    };
    shards(dir)?.into_iter().try_for_each(remove)
}

/// Explains why the directory cannot be used, where the system's error does not.
pub(crate) fn explain(dir: &Path, error: &Error) -> String {
    let Error::Io { path, source, .. } = error else { return error.to_string() };
    let place = dir.display();
    match source.kind() {
        io::ErrorKind::ReadOnlyFilesystem => format!(
            "{place} is on a read-only file system; remount it for writing (check `dmesg` for disk errors), or \
             choose another directory with --data-dir"
        ),
        io::ErrorKind::PermissionDenied => {
            // SAFETY: no arguments, never fails.
            let own = unsafe { libc::geteuid() };
            let nearest = path.ancestors().find_map(|path| Some((path, path.metadata().ok()?)));
            match nearest {
                Some((path, found)) if found.uid() != own => format!(
                    "{error}: {} belongs to user {}, but this process runs as user {own}; run it as the owner, \
                     or change the owner (chown -R {own} {place})",
                    path.display(),
                    found.uid()
                ),
                Some((path, found)) => format!(
                    "{error}: {} has mode {:o}; allow its owner to read and write it (chmod -R u+rwX \
                     {place})",
                    path.display(),
                    found.mode() & 0o7777
                ),
                None => error.to_string(),
            }
        }
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => {
            let is_link = dir.is_symlink() && !dir.exists();
            let what = if is_link { "a broken symbolic link" } else { "not a directory" };
            format!("{place} is {what}; choose another directory with --data-dir")
        }
        _ if error.is_full() => {
            format!("{error}: the disk is full; free some space so that the node can start")
        }
        _ => error.to_string(),
    }
}

/// Warns that the owner of the directory cannot open files that this process, run by another user, creates in
/// it.
fn warn_of_owner(dir: &Path) {
    // SAFETY: no arguments, never fails.
    let own = unsafe { libc::geteuid() };
    if let Some(shard) = shards(dir).unwrap_or_default().first()
        && let Ok(found) = shard.metadata()
        && found.uid() != own
    {
        tracing::warn!(
            dir = %dir.display(),
            "the data belongs to user {}, but this process runs as user {own}; new files will be accessible \
             only to user {own}",
            found.uid()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_directory_error_states_the_reason() {
        let dir = tempfile::tempdir().expect("a folder for the test");
        let io =
            |errno| Error::io("open", dir.path().join("LOCK"), io::Error::from_raw_os_error(errno));
        let message_for = |errno| explain(dir.path(), &io(errno));
        assert!(
            message_for(libc::EROFS).contains("read-only file system"),
            "{}",
            message_for(libc::EROFS)
        );
        assert!(message_for(libc::EACCES).contains("mode "), "{}", message_for(libc::EACCES));
        assert!(
            message_for(libc::EDQUOT).contains("the disk is full"),
            "{}",
            message_for(libc::EDQUOT)
        );
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path().join("gone"), &link).expect("a link");
        let error =
            Error::io("create directory", &link, io::Error::from_raw_os_error(libc::EEXIST));
        assert!(explain(&link, &error).contains("a broken symbolic link"));
    }
}
