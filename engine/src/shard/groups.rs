//! Estimates the sizes of the large groups of items in a shard, from memtables and table indexes.
//!
//! [`Shard::large_groups`] reads nothing from the disk, so overwritten, deleted and expired items
//! count until compaction has removed them. [`Shard::sample_groups`] distinguishes them.
//!
//! Invariant: a sample reads at most [`SAMPLES_MAX`] blocks and looks up as many keys, however large
//! the groups are.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Shard;
use super::garbage::record_at;
use crate::Result;
use crate::compaction::work_of;
use crate::disk::Disk;
use crate::model::items::{Direction, GroupSize, ItemRange};
use crate::model::{RecordRef, Token};
use crate::runtime::Runtime;
use crate::sstable::Table;
use crate::tables::layout::to_f64;

/// Most records of tables in a sample.
const SAMPLES_MAX: u64 = 256;
/// Fewest stored bytes between two of them.
const SAMPLE_DISTANCE_MIN: u64 = 2048;
/// Items of a memtable between two yields to other tasks.
const ITEMS_PER_YIELD: usize = 512;
/// How often the memtables are read again because one was sealed or flushed meanwhile.
const RESTARTS_MAX: u32 = 3;

/// The newest record of an item, in a sample.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SampledItem<'a> {
    /// The record. A large value may be left out.
    pub record: RecordRef<'a>,
    /// Bytes of its value.
    pub value_size: usize,
    /// The number of items that it stands for.
    pub weight: f64,
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The groups that fill several blocks of a table or much of a memtable's leaf, in token order.
    pub async fn large_groups(&self) -> Vec<GroupSize> {
        let mut sums = BTreeMap::new();
        let mut add = |size: GroupSize| {
            let key = (size.token, size.namespace, size.group.clone());
            let add = |sum: &mut GroupSize| {
                (sum.items, sum.bytes) = (sum.items + size.items, sum.bytes + size.bytes);
            };
            sums.entry(key).and_modify(add).or_insert(size);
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

    /// Adds a sample of the items of these groups to a copy of `empty`, including tombstones and
    /// expired items. What cannot be read is left out.
    #[doc(hidden)]
    pub async fn sample_groups<T: Clone>(
        &self,
        groups: &[&GroupSize],
        empty: &T,
        add: impl Fn(&mut T, SampledItem<'_>),
    ) -> T {
        let mut restarts = 0;
        let (mut sum, set) = loop {
            let (mut sum, set) = (empty.clone(), self.state.tables.current());
            let epoch = self.state.memory.borrow().epoch();
            for group in groups {
                self.visit_in_memory(group, &mut |item| add(&mut sum, item)).await;
            }
            restarts += 1;
            if self.state.memory.borrow().epoch() == epoch || restarts > RESTARTS_MAX {
                break (sum, set);
            }
        };
        let mut spans = Vec::new();
        for group in groups {
            for (table, _) in set.tables_at(group.token) {
                let span = span_of(table.table(), group).await.ok().flatten();
                spans.extend(span.map(|span| (table.table(), *group, span)));
            }
            self.state.runtime.yield_now().await;
        }
        // The spans are laid end to end, and divided into equal parts with one sample each.
        let total: u64 = spans.iter().map(|(.., span)| span.end - span.start).sum();
        let count = (total / SAMPLE_DISTANCE_MIN).clamp(1, SAMPLES_MAX);
        let width = (total / count).max(1);
        let position = |part: u64| part * width + Token::of_key(&part.to_le_bytes(), 0).0 % width;
        let (mut positions, mut passed) = ((0..count).map(position).peekable(), 0);
        for (table, group, span) in spans {
            let end = passed + (span.end - span.start);
            while let Some(position) = positions.next_if(|position| *position < end) {
                let offset = span.start + (position - passed);
                let mut visit = |item: SampledItem<'_>| add(&mut sum, item);
                // Scrubbing reports a damaged block.
                let _ = self.visit_at(table, group, offset, width, &mut visit).await;
                self.state.runtime.yield_now().await;
            }
            passed = end;
        }
        sum
    }

    /// Visits all items of a group in the memtables.
    async fn visit_in_memory(&self, group: &GroupSize, visit: &mut dyn FnMut(SampledItem<'_>)) {
        let GroupSize { token, namespace, .. } = *group;
        let memtables = self.state.memory.borrow().newest_first().count();
        for age in 0..memtables {
            let mut rest = ItemRange::new(&group.group, &[], &[]);
            while let Some(mut range) = rest.take() {
                let last = {
                    let memory = self.state.memory.borrow();
                    let Some(memtable) = memory.newest_first().nth(age) else { return };
                    let is_newest = |record: &RecordRef<'_>| {
                        let newest = || memory.get(token, namespace, record.key);
                        memtables == 1
                            || newest().is_some_and(|it| it.version() == record.version())
                    };
                    let items = memtable.items(token, namespace, &range, Direction::Forward);
                    let mut last = None;
                    for record in items.take(ITEMS_PER_YIELD) {
                        if memory.replicas().is_current(&record) && is_newest(&record) {
                            let value_size = record.value.len();
                            visit(SampledItem { record, value_size, weight: 1.0 });
                        }
                        last = Some(record.key);
                    }
                    last.map(<[u8]>::to_vec)
                };
                if let Some(last) = last {
                    range.pass(&last, Direction::Forward);
                    rest = Some(range);
                    self.state.runtime.yield_now().await;
                }
            }
        }
    }

    /// Visits the record at an offset of a table, which stands for `width` stored bytes, if it is
    /// the newest one of an item of the group.
    async fn visit_at(
        &self,
        table: &Table<D::File>,
        group: &GroupSize,
        offset: u64,
        width: u64,
        visit: &mut dyn FnMut(SampledItem<'_>),
    ) -> Result<()> {
        let Some((handle, _)) = table.block_around(offset).await? else { return Ok(()) };
        let (block, omitted) = table.read_without_long_value(handle).await?;
        let record = record_at(&block, to_f64(offset - handle.offset) / f64::from(handle.len));
        let Some(record) = record.filter(|it| group.has_key(it.namespace, it.key)) else {
            return Ok(());
        };
        if !self.state.memory.borrow().replicas().is_current(&record)
            || self.state.keep.has_newer_in_memory(&record)
        {
            return Ok(());
        }
        let RecordRef { token, namespace, key, timestamp, .. } = record;
        let set = self.state.tables.current();
        for (other, _) in set.tables_at(token) {
            if other.meta().max_timestamp > timestamp
                && other.read_head_of(token, namespace, key, &mut 0, |it| it.timestamp).await?
                    > Some(timestamp)
            {
                return Ok(());
            }
        }
        // A record is chosen in proportion to its share of its block.
        let block_work: usize = block.iter().map(|record| work_of(&record)).sum();
        let share = to_f64(work_of(&record) as u64) / to_f64(block_work as u64);
        let weight = to_f64(width) / (share * f64::from(handle.len));
        visit(SampledItem { record, value_size: record.value.len() + omitted, weight });
        Ok(())
    }
}

/// The offsets of the blocks of a table that may contain items of a group.
async fn span_of<F: crate::disk::File>(
    table: &Table<F>,
    group: &GroupSize,
) -> Result<Option<Range<u64>>> {
    let range = ItemRange::new(&group.group, &[], &[]);
    let may_contain = table.may_contain_key(group.token, group.namespace, group.token);
    let Some(range) = range.filter(|_| may_contain) else { return Ok(None) };
    let first = table.block_of(group.token, group.namespace, range.first()).await?;
    let last = table.block_of(group.token, group.namespace, range.end()).await?;
    Ok(first.zip(last).map(|(first, last)| first.offset..last.offset + u64::from(last.len)))
}
