//! The last hour for the console: the traffic and health of the cluster for its charts, and the latencies of this node
//! for its heat map.
//!
//! Invariant: bounded memory, some 150 KB; the shards are asked once in [`INTERVAL`].

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use annulus_node::health::{HealthState, Traffic};
use annulus_node::metrics::{Latency, NodeSnapshot};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{Source, TRAFFIC_INTERVAL, counters_of};

/// Time that a sample stands for.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// Samples that are kept: an hour.
const SAMPLES_MAX: usize = 360;
/// How long the charts wait for a node that has started to connect to the others, and how often they check that.
const CONNECTING_MAX: Duration = Duration::from_secs(10);
const CONNECTING_PAUSE: Duration = Duration::from_millis(100);
/// Points of the charts that are kept: an hour.
const POINTS_MAX: usize = 720;

/// Requests of an interval: its end in seconds of Unix time, and upper ends in microseconds with counts.
type Sample = (u64, Vec<(f64, u64)>);

/// The samples of the last hour that the console draws.
#[derive(Default)]
pub(super) struct History {
    samples: VecDeque<Sample>,
    before: Option<Latency>,
    /// Each with its time in seconds of Unix time.
    points: VecDeque<(u64, HealthState, Traffic)>,
}

/// All requests since the start.
fn latency_of(node: &NodeSnapshot) -> Latency {
    let mut all = Latency::default();
    for shard in &node.shards {
        all.merge(&shard.metrics.read_latency);
        all.merge(&shard.metrics.write_latency);
    }
    all
}

impl History {
    fn add(&mut self, unix_seconds: u64, now: Latency) {
        if let Some(before) = &self.before {
            self.samples.push_back((unix_seconds, now.since(before).buckets_us()));
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.before = Some(now);
    }

    fn add_point(&mut self, unix_seconds: u64, state: HealthState, traffic: Traffic) {
        if self.points.len() == POINTS_MAX {
            self.points.pop_front();
        }
        self.points.push_back((unix_seconds, state, traffic));
    }

    /// A point is a list: time, state, reads/s, writes/s, errors/s, and p50 and p99 in microseconds.
    pub(super) fn to_json(&self) -> Value {
        let point = |(at, state, traffic): &(u64, HealthState, Traffic)| {
            let values =
                [traffic.reads, traffic.writes, traffic.errors, traffic.p50_us, traffic.p99_us];
            let [reads, writes, errors, p50, p99] = values.map(|it| (it * 10.0).round() / 10.0);
            json!([at, state, reads, writes, errors, p50, p99])
        };
        let points: Vec<Value> = self.points.iter().map(point).collect();
        json!({ "interval_seconds": INTERVAL.as_secs(), "samples": self.samples, "cluster": points })
    }
}

#[expect(clippy::disallowed_methods, reason = "the time that people see")]
fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Adds a point of the charts in each interval, for as long as the admin address is served.
pub(super) async fn keep_traffic(source: Arc<dyn Source>, history: Arc<RwLock<History>>) {
    // Until the node has connected, it takes every cluster for unavailable.
    let deadline = Instant::now() + CONNECTING_MAX;
    while source.ready().is_err() && Instant::now() < deadline {
        tokio::time::sleep(CONNECTING_PAUSE).await;
    }
    loop {
        if let Some(report) = source.health_report() {
            let mut history = history.write().unwrap_or_else(PoisonError::into_inner);
            history.add_point(unix_seconds(), report.cluster.state, report.traffic);
        }
        tokio::time::sleep(TRAFFIC_INTERVAL).await;
    }
}

/// Adds a sample in each interval, for as long as the admin address is served.
pub(super) async fn keep(source: Arc<dyn Source>, history: Arc<RwLock<History>>) {
    loop {
        let now = latency_of(&counters_of(source.as_ref()).await);
        history.write().unwrap_or_else(PoisonError::into_inner).add(unix_seconds(), now);
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_cover_their_interval_and_are_kept_for_an_hour() {
        let (mut history, mut latency) = (History::default(), Latency::default());
        for second in 0..1_000 {
            latency.record_many(50_000, second);
            history.add(second, latency.clone());
            history.add_point(second, HealthState::Degraded, Traffic::default());
        }
        let json = history.to_json();
        let samples = json["samples"].as_array().unwrap();
        assert_eq!((samples.len(), samples[0][0].as_u64()), (SAMPLES_MAX, Some(640)));
        assert_eq!(samples[SAMPLES_MAX - 1][1][0][1], 999);
        assert_eq!(json["cluster"][0], json!([280, "degraded", 0.0, 0.0, 0.0, 0.0, 0.0]));
    }
}
