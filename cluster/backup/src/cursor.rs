//! Reads the records of one table in one token range, in large reads that run ahead of the merge.
//!
//! Invariant: only the blocks that the range touches are requested, each once. A cursor holds one
//! buffer and at most [`FETCHES_MAX`] reads. Its methods block, so it never runs on the runtime's
//! thread.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::buffer::AlignedBuf;
use annulus_engine::model::{RecordRef, Token, TokenRange};
use annulus_engine::sstable::{Block, BlockHandle};
use annulus_net::client::block_on;

use super::Result;
use super::holes::Hole;
use super::ranges::{Fetch, RangeReader, to_usize};
use super::table::{BlockEntry, StoredTable};

/// Reads of one table that are in progress at once.
pub(super) const FETCHES_MAX: usize = 2;

/// The position of a restore in one token range of one table.
pub(super) struct TableCursor<'a> {
    table: &'a StoredTable,
    reader: &'a Arc<RangeReader>,
    range: TokenRange,
    /// The blocks that have not been parsed.
    blocks: VecDeque<BlockEntry>,
    /// The bytes of the table that have not been requested.
    unrequested: Range<u64>,
    fetches: VecDeque<Fetch>,
    buffer: Rc<AlignedBuf>,
    /// Offset of the buffer in the table.
    buffer_offset: u64,
    block: Option<Block>,
    /// The records of `block` that are left in the range.
    records: Range<usize>,
    /// Stored bytes per token, times 2^64.
    pub(super) density: u128,
    /// The tokens of the damaged blocks that were skipped, until the caller takes them.
    skipped: Vec<TokenRange>,
    has_warned: bool,
}

impl<'a> TableCursor<'a> {
    /// A cursor before the first record. `blocks` are those of the range.
    pub(super) fn new(
        table: &'a StoredTable,
        reader: &'a Arc<RangeReader>,
        range: TokenRange,
        blocks: Vec<BlockEntry>,
    ) -> TableCursor<'a> {
        let start = blocks.first().map_or(0, |block| block.handle.offset);
        let end = blocks.last().map_or(0, BlockEntry::end);
        let width = u128::from(range.last.0 - range.first.0) + 1;
        TableCursor {
            table,
            reader,
            range,
            blocks: blocks.into(),
            unrequested: start..end,
            fetches: VecDeque::new(),
            buffer: Rc::new(AlignedBuf::with_capacity(0)),
            buffer_offset: start,
            block: None,
            records: 0..0,
            density: (u128::from(end - start) << 64) / width,
            skipped: Vec::new(),
            has_warned: false,
        }
    }

    /// Starts reads of about `read_size` bytes. Each includes the whole block in which it begins.
    pub(super) fn prefetch(&mut self, read_size: u64) {
        while self.fetches.len() < FETCHES_MAX && !self.unrequested.is_empty() {
            let start = self.unrequested.start;
            let block = &self.blocks[self.blocks.partition_point(|block| block.end() <= start)];
            let end = self.reader.round_up(block.end().max(start + read_size));
            self.unrequested.start = end.min(self.unrequested.end);
            let fetch = self.reader.read(&self.table.object, start..self.unrequested.start);
            self.fetches.push_back(fetch);
        }
    }

    /// The current record.
    pub(super) fn record(&self) -> RecordRef<'_> {
        self.block.as_ref().expect("the cursor is at a record").record(self.records.start)
    }

    /// Moves to the next record and returns its token; `None` at the end of the range.
    pub(super) fn advance(&mut self, read_size: impl Fn(u128) -> u64) -> Result<Option<Token>> {
        self.records.next();
        while self.records.is_empty() {
            self.block = None;
            let Some(&entry) = self.blocks.front() else { return Ok(None) };
            while self.buffer_offset + (self.buffer.len() as u64) < entry.end() {
                self.refill(entry.handle, read_size(self.density))?;
            }
            self.blocks.pop_front();
            self.parse(entry);
        }
        Ok(self.block.as_ref().map(|block| block.token(self.records.start)))
    }

    /// The holes that it has passed since the last call.
    pub(super) fn take_holes(&mut self) -> Vec<Hole> {
        self.skipped.drain(..).map(|range| Hole::new(range, self.table.newest)).collect()
    }

    /// Replaces the buffer by one that begins with the block and ends with the next read.
    fn refill(&mut self, block: BlockHandle, read_size: u64) -> Result<()> {
        self.prefetch(read_size);
        let parts = block_on(self.fetches.pop_front().expect("the block has been requested"))?;
        self.prefetch(read_size);
        // A salvaged table has a byte between a block and the entry of a gap.
        let passed = to_usize(block.offset - self.buffer_offset).min(self.buffer.len());
        let rest = &self.buffer[passed..];
        let mut buffer =
            AlignedBuf::with_capacity(rest.len() + parts.iter().map(Vec::len).sum::<usize>());
        buffer.extend_from_slice(rest);
        parts.iter().for_each(|part| buffer.extend_from_slice(part));
        (self.buffer, self.buffer_offset) = (Rc::new(buffer), self.buffer_offset + passed as u64);
        Ok(())
    }

    fn parse(&mut self, BlockEntry { first, handle }: BlockEntry) {
        let at = to_usize(handle.offset - self.buffer_offset);
        let parsed = match self.table.condemned.contains(&handle.offset) {
            true => Err("the block was damaged, and is no longer read"),
            false => Block::parse_shared(&self.buffer, at, handle, self.table.identity.salt),
        };
        match parsed {
            Ok(block) => (self.records, self.block) = (block.positions(self.range), Some(block)),
            Err(_) if self.table.voided.contains(&handle.offset) => {}
            Err(what) => {
                let last = self.blocks.front().map_or(self.range.last, |next| next.first);
                match (
                    self.skipped.last_mut(),
                    TokenRange { first, last }.intersection(&self.range),
                ) {
                    (Some(earlier), Some(tokens)) if tokens.first <= earlier.last => {
                        earlier.last = tokens.last;
                    }
                    (_, tokens) => self.skipped.extend(tokens),
                }
                if !std::mem::replace(&mut self.has_warned, true) {
                    let (table, offset) = (&*self.table.object.name, handle.offset);
                    tracing::warn!(table, offset, what, "skipping damaged blocks of a table");
                }
            }
        }
    }
}
