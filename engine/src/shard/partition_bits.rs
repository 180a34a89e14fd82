//! A set of partitions with one bit for each, for facts that can hold for the whole ring.
//!
//! Invariant: the last word is not zero. The size is at most 64 KiB, for 2^19 partitions.

use crate::model::PartitionId;

/// An ordered set of partitions.
#[derive(Debug, Default)]
pub(crate) struct PartitionBits {
    words: Vec<u64>,
}

impl PartitionBits {
    pub(crate) fn is_empty(&self) -> bool {
        self.words.is_empty()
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
        self.words[at] |= mask;
    }

    pub(crate) fn remove(&mut self, partition: PartitionId) {
        let (at, mask) = locate(partition);
        if let Some(word) = self.words.get_mut(at) {
            *word &= !mask;
        }
        while self.words.last() == Some(&0) {
            self.words.pop();
        }
    }

    /// The greatest partition.
    pub(crate) fn last(&self) -> Option<PartitionId> {
        self.descending().next()
    }

    /// The partitions, the greatest first.
    pub(crate) fn descending(&self) -> impl Iterator<Item = PartitionId> {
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
    pub(crate) fn split(&mut self) {
        *self = self.descending().flat_map(|whole| whole.parts(1)).collect();
    }
}

impl FromIterator<PartitionId> for PartitionBits {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> PartitionBits {
        let mut set = PartitionBits::default();
        partitions.into_iter().for_each(|partition| set.insert(partition));
        set
    }
}

fn locate(partition: PartitionId) -> (usize, u64) {
    (partition.0 as usize / 64, 1 << (partition.0 % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_bits_stay_ordered_through_removals_and_a_split() {
        let mut set: PartitionBits = [63, 0, 700, 64].map(PartitionId).into_iter().collect();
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
