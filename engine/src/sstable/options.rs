//! The options of a table that is being written: block size, filter size and compression.

use std::rc::Rc;

use super::format::{BlockHeader, Codec};
use crate::model::NamespaceId;
use crate::model::limits::BLOCK_SIZE_DEFAULT;

/// Greatest target size of a block, and most content of a compressed one: half of `SHARED_BLOCK_MAX`.
pub(super) const BLOCK_SIZE_MAX: usize = 32 << 10;
/// Most content of a compressed block, in target sizes: a point read decompresses all of it.
pub(super) const EXPANSION_MAX: usize = 4;

/// Chooses the codec of a namespace.
pub type CodecOf = Rc<dyn Fn(NamespaceId) -> Codec>;

/// How to write a table.
#[derive(Clone)]
pub struct TableOptions {
    /// Target size of a stored block in bytes, 512 to 32 KiB. Default 4096. Larger blocks compress
    /// better and cost more per point read.
    pub block_size: usize,
    /// Filter bits for each record, 4 to 32. Default 10: 1.05 % false positives; 12: 0.42 %.
    pub filter_bits_per_key: u32,
    /// Codec by namespace. A block holds neighbours on the ring, of any namespace, and uses the
    /// codec requested for most of its bytes. Default: none.
    pub codec_of: CodecOf,
    /// Level of zstd, 1 to 19. Default 1: compaction shares its core with requests.
    pub zstd_level: i32,
    /// The ring has 2^this partitions.
    pub partition_bits: u32,
}

impl Default for TableOptions {
    fn default() -> TableOptions {
        TableOptions {
            block_size: BLOCK_SIZE_DEFAULT,
            filter_bits_per_key: 10,
            codec_of: Rc::new(|_| Codec::None),
            zstd_level: 1,
            partition_bits: 0,
        }
    }
}

impl TableOptions {
    /// Most content of a compressed block of several records.
    pub(super) fn content_max(&self) -> usize {
        (EXPANSION_MAX * self.block_size).min(BLOCK_SIZE_MAX)
    }

    /// Whether a block with this header has no room for another record.
    pub(super) fn is_filled_by(&self, header: &BlockHeader) -> bool {
        header.block_len() >= self.block_size || header.raw_len as usize >= self.content_max()
    }
}

impl std::fmt::Debug for TableOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TableOptions")
            .field("block_size", &self.block_size)
            .field("filter_bits_per_key", &self.filter_bits_per_key)
            .field("zstd_level", &self.zstd_level)
            .field("partition_bits", &self.partition_bits)
            .finish_non_exhaustive()
    }
}
