//! How fast partitions move, and how long the rest will take.
//!
//! Invariant: it covers what one node has seen since the moves began, or since its start. Overlapping
//! changes of members count as one. Pure.

use annulus_engine::model::Instant;

/// A shorter time without a finished move is no stall, in nanoseconds.
const STALL_NANOS_MIN: u64 = 30_000_000_000;

/// Estimates the rate and the remaining time of the partition moves in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    began: Instant,
    /// When `left` last changed.
    changed: Instant,
    /// The longest recent time between two changes. Each change halves the older ones.
    pause_nanos: u64,
    /// Partitions that have finished their move.
    pub moved: usize,
    /// Partitions that have not.
    pub left: usize,
}

impl Progress {
    /// Records how many partitions are left.
    pub fn note(&mut self, now: Instant, left: usize) {
        if self.left == 0 {
            *self = Progress { began: now, changed: now, ..Progress::default() };
        }
        if left != self.left {
            self.pause_nanos = now.nanos_since(self.changed).max(self.pause_nanos / 2);
            self.changed = now;
        }
        self.moved += self.left.saturating_sub(left);
        self.left = left;
    }

    /// Whether no move has finished for much longer than usual, so that the rate predicts nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stalled(&self, now: Instant) -> bool {
        now.nanos_since(self.changed) > STALL_NANOS_MIN.max(self.pause_nanos.saturating_mul(4))
    }

    /// The time taken so far, in nanoseconds, and that for the rest at the same rate. None while none has
    /// moved, or nothing is left.
    #[must_use]
    pub fn nanos(&self, now: Instant) -> Option<(u64, u64)> {
        let (moved, left) = (self.moved as u64, self.left as u64);
        let taken = now.nanos_since(self.began);
        (moved > 0 && left > 0).then(|| (taken, (taken / moved).saturating_mul(left)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_extrapolates_progress_and_changes_accumulate() {
        let mut progress = Progress::default();
        progress.note(Instant(100), 40);
        assert_eq!(progress.nanos(Instant(200)), None, "nothing to judge by");
        progress.note(Instant(200), 30);
        assert_eq!(progress.nanos(Instant(200)), Some((100, 300)));
        progress.note(Instant(300), 60);
        assert_eq!((progress.moved, progress.left), (10, 60), "somebody else has joined");
        progress.note(Instant(400), 0);
        assert_eq!((progress.moved, progress.nanos(Instant(500))), (70, None));
        progress.note(Instant(900), 5);
        assert_eq!((progress.moved, progress.left), (0, 5), "another change");
    }
}
