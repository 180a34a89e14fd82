//! A bounded map by key token that keeps the entries that were put last.
//!
//! The entries form a linked list in one array, and a hash table contains their positions. A new entry takes the place
//! of a removed one and inherits its value, so a full map allocates nothing, even for values with buffers.

use std::collections::hash_map::Entry;

use ahash::AHashMap;
use annulus_engine::model::TokenRange;

use super::key_token::KeyToken;

/// The position of no node.
const NONE: u32 = u32::MAX;

#[derive(Clone, Debug)]
struct Node<T> {
    token: KeyToken,
    older: u32,
    newer: u32,
    value: T,
}

/// A map by key token that drops its oldest entries when it is full.
#[derive(Clone, Debug)]
pub(super) struct Latest<T> {
    most: usize,
    positions: AHashMap<KeyToken, u32>,
    nodes: Vec<Node<T>>,
    /// The nodes that are not in the list.
    free: Vec<u32>,
    oldest: u32,
    newest: u32,
}

impl<T> Latest<T> {
    /// An empty map; `most` is 1 at least.
    pub(super) fn new(most: usize) -> Latest<T> {
        let (positions, nodes, free) = (AHashMap::new(), Vec::new(), Vec::new());
        Latest { most: most.max(1), positions, nodes, free, oldest: NONE, newest: NONE }
    }

    /// Makes the token the newest entry, and returns its value, which the caller must overwrite. If the map was full,
    /// also returns the token that was evicted: the value is still that of the evicted entry.
    #[inline]
    pub(super) fn put(
        &mut self,
        token: KeyToken,
        new: impl FnOnce() -> T,
    ) -> (&mut T, Option<KeyToken>) {
        let mut evicted = None;
        let at = match self.positions.entry(token) {
            Entry::Occupied(entry) => {
                let at = *entry.get();
                self.unlink(at);
                at
            }
            Entry::Vacant(entry) => match self.free.pop() {
                Some(at) => *entry.insert(at),
                None if self.nodes.len() < self.most => {
                    let at = u32::try_from(self.nodes.len()).expect("fewer than 2^32 entries");
                    self.nodes.push(Node { token, older: NONE, newer: NONE, value: new() });
                    *entry.insert(at)
                }
                None => {
                    let at = *entry.insert(self.oldest);
                    let oldest = self.nodes[at as usize].token;
                    self.positions.remove(&oldest);
                    self.unlink(at);
                    evicted = Some(oldest);
                    at
                }
            },
        };
        let older = std::mem::replace(&mut self.newest, at);
        match self.nodes.get_mut(older as usize) {
            Some(older) => older.newer = at,
            None => self.oldest = at,
        }
        let node = &mut self.nodes[at as usize];
        (node.token, node.older, node.newer) = (token, older, NONE);
        (&mut node.value, evicted)
    }

    /// Removes an entry. Its value stays in place for a later entry to overwrite.
    #[inline]
    pub(super) fn take(&mut self, token: KeyToken) -> Option<&T> {
        let at = self.positions.remove(&token)?;
        self.unlink(at);
        self.free.push(at);
        Some(&self.nodes[at as usize].value)
    }

    #[inline]
    pub(super) fn get(&self, token: KeyToken) -> Option<&T> {
        self.positions.get(&token).map(|at| &self.nodes[*at as usize].value)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, token: KeyToken) -> Option<&mut T> {
        self.positions.get(&token).map(|at| &mut self.nodes[*at as usize].value)
    }

    /// All values, including those of removed entries.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.nodes.iter_mut().map(|node| &mut node.value)
    }

    /// The same for the keys that [may be in](KeyToken::may_be_in) a range.
    pub(super) fn values_in(&mut self, range: TokenRange) -> impl Iterator<Item = &mut T> {
        self.nodes
            .iter_mut()
            .filter(move |node| node.token.may_be_in(range))
            .map(|node| &mut node.value)
    }

    pub(super) fn len(&self) -> usize {
        self.positions.len()
    }

    #[inline]
    fn unlink(&mut self, at: u32) {
        let Node { older, newer, .. } = self.nodes[at as usize];
        match self.nodes.get_mut(older as usize) {
            Some(node) => node.newer = newer,
            None => self.oldest = newer,
        }
        match self.nodes.get_mut(newer as usize) {
            Some(node) => node.older = older,
            None => self.newest = older,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put<T: Copy>(latest: &mut Latest<T>, token: u64, value: T) -> Option<(KeyToken, T)> {
        let (place, evicted) = latest.put(KeyToken::raw(token), || value);
        let before = std::mem::replace(place, value);
        evicted.map(|token| (token, before))
    }

    #[test]
    fn eviction_removes_the_least_recently_put_entry() {
        let mut latest = Latest::new(2);
        assert_eq!(put(&mut latest, 1, 'a'), None);
        assert_eq!(put(&mut latest, 2, 'b'), None);
        assert_eq!(put(&mut latest, 1, 'c'), None);
        assert_eq!(put(&mut latest, 3, 'd'), Some((KeyToken::raw(2), 'b')));
        assert_eq!((latest.get(KeyToken::raw(1)), latest.len()), (Some(&'c'), 2));
    }

    #[test]
    fn map_is_bounded_and_behaves_like_a_list() {
        for most in [1, 8] {
            let (mut latest, mut list) = (Latest::new(most), Vec::new());
            for number in 0..1000u64 {
                let token = number * number % 101 % 13;
                let at = list.iter().position(|(other, _)| *other == KeyToken::raw(token));
                let before = at.map(|at| list.remove(at).1);
                if number % 4 == 0 {
                    assert_eq!(latest.take(KeyToken::raw(token)).copied(), before);
                } else {
                    list.push((KeyToken::raw(token), number));
                    let evicted = (list.len() > most).then(|| list.remove(0));
                    assert_eq!(put(&mut latest, token, number), evicted);
                }
                assert!(latest.len() == list.len() && latest.nodes.len() <= most);
            }
        }
    }
}
