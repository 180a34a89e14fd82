//! The limits of a shard's tables, and the resources that the tables share.
//!
//! Invariant: a shard has one pool, also while it is reopened in the same process, so the limits
//! apply to the old and the new instance together.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::disk::{Disk, File};
use crate::sstable::{FileCache, Table, TableId};

/// Limits on the resources of one shard's tables. The default is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableLimits {
    /// Most descriptors that are open for finished tables, at least 1. Other tables are opened on
    /// demand. Flush and compaction need one more descriptor each.
    pub open_files_max: usize,
}

impl Default for TableLimits {
    fn default() -> TableLimits {
        TableLimits { open_files_max: usize::MAX }
    }
}

/// What a shard's tables are opened with.
#[derive(Clone)]
pub(crate) struct TablePool<F> {
    pub(super) files: Rc<FileCache<F>>,
    /// Tables that an earlier instance of the shard may still read.
    pub(super) inherited: BTreeMap<TableId, Rc<Table<F>>>,
}

impl<F: File> TablePool<F> {
    pub(crate) fn new<D: Disk<File = F>>(disk: &D, limits: TableLimits) -> TablePool<F> {
        TablePool { files: FileCache::new(disk, limits.open_files_max), inherited: BTreeMap::new() }
    }
}
