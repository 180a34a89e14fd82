//! A set of partitions with one bit for each. A change of members or a round of announcements adds thousands of
//! partitions within one loop iteration, which takes a tree about a millisecond.
//!
//! Invariant: partitions are returned in ascending order. The size is at most 64 KiB, for 2^19 partitions.

use annulus_engine::model::PartitionId;

/// An ordered set of partitions.
#[derive(Debug, Default)]
pub(crate) struct PartitionSet {
    words: Vec<u64>,
    /// All words before this one are zero.
    first_word: usize,
    len: usize,
}

impl PartitionSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn contains(&self, partition: PartitionId) -> bool {
        let (at, mask) = locate(partition);
        self.words.get(at).is_some_and(|word| word & mask != 0)
    }

    pub(crate) fn insert(&mut self, partition: PartitionId) {
        let (at, mask) = locate(partition);
        if at >= self.words.len() {
            self.words.resize(at + 1, 0);
        }
        self.len += usize::from(self.words[at] & mask == 0);
        self.words[at] |= mask;
        self.first_word = self.first_word.min(at);
    }

    pub(crate) fn remove(&mut self, partition: PartitionId) {
        let (at, mask) = locate(partition);
        if let Some(word) = self.words.get_mut(at) {
            self.len -= usize::from(*word & mask != 0);
            *word &= !mask;
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<PartitionId> {
        let first = self.iter().next()?;
        self.first_word = locate(first).0;
        self.remove(first);
        Some(first)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = PartitionId> {
        let words = self.words.iter().enumerate().skip(self.first_word);
        let partitions = words.flat_map(|(at, word)| {
            let (base, mut rest) = (u32::try_from(at * 64).expect("a partition's number"), *word);
            std::iter::from_fn(move || {
                let bit = rest.trailing_zeros();
                rest &= rest.checked_sub(1)?;
                Some(PartitionId(base + bit))
            })
        });
        partitions.take(self.len)
    }

    pub(crate) fn extend(&mut self, partitions: impl IntoIterator<Item = PartitionId>) {
        partitions.into_iter().for_each(|partition| self.insert(partition));
    }
}

/// The index of the partition's word, and its bit in that word.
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
}
