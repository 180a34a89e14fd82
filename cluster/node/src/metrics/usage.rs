//! What clients do in each namespace, and how much is stored there.
//!
//! Invariant: a request costs a comparison and an addition. [`Usage::enter`] names the namespace of the request at
//! hand; what is counted next belongs to it.

use std::collections::BTreeMap;

use ahash::AHashMap;
use annulus_engine::model::NamespaceId;
use annulus_engine::model::items::GroupSize;
use serde_json::{Value, json};

use crate::metrics::latency::{Coarse, Latency};
use crate::metrics::{NodeSnapshot, QuotaNumbers, ShardSnapshot};

/// Namespaces of which latencies are shown: those with the most requests.
pub(super) const BUSIEST: usize = 20;

/// Estimated keys and bytes of a namespace on a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredSize {
    /// Keys that exist.
    pub keys: u64,
    /// Bytes of keys and values, before compression.
    pub bytes: u64,
}

/// Requests and data of a namespace.
#[derive(Clone, Debug, Default)]
pub struct NamespaceNumbers {
    /// Its id.
    pub id: u32,
    /// Gets answered.
    pub gets: u64,
    /// Puts and deletes answered with success.
    pub writes: u64,
    /// Requests that failed.
    pub errors: u64,
    /// What is stored here, copies of other nodes' data included.
    pub stored: StoredSize,
    /// Latencies of its requests, if it is one of the busiest.
    latency: Option<Coarse>,
    /// Present if it has a limit.
    pub(super) quota: Option<QuotaNumbers>,
    /// The most items and the most bytes of one of its largest groups.
    pub(super) largest_group: StoredSize,
    /// Present if it has a change feed.
    pub(super) cursor_lag: Option<super::CursorLag>,
    /// WATCH requests that wait.
    pub(crate) watches: u64,
}

#[derive(Debug, Default)]
struct Space {
    numbers: NamespaceNumbers,
    /// Gets of this loop iteration, whose latency is known at its end.
    at_once: u64,
    latency: Coarse,
}

/// The requests of a shard's clients, by namespace.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    spaces: Vec<Space>,
    places: AHashMap<NamespaceId, usize>,
    /// The namespace of the request at hand.
    current: usize,
    /// Namespaces with `at_once` gets.
    touched: Vec<usize>,
}

impl Usage {
    /// What is counted next belongs to this namespace.
    #[inline]
    pub(crate) fn enter(&mut self, namespace: NamespaceId) {
        if self.spaces.get(self.current).is_none_or(|space| space.numbers.id != namespace.0) {
            self.turn_to(namespace);
        }
    }

    /// What is counted next belongs to no namespace.
    #[inline]
    pub(crate) fn leave(&mut self) {
        self.current = usize::MAX;
    }

    fn turn_to(&mut self, namespace: NamespaceId) {
        let spaces = &mut self.spaces;
        self.current = *self.places.entry(namespace).or_insert_with(|| {
            let numbers = NamespaceNumbers { id: namespace.0, ..NamespaceNumbers::default() };
            spaces.push(Space { numbers, ..Space::default() });
            spaces.len() - 1
        });
    }

    /// A get was answered from memory.
    #[inline]
    pub(crate) fn got_at_once(&mut self) {
        // The request belongs to no namespace.
        let Some(space) = self.spaces.get_mut(self.current) else { return };
        if space.at_once == 0 {
            self.touched.push(self.current);
        }
        space.at_once += 1;
    }

    /// The loop iteration has ended after this time. Returns its gets from memory.
    #[inline]
    pub(crate) fn end_turn(&mut self, nanos: u64) -> u64 {
        let mut all = 0;
        for place in self.touched.drain(..) {
            let space = &mut self.spaces[place];
            let gets = std::mem::take(&mut space.at_once);
            space.numbers.gets += gets;
            space.latency.record_many(nanos, gets);
            all += gets;
        }
        all
    }

    #[inline]
    pub(crate) fn got(&mut self, nanos: u64, count: u64) {
        // The request belongs to no namespace.
        let Some(space) = self.spaces.get_mut(self.current) else { return };
        space.numbers.gets += count;
        space.latency.record_many(nanos, count);
    }

    #[inline]
    pub(crate) fn wrote(&mut self, nanos: u64, count: u64) {
        // The request belongs to no namespace.
        let Some(space) = self.spaces.get_mut(self.current) else { return };
        space.numbers.writes += count;
        space.latency.record_many(nanos, count);
    }

    #[inline]
    pub(crate) fn failed(&mut self) {
        if let Some(space) = self.spaces.get_mut(self.current) {
            space.numbers.errors += 1;
        }
    }

    /// Moves the counters of each namespace to its current ID, and forgets namespaces that have none.
    pub(crate) fn follow(&mut self, current: impl Fn(NamespaceId) -> Option<NamespaceId>) {
        if self.places.keys().all(|id| current(*id) == Some(*id)) {
            return;
        }
        for mut space in std::mem::take(self).spaces {
            // Requests that ended under an old ID have left a second, later entry.
            if let Some(id) = current(NamespaceId(space.numbers.id))
                && !self.places.contains_key(&id)
            {
                (space.numbers.id, space.at_once) = (id.0, 0);
                self.places.insert(id, self.spaces.len());
                self.spaces.push(space);
            }
        }
    }

    /// A copy for other threads, with these sizes. Only namespaces that may be among the busiest of the node have
    /// their latencies.
    pub(crate) fn numbers(
        &self,
        stored: &BTreeMap<NamespaceId, StoredSize>,
    ) -> Vec<NamespaceNumbers> {
        let mut all: Vec<(u64, usize)> = self
            .spaces
            .iter()
            .enumerate()
            .map(|(place, space)| (space.numbers.gets + space.numbers.writes, place))
            .collect();
        all.sort_unstable_by_key(|it| std::cmp::Reverse(*it));
        let mut numbers = Vec::with_capacity(all.len().max(stored.len()));
        for (rank, (_, place)) in all.into_iter().enumerate() {
            let space = &self.spaces[place];
            let id = NamespaceId(space.numbers.id);
            numbers.push(NamespaceNumbers {
                stored: stored.get(&id).copied().unwrap_or_default(),
                latency: (rank < 2 * BUSIEST).then(|| space.latency.clone()),
                ..space.numbers.clone()
            });
        }
        let unused = stored.iter().filter(|(id, _)| !self.places.contains_key(id));
        numbers.extend(unused.map(|(id, stored)| NamespaceNumbers {
            id: id.0,
            stored: *stored,
            ..NamespaceNumbers::default()
        }));
        numbers
    }
}

impl NamespaceNumbers {
    /// The row of a namespace among those of a shard, which is added if it is missing.
    pub(crate) fn row_of(
        rows: &mut Vec<NamespaceNumbers>,
        id: NamespaceId,
    ) -> &mut NamespaceNumbers {
        let at = rows.iter().position(|row| row.id == id.0).unwrap_or_else(|| {
            rows.push(NamespaceNumbers { id: id.0, ..NamespaceNumbers::default() });
            rows.len() - 1
        });
        &mut rows[at]
    }

    /// Adds the numbers of quotas to the rows of a shard.
    pub(crate) fn add_quotas(
        rows: &mut Vec<NamespaceNumbers>,
        mut quotas: BTreeMap<NamespaceId, QuotaNumbers>,
    ) {
        for row in rows.iter_mut() {
            row.quota = quotas.remove(&NamespaceId(row.id));
        }
        rows.extend(quotas.into_iter().map(|(id, quota)| NamespaceNumbers {
            id: id.0,
            quota: Some(quota),
            ..NamespaceNumbers::default()
        }));
    }

    /// Adds the largest groups of items to the rows of a shard.
    pub(crate) fn add_groups(rows: &mut [NamespaceNumbers], groups: &[GroupSize]) {
        for row in rows.iter_mut().filter(|row| NamespaceId(row.id).has_items()) {
            let id = NamespaceId(row.id);
            for group in groups.iter().filter(|group| group.namespace == id) {
                row.note_group(StoredSize { keys: group.items, bytes: group.bytes });
            }
        }
    }

    fn note_group(&mut self, size: StoredSize) {
        let largest = &mut self.largest_group;
        *largest =
            StoredSize { keys: largest.keys.max(size.keys), bytes: largest.bytes.max(size.bytes) };
    }

    fn merge(&mut self, other: &NamespaceNumbers) {
        self.note_group(other.largest_group);
        self.gets += other.gets;
        self.writes += other.writes;
        self.errors += other.errors;
        self.watches += other.watches;
        self.stored.keys += other.stored.keys;
        self.stored.bytes += other.stored.bytes;
        self.cursor_lag = self.cursor_lag.max(other.cursor_lag);
        if let Some(quota) = &other.quota {
            self.quota.get_or_insert_default().merge(quota);
        }
    }

    #[cfg(test)]
    pub(super) fn of_test(id: u32, gets: u64) -> NamespaceNumbers {
        let mut latency = Coarse::default();
        latency.record_many(1_000_000, gets);
        let stored = StoredSize { keys: 2, bytes: 100 };
        let (latency, quota) = (Some(latency), Some(QuotaNumbers::default()));
        let cursor_lag = Some(super::CursorLag::default());
        NamespaceNumbers {
            id,
            gets,
            stored,
            latency,
            quota,
            cursor_lag,
            ..NamespaceNumbers::default()
        }
    }
}

impl NodeSnapshot {
    /// The numbers of each namespace that exists, summed over the shards, and the latencies of the busiest: most
    /// requests first.
    pub(super) fn namespaces(&self) -> Vec<(&str, NamespaceNumbers, Option<Latency>)> {
        let none = |id: &u32| (*id, NamespaceNumbers { id: *id, ..NamespaceNumbers::default() });
        let mut sums: BTreeMap<u32, NamespaceNumbers> =
            self.namespace_names.keys().map(none).collect();
        for numbers in self.shards.iter().flat_map(|shard| &shard.namespaces) {
            // One that was dropped has no name any more.
            if let Some(sum) = sums.get_mut(&numbers.id) {
                sum.merge(numbers);
            }
        }
        let mut all: Vec<(&str, NamespaceNumbers)> =
            self.namespace_names.values().map(String::as_str).zip(sums.into_values()).collect();
        all.sort_by_key(|(_, numbers)| std::cmp::Reverse(numbers.gets + numbers.writes));
        let of_busy = |rank, id| (rank < BUSIEST).then(|| latency_of(&self.shards, id));
        let ranked = all.into_iter().enumerate();
        ranked.map(|(rank, (name, it))| (name, it.clone(), of_busy(rank, it.id))).collect()
    }

    pub(super) fn namespaces_to_json(&self) -> Value {
        let row = |(name, numbers, latency): (&str, NamespaceNumbers, Option<Latency>)| {
            let mut row = json!({
                "name": name,
                "gets": numbers.gets,
                "writes": numbers.writes,
                "errors": numbers.errors,
                "keys": numbers.stored.keys,
                "bytes": numbers.stored.bytes,
            });
            if let Some(latency) = latency {
                row["p50_us"] = json!(latency.quantile_nanos(0.5) as f64 / 1e3);
                row["p99_us"] = json!(latency.quantile_nanos(0.99) as f64 / 1e3);
            }
            row
        };
        self.namespaces().into_iter().map(row).collect()
    }
}

fn latency_of(shards: &[ShardSnapshot], id: u32) -> Latency {
    let mut latency = Latency::default();
    let all = shards.iter().flat_map(|shard| &shard.namespaces).filter(|numbers| numbers.id == id);
    all.filter_map(|it| it.latency.as_ref()).for_each(|coarse| latency.merge_coarse(coarse));
    latency
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_count_requests_and_busiest_have_latencies() {
        let mut usage = Usage::default();
        for id in 0..50u32 {
            for _ in 0..=id {
                usage.enter(NamespaceId(id));
                usage.got_at_once();
            }
            usage.enter(NamespaceId(id));
            usage.wrote(5_000, 1);
            usage.failed();
        }
        assert_eq!(usage.end_turn(2_000), 1275);
        let stored = BTreeMap::from([(NamespaceId(99), StoredSize { keys: 5, bytes: 7 })]);
        let numbers = usage.numbers(&stored);
        assert_eq!((numbers.len(), numbers[50].id, numbers[50].stored.keys), (51, 99, 5));
        assert_eq!(
            (numbers[0].id, numbers[0].gets, numbers[0].writes, numbers[0].errors),
            (49, 50, 1, 1)
        );
        let names = (0..50).map(|id| (id, format!("n{id}"))).collect();
        let shard = ShardSnapshot { namespaces: numbers, ..ShardSnapshot::default() };
        let node = NodeSnapshot {
            shards: vec![shard.clone(), shard],
            namespace_names: names,
            ..NodeSnapshot::default()
        };
        let all = node.namespaces();
        assert_eq!((all.len(), all[0].0, all[0].1.gets), (50, "n49", 100));
        assert_eq!(all.iter().filter(|it| it.2.is_some()).count(), BUSIEST);
        let tail = all[0].2.as_ref().unwrap().quantile_nanos(0.5);
        assert!((2_000..2_400).contains(&tail), "{tail}");
        usage.follow(|id| (id.0 != 49).then_some(id));
        usage.enter(NamespaceId(48));
        usage.failed();
        let numbers = usage.numbers(&BTreeMap::new());
        assert_eq!((numbers.len(), numbers[0].id, numbers[0].errors), (49, 48, 2));
    }
}
