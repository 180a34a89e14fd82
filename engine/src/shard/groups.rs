//! Estimates the sizes of the large groups of items in a shard, from memtables and table indexes.
//!
//! Invariant: nothing is read from the disk. Overwritten, deleted and expired items count until
//! compaction has removed them.

use std::collections::BTreeMap;

use super::Shard;
use crate::disk::Disk;
use crate::model::items::GroupSize;
use crate::runtime::Runtime;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The groups that fill several blocks of a table or much of a memtable's leaf, in token order.
    pub async fn large_groups(&self) -> Vec<GroupSize> {
        let mut sums = BTreeMap::new();
        let mut add = |size: GroupSize| {
            let key = (size.token, size.namespace, size.group.clone());
            let sum = sums.entry(key).or_insert(GroupSize { items: 0, bytes: 0, ..size });
            (sum.items, sum.bytes) = (sum.items + size.items, sum.bytes + size.bytes);
        };
        let set = self.state.tables.current();
        for memtable in self.state.memory.borrow().newest_first() {
            memtable.groups().for_each(&mut add);
        }
        for table in set.tables().filter(|table| !table.groups().is_empty()) {
            let live = table.groups().iter().filter(|it| table.entry().live.contains(it.token));
            live.cloned().for_each(&mut add);
            self.state.runtime.yield_now().await;
        }
        sums.into_values().collect()
    }
}
