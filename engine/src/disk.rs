//! The `Disk` interface: files of one shard, and what survives which crash.
//!
//! Production: `driver/files.rs` (io_uring, direct I/O). Simulation: `sim/disk.rs`.
//!
//! # Contract
//! - Offsets, lengths and memory of reads and writes are multiples of [`File::alignment`]. It is
//!   512 to 4,096 bytes, and can differ each time that a file is opened.
//! - A write is visible to reads at once. It is durable only after a [`File::sync`] that began
//!   later has returned, or, with [`WriteMode::Durable`], when the write itself has returned.
//! - At a crash each write that is not durable is kept, dropped, or torn at 512 bytes,
//!   independently and in any order; so is the file's length.
//! - A name that was created, renamed, linked or removed is durable only after [`Disk::sync_dir`]
//!   of its directory; at a crash it may be in either state, independently of the content.
//! - A failed sync may have dropped pending writes, and the next sync may succeed. So never sync
//!   the same file again after a failure; see `log/writer.rs`.
//! - Any operation may fail with "no space left", and may be slow.
//! - Dropping a future does not cancel its operation.

use std::future::Future;
use std::path::Path;

use crate::buffer::AlignedBuf;
use crate::error::Result;

/// Whether a write is durable when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// Durable after a later sync.
    Cached,
    /// Durable when it returns: data, and the length if the file grew.
    Durable,
}

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file for reading and writing; an error when the name exists.
    Create,
}

/// Free and total space of the file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Space available to unprivileged users.
    pub free: u64,
    /// Size of the file system.
    pub total: u64,
}

/// Files and directories of one shard.
pub trait Disk: Clone + 'static {
    /// An open file. Clones share it; the last one closes it.
    type File: File;
    /// Lock of a directory, held by this process; dropping it unlocks the directory.
    type Lock: 'static;

    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> impl Future<Output = Result<Self::File>>;
    /// Renames a file, replacing a file with the new name.
    fn rename(&self, from: &Path, to: &Path) -> impl Future<Output = Result<()>>;
    /// Gives a file a second name; an error when the name exists.
    fn link(&self, from: &Path, to: &Path) -> impl Future<Output = Result<()>>;
    /// Removes a file's name. The last name also frees the content: no reader may use it any more.
    fn remove(&self, path: &Path) -> impl Future<Output = Result<()>>;
    /// Creates a directory and its missing parents; succeeds when it exists.
    fn create_dir(&self, path: &Path) -> impl Future<Output = Result<()>>;
    /// Names of the files (not directories) in a directory, sorted.
    fn list(&self, dir: &Path) -> impl Future<Output = Result<Vec<String>>>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> impl Future<Output = Result<()>>;
    /// Space of the file system that holds `path`.
    fn space(&self, path: &Path) -> impl Future<Output = Result<Space>>;
    /// Locks a directory for this process.
    ///
    /// # Errors
    /// `Mismatch` when another process holds the lock.
    fn lock(&self, dir: &Path) -> impl Future<Output = Result<Self::Lock>>;
    /// Reports how urgent the shard's bulk transfers are: at 0 they yield to clients, and from 1 they are not limited.
    #[doc(hidden)]
    fn set_backlog(&self, _backlog: f64) {}
    /// Reports that clients are using the shard, so that the bulk transfers on its drive yield to them for a while.
    #[doc(hidden)]
    fn note_clients(&self) {}
}

/// One open file.
#[expect(clippy::len_without_is_empty, reason = "asking the system twice would be no better")]
pub trait File: Clone + 'static {
    /// Power of two that all offsets and lengths of reads and writes are multiples of, in bytes.
    fn alignment(&self) -> usize;
    /// Reads `len` bytes at `offset`. The buffer is shorter when the file ends earlier.
    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static;
    /// As [`File::read_at`] for compaction, which no client waits for. Its buffer is like that of [`File::bulk_buffer`].
    #[doc(hidden)]
    fn read_bulk(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        self.read_at(offset, len)
    }
    /// An empty buffer that is cheap to transfer. Such memory is scarce, so no cache may keep the buffer.
    #[doc(hidden)]
    fn bulk_buffer(&self, capacity: usize) -> AlignedBuf {
        AlignedBuf::with_capacity(capacity)
    }
    /// Writes the whole buffer at `offset`, growing the file if needed, and returns the buffer.
    fn write_at(
        &self,
        offset: u64,
        buf: AlignedBuf,
        mode: WriteMode,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static;
    /// As [`File::write_at`] with [`WriteMode::Cached`], for a write that no client waits for.
    #[doc(hidden)]
    fn write_bulk(
        &self,
        offset: u64,
        buf: AlignedBuf,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static {
        self.write_at(offset, buf, WriteMode::Cached)
    }
    /// Makes all earlier writes, and the length, durable.
    fn sync(&self) -> impl Future<Output = Result<()>> + 'static;
    /// The file's length in bytes.
    fn len(&self) -> impl Future<Output = Result<u64>> + 'static;
    /// Truncates or extends (with zeros) the file to `len` bytes.
    fn set_len(&self, len: u64) -> impl Future<Output = Result<()>> + 'static;
    /// Reserves disk space for the file's first `len` bytes, which read as zeros, and sets its
    /// length to `len`. For new files.
    fn allocate(&self, len: u64) -> impl Future<Output = Result<()>> + 'static;
    /// Frees the space of a range, which then reads as zeros. Best effort: a file system that does
    /// not support it returns `Ok` and keeps the range.
    fn punch(&self, offset: u64, len: u64) -> impl Future<Output = Result<()>> + 'static;
}

/// Removes a file that may not exist.
///
/// # Errors
/// Any other error of [`Disk::remove`].
#[doc(hidden)]
pub async fn remove_if_present<D: Disk>(disk: &D, path: &Path) -> Result<()> {
    match disk.remove(path).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
