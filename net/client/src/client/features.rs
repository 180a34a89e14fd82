//! The features that can first appear in a later HELLO, of one connection or of all.
//!
//! Invariant: a cluster never withdraws one of them, so the set only grows.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_wire::hello::{FEATURE_COORDINATION, FEATURE_HEDGE, FEATURE_ONCE};

#[derive(Default)]
pub(super) struct LateFeatures(AtomicU64);

impl LateFeatures {
    pub(super) fn of(features: u64) -> LateFeatures {
        // The flags of hedging use the field of idempotency keys.
        let hedging = if features & FEATURE_ONCE != 0 { FEATURE_HEDGE } else { 0 };
        LateFeatures(AtomicU64::new(features & (hedging | FEATURE_COORDINATION)))
    }

    /// Adds the features of a HELLO reply.
    pub(super) fn add(&self, features: u64) {
        let offered = LateFeatures::of(features);
        if self.lacks_any_of(&offered) {
            self.0.fetch_or(offered.get(), Ordering::Relaxed);
        }
    }

    pub(super) fn is_hedging(&self) -> bool {
        self.get() & FEATURE_HEDGE != 0
    }

    pub(super) fn is_coordinating(&self) -> bool {
        self.get() & FEATURE_COORDINATION != 0
    }

    pub(super) fn lacks_any_of(&self, other: &LateFeatures) -> bool {
        other.get() & !self.get() != 0
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
