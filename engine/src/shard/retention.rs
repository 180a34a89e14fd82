//! Decides which records may be purged: those of dropped namespaces and partition generations at
//! once, tombstones and expired records when no replica can miss them any more, and no reader of a
//! change feed needs them. Until then, an expired value may be replaced by a tombstone.
//!
//! Invariant: a plain record is purged only at or below a floor. Every write at or below the floor
//! that will ever exist was visible here, and was in tables when the compaction began: an older
//! record of its key that arrived late is then among the inputs and purged too, or was superseded.
//! So a floor takes effect only once everything that was visible when it was set has been flushed.

use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::rc::Rc;

use super::{Memory, Shard};
use crate::compaction::Retention;
use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::causality::KeyState;
use crate::model::partition_table::PartitionTable;
use crate::model::{
    Kind, NamespaceId, PartitionId, RecordRef, Timestamp, Token, VersionVector, WallMicros,
};
use crate::runtime::Runtime;
use crate::sstable::PartitionRun;
use crate::tables::Ranges;

/// A floor: every write at or below the timestamp was visible as of the log record.
type Bound = (Timestamp, Lsn);

/// The purge floors of a ring of `2^bits` partitions.
#[derive(Debug)]
struct Floors {
    bits: u32,
    table: PartitionTable<Floor>,
}

impl Floors {
    fn of(&self, token: Token) -> &Floor {
        self.table.get(token.partition(self.bits))
    }
}

/// The purge floor of one partition.
#[derive(Clone, Debug, Default)]
struct Floor {
    /// Oldest first. The first two are in effect; the older one serves a compaction that began before
    /// the last flush. The third waits for its flush and is not replaced meanwhile, so that the floor
    /// advances under constant writes. The last is the latest, which may never be set again.
    bounds: [Bound; 4],
    /// The writes that every replica has seen.
    stable: Rc<VersionVector>,
    /// The newest plain record that was found purgeable since the shard was opened.
    purged: Cell<Timestamp>,
}

impl Floor {
    /// The floor of a compaction whose inputs contain the records up to `released`.
    fn of(&self, released: Lsn) -> Timestamp {
        let in_effect = self.bounds.iter().rev().find(|(_, visible)| *visible <= released);
        in_effect.map_or(Timestamp::ZERO, |(floor, _)| *floor)
    }

    fn set(&mut self, floor: Timestamp, visible: Lsn, released: Lsn) {
        let [_, settled, waiting, latest] = self.bounds;
        if floor <= latest.0 {
            return;
        }
        let new = (floor, visible);
        if waiting.1 <= released {
            self.bounds = [settled, if latest.1 <= released { latest } else { waiting }, new, new];
        } else {
            self.bounds[3] = new;
        }
    }
}

/// The retention rules that compactions use.
pub(crate) struct RetentionRules {
    memory: Rc<RefCell<Memory>>,
    /// The dropped namespaces, as sorted and disjoint ranges.
    namespaces: RefCell<Vec<RangeInclusive<NamespaceId>>>,
    /// `None` without replicas: then no other node can return an older record,
    /// and own timestamps only increase.
    floors: RefCell<Option<Floors>>,
    /// Sorted by namespace: its dead records above the timestamp are kept.
    horizons: RefCell<Vec<(NamespaceId, Timestamp)>>,
    /// Sorted: the namespaces whose values become tombstones if they have expired by `expired_by`.
    dropping_values: RefCell<Vec<NamespaceId>>,
    expired_by: Cell<WallMicros>,
    /// Sorted: the namespaces whose values are purged only if they have expired by `kept_after`.
    keeping_values: RefCell<Vec<NamespaceId>>,
    kept_after: Cell<WallMicros>,
    /// See [`Shard::limit_expiry`].
    expiry_limit: Cell<Option<WallMicros>>,
    /// The ranges with unreadable records. A replica purges nothing there.
    pub(super) unknown: RefCell<Ranges>,
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Lets compactions replace the values of these namespaces by tombstones, if they have expired by
    /// `now`. Such a tombstone wins over the value on other replicas, so one clock must not decide `now`.
    /// [`Shard::keep_expired_values`] takes precedence.
    #[doc(hidden)]
    pub fn drop_expired_values(
        &self,
        namespaces: impl IntoIterator<Item = NamespaceId>,
        now: WallMicros,
    ) {
        let rules = &self.state.keep;
        let list = &mut *rules.dropping_values.borrow_mut();
        list.clear();
        list.extend(namespaces);
        list.sort_unstable();
        rules.expired_by.set(now);
    }

    /// Makes compactions keep all values that expire after `time`. Other replicas take a purged value for a deleted one,
    /// so one clock must not decide that time. With `None`, only this shard's clock counts.
    #[doc(hidden)]
    pub fn limit_expiry(&self, time: Option<WallMicros>) {
        self.state.keep.expiry_limit.set(time);
    }

    /// Makes compactions keep the values of these namespaces that expire after `time`, whatever the clock shows.
    #[doc(hidden)]
    pub fn keep_expired_values(
        &self,
        namespaces: impl IntoIterator<Item = NamespaceId>,
        time: WallMicros,
    ) {
        let rules = &self.state.keep;
        let list = &mut *rules.keeping_values.borrow_mut();
        list.clear();
        list.extend(namespaces);
        list.sort_unstable();
        rules.kept_after.set(time);
    }
}

impl RetentionRules {
    pub(crate) fn new(memory: Rc<RefCell<Memory>>, replicated: bool) -> RetentionRules {
        let bits = memory.borrow().replicas().bits();
        let floors = replicated.then(|| Floors { bits, table: PartitionTable::default() });
        let (namespaces, horizons) = (RefCell::default(), RefCell::default());
        let (floors, dropping_values, expired_by) =
            (RefCell::new(floors), RefCell::default(), Cell::default());
        let (keeping_values, kept_after) = (RefCell::default(), Cell::default());
        RetentionRules {
            memory,
            namespaces,
            floors,
            horizons,
            dropping_values,
            expired_by,
            keeping_values,
            kept_after,
            expiry_limit: Cell::default(),
            unknown: RefCell::default(),
        }
    }

    pub(crate) fn set_horizons(&self, new: impl IntoIterator<Item = (NamespaceId, Timestamp)>) {
        let horizons = &mut *self.horizons.borrow_mut();
        horizons.clear();
        horizons.extend(new);
        horizons.sort_unstable();
    }

    fn is_above_horizon(&self, record: &RecordRef<'_>) -> bool {
        let horizons = self.horizons.borrow();
        let found = horizons.binary_search_by_key(&record.namespace, |(namespace, _)| *namespace);
        found.is_ok_and(|at| record.timestamp > horizons[at].1)
    }

    fn keeps_expired_value(&self, record: &RecordRef<'_>) -> bool {
        record.expiry_ms > self.kept_after.get().as_millis()
            && self.keeping_values.borrow().binary_search(&record.namespace).is_ok()
    }

    pub(crate) fn set_dropped(&self, mut ranges: Vec<RangeInclusive<NamespaceId>>) {
        ranges.sort_unstable_by_key(|range| *range.start());
        *self.namespaces.borrow_mut() = ranges;
    }

    pub(crate) fn copy_dropped(&self, other: &RetentionRules) {
        self.namespaces.borrow_mut().clone_from(&other.namespaces.borrow());
        self.horizons.borrow_mut().clone_from(&other.horizons.borrow());
        self.keeping_values.borrow_mut().clone_from(&other.keeping_values.borrow());
        self.expiry_limit.set(other.expiry_limit.get());
    }

    /// Sets a floor: every write at or below `floor` that will ever exist was visible as of
    /// `visible`; records up to `released` are in tables.
    pub(crate) fn set_floor(
        &self,
        partition: PartitionId,
        floor: Timestamp,
        visible: Lsn,
        released: Lsn,
    ) {
        self.change_floor(partition, |entry| entry.set(floor, visible, released));
    }

    fn change_floor(&self, partition: PartitionId, change: impl FnOnce(&mut Floor)) {
        if let Some(floors) = &mut *self.floors.borrow_mut()
            && partition.0 >> floors.bits == 0
        {
            change(floors.table.get_mut(partition));
        }
    }

    pub(crate) fn has_dropped_namespaces(&self) -> bool {
        !self.namespaces.borrow().is_empty()
    }

    /// Whether every replica has seen these writes of the token's partition.
    pub(crate) fn is_stable(&self, token: Token, writes: &VersionVector) -> bool {
        let floors = self.floors.borrow();
        floors.as_ref().is_none_or(|floors| floors.of(token).stable.descends(writes))
    }

    /// See `Shard::purged_up_to`. The records from before the shard was opened are at or below `opened`.
    pub(crate) fn purged_up_to(&self, token: Token, opened: Timestamp) -> Timestamp {
        let floors = self.floors.borrow();
        let Some(floors) = &*floors else { return Timestamp::ZERO };
        let floor = floors.of(token);
        floor.purged.get().max(opened.min(floor.bounds[3].0))
    }

    /// Whether a memtable has a newer record of the same key.
    pub(crate) fn has_newer_in_memory(&self, record: &RecordRef<'_>) -> bool {
        let memory = self.memory.borrow();
        // Not `Memory::get`, which would count as a read.
        let mut found = memory
            .newest_first()
            .filter_map(|it| it.get(record.token, record.namespace, record.key));
        found.any(|found| found.timestamp >= record.timestamp)
    }

    pub(crate) fn set_stable(&self, partition: PartitionId, stable: VersionVector) {
        self.change_floor(partition, |entry| entry.stable = Rc::new(stable));
    }

    /// Splits each partition: both halves inherit the floors.
    pub(crate) fn split(&self) {
        if let Some(floors) = &mut *self.floors.borrow_mut() {
            floors.table.split(floors.bits);
            floors.bits += 1;
        }
    }

    /// Resets the floors of a dropped partition.
    pub(crate) fn forget(&self, partition: PartitionId) {
        self.change_floor(partition, |entry| *entry = Floor::default());
    }
}

impl Retention for RetentionRules {
    fn is_dropped(&self, record: &RecordRef<'_>) -> bool {
        let namespaces = self.namespaces.borrow();
        let index = namespaces.partition_point(|range| *range.end() < record.namespace);
        namespaces.get(index).is_some_and(|range| range.contains(&record.namespace))
            || !self.memory.borrow().replicas().is_current(record)
    }

    fn dropped_bytes(&self, run: &PartitionRun, partition_bits: u32) -> u64 {
        let memory = self.memory.borrow();
        let replicas = memory.replicas();
        let Some(splits) = replicas.bits().checked_sub(partition_bits) else { return 0 };
        if run.partition >= 1 << partition_bits {
            return 0;
        }
        let is_dropped = |part: &PartitionId| run.incarnation_max < replicas.incarnation_of(*part);
        match run.partition().parts(splits).filter(is_dropped).count() as u64 {
            all if all == 1 << splits => run.raw_bytes,
            some => (run.raw_bytes >> splits) * some,
        }
    }

    fn drops_expired_value(&self, record: &RecordRef<'_>) -> bool {
        record.is_expired(self.expired_by.get())
            && !self.keeps_expired_value(record)
            && self.dropping_values.borrow().binary_search(&record.namespace).is_ok()
    }

    fn expiry_limit(&self) -> WallMicros {
        self.expiry_limit.get().unwrap_or(WallMicros(u64::MAX))
    }

    fn is_purgeable(&self, record: &RecordRef<'_>, released: Lsn) -> bool {
        if self.is_above_horizon(record) || self.keeps_expired_value(record) {
            return false;
        }
        let floors = self.floors.borrow();
        let Some(floors) = &*floors else { return true };
        if self.unknown.borrow().contains(record.token) {
            return false;
        }
        let floor = floors.of(record.token);
        if record.kind != Kind::Siblings {
            let is_purgeable = record.timestamp <= floor.of(released);
            // The blank floor is zero, so this never changes it.
            if is_purgeable {
                floor.purged.set(floor.purged.get().max(record.timestamp));
            }
            return is_purgeable;
        }
        // The entries that its vector was stripped of are in this replica's base, and need no
        // record.
        KeyState::of_record(record).is_ok_and(|state| {
            floor.stable.covers(record.dot)
                && floor.stable.descends(&state.vector())
                && state.siblings().iter().all(|sibling| floor.stable.covers(sibling.dot))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_floor_takes_effect_without_being_set_again() {
        let mut floor = Floor::default();
        floor.set(Timestamp(10), Lsn(5), Lsn(0));
        floor.set(Timestamp(20), Lsn(8), Lsn(0));
        let floors = [4, 5, 8].map(|released| floor.of(Lsn(released)));
        assert_eq!(floors, [0, 10, 20].map(Timestamp));
    }

    #[test]
    fn floor_does_not_apply_to_a_compaction_that_began_before_its_flush() {
        let mut floor = Floor::default();
        floor.set(Timestamp(10), Lsn(5), Lsn(0));
        floor.set(Timestamp(20), Lsn(8), Lsn(5));
        floor.set(Timestamp(30), Lsn(12), Lsn(9));
        let floors = [4, 5, 9].map(|released| floor.of(Lsn(released)));
        assert_eq!(floors, [0, 10, 20].map(Timestamp));
    }
}
