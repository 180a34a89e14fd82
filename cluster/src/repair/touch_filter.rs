//! A bitmap of the token ranges whose writes the trees need not hear of. It saves a write the cache misses of finding its
//! tree and leaf.
//!
//! Invariant: the range of a bit lies within one leaf. If the bit is set, that leaf is dirty, and was touched after every
//! reading of it began. Touching the leaf again would then change nothing. So the bits of a partition must be cleared
//! when a reading begins and when its tree is created or resized.

use annulus_engine::model::{PartitionId, Token};

/// One bit for each value of a token's top `partition_bits + leaf_bits` bits.
#[derive(Clone, Debug)]
pub(super) struct TouchFilter {
    partition_bits: u32,
    /// Depth of the deepest tree.
    leaf_bits: u32,
    words: Vec<u64>,
}

impl TouchFilter {
    /// An empty filter for trees of up to `2^leaf_bits` leaves.
    pub(super) fn new(partition_bits: u32, leaf_bits: u32) -> TouchFilter {
        let words = vec![0; (1usize << (partition_bits + leaf_bits)).div_ceil(64)];
        TouchFilter { partition_bits, leaf_bits, words }
    }

    /// Sets the token's bit. Returns whether it was clear: then the caller touches the leaf.
    #[inline]
    pub(super) fn insert(&mut self, token: Token) -> bool {
        // A shift by 64 overflows, so a single bit is handled by two shifts.
        let index = (token.0 >> 1) >> (63 - self.partition_bits - self.leaf_bits);
        let index = usize::try_from(index).expect("at most 31 bits remain");
        let (word, bit) = (&mut self.words[index / 64], 1 << (index % 64));
        let was_clear = *word & bit == 0;
        *word |= bit;
        was_clear
    }

    /// Clears the bits of a partition.
    pub(super) fn clear(&mut self, partition: PartitionId) {
        let (first, count) = ((partition.0 as usize) << self.leaf_bits, 1usize << self.leaf_bits);
        if count < 64 {
            self.words[first / 64] &= !(((1u64 << count) - 1) << (first % 64));
        } else {
            self.words[first / 64..][..count / 64].fill(0);
        }
    }

    /// Prepares for a new or resized tree of `2^leaf_bits` leaves.
    pub(super) fn reset(&mut self, partition: PartitionId, leaf_bits: u8) {
        if u32::from(leaf_bits) > self.leaf_bits {
            *self = TouchFilter::new(self.partition_bits, leaf_bits.into());
        }
        self.clear(partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::Node;

    #[test]
    fn filter_passes_each_leaf_once_until_its_partition_is_cleared() {
        for (bits, level) in [(0, 0), (0, 3), (3, 0), (3, 2), (2, 6), (2, 8)] {
            let mut filter = TouchFilter::new(bits, 0);
            filter.reset(PartitionId(0), level);
            let last = PartitionId((1 << bits) - 1);
            let leaves = (0..=last.0).map(PartitionId).flat_map(|partition| {
                let range = move |index| Node { level, index }.range(partition, bits);
                (0..1 << level).map(move |index| (partition, range(index)))
            });
            for (_, range) in leaves.clone() {
                assert!(filter.insert(range.first) && !filter.insert(range.last));
            }
            filter.clear(last);
            for (partition, range) in leaves {
                assert_eq!(filter.insert(range.last), partition == last);
            }
        }
    }
}
