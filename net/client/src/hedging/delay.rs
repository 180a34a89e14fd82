//! How long an attempt may take before the next one is sent, by class of request.
//!
//! Invariant: a sample counts as at most twice the present delay, so one long pause does not hide the next one.

use super::MS;

const DELAY_NANOS_MIN: u64 = 2 * MS;
const FIRST_DELAY_NANOS: u64 = 20 * MS;
/// The mean and the deviation move by one part in this many towards each sample.
const SMOOTHING: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Read,
    Write,
    LinearizableWrite,
}

/// Requests with a similar latency.
#[derive(Clone, Copy, Debug)]
pub(super) struct LatencyClass {
    pub(super) work: Work,
    /// A batch, a page or a sliced request.
    pub(super) is_bulk: bool,
}

#[derive(Clone, Copy)]
struct Latency {
    mean_nanos: u64,
    deviation_nanos: u64,
}

pub(super) struct Delays {
    nanos_min: u64,
    by_class: [Option<Latency>; 6],
}

impl LatencyClass {
    fn index(self) -> usize {
        self.work as usize * 2 + usize::from(self.is_bulk)
    }
}

impl Delays {
    pub(super) fn new(nanos_min: u64) -> Delays {
        Delays { nanos_min: nanos_min.max(DELAY_NANOS_MIN), by_class: [None; 6] }
    }

    pub(super) fn nanos(&self, class: LatencyClass) -> u64 {
        let delay = |it: Latency| 2 * it.mean_nanos + 4 * it.deviation_nanos;
        self.by_class[class.index()].map_or(FIRST_DELAY_NANOS, delay).max(self.nanos_min)
    }

    /// Records the duration of an attempt that has answered its call.
    pub(super) fn record(&mut self, class: LatencyClass, nanos: u64) {
        let sample = nanos.min(self.nanos(class).saturating_mul(2));
        let first = Latency { mean_nanos: sample, deviation_nanos: 0 };
        let latency = self.by_class[class.index()].get_or_insert(first);
        let smooth = |old: u64, new: u64| old - old / SMOOTHING + new / SMOOTHING;
        latency.deviation_nanos =
            smooth(latency.deviation_nanos, sample.abs_diff(latency.mean_nanos));
        latency.mean_nanos = smooth(latency.mean_nanos, sample);
    }
}

pub(super) fn doubled(nanos: u64, times: usize) -> u64 {
    nanos.saturating_mul(1 << times.min(20))
}
