//! The position of a scan in one live range of one table.
//!
//! Invariant: the cursor has no record left below [`Cursor::token`]. Until a block is loaded, that
//! token comes from the index, so a block is read only when the scan has reached it.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::ops::Range;
use std::rc::Rc;

use super::buffers::{Buffer, ReadAhead, ScanBuffers};
use super::position::Position;
use crate::Result;
use crate::disk::File;
use crate::model::{Instant, NamespaceId, RecordRef, Token, TokenRange};
use crate::sstable::{Block, TableId, TableScan};
use crate::tables::LiveTable;

/// The next record of a table in one live range. Cursors sort from the newest table to the oldest.
pub(super) struct Cursor<F> {
    table: Rc<LiveTable<F>>,
    /// Lower for newer tables.
    age: usize,
    pub(super) range: TokenRange,
    /// Blocks without this namespace may be skipped.
    namespace: Option<NamespaceId>,
    token: Option<Token>,
    /// `None` before the first [`Cursor::load`].
    scan: Option<TableScan<F>>,
    /// The current block, while it has records left, even if they lie beyond the range.
    block: Option<Block>,
    /// The records of `block` that are left in the range.
    records: Range<usize>,
    read_ahead: ReadAhead,
    /// Whether an unreadable block was passed.
    has_skipped: bool,
}

impl<F: File> Cursor<F> {
    /// Accesses neither the index nor the file of the table.
    pub(super) fn new(
        table: Rc<LiveTable<F>>,
        age: usize,
        range: TokenRange,
        namespace: Option<NamespaceId>,
    ) -> Cursor<F> {
        Cursor {
            table,
            age,
            range,
            namespace,
            token: Some(range.first),
            scan: None,
            block: None,
            records: 0..0,
            read_ahead: ReadAhead::default(),
            has_skipped: false,
        }
    }

    pub(super) fn table_id(&self) -> TableId {
        self.table.entry().id()
    }

    /// The token of the next record if it is loaded, else a lower bound; `None` at the end.
    pub(super) fn token(&self) -> Option<Token> {
        self.token
    }

    pub(super) fn is_loaded(&self) -> bool {
        !self.records.is_empty()
    }

    /// The next record, which must be loaded.
    pub(super) fn record(&self) -> RecordRef<'_> {
        debug_assert!(self.is_loaded());
        self.block.as_ref().expect("the cursor is loaded").record(self.records.start)
    }

    pub(super) fn advance(&mut self) {
        self.records.start += 1;
        self.update_token();
    }

    /// Takes one step towards the next record of a page that begins at `start`: the first call
    /// seeks, and each later call loads one block. Adds the size of that block to `read_bytes`.
    ///
    /// # Errors
    /// Read errors. State: the cursor is behind the unreadable block.
    pub(super) async fn load(
        &mut self,
        start: &Position,
        buffers: &RefCell<ScanBuffers>,
        read_bytes: &mut u64,
    ) -> Result<()> {
        debug_assert!(self.block.is_none() && self.token.is_some());
        let loaded = match &mut self.scan {
            None => self.seek(start, buffers).await,
            Some(scan) => {
                let level = self.table.entry().level;
                scan.set_read_size(buffers.borrow().read_size(&mut self.read_ahead, level));
                let loaded = scan.next_block().await;
                if let Ok(Some(block)) = &loaded {
                    self.read_ahead.used_bytes += block.handle().len as usize;
                    *read_bytes += u64::from(block.handle().len);
                }
                loaded
            }
        };
        self.has_skipped |= loaded.is_err();
        let result = loaded.map(|block| {
            self.records = block.as_ref().map_or(0..0, |it| records_in(it, self.range, start));
            self.block = block;
        });
        self.update_token();
        result
    }

    /// Finds the first block. Returns it if the previous page has left it loaded.
    async fn seek(
        &mut self,
        start: &Position,
        buffers: &RefCell<ScanBuffers>,
    ) -> Result<Option<Block>> {
        let range_start = Position::new(self.range.first, None);
        let start = start.max(&range_start);
        let id = self.table_id();
        let scan = self.scan.insert(TableScan::new(Rc::clone(self.table.table()), self.range, 0));
        if let Some(namespace) = self.namespace {
            scan.restrict(namespace).await;
        }
        scan.seek(start.token, start.after()).await?;
        let buffer = buffers.borrow_mut().take(id, scan, start);
        let Some(buffer) = buffer else { return Ok(None) };
        scan.resume(buffer.scan);
        self.read_ahead = buffer.read_ahead;
        Ok(buffer.block)
    }

    fn update_token(&mut self) {
        if self.is_loaded() {
            self.token = self.block.as_ref().map(|block| block.token(self.records.start));
            return;
        }
        self.block.take_if(|block| self.records.end == block.len());
        let next = self.scan.as_ref().and_then(TableScan::next_token);
        self.token = next.filter(|_| self.block.is_none()).map(|it| it.max(self.range.first));
        if self.token.is_none() {
            self.read_ahead.release();
        }
    }

    /// Leaves what was read for a page that begins at or after `position`, which the cursor has not
    /// passed.
    pub(super) fn suspend(self, position: &Rc<Position>, buffers: &mut ScanBuffers, now: Instant) {
        let id = self.table_id();
        // The next page must find an unreadable block itself: it may not be allowed to skip it.
        let is_useful = !self.has_skipped && position.token <= self.range.last;
        let Some(scan) = self.scan.filter(|_| is_useful) else { return };
        let position = match position.token < self.range.first {
            true => Rc::new(Position::new(self.range.first, None)),
            false => Rc::clone(position),
        };
        let scan = scan.suspend(self.block.as_ref());
        let buffer = Buffer { position, block: self.block, scan, read_ahead: self.read_ahead };
        buffers.put(id, buffer, now);
    }
}

impl<F> Ord for Cursor<F> {
    fn cmp(&self, other: &Cursor<F>) -> Ordering {
        self.age.cmp(&other.age)
    }
}

impl<F> PartialOrd for Cursor<F> {
    fn partial_cmp(&self, other: &Cursor<F>) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<F> PartialEq for Cursor<F> {
    fn eq(&self, other: &Cursor<F>) -> bool {
        self.age == other.age
    }
}

impl<F> Eq for Cursor<F> {}

/// The records of a block that are in the range and after `start`.
fn records_in(block: &Block, range: TokenRange, start: &Position) -> Range<usize> {
    let Range { start: mut low, end } = block.positions(range);
    let mut high = if low < end && block.token(low) == start.token { end } else { low };
    while low < high {
        let middle = low.midpoint(high);
        match start.has_passed(&block.record(middle)) {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    low..end
}
