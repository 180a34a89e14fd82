//! Reads the items of a group from a memtable, in either direction.
//!
//! Invariant: a seek is a binary search, and each further item costs one step, wherever it is in
//! its group.

use super::Memtable;
use super::directory::SlotPosition;
use crate::model::items::{Direction, GroupSize, ItemRange};
use crate::model::{NamespaceId, RecordRef, Token};

/// Fewest items of a group in one leaf that [`Memtable::groups`] reports.
const REPORTED_ITEMS_MIN: usize = 64;

impl Memtable {
    /// The records of a range of items, whose group has this token.
    pub(crate) fn items<'a>(
        &'a self,
        token: Token,
        namespace: NamespaceId,
        range: &'a ItemRange,
        direction: Direction,
    ) -> Items<'a> {
        let key = if direction == Direction::Forward { range.first() } else { range.end() };
        let (Ok((spot, _)) | Err(spot)) = self.find(token, namespace, key);
        Items { memtable: self, spot, token, namespace, range, direction }
    }

    /// Estimates the groups that begin a leaf and have many items in it. A group is reported once per leaf.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupSize> {
        self.directory.leaves().iter().filter_map(|leaf| {
            let (_, token, _) = leaf.next(0)?;
            let run = Some(leaf.run(token)).filter(|run| run.len() >= REPORTED_ITEMS_MIN)?;
            let sample = self.entry(token, leaf.at(run.start.midpoint(run.end), token)?);
            let mut size = GroupSize::of_key(token, sample.namespace, sample.key)?;
            size.items = run.len() as u64;
            size.bytes = size.items * (sample.key.len() + sample.value.len()) as u64;
            Some(size)
        })
    }
}

/// See [`Memtable::items`].
pub(crate) struct Items<'a> {
    memtable: &'a Memtable,
    /// Forward, the next record is at or after this slot; in reverse, it is before it.
    spot: SlotPosition,
    token: Token,
    namespace: NamespaceId,
    range: &'a ItemRange,
    direction: Direction,
}

impl<'a> Iterator for Items<'a> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        let (leaves, spot) = (self.memtable.directory.leaves(), &mut self.spot);
        let (token, address) = loop {
            let leaf = leaves.get(spot.leaf)?;
            if self.direction == Direction::Forward {
                if let Some((slot, token, address)) = leaf.next(spot.slot) {
                    spot.slot = slot + 1;
                    break (token, address);
                }
                *spot = SlotPosition { leaf: spot.leaf + 1, slot: 0 };
            } else {
                if let Some((slot, token, address)) = leaf.previous(spot.slot) {
                    spot.slot = slot;
                    break (token, address);
                }
                *spot = SlotPosition { leaf: spot.leaf.checked_sub(1)?, slot: usize::MAX };
            }
        };
        let record = (token == self.token).then(|| self.memtable.entry(token, address))?;
        (record.namespace == self.namespace && self.range.contains(record.key)).then_some(record)
    }
}
