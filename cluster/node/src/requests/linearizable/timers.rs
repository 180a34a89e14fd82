//! The next timeout of each operation: a binary heap that knows the position of each entry.
//!
//! Invariant: a slot has at most one entry. Equal times are never reordered, so a batch of operations with one deadline
//! costs constant time for each.

use annulus_engine::model::Instant;

use crate::requests::linearizable::Slot;

/// At most one time for each slot.
#[derive(Debug, Default)]
pub(super) struct Timers {
    heap: Vec<(Instant, Slot)>,
    /// The position in `heap`, indexed by slot.
    positions: Vec<Option<usize>>,
}

impl Timers {
    #[inline]
    pub(super) fn first(&self) -> Option<(Instant, Slot)> {
        self.heap.first().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }

    /// Adds or replaces the time of a slot.
    pub(super) fn set(&mut self, slot: Slot, due: Instant) {
        if slot.index() >= self.positions.len() {
            self.positions.resize(slot.index() + 1, None);
        }
        let at = self.positions[slot.index()].unwrap_or_else(|| {
            self.heap.push((due, slot));
            self.heap.len() - 1
        });
        self.sift(at, (due, slot));
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        let Some(at) = self.positions.get_mut(slot.index()).and_then(Option::take) else { return };
        let last = self.heap.pop().expect("the slot has an entry");
        if at < self.heap.len() {
            self.sift(at, last);
        }
    }

    /// Replaces the entry at a position, and moves the new one up or down to its place.
    fn sift(&mut self, mut at: usize, entry: (Instant, Slot)) {
        while at > 0 && entry.0 < self.heap[(at - 1) / 2].0 {
            self.place(at, self.heap[(at - 1) / 2]);
            at = (at - 1) / 2;
        }
        while let Some(left) = self.heap.get(2 * at + 1) {
            let is_right = self.heap.get(2 * at + 2).is_some_and(|right| right.0 < left.0);
            let child = 2 * at + 1 + usize::from(is_right);
            if self.heap[child].0 >= entry.0 {
                break;
            }
            self.place(at, self.heap[child]);
            at = child;
        }
        self.place(at, entry);
    }

    #[inline]
    fn place(&mut self, at: usize, entry: (Instant, Slot)) {
        self.heap[at] = entry;
        self.positions[entry.1.index()] = Some(at);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_engine::model::rng::Rng;

    use super::*;

    #[test]
    fn first_timer_is_the_earliest_after_any_changes() {
        let (mut timers, mut model, mut rng) = (Timers::default(), BTreeMap::new(), Rng::new(7));
        for _ in 0..3000 {
            let (slot, due) = (u16::try_from(rng.up_to(40)).unwrap(), Instant(rng.up_to(60)));
            let removed = match rng.up_to(5) {
                0 => Some(Slot(slot)),
                1 => timers.first().map(|(_, slot)| slot),
                _ => None,
            };
            if let Some(slot) = removed {
                timers.remove(slot);
                model.remove(&slot.0);
            } else {
                timers.set(Slot(slot), due);
                model.insert(slot, due);
            }
            assert_eq!(timers.first().map(|(due, _)| due), model.values().min().copied());
            assert!(timers.first().is_none_or(|(due, slot)| model[&slot.0] == due));
            assert_eq!(timers.len(), model.len());
        }
    }
}
