//! What scans have read from tables and not yet returned, kept for their next pages.
//!
//! A page needs the current block of every table that overlaps its first token. Without these
//! buffers, each page would read all of those blocks again and lose what it had read ahead. Callers
//! name no scan: a page finds the buffers by the table and block at which it begins.
//!
//! Invariants: the buffers stay within their budget, and refer to no table, so they never delay the
//! removal of a file. A buffer is used only by a page that begins at or after the position where it
//! was left, so a repeated scan reads the disk again and finds new damage.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::position::Position;
use crate::disk::File;
use crate::model::Instant;
use crate::sstable::scan::SuspendedScan;
use crate::sstable::{Block, TableId, TableScan};
use crate::tables::Level;

/// Bytes charged for the bookkeeping of a buffer.
const ENTRY_OVERHEAD: usize = 384;
/// Time after which an unused buffer is freed.
const KEEP_NANOS: u64 = 60_000_000_000;
/// Most buffers of one block that a page considers.
const CANDIDATES_MAX: usize = 32;
/// Bounds of a read that continues in a table, in bytes.
const READ_SIZE_MIN: usize = 16 << 10;
const READ_SIZE_MAX: usize = 256 << 10;
/// Share of the budget for a last-level table, relative to an upper table, which has fewer records
/// in a given range.
const LAST_LEVEL_WEIGHT: usize = 8;

/// The state of one scan in one table between two pages.
pub(super) struct Buffer {
    /// The blocks before [`Buffer::first_block`] contain no wanted record after this position.
    pub(super) position: Rc<Position>,
    /// The block before the next one of `scan`, if it has records left.
    pub(super) block: Option<Block>,
    pub(super) scan: SuspendedScan,
    pub(super) read_ahead: ReadAhead,
}

impl Buffer {
    fn first_block(&self) -> usize {
        self.scan.next_block() - usize::from(self.block.is_some())
    }

    fn bytes(&self) -> usize {
        let block = self.block.as_ref().filter(|block| !block.is_shared()).map_or(0, Block::size);
        let key = self.position.after().map_or(0, |(_, key)| key.len());
        self.scan.bytes() + block + key + ENTRY_OVERHEAD
    }
}

/// Determines the size of a scan's reads in one table.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// Stored bytes of the blocks that the scan has used.
    pub(super) used_bytes: usize,
    /// Taken at the first read of more than one block.
    claim: Option<Claim>,
}

impl ReadAhead {
    /// Leaves this table's share of the budget to other scans.
    pub(super) fn release(&mut self) {
        self.claim = None;
    }
}

/// A share of the budget, returned when it is dropped.
struct Claim {
    weight: usize,
    total: Rc<Cell<usize>>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.total.set(self.total.get() - self.weight);
    }
}

/// A table, the first block of a buffer, and the buffer's serial number.
type BufferKey = (TableId, usize, u64);

/// The buffers of all scans of a shard.
pub(crate) struct ScanBuffers {
    budget_bytes: usize,
    bytes: usize,
    buffers: BTreeMap<BufferKey, Buffer>,
    /// By serial number, so the oldest is first; with the time at which each was stored.
    by_age: BTreeMap<u64, (BufferKey, Instant)>,
    next_serial: u64,
    /// Sum of the weights of all claims, including those of pages in progress.
    claimed: Rc<Cell<usize>>,
}

impl ScanBuffers {
    pub(crate) fn new(budget_bytes: usize) -> ScanBuffers {
        ScanBuffers {
            budget_bytes,
            bytes: 0,
            buffers: BTreeMap::new(),
            by_age: BTreeMap::new(),
            next_serial: 0,
            claimed: Rc::default(),
        }
    }

    pub(super) fn raise_budget(&mut self, bytes: usize) {
        self.budget_bytes = self.budget_bytes.max(bytes);
    }

    /// Size of the next read in a table; 0 for a single block.
    ///
    /// The size is half of what the scan has used, which bounds the waste if the scan ends there. It
    /// shrinks while many scans run, so that the buffers of all of them fit into half of the budget.
    pub(super) fn read_size(&self, read_ahead: &mut ReadAhead, level: Level) -> usize {
        if read_ahead.used_bytes == 0 {
            return 0;
        }
        let claim = read_ahead.claim.get_or_insert_with(|| {
            let weight = if level == Level::Last { LAST_LEVEL_WEIGHT } else { 1 };
            self.claimed.set(self.claimed.get() + weight);
            Claim { weight, total: Rc::clone(&self.claimed) }
        });
        let share = self.budget_bytes / 2 / self.claimed.get() * claim.weight;
        (read_ahead.used_bytes / 2).clamp(READ_SIZE_MIN, READ_SIZE_MAX).min(share)
    }

    /// Removes and returns a buffer for a page that begins at `start`, to which `scan` was moved.
    pub(super) fn take<F: File>(
        &mut self,
        table: TableId,
        scan: &TableScan<F>,
        start: &Position,
    ) -> Option<Buffer> {
        let block = scan.position()?;
        let newest_at = |block: usize| {
            let all = self.buffers.range((table, block, 0)..=(table, block, u64::MAX));
            all.rev().take(CANDIDATES_MAX)
        };
        // The index cannot tell whether the previous page has finished `block`.
        let candidates = newest_at(block).chain(newest_at(scan.next_wanted(block + 1)));
        let usable = candidates
            .filter(|(_, buffer)| *buffer.position <= *start && scan.can_resume(&buffer.scan));
        // Buffers further back belong to other scans.
        let (&key, _) = usable.max_by(|(_, a), (_, b)| a.position.cmp(&b.position))?;
        Some(self.remove(key))
    }

    /// Keeps a buffer, at the expense of the oldest ones.
    pub(super) fn put(&mut self, table: TableId, buffer: Buffer, now: Instant) {
        let bytes = buffer.bytes();
        if bytes > self.budget_bytes / 2 {
            return;
        }
        while self.bytes + bytes > self.budget_bytes {
            let (_, &(oldest, _)) = self.by_age.first_key_value().expect("bytes are in use");
            self.remove(oldest);
        }
        let key = (table, buffer.first_block(), self.next_serial);
        self.by_age.insert(self.next_serial, (key, now));
        self.buffers.insert(key, buffer);
        self.next_serial += 1;
        self.bytes += bytes;
    }

    /// Frees the buffers of scans that have not continued.
    pub(crate) fn expire(&mut self, now: Instant) {
        while let Some((_, &(oldest, stored))) = self.by_age.first_key_value()
            && now.nanos_since(stored) >= KEEP_NANOS
        {
            self.remove(oldest);
        }
    }

    #[cfg(all(test, feature = "sim"))]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn remove(&mut self, key: BufferKey) -> Buffer {
        let buffer = self.buffers.remove(&key).expect("both maps list the same buffers");
        self.by_age.remove(&key.2);
        self.bytes -= buffer.bytes();
        buffer
    }
}
