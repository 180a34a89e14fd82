//! Histograms that explain latency. They travel beside a shard's snapshot, whose fields are released.

use std::collections::BTreeMap;

use annulus_engine::timing::{Histogram, StallCause};

use crate::metrics::prometheus::{heading, write_histogram};

/// The histograms of a shard, or their sums over a node.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct TimingMetrics {
    /// By [`StallCause`].
    pub(crate) stalls: [Histogram; StallCause::ALL.len()],
    /// The CPU time of long steps, by task.
    pub(crate) step_cpu: BTreeMap<&'static str, Histogram>,
}

impl TimingMetrics {
    /// Adds another shard's histograms.
    pub fn merge(&mut self, other: &TimingMetrics) {
        self.stalls.iter_mut().zip(&other.stalls).for_each(|(own, other)| own.merge(other));
        for (task, other) in &other.step_cpu {
            self.step_cpu.entry(*task).or_default().merge(other);
        }
    }

    /// Metrics in which every label occurs, for the reference page.
    #[must_use]
    pub fn example() -> TimingMetrics {
        let step_cpu = BTreeMap::from([("flush", Histogram::default())]);
        TimingMetrics { step_cpu, ..TimingMetrics::default() }
    }

    /// The lines of `/metrics`.
    #[must_use]
    pub fn to_prometheus(&self) -> String {
        let mut text = String::new();
        // The first border is `2^power` ns, and the last one 8.6 s.
        let mut write = |name, help, label, power: u32, all: Vec<(&str, &Histogram)>| {
            heading(&mut text, name, help, "histogram");
            for (value, it) in all {
                let borders = (power..=33).map(|power| (1 << power, it.count_below_power(power)));
                let label = format!("{label}=\"{value}\"");
                write_histogram(&mut text, name, &label, it.count(), it.sum_nanos(), borders);
            }
        };
        let help = "Times of 5 ms or more in which a shard did not look for requests, by cause.";
        let stalls = StallCause::ALL.map(StallCause::name).into_iter().zip(&self.stalls);
        write("stall_seconds", help, "cause", 23, stalls.collect());
        let help = "CPU time of the loop iterations and background steps that used 0.5 ms or more, by their longest task.";
        let steps = self.step_cpu.iter().map(|(task, it)| (*task, it));
        write("step_cpu_seconds", help, "task", 20, steps.collect());
        text
    }
}
