//! Whether a full cache takes a block that was read for the first time.
//!
//! To keep a block and evict another costs about a sixth of the CPU time of a read from disk. Where new blocks are
//! hardly ever read again, as with uniform reads of data much larger than the cache, that is spent for nothing.
//!
//! Invariant: some new blocks are always taken, so their hits show when it pays again.

/// New blocks after which the decision is made again.
const PERIOD: u32 = 1024;
/// It pays if new blocks have one hit for so many misses.
const MISSES_PER_HIT: u32 = 16;
/// Otherwise one of so many is taken.
const SAMPLED: u32 = 8;

/// Counts the hits of new blocks, to decide whether the cache admits all of them or a sample.
#[derive(Debug, Default)]
pub(super) struct Admission {
    offered: u32,
    hits: u32,
    is_sampling: bool,
}

impl Admission {
    /// A block was found among the new ones.
    #[inline]
    pub(super) fn hit(&mut self) {
        self.hits = self.hits.saturating_add(1);
    }

    /// Whether to take the next new block.
    pub(super) fn takes(&mut self) -> bool {
        self.offered += 1;
        if self.offered == PERIOD {
            let is_sampling = self.hits < PERIOD / MISSES_PER_HIT;
            *self = Admission { is_sampling, ..Admission::default() };
        }
        !self.is_sampling || self.offered.is_multiple_of(SAMPLED)
    }
}
