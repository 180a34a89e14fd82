//! The queues in which the operations of a key wait for each other, as linked lists of slots.
//!
//! Invariant: a slot is in at most one queue, and no queue is empty. The hash table is never iterated. A write of a
//! batch has no operation, so it *holds* the first place of its queue under a slot beyond those of the table.

use ahash::AHashMap;
use annulus_cluster::internal::KeyToken;

use crate::requests::linearizable::Slot;
use crate::requests::linearizable::table::INDEX_LEN;

/// The neighbours of an operation in its queue.
#[derive(Clone, Copy, Debug)]
struct Link {
    before: Option<Slot>,
    after: Option<Slot>,
}

/// One queue for each key that has operations which may propose.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    last: AHashMap<KeyToken, Slot>,
    /// Indexed by slot.
    links: Vec<Option<Link>>,
    waiting: usize,
    /// The number of slots that were made for holders, and those that are not in use.
    places: usize,
    free_places: Vec<Slot>,
}

impl KeyQueues {
    #[inline]
    pub(super) fn contains(&self, token: KeyToken) -> bool {
        self.last.contains_key(&token)
    }

    /// Whether another operation waits behind this one.
    #[inline]
    pub(super) fn has_next(&self, slot: Slot) -> bool {
        self.next(slot).is_some()
    }

    #[inline]
    pub(super) fn next(&self, slot: Slot) -> Option<Slot> {
        self.links.get(slot.index())?.as_ref()?.after
    }

    /// Moves an operation ahead of the first one in its queue.
    pub(super) fn move_before(&mut self, token: KeyToken, slot: Slot, first: Slot) {
        self.leave(token, slot);
        assert!(self.link(first).before.replace(slot).is_none(), "it was the first");
        self.links[slot.index()] = Some(Link { before: None, after: Some(first) });
        self.waiting += 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.last.is_empty()
    }

    /// The number of operations that are not the first in their queue.
    #[inline]
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Appends an operation to the key's queue. Returns whether it is the first.
    pub(super) fn join(&mut self, token: KeyToken, slot: Slot) -> bool {
        if slot.index() >= self.links.len() {
            self.links.resize(slot.index() + 1, None);
        }
        let before = self.last.insert(token, slot);
        let replaced = self.links[slot.index()].replace(Link { before, after: None });
        assert!(replaced.is_none(), "an operation joins its queue once");
        if let Some(before) = before {
            self.link(before).after = Some(slot);
            self.waiting += 1;
        }
        before.is_none()
    }

    /// Removes an operation, if it is queued. Returns the operation that becomes the first as a result.
    pub(super) fn leave(&mut self, token: KeyToken, slot: Slot) -> Option<Slot> {
        let Link { before, after } = self.links.get_mut(slot.index())?.take()?;
        match (before, after) {
            (_, Some(after)) => self.link(after).before = before,
            (Some(before), None) => {
                self.last.insert(token, before);
            }
            (None, None) => {
                self.last.remove(&token);
                return None;
            }
        }
        self.waiting -= 1;
        let Some(before) = before else { return after };
        self.link(before).after = after;
        None
    }

    /// Begins the queue of a key with a write of a batch.
    #[inline]
    pub(super) fn hold(&mut self, token: KeyToken) -> Slot {
        let place = self.free_places.pop().unwrap_or_else(|| {
            self.places += 1;
            Slot(u16::try_from(INDEX_LEN + self.places).expect("the number of writes is bounded"))
        });
        let is_first = self.join(token, place);
        assert!(is_first, "only a key without a queue joins a batch");
        place
    }

    /// Removes a holder. Returns the operation that becomes the first.
    #[inline]
    pub(super) fn release(&mut self, token: KeyToken, place: Slot) -> Option<Slot> {
        debug_assert!(self.link(place).before.is_none(), "a holder is the first in its queue");
        self.free_places.push(place);
        self.leave(token, place)
    }

    /// Replaces a holder with an operation that is not queued.
    pub(super) fn hand_over(&mut self, token: KeyToken, place: Slot, slot: Slot) {
        let link = self.links[place.index()].take().expect("a holder is queued");
        assert!(link.before.is_none(), "a holder is the first in its queue");
        let replaced = self.links[slot.index()].replace(link);
        assert!(replaced.is_none(), "an operation joins its queue once");
        match link.after {
            Some(after) => self.link(after).before = Some(slot),
            None => _ = self.last.insert(token, slot),
        }
        self.free_places.push(place);
    }

    fn link(&mut self, slot: Slot) -> &mut Link {
        self.links[slot.index()].as_mut().expect("a neighbour is queued")
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{NamespaceId, Token};

    use super::*;

    fn key(token: u64) -> KeyToken {
        KeyToken::new(Token(token), NamespaceId(0), b"k")
    }

    #[test]
    fn operations_take_turns_in_order_although_some_leave_early() {
        let (mut queues, token) = (KeyQueues::default(), key(7));
        for slot in 0..5 {
            assert_eq!(queues.join(token, Slot(slot)), slot == 0);
        }
        assert!(queues.join(key(8), Slot(5)));
        // One from the middle, the last one, and one that is not queued.
        for slot in [1, 4, 9] {
            assert_eq!(queues.leave(token, Slot(slot)), None);
        }
        assert!(!queues.join(token, Slot(1)));
        assert_eq!(queues.waiting(), 3);
        for (slot, next) in [(0, Some(2)), (2, Some(3)), (3, Some(1)), (1, None)] {
            assert!(queues.contains(token));
            assert_eq!(queues.leave(token, Slot(slot)), next.map(Slot));
        }
        assert_eq!(queues.leave(key(8), Slot(5)), None);
        assert!(queues.is_empty() && queues.waiting() == 0);
    }

    #[test]
    fn holder_passes_its_place_to_its_own_operation_or_to_the_next() {
        let (mut queues, tokens) = (KeyQueues::default(), [1, 2, 3].map(key));
        let places = tokens.map(|token| queues.hold(token));
        assert!(!queues.join(tokens[0], Slot(0)) && !queues.join(tokens[1], Slot(1)));
        assert_eq!(queues.release(tokens[0], places[0]), Some(Slot(0)));
        queues.hand_over(tokens[1], places[1], Slot(2));
        queues.hand_over(tokens[2], places[2], Slot(3));
        assert!(!queues.join(tokens[2], Slot(4)));
        for (at, slot, next) in
            [(1, 2, Some(1)), (2, 3, Some(4)), (0, 0, None), (1, 1, None), (2, 4, None)]
        {
            assert_eq!(queues.leave(tokens[at], Slot(slot)), next.map(Slot));
        }
        assert!(queues.is_empty() && queues.waiting() == 0);
        assert!(places.contains(&queues.hold(tokens[0])));
    }
}
