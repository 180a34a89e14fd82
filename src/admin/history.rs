//! Latencies of the last hour, for the heat map of the console.
//!
//! Invariant: bounded memory, some 100 KB; the shards are asked once in [`INTERVAL`].

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use annulus_node::metrics::{Latency, NodeSnapshot};
use serde_json::{Value, json};

use crate::admin::{Source, counters_of};

/// Time that a sample stands for.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// Samples that are kept: an hour.
const SAMPLES_MAX: usize = 360;

/// Requests of an interval: its end in seconds of Unix time, and upper ends in microseconds with counts.
type Sample = (u64, Vec<(f64, u64)>);

/// See the module.
#[derive(Default)]
pub(super) struct History {
    samples: VecDeque<Sample>,
    before: Option<Latency>,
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

    pub(super) fn to_json(&self) -> Value {
        json!({ "interval_seconds": INTERVAL.as_secs(), "samples": self.samples })
    }
}

/// Adds a sample in each interval, for as long as the admin address is served.
#[expect(clippy::disallowed_methods, reason = "the time that people see")]
pub(super) async fn keep(source: Arc<dyn Source>, history: Arc<RwLock<History>>) {
    loop {
        let now = latency_of(&counters_of(source.as_ref()).await);
        let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let unix = unix.map_or(0, |since| since.as_secs());
        history.write().unwrap_or_else(PoisonError::into_inner).add(unix, now);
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
        }
        let json = history.to_json();
        let samples = json["samples"].as_array().unwrap();
        assert_eq!((samples.len(), samples[0][0].as_u64()), (SAMPLES_MAX, Some(640)));
        assert_eq!(samples[SAMPLES_MAX - 1][1][0][1], 999);
    }
}
