//! Sequential reads of a table in token order, in large reads that bypass the cache.
//!
//! Invariant: returns every block that may hold a token of the range, in order, each once; the
//! records at either end may lie outside the range ([`Block::iter_range`] skips them). A long block
//! is read separately, in parts. An evicted index is read page by page. Used by compaction, export, Merkle leaves and scrub.
//!
//! A scan that is restricted to a namespace skips the blocks without its records, and reads the others concurrently.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::join_all;

use super::block::Block;
use super::format::BlockHandle;
use super::index::TokenIndex;
use super::long::SHORT_BLOCK_MAX;
use super::namespaces::BlockList;
use super::options::TableOptions;
use super::stored::MergeBlock;
use super::table::Table;
use crate::buffer::AlignedBuf;
use crate::disk::File;
use crate::error::Result;
use crate::model::{NamespaceId, Token, TokenRange};

/// Most reads that a restricted scan starts at once.
const READS_AT_ONCE: usize = 16;

/// One read.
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
    ahead: VecDeque<Chunk>,
    /// The scan has skipped the blocks without this namespace.
    namespace: Option<NamespaceId>,
    /// The current page of an evicted index.
    page: Option<IndexPart>,
}

impl SuspendedScan {
    /// Position in the index of the block that the scan would have returned next.
    pub(crate) fn next_block(&self) -> usize {
        self.next_block
    }

    /// Bytes of memory.
    pub(crate) fn bytes(&self) -> usize {
        let page = self.page.as_ref().map_or(0, |page| page.index.size());
        page + self.chunk.iter().chain(&self.ahead).map(|chunk| chunk.buf.capacity()).sum::<usize>()
    }
}

/// The whole index of a table, or one page of it.
#[derive(Clone, Debug)]
struct IndexPart {
    index: Rc<TokenIndex>,
    /// Position of its first block in the whole index.
    first_block: usize,
    is_page: bool,
}

impl IndexPart {
    fn blocks(&self) -> Range<usize> {
        self.first_block..self.first_block + self.index.block_count()
    }

    fn first_token(&self, block: usize) -> Token {
        self.index.first_token(block - self.first_block)
    }

    fn handle(&self, block: usize) -> BlockHandle {
        self.index.handle(block - self.first_block)
    }

    /// Bytes of these consecutive blocks.
    fn len_of(&self, blocks: &Range<usize>) -> usize {
        let bytes =
            self.index.bytes(blocks.start - self.first_block..blocks.end - self.first_block);
        usize::try_from(bytes.end - bytes.start).expect("64-bit host")
    }
}

/// A scan of one table. Blocks share the buffer of their read, so keep few of them.
#[derive(Debug)]
pub struct TableScan<F> {
    table: Rc<Table<F>>,
    range: TokenRange,
    /// The remaining blocks. An end whose page is not loaded yet is rounded out to that page.
    blocks: Range<usize>,
    part: Option<IndexPart>,
    read_size: usize,
    chunk: Option<Chunk>,
    /// The only blocks to return, if the scan is restricted.
    list: Option<BlockList>,
    /// The reads of a restricted scan that follow `chunk`.
    ahead: VecDeque<Chunk>,
}

/// Whether a chunk is read with [`File::read_at`] or with [`File::read_bulk`].
#[derive(Clone, Copy)]
enum ReadKind {
    Ordinary,
    Bulk,
}

impl<F: File> TableScan<F> {
    /// A scan of the blocks that may hold tokens of `range`, with reads of about `read_size`
    /// bytes (at least one block each).
    #[must_use]
    pub fn new(table: Rc<Table<F>>, range: TokenRange, read_size: usize) -> TableScan<F> {
        let part =
            table.whole_index().map(|index| IndexPart { index, first_block: 0, is_page: false });
        let blocks = match &part {
            Some(part) => part.index.touching(range),
            None => {
                let touched = table.pages().top().touching(range);
                table.pages().first_block(touched.start)..table.pages().first_block(touched.end)
            }
        };
        TableScan {
            table,
            range,
            blocks,
            part,
            read_size,
            chunk: None,
            list: None,
            ahead: VecDeque::new(),
        }
    }

    /// Lets the scan skip blocks that have no record of this namespace.
    pub(crate) async fn restrict(&mut self, namespace: NamespaceId) {
        self.list = self.table.blocks_of(namespace).await;
    }

    /// The first position from `block` on that the scan would not skip, regardless of its range.
    pub(crate) fn next_wanted(&self, block: usize) -> usize {
        self.list.as_ref().map_or(block, |list| list.next(block))
    }

    /// Whether the other scan has skipped the same blocks as this one.
    pub(crate) fn can_resume(&self, suspended: &SuspendedScan) -> bool {
        suspended.namespace == self.list.as_ref().map(|list| list.namespace)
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
    /// `Corrupt` for a damaged block, else file errors. State: the block is skipped, or all blocks
    /// of an unreadable page of the index. The next call continues after them, so that a scrub can
    /// report all damage; a caller that needs every record must stop.
    pub async fn next_block(&mut self) -> Result<Option<Block>> {
        let Some((block, handle)) = self.advance().await? else { return Ok(None) };
        if handle.len > SHORT_BLOCK_MAX {
            return self.table.read_block(handle).await.map(Some);
        }
        self.load_chunk(block, ReadKind::Ordinary).await?;
        let ((buf, at), salt) = (self.bytes_of(handle), self.table.identity().salt);
        self.table.check(handle, Block::parse_shared(buf, at, handle, salt)).map(Some)
    }

    /// As [`TableScan::next_block`], for a merge into a table with these options.
    pub(crate) async fn next_for_merge(
        &mut self,
        output: &TableOptions,
    ) -> Result<Option<MergeBlock>> {
        let Some((block, handle)) = self.advance().await? else { return Ok(None) };
        if handle.len > SHORT_BLOCK_MAX {
            return self.table.read_for_merge(handle, output).await.map(Some);
        }
        self.load_chunk(block, ReadKind::Bulk).await?;
        let ((buf, at), salt) = (self.bytes_of(handle), self.table.identity().salt);
        self.table.check(handle, MergeBlock::parse(buf, at, handle, salt, output)).map(Some)
    }

    /// Moves past the next block, and returns its position in the index and in the file.
    async fn advance(&mut self) -> Result<Option<(usize, BlockHandle)>> {
        self.load_part().await?;
        let Some(block) = self.blocks.next() else { return Ok(None) };
        Ok(Some((block, self.part_of(block).expect("loaded just now").handle(block))))
    }

    async fn load_chunk(&mut self, block: usize, kind: ReadKind) -> Result<()> {
        if self.chunk_of(block).is_none() {
            self.chunk = None;
            if self.list.is_some() {
                return Box::pin(self.load_listed(block)).await;
            }
            self.chunk = Some(self.read(self.run_from(block, self.read_size), kind).await?);
        }
        Ok(())
    }

    /// Loads the chunk of a listed block. Its read is accompanied by those of the next runs that fit the read size.
    async fn load_listed(&mut self, block: usize) -> Result<()> {
        self.chunk =
            std::iter::from_fn(|| self.ahead.pop_front()).find(|it| it.blocks.contains(&block));
        if self.chunk.is_some() {
            return Ok(());
        }
        let part = self.part_of(block).expect("its handle is known");
        let (mut reads, mut next, mut room) = (Vec::new(), block, self.read_size);
        while reads.is_empty() || (reads.len() < READS_AT_ONCE && self.fits(part, next, room)) {
            let run = self.run_from(next, room);
            (next, room) = (self.next_wanted(run.end), room.saturating_sub(part.len_of(&run)));
            reads.push(self.read(run, ReadKind::Ordinary));
        }
        let mut chunks = join_all(reads).await.into_iter();
        self.chunk = chunks.next().transpose()?;
        // A failed read is repeated when the scan reaches its blocks.
        self.ahead = chunks.map_while(Result::ok).collect();
        Ok(())
    }

    /// The buffer of the loaded chunk, and the position of one of its blocks in it. Prefetches that block.
    fn bytes_of(&self, handle: BlockHandle) -> (&Rc<AlignedBuf>, usize) {
        let chunk = self.chunk.as_ref().expect("loaded just now");
        let distance = usize::try_from(handle.offset - chunk.offset).expect("inside the chunk");
        let at = chunk.at + distance;
        super::block::prefetch_for_checksum(chunk.buf.get(at..).unwrap_or_default(), handle);
        (&chunk.buf, at)
    }

    /// Skips the blocks that the index shows to end before `token`, or before its key `after`.
    ///
    /// # Errors
    /// As [`TableScan::next_block`], for a page of the index.
    pub(crate) async fn seek(
        &mut self,
        token: Token,
        after: Option<(NamespaceId, &[u8])>,
    ) -> Result<()> {
        let position = |index: &TokenIndex| {
            after.and_then(|(namespace, key)| index.position(token, namespace, key))
        };
        if self.part.is_none() {
            let pages = self.table.pages();
            if let Some(page) = position(pages.top()) {
                self.blocks.start =
                    pages.first_block(page).clamp(self.blocks.start, self.blocks.end);
            }
            self.load_part().await?;
        }
        let Some(part) = self.part.as_ref().filter(|_| !self.blocks.is_empty()) else {
            return Ok(());
        };
        if let Some(block) = position(&part.index) {
            self.blocks.start =
                (part.first_block + block).clamp(self.blocks.start, self.blocks.end);
        }
        // A long block contains a single record.
        let is_passed =
            |block| part.handle(block).len > SHORT_BLOCK_MAX && part.first_token(block) < token;
        self.blocks.start += usize::from(self.blocks.clone().next().is_some_and(is_passed));
        Ok(())
    }

    /// Position in the index of the next block, or `None` at the end.
    pub(crate) fn position(&self) -> Option<usize> {
        Some(self.next_wanted(self.blocks.start)).filter(|block| *block < self.blocks.end)
    }

    /// First token of the next block, or of its page if that is not loaded; `None` at the end.
    pub(crate) fn next_token(&self) -> Option<Token> {
        let block = self.position()?;
        Some(match self.part_of(block) {
            Some(part) => part.first_token(block),
            None => self.table.pages().top().first_token(self.table.pages().page_of(block)),
        })
    }

    /// Changes the size of later reads.
    pub(crate) fn set_read_size(&mut self, read_size: usize) {
        self.read_size = read_size;
    }

    /// Ends the scan. Its last read is kept if it has blocks left, or if `current` shares it.
    pub(crate) fn suspend(self, current: Option<&Block>) -> SuspendedScan {
        // The position of `current` is derived from that of the next block.
        let next_block =
            if current.is_some() { self.blocks.start } else { self.next_wanted(self.blocks.start) };
        let is_needed =
            current.is_some_and(Block::is_shared) || self.chunk_of(next_block).is_some();
        let page = self.part.filter(|part| part.is_page);
        let (chunk, namespace) =
            (self.chunk.filter(|_| is_needed), self.list.map(|it| it.namespace));
        SuspendedScan { next_block, chunk, ahead: self.ahead, namespace, page }
    }

    /// Skips ahead to where another scan of the same table was suspended.
    pub(crate) fn resume(&mut self, suspended: SuspendedScan) {
        debug_assert!(suspended.next_block >= self.blocks.start);
        self.blocks = suspended.next_block..self.blocks.end.max(suspended.next_block);
        (self.chunk, self.ahead) = (suspended.chunk, suspended.ahead);
        let page = suspended.page.filter(|page| page.blocks().contains(&suspended.next_block));
        if let Some(page) = page.filter(|_| self.part_of(suspended.next_block).is_none()) {
            self.enter(page);
        }
    }

    fn part_of(&self, block: usize) -> Option<&IndexPart> {
        self.part.as_ref().filter(|part| part.blocks().contains(&block))
    }

    /// Moves to the next wanted block, and reads the page of the index that lists it, if necessary.
    async fn load_part(&mut self) -> Result<()> {
        loop {
            self.blocks.start = self.position().unwrap_or(self.blocks.end.max(self.blocks.start));
            if self.blocks.is_empty() || self.part_of(self.blocks.start).is_some() {
                return Ok(());
            }
            self.load_page().await?;
        }
    }

    /// Enters the page of the next block, or skips it if it is unreadable.
    async fn load_page(&mut self) -> Result<()> {
        let pages = self.table.pages();
        let page = pages.page_of(self.blocks.start);
        match Box::pin(self.table.read_page(page)).await {
            Ok(index) => {
                pages.share(page, &index);
                let first_block = pages.first_block(page);
                self.enter(IndexPart { index, first_block, is_page: true });
                Ok(())
            }
            Err(error) => {
                self.blocks.start = pages.first_block(page + 1).min(self.blocks.end);
                Err(error)
            }
        }
    }

    /// Continues with the page of the next block, without its blocks outside the range.
    fn enter(&mut self, part: IndexPart) {
        debug_assert!(part.blocks().contains(&self.blocks.start));
        let touched = part.index.touching(self.range);
        self.blocks.start = self.blocks.start.max(part.first_block + touched.start);
        if touched.end < part.index.block_count() {
            self.blocks.end = (part.first_block + touched.end).max(self.blocks.start);
        }
        self.part = Some(part);
    }

    fn chunk_of(&self, block: usize) -> Option<&Chunk> {
        self.chunk.as_ref().filter(|chunk| chunk.blocks.contains(&block))
    }

    /// Whether a read with `room` bytes left may include this block.
    fn fits(&self, part: &IndexPart, block: usize, room: usize) -> bool {
        block < self.blocks.end.min(part.blocks().end)
            && part.handle(block).len as usize <= room.min(SHORT_BLOCK_MAX as usize)
    }

    /// This block, and the wanted ones that follow it without a gap, within `size` bytes in all.
    fn run_from(&self, block: usize, size: usize) -> Range<usize> {
        let part = self.part_of(block).expect("its handle is known");
        let mut run = block..block + 1;
        while self.fits(part, run.end, size.saturating_sub(part.len_of(&run)))
            && self.next_wanted(run.end) == run.end
        {
            run.end += 1;
        }
        run
    }

    async fn read(&self, blocks: Range<usize>, kind: ReadKind) -> Result<Chunk> {
        let part = self.part_of(blocks.start).expect("its handle is known");
        let (handle, len) = (part.handle(blocks.start), part.len_of(&blocks));
        let (buf, at) = match kind {
            ReadKind::Ordinary => self.table.read_span(handle.offset, len).await?,
            ReadKind::Bulk => self.table.read_bulk(handle.offset, len).await?,
        };
        Ok(Chunk { buf: Rc::new(buf), at, offset: handle.offset, blocks })
    }
}
