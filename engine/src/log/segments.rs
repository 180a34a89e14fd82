//! Segment files: created, recycled and removed in the background, for `writer.rs`.
//!
//! Invariant: a file whose name ends in `.log` has a durable header with the id of its name, at all
//! times and after every crash. So each step is durable before the next begins: a file loses its
//! `.log` name before its header changes, and gets the new name afterwards.

use std::path::{Path, PathBuf};

use super::Lsn;
use super::format::{
    BATCH_ALIGNMENT_MIN, LogIdentity, SEGMENT_HEADER_SIZE, SegmentHeader, segment_name,
    temporary_name,
};
use super::replay::Extent;
use crate::buffer::AlignedBuf;
use crate::disk::{Disk, File, OpenMode, WriteMode};
use crate::error::{Error, Result};
use crate::steps::{STEP_BYTES, Steps};

/// Number of bytes that one write zeroes.
const ZERO_SIZE: usize = 1 << 20;

/// A segment that is ready for batches.
pub(super) struct Segment<F> {
    pub(super) id: u64,
    pub(super) file: F,
    pub(super) path: PathBuf,
    /// End of the usable area, in bytes from the start of the file.
    pub(super) capacity: u64,
    pub(super) salt: u64,
    /// Batches start at multiples of this.
    pub(super) alignment: usize,
}

/// A boot epoch of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct BootEpoch {
    pub(super) number: u64,
    /// Last valid record of the earlier epochs.
    pub(super) after: Lsn,
    /// First record of this epoch.
    pub(super) first: Lsn,
}

/// Creates the segments of one boot epoch.
pub(super) struct SegmentMaker<D> {
    pub(super) disk: D,
    pub(super) dir: PathBuf,
    pub(super) identity: LogIdentity,
    pub(super) boot_epoch: BootEpoch,
    pub(super) size: u64,
}

impl<D: Disk> SegmentMaker<D> {
    /// Creates a zeroed segment, unless `give_up` returns true meanwhile because it is no longer
    /// needed.
    ///
    /// # Errors
    /// `Busy` if `give_up` cancelled it, otherwise the I/O error; the file is removed if possible.
    pub(super) async fn create(
        &self,
        id: u64,
        give_up: &dyn Fn() -> bool,
    ) -> Result<Segment<D::File>> {
        let temporary = self.dir.join(temporary_name(id));
        let made = async {
            let file = self.disk.open(&temporary, OpenMode::Create).await?;
            self.finish(id, &temporary, file, 0, give_up).await
        }
        .await;
        self.or_remove(id, made).await
    }

    /// Turns a free segment into a new one. The old name is gone in any case.
    ///
    /// # Errors
    /// I/O errors; the file is removed if possible.
    pub(super) async fn recycle(&self, old: &Path, id: u64) -> Result<Segment<D::File>> {
        let temporary = self.dir.join(temporary_name(id));
        if let Err(error) = self.disk.rename(old, &temporary).await {
            // Free segments are found by their old name: try to leave none behind.
            let _ = self.disk.remove(old).await;
            return Err(error);
        }
        let made = async {
            // Durable before the header changes: no `.log` file ever has the header of another
            // segment.
            self.disk.sync_dir(&self.dir).await?;
            let file = self.disk.open(&temporary, OpenMode::Write).await?;
            let len = file.len().await?;
            self.finish(id, &temporary, file, len, &never).await
        }
        .await;
        self.or_remove(id, made).await
    }

    /// Zeroes the missing part, writes the header, and renames the file.
    async fn finish(
        &self,
        id: u64,
        temporary: &Path,
        file: D::File,
        len: u64,
        give_up: &dyn Fn() -> bool,
    ) -> Result<Segment<D::File>> {
        let alignment = file.alignment();
        if !SEGMENT_HEADER_SIZE.is_multiple_of(alignment) {
            return Err(Error::Mismatch {
                path: temporary.to_path_buf(),
                what: format!("the device requires writes aligned to {alignment} bytes"),
                remedy: "use a file system with an alignment of at most 4096 bytes",
            });
        }
        if len < self.size {
            let start = len / ZERO_SIZE as u64 * ZERO_SIZE as u64;
            zero(&file, start, self.size, Zeroing::Ahead, give_up).await?;
        }
        // A crash may have torn an extension at a smaller alignment than the present one.
        let capacity = (len - len % SEGMENT_HEADER_SIZE as u64).max(self.size);
        let BootEpoch { number, after, first } = self.boot_epoch;
        // Beyond `size` the file was extended for a long record, and the sync of that may have failed.
        let header = SegmentHeader::new(self.identity, id, number, after, first, self.size);
        let mut buf = AlignedBuf::with_capacity(SEGMENT_HEADER_SIZE);
        buf.extend_from_slice(bytemuck::bytes_of(&header));
        buf.resize(SEGMENT_HEADER_SIZE);
        file.write_at(0, buf, WriteMode::Durable).await.1?;
        let path = self.dir.join(segment_name(id));
        self.disk.rename(temporary, &path).await?;
        self.disk.sync_dir(&self.dir).await?;
        // Reopened so that errors report the current name.
        drop(file);
        let file = self.disk.open(&path, OpenMode::Write).await?;
        let alignment = file.alignment().max(BATCH_ALIGNMENT_MIN);
        let salt = self.identity.segment_salt(id, number);
        Ok(Segment { id, file, path, capacity, salt, alignment })
    }

    async fn or_remove(&self, id: u64, made: Result<Segment<D::File>>) -> Result<Segment<D::File>> {
        if made.is_err() {
            // Best effort, under either name: replay skips what remains.
            let _ = self.disk.remove(&self.dir.join(temporary_name(id))).await;
            let _ = self.disk.remove(&self.dir.join(segment_name(id))).await;
        }
        made
    }
}

/// A `give_up` that never cancels.
pub(super) fn never() -> bool {
    false
}

/// Whether clients wait for zeros to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Zeroing {
    Ahead,
    Awaited,
}

/// Writes zeros to `start..end` of a file and syncs them, so that later writes there change neither
/// the file's length nor its extents: one device write per commit instead of four.
///
/// # Errors
/// `Busy` if `give_up` returned true, otherwise the I/O error.
pub(super) async fn zero<F: File>(
    file: &F,
    start: u64,
    end: u64,
    zeroing: Zeroing,
    give_up: &dyn Fn() -> bool,
) -> Result<()> {
    let mut buf = AlignedBuf::with_capacity(ZERO_SIZE);
    let (mut offset, mut steps) = (start, Steps::default());
    while offset < end {
        if give_up() {
            return Err(Error::Busy { what: "the commit log is closing" });
        }
        let len = usize::try_from(end - offset).unwrap_or(ZERO_SIZE).min(ZERO_SIZE);
        buf.truncate(len);
        // Only the first write needs this. Touching a megabyte of new pages takes milliseconds.
        while buf.len() < len {
            let added = (len - buf.len()).min(STEP_BYTES);
            buf.resize(buf.len() + added);
            steps.advance(added).await;
        }
        let (given_back, result) = match zeroing {
            Zeroing::Ahead => file.write_bulk(offset, buf).await,
            Zeroing::Awaited => file.write_at(offset, buf, WriteMode::Cached).await,
        };
        result?;
        buf = given_back;
        offset += len as u64;
    }
    file.sync().await
}

/// Rewrites extents unchanged and syncs them, so that they are durable before a new boot epoch
/// builds on them: readable data may exist only in a cache, and after a failed fsync only rewritten
/// bytes are sure to reach the medium. Tearing such a rewrite does no harm, because the bytes are
/// the same.
pub(super) async fn make_durable<D: Disk>(disk: &D, extents: &[Extent]) -> Result<()> {
    let mut rest = extents;
    while let Some(first) = rest.first() {
        let file = disk.open(&first.path, OpenMode::Write).await?;
        let in_file = rest.iter().take_while(|extent| extent.path == first.path).count();
        let (mut ours, later) = rest.split_at(in_file);
        while let Some(first) = ours.first() {
            // Merge adjacent extents as long as the buffer stays small.
            let mut end = first.offset + first.size;
            let mut count = 1;
            while let Some(next) = ours.get(count)
                && next.offset == end
                && next.offset + next.size - first.offset <= ZERO_SIZE as u64
            {
                end += next.size;
                count += 1;
            }
            // The directory may have moved to a device with a larger alignment.
            let alignment = file.alignment() as u64;
            let start = first.offset / alignment * alignment;
            let size = usize::try_from(end.next_multiple_of(alignment) - start)
                .expect("a batch that was read fits the memory");
            let mut bytes = file.read_at(start, size).await?;
            // The file may end before that alignment.
            bytes.resize(size);
            file.write_at(start, bytes, WriteMode::Cached).await.1?;
            ours = &ours[count..];
        }
        file.sync().await?;
        rest = later;
    }
    Ok(())
}

/// Removes segments that an earlier boot epoch had not finished preparing.
pub(super) async fn remove_temporaries<D: Disk>(disk: &D, dir: &Path) -> Result<()> {
    for name in disk.list(dir).await? {
        if name.ends_with(".tmp") {
            disk.remove(&dir.join(name)).await?;
        }
    }
    Ok(())
}
