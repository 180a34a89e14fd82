//! How the ring is divided into partitions, and the partitions among the shards of a node.
//!
//! Invariant: the shard of a token never changes. It follows from the partitions that the cluster was
//! created with; the parts that they are split into stay on one shard, also if the number of shards is no
//! power of two. Each shard has a part of each placement group, so that all work for every namespace.

use annulus_engine::model::placement_group::bits_within;
use annulus_engine::model::{PartitionId, PlacementGroup};

/// The number of partitions, and how often they were split since the cluster was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Partitioning {
    /// Binary logarithm of the number of partitions.
    pub bits: u32,
    /// How often each initial partition has been split; at most `bits`.
    pub splits: u32,
}

#[doc(hidden)]
pub use self::Partitioning as Cut;

impl Partitioning {
    /// The shard of a partition on a node with `shard_count` shards.
    #[inline]
    #[must_use]
    pub fn shard_of(self, partition: PartitionId, shard_count: u32) -> u32 {
        let founding_bits = self.bits - self.splits;
        let founding = partition.whole(self.splits).in_placement_group(founding_bits).0;
        let shard = (u64::from(founding) * u64::from(shard_count)) >> bits_within(founding_bits);
        u32::try_from(shard).expect("below the number of shards")
    }

    /// The partitions of a shard: first and end of a range of their numbers within each placement group.
    #[must_use]
    pub fn run_of(self, shard: u32, shard_count: u32) -> (u32, u32) {
        let begin = |shard: u32| {
            let founding = u64::from(shard) << bits_within(self.bits - self.splits);
            let first = founding.div_ceil(u64::from(shard_count)) << self.splits;
            u32::try_from(first).expect("below the number of partitions")
        };
        (begin(shard), begin(shard + 1))
    }

    /// All partitions of the first `placement_groups` placement groups.
    pub fn partitions(self, placement_groups: u8) -> impl Iterator<Item = PartitionId> {
        (0..u32::from(placement_groups) << bits_within(self.bits)).map(PartitionId)
    }

    /// All partitions of the ring.
    pub fn all(self) -> impl Iterator<Item = PartitionId> {
        (0..1 << self.bits).map(PartitionId)
    }

    /// The partitions of a placement group.
    pub fn partitions_of(
        self,
        placement_group: PlacementGroup,
    ) -> impl Iterator<Item = PartitionId> {
        let bits = bits_within(self.bits);
        let first =
            u32::try_from(placement_group.index() << bits).expect("below the number of partitions");
        (first..first + (1 << bits)).map(PartitionId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::model::Token;

    #[test]
    fn token_stays_on_its_shard_across_splits() {
        for shards in 1..=7 {
            for token in (0..1 << 10).map(|it| Token(it << 54)) {
                let shard = |splits| {
                    let partitioning = Partitioning { bits: 7 + splits, splits };
                    partitioning.shard_of(token.partition(partitioning.bits), shards)
                };
                assert!((1..=5).all(|splits| shard(splits) == shard(0)), "{token} of {shards}");
            }
        }
    }

    #[test]
    fn shard_has_one_run_per_placement_group() {
        for (shards, splits) in (1..=7).flat_map(|shards| [(shards, 0), (shards, 2)]) {
            let partitioning = Partitioning { bits: 9 + splits, splits };
            for partition in partitioning.all() {
                let (first, end) =
                    partitioning.run_of(partitioning.shard_of(partition, shards), shards);
                assert!((first..end).contains(&partition.in_placement_group(partitioning.bits).0));
            }
            let runs: Vec<_> =
                (0..shards).map(|shard| partitioning.run_of(shard, shards)).collect();
            assert!(runs.windows(2).all(|two| two[0].1 == two[1].0));
            assert_eq!((runs[0].0, runs.last().unwrap().1), (0, 64 << splits));
            let of_placement_groups: Vec<_> =
                PlacementGroup::all().flat_map(|it| partitioning.partitions_of(it)).collect();
            assert!(partitioning.all().eq(of_placement_groups));
        }
    }
}
