//! A temporary file to which a restore appends what it does not keep in memory.
//!
//! Invariant: the file has no name, so nothing is left when the process is killed. Appended bytes
//! never change, so any thread can read them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::BackupError;

/// An append-only temporary file that the threads of a restore share.
pub(super) struct Spool {
    file: File,
    size: AtomicU64,
}

impl Spool {
    pub(super) fn create(dir: &Path) -> io::Result<Spool> {
        Ok(Spool { file: tempfile::tempfile_in(dir)?, size: AtomicU64::new(0) })
    }

    /// Returns the position of the bytes in the file.
    pub(super) fn append(&self, bytes: &[u8]) -> io::Result<Range<u64>> {
        let start = self.size.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.file.write_all_at(bytes, start)?;
        Ok(start..start + bytes.len() as u64)
    }

    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes =
            vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes)
    }
}

pub(super) fn write_error(error: io::Error) -> BackupError {
    BackupError::Failed(format!(
        "cannot write a temporary file in {}: {error}. Set TMPDIR to a directory with more space",
        std::env::temp_dir().display()
    ))
}

pub(super) fn read_error(error: io::Error) -> BackupError {
    BackupError::Failed(format!("cannot read a temporary file: {error}"))
}
