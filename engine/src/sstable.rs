//! Sorted tables: immutable files of records in `(token, namespace, key)` order.
//!
//! ```text
//! offset 0          data_len                                             len - 512   len
//! | block | block | ... | filter | index | partitions | zeros to alignment | footer  |
//!   each a whole number of 16 bytes, the sections of 512; each with a salted checksum
//! ```
//!
//! | section | in memory while open | file |
//! |---|---|---|
//! | blocks: token column, offsets, records; none, LZ4 or zstd | no, `cache.rs` holds some | `block.rs` |
//! | of them, those of a long value: in parts, each compressed and checked separately | no | `long.rs` |
//! | filter: blocked bloom, one cache line a probe | if it fits | `bloom_filter.rs` |
//! | index: first token and position of each block | if it fits, with a radix directory; else in pages | `index.rs`, `pages.rs` |
//! | partitions: number, generations, records and bytes of each | yes | `format.rs` |
//! | namespaces (optional, after the partitions): the blocks of each | the IDs and some lists | `namespaces.rs` |
//! | footer: where the sections are, counts, bounds | yes, as [`TableMeta`] | `format.rs` |
//!
//! Invariant: a lookup determines in memory which single block may hold a key
//! (`Table::may_contain`, `Table::locate`), so a hit costs exactly one device read; an evicted
//! index adds the read of a page (`resident.rs`). The read path's pure parts (`filter`, `index`,
//! `block`) never access a file; `table`, `pages`, `writer` and `scan` do.
//! Flush and compaction write tables, both in the background class. Compaction copies the blocks of large
//! values as they are stored (`stored.rs`).

pub(crate) mod bad_sectors;
pub mod block;
mod bloom_filter;
pub(crate) mod check;
mod codec;
mod file_cache;
mod filter_scheme;
pub mod format;
mod groups;
pub mod index;
mod long;
mod namespaces;
mod options;
mod pages;
mod rebuild;
mod resident;
mod sample;
pub mod scan;
mod sectors;
mod separators;
mod stored;
pub mod table;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub mod writer;

pub use block::Block;
pub use bloom_filter::BlockedBloom;
pub(crate) use file_cache::{FileCache, TableFile};
pub use format::{BlockHandle, Codec, PartitionRun, TableId, TableIdentity, TableMeta, file_salt};
pub use index::TokenIndex;
pub(crate) use long::SHORT_BLOCK_MAX;
pub(crate) use resident::{IndexResidency, MemoryAccount, PartSizes, Residency};
pub use scan::TableScan;
pub(crate) use stored::{MergeBlock, StoredBlock};
pub(crate) use table::Located;
pub use table::Table;
pub use writer::{TableOptions, TableWriter};

/// The released path of `bloom_filter.rs`.
pub mod filter {
    pub use super::bloom_filter::*;
}
