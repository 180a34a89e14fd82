//! The queues in which the operations of a key wait for each other, as linked lists of slots.
//!
//! Invariant: a slot is in at most one queue, and no queue is empty. The hash table is never iterated.

use ahash::AHashMap;
use annulus_engine::model::Token;

use crate::replication::linearizable::Slot;

/// The neighbours of an operation in its queue.
#[derive(Clone, Copy, Debug)]
struct Link {
    before: Option<Slot>,
    after: Option<Slot>,
}

/// One queue for each token that has operations which may propose.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    last: AHashMap<Token, Slot>,
    /// Indexed by slot.
    links: Vec<Option<Link>>,
    waiting: usize,
}

impl KeyQueues {
    #[inline]
    pub(super) fn contains(&self, token: Token) -> bool {
        self.last.contains_key(&token)
    }

    /// Whether another operation waits behind this one.
    #[inline]
    pub(super) fn has_next(&self, slot: Slot) -> bool {
        matches!(self.links.get(slot.index()), Some(Some(Link { after: Some(_), .. })))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.last.is_empty()
    }

    /// The number of operations that are not the first in their queue.
    #[inline]
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Appends an operation to the token's queue. Returns whether it is the first.
    pub(super) fn join(&mut self, token: Token, slot: Slot) -> bool {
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
    pub(super) fn leave(&mut self, token: Token, slot: Slot) -> Option<Slot> {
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

    fn link(&mut self, slot: Slot) -> &mut Link {
        self.links[slot.index()].as_mut().expect("a neighbour is queued")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_take_turns_in_order_although_some_leave_early() {
        let (mut queues, token) = (KeyQueues::default(), Token(7));
        for slot in 0..5 {
            assert_eq!(queues.join(token, Slot(slot)), slot == 0);
        }
        assert!(queues.join(Token(8), Slot(5)));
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
        assert_eq!(queues.leave(Token(8), Slot(5)), None);
        assert!(queues.is_empty() && queues.waiting() == 0);
    }
}
