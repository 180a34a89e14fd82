//! Absolute deadlines: a sender states in the receiver's monotonic clock when it stops waiting for a write.
//!
//! The receiver reports its clock, and the sender keeps a [`RemoteClock`]. Wall clocks play no part. See "Absolute
//! deadlines" in `docs/reference/protocol.md`.
//!
//! Invariant: the estimate of a remote clock is never ahead of that clock, unless their rates differ by more than
//! `DRIFT_DIVISOR` allows. A converted deadline can therefore be early, but not late.

use annulus_model::Instant;

use super::codec::Reader;
use super::frame::Opcode;

/// The `detail` of an `EXPIRED` reply to a request that arrived after its absolute deadline. A clock report precedes
/// that reply.
pub const ARRIVED_LATE: u64 = 1;
/// The absolute deadline of a sender without a usable estimate. It has always passed.
pub const UNKNOWN: u32 = 0;

/// Unit of an absolute deadline, in nanoseconds.
const TICK_NANOS: u64 = 100_000;
/// Deadlines wrap around. One that is further ahead than this, 112 minutes, lies in the past.
const TICKS_AHEAD_MAX: u32 = 1 << 26;
/// Two clocks drift apart by at most the elapsed time divided by this: 200 parts per million.
const DRIFT_DIVISOR: u64 = 5_000;
/// An estimate is not used if the allowance for drift would take more than this fraction of a request's time.
const DRIFT_SHARE_DIVISOR: u64 = 8;
/// First field of an EVENT that is a [`ClockReport`].
const EVENT_CLOCK: u32 = 1;

/// Whether a request with this opcode can change data.
#[inline]
pub fn may_write(opcode: u8) -> bool {
    [Opcode::Put, Opcode::Delete, Opcode::Batch, Opcode::Admin]
        .map(Opcode::request)
        .contains(&opcode)
}

/// The low 32 bits of a time in ticks, rounded down.
#[inline]
fn ticks(time: Instant) -> u32 {
    let [a, b, c, d, ..] = (time.0 / TICK_NANOS).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// The header field for a deadline in the receiver's clock.
#[inline]
pub fn encode(deadline: Instant) -> u32 {
    Some(ticks(deadline)).filter(|it| *it != UNKNOWN).unwrap_or(u32::MAX)
}

/// The deadline in a header field, unless it has passed.
#[inline]
pub fn decode(field: u32, now: Instant) -> Option<Instant> {
    let ahead = field.wrapping_sub(ticks(now));
    let tick_start = Instant(now.0 - now.0 % TICK_NANOS);
    (field != UNKNOWN && (1..=TICKS_AHEAD_MAX).contains(&ahead))
        .then(|| tick_start.after_nanos(u64::from(ahead) * TICK_NANOS))
}

/// The body of the EVENT in which a server reports its clock.
///
/// | offset | size | field      | meaning                                           |
/// |--------|------|------------|---------------------------------------------------|
/// | 0      | 4    | kind       | 1                                                 |
/// | 4      | 4    | request_id | a request that had arrived when the clock was read |
/// | 8      | 8    | clock_ns   | the server's monotonic clock, in nanoseconds      |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReport {
    /// A request that had arrived when the clock was read.
    pub request_id: u32,
    /// The monotonic clock of the server.
    pub clock: Instant,
}

impl ClockReport {
    /// The body of the event.
    pub fn encode(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[0..4].copy_from_slice(&EVENT_CLOCK.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.request_id.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.clock.0.to_le_bytes());
        bytes
    }

    /// `None` for any other event.
    pub fn decode(body: &[u8]) -> Option<ClockReport> {
        let mut reader = Reader::new(body);
        reader.u32().ok().filter(|kind| *kind == EVENT_CLOCK)?;
        Some(ClockReport { request_id: reader.u32().ok()?, clock: Instant(reader.u64().ok()?) })
    }
}

/// A lower bound of the monotonic clock of another host.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemoteClock(Option<Reading>);

/// The remote clock showed at least `remote` when the local one showed `local`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    local: Instant,
    remote: Instant,
}

impl Reading {
    #[inline]
    fn remote_at(self, local: Instant) -> Instant {
        let elapsed = local.nanos_since(self.local);
        Instant(self.remote.0.saturating_add(elapsed - elapsed / DRIFT_DIVISOR))
    }
}

impl RemoteClock {
    /// The remote clock showed `remote` at some time between the local times `sent` and `received`.
    ///
    /// A report that was delayed does not lower a better estimate. A report that contradicts the estimate replaces it.
    pub fn observe(&mut self, sent: Instant, remote: Instant, received: Instant) {
        let possible = remote..=Instant(remote.0.saturating_add(received.nanos_since(sent)));
        let earlier = self.0.map(|it| it.remote_at(received)).filter(|it| possible.contains(it));
        self.0 = Some(Reading { local: received, remote: earlier.unwrap_or(remote) });
    }

    /// The local time of the last report.
    #[must_use]
    pub fn reported_at(&self) -> Option<Instant> {
        self.0.map(|it| it.local)
    }

    /// The remote time at the local time `now`. `None` if the last report is too old for a request with this deadline.
    #[inline]
    #[must_use]
    pub fn estimate(&self, now: Instant, deadline: Instant) -> Option<Instant> {
        let reading = self.0?;
        let drift = now.nanos_since(reading.local) / DRIFT_DIVISOR;
        (drift <= deadline.nanos_since(now) / DRIFT_SHARE_DIVISOR).then(|| reading.remote_at(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const FAR: Instant = Instant(u64::MAX);

    #[test]
    fn deadline_survives_the_wrap_around_and_is_never_rounded_up() {
        for start in [0, (1 << 32) * TICK_NANOS - 500 * MS, 7_777_777_777_777_777] {
            for left in [500 * MS, 1_000 * MS + 17, 4_000_000 * MS] {
                let deadline = Instant(start + left);
                let decoded = decode(encode(deadline), Instant(start)).unwrap();
                assert!(decoded <= deadline && deadline.nanos_since(decoded) <= TICK_NANOS);
                for late in [0, MS, 100 * 3_600_000 * MS] {
                    assert_eq!(decode(encode(deadline), deadline.after_nanos(late)), None);
                }
            }
            assert_eq!(decode(UNKNOWN, Instant(start)), None);
        }
    }

    #[test]
    fn estimate_ignores_a_delayed_report_and_follows_a_clock_that_stood_still() {
        let mut clock = RemoteClock::default();
        assert_eq!(clock.estimate(Instant(0), FAR), None);
        clock.observe(Instant(0), Instant(5_001 * MS), Instant(2 * MS));
        clock.observe(Instant(100 * MS), Instant(5_101 * MS), Instant(900 * MS));
        let estimate = clock.estimate(Instant(1_000 * MS), FAR).unwrap();
        assert!((5_998 * MS..=6_000 * MS).contains(&estimate.0), "{estimate:?}");
        clock.observe(Instant(9_000 * MS), Instant(7_000 * MS), Instant(9_002 * MS));
        assert_eq!(clock.estimate(Instant(9_002 * MS), FAR), Some(Instant(7_000 * MS)));
    }

    #[test]
    fn old_estimate_is_used_only_for_long_timeouts() {
        let mut clock = RemoteClock::default();
        clock.observe(Instant(0), Instant(0), Instant(0));
        let now = Instant(3_600_000 * MS);
        assert_eq!(clock.estimate(now, now.after_nanos(1_000 * MS)), None);
        assert!(clock.estimate(now, now.after_nanos(10_000 * MS)).is_some_and(|it| it < now));
    }
}
