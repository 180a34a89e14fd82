//! The state of each partition besides its records: partition generation and seen-set.
//!
//! Invariant: the state is that of the last record that the log made visible. `seen` contains
//! exactly the dots of the visible records, and what control records added; so after a crash it is
//! exact again, by replay on top of the state that the manifest stored at the last flush. Dropping
//! a partition increments its generation and clears `seen`.
//!
//! On the write path, called by the log's sink: marking a dot in order changes one cache line
//! (`last_dots.rs`) and allocates nothing. The copy in a sealed memtable (`sealed.rs`) shares every
//! set until it is next modified.

mod last_dots;
mod sealed;

use std::cell::{Ref, RefCell};
use std::rc::Rc;

use last_dots::LastDots;
pub(crate) use sealed::SealedReplicas;

use crate::log::{Control, ReplayItem};
use crate::model::causality::KeyState;
use crate::model::partition_table::PartitionTable;
use crate::model::seen::SeenSet;
use crate::model::token::PARTITION_BITS_MAX;
use crate::model::{Dot, Kind, OriginId, PartitionId, Record, RecordRef, Timestamp, Token};
use crate::prefetch;
use crate::tables::{Layout, Replica};

/// The generation of a partition that was never dropped.
pub(crate) const FIRST_INCARNATION: u32 = 1;

/// The state of all partitions.
#[derive(Clone, Debug)]
pub(crate) struct Replicas {
    /// Partition bits after `splits` splits.
    bits: u32,
    splits: u32,
    /// A set may lag behind `last_dots`: read it through [`Replicas::of`]. Partitions without writes share the blank set.
    entries: PartitionTable<RefCell<Replica>>,
    /// A partition without a line has everything in its set.
    last_dots: PartitionTable<LastDots>,
    /// Whether any partition has another generation than the first.
    has_dropped: bool,
    /// No write that a full set has left out is later than this.
    unnoted_max: Timestamp,
}

impl Replicas {
    /// The state in the manifest, for a ring that was created with `2^founding_bits` partitions.
    /// Partitions that the ring does not have are skipped.
    pub(crate) fn new(founding_bits: u32, layout: &Layout) -> Replicas {
        let bits = stored_bits(founding_bits, layout);
        let (mut entries, mut has_dropped) = (PartitionTable::default(), false);
        for (partition, replica) in &*layout.replicas {
            if partition.0 >> bits == 0 {
                *entries.get_mut(*partition) = RefCell::new(replica.clone());
                has_dropped |= replica.incarnation != FIRST_INCARNATION;
            }
        }
        let last_dots = PartitionTable::default();
        // The manifest does not record whether a set was full.
        let tables = layout.upper().iter().chain(layout.last());
        let unnoted_max = tables.map(|it| it.summary.max_timestamp).max().unwrap_or_default();
        Replicas { bits, splits: layout.splits, entries, last_dots, has_dropped, unnoted_max }
    }

    /// The sets contain every merged write above this timestamp.
    #[inline]
    pub(crate) fn unnoted_max(&self) -> Timestamp {
        self.unnoted_max
    }

    /// The partition of a token.
    #[inline]
    pub(crate) fn partition(&self, token: Token) -> PartitionId {
        token.partition(self.bits)
    }

    /// Partition bits of the ring.
    pub(crate) fn bits(&self) -> u32 {
        self.bits
    }

    /// Every partition of the ring.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..1 << self.bits).map(PartitionId)
    }

    /// All partitions that were written or dropped, and some others.
    pub(crate) fn touched(&self) -> impl Iterator<Item = PartitionId> {
        self.entries.all_stored(self.bits).map(|(partition, _)| partition)
    }

    /// The state of a partition of the ring.
    pub(crate) fn of(&self, partition: PartitionId) -> Ref<'_, Replica> {
        self.update_set(partition);
        self.entries.get(partition).borrow()
    }

    /// Writes the partition's last dots to its set. No reader can hold a set that lags: marking a dot requires
    /// `&mut self`, and the first reader after that updates the set.
    fn update_set(&self, partition: PartitionId) {
        if let Some(line) = self.last_dots.stored(partition).filter(|line| line.is_ahead()) {
            let entry = self.entries.stored(partition).expect("a line is loaded from its own set");
            line.write_to(Rc::make_mut(&mut entry.borrow_mut().seen));
        }
    }

    /// Adds the dots of another set to the partition's set.
    fn add_set(&mut self, partition: PartitionId, other: &SeenSet) {
        self.update_set(partition);
        let set = Rc::make_mut(&mut self.entries.get_mut(partition).get_mut().seen);
        let (unnoted, newest) = (set.unnoted(), set.newest());
        set.union(other);
        if set.unnoted() > unnoted {
            self.unnoted_max = self.unnoted_max.max(newest).max(other.newest());
        }
        if let Some(line) = self.last_dots.stored_mut(partition) {
            line.reload(set);
        }
    }

    /// The state of a partition of a ring of `2^bits`, which may include splits that are not
    /// visible here yet: each half begins with the state of the whole.
    #[inline]
    pub(crate) fn of_part(&self, partition: PartitionId, bits: u32) -> Ref<'_, Replica> {
        self.of(partition.whole(bits - self.bits))
    }

    /// The generation of the token's partition.
    #[inline]
    pub(crate) fn incarnation(&self, token: Token) -> u32 {
        self.incarnation_of(self.partition(token))
    }

    /// The generation of a partition of the ring. Unlike [`Replicas::of`], it does not update the partition's set.
    #[inline]
    pub(crate) fn incarnation_of(&self, partition: PartitionId) -> u32 {
        if !self.has_dropped {
            return FIRST_INCARNATION;
        }
        self.entries.get(partition).borrow().incarnation
    }

    /// The same for a number from the log, which may be beyond the ring.
    fn incarnation_in_ring(&self, partition: PartitionId) -> Option<u32> {
        (partition.0 >> self.bits == 0).then(|| self.incarnation_of(partition))
    }

    /// Whether the record belongs to the current generation of its partition.
    #[inline]
    pub(crate) fn is_current(&self, record: &RecordRef<'_>) -> bool {
        record.incarnation >= self.incarnation(record.token)
    }

    /// Prefetches what a write needs of the token's partition.
    #[inline]
    pub(crate) fn prefetch(&self, token: Token) {
        let partition = self.partition(token);
        if let Some(line) = self.last_dots.stored(partition) {
            prefetch::value(line);
        }
        if self.has_dropped {
            self.prefetch_entry(token);
        }
    }

    /// Prefetches the partition's generation, and the address of its set.
    #[inline]
    pub(crate) fn prefetch_entry(&self, token: Token) {
        prefetch::value(self.entries.get(self.partition(token)));
    }

    /// Prefetches the partition's set. Waits for its address unless that was prefetched.
    #[inline]
    pub(crate) fn prefetch_set(&self, token: Token) {
        prefetch::shared(&self.entries.get(self.partition(token)).borrow().seen);
    }

    /// Prefetches what the set has of each origin. Waits for the set unless it was prefetched.
    #[inline]
    pub(crate) fn prefetch_origins(&self, token: Token) {
        self.entries.get(self.partition(token)).borrow().seen.prefetch();
    }

    /// Whether the token's partition has seen this write.
    #[inline]
    pub(crate) fn has_seen(&self, token: Token, dot: Dot) -> bool {
        let partition = self.partition(token);
        let known = self.last_dots.stored(partition).and_then(|line| line.contains(dot));
        known.unwrap_or_else(|| self.of(partition).seen.contains(dot))
    }

    /// A key state as a reader would get it now; `None` for other records.
    pub(crate) fn filled(&self, record: &RecordRef<'_>) -> Option<Record> {
        if record.kind != Kind::Siblings {
            return None;
        }
        let mut state = KeyState::of_record(record).ok()?;
        state.fill(&self.of(self.partition(record.token)).seen.base());
        Some(Record { timestamp: record.timestamp, dot: record.dot, ..state.to_record(record) })
    }

    /// Marks the writes in a record of this partition as seen.
    #[inline]
    pub(crate) fn mark(&mut self, partition: PartitionId, record: &RecordRef<'_>) {
        self.see(partition, record.dot, record.timestamp);
        if record.kind == Kind::Siblings {
            self.mark_siblings(partition, record);
        }
    }

    /// Each dot belongs to one key, so the siblings in its state have been merged.
    fn mark_siblings(&mut self, partition: PartitionId, record: &RecordRef<'_>) {
        if let Ok(state) = KeyState::of_record(record) {
            for sibling in state.siblings() {
                self.see(partition, sibling.dot, sibling.timestamp);
            }
        }
    }

    #[inline]
    fn see(&mut self, partition: PartitionId, dot: Dot, stamp: Timestamp) {
        if !self.last_dots.stored_mut(partition).is_some_and(|line| line.advance(dot, stamp)) {
            self.see_in_set(partition, dot, stamp);
        }
    }

    #[inline(never)]
    fn see_in_set(&mut self, partition: PartitionId, dot: Dot, stamp: Timestamp) {
        self.update_set(partition);
        let set = Rc::make_mut(&mut self.entries.get_mut(partition).get_mut().seen);
        let unnoted = set.unnoted();
        if set.see(dot, stamp) {
            self.last_dots.get_mut(partition).load(dot.origin, set);
        }
        if set.unnoted() > unnoted {
            self.unnoted_max = self.unnoted_max.max(stamp);
        }
    }

    /// Applies a control record. If it dropped a partition, returns the partition and its last
    /// dropped generation.
    pub(crate) fn control(&mut self, control: &Control<'_>) -> Option<(PartitionId, u32)> {
        match *control {
            Control::Seen { partition, incarnation, seen } => {
                let current = self.incarnation_in_ring(partition)?;
                match SeenSet::decode(seen) {
                    Ok(seen) if current == incarnation => {
                        self.add_set(partition, &seen);
                    }
                    Ok(_) => {}
                    // The checksum was valid, so this is a bug elsewhere; missing dots are safe.
                    Err(error) => tracing::error!(%error, ?partition, "a seen-set in the log"),
                }
                None
            }
            Control::DropPartition { partition, incarnation } => {
                if self.incarnation_in_ring(partition)? > incarnation {
                    return None;
                }
                let next =
                    Replica { incarnation: incarnation.checked_add(1)?, ..Replica::default() };
                *self.entries.get_mut(partition).get_mut() = next;
                self.has_dropped = true;
                if let Some(line) = self.last_dots.stored_mut(partition) {
                    *line = LastDots::default();
                }
                Some((partition, incarnation))
            }
            Control::Split => {
                if self.bits < PARTITION_BITS_MAX {
                    self.last_dots.all_stored(self.bits).for_each(|(it, _)| self.update_set(it));
                    self.entries.split(self.bits);
                    (self.bits, self.splits) = (self.bits + 1, self.splits + 1);
                    self.last_dots = PartitionTable::default();
                }
                None
            }
            Control::Ceiling { .. } | Control::Close => None,
        }
    }

    /// Declares all dots of an origin up to `sequence` void or lost, in every partition. Repeated
    /// at each start, so it is not stored for partitions without writes.
    pub(crate) fn void(&mut self, origin: OriginId, sequence: u64, stamp: Timestamp) {
        let mut untouched = SeenSet::new();
        untouched.void_up_to(origin, sequence, stamp);
        let untouched = Rc::new(untouched);
        // The lines are loaded again by the next writes.
        self.last_dots.all_stored(self.bits).for_each(|(it, _)| self.update_set(it));
        self.last_dots = PartitionTable::default();
        self.entries.change_all(|entry| {
            let seen = &mut entry.get_mut().seen;
            if seen.is_empty() {
                *seen = Rc::clone(&untouched);
            } else if seen.of(origin).base() < sequence {
                Rc::make_mut(seen).void_up_to(origin, sequence, stamp);
            }
        });
    }
}

/// The partition bits of the state in a manifest, for a ring that was created with `2^founding_bits` partitions.
pub(crate) fn stored_bits(founding_bits: u32, layout: &Layout) -> u32 {
    (founding_bits + layout.splits).min(PARTITION_BITS_MAX)
}

/// Whether an item changes the visible state of a shard; a ceiling or a close does not.
pub(crate) fn is_shown(item: &ReplayItem<'_>) -> bool {
    !matches!(item, ReplayItem::Control(Control::Ceiling { .. } | Control::Close))
}

/// The set of exactly these writes.
pub(crate) fn set_of(dots: impl IntoIterator<Item = (Dot, Timestamp)>) -> SeenSet {
    let mut set = SeenSet::new();
    for (dot, stamp) in dots {
        set.see(dot, stamp);
    }
    set
}

#[cfg(test)]
mod tests;
