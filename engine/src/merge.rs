//! The k-way merge that compaction, scans and restores share, and the choice among the versions of a key.
//!
//! ```text
//! waiting: a heap by token -> front: loaded, at the lowest token -> current: at the lowest key
//! ```
//!
//! The merge only orders its inputs. Its caller reads and advances them, so the caller decides whether to block, to
//! await, or to return. Records are decoded only where tokens are equal.
//!
//! Invariant: if each input is sorted and has each key once, then so does the sequence of current keys.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use crate::model::causality::supersedes;
use crate::model::{RecordRef, Token};

/// The version that wins among the records of one key in one shard, with its input. `versions` are ordered from the
/// newest input to the oldest.
#[inline]
pub fn newest<'a, I>(
    versions: impl Iterator<Item = (I, RecordRef<'a>)>,
) -> Option<(I, RecordRef<'a>)> {
    versions.reduce(|newer, older| if supersedes(&newer.1, &older.1) { newer } else { older })
}

/// A merge of sorted inputs. `I` is an input or its index, and sorts from the newest input to the oldest.
#[derive(Debug)]
pub struct KeyMerge<I> {
    /// By the token of the next record, or by a lower bound of it while an input is not loaded.
    waiting: BinaryHeap<Reverse<(Token, I)>>,
    /// The token of the inputs in `front`.
    token: Token,
    /// Oldest first. The items of a group share a token, so their inputs stay here.
    front: Vec<I>,
    /// Positions in `front`, in ascending order.
    current: Vec<usize>,
}

impl<I: Ord> Default for KeyMerge<I> {
    fn default() -> KeyMerge<I> {
        let (waiting, front, current) = (BinaryHeap::new(), Vec::new(), Vec::new());
        KeyMerge { waiting, token: Token(0), front, current }
    }
}

impl<I: Ord> KeyMerge<I> {
    /// Adds an input that has no record below `token`. If the input is loaded, its next record has that token.
    #[inline]
    pub fn push(&mut self, token: Token, input: I) {
        self.waiting.push(Reverse((token, input)));
    }

    /// As [`KeyMerge::push`] for a loaded input, and faster if the token has not changed.
    #[inline]
    pub fn push_loaded(&mut self, token: Token, input: I) {
        if token == self.token { self.add_to_front(input) } else { self.push(token, input) }
    }

    /// No input has a record below this token; `None` without inputs.
    #[inline]
    #[must_use]
    pub fn lowest_token(&self) -> Option<Token> {
        match self.front.is_empty() {
            true => self.waiting.peek().map(|Reverse((token, _))| *token),
            false => Some(self.token),
        }
    }

    /// Removes an input that may have records of `token`, which is the lowest token, and is not loaded. The caller
    /// loads the input and pushes it again.
    #[inline]
    pub fn pop_unloaded(&mut self, token: Token, is_loaded: impl Fn(&I) -> bool) -> Option<I> {
        self.token = token;
        loop {
            let next = self.waiting.peek_mut().filter(|next| next.0.0 <= token)?;
            let Reverse((_, input)) = PeekMut::pop(next);
            if !is_loaded(&input) {
                return Some(input);
            }
            self.add_to_front(input);
        }
    }

    /// Finds the inputs that are at the lowest key, unless some are still current. Returns false without inputs. All
    /// inputs at the lowest token must be loaded.
    #[inline]
    pub fn select_key<'a>(&'a mut self, record: impl Fn(&'a I) -> RecordRef<'a>) -> bool {
        if !self.current.is_empty() {
            return true;
        }
        let Some(token) = self.lowest_token() else { return false };
        self.pop_unloaded(token, |_| true);
        self.current.push(0);
        if self.front.len() > 1 {
            let mut least = record(&self.front[0]);
            for (position, input) in self.front.iter().enumerate().skip(1) {
                let other = record(input);
                match other.cmp_by_key(&least) {
                    Ordering::Less => {
                        least = other;
                        self.current.clear();
                    }
                    Ordering::Equal => {}
                    Ordering::Greater => continue,
                }
                self.current.push(position);
            }
        }
        true
    }

    /// The inputs that are at the selected key, newest first.
    #[inline]
    pub fn current(&self) -> impl Iterator<Item = &I> {
        self.current.iter().rev().map(|position| &self.front[*position])
    }

    /// Removes the newest of the current inputs. The caller advances it, and pushes it again unless it has ended.
    #[inline]
    pub fn pop_current(&mut self) -> Option<I> {
        self.current.pop().map(|position| self.front.remove(position))
    }

    /// All inputs, in no particular order.
    pub fn into_inputs(self) -> impl Iterator<Item = I> {
        self.waiting.into_iter().map(|Reverse((_, input))| input).chain(self.front)
    }

    #[inline]
    fn add_to_front(&mut self, input: I) {
        let position = self.front.partition_point(|older| *older > input);
        debug_assert!(self.current.last().is_none_or(|last| *last < position), "they would move");
        self.front.insert(position, input);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, VecDeque};

    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::model::{Dot, Kind, NamespaceId, Timestamp, Value};

    /// A token and a key.
    type Key = (u64, [u8; 1]);
    /// A partition generation and a timestamp.
    type Version = (u32, u64);

    fn record(((token, key), (incarnation, timestamp)): &(Key, Version)) -> RecordRef<'_> {
        RecordRef {
            token: Token(*token),
            namespace: NamespaceId(0),
            incarnation: *incarnation,
            kind: Kind::Put,
            dot: Dot::default(),
            timestamp: Timestamp(*timestamp),
            expiry_ms: 0,
            key,
            value: Value::EMPTY,
        }
    }

    proptest! {
        #[test]
        fn merge_selects_each_key_once_with_its_newest_input(
            tables in vec(btree_map((0u64..4, (0u8..4).prop_map(|byte| [byte])), (0u32..2, 0u64..3), 0..12), 0..6),
            block_size in 1usize..4,
        ) {
            let mut model: BTreeMap<Key, Vec<_>> = BTreeMap::new();
            for (index, table) in tables.iter().enumerate() {
                for (key, version) in table {
                    model.entry(*key).or_default().push((*version, Reverse(index)));
                }
            }
            let expected = model.iter().map(|(key, all)| (*key, all.iter().max().unwrap().1.0));

            let mut inputs: Vec<_> = tables.into_iter().map(VecDeque::from_iter).collect();
            let (mut merge, mut found) = (KeyMerge::default(), Vec::new());
            let mut loaded = vec![0; inputs.len()];
            (0..inputs.len()).for_each(|index| merge.push(Token(0), index));
            while let Some(token) = merge.lowest_token() {
                if let Some(index) = merge.pop_unloaded(token, |index| loaded[*index] > 0) {
                    loaded[index] = block_size;
                    if let Some(first) = inputs[index].front() {
                        merge.push(record(first).token, index);
                    }
                    continue;
                }
                prop_assert!(merge.select_key(|index| record(&inputs[*index][0])));
                let versions = merge.current().map(|index| (*index, record(&inputs[*index][0])));
                let (winner, _) = newest(versions).unwrap();
                found.push((inputs[winner][0].0, winner));
                while let Some(index) = merge.pop_current() {
                    inputs[index].pop_front();
                    loaded[index] -= 1;
                    match inputs[index].front() {
                        Some(next) if loaded[index] > 0 => merge.push_loaded(record(next).token, index),
                        Some(_) => merge.push(token, index),
                        None => {}
                    }
                }
            }
            prop_assert_eq!(found, expected.collect::<Vec<_>>());
        }
    }
}
