//! Bounds on the nodes' clocks and timestamps at the times of a history.
//!
//! Invariant: a wrong clock widens the bounds only while a running node uses it, and never beyond what
//! [`Rules`](super::Rules) allows. Timestamps never go backwards, so their bound includes all earlier clocks.

use super::{History, Mark};

/// How far ahead of its clock a node follows a client's floor.
const FLOOR_AHEAD_US_MAX: u64 = 375_000;

/// How far the clocks of the running nodes are ahead of true time, until the next entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffsets {
    pub(crate) since: u64,
    pub(crate) lowest_us: i64,
    pub(crate) highest_us: i64,
}

impl History {
    /// The earliest wall time that a node has between these times, in microseconds.
    pub(crate) fn earliest_wall_us(&self, from: u64, until: u64) -> u64 {
        let periods = self.clock_periods(from, until);
        let walls = periods.map(|(from, _, it)| self.offset_wall_us(from, it.lowest_us));
        walls.min().unwrap_or_else(|| self.offset_wall_us(from, i64::MIN))
    }

    /// The latest wall time that a node has between these times, in microseconds.
    pub(crate) fn latest_wall_us(&self, from: u64, until: u64) -> u64 {
        let periods = self.clock_periods(from, until);
        let walls = periods.map(|(_, until, it)| self.offset_wall_us(until, it.highest_us));
        walls.max().unwrap_or_else(|| self.offset_wall_us(until, i64::MAX))
    }

    /// The greatest timestamp that a node can have assigned by this time, in microseconds.
    pub(crate) fn latest_timestamp_us(&self, time: u64) -> u64 {
        // A shard that replays its log continues above the ceiling in that log.
        let replays = self.marks.iter().filter_map(|mark| match *mark {
            Mark::Crashed { at, .. } | Mark::Killed { at, .. } if at <= time => Some(at),
            Mark::Stood { from, until, .. } if from <= time => Some(until.min(time)),
            _ => None,
        });
        // A history of real processes records neither clocks nor crashes.
        let replay = if self.clocks.is_empty() { Some(time) } else { replays.max() };
        let ceiling_us = replay.map_or(0, |at| self.latest_source_us(at) + self.rules.ahead_us);
        ceiling_us.max(self.latest_source_us(time)) + self.rules.max_offset_us / 2
    }

    /// The latest wall time or floor that a node can have used for a timestamp by this time, in microseconds.
    fn latest_source_us(&self, time: u64) -> u64 {
        let (wall_us, floor) = (self.latest_wall_us(0, time), self.attempts.highest_floor(time));
        floor.wall().0.clamp(wall_us, wall_us + FLOOR_AHEAD_US_MAX)
    }

    /// The start, the end and the offsets of each period between these times.
    fn clock_periods(
        &self,
        from: u64,
        until: u64,
    ) -> impl Iterator<Item = (u64, u64, &ClockOffsets)> {
        let first = self.clocks.partition_point(|it| it.since < from).saturating_sub(1);
        let clocks = &self.clocks[first..];
        let ends = clocks.iter().skip(1).map(|it| it.since).chain([u64::MAX]);
        let periods = clocks.iter().zip(ends).take_while(move |(it, _)| it.since <= until);
        periods.map(move |(it, end)| (it.since.max(from), end.min(until), it))
    }

    fn offset_wall_us(&self, time: u64, offset_us: i64) -> u64 {
        let limit_us = (self.rules.skew_us + self.rules.max_offset_us).cast_signed();
        self.rules.wall_us(time).saturating_add_signed(offset_us.clamp(-limit_us, limit_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Mode, Rules};

    #[test]
    fn wrong_clock_widens_the_bounds_only_while_it_is_in_use() {
        let rules = Rules { skew_us: 9_000, wall_at_zero_us: 0, ..Rules::of(Mode::Lww) };
        let mut history = History::new(rules);
        let offsets = |(since, highest_us)| ClockOffsets { since, lowest_us: 0, highest_us };
        history.clocks = [(0, 0), (10_000, 9_000), (20_000, 0)].map(offsets).into();
        assert_eq!(history.latest_wall_us(0, 5_000), 5);
        assert_eq!(history.latest_wall_us(0, 30_000), 9_020);
        assert_eq!(history.latest_wall_us(25_000, 30_000), 30);
        assert_eq!(history.earliest_wall_us(15_000, 30_000), 15);
    }
}
