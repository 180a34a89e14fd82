//! Whether a full cache takes a block that a read has missed.
//!
//! To keep a block and evict another costs about a sixth of the CPU time of a read from disk. Where new blocks are
//! hardly ever read again, as with uniform reads of data much larger than the cache, that is spent for nothing.
//!
//! Uniform reads also repeat some blocks at random. The ghost remembers as many blocks as the cache holds, so it is
//! then hit about as often as the cache, and exchanging blocks between the two gains nothing either.
//!
//! Invariant: some blocks of both kinds are always taken, so the cache follows any change of the workload.

use super::Queue;

/// Missed blocks after which the decision is made again.
const PERIOD: u32 = 1024;
/// New blocks are worth taking if they have one hit for so many misses.
const MISSES_PER_HIT: u32 = 16;
/// Otherwise one of so many is taken.
const SAMPLED: u32 = 8;
/// With more hits in a period, equal counts may mean that the cache is halfway to a new working set.
const UNIFORM_HITS_MAX: u32 = PERIOD / 4;

/// What the cache knows of a missed block.
#[derive(Clone, Copy, Debug)]
pub(super) enum Miss {
    First,
    /// The ghost remembers it.
    Repeated,
}

/// What the last period has shown of the reads.
#[derive(Clone, Copy, Debug, Default)]
enum Pattern {
    #[default]
    RereadsNewBlocks,
    Skewed,
    Uniform,
}

/// Counts hits and misses, to decide whether the cache admits all blocks or a sample.
#[derive(Debug, Default)]
pub(super) struct Admission {
    first_misses: u32,
    repeated_misses: u32,
    hits: u32,
    /// The part of `hits` that found a new block.
    new_hits: u32,
    pattern: Pattern,
}

impl Admission {
    /// A block was found in this queue.
    #[inline]
    pub(super) fn hit(&mut self, queue: Queue) {
        self.hits = self.hits.saturating_add(1);
        self.new_hits = self.new_hits.saturating_add((queue == Queue::Small).into());
    }

    /// Whether to take the block.
    pub(super) fn takes(&mut self, miss: Miss) -> bool {
        if self.first_misses + self.repeated_misses == PERIOD {
            *self = Admission { pattern: self.observed_pattern(), ..Admission::default() };
        }
        let count = match miss {
            Miss::First => &mut self.first_misses,
            Miss::Repeated => &mut self.repeated_misses,
        };
        *count += 1;
        count.is_multiple_of(match (self.pattern, miss) {
            (Pattern::RereadsNewBlocks, _) | (Pattern::Skewed, Miss::Repeated) => 1,
            (Pattern::Skewed, Miss::First) | (Pattern::Uniform, Miss::Repeated) => SAMPLED,
            (Pattern::Uniform, Miss::First) => SAMPLED * SAMPLED,
        })
    }

    fn observed_pattern(&self) -> Pattern {
        // The ghost forgets some blocks early, and both counts are random.
        let if_uniform = self.hits / 2..=self.hits.saturating_add(self.hits / 4);
        if self.new_hits >= self.first_misses / MISSES_PER_HIT {
            Pattern::RereadsNewBlocks
        } else if self.hits <= UNIFORM_HITS_MAX && if_uniform.contains(&self.repeated_misses) {
            Pattern::Uniform
        } else {
            Pattern::Skewed
        }
    }
}
