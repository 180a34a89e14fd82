//! Histograms that explain latency. They travel beside a shard's snapshot, whose fields are released.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use annulus_engine::timing::{Histogram, StallCause};
use serde::{Deserialize, Serialize};

use crate::metrics::prometheus::{heading, write_histogram};

/// A part of a request's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Before the shard read the request. This is an upper bound: the time since the shard last looked for requests.
    Socket,
    /// Behind other requests, in the loop iteration that replies, and in stalls of the shard.
    Queue,
    /// On another shard of the node.
    Shard,
    /// Reading from disk.
    Disk,
    /// Until the commit log is durable.
    LogSync,
    /// Until other nodes have replied.
    Replicas,
    /// A delay that lets compaction catch up.
    Throttle,
    /// Until the client's socket has accepted the reply.
    Send,
}

impl Stage {
    /// All stages, in the order of their discriminants.
    pub const ALL: [Stage; 8] = [
        Stage::Socket,
        Stage::Queue,
        Stage::Shard,
        Stage::Disk,
        Stage::LogSync,
        Stage::Replicas,
        Stage::Throttle,
        Stage::Send,
    ];

    /// Its name in metrics and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Stage::Socket => "socket",
            Stage::Queue => "queue",
            Stage::Shard => "shard",
            Stage::Disk => "disk",
            Stage::LogSync => "log_sync",
            Stage::Replicas => "replicas",
            Stage::Throttle => "throttle",
            Stage::Send => "send",
        }
    }
}

/// The histograms of a shard, or their sums over a node.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct TimingMetrics {
    /// By [`StallCause`].
    pub(crate) stalls: [Histogram; StallCause::ALL.len()],
    /// The CPU time of long steps, by task.
    pub(crate) step_cpu: BTreeMap<&'static str, Histogram>,
    /// By [`Stage`].
    pub(crate) stages: [Histogram; Stage::ALL.len()],
    pub(crate) disk_reads: Histogram,
    pub(crate) log_syncs: Histogram,
    /// Requests that are in no histogram.
    pub(crate) untimed: u64,
    /// Keys that this replica has confirmed without reading them.
    pub replica_reads_saved: u64,
    /// Further attempts of forwarded requests.
    pub(crate) forward_hedges: u64,
    pub(crate) redis_non_atomic_transactions: u64,
    pub(crate) redis_refused_scripts: u64,
    /// Background reads that compete with those of requests.
    pub(crate) size_estimate_read_bytes: u64,
}

impl TimingMetrics {
    /// Adds another shard's histograms.
    pub fn merge(&mut self, other: &TimingMetrics) {
        self.stalls.iter_mut().zip(&other.stalls).for_each(|(own, other)| own.merge(other));
        self.stages.iter_mut().zip(&other.stages).for_each(|(own, other)| own.merge(other));
        self.disk_reads.merge(&other.disk_reads);
        self.log_syncs.merge(&other.log_syncs);
        self.untimed += other.untimed;
        self.replica_reads_saved += other.replica_reads_saved;
        self.forward_hedges += other.forward_hedges;
        self.redis_non_atomic_transactions += other.redis_non_atomic_transactions;
        self.redis_refused_scripts += other.redis_refused_scripts;
        self.size_estimate_read_bytes += other.size_estimate_read_bytes;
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
        let help = "Time of requests in each stage that they have passed.";
        let stages = Stage::ALL.map(Stage::name).into_iter().zip(&self.stages);
        write("request_stage_seconds", help, "stage", 12, stages.collect());
        let help = "Duration of block reads for requests (`read`) and of syncs of the commit log (`sync`).";
        let operations = vec![("read", &self.disk_reads), ("sync", &self.log_syncs)];
        write("disk_seconds", help, "operation", 14, operations);
        let mut count = |name, help, value: u64| {
            heading(&mut text, name, help, "counter");
            writeln!(text, "annulus_{name} {value}").expect("a string takes all");
        };
        let help =
            "Requests whose stages were not timed, because too many were waiting on their shard.";
        count("requests_untimed_total", help, self.untimed);
        let help = "Keys that this replica confirmed to a coordinator without reading them.";
        count("replica_reads_saved_total", help, self.replica_reads_saved);
        let help = "Forwarded requests that were also sent to another replica.";
        count("forward_hedges_total", help, self.forward_hedges);
        let help = "Redis transactions that used several keys.";
        count("redis_non_atomic_transactions_total", help, self.redis_non_atomic_transactions);
        let help = "Redis scripts that needed another key or an unsupported command.";
        count("redis_refused_scripts_total", help, self.redis_refused_scripts);
        let help = "Bytes scanned to estimate the sizes of namespaces.";
        count("size_estimate_read_bytes_total", help, self.size_estimate_read_bytes);
        text
    }
}
