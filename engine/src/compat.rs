//! The former names of released methods.
//!
//! Invariant: nothing in the workspace calls them. A renamed type or module keeps a hidden `pub use` at its released
//! path instead.

use crate::Result;
use crate::disk::Disk;
use crate::model::RecordRef;
use crate::runtime::Runtime;
use crate::shard::Shard;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Former name of [`Self::note_pre_split_record`].
    #[deprecated(note = "renamed to `note_pre_split_record`")]
    pub fn note_of_whole(&self, record: &RecordRef<'_>, splits: u32) -> Result<()> {
        self.note_pre_split_record(record, splits)
    }
}

#[cfg(feature = "uring")]
impl crate::driver::BufferRing {
    /// Former name of [`Self::filled`].
    #[deprecated(note = "renamed to `filled`")]
    #[must_use]
    pub fn look(&self, id: u16, len: usize) -> &[u8] {
        self.filled(id, len)
    }
}

#[cfg(any(test, feature = "sim"))]
impl crate::sim::SimExecutor {
    /// Former name of [`Self::advance_slightly`].
    #[deprecated(note = "renamed to `advance_slightly`")]
    pub fn pass_a_moment(&self) {
        self.advance_slightly()
    }
}

impl<D: crate::disk::Disk, R: crate::runtime::Runtime> crate::shard::Shard<D, R> {
    /// Whether it is known that no crash has lost a `siblings` write of this node. The shard no longer records that.
    #[doc(hidden)]
    #[must_use]
    pub fn has_kept_own_siblings(&self, _partition: crate::model::PartitionId) -> bool {
        false
    }
}
