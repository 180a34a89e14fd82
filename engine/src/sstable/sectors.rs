//! Chooses where blocks end, so that a GET reads one page.
//!
//! With small sectors, a block ends at most a page after the start of its first sector. The kernel then pins one page
//! for the read instead of two, and recent kernels have a shorter path for such reads.
//!
//! If sectors are as large as a block, a block at an arbitrary offset nearly always crosses a sector boundary, so a GET
//! would read two sectors. Padding would avoid that, but it needs a new format and wastes a fifth of the space for
//! records of 1 KiB. Instead the records that cross a boundary get a small block of their own, a
//! *bridge*, and the other records of a sector form a block that lies inside it:
//!
//! ```text
//! sectors  |               |               |               |
//! blocks   [  inside    ][bridge][ inside ][bridge][ inside ]
//! ```
//!
//! The index then has up to twice as many entries. A bridge also needs a header, and compresses
//! worse than a full block.
//!
//! Invariant: a bridge is started only while bridges have cost at most [`LOSS_PERCENT_MAX`] of the
//! table's bytes. Otherwise the block continues to the end of the next sector. Used by `writer.rs`;
//! readers are not affected.

use super::block::HEADER;
use super::format::{BLOCK_UNIT, SECTOR};
use crate::buffer::BUFFER_ALIGNMENT;

/// The ratio of stored to uncompressed bytes of data that is not compressed.
pub(super) const RATIO_ONE: usize = 256;
/// Share of a table's bytes that bridges may add.
const LOSS_PERCENT_MAX: u64 = 4;

/// Where the open block is meant to end.
#[derive(Clone, Copy, Debug)]
enum Goal {
    /// As late as possible within this many stored bytes.
    Fill(usize),
    /// As early as possible after this many stored bytes.
    Bridge(usize),
}

/// Fits the blocks of one table to the device's sectors.
/// Each `ratio` is the expected stored size of [`RATIO_ONE`] bytes of payload.
#[derive(Debug)]
pub(super) struct SectorFit {
    sector_size: usize,
    block_size: usize,
    goal: Goal,
    /// Bytes that bridges have needed beyond what their records would need in full blocks.
    lost_bytes: u64,
}

impl SectorFit {
    /// `None` unless blocks have the size of a page or of a large sector.
    pub(super) fn new(sector_size: usize, block_size: usize) -> Option<SectorFit> {
        let fit =
            SectorFit { sector_size, block_size, goal: Goal::Fill(block_size), lost_bytes: 0 };
        let is_page = block_size == BUFFER_ALIGNMENT && sector_size == SECTOR;
        (is_page || (sector_size > SECTOR && sector_size == block_size)).then_some(fit)
    }

    /// Starts a block at `offset`, whose first record gives a payload of `raw_len` bytes.
    pub(super) fn open(&mut self, offset: u64, raw_len: usize, ratio: usize) {
        let used = usize::try_from(offset % self.sector_size as u64).expect("below a sector");
        let room = self.block_size - used;
        let fits = room >= self.block_size / 4 && raw_len <= capacity(room, ratio);
        self.goal = if fits || self.sector_size == SECTOR {
            Goal::Fill(room)
        } else if self.lost_bytes * 100 <= offset * LOSS_PERCENT_MAX {
            Goal::Bridge(room)
        } else {
            Goal::Fill(room + self.sector_size)
        };
    }

    /// Whether the open block should end instead of growing from `raw_len` to `next_len` bytes.
    pub(super) fn is_full(&self, raw_len: usize, next_len: usize, ratio: usize) -> bool {
        match self.goal {
            Goal::Fill(room) => next_len > capacity(room, ratio),
            Goal::Bridge(room) => {
                (HEADER + raw_len * ratio / RATIO_ONE).next_multiple_of(BLOCK_UNIT) >= room
                    || next_len > capacity(room + self.sector_size, ratio)
            }
        }
    }

    /// Ends the open block. Returns false if it compressed worse only because it is a bridge.
    pub(super) fn close(&mut self, raw_len: usize, stored_len: usize, ratio: usize) -> bool {
        let lost = match self.goal {
            Goal::Fill(_) => 0,
            Goal::Bridge(_) => stored_len.saturating_sub(raw_len * ratio / RATIO_ONE),
        };
        self.lost_bytes += lost as u64;
        lost == 0
    }
}

/// Bytes of payload that fit into `room` stored bytes. The margin covers errors of the estimate.
fn capacity(room: usize, ratio: usize) -> usize {
    let stored = room - HEADER;
    stored.max((stored - stored / 16) * RATIO_ONE / ratio)
}
