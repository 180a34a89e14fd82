//! Measures the node's request rates and latencies, which gossip carries to the consoles of all nodes.
//!
//! Invariant: it runs on the main thread and never waits for a shard. It collects the replies at the next tick.

use std::time::{Duration, Instant};

use annulus_node::health::Traffic;
use annulus_node::metrics::{Latency, ShardSnapshot};
use futures_channel::mpsc;

use crate::node::{Node, ShardRequest};
use annulus_admin::{Detail, TRAFFIC_INTERVAL};

#[derive(Default)]
pub(crate) struct TrafficMeter {
    /// When the shards were last requested to report.
    requested_at: Option<Instant>,
    replies: Option<mpsc::UnboundedReceiver<ShardSnapshot>>,
    /// The last totals of each shard. A shard that does not reply keeps its entry.
    totals: Vec<Totals>,
    /// The time between the last two requests.
    interval: Duration,
}

/// A shard's requests since its start.
#[derive(Clone, Default)]
struct Totals {
    reads: u64,
    writes: u64,
    errors: u64,
    latency: Latency,
}

impl TrafficMeter {
    /// To be called once a second.
    pub(crate) fn tick(&mut self, now: Instant, node: &Node) {
        if let Some(mut replies) = self.replies.take() {
            let snapshots = std::iter::from_fn(|| replies.try_recv().ok());
            node.monitor().note_traffic(self.measure(snapshots));
        }
        let elapsed = self.requested_at.map_or(TRAFFIC_INTERVAL, |at| now - at);
        if elapsed >= TRAFFIC_INTERVAL {
            let (reply, replies) = mpsc::unbounded();
            node.send_to_all(|_| ShardRequest::Snapshot(Detail::Counters, reply.clone()));
            (self.requested_at, self.replies, self.interval) = (Some(now), Some(replies), elapsed);
        }
    }

    /// The traffic since the previous snapshots.
    fn measure(&mut self, snapshots: impl Iterator<Item = ShardSnapshot>) -> Traffic {
        let (mut traffic, mut latency) = (Traffic::default(), Latency::default());
        let seconds = self.interval.as_secs_f64();
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        for ShardSnapshot { shard, metrics, .. } in snapshots {
            let (counters, shard) = (metrics.counters, shard as usize);
            let mut now = Totals {
                reads: counters.gets,
                writes: counters.puts + counters.deletes,
                errors: counters.errors_not_started + counters.errors_may_be_applied,
                latency: metrics.read_latency,
            };
            now.latency.merge(&metrics.write_latency);
            self.totals.resize_with(self.totals.len().max(shard + 1), Totals::default);
            let before = &mut self.totals[shard];
            traffic.reads += rate(now.reads, before.reads);
            traffic.writes += rate(now.writes, before.writes);
            traffic.errors += rate(now.errors, before.errors);
            latency.merge(&now.latency.since(&before.latency));
            *before = now;
        }
        traffic.p50_us = latency.quantile_nanos(0.5) as f64 / 1000.0;
        traffic.p99_us = latency.quantile_nanos(0.99) as f64 / 1000.0;
        traffic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_covers_only_the_last_interval() {
        let mut meter = TrafficMeter { interval: Duration::from_secs(5), ..Default::default() };
        let mut shard = ShardSnapshot { shard: 1, ..ShardSnapshot::default() };
        shard.metrics.counters.gets = 1_000;
        shard.metrics.read_latency.record_many(9_000_000, 1_000);
        assert_eq!(meter.measure([shard.clone()].into_iter()).reads, 200.0);
        shard.metrics.counters.puts = 50;
        shard.metrics.write_latency.record_many(100_000, 50);
        let traffic = meter.measure([shard].into_iter());
        assert_eq!((traffic.reads, traffic.writes, traffic.errors), (0.0, 10.0, 0.0));
        assert!((100.0..104.0).contains(&traffic.p99_us), "{traffic:?}");
    }
}
