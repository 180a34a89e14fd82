//! Estimates after how long a kind of work is late, as TCP does for its retransmissions (RFC 6298).
//!
//! Invariant: one sample changes the estimate by a bounded factor, so the replies after a pause do not hide the next pause.

use crate::timeouts::{HEDGE_NANOS_MAX, HEDGE_NANOS_MIN};

/// About this many samples make up the estimate.
const SAMPLES: u64 = 32;

/// The mean and the mean deviation of a latency, in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HedgeDelay {
    mean: u64,
    deviation: u64,
}

impl HedgeDelay {
    #[inline]
    pub(crate) fn nanos(self) -> u64 {
        self.nanos_or(HEDGE_NANOS_MAX)
    }

    /// The same, with `first_nanos` before the first sample.
    #[inline]
    pub(crate) fn nanos_or(self, first_nanos: u64) -> u64 {
        if self.mean == 0 {
            first_nanos
        } else {
            (2 * self.mean + 4 * self.deviation).max(HEDGE_NANOS_MIN)
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, nanos: u64) {
        self.add_or(nanos, HEDGE_NANOS_MAX);
    }

    /// The same for an estimate that is read with [`HedgeDelay::nanos_or`].
    #[inline]
    pub(crate) fn add_or(&mut self, nanos: u64, first_nanos: u64) {
        let nanos = nanos.min(2 * self.nanos_or(first_nanos)).max(1);
        let mean = if self.mean == 0 { nanos } else { self.mean };
        self.deviation = (self.deviation * (SAMPLES - 1) + nanos.abs_diff(mean)) / SAMPLES;
        self.mean = (mean * (SAMPLES - 1) + nanos) / SAMPLES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_ignores_a_pause_and_follows_a_lasting_change() {
        let mut delay = HedgeDelay::default();
        (0..100).for_each(|_| delay.add(300_000));
        delay.add(7_000_000_000);
        assert_eq!(delay.nanos(), HEDGE_NANOS_MIN);
        (0..30).for_each(|_| delay.add(50_000_000));
        assert!(delay.nanos() > 50_000_000, "{delay:?}");
    }
}
