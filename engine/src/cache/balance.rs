//! Decides how the cache budget is divided between blocks and rows, from the misses of a full cache.
//!
//! When a block misses twice within a short time, caching the block would have saved a read. If both
//! reads wanted the same record, caching only that row would have saved it too, with a fraction of
//! the memory. Under uniform reads the two gain the same per byte. Under skewed reads rows gain
//! more, and if neighbouring records are read together, blocks do.
//!
//! Invariant: only a hint. Blocks win a tie, because one read fills the cache with a whole block.

/// Credit that moves one set of the row cache.
const STEP: i32 = 4;
/// Credit that a repeated miss of a block takes: rows must gain a quarter more than blocks.
const BLOCK_GAIN: i32 = 5;
/// Limit on the size of a block divided by that of its row.
const RATIO_MAX: usize = 256;
/// Steps of credit on either side of zero that move nothing, so that random repeats have no effect.
const DEAD_ZONE_MAX: usize = 128;
/// Bytes of the budget for each remembered miss.
const BYTES_PER_MISS: usize = 2 << 10;

/// The record for which a block was read, if it is small enough to be a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct WantedRow {
    /// Its index in the block.
    pub(super) position: u16,
    /// The size of the block divided by that of the row.
    pub(super) ratio: usize,
    /// Whether the row cache has admitted it.
    pub(super) is_cached: bool,
}

/// Which part of the cache should grow by one set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shift {
    ToRows,
    ToBlocks,
}

/// Recent misses, and the credit that they have earned.
#[derive(Debug)]
pub(super) struct Balance {
    /// A fingerprint of the block and the position of the wanted row; zeros if unused.
    recent: Vec<[u16; 2]>,
    /// Positive in favour of rows.
    credit: i32,
    dead_zone: i32,
}

impl Balance {
    /// For a cache of `budget` bytes.
    pub(super) fn new(budget: usize) -> Balance {
        let misses = (budget / BYTES_PER_MISS).clamp(64, 1 << 24);
        let dead_zone = STEP * small(DEAD_ZONE_MAX.min(misses / 4));
        Balance { recent: vec![[0; 2]; misses], credit: -dead_zone, dead_zone }
    }

    /// Records a miss of the block with this hash.
    #[expect(clippy::cast_possible_truncation, reason = "each part of the hash has its use")]
    pub(super) fn note_miss(&mut self, hash: u64, row: Option<WantedRow>) -> Option<Shift> {
        let index = self.index_of(hash);
        let (slot, fingerprint) = (&mut self.recent[index], (hash >> 16) as u16 | 1);
        if slot[0] == fingerprint {
            let ratio = row.filter(|row| row.position == slot[1]).map_or(0, |row| row.ratio);
            self.credit += STEP * small(ratio.min(RATIO_MAX)) - BLOCK_GAIN;
            self.credit = self.credit.clamp(-2 * self.dead_zone, 2 * self.dead_zone);
        }
        *slot = match row {
            // A cached row cannot miss again, so only its neighbours would be counted.
            Some(row) if row.is_cached => [0; 2],
            Some(row) => [fingerprint, row.position],
            None => [fingerprint, u16::MAX],
        };
        if self.credit.abs() < self.dead_zone + STEP {
            return None;
        }
        self.credit -= STEP * self.credit.signum();
        Some(if self.credit > 0 { Shift::ToRows } else { Shift::ToBlocks })
    }

    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        crate::prefetch::value(&self.recent[self.index_of(hash)]);
    }

    #[inline]
    fn index_of(&self, hash: u64) -> usize {
        (((hash >> 32) * self.recent.len() as u64) >> 32) as usize
    }
}

fn small(number: usize) -> i32 {
    i32::try_from(number).expect("limited by a constant")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Token;
    use crate::model::rng::Rng;

    /// Shifts to rows and to blocks after misses of 5,000 blocks with 16 rows each.
    fn shifts(mut position: impl FnMut(&mut Rng) -> Option<u64>) -> [usize; 2] {
        let (mut rng, mut balance, mut shifts) = (Rng::new(1), Balance::new(8 << 20), [0; 2]);
        for _ in 0..50_000 {
            let position = position(&mut rng).map(|it| u16::try_from(it).unwrap());
            let row = position.map(|position| WantedRow { position, ratio: 16, is_cached: false });
            if let Some(shift) = balance.note_miss(Token(rng.below(5_000)).remix(), row) {
                shifts[usize::from(shift == Shift::ToBlocks)] += 1;
            }
        }
        shifts
    }

    #[test]
    fn only_skewed_misses_move_memory_to_rows() {
        let [to_rows, to_blocks] = shifts(|rng| Some(rng.below(16)));
        assert!(to_rows < 100 && to_blocks > 2_000, "uniform: {to_rows} {to_blocks}");
        let [to_rows, to_blocks] = shifts(|_| None);
        assert!(to_rows == 0 && to_blocks > 2_000, "large values: {to_rows} {to_blocks}");
        let [to_rows, to_blocks] = shifts(|rng| Some(rng.below(6)));
        assert!(to_rows > 2_000 && to_blocks < 100, "skewed: {to_rows} {to_blocks}");
    }
}
