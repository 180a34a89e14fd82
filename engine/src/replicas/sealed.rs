//! The state of the partitions at the time at which a memtable was sealed. Its flush stores that state in the manifest.
//!
//! Invariant: it never changes, so a flush that is retried stores the same. Sealing happens on the write path, so only
//! partitions with writes are copied: most partitions are in unused placement groups, or belong to other shards.

use std::ops::Range;
use std::rc::Rc;

use super::last_dots::LastDots;
use super::{FIRST_INCARNATION, Replicas};
use crate::model::PartitionId;
use crate::model::partition_table::PartitionTable;
use crate::model::seen::SeenSet;
use crate::steps::Steps;
use crate::tables::metadata::EditMetadata;
use crate::tables::{Layout, Replica};

/// A copy of [`Replicas`] that shares their sets.
#[derive(Debug)]
pub(crate) struct SealedReplicas {
    bits: u32,
    splits: u32,
    /// Ordered by partition. A set may lag behind `last_dots`.
    written: Vec<(PartitionId, Replica)>,
    last_dots: PartitionTable<LastDots>,
    /// The state of all other partitions.
    untouched: Replica,
}

impl Replicas {
    /// Copies the present state.
    pub(crate) fn seal(&self) -> SealedReplicas {
        let mut written = Vec::new();
        let untouched = self.entries.blank().borrow().clone();
        for (partition, entry) in self.entries.all_stored(self.bits) {
            let entry = entry.borrow();
            if entry.incarnation != FIRST_INCARNATION || !Rc::ptr_eq(&entry.seen, &untouched.seen) {
                written.push((partition, entry.clone()));
            }
        }
        SealedReplicas {
            bits: self.bits,
            splits: self.splits,
            written,
            last_dots: self.last_dots.clone(),
            untouched,
        }
    }
}

impl SealedReplicas {
    /// The number of partitions of the ring.
    pub(crate) fn partition_count(&self) -> u32 {
        1 << self.bits
    }

    /// Adds the differences between `layout`, the state in the manifest, and this state to an edit, for the partitions
    /// with these numbers.
    pub(crate) fn note_in(&self, metadata: &mut EditMetadata, layout: &Layout, part: Range<u32>) {
        metadata.splits = self.splits;
        // The first edit after a split contains all partitions, because the manifest discards the
        // old ones.
        let known = (layout.splits == self.splits).then_some(&*layout.replicas);
        let nothing = Replica::default();
        for (partition, entry) in self.states(part) {
            let before = known.and_then(|known| known.get(&partition)).unwrap_or(&nothing);
            if entry.incarnation != before.incarnation || !self.is_same(&entry.seen, &before.seen) {
                metadata.replicas.push((partition, entry));
            }
        }
    }

    /// Frees the sets in steps. Writes since the seal have left most of them without another owner.
    pub(crate) async fn discard(self) {
        Steps::default().discard(self.written).await;
    }

    /// The state of the partitions with these numbers.
    pub(super) fn states(&self, part: Range<u32>) -> impl Iterator<Item = (PartitionId, Replica)> {
        let first = self.written.partition_point(|(partition, _)| partition.0 < part.start);
        let mut written = self.written[first..].iter().peekable();
        part.map(PartitionId).map(move |partition| {
            let found = written.next_if(|(it, _)| *it == partition);
            let mut entry = found.map_or(&self.untouched, |(_, entry)| entry).clone();
            if let Some(line) = self.last_dots.stored(partition).filter(|line| line.is_ahead()) {
                line.copy_to(Rc::make_mut(&mut entry.seen));
            }
            (partition, entry)
        })
    }

    /// Whether the manifest, which contains `before`, need not store `seen`.
    fn is_same(&self, seen: &Rc<SeenSet>, before: &Rc<SeenSet>) -> bool {
        Rc::ptr_eq(seen, before)
            || (Rc::ptr_eq(seen, &self.untouched.seen) && before.is_empty())
            || seen == before
    }
}
