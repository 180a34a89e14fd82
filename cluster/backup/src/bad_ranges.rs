//! The token ranges of a stored table whose blocks fail their checksums.
//!
//! Such a block is not always damage: compaction punches out the blocks that it has consumed, and a node keeps a block
//! that it has rebuilt. `survey.rs` compares the ranges with the shard's manifest.
//!
//! Invariant: the set has a fixed size. It may cover more tokens than were added, but never fewer.

use annulus_engine::model::{Token, TokenRange};
use serde::{Deserialize, Serialize};

const RANGES_MAX: usize = 8;

/// Ranges that neither overlap nor touch, in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u64, u64)>", into = "Vec<(u64, u64)>")]
pub(crate) struct BadRanges([Option<TokenRange>; RANGES_MAX]);

impl BadRanges {
    /// Of a table whose blocks cannot be located.
    pub(super) fn all() -> BadRanges {
        let mut all = BadRanges::default();
        all.push(TokenRange::FULL);
        all
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = TokenRange> {
        self.0.iter().flatten().copied()
    }

    /// Adds a range that begins no earlier than those before it.
    pub(super) fn push(&mut self, range: TokenRange) {
        let count = self.iter().count();
        match self.0[..count].last_mut() {
            Some(Some(last))
                if count == RANGES_MAX || range.first.0 <= last.last.0.saturating_add(1) =>
            {
                last.last = last.last.max(range.last);
            }
            _ => self.0[count] = Some(range),
        }
    }
}

impl From<Vec<(u64, u64)>> for BadRanges {
    fn from(mut pairs: Vec<(u64, u64)>) -> BadRanges {
        pairs.sort_unstable();
        let mut ranges = BadRanges::default();
        for (first, last) in pairs {
            ranges.push(TokenRange { first: Token(first), last: Token(last.max(first)) });
        }
        ranges
    }
}

impl From<BadRanges> for Vec<(u64, u64)> {
    fn from(ranges: BadRanges) -> Vec<(u64, u64)> {
        ranges.iter().map(|range| (range.first.0, range.last.0)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_ranges_join_neighbours_and_widen_the_last_when_full() {
        let pairs = |pairs: Vec<(u64, u64)>| Vec::from(BadRanges::from(pairs));
        assert_eq!(pairs(vec![(9, 9), (1, 4), (4, 5), (6, 7)]), [(1, 7), (9, 9)]);
        let many = pairs((0..20).map(|it| (10 * it, 10 * it + 1)).collect());
        assert_eq!((many.len(), many[6], many[7]), (RANGES_MAX, (60, 61), (70, 191)));
    }
}
