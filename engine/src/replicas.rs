//! The state of each partition besides its records: partition generation and seen-set.
//!
//! Invariant: the state is that of the last record that the log made visible. `seen` contains
//! exactly the dots of the visible records, and what control records added; so after a crash it is
//! exact again, by replay on top of the state that the manifest stored at the last flush. Dropping
//! a partition increments its generation and clears `seen`.
//!
//! On the write path, called by the log's sink: marking a dot in order allocates nothing. The copy
//! in a sealed memtable shares every set until it is next modified.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::log::{Control, ReplayItem};
use crate::model::causality::KeyState;
use crate::model::seen::SeenSet;
use crate::model::token::PARTITION_BITS_MAX;
use crate::model::{Dot, Kind, OriginId, PartitionId, RecordRef, Timestamp, Token};
use crate::prefetch;
use crate::tables::metadata::EditMetadata;
use crate::tables::{Layout, Replica};

/// The generation of a partition that was never dropped.
pub(crate) const FIRST_INCARNATION: u32 = 1;

/// The state of all partitions. Clones are cheap: they share the sets.
#[derive(Clone, Debug)]
pub(crate) struct Replicas {
    /// Partition bits after `splits` splits.
    bits: u32,
    splits: u32,
    /// Indexed by partition.
    entries: Vec<Replica>,
    /// Shared by all partitions without writes since [`Replicas::void`].
    untouched: Rc<SeenSet>,
}

impl Replicas {
    /// The state in the manifest, for a ring that was created with `2^founding_bits` partitions.
    /// Partitions that the ring does not have are skipped.
    pub(crate) fn new(founding_bits: u32, layout: &Layout) -> Replicas {
        let bits = (founding_bits + layout.splits).min(PARTITION_BITS_MAX);
        let mut entries = vec![Replica::default(); 1 << bits];
        for (partition, replica) in &*layout.replicas {
            if let Some(entry) = entries.get_mut(partition.0 as usize) {
                *entry = replica.clone();
            }
        }
        Replicas { bits, splits: layout.splits, entries, untouched: Rc::default() }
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

    /// The state of a partition of the ring.
    #[inline]
    pub(crate) fn of(&self, partition: PartitionId) -> &Replica {
        &self.entries[partition.0 as usize]
    }

    /// The state of a partition of a ring of `2^bits`, which may include splits that are not
    /// visible here yet: each half begins with the state of the whole.
    #[inline]
    pub(crate) fn of_part(&self, partition: PartitionId, bits: u32) -> &Replica {
        self.of(partition.whole(bits - self.bits))
    }

    /// The generation of the token's partition.
    #[inline]
    pub(crate) fn incarnation(&self, token: Token) -> u32 {
        self.of(self.partition(token)).incarnation
    }

    /// Whether the record belongs to the current generation of its partition.
    #[inline]
    pub(crate) fn is_current(&self, record: &RecordRef<'_>) -> bool {
        record.incarnation >= self.incarnation(record.token)
    }

    /// Prefetches the state of the token's partition.
    #[inline]
    pub(crate) fn prefetch(&self, token: Token) {
        prefetch::value(self.of(self.partition(token)));
    }

    /// Prefetches the partition's set of writes. Waits for the state unless it was prefetched.
    #[inline]
    pub(crate) fn prefetch_seen(&self, token: Token) {
        prefetch::shared(&self.of(self.partition(token)).seen);
    }

    /// Prefetches what the set has of each origin. Waits for the set unless it was prefetched.
    #[inline]
    pub(crate) fn prefetch_origins(&self, token: Token) {
        self.of(self.partition(token)).seen.prefetch();
    }

    /// Marks the writes in a record as seen.
    #[inline]
    pub(crate) fn mark(&mut self, record: &RecordRef<'_>) {
        let partition = self.partition(record.token);
        let seen = Rc::make_mut(&mut self.entries[partition.0 as usize].seen);
        seen.see(record.dot, record.timestamp);
        if record.kind == Kind::Siblings {
            // Each dot belongs to one key, so the siblings in its state have been merged.
            if let Ok(state) = KeyState::of_record(record) {
                for sibling in state.siblings() {
                    seen.see(sibling.dot, sibling.timestamp);
                }
            }
        }
    }

    /// Applies a control record. If it dropped a partition, returns the partition and its last
    /// dropped generation.
    pub(crate) fn control(&mut self, control: &Control<'_>) -> Option<(PartitionId, u32)> {
        match *control {
            Control::Seen { partition, incarnation, seen } => {
                let entry = self.entries.get_mut(partition.0 as usize)?;
                match SeenSet::decode(seen) {
                    Ok(seen) if entry.incarnation == incarnation => {
                        Rc::make_mut(&mut entry.seen).union(&seen);
                    }
                    Ok(_) => {}
                    // The checksum was valid, so this is a bug elsewhere; missing dots are safe.
                    Err(error) => tracing::error!(%error, ?partition, "a seen-set in the log"),
                }
                None
            }
            Control::DropPartition { partition, incarnation } => {
                let entry = self.entries.get_mut(partition.0 as usize)?;
                if entry.incarnation > incarnation {
                    return None;
                }
                *entry = Replica { incarnation: incarnation.checked_add(1)?, ..Replica::default() };
                Some((partition, incarnation))
            }
            Control::Split => {
                if self.bits < PARTITION_BITS_MAX {
                    self.entries = twice(&self.entries);
                    (self.bits, self.splits) = (self.bits + 1, self.splits + 1);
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
        self.untouched = Rc::new(untouched);
        for entry in &mut self.entries {
            if entry.seen.is_empty() {
                entry.seen = Rc::clone(&self.untouched);
            } else if entry.seen.of(origin).base() < sequence {
                Rc::make_mut(&mut entry.seen).void_up_to(origin, sequence, stamp);
            }
        }
    }

    /// Adds the differences between `layout`, the state in the manifest, and this state to an edit.
    pub(crate) fn note_in(&self, metadata: &mut EditMetadata, layout: &Layout) {
        metadata.splits = self.splits;
        // The first edit after a split contains all partitions, because the manifest discards the
        // old ones.
        let is_same_ring = layout.splits == self.splits;
        metadata.replicas = self.changes(is_same_ring.then_some(&*layout.replicas));
    }

    fn changes(
        &self,
        known: Option<&BTreeMap<PartitionId, Replica>>,
    ) -> Vec<(PartitionId, Replica)> {
        let nothing = Replica::default();
        let is_changed = |(partition, entry): &(PartitionId, &Replica)| {
            let before = known.and_then(|known| known.get(partition)).unwrap_or(&nothing);
            let is_same = Rc::ptr_eq(&entry.seen, &before.seen)
                || (Rc::ptr_eq(&entry.seen, &self.untouched) && before.seen.is_empty())
                || entry.seen == before.seen;
            entry.incarnation != before.incarnation || !is_same
        };
        let entries = self.partitions().zip(&self.entries).filter(is_changed);
        entries.map(|(partition, entry)| (partition, entry.clone())).collect()
    }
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

/// Duplicates each item, for the two halves.
pub(crate) fn twice<T: Clone>(whole: &[T]) -> Vec<T> {
    whole.iter().flat_map(|item| [item.clone(), item.clone()]).collect()
}
