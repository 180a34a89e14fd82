//! The shards that a backup or a step of the archive lacks although their nodes took part, because their drives failed.
//!
//! ```text
//! node 1  |xxxxx|-----|-----|
//! node 2  |-----|xxxxx|-----|      two nodes lack shards, but no key is missing on both
//! node 3  |--------|--------|
//! ```
//!
//! Invariant: pure. Shard s of n has the partitions that begin between s/n and (s + 1)/n of their placement group, so
//! nodes with different numbers of shards can be compared.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The shard `shard` of a node that has `of` shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Slice {
    shard: u32,
    of: u32,
}

/// By node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MissingShards(BTreeMap<u32, BTreeSet<Slice>>);

impl MissingShards {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = u32> {
        self.0.keys().copied()
    }

    pub(super) fn contains(&self, node: u32, shard: u32) -> bool {
        self.0.get(&node).is_some_and(|slices| slices.iter().any(|it| it.shard == shard))
    }

    pub(super) fn insert(&mut self, node: u32, shard: u32, shard_count: usize) {
        let of = u32::try_from(shard_count).unwrap_or(u32::MAX);
        self.0.entry(node).or_default().insert(Slice { shard, of });
    }

    pub(super) fn insert_node(&mut self, node: u32) {
        self.insert(node, 0, 1);
    }

    pub(super) fn union<'a>(all: impl IntoIterator<Item = &'a MissingShards>) -> MissingShards {
        let mut union = MissingShards::default();
        for (node, slices) in all.into_iter().flat_map(|it| &it.0) {
            union.0.entry(*node).or_default().extend(slices);
        }
        union
    }

    /// The nodes that lack partition number `index` of the `count` with which a placement group began.
    pub(super) fn lacking_part(&self, index: u32, count: u32) -> BTreeSet<u32> {
        let part = Slice { shard: index, of: count };
        let lacking =
            self.0.iter().filter(|(_, own)| own.iter().any(|it| it.contains_start_of(part)));
        lacking.map(|(node, _)| *node).collect()
    }

    /// The most of `nodes` that lack the same key. Those that are not `present` lack every key.
    pub(super) fn worst_case(&self, nodes: &[u32], present: &BTreeSet<u32>) -> Vec<u32> {
        let lacking = |start: Option<&Slice>| {
            let lacks = |node: &u32| {
                let mut slices = self.0.get(node).into_iter().flatten();
                start.is_some_and(|start| slices.any(|it| it.contains_start_of(*start)))
            };
            Vec::from_iter(nodes.iter().copied().filter(|it| !present.contains(it) || lacks(it)))
        };
        // The overlap of ranges is greatest where one of them starts.
        let starts = self.0.values().flatten().map(Some).chain([None]);
        starts.map(lacking).max_by_key(Vec::len).unwrap_or_default()
    }
}

impl Slice {
    fn contains_start_of(self, other: Slice) -> bool {
        let shard = (u64::from(other.shard) * u64::from(self.of)).checked_div(other.of.into());
        shard.is_none_or(|it| it == u64::from(self.shard))
    }
}

#[cfg(test)]
mod tests {
    use annulus_cluster::Partitioning;
    use annulus_engine::model::rng::Rng;

    use super::*;

    #[test]
    fn worst_case_agrees_with_the_shards_of_all_partitions() {
        let (partitioning, nodes) = (Partitioning { bits: 13, splits: 1 }, [0, 1, 2, 3]);
        for seed in 0..300 {
            let mut rng = Rng::new(seed);
            let mut below = |limit: u64| u32::try_from(rng.next_u64() % limit).unwrap();
            let counts = nodes.map(|_| 1 + below(9));
            let present = BTreeSet::from_iter(nodes.into_iter().filter(|_| below(8) > 0));
            let shards = nodes.iter().zip(counts).flat_map(|(it, n)| (0..n).map(|s| (*it, s)));
            let lost = BTreeSet::from_iter(shards.filter(|_| below(5) == 0));
            let mut missing = MissingShards::default();
            for (node, shard) in &lost {
                missing.insert(*node, *shard, counts[*node as usize] as usize);
            }
            let lacking = partitioning.partitions(2).map(|partition| {
                let shard =
                    |node: u32| (node, partitioning.shard_of(partition, counts[node as usize]));
                nodes
                    .iter()
                    .filter(|it| !present.contains(it) || lost.contains(&shard(**it)))
                    .count()
            });
            assert_eq!(
                Some(missing.worst_case(&nodes, &present).len()),
                lacking.max(),
                "seed {seed}"
            );
        }
    }
}
