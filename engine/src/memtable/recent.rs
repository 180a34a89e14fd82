//! The slots in which a prefetch has recently found tokens, so that the read or insert that follows needs no search.
//!
//! Invariant: a position is only a guess. The memtable uses it only if that slot still contains the token, so nothing
//! here is ever invalidated.

use std::cell::Cell;

use super::directory::SlotPosition;
use crate::model::Token;

/// The table has several entries for each key that is prefetched at once, and fills one page.
const BITS: u32 = 9;

#[derive(Clone, Copy, Default)]
struct Entry {
    /// Low bits of the token: checking the slot of another token would be a cache miss.
    tag: u16,
    slot: u16,
    leaf: u32,
}

/// Positions by token. A later token may replace an earlier one.
pub(crate) struct RecentSlots(Box<[Cell<Entry>; 1 << BITS]>);

impl RecentSlots {
    pub(crate) fn new() -> RecentSlots {
        RecentSlots(Box::new(std::array::from_fn(|_| Cell::default())))
    }

    #[inline]
    pub(super) fn set(&self, token: Token, spot: SlotPosition) {
        if let (Ok(leaf), Ok(slot)) = (u32::try_from(spot.leaf), u16::try_from(spot.slot)) {
            self.0[token.slot(BITS)].set(Entry { tag: tag(token), slot, leaf });
        }
    }

    #[inline]
    pub(super) fn get(&self, token: Token) -> Option<SlotPosition> {
        let Entry { tag: found, slot, leaf } = self.0[token.slot(BITS)].get();
        (found == tag(token)).then_some(SlotPosition { leaf: leaf as usize, slot: slot.into() })
    }
}

#[inline]
fn tag(token: Token) -> u16 {
    let [first, second, ..] = token.0.to_le_bytes();
    u16::from_le_bytes([first, second])
}
