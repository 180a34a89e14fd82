//! Estimates after how long a kind of request is late, as TCP does for its retransmissions (RFC 6298). The nodes and the
//! Rust driver use the same rule.
//!
//! Invariant: one sample changes the estimate by a bounded factor, so the replies after a pause do not hide the next pause.

/// The estimate is that of about this many samples.
const SAMPLES_MAX: u64 = 32;

/// The mean and the mean deviation of a latency.
#[derive(Clone, Copy, Debug, Default)]
pub struct HedgeDelay {
    sample_count: u64,
    mean_nanos: u64,
    deviation_nanos: u64,
}

impl HedgeDelay {
    /// No request is late sooner.
    pub const NANOS_MIN: u64 = 2_000_000;

    /// The delay, or `first_nanos` before the first sample.
    #[inline]
    #[must_use]
    pub fn nanos_or(&self, first_nanos: u64) -> u64 {
        match self.sample_count {
            0 => first_nanos,
            _ => (2 * self.mean_nanos + 4 * self.deviation_nanos).max(HedgeDelay::NANOS_MIN),
        }
    }

    /// Records a latency. It counts as at most twice `delay_nanos`, the delay that the caller uses.
    #[inline]
    pub fn add(&mut self, nanos: u64, delay_nanos: u64) {
        let (nanos, count) = (nanos.min(delay_nanos.saturating_mul(2)), self.sample_count);
        self.sample_count = (count + 1).min(SAMPLES_MAX);
        let deviation = if count == 0 { 0 } else { nanos.abs_diff(self.mean_nanos) };
        let smooth = |old: u64, new: u64| old - old / self.sample_count + new / self.sample_count;
        (self.deviation_nanos, self.mean_nanos) =
            (smooth(self.deviation_nanos, deviation), smooth(self.mean_nanos, nanos));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_ignores_a_pause_and_follows_a_lasting_change() {
        let mut delay = HedgeDelay::default();
        let mut add = |count, nanos| {
            (0..count).for_each(|_| delay.add(nanos, delay.nanos_or(20_000_000)));
            delay.nanos_or(0)
        };
        add(100, 300_000);
        assert_eq!(add(1, 7_000_000_000), HedgeDelay::NANOS_MIN);
        assert!(add(30, 50_000_000) > 50_000_000);
    }
}
