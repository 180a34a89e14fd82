//! A bounded map by token that keeps the entries that were put last.
//!
//! Each write of a register puts two and takes one, at the cost of a hash and a push to a queue. Taken
//! and replaced entries stay in the queue until they reach its front, or make up half of it.

use std::collections::VecDeque;

use ahash::AHashMap;
use annulus_engine::model::Token;

/// A map by token that drops its oldest entries when it is full.
#[derive(Clone, Debug)]
pub(super) struct Latest<T> {
    most: usize,
    values: AHashMap<Token, (u64, T)>,
    /// By the number under which each was put.
    order: VecDeque<(u64, Token)>,
    next: u64,
}

impl<T> Latest<T> {
    /// An empty map; `most` is 1 at least.
    pub(super) fn new(most: usize) -> Latest<T> {
        Latest { most: most.max(1), values: AHashMap::new(), order: VecDeque::new(), next: 0 }
    }

    /// Inserts or replaces a value. Returns the oldest entry if there are too many.
    pub(super) fn put(&mut self, token: Token, value: T) -> Option<(Token, T)> {
        self.next += 1;
        self.values.insert(token, (self.next, value));
        self.order.push_back((self.next, token));
        if self.order.len() > 2 * self.most {
            let values = &self.values;
            self.order
                .retain(|(number, token)| values.get(token).is_some_and(|it| it.0 == *number));
        }
        debug_assert!(self.order.len() <= 2 * self.most, "the queue is bounded");
        while self.values.len() > self.most {
            let (number, oldest) = self.order.pop_front()?;
            if self.values.get(&oldest).is_some_and(|it| it.0 == number) {
                return self.take(oldest).map(|value| (oldest, value));
            }
        }
        None
    }

    pub(super) fn take(&mut self, token: Token) -> Option<T> {
        self.values.remove(&token).map(|(_, value)| value)
    }

    pub(super) fn get(&self, token: Token) -> Option<&T> {
        self.values.get(&token).map(|(_, value)| value)
    }

    pub(super) fn get_mut(&mut self, token: Token) -> Option<&mut T> {
        self.values.get_mut(&token).map(|(_, value)| value)
    }

    /// All values, unordered.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.values_mut().map(|(_, value)| value)
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_removes_the_least_recently_put_entry() {
        let mut latest = Latest::new(2);
        assert_eq!(latest.put(Token(1), 'a'), None);
        assert_eq!(latest.put(Token(2), 'b'), None);
        assert_eq!(latest.put(Token(1), 'c'), None);
        assert_eq!(latest.put(Token(3), 'd'), Some((Token(2), 'b')));
        assert_eq!((latest.get(Token(1)), latest.len()), (Some(&'c'), 2));
    }

    #[test]
    fn values_and_eviction_order_are_bounded() {
        let mut latest = Latest::new(8);
        for number in 0..1000 {
            let token = Token(number % 11);
            latest.put(token, number);
            if number % 3 == 0 {
                assert_eq!(latest.take(token), Some(number));
            }
            assert!(latest.len() <= 8 && latest.order.len() <= 17);
        }
    }
}
