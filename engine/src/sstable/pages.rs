//! Reads a table's index in pages, for a table whose whole index does not fit in memory.
//!
//! The format has no pages and only one checksum for the section. So the pages are defined when the
//! table is opened and the section has been verified: each covers a fixed number of blocks, and
//! its first token and its checksum stay in memory. A page is decoded into a [`TokenIndex`] of its
//! own blocks.
//!
//! ```text
//! | header | first tokens | units | separators | separators' keys |
//!                         |<------------ positions -------------->|
//! ```
//!
//! A page has a slice in each column. While the *positions* are in memory, which takes 4 bytes per
//! block without separators, a page costs one device read. Otherwise each column costs one.
//!
//! Invariant: a page gives the same block for a key as the whole index. Its bytes are used only if
//! they match their checksum; otherwise the page is rebuilt from its blocks.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};

use super::format::{IndexHeader, SeparatorEntry, TableIdentity, corrupt};
use super::index::{Columns, TokenIndex};
use super::rebuild;
use super::table::read_span;
use crate::checksum;
use crate::disk::File;
use crate::error::{Error, Result};
use crate::steps::Steps;

/// Bounds of the number of blocks in a page. The largest page has 2 KiB of tokens.
const PAGE_BLOCKS_MIN: usize = 8;
const PAGE_BLOCKS_MAX: usize = 256;
/// Bytes of a block in the columns of tokens and of units.
const TOKEN_SIZE: usize = size_of::<u64>();
const UNIT_SIZE: usize = size_of::<u32>();

/// What is always in memory of an index that can be read in pages.
#[derive(Debug)]
pub(crate) struct Pages {
    /// An index whose entries are pages instead of blocks.
    top: TokenIndex,
    pages: Box<[PageSummary]>,
    page_blocks: usize,
    block_count: usize,
    separator_count: usize,
    /// Offset of the section in the file.
    offset: u64,
    /// The columns after the tokens, as in the file.
    pub(super) positions: RefCell<Option<Rc<[u8]>>>,
    /// Whether the whole index was ever evicted.
    pub(super) was_evicted: Cell<bool>,
    /// Pages that were damaged in the file.
    rebuilt: RefCell<Vec<(usize, Rc<TokenIndex>)>>,
    /// Pages that scans hold, so that a scan that continues later does not read its page again.
    shared: RefCell<Vec<(usize, Weak<TokenIndex>)>>,
}

#[derive(Debug)]
struct PageSummary {
    checksum: u32,
    /// Separators of the page's blocks, except that of the first block, which is in `top`.
    separators: Range<u32>,
    /// Bytes of their keys.
    keys: Range<u32>,
}

impl Pages {
    /// Divides an index, which was decoded from `section` at `offset` of the file.
    pub(super) async fn new(index: &TokenIndex, section: &[u8], offset: u64) -> Pages {
        let block_count = index.block_count();
        let page_blocks =
            block_count.isqrt().next_power_of_two().clamp(PAGE_BLOCKS_MIN, PAGE_BLOCKS_MAX);
        let mut separators =
            index.separators().map(|(block, _, key)| (block, key.len())).peekable();
        let (mut count, mut key_end) = (0, 0);
        let mut pass = |end: usize| {
            while let Some((_, key_len)) = separators.next_if(|(block, _)| *block < end) {
                count += 1;
                key_end += u32::try_from(key_len).expect("decoded from 32-bit positions");
            }
            (count, key_end)
        };
        let summaries = (0..block_count).step_by(page_blocks).map(|first| {
            let (start, end) = (pass(first + 1), pass(first + page_blocks));
            PageSummary { checksum: 0, separators: start.0..end.0, keys: start.1..end.1 }
        });
        let summaries = summaries.collect();
        let mut pages = Pages {
            top: index.sample(page_blocks),
            pages: summaries,
            page_blocks,
            block_count,
            separator_count: count as usize,
            offset,
            positions: RefCell::new(None),
            was_evicted: Cell::new(false),
            rebuilt: RefCell::default(),
            shared: RefCell::default(),
        };
        let mut steps = Steps::default();
        for page in 0..pages.pages.len() {
            let columns = pages.spans(page).map(|span| &section[span]);
            pages.pages[page].checksum = page_checksum(columns);
            steps.advance(columns.iter().map(|column| column.len()).sum()).await;
        }
        pages
    }

    /// An index whose entries are pages instead of blocks. Its handles have no meaning.
    #[inline]
    pub(crate) fn top(&self) -> &TokenIndex {
        &self.top
    }

    /// Position of a page's first block in the whole index; the number of blocks after the last.
    pub(crate) fn first_block(&self, page: usize) -> usize {
        (page * self.page_blocks).min(self.block_count)
    }

    /// The page of a block.
    pub(crate) fn page_of(&self, block: usize) -> usize {
        block / self.page_blocks
    }

    /// The offset at which damage of a page is reported: that of its first token.
    fn offset_of(&self, page: usize) -> u64 {
        self.offset + self.spans(page)[0].start as u64
    }

    /// The page whose damage is reported at this offset.
    pub(super) fn page_damaged_at(&self, offset: u64) -> Option<usize> {
        let behind = usize::try_from(offset.checked_sub(self.offset_of(0))?).ok()?;
        let page = self.page_of(behind / TOKEN_SIZE);
        (page < self.pages.len() && self.offset_of(page) == offset).then_some(page)
    }

    /// Bytes of memory, without the positions.
    pub(super) fn size(&self) -> usize {
        let rebuilt: usize = self.rebuilt.borrow().iter().map(|(_, page)| page.size()).sum();
        size_of::<Pages>() + self.top.size() + size_of_val(&*self.pages) + rebuilt
    }

    /// Bytes of the positions.
    pub(super) fn positions_size(&self) -> usize {
        self.spans(self.pages.len() - 1)[3].end - self.positions_start()
    }

    fn positions_start(&self) -> usize {
        size_of::<IndexHeader>() + self.block_count * TOKEN_SIZE
    }

    /// A page's bytes of each column, relative to the section.
    fn spans(&self, page: usize) -> [Range<usize>; 4] {
        let span = |column: usize, size: usize, items: Range<usize>| {
            column + items.start * size..column + items.end * size
        };
        let widen = |items: &Range<u32>| items.start as usize..items.end as usize;
        let (first, end) = (self.first_block(page), self.first_block(page + 1));
        let separators = self.positions_start() + (self.block_count + 1) * UNIT_SIZE;
        let keys = separators + self.separator_count * size_of::<SeparatorEntry>();
        [
            span(size_of::<IndexHeader>(), TOKEN_SIZE, first..end),
            span(self.positions_start(), UNIT_SIZE, first..end + 1),
            span(separators, size_of::<SeparatorEntry>(), widen(&self.pages[page].separators)),
            span(keys, 1, widen(&self.pages[page].keys)),
        ]
    }

    /// A page that needs no read, because it was rebuilt or a scan holds it.
    pub(super) fn in_memory(&self, page: usize) -> Option<Rc<TokenIndex>> {
        let (rebuilt, shared) = (self.rebuilt.borrow(), self.shared.borrow());
        let rebuilt = rebuilt.iter().find(|it| it.0 == page).map(|it| Rc::clone(&it.1));
        rebuilt.or_else(|| shared.iter().find(|it| it.0 == page)?.1.upgrade())
    }

    /// Lets other readers use a page for as long as the caller holds it.
    pub(super) fn share(&self, page: usize, index: &Rc<TokenIndex>) {
        let mut shared = self.shared.borrow_mut();
        shared.retain(|it| it.0 != page && it.1.strong_count() > 0);
        shared.push((page, Rc::downgrade(index)));
    }

    /// Reads a page. A damaged one is rebuilt from its blocks and stays in memory.
    ///
    /// # Errors
    /// `Corrupt` when the page and one of its blocks are both damaged, else file errors.
    pub(super) async fn read<F: File>(
        &self,
        file: &F,
        identity: &TableIdentity,
        page: usize,
    ) -> Result<Rc<TokenIndex>> {
        match self.read_columns(file, identity, page).await {
            Err(Error::Corrupt { .. }) => {}
            read => return read.map(Rc::new),
        }
        let (offset, last_token) = (self.offset_of(page), self.top.tokens_of(page).last);
        let count = self.first_block(page + 1) - self.first_block(page);
        let bytes = self.top.bytes(page..page + 1);
        let index = match rebuild::page(file, identity, bytes, count, last_token).await {
            Err(Error::Corrupt { .. }) => {
                let what = "a page of the index is damaged and cannot be rebuilt from its blocks";
                return Err(corrupt(&identity.path, offset, what));
            }
            rebuilt => Rc::new(rebuilt?),
        };
        let mut rebuilt = self.rebuilt.borrow_mut();
        if rebuilt.iter().all(|it| it.0 != page) {
            tracing::warn!(
                path = %identity.path.display(), offset,
                "rebuilt a damaged page of a table's index from its blocks"
            );
            rebuilt.push((page, Rc::clone(&index)));
        }
        Ok(index)
    }

    async fn read_columns<F: File>(
        &self,
        file: &F,
        identity: &TableIdentity,
        page: usize,
    ) -> Result<TokenIndex> {
        let (spans, start) = (self.spans(page), self.positions_start());
        let positions = self.positions.borrow().clone();
        let mut reads = [const { None }; 4];
        for (span, read) in spans.iter().zip(&mut reads) {
            if !span.is_empty() && (span.start < start || positions.is_none()) {
                let offset = self.offset + span.start as u64;
                *read = Some(read_span(file, identity, offset, span.len()).await?);
            }
        }
        let columns: [&[u8]; 4] = std::array::from_fn(|column| {
            let span = &spans[column];
            match (&reads[column], &positions) {
                (Some((buf, at)), _) => &buf[*at..at + span.len()],
                (None, Some(positions)) => &positions[span.start - start..span.end - start],
                (None, None) => &[],
            }
        });
        let invalid = |what| corrupt(&identity.path, self.offset_of(page), what);
        if page_checksum(columns) != self.pages[page].checksum {
            return Err(invalid("the checksum does not match"));
        }
        let [tokens, units, separators, keys] = columns;
        let (first_block, first_key) = (self.first_block(page), self.pages[page].keys.start);
        let columns = Columns { tokens, units, separators, keys, first_block, first_key };
        TokenIndex::from_columns(&columns, self.top.tokens_of(page).last).map_err(invalid)
    }
}

fn page_checksum(columns: [&[u8]; 4]) -> u32 {
    columns.into_iter().fold(0, checksum::proceed)
}
