//! Counts the figures of repair that require a visit to every tree and pair, in parts.
//!
//! Invariant: one call of [`Repairer::count`] visits a bounded number of partitions.

use annulus_engine::model::PartitionId;

use super::Repairer;
use crate::member::NodeId;
use crate::repair::status::{Outcome, RepairStatus};

/// Most trees of one call, and most partitions with or without a tree: some 50 us each.
const TREES_AT_ONCE: u32 = 128;
const PARTITIONS_AT_ONCE: u32 = 4096;

/// The sums over the partitions that have been counted so far.
#[derive(Clone, Debug, Default)]
pub struct RepairCensus {
    next_partition: u32,
    checked: u64,
    differing: u64,
    dirty_leaves: u64,
    leaves: u64,
    tree_bytes: u64,
}

impl Repairer {
    /// Counters and gauges. Reads every pair and tree.
    #[must_use]
    pub fn status(&self) -> RepairStatus {
        let mut census = RepairCensus::default();
        while !self.count(&mut census) {}
        self.status_of(&census)
    }

    /// Counts some more partitions. Returns whether the census is complete.
    #[doc(hidden)]
    pub fn count(&self, census: &mut RepairCensus) -> bool {
        let (first, count) = (census.next_partition, 1 << self.partition_bits);
        let mut trees = 0;
        while trees < TREES_AT_ONCE
            && census.next_partition < (first + PARTITIONS_AT_ONCE).min(count)
        {
            if let Some(tree) = self.tree(PartitionId(census.next_partition)) {
                trees += 1;
                census.dirty_leaves += u64::from(tree.dirty_count());
                census.leaves += 1 << tree.leaf_bits();
                census.tree_bytes += tree.bytes() as u64;
            }
            census.next_partition += 1;
        }
        let [from, to] = [first, census.next_partition].map(|it| (PartitionId(it), NodeId(0)));
        for round in self.pairs.range(from..to).filter_map(|(_, last)| last.as_ref()) {
            census.checked +=
                u64::from(matches!(round.outcome, Outcome::Equal | Outcome::Repaired));
            census.differing += u64::from(round.differing > 0);
        }
        census.next_partition >= count
    }

    /// Counters and gauges, with the sums of this census.
    #[doc(hidden)]
    #[must_use]
    pub fn status_of(&self, census: &RepairCensus) -> RepairStatus {
        let RepairCensus { checked, differing, dirty_leaves, leaves, tree_bytes, .. } = *census;
        RepairStatus {
            pairs: self.pairs.len() as u64,
            checked,
            differing,
            open: self.walks.len() as u64,
            dirty_leaves,
            leaves,
            tree_bytes,
            scrub: self.reads.scrubber.progress(),
            ..self.counters
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::Instant;

    use super::*;
    use crate::repair::{HashSeed, RepairOptions, ScrubPosition};

    const PARTITIONS: u32 = 1024;

    fn repairer() -> Repairer {
        let position = ScrubPosition { partition: PartitionId(0), part: 0 };
        let mut repairer =
            Repairer::new(RepairOptions::default(), 13, HashSeed(1), 1, position, Instant(0));
        place(&mut repairer, &[NodeId(2), NodeId(3)]);
        repairer
    }

    fn place(repairer: &mut Repairer, peers: &[NodeId]) {
        (0..PARTITIONS)
            .for_each(|it| repairer.set_partition(PartitionId(it), 1, peers, Instant(0)));
    }

    #[test]
    fn census_visits_few_trees_at_once() {
        let (repairer, mut census) = (repairer(), RepairCensus::default());
        assert!(!repairer.count(&mut census));
        assert_eq!(census.leaves, u64::from(TREES_AT_ONCE));
        assert_eq!(repairer.status().leaves, u64::from(PARTITIONS));
    }

    #[test]
    fn pair_that_returns_is_scheduled_once() {
        let mut repairer = repairer();
        place(&mut repairer, &[NodeId(2)]);
        repairer.counters.rounds += 1;
        place(&mut repairer, &[NodeId(2), NodeId(3)]);
        assert_eq!((repairer.due.len(), repairer.gone.len()), (2 * PARTITIONS as usize, 0));
    }
}
