//! The limits of a shard's tables, and the resources that the tables share.
//!
//! Invariant: a shard has one pool, also while it is reopened in the same process, so the limits
//! apply to the old and the new instance together.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::rc::Rc;

use super::buffer_limits::BufferLimits;
use super::residency::TableMemory;
use crate::disk::{Disk, File};
use crate::sstable::{FileCache, Table, TableId, TableOptions};

/// Limits on the resources of one shard's tables. The default is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableLimits {
    /// Most descriptors that are open for finished tables, at least 1. Other tables are opened on
    /// demand. Flush and compaction need one more descriptor each.
    pub open_files_max: usize,
    /// Bytes for filters and indexes. Beyond this they take memory from the block cache, so that
    /// both together stay within the sum of their budgets. What still does not fit is evicted.
    pub memory_size: usize,
    /// Bytes for the read-ahead of scans and compaction, and for building the filters and indexes
    /// of new tables. Less memory gives smaller reads and smaller tables. Use at least 4 MiB.
    pub buffer_size: usize,
    /// Whether upper tables may exceed [`space_target`](crate::options::CompactionOptions::space_target)
    /// while the disk has space to spare, which saves writes. Default: no.
    pub uses_spare_space: bool,
    /// Number of shards that share the space of this shard's disk. Default: all shards of the node.
    pub shards_on_disk: Option<NonZeroU32>,
}

impl Default for TableLimits {
    fn default() -> TableLimits {
        TableLimits {
            open_files_max: usize::MAX,
            memory_size: usize::MAX,
            buffer_size: usize::MAX,
            uses_spare_space: false,
            shards_on_disk: None,
        }
    }
}

/// The descriptors and the memory of a shard's tables.
pub(super) struct Resources<F> {
    pub(super) files: Rc<FileCache<F>>,
    pub(super) memory: TableMemory,
    pub(super) buffers: BufferLimits,
    pub(super) limits: TableLimits,
    /// Whether new tables get a namespaces section.
    pub(super) indexes_namespaces: Cell<bool>,
    /// Whether the filters of new tables distinguish namespaces.
    pub(super) filters_by_namespace: Cell<bool>,
}

/// What a shard's tables are opened with.
#[derive(Clone)]
pub(crate) struct TablePool<F> {
    pub(super) resources: Rc<Resources<F>>,
    /// Tables that an earlier instance of the shard may still read.
    pub(super) inherited: BTreeMap<TableId, Rc<Table<F>>>,
    pub(crate) damage: DamagePolicy,
}

/// What becomes of a table that cannot be opened.
#[derive(Clone, Default)]
pub(crate) struct DamagePolicy {
    /// Whether a table whose footer the drive cannot read is quarantined, because other nodes have its records.
    pub(crate) has_replicas: bool,
    /// Whether a table without a file counts as lost. Otherwise the shard does not open.
    pub(crate) accepts_missing: bool,
    /// The format in which the intact blocks of a quarantined table are kept, with the partition bits before any split.
    pub(crate) rescue: Option<TableOptions>,
}

impl<F: File> TablePool<F> {
    pub(crate) fn new<D: Disk<File = F>>(
        disk: &D,
        limits: TableLimits,
        cache_size: usize,
    ) -> TablePool<F> {
        let files = FileCache::new(disk, limits.open_files_max);
        let memory = TableMemory::new(limits.memory_size, cache_size);
        let buffers = BufferLimits::new(limits.buffer_size, cache_size);
        TablePool {
            resources: Rc::new(Resources {
                files,
                memory,
                buffers,
                limits,
                indexes_namespaces: Cell::new(false),
                filters_by_namespace: Cell::new(false),
            }),
            inherited: BTreeMap::new(),
            damage: DamagePolicy::default(),
        }
    }

    /// Bytes of memory of all tables.
    #[cfg(all(test, feature = "sim"))]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.resources.memory.account().get()
    }
}
