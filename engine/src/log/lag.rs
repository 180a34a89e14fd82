//! How long records have waited to become durable in `periodic` mode.
//!
//! Invariant: the reported age is never less than that of the oldest record that a power failure
//! would lose, and at most an eighth of a window more, so that a stalled disk is detected.

use std::collections::VecDeque;

use crate::model::Instant;

/// Grace period beyond two windows, in nanoseconds, for disks that stall briefly.
const GRACE_NANOS: u64 = 100_000_000;

/// Tracks the age of the oldest record that is not durable yet.
pub(super) struct Lag {
    window: u64,
    /// All records appended before this time are durable.
    clean_at: Instant,
    /// Whether nothing was pending at the last call.
    was_clean: bool,
    /// Number of appended records at some later times.
    marks: VecDeque<(u64, Instant)>,
}

impl Lag {
    pub(super) fn new(window: u64) -> Lag {
        Lag { window, clean_at: Instant(0), was_clean: true, marks: VecDeque::new() }
    }

    /// Records the current progress of the log.
    pub(super) fn note(&mut self, now: Instant, appended: u64, durable: u64) {
        if appended <= durable || self.was_clean {
            // The first append wakes the writer at once.
            self.clean_at = now;
            self.marks.clear();
        }
        self.was_clean = appended <= durable;
        while let Some((_, at)) = self.marks.pop_front_if(|(last, _)| *last <= durable) {
            self.clean_at = at;
        }
        let last = self.marks.back().map_or(self.clean_at, |(_, at)| *at);
        if !self.was_clean && now.nanos_since(last) >= self.window / 8 {
            self.marks.push_back((appended, now));
        }
    }

    /// When the oldest pending record will have waited for a window; `None` if nothing is pending.
    pub(super) fn sync_at(&self) -> Option<Instant> {
        (!self.was_clean).then(|| self.clean_at.after_nanos(self.window))
    }

    /// When to start refusing new records unless some become durable first; `None` if nothing is
    /// pending.
    pub(super) fn late_at(&self) -> Option<Instant> {
        let most = self.window.saturating_mul(2).saturating_add(GRACE_NANOS);
        (!self.was_clean).then(|| self.clean_at.after_nanos(most))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn unsynced_writes_are_late_after_two_windows_plus_grace() {
        let mut lag = Lag::new(80 * MS);
        lag.note(Instant(1000 * MS), 10, 10);
        assert_eq!(lag.late_at(), None);
        // Regardless of how long the log was idle.
        lag.note(Instant(5000 * MS), 11, 10);
        assert_eq!(lag.late_at(), Some(Instant(5260 * MS)));
        for at in 1..=100 {
            lag.note(Instant((5000 + at) * MS), 11 + at, 10);
        }
        assert_eq!(lag.late_at(), Some(Instant(5260 * MS)));
        // Everything appended up to 5,050 ms is durable.
        lag.note(Instant(5101 * MS), 200, 65);
        assert_eq!(lag.late_at(), Some(Instant((5050 + 260) * MS)));
        lag.note(Instant(5102 * MS), 200, 200);
        assert_eq!(lag.late_at(), None);
    }
}
