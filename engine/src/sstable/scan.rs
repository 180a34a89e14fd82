//! Sequential reads of a table in token order, in large reads that bypass the cache.
//!
//! Invariant: returns every block that may hold a token of the range, in order, each once; the
//! records at either end may lie outside the range ([`Block::iter_range`] skips them). A long block
//! is read separately, in parts. Used by compaction, export, Merkle leaves and scrub.

use std::ops::Range;
use std::rc::Rc;

use super::block::Block;
use super::format::BlockHandle;
use super::long::SHORT_BLOCK_MAX;
use super::table::Table;
use crate::buffer::AlignedBuf;
use crate::disk::File;
use crate::error::Result;
use crate::model::{NamespaceId, Token, TokenRange};

/// The last read.
#[derive(Debug)]
struct Chunk {
    buf: Rc<AlignedBuf>,
    /// Position of the first block in the buffer.
    at: usize,
    /// Offset of the first block in the file.
    offset: u64,
    /// Positions of the blocks that it contains completely.
    blocks: Range<usize>,
}

/// The position and the last read of a [`TableScan`], without a reference to the table.
#[derive(Debug)]
pub(crate) struct SuspendedScan {
    next_block: usize,
    chunk: Option<Chunk>,
}

impl SuspendedScan {
    /// Position in the index of the block that the scan would have returned next.
    pub(crate) fn next_block(&self) -> usize {
        self.next_block
    }

    /// Bytes of memory.
    pub(crate) fn bytes(&self) -> usize {
        self.chunk.as_ref().map_or(0, |chunk| chunk.buf.capacity())
    }
}

/// A scan of one table. Blocks share the buffer of their read, so keep few of them.
#[derive(Debug)]
pub struct TableScan<F> {
    table: Rc<Table<F>>,
    blocks: Range<usize>,
    read_size: usize,
    chunk: Option<Chunk>,
}

impl<F: File> TableScan<F> {
    /// A scan of the blocks that may hold tokens of `range`, with reads of about `read_size`
    /// bytes (at least one block each).
    #[must_use]
    pub fn new(table: Rc<Table<F>>, range: TokenRange, read_size: usize) -> TableScan<F> {
        let blocks = table.index().touching(range);
        TableScan { table, blocks, read_size, chunk: None }
    }

    /// Bytes of the remaining blocks.
    #[must_use]
    pub fn bytes_left(&self) -> u64 {
        let bytes = self.table.index().bytes(self.blocks.clone());
        bytes.end - bytes.start
    }

    /// Whether the next call of [`TableScan::next_block`] needs no read.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.blocks.is_empty() || self.chunk_of(self.blocks.start).is_some()
    }

    /// The next block, or `None` at the end.
    ///
    /// # Errors
    /// `Corrupt` for a damaged block, else file errors. State: the block is skipped, and the next
    /// call continues after it, so that a scrub can report all damage; a caller that needs every
    /// record must stop.
    pub async fn next_block(&mut self) -> Result<Option<Block>> {
        let Some(block) = self.blocks.next() else { return Ok(None) };
        let handle = self.table.index().handle(block);
        if handle.len > SHORT_BLOCK_MAX {
            return self.table.read_block(handle).await.map(Some);
        }
        if self.chunk_of(block).is_none() {
            self.chunk = None;
            self.chunk = Some(self.read(block, handle).await?);
        }
        let chunk = self.chunk.as_ref().expect("read just now");
        let at =
            chunk.at + usize::try_from(handle.offset - chunk.offset).expect("inside the chunk");
        let salt = self.table.identity().salt;
        self.table.check(handle, Block::parse_shared(&chunk.buf, at, handle, salt)).map(Some)
    }

    /// Skips the blocks that the index shows to end before `token`, or before its key `after`.
    pub(crate) fn seek(&mut self, token: Token, after: Option<(NamespaceId, &[u8])>) {
        let index = self.table.index();
        let located = after.and_then(|(namespace, key)| index.locate(token, namespace, key));
        if let Some(block) = located.and_then(|handle| index.block_at(handle.offset)) {
            self.blocks.start = block.clamp(self.blocks.start, self.blocks.end);
        }
        // A long block contains a single record.
        let is_passed =
            |block| index.handle(block).len > SHORT_BLOCK_MAX && index.first_token(block) < token;
        self.blocks.start += usize::from(self.position().is_some_and(is_passed));
    }

    /// Position in the index of the next block, or `None` at the end.
    pub(crate) fn position(&self) -> Option<usize> {
        self.blocks.clone().next()
    }

    /// First token of the next block, or `None` at the end.
    pub(crate) fn next_token(&self) -> Option<Token> {
        self.position().map(|block| self.table.index().first_token(block))
    }

    /// Changes the size of later reads.
    pub(crate) fn set_read_size(&mut self, read_size: usize) {
        self.read_size = read_size;
    }

    /// Ends the scan. Its last read is kept if it has blocks left, or if `current` shares it.
    pub(crate) fn suspend(self, current: Option<&Block>) -> SuspendedScan {
        let next_block = self.blocks.start;
        let is_needed =
            current.is_some_and(Block::is_shared) || self.chunk_of(next_block).is_some();
        SuspendedScan { next_block, chunk: self.chunk.filter(|_| is_needed) }
    }

    /// Skips ahead to where another scan of the same table was suspended.
    pub(crate) fn resume(&mut self, suspended: SuspendedScan) {
        debug_assert!(suspended.next_block >= self.blocks.start);
        self.blocks = suspended.next_block..self.blocks.end.max(suspended.next_block);
        self.chunk = suspended.chunk;
    }

    fn chunk_of(&self, block: usize) -> Option<&Chunk> {
        self.chunk.as_ref().filter(|chunk| chunk.blocks.contains(&block))
    }

    /// Reads as many whole blocks as fit the read size, starting with this one.
    async fn read(&self, block: usize, handle: BlockHandle) -> Result<Chunk> {
        let index = self.table.index();
        let mut end = block + 1;
        let mut len = handle.len as usize;
        while end < self.blocks.end {
            let next = index.handle(end).len as usize;
            if len + next > self.read_size || next > SHORT_BLOCK_MAX as usize {
                break;
            }
            len += next;
            end += 1;
        }
        let (buf, at) = self.table.read_span(handle.offset, len).await?;
        Ok(Chunk { buf: Rc::new(buf), at, offset: handle.offset, blocks: block..end })
    }
}
