//! A map by partition for the path of requests: a lookup is that of a hash table. A search in a tree of thousands of
//! partitions costs a cache miss and a wrong branch at each level.
//!
//! Invariant: whatever is returned is in the order of the partitions, never in that of the hash table.

use std::collections::BTreeSet;

use ahash::AHashMap;
use annulus_engine::model::PartitionId;

/// A hash map by partition that iterates in the order of the partitions.
#[derive(Clone, Debug)]
pub(crate) struct PartitionMap<T> {
    values: AHashMap<PartitionId, T>,
    order: BTreeSet<PartitionId>,
}

impl<T> Default for PartitionMap<T> {
    fn default() -> PartitionMap<T> {
        PartitionMap { values: AHashMap::new(), order: BTreeSet::new() }
    }
}

impl<T> PartitionMap<T> {
    pub(crate) fn get(&self, partition: &PartitionId) -> Option<&T> {
        self.values.get(partition)
    }

    pub(crate) fn get_mut(&mut self, partition: &PartitionId) -> Option<&mut T> {
        self.values.get_mut(partition)
    }

    pub(crate) fn contains_key(&self, partition: &PartitionId) -> bool {
        self.values.contains_key(partition)
    }

    /// Returns the value that it replaces.
    pub(crate) fn insert(&mut self, partition: PartitionId, value: T) -> Option<T> {
        let replaced = self.values.insert(partition, value);
        if replaced.is_none() {
            self.order.insert(partition);
        }
        replaced
    }

    pub(crate) fn remove(&mut self, partition: &PartitionId) -> Option<T> {
        self.order.remove(partition);
        self.values.remove(partition)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = PartitionId> + Clone + '_ {
        self.order.iter().copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PartitionId, &T)> + Clone {
        self.keys().map(|partition| (partition, &self.values[&partition]))
    }

    /// The sum of a number of each value.
    pub(crate) fn sum(&self, of: impl Fn(&T) -> u64) -> u64 {
        self.values.values().map(of).sum()
    }

    /// Changes each value by itself.
    pub(crate) fn change_all(&mut self, change: impl Fn(&mut T)) {
        self.values.values_mut().for_each(change);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn partition_map_behaves_like_an_ordered_map(steps in prop::collection::vec((0u32..40, any::<Option<u8>>()), 0..200)) {
            let (mut map, mut tree) = (PartitionMap::default(), BTreeMap::new());
            for (number, value) in steps {
                let key = PartitionId(number);
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key, value), tree.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), tree.remove(&key)),
                }
                prop_assert!(map.iter().eq(tree.iter().map(|(key, value)| (*key, value))));
            }
        }
    }
}
