//! Bounds on the nodes' clocks and timestamps at the times of a history.
//!
//! Invariant: a wrong clock widens the bounds only while a running node uses it, and never beyond what
//! [`Rules`](super::Rules) allows. Timestamps never go backwards, so their bound includes all earlier clocks.
//! The TTLs of linearizable keys have narrower bounds, which the injected faults of a single node never widen.

use std::collections::BTreeMap;

use super::{History, Mark, Mode};

/// How far ahead of its clock a node follows a client's floor.
const FLOOR_AHEAD_US_MAX: u64 = 375_000;
/// How far apart two clocks may be for the earlier one to keep a value live, while the third replica is late.
const EXPIRY_GRACE_US: u64 = 2_000_000;

/// How far the clocks of the running nodes are ahead of true time, until the next entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffsets {
    pub(crate) since: u64,
    pub(crate) lowest_us: i64,
    pub(crate) highest_us: i64,
}

/// The errors that the test has injected into the clocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClockFaults {
    /// By node: the lowest and the highest offset from true time that its faults can cause, in microseconds.
    errors: BTreeMap<u32, (i64, i64)>,
    /// Whether the format version promises that a majority outvotes one wrong clock.
    pub(crate) are_outvoted: bool,
}

impl ClockFaults {
    pub(crate) fn set(&mut self, node: u32, offset_us: i64) {
        let (lowest, highest) = self.errors.entry(node).or_default();
        (*lowest, *highest) = (offset_us.min(*lowest), offset_us.max(*highest));
    }

    /// The shift adds to any time that the node has kept or adopted.
    pub(crate) fn shift(&mut self, node: u32, micros: i64) {
        let (lowest, highest) = self.errors.get(&node).copied().unwrap_or_default();
        self.set(node, lowest + micros);
        self.set(node, highest + micros);
    }

    /// The greatest error that two nodes share, in the direction that `error_of` measures.
    fn second_greatest_us(&self, error_of: fn(&(i64, i64)) -> i64) -> u64 {
        let mut errors: Vec<_> = self.errors.values().map(error_of).collect();
        errors.sort_unstable();
        errors.into_iter().nth_back(1).map_or(0, i64::unsigned_abs)
    }
}

impl History {
    /// The earliest time at which the TTL of a put can start, if the put is applied between these times.
    pub(crate) fn earliest_ttl_start_us(&self, key: u32, from: u64, until: u64) -> u64 {
        let behind_us = self.outvoted_error_us(key, |(lowest, _)| -lowest);
        let bound = behind_us.map_or(0, |it| self.rules.wall_us(from).saturating_sub(it));
        self.earliest_wall_us(from, until).max(bound)
    }

    /// The latest expiry time that must count as reached in a call between these times.
    pub(crate) fn reached_expiry_us(&self, key: u32, from: u64, until: u64) -> u64 {
        let behind_us = self.outvoted_error_us(key, |(lowest, _)| -lowest);
        let bound =
            behind_us.map_or(0, |it| self.rules.wall_us(from).saturating_sub(it + EXPIRY_GRACE_US));
        self.earliest_wall_us(from, until).max(bound)
    }

    /// The latest expiry time that can count as reached between these times.
    pub(crate) fn latest_expiry_us(&self, key: u32, from: u64, until: u64) -> u64 {
        let ahead_us = self.outvoted_error_us(key, |(_, highest)| *highest);
        let bound = ahead_us.map_or(u64::MAX, |it| self.rules.wall_us(until) + it);
        self.latest_wall_us(from, until).min(bound)
    }

    /// If no single clock decides the key's TTLs: the error that remains. A node can follow a clock that is within the
    /// allowed offset of its own.
    fn outvoted_error_us(&self, key: u32, error_of: fn(&(i64, i64)) -> i64) -> Option<u64> {
        let mut topologies = self.placement.until(key, u64::MAX);
        let is_outvoted = self.rules.mode == Mode::Register
            && self.clock_faults.are_outvoted
            && self.rules.replicas >= 3
            && topologies.all(|(topology, partition)| topology.replicas(partition).len() >= 3);
        is_outvoted
            .then(|| self.clock_faults.second_greatest_us(error_of) + self.rules.max_offset_us)
    }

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
    use crate::history::Rules;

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
