//! Estimates the recent latency of one kind of request to one node.

use super::LATENCY_ASSUMED_NANOS;

/// Latency is assumed until there are this many samples.
const SAMPLES_MIN: u32 = 32;

/// Latencies: a histogram with four buckets per octave, whose counts are halved whenever it is full, and
/// a short-term and a long-term average.
#[derive(Clone, Debug)]
pub(super) struct Latencies {
    buckets: [u16; Latencies::BUCKETS],
    /// In nanoseconds, like `long`.
    pub(super) short: f64,
    long: f64,
    pub(super) count: u32,
    pub(super) p50: u64,
    pub(super) p95: u64,
    pub(super) p99: u64,
}

impl Latencies {
    /// Latencies from 2^13 ns (8 us) to 2^34 ns (17 s).
    const OCTAVES: usize = 21;
    const BUCKETS: usize = Self::OCTAVES * 4;
    pub(super) const FULL: u32 = 512;
    /// Quantiles are computed once per this many samples.
    const REFRESH: u32 = 16;

    pub(super) fn new() -> Latencies {
        let assumed = LATENCY_ASSUMED_NANOS;
        Latencies {
            buckets: [0; Latencies::BUCKETS],
            short: 0.0,
            long: 0.0,
            count: 0,
            p50: assumed / 4,
            p95: assumed,
            p99: 2 * assumed,
        }
    }

    pub(super) fn bucket(nanos: u64) -> usize {
        let micros = (nanos >> 13).max(1);
        let octave = micros.ilog2() as usize;
        // The two bits after the leading one.
        let part = (nanos.max(1 << 13) >> (octave + 11)) & 3;
        (octave * 4 + part as usize).min(Latencies::BUCKETS - 1)
    }

    /// The greatest latency of a bucket.
    pub(super) fn upper(bucket: usize) -> u64 {
        let (octave, part) = (bucket / 4, bucket as u64 % 4);
        (5 + part) << (11 + octave)
    }

    /// Long-term over short-term latency, where up to twice as slow counts as no change: 0.5 to 1.
    pub(super) fn gradient(&self) -> f64 {
        (2.0 * self.long / self.short.max(1.0)).clamp(0.5, 1.0)
    }

    pub(super) fn add(&mut self, nanos: u64) {
        let sample = f64::from(u32::try_from(nanos).unwrap_or(u32::MAX));
        if self.count == 0 {
            (self.short, self.long) = (sample, sample);
        }
        self.short += (sample - self.short) / 16.0;
        // The long-term average follows an improvement quickly, a deterioration slowly.
        self.long += (sample - self.long) / if sample < self.long { 64.0 } else { 512.0 };
        if self.count >= Latencies::FULL {
            self.buckets.iter_mut().for_each(|bucket| *bucket /= 2);
            self.count = self.buckets.iter().map(|bucket| u32::from(*bucket)).sum();
        }
        self.buckets[Latencies::bucket(nanos)] += 1;
        self.count += 1;
        if self.count >= SAMPLES_MIN && self.count.is_multiple_of(Latencies::REFRESH) {
            self.p50 = self.quantile(50);
            self.p95 = self.quantile(95);
            self.p99 = self.quantile(99);
        }
    }

    pub(super) fn quantile(&self, percent: u32) -> u64 {
        let wanted = (self.count * percent).div_ceil(100);
        let mut seen = 0;
        let reaches = |bucket: &u16| {
            seen += u32::from(*bucket);
            seen >= wanted
        };
        let at = self.buckets.iter().position(reaches).unwrap_or(Latencies::BUCKETS - 1);
        Latencies::upper(at)
    }
}
