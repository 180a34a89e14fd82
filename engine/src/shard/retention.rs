//! Decides which records may be purged: those of dropped namespaces and partition generations at
//! once, tombstones and expired records when no replica can miss them any more.
//!
//! Invariant: a plain record is purged only at or below a floor. Every write at or below the floor
//! that will ever exist was visible here, and was in tables when the compaction began: an older
//! record of its key that arrived late is then among the inputs and purged too, or was superseded.
//! So a floor takes effect only once everything that was visible when it was set has been flushed.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use super::Memory;
use crate::compaction::Retention;
use crate::log::Lsn;
use crate::model::causality::KeyState;
use crate::model::{Kind, NamespaceId, PartitionId, RecordRef, Timestamp, VersionVector};
use crate::replicas::twice;
use crate::sstable::PartitionRun;

/// The purge floor of one partition.
#[derive(Clone, Debug)]
struct Floor {
    /// Every write at or below it is in tables.
    settled: Timestamp,
    /// Every write at or below the timestamp was visible as of this record.
    next: (Timestamp, Lsn),
    /// The writes that every replica has seen.
    stable: Rc<VersionVector>,
}

impl Floor {
    fn of(&self, released: Lsn) -> Timestamp {
        if self.next.1 <= released { self.next.0 } else { self.settled }
    }
}

/// The retention rules that compactions use.
pub(crate) struct RetentionRules {
    memory: Rc<RefCell<Memory>>,
    /// The dropped namespaces, as sorted and disjoint ranges.
    namespaces: RefCell<Vec<RangeInclusive<NamespaceId>>>,
    /// Indexed by partition; empty without replicas: then no other node can return an older record,
    /// and own timestamps only increase.
    floors: RefCell<Vec<Floor>>,
}

impl RetentionRules {
    pub(crate) fn new(memory: Rc<RefCell<Memory>>, replicated: bool) -> RetentionRules {
        let nothing = Floor {
            settled: Timestamp::ZERO,
            next: (Timestamp::ZERO, Lsn::ZERO),
            stable: Rc::default(),
        };
        let count = memory.borrow().replicas().partitions().count();
        let floors = if replicated { vec![nothing; count] } else { Vec::new() };
        RetentionRules { memory, namespaces: RefCell::default(), floors: RefCell::new(floors) }
    }

    pub(crate) fn set_dropped(&self, mut ranges: Vec<RangeInclusive<NamespaceId>>) {
        ranges.sort_unstable_by_key(|range| *range.start());
        *self.namespaces.borrow_mut() = ranges;
    }

    pub(crate) fn copy_dropped(&self, other: &RetentionRules) {
        self.namespaces.borrow_mut().clone_from(&other.namespaces.borrow());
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
        if let Some(entry) = self.floors.borrow_mut().get_mut(partition.0 as usize)
            && entry.next.1 <= released
        {
            // Otherwise the previous floor still waits for its flush; the next call sets a later
            // one.
            *entry = Floor {
                settled: entry.next.0,
                next: (floor.max(entry.next.0), visible),
                stable: Rc::clone(&entry.stable),
            };
        }
    }

    pub(crate) fn set_stable(&self, partition: PartitionId, stable: VersionVector) {
        if let Some(entry) = self.floors.borrow_mut().get_mut(partition.0 as usize) {
            entry.stable = Rc::new(stable);
        }
    }

    /// Splits each partition: both halves inherit the floors.
    pub(crate) fn split(&self) {
        let floors = &mut *self.floors.borrow_mut();
        *floors = twice(floors);
    }

    /// Resets the floors of a dropped partition.
    pub(crate) fn forget(&self, partition: PartitionId) {
        if let Some(entry) = self.floors.borrow_mut().get_mut(partition.0 as usize) {
            entry.settled = Timestamp::ZERO;
            entry.next = (Timestamp::ZERO, Lsn::ZERO);
            entry.stable = Rc::default();
        }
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
        let is_dropped = |part: &PartitionId| run.incarnation_max < replicas.of(*part).incarnation;
        match run.partition().parts(splits).filter(is_dropped).count() as u64 {
            all if all == 1 << splits => run.raw_bytes,
            some => (run.raw_bytes >> splits) * some,
        }
    }

    fn is_purgeable(&self, record: &RecordRef<'_>, released: Lsn) -> bool {
        let floors = self.floors.borrow();
        let Some(bits) = floors.len().checked_ilog2() else { return true };
        let floor = &floors[record.token.partition(bits).0 as usize];
        if record.kind != Kind::Siblings {
            return record.timestamp <= floor.of(released);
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
