//! The clock by which cursors and tombstones age. It stops while this shard can issue no newer cursor, so a reader that
//! waits for a crashed node keeps its cursor, and it catches up gradually, so the reader has time to continue.
//!
//! Invariant: this replica lacks no tombstone above the clock less the retention.
//!
//! - It purges only below that horizon. The clock never goes back, and starts above every clock of earlier boot epochs.
//! - No other replica purges a tombstone before this one has announced it, so catch-up misses none.
//! - A move, a new data directory and a rebuild copy data from a replica that may have purged more. That replica's horizon
//!   is below a promise of this shard, so the clock equals the shard's hybrid clock during a copy.

use annulus_engine::model::{Instant, Timestamp, WallMicros};

use crate::timeouts::STALL_US;

/// How many times faster than real time the clock catches up.
const CATCH_UP_SPEED: u64 = 2;

/// What limits the clock.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// The timestamp of the newest cursor that the shard can issue.
    Cursor(Timestamp),
    /// Nothing may: the shard copies data, or has no reason to keep tombstones longer.
    Present,
}

#[derive(Debug)]
pub(super) struct AgingClock {
    time: Timestamp,
    advanced_at: Instant,
    is_behind: bool,
    /// A copy may have continued after the last step.
    was_at_present: bool,
}

impl AgingClock {
    /// `floor` is that of the shard; zero in a new data directory.
    pub(super) fn new(floor: Timestamp, now: Instant) -> AgingClock {
        let is_new = floor == Timestamp::ZERO;
        AgingClock { time: floor, advanced_at: now, is_behind: !is_new, was_at_present: is_new }
    }

    /// The time for the check of a cursor. `clock` is the shard's hybrid clock.
    pub(super) fn read(&self, clock: Timestamp) -> Timestamp {
        if self.is_behind { self.time } else { clock }
    }

    /// Returns the time for the purge of tombstones. No later [`AgingClock::read`] is below it.
    pub(super) fn advance(&mut self, now: Instant, clock: Timestamp, pace: Pace) -> Timestamp {
        let after = |time: Timestamp, micros| Timestamp::new(WallMicros(time.wall().0 + micros), 0);
        let elapsed_us = now.nanos_since(self.advanced_at) / 1000;
        let limit = match pace {
            Pace::Cursor(newest) if self.is_behind => {
                after(newest, STALL_US).min(after(self.time, CATCH_UP_SPEED * elapsed_us))
            }
            Pace::Cursor(newest) if !self.was_at_present => after(newest, STALL_US),
            Pace::Cursor(_) | Pace::Present => clock,
        };
        self.time = self.time.max(limit.min(clock));
        (self.advanced_at, self.is_behind) = (now, self.time < clock);
        self.was_at_present = matches!(pace, Pace::Present);
        self.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aging_stops_with_the_cursor_and_catches_up_at_double_speed_unless_data_is_copied() {
        let at = |seconds: u64| Timestamp::new(WallMicros(seconds * 1_000_000), 0);
        let mut aging = AgingClock::new(at(100), Instant(0));
        for (now, pace, expected) in [
            (101, Pace::Cursor(at(100)), 101),
            (130, Pace::Cursor(at(100)), 105),
            (131, Pace::Cursor(at(130)), 107),
            (132, Pace::Cursor(Timestamp::ZERO), 107),
            (133, Pace::Present, 133),
            (134, Pace::Cursor(at(100)), 134),
            (135, Pace::Cursor(at(100)), 134),
        ] {
            let time = aging.advance(Instant((now - 100) * 1_000_000_000), at(now), pace);
            assert_eq!((time, aging.read(at(now))), (at(expected), at(expected)), "at {now} s");
        }
    }
}
