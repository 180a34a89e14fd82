//! The position of a range read in one table.
//!
//! The index names the first block, and the cursor then moves from block to block. Blocks come from
//! the cache. On a miss, one device read also fetches the further blocks that the page will probably
//! need.
//!
//! Invariant: the cursor reads only blocks that may contain the token, so it never touches a part of
//! the table that compaction has freed.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use super::RangeRequest;
use crate::buffer::AlignedBuf;
use crate::cache::BlockCache;
use crate::disk::{Disk, File};
use crate::model::RecordRef;
use crate::model::items::Direction;
use crate::runtime::Runtime;
use crate::shard::Shard;
use crate::sstable::{Block, BlockHandle, SHORT_BLOCK_MAX, TableId, TokenIndex};
use crate::tables::{Layout, LiveTable};
use crate::{Result, prefetch};

/// Most bytes of a read of several blocks.
const READ_SIZE_MAX: u64 = 64 << 10;

/// The block that a cursor loads next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// The one with the start of the range.
    Seek,
    /// The one at this position in the whole index.
    Block(usize),
    /// None: the range has ended.
    End,
}

/// The last read of several blocks.
struct ReadAhead {
    buffer: Rc<AlignedBuf>,
    /// Position of the first block in the buffer.
    at: usize,
    /// The bytes of the blocks in the file.
    bytes: Range<u64>,
}

/// Reads the items of one group from one table, in either direction.
pub(super) struct Cursor<F> {
    table: Rc<LiveTable<F>>,
    block: Option<Rc<Block>>,
    /// Position of the current record in `block`.
    position: Cell<usize>,
    /// Records of the range that are left in `block`, including the current one.
    remaining: Cell<usize>,
    direction: Direction,
    next: Next,
    read_ahead: Option<ReadAhead>,
}

impl<F: File> Cursor<F> {
    /// A cursor in a table whose tokens include that of the group.
    pub(super) fn new(table: &Rc<LiveTable<F>>) -> Cursor<F> {
        Cursor {
            table: Rc::clone(table),
            block: None,
            position: Cell::new(0),
            remaining: Cell::new(0),
            direction: Direction::Forward,
            next: Next::Seek,
            read_ahead: None,
        }
    }

    /// Whether [`Cursor::load`] must be called before the next record is known.
    #[inline]
    pub(super) fn needs_block(&self) -> bool {
        self.remaining.get() == 0 && self.next != Next::End
    }

    /// The current record; `None` at the end of the block or of the range.
    #[inline]
    pub(super) fn record(&self) -> Option<RecordRef<'_>> {
        let block = self.block.as_ref().filter(|_| self.remaining.get() > 0)?;
        Some(block.record(self.position.get()))
    }

    /// Passes the current record.
    #[inline]
    pub(super) fn advance(&self) {
        self.remaining.set(self.remaining.get() - 1);
        self.position.set(match self.direction {
            Direction::Forward => self.position.get() + 1,
            Direction::Reverse => self.position.get().saturating_sub(1),
        });
    }

    /// Loads blocks until one has a record of the range, or the range ends. `wanted` is the number of records
    /// that the page will probably still take.
    ///
    /// # Errors
    /// Read errors, except for blocks that were void in `layout`. The read may lack the rebuilt records of later ones.
    pub(super) async fn load<D: Disk<File = F>, R: Runtime>(
        &mut self,
        shard: &Shard<D, R>,
        layout: &Layout,
        request: &RangeRequest,
        wanted: usize,
    ) -> Result<()> {
        self.direction = request.direction;
        while self.needs_block() {
            if let Err(error) = self.load_next(shard, request, wanted).await
                && !layout.is_voided(self.table.id(), &error)
            {
                shard.note_damage(&error);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Loads one block. After an error, the cursor is behind the unreadable block or page of the index.
    async fn load_next<D: Disk<File = F>, R: Runtime>(
        &mut self,
        shard: &Shard<D, R>,
        request: &RangeRequest,
        wanted: usize,
    ) -> Result<()> {
        let RangeRequest { token, namespace, ref range, direction, .. } = *request;
        let (start_key, stop_key) = match direction {
            Direction::Forward => (range.first(), range.end()),
            Direction::Reverse => (range.end(), range.first()),
        };
        let position = |index: &TokenIndex, key| index.position(token, namespace, key);
        let (table, next) = (Rc::clone(&self.table), std::mem::replace(&mut self.next, Next::End));
        // The block after these, unless the index shows that the token ends with them.
        let beyond = |blocks: Range<usize>, first_token| match direction {
            Direction::Forward if blocks.end < table.meta().block_count as usize => {
                Next::Block(blocks.end)
            }
            Direction::Reverse if blocks.start > 0 && first_token == token => {
                Next::Block(blocks.start - 1)
            }
            _ => Next::End,
        };
        let (index, first_block) = match table.whole_index() {
            Some(index) => (index, 0),
            None => {
                let pages = table.pages();
                let page = match next {
                    Next::Block(block) => Some(pages.page_of(block)),
                    Next::Seek | Next::End => position(pages.top(), start_key),
                };
                let Some(page) = page.filter(|page| pages.top().first_token(*page) <= token) else {
                    return Ok(());
                };
                let blocks = pages.first_block(page)..pages.first_block(page + 1);
                self.next = beyond(blocks.clone(), pages.top().first_token(page));
                let cached = shard.state.cache.borrow_mut().page(table.id(), page);
                let index = match cached {
                    Some(index) => index,
                    None => Box::pin(shard.read_page(&table, page)).await?,
                };
                self.next = Next::End;
                (index, blocks.start)
            }
        };
        let block = match next {
            Next::Block(block) => Some(block - first_block),
            Next::Seek | Next::End => position(&index, start_key),
        };
        let Some(block) = block.filter(|block| index.first_token(*block) <= token) else {
            return Ok(());
        };
        let stop_block = position(&index, stop_key).unwrap_or(block);
        // The range may continue in the adjacent page of the index.
        let edge = if direction == Direction::Forward { index.block_count() - 1 } else { 0 };
        if block != stop_block || block == edge {
            self.next =
                beyond(first_block + block..first_block + block + 1, index.first_token(block));
        }
        let following = match self.next {
            Next::Block(next) if wanted > 0 => next.checked_sub(first_block),
            _ => None,
        };
        let following = following.filter(|next| *next < index.block_count());
        let cached = {
            let cache = &mut *shard.state.cache.borrow_mut();
            cached_block(
                cache,
                table.id(),
                index.handle(block),
                following.map(|it| index.handle(it)),
            )
        };
        let loaded = match cached {
            Some(loaded) => loaded,
            None => Box::pin(self.read(shard, &index, block, stop_block, wanted)).await?,
        };
        let low = loaded.seek(token, namespace, range.first());
        let high = loaded.seek(token, namespace, range.end()).max(low);
        let (position, is_last) = match direction {
            Direction::Forward => (low, high < loaded.len()),
            Direction::Reverse => (high.saturating_sub(1), low > 0),
        };
        if is_last {
            self.next = Next::End;
        }
        (self.position, self.remaining) = (Cell::new(position), Cell::new(high - low));
        self.block = Some(loaded);
        Ok(())
    }

    /// Reads a block that is not cached, and offers it to the cache.
    async fn read<D: Disk<File = F>, R: Runtime>(
        &mut self,
        shard: &Shard<D, R>,
        index: &TokenIndex,
        block: usize,
        stop_block: usize,
        wanted: usize,
    ) -> Result<Rc<Block>> {
        let (state, handle) = (&*shard.state, index.handle(block));
        let began = state.runtime.now();
        let mut read_bytes = 0;
        if self.read_ahead.as_ref().is_none_or(|it| !it.bytes.contains(&handle.offset)) {
            let is_cached =
                |it: BlockHandle| state.cache.borrow().contains(self.table.id(), it.offset);
            let bytes =
                index.bytes(self.blocks_to_read(index, block, stop_block, wanted, is_cached));
            (read_bytes, self.read_ahead) = (bytes.end - bytes.start, None);
            if read_bytes > u64::from(handle.len) {
                let size = usize::try_from(read_bytes).expect("at most `READ_SIZE_MAX`");
                let (buffer, at) = self.table.read_span(bytes.start, size).await?;
                self.read_ahead = Some(ReadAhead { buffer: Rc::new(buffer), at, bytes });
            }
        }
        let loaded = match &self.read_ahead {
            Some(ReadAhead { buffer, at, bytes }) => {
                let at =
                    at + usize::try_from(handle.offset - bytes.start).expect("inside the read");
                let parsed = Block::parse_shared(buffer, at, handle, self.table.identity().salt);
                self.table.check(handle, parsed)?.unshared()
            }
            None if handle.len > SHORT_BLOCK_MAX => {
                let _permit = state.long_reads.turn(handle.len as usize).await;
                self.table.read_block(handle).await?
            }
            None => self.table.read_block(handle).await?,
        };
        if read_bytes > 0 {
            let stats = &mut *state.stats.borrow_mut();
            stats.blocks_read += 1;
            stats.block_bytes_read += read_bytes;
            let nanos = state.runtime.now().nanos_since(began);
            stats.block_read_nanos += nanos;
            crate::runtime::note_disk_read(&state.runtime, nanos);
        }
        let mut cache = state.cache.borrow_mut();
        let loaded = cache.share(loaded);
        cache.offer(self.table.id(), &loaded);
        Ok(loaded)
    }

    /// The adjacent short blocks from `block` towards `stop_block` that hold about `wanted` records after it.
    fn blocks_to_read(
        &self,
        index: &TokenIndex,
        block: usize,
        stop_block: usize,
        wanted: usize,
        is_cached: impl Fn(BlockHandle) -> bool,
    ) -> Range<usize> {
        let (meta, first) = (self.table.meta(), index.handle(block));
        let wanted_bytes = (wanted as u64).saturating_mul(meta.data_bytes) / meta.record_count;
        // On average, half of the first block lies before the range.
        let (mut blocks, mut size, unused) =
            (block..block + 1, u64::from(first.len), first.len / 2);
        while first.len <= SHORT_BLOCK_MAX && size - u64::from(unused) < wanted_bytes {
            let further = match self.direction {
                Direction::Forward if blocks.end <= stop_block => blocks.end,
                Direction::Reverse if blocks.start > stop_block => blocks.start - 1,
                _ => break,
            };
            let handle = index.handle(further);
            size += u64::from(handle.len);
            if handle.len > SHORT_BLOCK_MAX || size > READ_SIZE_MAX || is_cached(handle) {
                break;
            }
            blocks = blocks.start.min(further)..blocks.end.max(further + 1);
        }
        blocks
    }
}

/// Looks up a block and prefetches its records. In a large group, a page mostly waits for memory, so the lookup of the
/// `following` block is started at the same time.
fn cached_block(
    cache: &mut BlockCache,
    table: TableId,
    handle: BlockHandle,
    following: Option<BlockHandle>,
) -> Option<Rc<Block>> {
    let slots = [Some(handle), following].map(|it| cache.prefetch_slot(table, it?.offset));
    slots.into_iter().filter_map(|slot| slot?.block()).for_each(prefetch::shared);
    cache.get(table, handle.offset).inspect(|block| block.prefetch_all())
}
