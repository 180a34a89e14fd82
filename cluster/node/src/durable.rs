//! Small files of a data directory that are read and atomically replaced through the node's disk.
//!
//! Invariant: a crash leaves the old file or the new one. The new one is written aside, synced and renamed,
//! and the directory is synced.
//!
//! A node must be able to store metadata on a disk without a free byte, or no partition could move off it. Each file
//! therefore has two *spares* whose space is allocated in advance. If the disk is full, the new content overwrites a
//! spare, and a hard link to the spare is renamed. No space is released, so another program cannot take it. A spare is
//! overwritten only if its content differs from the file's, and the directory was synced since the last rename. It is
//! then not the file, and cannot become the file by a crash.

use std::path::{Path, PathBuf};

use annulus_engine::buffer::AlignedBuf;
use annulus_engine::disk::{Disk, File, OpenMode, WriteMode, remove_if_present};

/// The directory of the spares, in a data directory. They can contain earlier versions of their files.
#[doc(hidden)]
pub const SPARE_DIR: &str = "spare";
/// Size of a spare, in bytes. A schema in which the maximum number of partitions move has about half of that.
const SPARE_SIZE: usize = 1 << 20;

/// Temporary path of a new file, before it is renamed.
#[must_use]
pub fn aside(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

fn spares(dir: &Path, name: &str) -> [PathBuf; 2] {
    [0, 1].map(|number| dir.join(SPARE_DIR).join(format!("{name}-{number}")))
}

/// Allocates the missing spares of a file. No replacement of the file may be in progress.
///
/// # Errors
/// `Io` and `Full`.
#[doc(hidden)]
pub async fn allocate_spares<D: Disk>(
    disk: &D,
    dir: &Path,
    name: &str,
) -> annulus_engine::Result<()> {
    disk.create_dir(&dir.join(SPARE_DIR)).await?;
    for spare in spares(dir, name) {
        if let Ok(file) = disk.open(&spare, OpenMode::Read).await
            && file.len().await? >= SPARE_SIZE as u64
        {
            continue;
        }
        remove_if_present(disk, &spare).await?;
        let file = disk.open(&spare, OpenMode::Create).await?;
        if let Err(error) = file.allocate(SPARE_SIZE as u64).await {
            remove_if_present(disk, &spare).await?;
            return Err(error);
        }
    }
    Ok(())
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
    match replace_with_new_file(disk, dir, name, bytes).await {
        Err(full) if full.is_full() => match replace_with_spare(disk, dir, name, bytes).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(full),
        },
        replaced => replaced,
    }
}

async fn replace_with_new_file<D: Disk>(
    disk: &D,
    dir: &Path,
    name: &str,
    bytes: &[u8],
) -> annulus_engine::Result<()> {
    let new = aside(dir, name);
    remove_if_present(disk, &new).await?;
    write_synced(disk.open(&new, OpenMode::Create).await?, bytes).await?;
    disk.rename(&new, &dir.join(name)).await?;
    disk.sync_dir(dir).await
}

/// Returns `false` if no spare can be used.
async fn replace_with_spare<D: Disk>(
    disk: &D,
    dir: &Path,
    name: &str,
    bytes: &[u8],
) -> annulus_engine::Result<bool> {
    let (path, new) = (dir.join(name), aside(dir, name));
    remove_if_present(disk, &new).await?;
    disk.sync_dir(dir).await?;
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().next_multiple_of(SPARE_SIZE), 0);
    let current = read_from(disk, &path, usize::MAX).await?;
    // Two spares with the same content would be indistinguishable.
    if current.as_deref() == Some(&padded[..]) {
        return Ok(true);
    }
    for spare in spares(dir, name) {
        let content = read_from(disk, &spare, usize::MAX).await?;
        if content.is_some() && content.as_deref() != current.as_deref() {
            write_synced(disk.open(&spare, OpenMode::Write).await?, &padded).await?;
            disk.link(&spare, &new).await?;
            disk.rename(&new, &path).await?;
            return disk.sync_dir(dir).await.map(|()| true);
        }
    }
    Ok(false)
}

async fn write_synced(file: impl File, bytes: &[u8]) -> annulus_engine::Result<()> {
    let mut buf = AlignedBuf::with_capacity(bytes.len());
    buf.extend_from_slice(bytes);
    buf.pad_to(file.alignment());
    file.write_at(0, buf, WriteMode::Cached).await.1?;
    file.sync().await
}

#[cfg(test)]
mod tests {
    use annulus_engine::sim::{Fault, Op, Rule, SimDisk, SimDiskOptions, SimExecutor};

    use super::*;

    const NAME: &str = "FILE";

    /// Each version is longer than the one before, and has several sectors.
    fn version(number: u8) -> Vec<u8> {
        vec![number; usize::from(number) * 4096]
    }

    fn replace(executor: &SimExecutor, disk: &SimDisk, number: u8) -> annulus_engine::Result<()> {
        executor.run(replace_on(disk, Path::new("data"), NAME, &version(number)))
    }

    /// The number of the stored version, which must be whole.
    fn stored(disk: &SimDisk) -> u8 {
        let bytes = disk.read_file(&Path::new("data").join(NAME)).unwrap();
        let expected = version(bytes[0]);
        let (content, padding) = bytes.split_at(expected.len());
        assert!(content == expected && padding.first().is_none_or(|byte| *byte == 0));
        bytes[0]
    }

    /// A disk with version 1 and its spares, on which no file can grow.
    fn full_disk(executor: &SimExecutor) -> SimDisk {
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::seeded(1));
        executor.run(async {
            allocate_spares(&disk, Path::new("data"), NAME).await.unwrap();
            disk.sync_dir(Path::new("")).await.unwrap();
        });
        replace(executor, &disk, 1).unwrap();
        disk.set_capacity(0);
        disk
    }

    #[test]
    fn file_is_replaced_repeatedly_without_free_space() {
        let executor = SimExecutor::new(7);
        let disk = full_disk(&executor);
        for number in [2, 3, 3, 3, 4, 2] {
            replace(&executor, &disk, number).unwrap();
            assert_eq!(stored(&disk), number);
            executor.run(allocate_spares(&disk, Path::new("data"), NAME)).unwrap();
        }
    }

    #[test]
    fn failures_and_a_crash_on_a_full_disk_leave_a_whole_version() {
        let steps = [(Op::Sync, 1), (Op::Link, 1), (Op::Rename, 1), (Op::SyncDir, 2)];
        for (seed, (operation, nth)) in (0..16).zip(steps.into_iter().cycle()) {
            let executor = SimExecutor::new(seed);
            let disk = full_disk(&executor);
            replace(&executor, &disk, 2).unwrap();
            // The second failure leaves a spare partly written, while the first rename may not be durable.
            for (number, operation, nth) in [(3, operation, nth), (4, Op::Sync, 1)] {
                disk.inject(Rule::nth(operation, nth, Fault::Eio));
                assert!(replace(&executor, &disk, number).is_err(), "seed {seed}");
                disk.clear_faults();
            }
            let crashed = disk.crash_onto(&executor.runtime(), seed);
            assert!([2, 3].contains(&stored(&crashed)), "seed {seed}");
        }
    }
}
