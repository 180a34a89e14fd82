//! Bounds the buffers of the files that a node copies at once: its own, those of other nodes, and the archive's.
//!
//! Invariant: a file reserves its buffers before its first byte is read. The archive has a pool of its own, so it
//! never waits for a table. A file that needs more than a whole pool is copied alone.

use tokio::sync::{Semaphore, SemaphorePermit};

use super::target::Target;

/// The archive's pool is the memory divided by this.
const ARCHIVE_DIVISOR: u64 = 4;
/// What every file needs, mostly for compression, in bytes.
const FILE_SIZE_MIN: u64 = 512 << 10;
/// The most that the reads of a file and their copies take, in bytes.
const READS_SIZE_MAX: u64 = 2 << 20;
/// What a node's share of a restore takes, in bytes.
const RESTORE_SIZE: u64 = 352 << 20;

/// The memory for backups, restores and the archive. The default has no limit.
pub struct Memory {
    backup: Pool,
    archive: Pool,
}

struct Pool {
    free_kib: Semaphore,
    size_kib: u32,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory::new(u64::MAX)
    }
}

impl Memory {
    /// `size` is in bytes.
    #[must_use]
    pub fn new(size: u64) -> Memory {
        let archive = size / ARCHIVE_DIVISOR;
        Memory { backup: Pool::new(size - archive), archive: Pool::new(archive) }
    }

    /// Waits until a file of this size can be written to the target, or read back.
    pub(super) async fn for_backup(&self, target: &Target, size: u64) -> SemaphorePermit<'_> {
        self.backup.reserve(target, size).await
    }

    /// `None` if there is too little memory.
    pub(super) async fn for_restore(&self) -> Option<SemaphorePermit<'_>> {
        let needed = Some(kib(RESTORE_SIZE)).filter(|it| *it <= self.backup.size_kib)?;
        self.backup.free_kib.acquire_many(needed).await.ok()
    }

    pub(super) async fn for_archive(&self, target: &Target, size: u64) -> SemaphorePermit<'_> {
        self.archive.reserve(target, size).await
    }
}

impl Pool {
    fn new(size: u64) -> Pool {
        let size_kib = kib(size).max(1);
        Pool { free_kib: Semaphore::new(size_kib as usize), size_kib }
    }

    async fn reserve(&self, target: &Target, size: u64) -> SemaphorePermit<'_> {
        // An upload holds two parts. A read holds one, and its decrypted copy.
        let buffers = 2 * size.min(target.read_size_max());
        let needed = kib(FILE_SIZE_MIN + size.min(READS_SIZE_MAX) + buffers).min(self.size_kib);
        self.free_kib.acquire_many(needed).await.expect("the semaphore is never closed")
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes >> 10).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::testing::open_target;

    #[test]
    fn tables_wait_for_memory_and_the_archive_does_not_wait_for_them() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        for (size, count) in [(1 << 20, 1), (16 << 20, 2), (64 << 20, 10)] {
            let memory = Memory::new(size);
            let reserve = || memory.for_backup(&target, 1 << 30).now_or_never();
            let tables = Vec::from_iter(std::iter::from_fn(reserve));
            assert_eq!(tables.len(), count);
            assert!(memory.for_archive(&target, 1 << 30).now_or_never().is_some());
        }
    }
}
