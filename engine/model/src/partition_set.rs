//! A set of partitions with one bit for each. A change of members or a round of announcements adds thousands of
//! partitions within one loop iteration, which takes a tree about a millisecond.
//!
//! Invariant: the last word is not zero. The size is at most 64 KiB, for 2^19 partitions.

use crate::PartitionId;

/// An ordered set of partitions.
#[derive(Debug, Default)]
pub struct PartitionSet {
    words: Vec<u64>,
    /// All words before this one are zero.
    first_word: usize,
}

impl PartitionSet {
    /// Whether it has no partition.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Whether it has this partition.
    #[inline]
    pub fn contains(&self, partition: PartitionId) -> bool {
        let (at, mask) = locate(partition);
        self.words.get(at).is_some_and(|word| word & mask != 0)
    }

    /// Adds a partition.
    #[inline]
    pub fn insert(&mut self, partition: PartitionId) {
        let (at, mask) = locate(partition);
        if at >= self.words.len() {
            self.words.resize(at + 1, 0);
        }
        self.words[at] |= mask;
        self.first_word = self.first_word.min(at);
    }

    /// Removes a partition.
    pub fn remove(&mut self, partition: PartitionId) {
        let (at, mask) = locate(partition);
        if let Some(word) = self.words.get_mut(at) {
            *word &= !mask;
        }
        while self.words.last() == Some(&0) {
            self.words.pop();
        }
    }

    /// Removes and returns the lowest partition.
    pub fn pop_first(&mut self) -> Option<PartitionId> {
        let first = self.iter().next()?;
        self.first_word = locate(first).0;
        self.remove(first);
        Some(first)
    }

    /// The partitions, the lowest first.
    pub fn iter(&self) -> impl Iterator<Item = PartitionId> {
        let words = self.words.iter().enumerate().skip(self.first_word);
        words.flat_map(|(at, word)| {
            let (base, mut rest) = (u32::try_from(at * 64).expect("a partition's number"), *word);
            std::iter::from_fn(move || {
                let bit = rest.trailing_zeros();
                rest &= rest.checked_sub(1)?;
                Some(PartitionId(base + bit))
            })
        })
    }

    /// Adds partitions.
    pub fn extend(&mut self, partitions: impl IntoIterator<Item = PartitionId>) {
        partitions.into_iter().for_each(|partition| self.insert(partition));
    }

    /// The greatest partition.
    pub fn last(&self) -> Option<PartitionId> {
        self.descending().next()
    }

    /// The partitions, the greatest first.
    pub fn descending(&self) -> impl Iterator<Item = PartitionId> {
        self.words.iter().enumerate().rev().flat_map(|(at, word)| {
            let (first, mut rest) = (u32::try_from(at * 64).expect("a partition's number"), *word);
            std::iter::from_fn(move || {
                let bit = rest.checked_ilog2()?;
                rest ^= 1 << bit;
                Some(PartitionId(first + bit))
            })
        })
    }

    /// Replaces each partition by its two halves.
    pub fn split(&mut self) {
        *self = self.descending().flat_map(|whole| whole.parts(1)).collect();
    }
}

impl FromIterator<PartitionId> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> PartitionSet {
        let mut set = PartitionSet::default();
        set.extend(partitions);
        set
    }
}

/// The index of the partition's word, and its bit in that word.
#[inline]
fn locate(partition: PartitionId) -> (usize, u64) {
    (partition.0 as usize / 64, 1 << (partition.0 % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn partition_set_behaves_like_an_ordered_set(steps in prop::collection::vec((0u32..200, 0u8..4), 0..300)) {
            let (mut set, mut tree) = (PartitionSet::default(), BTreeSet::new());
            for (number, action) in steps {
                let partition = PartitionId(number);
                match action {
                    0 => prop_assert_eq!(set.pop_first(), tree.pop_first()),
                    1 => {
                        set.remove(partition);
                        tree.remove(&partition);
                    }
                    _ => {
                        set.insert(partition);
                        tree.insert(partition);
                    }
                }
                prop_assert!(set.iter().eq(tree.iter().copied()));
                prop_assert_eq!(set.is_empty(), tree.is_empty());
            }
        }
    }

    #[test]
    fn partition_set_stays_ordered_through_removals_and_a_split() {
        let mut set: PartitionSet = [63, 0, 700, 64].map(PartitionId).into_iter().collect();
        assert!(set.descending().eq([700, 64, 63, 0].map(PartitionId)));
        [700, 9_000, 1].map(PartitionId).into_iter().for_each(|it| set.remove(it));
        assert_eq!(set.last(), Some(PartitionId(64)));
        set.split();
        let halves = [129, 128, 127, 126, 1, 0].map(PartitionId);
        assert!(set.descending().eq(halves));
        assert!(set.contains(PartitionId(126)) && !set.contains(PartitionId(63)));
        halves.into_iter().for_each(|it| set.remove(it));
        assert!(set.is_empty());
    }
}
