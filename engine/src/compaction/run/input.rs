//! One input of a compaction step: the live records of one table in one range, read ahead of the merge.
//!
//! An input decodes blocks until it is half a read ahead. So it reaches the end of a read early, and the next read is in
//! flight while the merge uses the rest.
//!
//! Invariant: an input keeps at most two reads in memory, and one block that is larger than a read. Blocks and errors
//! reach the merge in the order of the table.

use std::collections::VecDeque;
use std::rc::Rc;

use crate::compaction::merge::Source;
use crate::compaction::overlap::{Overlap, Started};
use crate::disk::File;
use crate::error::Result;
use crate::model::{RecordRef, Token, TokenRange};
use crate::sstable::{MergeBlock, StoredBlock, Table, TableOptions, TableScan};
use crate::tables::set::TableSet;

/// Blocks that are decoded for each one that the merge uses, until the input is far enough ahead.
const BLOCKS_PER_REFILL: usize = 2;

/// What [`TableScan::next_for_merge`] returns.
type Next = Result<Option<MergeBlock>>;

/// The live records of one table in one range.
pub(super) struct Slice<F> {
    set: Rc<TableSet<F>>,
    pub(super) table: Rc<Table<F>>,
    range: TokenRange,
    overlap: Overlap,
    /// The options of the tables that the merge writes.
    output: Rc<TableOptions>,
    /// `None` while `reading` has it, and at the end.
    scan: Option<Box<TableScan<F>>>,
    reading: Option<Started<(Box<TableScan<F>>, Next)>>,
    /// What follows `block`, and the bytes of its blocks.
    ahead: VecDeque<Result<MergeBlock>>,
    ahead_bytes: usize,
    ahead_bytes_max: usize,
    block: Option<MergeBlock>,
    /// Positions in the block that have not been returned.
    next: usize,
    end: usize,
    finished: bool,
    /// Bytes of the blocks that the merge has reached.
    pub(super) bytes: u64,
}

impl<F: File> Slice<F> {
    pub(super) fn new(
        table: Rc<Table<F>>,
        range: TokenRange,
        read_size: usize,
        set: &Rc<TableSet<F>>,
        overlap: &Overlap,
        output: &Rc<TableOptions>,
    ) -> Slice<F> {
        Slice {
            set: Rc::clone(set),
            scan: Some(Box::new(TableScan::new(Rc::clone(&table), range, read_size))),
            table,
            range,
            overlap: overlap.clone(),
            output: Rc::clone(output),
            reading: None,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            ahead_bytes_max: read_size / 2,
            block: None,
            next: 0,
            end: 0,
            finished: false,
            bytes: 0,
        }
    }

    /// Waits until a record of the range is in memory, or the range has ended.
    pub(super) async fn refill(&mut self) -> Result<()> {
        while self.next == self.end && !self.finished {
            self.block = None;
            self.read_ahead().await;
            match self.ahead.pop_front() {
                Some(Ok(block)) => {
                    let positions = block.positions(self.range);
                    (self.next, self.end) = (positions.start, positions.end);
                    self.bytes += u64::from(block.handle().len);
                    self.ahead_bytes -= block.size();
                    self.block = Some(block);
                }
                // Its records were restored by other replicas: skip the block.
                Some(Err(error)) if self.set.layout().is_voided(self.table.id(), &error) => {}
                Some(Err(error)) => return Err(error),
                None => match self.reading.take() {
                    Some(reading) => self.accept(reading.wait().await),
                    None => self.finished = true,
                },
            }
        }
        Ok(())
    }

    /// The block of the next record, if that record must be carried as it is stored.
    #[inline]
    pub(super) fn stored(&self) -> Option<&StoredBlock> {
        self.block.as_ref()?.stored()
    }

    /// Decodes a few blocks, or starts the next read. Does not wait.
    async fn read_ahead(&mut self) {
        if let Some(read) = self.reading.as_ref().and_then(Started::take) {
            self.reading = None;
            self.accept(read);
        }
        for _ in 0..BLOCKS_PER_REFILL {
            let is_behind = self.ahead_bytes <= self.ahead_bytes_max;
            let Some(mut scan) = self.scan.take_if(|_| is_behind) else { return };
            if scan.is_ready() {
                let next = scan.next_for_merge(&self.output).await;
                self.accept((scan, next));
            } else {
                let output = Rc::clone(&self.output);
                self.reading = Some(self.overlap.start(async move {
                    let next = scan.next_for_merge(&output).await;
                    (scan, next)
                }));
            }
        }
    }

    fn accept(&mut self, (scan, next): (Box<TableScan<F>>, Next)) {
        if let Some(block) = next.transpose() {
            self.ahead_bytes += block.as_ref().map_or(0, MergeBlock::size);
            self.ahead.push_back(block);
            self.scan = Some(scan);
        }
    }
}

impl<F: File> Source for Slice<F> {
    #[inline]
    fn token(&self) -> Option<Token> {
        if self.next == self.end {
            return None;
        }
        self.block.as_ref().map(|block| block.token(self.next))
    }

    #[inline]
    fn record(&self) -> RecordRef<'_> {
        self.block.as_ref().expect("asked after `token` was some").record(self.next)
    }

    #[inline]
    fn advance(&mut self) {
        self.next += 1;
    }

    fn is_finished(&self) -> bool {
        self.finished
    }
}
