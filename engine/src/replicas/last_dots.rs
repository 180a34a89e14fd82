//! The last dot of up to three origins of each partition, in one cache line per partition.
//!
//! A seen-set lies three pointers away and is shared with its readers, but nearly every write only continues the last
//! run of its origin. Such a write changes this line alone, and the set is updated when it is next read.
//!
//! Invariant: for each origin in a line, the partition has seen every dot from the set's last one up to the line's, and
//! none above it. So the line must be written to the set before anything else changes the set, and reloaded afterwards.

use std::cell::Cell;

use crate::model::seen::SeenSet;
use crate::model::{Dot, OriginId, Timestamp};

/// Origins in a line: the usual number of replicas.
const ORIGINS: usize = 3;

/// The line of one partition.
#[derive(Clone, Debug, Default)]
#[repr(align(64))]
pub(super) struct LastDots {
    origins: [OriginId; ORIGINS],
    /// Zero in an unused slot.
    sequences: [u64; ORIGINS],
    stamps: [Timestamp; ORIGINS],
    /// Whether the line contains dots that the set lacks.
    is_ahead: Cell<bool>,
}

const _: () = assert!(size_of::<LastDots>() == 64);

impl LastDots {
    /// Whether the partition has seen the dot. `None` if only the set knows.
    #[inline]
    pub(super) fn contains(&self, dot: Dot) -> Option<bool> {
        let last = self.sequences[self.slot_of(dot.origin)?];
        (dot.sequence >= last).then_some(dot.sequence == last)
    }

    /// Adds the dot if it is the last one of its origin, or the next. Returns whether the line contains it now.
    #[inline]
    pub(super) fn advance(&mut self, dot: Dot, stamp: Timestamp) -> bool {
        let Some(slot) = self.slot_of(dot.origin) else { return false };
        if self.sequences[slot].checked_add(1) == Some(dot.sequence) {
            (self.sequences[slot], self.stamps[slot]) = (dot.sequence, stamp);
            self.is_ahead.set(true);
        }
        self.sequences[slot] == dot.sequence
    }

    /// Whether the set must be updated by [`LastDots::write_to`] before it is used.
    #[inline]
    pub(super) fn is_ahead(&self) -> bool {
        self.is_ahead.get()
    }

    /// Adds the line's dots to the partition's set.
    pub(super) fn write_to(&self, set: &mut SeenSet) {
        self.copy_to(set);
        self.is_ahead.set(false);
    }

    /// Adds the line's dots to a copy of the partition's set.
    #[inline]
    pub(super) fn copy_to(&self, set: &mut SeenSet) {
        for slot in (0..ORIGINS).filter(|slot| self.sequences[*slot] != 0) {
            let last = Dot { origin: self.origins[slot], sequence: self.sequences[slot] };
            set.extend_last_run(last, self.stamps[slot]);
        }
    }

    /// Loads an origin from the set, in place of the one that has not written for longest.
    pub(super) fn load(&mut self, origin: OriginId, set: &SeenSet) {
        debug_assert!(!self.is_ahead());
        let oldest = || (0..ORIGINS).min_by_key(|slot| self.stamps[*slot]).unwrap_or(0);
        let (slot, seen) = (self.slot_of(origin).unwrap_or_else(oldest), set.of(origin));
        self.origins[slot] = origin;
        (self.sequences[slot], self.stamps[slot]) = (seen.last(), seen.last_stamp());
    }

    /// Loads the line's origins again, after the set has changed.
    pub(super) fn reload(&mut self, set: &SeenSet) {
        for slot in 0..ORIGINS {
            if self.sequences[slot] != 0 {
                self.load(self.origins[slot], set);
            }
        }
    }

    #[inline]
    fn slot_of(&self, origin: OriginId) -> Option<usize> {
        (0..ORIGINS).find(|slot| self.origins[*slot] == origin && self.sequences[*slot] != 0)
    }
}
