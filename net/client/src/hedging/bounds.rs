//! The client's floor, and its estimates of the shards' timestamps, from which `lww` writes take their bounds.
//!
//! Invariant: until it lapses, the floor is at least every acknowledged timestamp, and every cap of a call that has
//! ended with an unknown outcome. A wrong estimate only costs a refusal.

use std::collections::BTreeMap;

use annulus_model::{Instant, OriginId, Timestamp};
use annulus_wire::hello::Replica;

use super::MS;

/// After this time, the clock of every node has passed a timestamp.
const FLOOR_NANOS: u64 = 2_000 * MS;
const TICKS_PER_MICROSECOND: u64 = 1 << 12;

/// A timestamp of a server, and the client's time for it.
#[derive(Clone, Copy, Default)]
struct Reading {
    timestamp: Timestamp,
    at: Instant,
}

#[derive(Default)]
pub(super) struct Timestamps {
    wall: Reading,
    by_shard: BTreeMap<(OriginId, u32), Reading>,
    floor: Reading,
    rerouting_until: Instant,
}

impl Reading {
    fn extrapolate(self, now: Instant) -> Timestamp {
        advanced(self.timestamp, now.nanos_since(self.at))
    }
}

impl Timestamps {
    pub(super) fn set_wall(&mut self, wall_us: u64, now: Instant) {
        self.wall = Reading {
            timestamp: Timestamp(wall_us.saturating_mul(TICKS_PER_MICROSECOND)),
            at: now,
        };
    }

    pub(super) fn wall_us(&self, now: Instant) -> u64 {
        self.wall.extrapolate(now).wall().0
    }

    pub(super) fn record(&mut self, replica: Replica, timestamp: Timestamp, at: Instant) {
        self.by_shard.insert((replica.node, replica.shard), Reading { timestamp, at });
    }

    pub(super) fn estimate(&self, replica: Replica, now: Instant) -> Timestamp {
        self.by_shard.get(&(replica.node, replica.shard)).unwrap_or(&self.wall).extrapolate(now)
    }

    pub(super) fn floor(&self, now: Instant) -> Timestamp {
        if now.nanos_since(self.floor.at) < FLOOR_NANOS {
            self.floor.timestamp
        } else {
            Timestamp::ZERO
        }
    }

    pub(super) fn raise_floor(&mut self, timestamp: Timestamp, now: Instant) {
        if timestamp > self.floor(now) {
            self.floor = Reading { timestamp, at: now };
        }
    }

    pub(super) fn note_rerouting(&mut self, at: Instant) {
        self.rerouting_until = self.rerouting_until.max(at.after_nanos(FLOOR_NANOS));
    }

    /// Whether successive writes of a key may reach nodes with different clocks.
    pub(super) fn is_rerouting(&self, now: Instant) -> bool {
        now < self.rerouting_until
    }
}

/// Never [`Timestamp::MAX`], which stands for no cap.
pub(super) fn advanced(timestamp: Timestamp, nanos: u64) -> Timestamp {
    let ticks = (nanos / 1000).saturating_mul(TICKS_PER_MICROSECOND);
    Timestamp(timestamp.0.saturating_add(ticks).min(u64::MAX - 1))
}
