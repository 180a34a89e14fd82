//! Small files of a data directory that are read and atomically replaced through the node's disk.
//!
//! Invariant: a crash leaves the old file or the new one. The new one is written aside, synced and renamed,
//! and the directory is synced.

use std::path::{Path, PathBuf};

use annulus_engine::buffer::AlignedBuf;
use annulus_engine::disk::{Disk, File, OpenMode, WriteMode};

/// Temporary path of a new file, before it is renamed.
#[must_use]
pub fn aside(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

/// Reads a file through the node's disk, including its padding; `None` if it does not exist.
///
/// # Errors
/// `Io`, and `Corrupt` if it is longer than `size_max`.
pub(crate) async fn read_from<D: Disk>(
    disk: &D,
    path: &Path,
    size_max: usize,
) -> annulus_engine::Result<Option<AlignedBuf>> {
    let file = match disk.open(path, OpenMode::Read).await {
        Ok(file) => file,
        Err(error) if error.is_not_found() => return Ok(None),
        Err(error) => return Err(error),
    };
    let len = usize::try_from(file.len().await?).unwrap_or(usize::MAX);
    if len > size_max {
        return Err(annulus_engine::Error::corrupt(path, 0, format!("{len} bytes are too many")));
    }
    file.read_at(0, len.next_multiple_of(file.alignment())).await.map(Some)
}

/// Replaces a file through the node's disk, simulated or real. It is padded with zeros.
///
/// # Errors
/// `Io` and `Full`; the directory then has the old file, or the new one, perhaps not durable.
pub(crate) async fn replace_on<D: Disk>(
    disk: &D,
    dir: &Path,
    name: &str,
    bytes: &[u8],
) -> annulus_engine::Result<()> {
    let new = aside(dir, name);
    match disk.remove(&new).await {
        Err(error) if !error.is_not_found() => return Err(error),
        _ => {}
    }
    let file = disk.open(&new, OpenMode::Create).await?;
    let mut buf = AlignedBuf::with_capacity(bytes.len());
    buf.extend_from_slice(bytes);
    buf.pad_to(file.alignment());
    file.write_at(0, buf, WriteMode::Cached).await.1?;
    file.sync().await?;
    drop(file);
    disk.rename(&new, &dir.join(name)).await?;
    disk.sync_dir(dir).await
}
