//! A small histogram of durations, with one bucket for each power of two.

/// Durations of 2^35 ns (34 s) and more share the last bucket.
const BUCKETS: usize = 37;

/// Counts durations in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram {
    /// By the number of significant bits.
    counts: [u64; BUCKETS],
    sum_nanos: u64,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { counts: [0; BUCKETS], sum_nanos: 0 }
    }
}

impl Histogram {
    /// Counts `times` equal durations.
    #[inline]
    pub fn record(&mut self, nanos: u64, times: u64) {
        self.counts[((u64::BITS - nanos.leading_zeros()) as usize).min(BUCKETS - 1)] += times;
        self.sum_nanos = self.sum_nanos.saturating_add(nanos.saturating_mul(times));
    }

    /// Adds what another histogram has counted.
    pub fn merge(&mut self, other: &Histogram) {
        self.counts.iter_mut().zip(&other.counts).for_each(|(count, more)| *count += more);
        self.sum_nanos = self.sum_nanos.saturating_add(other.sum_nanos);
    }

    /// The number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Their sum in nanoseconds.
    #[must_use]
    pub fn sum_nanos(&self) -> u64 {
        self.sum_nanos
    }

    /// The number of durations below `2^power` ns. It is exact up to a power of 35.
    #[must_use]
    pub fn count_below_power(&self, power: u32) -> u64 {
        self.counts.iter().take(power as usize + 1).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_of_two_begins_a_new_bucket() {
        let mut histogram = Histogram::default();
        [0, 1023, 1024, u64::MAX].into_iter().for_each(|nanos| histogram.record(nanos, 2));
        assert_eq!([0, 10, 11, 35].map(|power| histogram.count_below_power(power)), [2, 4, 6, 6]);
        assert_eq!(histogram.count(), 8);
    }
}
