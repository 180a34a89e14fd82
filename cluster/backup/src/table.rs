//! A table of a backup: finds the blocks that hold a token range, without reading the filter.
//!
//! Invariant: an index is in memory only while it is being used. A table that spans several partitions
//! may be read by many threads, so its index is fetched once and kept in the spool. The index of any
//! other table is fetched when the restore reaches that table.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::model::{Timestamp, Token, TokenRange};
use annulus_engine::sstable::format::SHARED_BLOCK_MAX;
use annulus_engine::sstable::{BlockHandle, TableIdentity, TokenIndex};
use annulus_engine::tables::Ranges;
use annulus_net::client::block_on;

use super::holes::Hole;
use super::ranges::{Object, RangeReader};
use super::salvage::{self, Salvaged};
use super::spool::{Spool, read_error, write_error};
use super::table_check::Sections;
use super::{BackupError, Result};

/// Bytes of a [`BlockEntry`] in the spool: first token (8), offset (8), length (4).
const ENTRY_SIZE: usize = 20;
/// A block of more bytes contains a single record.
const SINGLE_RECORD_SIZE_MIN: usize = SHARED_BLOCK_MAX + (16 << 10);

/// The object that contains a table, and the table's state in its shard's manifest.
#[derive(Clone)]
pub(super) struct StoredTable {
    pub(super) object: Object,
    pub(super) identity: TableIdentity,
    /// The tokens that may be read in it.
    pub(super) live: Ranges,
    pub(super) record_count: u64,
    /// The greatest timestamp of its records.
    pub(super) newest: Timestamp,
    /// Offsets of blocks that were unreadable on the node, and no longer needed there.
    pub(super) voided: Vec<u64>,
    /// Offsets of blocks that the node no longer read, because their records may be obsolete.
    pub(super) condemned: Vec<u64>,
    /// Position of its index in the spool.
    pub(super) spooled: Option<Range<u64>>,
}

/// An entry of a table's index.
#[derive(Clone, Copy)]
pub(super) struct BlockEntry {
    pub(super) first: Token,
    pub(super) handle: BlockHandle,
}

impl StoredTable {
    /// Copies the index to the spool. Returns the token ranges of the partitions that have records.
    ///
    /// # Errors
    /// [`BackupError::Negative`] if the table is damaged.
    pub(super) async fn spool_index(
        &mut self,
        reader: &Arc<RangeReader>,
        spool: &Spool,
    ) -> Result<Vec<TokenRange>> {
        let (blocks, partitions) = self.load(reader).await?;
        let mut bytes = Vec::with_capacity(blocks.len() * ENTRY_SIZE);
        for BlockEntry { first, handle } in blocks {
            bytes.extend(first.0.to_le_bytes());
            bytes.extend(handle.offset.to_le_bytes());
            bytes.extend(handle.len.to_le_bytes());
        }
        self.spooled = Some(spool.append(&bytes).map_err(write_error)?);
        Ok(partitions)
    }

    /// The consecutive blocks that may hold tokens of the range. Blocks the calling thread.
    ///
    /// # Errors
    /// [`BackupError::Negative`] if the table is damaged.
    pub(super) fn blocks(
        &self,
        range: TokenRange,
        reader: &Arc<RangeReader>,
        spool: &Spool,
    ) -> Result<Vec<BlockEntry>> {
        let blocks = match &self.spooled {
            Some(position) => spooled_blocks(spool, position, range).map_err(read_error)?,
            None => self.fetch_blocks(reader)?,
        };
        Ok(touching(&blocks, range))
    }

    /// All blocks, from the target. Blocks the calling thread.
    ///
    /// # Errors
    /// [`BackupError::Negative`] if the table is damaged.
    pub(super) fn fetch_blocks(&self, reader: &Arc<RangeReader>) -> Result<Vec<BlockEntry>> {
        block_on(self.load(reader)).map(|(blocks, _)| blocks)
    }

    /// The holes that the loss of its records in `range` leaves.
    pub(super) fn holes_in(&self, range: TokenRange) -> Vec<Hole> {
        self.live.within(&range).map(|range| Hole::new(range, self.newest)).collect()
    }

    /// Returns all blocks, and token ranges that contain all records.
    async fn load(&self, reader: &Arc<RangeReader>) -> Result<(Vec<BlockEntry>, Vec<TokenRange>)> {
        let read = async |range| Ok(reader.read(&self.object, range).await?.concat());
        let sections = Sections::read(&self.identity, self.object.size, read).await?;
        if let Some(Sections { index, partitions }) = sections {
            return Ok((entries(&index).collect(), partitions));
        }
        let table = &*self.object.name;
        tracing::warn!(table, "the index of a table is damaged; searching for its blocks");
        let found = salvage::blocks(reader, &self.object, self.identity.salt, self.record_count);
        let blocks =
            found.await?.into_iter().map(|Salvaged { first, handle }| BlockEntry { first, handle });
        Ok((blocks.collect(), self.live.iter().collect()))
    }
}

impl BlockEntry {
    /// Offset of the first byte after the block.
    pub(super) fn end(&self) -> u64 {
        self.handle.offset + u64::from(self.handle.len)
    }

    fn decode(bytes: &[u8; ENTRY_SIZE]) -> BlockEntry {
        let (numbers, len) = bytes.as_chunks::<8>();
        let len = u32::from_le_bytes(len.try_into().expect("four bytes remain"));
        let handle = BlockHandle { offset: u64::from_le_bytes(numbers[1]), len };
        BlockEntry { first: Token(u64::from_le_bytes(numbers[0])), handle }
    }
}

/// Those of the consecutive blocks that may hold tokens of the range.
pub(super) fn touching(blocks: &[BlockEntry], range: TokenRange) -> Vec<BlockEntry> {
    let start = blocks.partition_point(|it| it.first < range.first);
    // The last block that begins before the range may extend into it, unless it has a single record.
    let before =
        blocks[..start].last().filter(|it| it.handle.len as usize <= SINGLE_RECORD_SIZE_MIN);
    let within = &blocks[start..blocks.partition_point(|it| it.first <= range.last)];
    before.into_iter().chain(within).copied().collect()
}

/// Replaces the error of a damaged table by `None`, because other nodes may have its records.
pub(super) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(damage @ BackupError::Negative(_)) => {
            tracing::warn!(trouble = %damage, "skipping a table of the backup");
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn entries(index: &TokenIndex) -> impl Iterator<Item = BlockEntry> {
    let entry = |block| BlockEntry { first: index.first_token(block), handle: index.handle(block) };
    (0..index.block_count()).map(entry)
}

/// Searches an index in the spool, like [`TokenIndex::touching`].
fn spooled_blocks(
    spool: &Spool,
    position: &Range<u64>,
    range: TokenRange,
) -> io::Result<Vec<BlockEntry>> {
    let read = |blocks: Range<u64>| -> io::Result<Vec<BlockEntry>> {
        let offset = |block| position.start + block * ENTRY_SIZE as u64;
        let bytes = spool.read(offset(blocks.start)..offset(blocks.end))?;
        Ok(bytes.as_chunks().0.iter().map(BlockEntry::decode).collect())
    };
    let count_while = |is_before: &dyn Fn(Token) -> bool| -> io::Result<u64> {
        let (mut low, mut high) = (0, (position.end - position.start) / ENTRY_SIZE as u64);
        while low < high {
            let middle = low.midpoint(high);
            match is_before(read(middle..middle + 1)?[0].first) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        Ok(low)
    };
    // The last block that begins before the range may extend into it.
    let start = count_while(&|first| first < range.first)?.saturating_sub(1);
    read(start..count_while(&|first| first <= range.last)?)
}
