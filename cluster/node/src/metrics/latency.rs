//! A histogram of latencies, after HdrHistogram: buckets of constant relative width.
//!
//! Invariant: every latency is counted once, in a bucket at most 3 % wide; recording is a count of
//! leading zeros and an addition, on the hot path of each request that is timed.

use serde_json::{Value, json};

/// Bits of precision of a latency: 2^5 buckets per power of two, so at most 3 % off.
const PRECISION_BITS: u32 = 5;
const PER_POWER: usize = 1 << PRECISION_BITS;
/// Latencies of 2^40 ns (18 minutes) and more share the last bucket.
const POWER_MAX: u32 = 40;
const BUCKETS: usize = PER_POWER * (POWER_MAX - PRECISION_BITS + 1) as usize;

/// A histogram of latencies in nanoseconds, after HdrHistogram: buckets of constant relative
/// width. Recording costs a count of leading zeros and an addition. 9 KiB.
#[derive(Clone, PartialEq, Eq)]
pub struct Latency {
    counts: Box<[u64; BUCKETS]>,
    count: u64,
    sum_nanos: u64,
    max_nanos: u64,
}

impl Default for Latency {
    fn default() -> Latency {
        Latency { counts: Box::new([0; BUCKETS]), count: 0, sum_nanos: 0, max_nanos: 0 }
    }
}

impl std::fmt::Debug for Latency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Latency({} of at most {} ns)", self.count, self.max_nanos)
    }
}

#[inline]
fn bucket_of(nanos: u64) -> usize {
    if nanos < PER_POWER as u64 {
        return usize::try_from(nanos).expect("below 32");
    }
    let power = 63 - nanos.leading_zeros();
    if power >= POWER_MAX {
        return BUCKETS - 1;
    }
    let shift = power - PRECISION_BITS;
    let within = usize::try_from(nanos >> shift).expect("64-bit host") - PER_POWER;
    (shift as usize + 1) * PER_POWER + within
}

/// The smallest latency of the next bucket.
fn bucket_end(bucket: usize) -> u64 {
    if bucket < PER_POWER {
        return bucket as u64 + 1;
    }
    let shift = bucket / PER_POWER - 1;
    ((bucket % PER_POWER + PER_POWER + 1) as u64) << shift
}

/// Buckets of a [`Latency`] that are one bucket of a [`Coarse`] histogram.
const COARSE: usize = 4;

/// A histogram of a quarter of the size and precision, where there are many: within 12 %.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Coarse(Box<[u64; BUCKETS / COARSE]>);

impl Default for Coarse {
    fn default() -> Coarse {
        Coarse(Box::new([0; BUCKETS / COARSE]))
    }
}

impl Coarse {
    /// Counts `times` equal latencies. O(1).
    #[inline]
    pub(crate) fn record_many(&mut self, nanos: u64, times: u64) {
        self.0[bucket_of(nanos) / COARSE] += times;
    }
}

impl Latency {
    /// Counts one latency. O(1).
    #[inline]
    pub fn record(&mut self, nanos: u64) {
        self.counts[bucket_of(nanos)] += 1;
        self.count += 1;
        self.sum_nanos = self.sum_nanos.saturating_add(nanos);
        self.max_nanos = self.max_nanos.max(nanos);
    }

    /// Counts `times` equal latencies. O(1).
    #[inline]
    pub fn record_many(&mut self, nanos: u64, times: u64) {
        if times == 0 {
            return;
        }
        self.counts[bucket_of(nanos)] += times;
        self.count += times;
        self.sum_nanos = self.sum_nanos.saturating_add(nanos.saturating_mul(times));
        self.max_nanos = self.max_nanos.max(nanos);
    }

    /// Adds what another histogram has counted.
    pub fn merge(&mut self, other: &Latency) {
        for (count, more) in self.counts.iter_mut().zip(other.counts.iter()) {
            *count += more;
        }
        self.count += other.count;
        self.sum_nanos = self.sum_nanos.saturating_add(other.sum_nanos);
        self.max_nanos = self.max_nanos.max(other.max_nanos);
    }

    /// The latencies recorded since this earlier copy. The maximum is that of all.
    #[must_use]
    pub fn since(&self, earlier: &Latency) -> Latency {
        let mut since = self.clone();
        for (count, before) in since.counts.iter_mut().zip(earlier.counts.iter()) {
            *count = count.saturating_sub(*before);
        }
        since.count = since.count.saturating_sub(earlier.count);
        since.sum_nanos = since.sum_nanos.saturating_sub(earlier.sum_nanos);
        since
    }

    /// Number of recorded latencies.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Sum in nanoseconds, saturating.
    #[must_use]
    pub fn sum_nanos(&self) -> u64 {
        self.sum_nanos
    }

    /// Exact maximum in nanoseconds.
    #[must_use]
    pub fn max_nanos(&self) -> u64 {
        self.max_nanos
    }

    /// The quantile `part` (0 to 1) in nanoseconds, within 3 %.
    #[must_use]
    pub fn quantile_nanos(&self, part: f64) -> u64 {
        if self.count == 0 {
            // The maximum may be that of an earlier time: see `since`.
            return 0;
        }
        #[expect(clippy::cast_possible_truncation, reason = "at most the count, which is a u64")]
        let rank = (part.clamp(0.0, 1.0) * self.count as f64).ceil() as u64;
        let mut seen = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            seen += count;
            if *count > 0 && seen >= rank {
                return (bucket_end(bucket) - 1).min(self.max_nanos);
            }
        }
        self.max_nanos
    }

    /// Exact number of latencies below `2^power` ns.
    pub(super) fn count_below_power(&self, power: u32) -> u64 {
        self.counts[..bucket_of(1 << power)].iter().sum()
    }

    /// Borders at most a tenth apart from 16 us to 2 s, and the exact number of latencies below each.
    pub(super) fn counts_below_tenths(&self) -> impl Iterator<Item = (u64, u64)> {
        /// Of the 32 buckets of a power, those that begin a tenth after the last one.
        const BEGINS: [u64; 8] = [32, 35, 38, 41, 45, 49, 54, 59];
        let borders =
            (14..31).flat_map(|power| BEGINS.map(|begin| begin << (power - PRECISION_BITS)));
        let (mut bucket, mut below) = (0, 0);
        borders.map(move |border| {
            let end = bucket_of(border);
            below += self.counts[bucket..end].iter().sum::<u64>();
            bucket = end;
            (border, below)
        })
    }

    /// The upper end of each [`Coarse`] bucket that has latencies, in microseconds, and their number.
    #[doc(hidden)]
    pub fn buckets_us(&self) -> Vec<(f64, u64)> {
        let buckets = self.counts.as_chunks::<COARSE>().0.iter().enumerate();
        let filled =
            buckets.map(|(index, counts)| (index, counts.iter().sum())).filter(|it| it.1 > 0);
        filled
            .map(|(index, count)| (bucket_end(index * COARSE + COARSE - 1) as f64 / 1e3, count))
            .collect()
    }

    /// Adds latencies of which only the [`Coarse`] bucket is known, as the greatest of that.
    pub(super) fn merge_coarse(&mut self, coarse: &Coarse) {
        for (index, count) in coarse.0.iter().enumerate().filter(|(_, count)| **count > 0) {
            let bucket = index * COARSE + COARSE - 1;
            self.record_many(bucket_end(bucket) - 1, *count);
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let us = |nanos: u64| nanos as f64 / 1000.0;
        let mean = if self.count == 0 { 0.0 } else { us(self.sum_nanos) / self.count as f64 };
        json!({
            "count": self.count,
            "p50": us(self.quantile_nanos(0.50)),
            "p90": us(self.quantile_nanos(0.90)),
            "p99": us(self.quantile_nanos(0.99)),
            "p999": us(self.quantile_nanos(0.999)),
            "p9999": us(self.quantile_nanos(0.9999)),
            "max": us(self.max_nanos),
            "mean": mean,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        let mut end = 0;
        for bucket in 0..BUCKETS {
            assert_eq!(bucket_of(end), bucket, "bucket of {end}");
            assert_eq!(bucket_of(bucket_end(bucket) - 1), bucket);
            end = bucket_end(bucket);
        }
        assert_eq!((end, bucket_of(u64::MAX)), (1 << POWER_MAX, BUCKETS - 1));
    }

    #[test]
    fn quantiles_are_within_three_percent_and_never_too_low() {
        let mut latency = Latency::default();
        for nanos in 1..=100_000u64 {
            latency.record(nanos * 10);
        }
        for (part, exact) in [(0.5, 500_000u64), (0.9, 900_000), (0.99, 990_000), (1.0, 1_000_000)]
        {
            let found = latency.quantile_nanos(part);
            assert!(found >= exact && found - exact <= exact / 32, "{part}: {found}");
        }
        assert_eq!(Latency::default().quantile_nanos(0.99), 0);
        assert_eq!(latency.since(&latency).quantile_nanos(0.99), 0, "there was nothing since");
    }

    #[test]
    fn prometheus_tail_is_within_ten_percent() {
        let mut latency = Latency::default();
        (1..=10_000u64).for_each(|times| latency.record(times * 100_000));
        let borders: Vec<(u64, u64)> = latency.counts_below_tenths().collect();
        assert!(borders.windows(2).all(|two| two[1].0 as f64 / two[0].0 as f64 <= 1.103));
        for part in [0.5, 0.9, 0.99] {
            let rank = part * 10_000.0;
            let at = borders.iter().position(|(_, below)| *below as f64 >= rank).unwrap();
            let (low, high) = (borders[at - 1], borders[at]);
            // As `histogram_quantile` does.
            let within = (rank - low.1 as f64) / (high.1 - low.1) as f64;
            let found = low.0 as f64 + within * (high.0 - low.0) as f64;
            assert!((found / (rank * 100_000.0) - 1.0).abs() < 0.1, "{part}: {found}");
        }
    }

    #[test]
    fn coarse_histogram_tail_is_within_an_eighth() {
        let (mut coarse, mut latency, mut merged) =
            (Coarse::default(), Latency::default(), Latency::default());
        for nanos in (1..=5_000u64).map(|it| it * 977) {
            coarse.record_many(nanos, 2);
            latency.record_many(nanos, 2);
        }
        merged.merge_coarse(&coarse);
        assert_eq!(merged.count(), latency.count());
        let (found, exact) = (merged.quantile_nanos(0.99), latency.quantile_nanos(0.99));
        assert!(found >= exact && found - exact <= exact / 8, "{found} {exact}");
        assert_eq!(latency.buckets_us().iter().map(|it| it.1).sum::<u64>(), latency.count());
    }

    #[test]
    fn merging_equals_recording_into_one_histogram() {
        let (mut one, mut two, mut all) =
            (Latency::default(), Latency::default(), Latency::default());
        for nanos in [1, 31, 32, 1000, 1 << 30, u64::MAX] {
            one.record(nanos);
            all.record(nanos);
        }
        for nanos in [5, 77_777] {
            two.record(nanos);
            all.record(nanos);
        }
        one.merge(&two);
        assert_eq!(one, all);
    }
}
