//! A table of a backup: finds the blocks that hold a token range, without reading the filter.
//!
//! Invariant: an index is in memory only while it is being used. A table that spans several partitions
//! may be read by many threads, so its index is fetched once and kept in the spool. The index of any
//! other table is fetched when the restore reaches that table.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::Error;
use annulus_engine::buffer::AlignedBuf;
use annulus_engine::disk::{File, WriteMode};
use annulus_engine::model::{Token, TokenRange};
use annulus_engine::sstable::format::{SECTOR, SHARED_BLOCK_MAX, decode_partitions};
use annulus_engine::sstable::table::read_footer;
use annulus_engine::sstable::{BlockHandle, Table, TableIdentity, TokenIndex};
use annulus_engine::tables::Ranges;
use annulus_net::client::block_on;

use super::ranges::{Object, RangeReader, to_usize};
use super::spool::{Spool, read_error, write_error};
use super::{BackupError, Result};

/// Bytes of a [`BlockEntry`] in the spool: first token (8), offset (8), length (4).
const ENTRY_SIZE: usize = 20;
/// A block of more bytes contains a single record.
const SINGLE_RECORD_SIZE_MIN: usize = SHARED_BLOCK_MAX + (16 << 10);

/// The object that contains a table, and the table's state in its shard's manifest.
pub(super) struct StoredTable {
    pub(super) object: Object,
    pub(super) identity: TableIdentity,
    /// The tokens that may be read in it.
    pub(super) live: Ranges,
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
    first: Token,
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
        let (index, partitions) = self.load(reader).await?;
        let mut bytes = Vec::with_capacity(index.block_count() * ENTRY_SIZE);
        for BlockEntry { first, handle } in entries(&index, 0..index.block_count()) {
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
        let mut blocks = match &self.spooled {
            Some(position) => spooled_blocks(spool, position, range).map_err(read_error)?,
            None => {
                let (index, _) = block_on(self.load(reader))?;
                entries(&index, index.touching(range)).collect()
            }
        };
        let is_passed = |block: &BlockEntry| {
            block.first < range.first && block.handle.len as usize > SINGLE_RECORD_SIZE_MIN
        };
        if blocks.first().is_some_and(is_passed) {
            blocks.remove(0);
        }
        Ok(blocks)
    }

    async fn load(&self, reader: &Arc<RangeReader>) -> Result<(TokenIndex, Vec<TokenRange>)> {
        let file = TableFile { reader: Arc::clone(reader), object: self.object.clone() };
        let footer = read_footer(&file, &self.identity).await.map_err(table_error)?;
        let (index_at, partitions_at) = (footer.index_offset(), footer.partitions_offset());
        let sections = reader.read(&self.object, index_at..partitions_at + footer.partitions_len);
        let sections = sections.await?.concat();
        let (index, partitions) = sections.split_at(to_usize(footer.index_len));
        let (salt, bits) = (self.identity.salt, footer.partition_bits);
        let damaged = |what| BackupError::Negative(format!("{}: {what}", self.object.name));
        let runs = decode_partitions(partitions, salt, partitions_at).map_err(damaged)?;
        if runs.iter().any(|run| run.partition >> bits != 0) {
            return Err(damaged("a partition is out of range"));
        }
        let index = match TokenIndex::decode(index, salt, index_at, footer.data_len) {
            Ok(index) => index,
            // The engine rebuilds a damaged index from the blocks.
            Err(_) => {
                Table::open(file, self.identity.clone()).await.map_err(table_error)?.index().clone()
            }
        };
        Ok((index, runs.iter().map(|run| run.partition().range(bits)).collect()))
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

fn entries(index: &TokenIndex, blocks: Range<usize>) -> impl Iterator<Item = BlockEntry> {
    blocks.map(|block| BlockEntry { first: index.first_token(block), handle: index.handle(block) })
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

fn table_error(error: Error) -> BackupError {
    match error {
        Error::Corrupt { .. } | Error::Mismatch { .. } => BackupError::Negative(error.to_string()),
        _ => BackupError::Failed(error.to_string()),
    }
}

/// A table in the target, as the engine reads it.
#[derive(Clone)]
struct TableFile {
    reader: Arc<RangeReader>,
    object: Object,
}

impl TableFile {
    fn refusal(&self) -> annulus_engine::Result<()> {
        let source = io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "backups are read-only");
        Err(Error::io("write", &*self.object.name, source))
    }
}

impl File for TableFile {
    fn alignment(&self) -> usize {
        SECTOR
    }

    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = annulus_engine::Result<AlignedBuf>> + 'static {
        let fetch = self.reader.read(&self.object, offset..offset.saturating_add(len as u64));
        let name = Arc::clone(&self.object.name);
        async move {
            let failed =
                |error: BackupError| Error::io("read", &*name, io::Error::other(error.to_string()));
            let mut buf = AlignedBuf::with_capacity(len);
            fetch.await.map_err(failed)?.iter().for_each(|part| buf.extend_from_slice(part));
            Ok(buf)
        }
    }

    fn len(&self) -> impl Future<Output = annulus_engine::Result<u64>> + 'static {
        std::future::ready(Ok(self.object.size))
    }

    fn write_at(
        &self,
        _: u64,
        buf: AlignedBuf,
        _: WriteMode,
    ) -> impl Future<Output = (AlignedBuf, annulus_engine::Result<()>)> + 'static {
        std::future::ready((buf, self.refusal()))
    }

    fn sync(&self) -> impl Future<Output = annulus_engine::Result<()>> + 'static {
        std::future::ready(self.refusal())
    }

    fn set_len(&self, _: u64) -> impl Future<Output = annulus_engine::Result<()>> + 'static {
        std::future::ready(self.refusal())
    }

    fn allocate(&self, _: u64) -> impl Future<Output = annulus_engine::Result<()>> + 'static {
        std::future::ready(self.refusal())
    }

    fn punch(&self, _: u64, _: u64) -> impl Future<Output = annulus_engine::Result<()>> + 'static {
        std::future::ready(self.refusal())
    }
}
