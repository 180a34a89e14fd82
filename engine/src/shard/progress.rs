//! Replication progress of this shard's partitions, for the cluster layer.
//!
//! A *gap* is a range of own sequences that a partition has not seen. After a crash or in a new directory, other nodes may
//! have writes in it that this shard has lost. Once all gaps have been closed or forgotten, every own write is here or on
//! all replicas of its partition. That stays true until the next crash, although gaps open again: a partition is dropped
//! only when all replicas have its writes, and a start only reopens the gaps that were forgotten or dropped. The log is
//! closed cleanly only in that state, so a clean start inherits it.
//!
//! Invariant: nothing here changes a record. A partition is reported as changed at least once after
//! its `seen` changed.

use std::rc::Rc;

use super::Shard;
use crate::disk::Disk;
use crate::log::Lsn;
use crate::log::format::RECORD_HEADER_SIZE;
use crate::model::{PartitionId, RecordRef, SeenSet, Timestamp};
use crate::runtime::Runtime;
use crate::sstable::format::PartitionRun;

/// Partitions that changed since the last call, without duplicates.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    list: Vec<PartitionId>,
    /// One bit for each partition.
    is_listed: Vec<u64>,
    bits: u32,
}

impl Changed {
    /// For a ring of `2^bits`.
    pub(crate) fn new(bits: u32) -> Changed {
        Changed { list: Vec::new(), is_listed: vec![0; (1usize << bits).div_ceil(64)], bits }
    }

    #[inline]
    pub(crate) fn note(&mut self, partition: PartitionId) {
        let bit = 1 << (partition.0 % 64);
        if partition.0 >> self.bits == 0
            && let Some(word) = self.is_listed.get_mut(partition.0 as usize / 64)
            && *word & bit == 0
        {
            *word |= bit;
            self.list.push(partition);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Replaces each partition by its two halves.
    pub(super) fn split(&mut self) {
        let progress = self.take();
        *self = Changed::new(self.bits + 1);
        progress.into_iter().flat_map(|whole| whole.parts(1)).for_each(|part| self.note(part));
    }

    pub(super) fn take(&mut self) -> Vec<PartitionId> {
        for partition in &self.list {
            self.is_listed[partition.0 as usize / 64] = 0;
        }
        std::mem::take(&mut self.list)
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The writes that the partition has seen, shared.
    #[must_use]
    pub fn seen(&self, partition: PartitionId) -> Rc<SeenSet> {
        let bits = self.partition_bits();
        Rc::clone(&self.state.memory.borrow().replicas().of_part(partition, bits).seen)
    }

    /// Partitions whose `seen` may have changed since the last call.
    #[must_use]
    pub fn take_changed(&self) -> Vec<PartitionId> {
        let memory = &mut *self.state.memory.borrow_mut();
        let splits = self.partition_bits() - memory.replicas().bits();
        let changed = memory.changed_partitions().take();
        match splits {
            0 => changed,
            _ => changed.into_iter().flat_map(|whole| whole.parts(splits)).collect(),
        }
    }

    /// `Some` while own writes of earlier boot epochs may be missing: a timestamp below all of
    /// them. It is zero, because a gap from an epoch before the last may be as old as the shard.
    #[must_use]
    pub fn lost_after(&self) -> Option<Timestamp> {
        // Called by each read: check the last result first.
        let known = self.state.open_gap.get().filter(|partition| self.is_gap_open(*partition));
        let found = known.or_else(|| self.find_open_gap());
        self.state.open_gap.set(found);
        if found.is_none() {
            self.state.has_crash_gaps.set(false);
        }
        found.map(|_| Timestamp::ZERO)
    }

    /// The last partition with an open gap. The closed gaps after it are discarded.
    fn find_open_gap(&self) -> Option<PartitionId> {
        let mut gaps = self.state.gaps.borrow_mut();
        if gaps.is_empty() {
            return None;
        }
        if self.is_dropping() {
            return gaps.descending().find(|partition| self.is_gap_open(*partition));
        }
        while let Some(closed) = gaps.last().filter(|partition| !self.is_gap_open(*partition)) {
            gaps.remove(closed);
        }
        gaps.last()
    }

    /// As [`Shard::lost_after`], but `None` if the gaps contain only writes that all replicas of
    /// their partitions have received.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn lost_in_crash_after(&self) -> Option<Timestamp> {
        self.state.has_crash_gaps.get().then(|| self.lost_after()).flatten()
    }

    /// Whether a partition is being dropped: its gap opens when the drop is visible.
    fn is_dropping(&self) -> bool {
        self.state.dropped_at.get() > self.state.log.visible()
    }

    /// Partitions in which own writes may be missing: see [`Shard::has_gap`]. The cost depends on
    /// the number found by the last call, plus new ones.
    #[must_use]
    pub fn gaps(&self) -> Vec<PartitionId> {
        let mut gaps = self.state.gaps.borrow_mut();
        let mut open: Vec<PartitionId> =
            gaps.descending().filter(|partition| self.is_gap_open(*partition)).collect();
        open.reverse();
        if !self.is_dropping() {
            *gaps = open.iter().copied().collect();
        }
        open
    }

    /// Ignores own writes missing in a partition that is held elsewhere: see [`Shard::has_gap`].
    /// This is not logged, so the gap opens again at the next start.
    pub fn forget_gap(&self, partition: PartitionId) {
        self.state.versions.borrow_mut().forget_gap(partition);
        self.state.gaps.borrow_mut().remove(partition);
    }

    /// Whether own writes of the partition may have been lost in a crash and have not been
    /// declared void: see [`Shard::declare_own_void`].
    #[must_use]
    pub fn has_gap(&self, partition: PartitionId) -> bool {
        // Each linearizable request asks, and the list is normally empty.
        if self.state.gaps.borrow().is_empty() {
            debug_assert!(!self.is_gap_open(partition), "the list contains every open gap");
            return false;
        }
        self.is_gap_open(partition)
    }

    fn is_gap_open(&self, partition: PartitionId) -> bool {
        !self.state.versions.borrow().is_forgotten(partition) && self.lacks_own_writes(partition)
    }

    /// Whether the partition has a gap that only [`Shard::forget_gap`] hides.
    /// [`Shard::declare_own_void`] closes it permanently.
    #[must_use]
    pub fn has_forgotten_gap(&self, partition: PartitionId) -> bool {
        self.state.versions.borrow().is_forgotten(partition) && self.lacks_own_writes(partition)
    }

    fn lacks_own_writes(&self, partition: PartitionId) -> bool {
        let (end, _) = self.state.versions.borrow().void_end(partition);
        self.with_seen(partition, |seen| seen.of(self.state.identity.node).base() < end)
    }

    /// Whether the log holds writes of the partition that `seen` does not contain yet.
    #[must_use]
    pub fn is_busy(&self, partition: PartitionId) -> bool {
        let visible = self.state.log.visible();
        let bits = self.partition_bits();
        self.state.control_at.get() > visible
            || self
                .state
                .unsettled
                .borrow()
                .has(visible, |token| token.partition(bits) == partition)
    }

    /// Uncompressed size of the partition's records on this shard: in memory each key counts once,
    /// in tables superseded versions are included. Iterates over all of its records in memory.
    #[must_use]
    pub fn partition_bytes(&self, partition: PartitionId) -> u64 {
        let of_record = |record: &RecordRef<'_>| {
            (RECORD_HEADER_SIZE + record.key.len() + record.value.len()) as u64
        };
        self.sum_of_partition(partition, of_record, |run, splits| run.raw_bytes >> splits)
    }

    /// The number of the records that [`Shard::partition_bytes`] covers, at the same cost.
    #[doc(hidden)]
    #[must_use]
    pub fn partition_records(&self, partition: PartitionId) -> u64 {
        self.sum_of_partition(
            partition,
            |_| 1,
            |run, splits| run.record_count.div_ceil(1 << splits),
        )
    }

    /// `of_run` also gets the number of splits since the table was written.
    fn sum_of_partition(
        &self,
        partition: PartitionId,
        of_record: impl Fn(&RecordRef<'_>) -> u64,
        of_run: impl Fn(&PartitionRun, u32) -> u64,
    ) -> u64 {
        let memory = self.state.memory.borrow();
        let bits = self.partition_bits();
        let incarnation = memory.replicas().of_part(partition, bits).incarnation;
        let range = partition.range(bits);
        let records = memory.newest_first().flat_map(|memtable| memtable.sorted_range(range));
        let in_memory: u64 = records
            .filter(|record| record.incarnation >= incarnation)
            .map(|record| of_record(&record))
            .sum();
        let set = self.state.tables.current();
        let initial_bits = self.state.identity.partition_bits;
        let unsplit = range.first.partition(initial_bits).range(initial_bits);
        let runs = set.overlapping(unsplit).filter_map(|live| {
            let meta = live.table().meta();
            // A table from before a split has statistics of whole partitions, whose tokens are
            // spread evenly.
            let splits = bits.checked_sub(meta.partition_bits)?;
            let (runs, whole) = (&meta.partitions, partition.whole(splits));
            let at = runs.binary_search_by_key(&whole, |run| run.partition()).ok()?;
            (runs[at].incarnation_max >= incarnation).then(|| of_run(&runs[at], splits))
        });
        runs.fold(in_memory, u64::saturating_add)
    }

    /// The last record appended to the log.
    #[must_use]
    pub fn appended(&self) -> Lsn {
        self.state.log.appended()
    }

    /// The last record in the log when the shard was opened, before new ones were appended: never
    /// less than [`Shard::durable`] ever was on this disk. The maximum number if the loss of a part
    /// of the log was accepted.
    #[must_use]
    pub fn recovered(&self) -> Lsn {
        self.state.recovered
    }

    /// The last durable record of the log.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.state.log.durable()
    }
}
