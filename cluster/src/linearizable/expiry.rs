//! Makes the expiry of a linearizable value one irreversible step.
//!
//! A clock alone must not end a value. A renewal that is on one disk could still be chosen afterwards, and a replica with
//! a slower clock would return the value again. The first operation that finds a value expired therefore proposes its
//! [deletion](super::value::expired) under a new ballot, and replies when that is chosen. It does so only if the clocks
//! of a majority have reached the expiry time (`proposer/clocks.rs`).
//!
//! That is unnecessary for a value that expired before the replica's [`Horizon`], which compaction may also purge:
//!
//! - A write that depends on the value drew its ballot at most two seconds after the expiry time, by its proposer's
//!   clock. The replica has all writes with such ballots, so it would no longer hold the value if there were one.
//! - All other clocks have passed the expiry time too, unless they are a whole period of the horizon behind.
//!
//! A clock alone must not keep a value either, because it may have stood still while its virtual machine was paused. The
//! replies on which a result depends therefore carry the clocks of their replicas.
//!
//! Invariant: a value is reported as expired only if its deletion is chosen, or it expired before the horizon. Without a
//! ballot, it is reported as live only if it is live by the clocks of a majority, read after the request had arrived.

use annulus_engine::model::{Instant, Timestamp, WallMicros};

use super::Head;
use crate::clock::Moment;

/// What a replica knows about time before it reads its record of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryView {
    /// See [`Horizon::time`].
    pub horizon: WallMicros,
    /// The node has not compared its clock with those of other nodes yet, so it may be wrong by any amount.
    pub is_clock_unchecked: bool,
}

impl ExpiryView {
    /// Whether [`Head::is_live`] of a chosen record may be reported without a ballot. `wall` is the latest clock of
    /// the replicas that have confirmed the record.
    #[inline]
    #[must_use]
    pub fn is_decided(self, head: &Head, wall: WallMicros) -> bool {
        !head.has_ttl()
            || (!self.is_clock_unchecked && (head.is_live(wall) || !head.is_live(self.horizon)))
    }
}

/// The time up to which expiries are final on a shard.
///
/// Timestamps can run far ahead of the clock, so they are never compared with expiry times. Instead, the shard samples
/// both once per period. When it has all writes up to one sample, the sample before that one becomes the horizon.
#[derive(Clone, Copy, Debug, Default)]
pub struct Horizon {
    /// The clock at the last three samples, the latest first.
    walls: [WallMicros; 3],
    /// The timestamp of the latest sample.
    awaited: Timestamp,
    next_sample: Instant,
}

impl Horizon {
    /// The shard has every write that depends on a value which had expired by this time.
    #[inline]
    #[must_use]
    pub fn time(&self) -> WallMicros {
        self.walls[2]
    }

    /// Takes a sample if one is due. `last` is the shard's latest timestamp, and `is_complete` returns whether the shard
    /// has all writes up to a timestamp.
    pub fn advance(
        &mut self,
        Moment { now, wall }: Moment,
        last: Timestamp,
        period_us: u64,
        is_complete: impl FnOnce(Timestamp) -> bool,
    ) {
        let present = last.max(Timestamp::new(wall, 0));
        if now >= self.next_sample {
            self.next_sample = now.after_nanos(period_us * 1000);
            if is_complete(self.awaited) {
                (self.walls, self.awaited) = ([wall, self.walls[0], self.walls[1]], present);
            }
        }
        // The clock may have been set back.
        self.awaited = self.awaited.min(present);
        for (periods, sample) in (0..).zip(&mut self.walls) {
            sample.0 = sample.0.min(wall.0.saturating_sub(periods * period_us));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn horizon_waits_for_missing_writes_and_never_passes_the_clock() {
        let (mut horizon, stamp) =
            (Horizon::default(), |micros| Timestamp::new(WallMicros(micros), 0));
        for (now, wall, last, complete, expected) in [
            (100, 100, 100, 99, 0),
            (110, 110, 110, 109, 0),
            (120, 120, 120, 119, 100),
            (125, 125, 125, 124, 100),
            // Another replica is silent.
            (130, 130, 130, 124, 110),
            (200, 200, 200, 124, 110),
            // Timestamps run ahead, and then the replica is silent again.
            (210, 210, 9_001, 9_000, 120),
            (300, 300, 9_002, 9_000, 120),
            // The clock is set back.
            (301, 50, 9_003, 9_000, 30),
        ] {
            let moment = Moment { now: Instant(now * 1000), wall: WallMicros(wall) };
            horizon.advance(moment, stamp(last), 10, |it| it <= stamp(complete));
            assert_eq!(horizon.time(), WallMicros(expected), "at {now}");
        }
    }
}
