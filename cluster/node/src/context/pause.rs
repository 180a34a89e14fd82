//! Notices that this shard has not run for a while, for example because its process or its host was suspended.
//!
//! During a pause, a client gives up on a write and continues with later writes through other nodes. With a timestamp
//! from after the pause, the old write would replace those. An absolute deadline prevents that, but earlier drivers
//! send only a timeout, and Redis clients send nothing. The front ends therefore refuse what may have waited too long.
//!
//! Invariant: the *backlog* of a pause, the time in which the shard reads what has accumulated, is bounded. Outside of
//! it, no write that arrives is refused because of a pause.

use std::cell::Cell;

use annulus_engine::model::Instant;

use crate::timeouts::{LONG_PAUSE_NANOS_MIN, PAUSE_NANOS_MIN};

/// The backlog of a shard that stays busy lasts for this time, and for this many loop iterations: a connection in the
/// accept queue needs several before its bytes are read.
const BACKLOG_NANOS: u64 = 250_000_000;
const BACKLOG_ITERATIONS: u32 = 4;
/// The backlog of a shard that runs out of work lasts at least this long, in nanoseconds.
const BACKLOG_NANOS_MIN: u64 = 20_000_000;

/// Message of the refusal.
pub(crate) const WAS_PAUSED: &str =
    "the node that has the key was paused, so the write was not started; send it again";

/// Detects pauses of a shard from the time between its loop iterations. Tasks share it with the event loop.
#[derive(Debug, Default)]
pub(crate) struct PauseDetector {
    last_iteration: Cell<Option<Instant>>,
    backlog: Cell<Option<Backlog>>,
    /// The end of the last long pause.
    resumed_at: Cell<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Backlog {
    paused_at: Instant,
    resumed_at: Instant,
    iterations: u32,
    /// The last loop iteration found nothing to read.
    is_drained: bool,
}

impl Backlog {
    fn pause_nanos(self) -> u64 {
        self.resumed_at.nanos_since(self.paused_at)
    }

    fn is_over(self, now: Instant) -> bool {
        let nanos = now.nanos_since(self.resumed_at);
        (self.is_drained && nanos >= BACKLOG_NANOS_MIN)
            || (self.iterations >= BACKLOG_ITERATIONS && nanos >= BACKLOG_NANOS)
    }
}

impl PauseDetector {
    /// Called at the beginning of each loop iteration.
    #[inline]
    pub(crate) fn tick(&self, now: Instant) {
        let last = self.last_iteration.replace(Some(now)).unwrap_or(now);
        let gap_nanos = now.nanos_since(last);
        if gap_nanos < PAUSE_NANOS_MIN && self.backlog.get().is_none() {
            return;
        }
        if gap_nanos >= LONG_PAUSE_NANOS_MIN {
            self.resumed_at.set(now);
        }
        // A short pause must not end the backlog of a longer one.
        let earlier = self.backlog.get().filter(|it| {
            !it.is_over(now) && (gap_nanos < PAUSE_NANOS_MIN || gap_nanos < it.pause_nanos())
        });
        self.backlog.set(match earlier {
            Some(it) => Some(Backlog { iterations: it.iterations + 1, is_drained: false, ..it }),
            None => (gap_nanos >= PAUSE_NANOS_MIN).then_some(Backlog {
                paused_at: last,
                resumed_at: now,
                iterations: 1,
                is_drained: false,
            }),
        });
    }

    /// This loop iteration has found no work.
    #[inline]
    pub(crate) fn note_idle(&self) {
        // The first iteration may have polled its sockets before the pause.
        if let Some(backlog) = self.backlog.get().filter(|it| it.iterations > 1) {
            self.backlog.set(Some(Backlog { is_drained: true, ..backlog }));
        }
    }

    /// When the next loop iteration is due, so that the backlog of an idle shard ends.
    #[inline]
    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Instant> {
        self.backlog.get().map(|_| now.after_nanos(BACKLOG_NANOS_MIN / 4))
    }

    /// How long a message that is read now may have waited because of a pause; 0 outside of a backlog.
    #[inline]
    pub(crate) fn backlog_nanos(&self, now: Instant) -> u64 {
        self.backlog.get().map_or(0, |it| now.nanos_since(it.paused_at))
    }

    /// Whether a message that is read now may have waited through a long pause.
    #[inline]
    pub(crate) fn is_after_long_pause(&self) -> bool {
        self.backlog.get().is_some_and(|it| it.pause_nanos() >= LONG_PAUSE_NANOS_MIN)
    }

    /// Whether there was a long pause between these times. It may have ended within the current loop iteration.
    #[inline]
    pub(crate) fn has_interrupted(&self, began: Instant, now: Instant) -> bool {
        let is_iteration_long = |last| now.nanos_since(last) >= LONG_PAUSE_NANOS_MIN;
        began < self.resumed_at.get() || self.last_iteration.get().is_some_and(is_iteration_long)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant(millis * 1_000_000)
    }

    fn after(ticks: &[u64]) -> PauseDetector {
        let pauses = PauseDetector::default();
        ticks.iter().for_each(|millis| pauses.tick(at(*millis)));
        pauses
    }

    #[test]
    fn idle_or_slow_shard_is_not_paused() {
        let pauses = after(&[1_000, 1_200, 1_590, 1_980]);
        assert_eq!(pauses.backlog_nanos(at(1_980)), 0);
        assert!(!pauses.has_interrupted(at(1_000), at(1_980)));
    }

    #[test]
    fn backlog_outlasts_slow_iterations_but_is_bounded() {
        let pauses = after(&[0, 5_000, 5_500, 6_000, 6_010]);
        assert!(pauses.is_after_long_pause());
        pauses.tick(at(6_020));
        assert_eq!(pauses.backlog_nanos(at(6_020)), 0);
        assert!(pauses.has_interrupted(at(0), at(6_020)));
        assert!(!pauses.has_interrupted(at(5_000), at(6_020)));
    }

    #[test]
    fn backlog_ends_early_when_the_shard_is_idle() {
        let pauses = after(&[0, 5_000]);
        pauses.note_idle();
        pauses.tick(at(5_030));
        assert!(pauses.is_after_long_pause());
        pauses.note_idle();
        pauses.tick(at(5_031));
        assert!(!pauses.is_after_long_pause());
    }
}
