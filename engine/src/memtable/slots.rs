//! One leaf of the memtable: slots `(token, address)` in token order, with gaps to insert into.
//!
//! A slot's home is its token's position between the leaf's first and last token, scaled to the
//! number of slots. This is linear probing with an order-preserving hash function, so a lookup
//! touches one or two cache lines like a hash table's, and iteration over the slots is sorted.
//!
//! Invariants: used slots are in token order (the caller orders equal tokens by key); every used
//! slot lies at or after its home with no free slot between; the last slot is free. A leaf holds at
//! most `LEAF_LEN_MAX` slots, so for any tokens no operation costs more than a pass over 12 KiB of used slots.
//! Gaps at predicted positions are from ALEX (Ding et al., SIGMOD 2020, 4).

use std::ops::Range;

use super::arena::ArenaOffset;
use crate::model::Token;
use crate::prefetch;

/// Most used slots of a leaf. Larger leaves make the directory smaller and a split longer.
pub(super) const LEAF_LEN_MAX: usize = 1024;

/// A key has the same token in every namespace, so runs of up to this many equal tokens are common.
pub(super) const SHORT_RUN_LEN: usize = 4;

/// Twelve bytes, so that a cache line holds five.
#[derive(Clone, Copy)]
struct Slot {
    token_low: u32,
    token_high: u32,
    address: ArenaOffset,
}

impl Slot {
    /// Never sorts before a token, so that a search need not check whether a slot is free.
    const FREE: Slot =
        Slot { token_low: u32::MAX, token_high: u32::MAX, address: ArenaOffset::NONE };

    #[expect(clippy::cast_possible_truncation, reason = "the token is cut in two halves")]
    fn new(token: Token, address: ArenaOffset) -> Slot {
        Slot { token_low: token.0 as u32, token_high: (token.0 >> 32) as u32, address }
    }

    #[inline]
    fn is_free(&self) -> bool {
        self.address == ArenaOffset::NONE
    }

    #[inline]
    fn token(&self) -> Token {
        Token(u64::from(self.token_high) << 32 | u64::from(self.token_low))
    }
}

pub(super) struct Leaf {
    slots: Vec<Slot>,
    len: usize,
    homes: SlotMapping,
}

/// Maps tokens to homes: a line through the first and the last token at the last rebuild.
struct SlotMapping {
    first: u64,
    span: u64,
    shift: u32,
    /// Slots for each token, times 2^32.
    slope: u64,
}

impl SlotMapping {
    fn new(first: Token, last: Token, count: usize) -> SlotMapping {
        let span = last.0 - first.0;
        let shift = (64 - span.leading_zeros()).saturating_sub(32);
        SlotMapping {
            first: first.0,
            span,
            shift,
            slope: ((count as u64) << 32) / ((span >> shift) + 1),
        }
    }

    /// Monotone, and below the `count` it was built for.
    #[inline]
    fn home(&self, token: Token) -> usize {
        let distance = token.0.saturating_sub(self.first).min(self.span);
        usize::try_from(((distance >> self.shift) * self.slope) >> 32).expect("32 bits remain")
    }
}

impl Leaf {
    pub(super) fn new() -> Leaf {
        Leaf::build(&[])
    }

    /// Builds a leaf from sorted slots, three quarters full.
    fn build(sorted: &[Slot]) -> Leaf {
        let homes_count = sorted.len() + sorted.len() / 3 + 4;
        let tail = 4 + sorted.len() / 64;
        let (first, last) = match sorted {
            [] => (Token::MIN, Token::MAX),
            [only] => (only.token(), only.token()),
            [first, .., last] => (first.token(), last.token()),
        };
        let homes = SlotMapping::new(first, last, homes_count);
        // Tokens clustered near the end are pushed beyond the last home.
        let end = sorted.iter().fold(0, |end, slot| homes.home(slot.token()).max(end) + 1);
        let mut slots = Vec::with_capacity(end.max(homes_count) + tail);
        for slot in sorted {
            slots.resize(homes.home(slot.token()).max(slots.len()), Slot::FREE);
            slots.push(*slot);
        }
        slots.resize(slots.capacity(), Slot::FREE);
        Leaf { slots, len: sorted.len(), homes }
    }

    /// Used slots.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Bytes allocated in addition to the leaf itself, with the allocator's overhead.
    pub(super) fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>() + 16
    }

    /// The first slot at or after the token's home that does not sort before the token: where the
    /// token is, or where to insert it.
    ///
    /// From the home on, slots before the token come first: what lies beyond a free slot has a
    /// later home, hence a greater token. So the search may count comparisons, four at a time
    /// without a branch, or bisect.
    #[inline]
    pub(super) fn seek(&self, token: Token) -> usize {
        let mut at = self.homes.home(token);
        for _ in 0..4 {
            let Some(window) = self.slots.get(at..at + 4) else { break };
            let before = window.iter().map(|slot| usize::from(slot.token() < token)).sum::<usize>();
            at += before;
            if before < 4 {
                return at;
            }
        }
        at + self.slots[at..].partition_point(|slot| slot.token() < token)
    }

    /// Prefetches the slots that a search for the token usually compares.
    #[inline]
    pub(super) fn prefetch(&self, token: Token) {
        prefetch::lines(&self.slots[self.homes.home(token)..], 2);
    }

    /// The entry of this slot, if it is used and has the token.
    #[inline]
    pub(super) fn at(&self, at: usize, token: Token) -> Option<ArenaOffset> {
        let slot = self.slots.get(at)?;
        (!slot.is_free() && slot.token() == token).then_some(slot.address)
    }

    /// The entry of this slot, if there is such a slot and it is used.
    #[inline]
    pub(super) fn peek(&self, at: usize) -> Option<ArenaOffset> {
        self.slots.get(at).map(|slot| slot.address).filter(|address| *address != ArenaOffset::NONE)
    }

    /// Changes the place in a used slot.
    pub(super) fn replace(&mut self, at: usize, address: ArenaOffset) {
        debug_assert!(!self.slots[at].is_free());
        self.slots[at].address = address;
    }

    /// The slots with this token: an empty range at the insert position if there are none.
    pub(super) fn run(&self, token: Token) -> Range<usize> {
        let start = self.seek(token);
        let is_other = |slot: &Slot| slot.is_free() || slot.token() != token;
        let rest = &self.slots[start..];
        // Bisecting would touch cache lines all over the leaf.
        let short = rest.iter().take(SHORT_RUN_LEN + 1).position(is_other);
        start..start + short.unwrap_or_else(|| rest.partition_point(|slot| !is_other(slot)))
    }

    /// Inserts before slot `at`, which is in the run of the token or at its end. False, with
    /// nothing changed, if the leaf must be rebuilt or split first.
    #[must_use]
    pub(super) fn insert(&mut self, at: usize, token: Token, address: ArenaOffset) -> bool {
        if self.len >= LEAF_LEN_MAX || (self.len + 1) * 8 > self.slots.len() * 7 {
            return false;
        }
        let Some(run) = self.slots[at..].iter().position(Slot::is_free) else { return false };
        let free = at + run;
        if free + 1 == self.slots.len() {
            return false;
        }
        self.slots.copy_within(at..free, at + 1);
        self.slots[at] = Slot::new(token, address);
        self.len += 1;
        true
    }

    fn sorted(&self) -> Vec<Slot> {
        self.slots.iter().filter(|slot| !slot.is_free()).copied().collect()
    }

    /// Distributes the slots over more space, so that an insert succeeds.
    pub(super) fn rebuild(&mut self) {
        *self = Leaf::build(&self.sorted());
    }

    /// Splits a leaf of two slots or more and returns the upper half with its first token. The
    /// split is at the token boundary nearest to the middle; only a leaf of a single token is split
    /// inside it.
    pub(super) fn split(&mut self) -> (Token, Leaf) {
        let sorted = self.sorted();
        let middle = sorted.len() / 2;
        let changes = |at: &usize| sorted[*at - 1].token() != sorted[*at].token();
        let below = (1..=middle).rev().find(changes);
        let above = (middle..sorted.len()).find(changes);
        let cut = match (below, above) {
            (Some(below), Some(above)) if middle - below > above - middle => above,
            (Some(below), _) => below,
            (None, above) => above.unwrap_or(middle),
        };
        let (lower, upper) = sorted.split_at(cut);
        *self = Leaf::build(lower);
        (upper[0].token(), Leaf::build(upper))
    }

    /// Keeps the entries for which `keep` holds; returns the number of those removed.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(Token, ArenaOffset) -> bool) -> usize {
        let mut sorted = self.sorted();
        sorted.retain(|slot| keep(slot.token(), slot.address));
        let gone = self.len - sorted.len();
        if gone > 0 {
            *self = Leaf::build(&sorted);
        }
        gone
    }

    /// The first used slot at or after `from`: its index and content.
    #[inline]
    pub(super) fn next(&self, from: usize) -> Option<(usize, Token, ArenaOffset)> {
        let skipped = self.slots.get(from..)?.iter().position(|slot| !slot.is_free())?;
        let slot = &self.slots[from + skipped];
        Some((from + skipped, slot.token(), slot.address))
    }

    /// The last used slot before `end`, which may lie beyond all slots: its index and content.
    #[inline]
    pub(super) fn previous(&self, end: usize) -> Option<(usize, Token, ArenaOffset)> {
        let at =
            self.slots[..end.min(self.slots.len())].iter().rposition(|slot| !slot.is_free())?;
        Some((at, self.slots[at].token(), self.slots[at].address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn check(leaf: &Leaf) {
        assert!(leaf.slots.last().unwrap().is_free());
        let mut last = Token::MIN;
        let mut used = 0;
        for (at, slot) in leaf.slots.iter().enumerate().filter(|(_, slot)| !slot.is_free()) {
            assert!(last <= slot.token());
            last = slot.token();
            used += 1;
            let home = leaf.homes.home(slot.token());
            assert!(home <= at && leaf.slots[home..at].iter().all(|slot| !slot.is_free()));
        }
        assert_eq!(used, leaf.len());
    }

    fn fill(tokens: &[u64]) -> Leaf {
        let mut leaf = Leaf::new();
        for (i, token) in tokens.iter().enumerate() {
            let (token, address) = (Token(*token), ArenaOffset(u32::try_from(i).unwrap() + 1));
            if !leaf.insert(leaf.run(token).end, token, address) {
                leaf.rebuild();
                assert!(leaf.insert(leaf.run(token).end, token, address));
            }
            check(&leaf);
        }
        leaf
    }

    /// Tokens spread out, clustered at a few spots, equal, and at the ends.
    fn tokens() -> impl Strategy<Value = Vec<u64>> {
        let token = prop_oneof![
            any::<u64>(),
            (0u64..4, 0u64..20).prop_map(|(spot, near)| (spot << 62) | near),
            Just(u64::MAX),
        ];
        prop::collection::vec(token, 0..200)
    }

    proptest! {
        #[test]
        fn tokens_are_kept_sorted_and_found(tokens in tokens()) {
            let leaf = fill(&tokens);
            let mut wanted: Vec<(u64, u32)> = tokens.iter().zip(1..).map(|(t, i)| (*t, i)).collect();
            wanted.sort_unstable();
            let (mut at, mut found) = (0, Vec::new());
            while let Some((slot, token, address)) = leaf.next(at) {
                found.push((token.0, address.0));
                at = slot + 1;
            }
            prop_assert_eq!(found, wanted);
            for token in tokens {
                prop_assert!(leaf.at(leaf.seek(Token(token)), Token(token)).is_some());
            }
        }

        #[test]
        fn split_keeps_equal_tokens_together_unless_all_are_equal(tokens in tokens()) {
            prop_assume!(tokens.len() > 1);
            let mut lower = fill(&tokens);
            let (first, upper) = lower.split();
            check(&lower);
            check(&upper);
            prop_assert_eq!(lower.len() + upper.len(), tokens.len());
            prop_assert!(lower.len() > 0 && upper.len() > 0);
            prop_assert_eq!(upper.next(0).unwrap().1, first);
            let all_equal = tokens.iter().all(|token| *token == tokens[0]);
            prop_assert_eq!(lower.at(lower.seek(first), first).is_some(), all_equal);
        }
    }

    #[test]
    fn slots_stay_at_least_two_thirds_full() {
        let mut state = 1u64;
        let tokens: Vec<u64> = (0..LEAF_LEN_MAX)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                Token(state).remix()
            })
            .collect();
        for len in (50..=LEAF_LEN_MAX).step_by(10) {
            let leaf = fill(&tokens[..len]);
            assert!(leaf.slots.capacity() * 2 <= len * 3, "{} for {len}", leaf.slots.capacity());
        }
    }
}
