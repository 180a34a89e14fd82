//! The operations in progress: their slots, IDs and timeouts, and which of them have steps to carry out.
//!
//! Invariant: an operation stays in its slot until it ends, and leaves its buffers there for the next one. IDs only
//! increase, so a late reply finds no operation. Nothing here depends on the number of operations, except the depth of
//! the timer heap.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use annulus_cluster::linearizable::{KeyOp, Step};
use annulus_engine::model::Instant;

use crate::requests::linearizable::Slot;
use crate::requests::linearizable::operation::Operation;
use crate::requests::linearizable::timers::Timers;

/// Entries of the index by ID. At least twice the number of operations, so that few IDs are skipped.
pub(super) const INDEX_LEN: usize = 16 << 10;
/// Slots beyond this number are freed when the last operation ends.
const SLOTS_KEPT: usize = 1024;
const NO_SLOT: Slot = Slot(u16::MAX);

/// The operations of a shard.
pub(super) struct OperationTable {
    slots: Vec<Operation>,
    /// The last one is the most likely to be in the processor's cache.
    free: Vec<Slot>,
    /// The slot of each ID, by the ID's low bits. An ID whose entry is taken is skipped.
    index: Vec<Slot>,
    last_id: u64,
    timers: Timers,
    /// The operations that have steps, in the order in which they got the first.
    ready: VecDeque<Slot>,
}

#[inline]
fn index_of(id: u64) -> usize {
    usize::try_from(id % INDEX_LEN as u64).expect("a small number")
}

impl OperationTable {
    /// IDs begin above `last_id`.
    pub(super) fn new(last_id: u64) -> OperationTable {
        OperationTable {
            slots: Vec::new(),
            free: Vec::new(),
            index: vec![NO_SLOT; INDEX_LEN],
            last_id,
            timers: Timers::default(),
            ready: VecDeque::new(),
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// The slot of an operation that has not ended.
    #[inline]
    pub(super) fn find(&self, id: u64) -> Option<Slot> {
        let slot = self.index[index_of(id)];
        (self.slots.get(slot.index())?.id == id).then_some(slot)
    }

    /// Operations that begin from now on have greater IDs.
    #[inline]
    pub(super) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Two different operations.
    pub(super) fn pair(&mut self, one: Slot, other: Slot) -> (&Operation, &mut Operation) {
        let [one, other] =
            self.slots.get_disjoint_mut([one.index(), other.index()]).expect("the slots differ");
        (one, other)
    }

    /// The slots of all operations.
    pub(super) fn occupied(&self) -> Vec<Slot> {
        let slots = (0..).map(Slot).zip(&self.slots);
        slots.filter(|(slot, it)| self.find(it.id) == Some(*slot)).map(|(slot, _)| slot).collect()
    }

    /// Takes a slot, and gives it a new ID. The caller fills in the operation, and then calls [`Self::schedule`].
    #[inline]
    pub(super) fn insert(&mut self) -> Slot {
        let slot = self.free.pop().unwrap_or_else(|| self.grow());
        self.assign_id(slot);
        slot
    }

    #[cold]
    fn grow(&mut self) -> Slot {
        assert!(self.slots.len() + 1 < INDEX_LEN, "the number of operations is bounded");
        self.slots.push(Operation::vacant());
        Slot(u16::try_from(self.slots.len() - 1).expect("fewer slots than entries of the index"))
    }

    /// Gives an operation a new ID, so that replies to its earlier requests no longer count.
    pub(super) fn renumber(&mut self, slot: Slot) {
        self.index[index_of(self.slots[slot.index()].id)] = NO_SLOT;
        self.assign_id(slot);
    }

    #[inline]
    fn assign_id(&mut self, slot: Slot) {
        self.last_id += 1;
        while self.index[index_of(self.last_id)] != NO_SLOT {
            self.last_id += 1;
        }
        self.index[index_of(self.last_id)] = slot;
        self.slots[slot.index()].id = self.last_id;
    }

    /// Returns the first of `count` consecutive IDs that no operation gets.
    pub(super) fn skip_ids(&mut self, count: u64) -> u64 {
        self.last_id += count;
        self.last_id - count + 1
    }

    /// Ends the operation whose steps are being carried out.
    pub(super) fn remove(&mut self, slot: Slot) {
        let operation = &mut self.slots[slot.index()];
        self.index[index_of(operation.id)] = NO_SLOT;
        operation.clear();
        self.timers.remove(slot);
        self.free.push(slot);
        if self.slots.len() > SLOTS_KEPT && self.len() == 0 {
            self.slots.truncate(SLOTS_KEPT);
            self.slots.shrink_to_fit();
            self.free.retain(|slot| slot.index() < SLOTS_KEPT);
        }
    }

    /// Passes an event to an operation's state machine.
    #[inline]
    pub(super) fn drive(&mut self, slot: Slot, handle: impl FnOnce(&mut KeyOp, &mut Vec<Step>)) {
        self[slot].drive(handle);
        self.schedule(slot);
    }

    /// Takes note of an operation's new steps and timeout.
    #[inline]
    pub(super) fn schedule(&mut self, slot: Slot) {
        let operation = &mut self.slots[slot.index()];
        if operation.has_steps() && !operation.is_ready {
            operation.is_ready = true;
            self.ready.push_back(slot);
        }
        let due = operation.machine.next_timeout();
        if operation.due != Some(due) && !operation.machine.is_over() {
            operation.due = Some(due);
            self.timers.set(slot, due);
        }
    }

    /// An operation that has steps. Unless it ends, [`Self::finish_steps`] must follow.
    #[inline]
    pub(super) fn pop_ready(&mut self) -> Option<Slot> {
        debug_assert!(
            !self.ready.is_empty() || self.timers.len() == self.len(),
            "an operation without steps has a timer"
        );
        self.ready.pop_front()
    }

    #[inline]
    pub(super) fn finish_steps(&mut self, slot: Slot) {
        self[slot].is_ready = false;
        self.schedule(slot);
    }

    #[inline]
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| due)
    }

    /// An operation whose timeout has passed. It has no timer until it is scheduled again.
    #[inline]
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<Slot> {
        let (_, slot) = self.timers.first().filter(|(due, _)| *due <= now)?;
        self.timers.remove(slot);
        self[slot].due = None;
        Some(slot)
    }
}

impl Index<Slot> for OperationTable {
    type Output = Operation;

    #[inline]
    fn index(&self, slot: Slot) -> &Operation {
        &self.slots[slot.index()]
    }
}

impl IndexMut<Slot> for OperationTable {
    #[inline]
    fn index_mut(&mut self, slot: Slot) -> &mut Operation {
        &mut self.slots[slot.index()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_finds_only_its_own_operation_while_slots_and_index_entries_are_reused() {
        let mut table = OperationTable::new(100);
        let lasting = table.insert();
        let mut ended = table[lasting].id;
        table.renumber(lasting);
        for _ in 0..2 * INDEX_LEN {
            let slot = table.insert();
            let id = table[slot].id;
            assert!(id > ended && table.find(ended).is_none());
            assert_eq!((table.find(id), table.find(id + INDEX_LEN as u64)), (Some(slot), None));
            table.remove(slot);
            ended = id;
        }
        assert_eq!((table.find(table[lasting].id), table.find(ended)), (Some(lasting), None));
        assert_eq!((table.occupied(), table.slots.len()), (vec![lasting], 2));
    }

    #[test]
    fn slots_of_a_burst_are_freed() {
        let mut table = OperationTable::new(0);
        let slots: Vec<Slot> = (0..2 * SLOTS_KEPT).map(|_| table.insert()).collect();
        slots.into_iter().for_each(|slot| table.remove(slot));
        assert_eq!((table.len(), table.slots.len()), (0, SLOTS_KEPT));
        assert!(table.insert().index() < SLOTS_KEPT);
    }
}
