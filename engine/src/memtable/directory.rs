//! The leaves of the memtable in token order, and the search for a token's leaf.
//!
//! A table indexed by the token's top bits narrows the search to the few leaves that begin there; a
//! shard that owns 1/64 of the ring uses few of the table's entries and searches a little longer.
//!
//! Invariants: `firsts` is sorted and begins with zero; the tokens of leaf `i` lie from `firsts[i]`
//! up to but excluding `firsts[i + 1]`. If several leaves hold one token the two are equal; these
//! leaves are in key order and hold only this token, except the last.

use std::cmp::Ordering;
use std::ops::Range;

use super::arena::ArenaOffset;
use super::slots::{LEAF_LEN_MAX, Leaf};
use crate::model::Token;

/// Position of an entry, or where to insert it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotPosition {
    pub(super) leaf: usize,
    pub(super) slot: usize,
}

pub(super) struct Directory {
    firsts: Vec<u64>,
    leaves: Vec<Leaf>,
    /// For each value of the top bits, and one beyond, the number of leaves that begin below it.
    below: Vec<u32>,
    bits: u32,
    leaf_bytes: usize,
}

impl Directory {
    /// An empty directory; `bits` (1 to 16) of the token select where a search begins.
    pub(super) fn new(bits: u32) -> Directory {
        let mut below = vec![1; (1 << bits) + 1];
        below[0] = 0;
        let leaf = Leaf::new();
        let leaf_bytes = leaf.bytes();
        Directory { firsts: vec![0], leaves: vec![leaf], below, bits, leaf_bytes }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.leaf_bytes
            + self.firsts.capacity() * size_of::<u64>()
            + self.leaves.capacity() * size_of::<Leaf>()
            + self.below.capacity() * size_of::<u32>()
    }

    #[inline]
    pub(super) fn leaves(&self) -> &[Leaf] {
        &self.leaves
    }

    #[inline]
    fn bucket(&self, token: u64) -> usize {
        usize::try_from(token >> (64 - self.bits)).expect("at most 16 bits")
    }

    /// The last leaf that may hold the token.
    #[inline]
    pub(super) fn leaf_of(&self, token: Token) -> usize {
        let bucket = self.bucket(token.0);
        let range = self.below[bucket] as usize..self.below[bucket + 1] as usize;
        let begun = self.firsts[range.clone()].partition_point(|first| *first <= token.0);
        range.start + begun - 1
    }

    /// The leaves that hold the token, several only if it fills them.
    #[inline]
    fn leaves_of(&self, token: Token) -> Range<usize> {
        let last = self.leaf_of(token);
        if !self.is_divided(last, token) {
            return last..last + 1;
        }
        self.firsts[..last].partition_point(|first| *first < token.0)..last + 1
    }

    /// Whether leaves before `last`, the result of [`Directory::leaf_of`], may hold the token too.
    #[inline]
    pub(super) fn is_divided(&self, last: usize, token: Token) -> bool {
        last > 0 && self.firsts[last - 1] == token.0
    }

    /// Position of an entry of this token (`Ok`), or the token's position in its last leaf (`Err`).
    #[inline(always)]
    pub(super) fn search_token(
        &self,
        token: Token,
    ) -> Result<(SlotPosition, ArenaOffset), SlotPosition> {
        let leaf = self.leaf_of(token);
        let spot = SlotPosition { leaf, slot: self.leaves[leaf].seek(token) };
        self.leaves[leaf].at(spot.slot, token).map(|address| (spot, address)).ok_or(spot)
    }

    /// The same, without a search if the slot `guess` contains the token.
    #[inline(always)]
    pub(super) fn find_token(
        &self,
        guess: Option<SlotPosition>,
        token: Token,
    ) -> Result<(SlotPosition, ArenaOffset), SlotPosition> {
        let check =
            |spot: SlotPosition| Some((spot, self.leaves.get(spot.leaf)?.at(spot.slot, token)?));
        match guess.and_then(check) {
            Some(found) => Ok(found),
            None => self.search_token(token),
        }
    }

    /// Position of the entry of this token and key (`Ok`), or where to insert it (`Err`). `order`
    /// compares an entry's key with the one sought, and is called only for entries of this token.
    pub(super) fn find(
        &self,
        token: Token,
        order: impl Fn(ArenaOffset) -> Ordering,
    ) -> Result<(SlotPosition, ArenaOffset), SlotPosition> {
        let leaves = self.leaves_of(token);
        let leaf = if leaves.len() == 1 {
            leaves.start
        } else {
            let begins_before = |leaf: &Leaf| {
                leaf.next(0).is_none_or(|(_, _, address)| order(address) != Ordering::Greater)
            };
            let before = self.leaves[leaves.clone()].partition_point(begins_before);
            leaves.start + before.saturating_sub(1)
        };
        let run = self.leaves[leaf].run(token);
        let (mut low, mut high) = (run.start, run.end);
        while low < high {
            let slot = low.midpoint(high);
            let address = self.leaves[leaf].at(slot, token).expect("inside the run");
            match order(address) {
                Ordering::Less => low = slot + 1,
                Ordering::Greater => high = slot,
                Ordering::Equal => return Ok((SlotPosition { leaf, slot }, address)),
            }
        }
        Err(SlotPosition { leaf, slot: low })
    }

    /// Inserts at the spot returned by `find`. False if space had to be made: call `find` again.
    #[must_use]
    pub(super) fn insert(
        &mut self,
        spot: SlotPosition,
        token: Token,
        address: ArenaOffset,
    ) -> bool {
        let leaf = &mut self.leaves[spot.leaf];
        if leaf.insert(spot.slot, token, address) {
            return true;
        }
        self.leaf_bytes -= leaf.bytes();
        if leaf.len() < LEAF_LEN_MAX {
            leaf.rebuild();
            self.leaf_bytes += leaf.bytes();
            return false;
        }
        let (first, upper) = leaf.split();
        let is_one_token = leaf.at(leaf.seek(first), first).is_some();
        if is_one_token && self.firsts[spot.leaf] != first.0 {
            // Both halves of one token begin with it, and smaller tokens keep an empty leaf.
            let lower = std::mem::replace(leaf, Leaf::new());
            self.leaf_bytes += leaf.bytes();
            self.add(spot.leaf + 1, first, lower);
            self.add(spot.leaf + 2, first, upper);
        } else {
            self.leaf_bytes += leaf.bytes();
            self.add(spot.leaf + 1, first, upper);
        }
        false
    }

    fn add(&mut self, index: usize, first: Token, leaf: Leaf) {
        self.leaf_bytes += leaf.bytes();
        self.firsts.insert(index, first.0);
        self.leaves.insert(index, leaf);
        let bucket = self.bucket(first.0);
        self.below[bucket + 1..].iter_mut().for_each(|count| *count += 1);
    }

    /// Changes the place in a used slot.
    pub(super) fn replace(&mut self, spot: SlotPosition, address: ArenaOffset) {
        self.leaves[spot.leaf].replace(spot.slot, address);
    }

    /// Removes the entries with tokens from `first` to `last` for which `keep` is false; returns
    /// their number.
    pub(super) fn retain(
        &mut self,
        first: Token,
        last: Token,
        mut keep: impl FnMut(Token, ArenaOffset) -> bool,
    ) -> usize {
        let mut gone = 0;
        for index in (self.leaves_of(first).start..self.leaves_of(last).end).rev() {
            let leaf = &mut self.leaves[index];
            self.leaf_bytes -= leaf.bytes();
            gone +=
                leaf.retain(|token, address| token < first || token > last || keep(token, address));
            if leaf.len() > 0 || index == 0 {
                self.leaf_bytes += leaf.bytes();
            } else {
                self.leaves.remove(index);
                let first = self.firsts.remove(index);
                let bucket = self.bucket(first);
                self.below[bucket + 1..].iter_mut().for_each(|count| *count -= 1);
            }
        }
        gone
    }

    /// The first spot with a token at or after this one.
    pub(super) fn seek(&self, token: Token) -> SlotPosition {
        let leaf = self.leaves_of(token).start;
        SlotPosition { leaf, slot: self.leaves[leaf].seek(token) }
    }
}
