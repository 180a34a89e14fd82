//! The wall time that all shards of a node use: the host's monotonic clock plus an offset.
//!
//! Invariant: a step of the host's wall clock has no effect here until it has been checked and
//! [`NodeClock::set`] was called (`cluster/src/clock.rs`). On Linux `CLOCK_REALTIME` is
//! `CLOCK_BOOTTIME` plus an offset that changes only when the clock is set; slewing affects both
//! alike, and both advance while the host is suspended (`clock_gettime(2)`).

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use super::WallMicros;

/// A simultaneous reading of the host's clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct HostClocks {
    /// Microseconds from an arbitrary start; never steps.
    pub steady_us: u64,
    /// The host's wall time.
    pub wall: WallMicros,
}

impl HostClocks {
    /// Wall time minus monotonic time, in microseconds: it changes when the wall clock steps.
    #[must_use]
    pub fn offset_us(self) -> i64 {
        self.wall.0.cast_signed().wrapping_sub(self.steady_us.cast_signed())
    }
}

/// Accuracy of the host's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ClockState {
    /// Correct, as far as known.
    #[default]
    Right,
    /// Not compared with other clocks since the node started.
    Unknown,
    /// This many microseconds ahead of true time, or behind if negative.
    Off(i64),
}

/// The wall clock of a node, shared by its shards; reading it costs one load in addition to the
/// monotonic clock.
#[derive(Debug)]
pub struct NodeClock {
    offset_us: AtomicI64,
    /// Whether timestamps may follow this wall time.
    is_known: AtomicBool,
    /// Error of the host's clock; [`UNKNOWN`] if not known.
    state: AtomicI64,
    /// The first offset that was known and checked; [`UNKNOWN`] until then.
    first_offset_us: AtomicI64,
    /// See [`NodeClock::set_support`].
    is_confirmed: AtomicBool,
    dissent_us: AtomicI64,
    /// See [`NodeClock::lag_us`].
    lag_us: AtomicU64,
    /// See [`NodeClock::agreed_time`].
    agreed_us: AtomicU64,
}

const UNKNOWN: i64 = i64::MIN;

impl NodeClock {
    /// Starts from the host's clocks. `state`: [`ClockState::Right`] for a node without other nodes
    /// to compare with.
    #[must_use]
    pub fn new(host: HostClocks, state: ClockState) -> NodeClock {
        let clock = NodeClock {
            offset_us: AtomicI64::new(0),
            is_known: AtomicBool::new(false),
            state: AtomicI64::new(UNKNOWN),
            first_offset_us: AtomicI64::new(UNKNOWN),
            is_confirmed: AtomicBool::new(state == ClockState::Right),
            dissent_us: AtomicI64::new(0),
            lag_us: AtomicU64::new(0),
            agreed_us: AtomicU64::new(0),
        };
        clock.set(host.offset_us(), state, state == ClockState::Right);
        clock
    }

    /// Sets wall time to monotonic time plus this offset. `is_known`: whether timestamps may follow
    /// it.
    pub fn set(&self, offset_us: i64, state: ClockState, is_known: bool) {
        let state = match state {
            ClockState::Right => 0,
            ClockState::Unknown => UNKNOWN,
            ClockState::Off(micros) => micros,
        };
        if is_known && state != UNKNOWN && self.first_offset_us.load(Ordering::Relaxed) == UNKNOWN {
            self.first_offset_us.store(offset_us, Ordering::Relaxed);
        }
        self.offset_us.store(offset_us, Ordering::Relaxed);
        self.state.store(state, Ordering::Relaxed);
        // Release: a reader that sees `is_known` also sees the offset.
        self.is_known.store(is_known, Ordering::Release);
    }

    /// Stops timestamps from following this clock until it has been compared with other clocks.
    pub fn doubt(&self) {
        self.first_offset_us.store(UNKNOWN, Ordering::Relaxed);
        self.set(self.offset_us.load(Ordering::Relaxed), ClockState::Unknown, false);
        self.set_support(false, None);
        self.set_lag(None);
    }

    /// Sets whether another node's clock has agreed with this one since the start, and how many microseconds the clock
    /// of a node is ahead that has disagreed since the last agreement.
    #[doc(hidden)]
    pub fn set_support(&self, is_confirmed: bool, dissent_us: Option<i64>) {
        self.dissent_us.store(dissent_us.unwrap_or(0), Ordering::Relaxed);
        // Release: a reader that sees `is_confirmed` also sees the offset.
        self.is_confirmed.store(is_confirmed, Ordering::Release);
    }

    /// See [`NodeClock::set_support`].
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// See [`NodeClock::set_support`].
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn dissent_us(&self) -> Option<i64> {
        Some(self.dissent_us.load(Ordering::Relaxed)).filter(|it| *it != 0)
    }

    /// See [`NodeClock::lag_us`].
    #[doc(hidden)]
    pub fn set_lag(&self, lag_us: Option<u64>) {
        self.lag_us.store(lag_us.unwrap_or(0), Ordering::Relaxed);
    }

    /// As [`NodeClock::dissent_us`], but only of a node whose timestamps are ahead too.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn lag_us(&self) -> Option<u64> {
        Some(self.lag_us.load(Ordering::Relaxed)).filter(|it| *it != 0)
    }

    /// See [`NodeClock::agreed_time`].
    #[doc(hidden)]
    pub fn set_agreed_time(&self, time: WallMicros) {
        self.agreed_us.store(time.0, Ordering::Relaxed);
    }

    /// The latest time at which the clock of another node has agreed with this one, or 0. Unless both clocks were wrong,
    /// that time has passed.
    #[doc(hidden)]
    #[must_use]
    pub fn agreed_time(&self) -> WallMicros {
        WallMicros(self.agreed_us.load(Ordering::Relaxed))
    }

    /// Wall time at this reading of the host's monotonic clock.
    #[inline]
    #[must_use]
    pub fn wall_at(&self, steady_us: u64) -> WallMicros {
        WallMicros(steady_us.saturating_add_signed(self.offset_us.load(Ordering::Relaxed)))
    }

    /// Whether timestamps may follow this clock.
    #[inline]
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }

    /// How many microseconds this clock has stepped in total since it became known; 0 before that.
    #[doc(hidden)]
    #[must_use]
    pub fn stepped_us(&self) -> i64 {
        match self.first_offset_us.load(Ordering::Relaxed) {
            UNKNOWN => 0,
            first_us => self.offset_us.load(Ordering::Relaxed).wrapping_sub(first_us),
        }
    }

    /// Accuracy of the host's wall clock.
    #[must_use]
    pub fn state(&self) -> ClockState {
        match self.state.load(Ordering::Relaxed) {
            0 => ClockState::Right,
            UNKNOWN => ClockState::Unknown,
            micros => ClockState::Off(micros),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_time_follows_the_monotonic_clock_until_set() {
        let host = HostClocks { steady_us: 1_000, wall: WallMicros(500_000) };
        let clock = NodeClock::new(host, ClockState::Unknown);
        assert_eq!(clock.wall_at(1_250), WallMicros(500_250));
        assert!(!clock.is_known());
        assert_eq!(clock.state(), ClockState::Unknown);
        clock.set(-900, ClockState::Off(-7), true);
        assert_eq!(clock.wall_at(1_250), WallMicros(350));
        assert_eq!(clock.wall_at(100), WallMicros(0), "before the epoch");
        assert_eq!((clock.state(), clock.is_known()), (ClockState::Off(-7), true));
    }

    #[test]
    fn first_correction_of_a_doubted_clock_is_no_step() {
        let clock = NodeClock::new(HostClocks::default(), ClockState::Right);
        clock.doubt();
        clock.set(700, ClockState::Off(-700), true);
        assert_eq!(clock.stepped_us(), 0);
        clock.set(900, ClockState::Right, true);
        assert_eq!(clock.stepped_us(), 200);
    }
}
