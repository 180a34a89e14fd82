//! Metrics of the row cache. They travel beside a shard's snapshot, whose fields are released.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::cache::RowCacheStats;

use crate::metrics::prometheus::{SeriesScope, heading, line};

/// Name, type and help of each metric, in the order of [`RowCacheMetrics::update`].
const METRICS: [(&str, &str, &str); 4] = [
    ("row_cache_hits_total", "counter", "Cache hits that were served by the row cache."),
    ("row_cache_inserts_total", "counter", "Records inserted into the row cache."),
    ("row_cache_rows", "gauge", "Records in the row cache."),
    ("row_cache_bytes", "gauge", "The part of the cache that holds rows, in bytes."),
];

/// The row cache's statistics of one shard, readable by other threads.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RowCacheMetrics([AtomicU64; METRICS.len()]);

impl RowCacheMetrics {
    /// Publishes the shard's current statistics.
    pub fn update(&self, stats: RowCacheStats) {
        for (metric, value) in
            self.0.iter().zip([stats.hits, stats.inserts, stats.rows, stats.bytes])
        {
            metric.store(value, Ordering::Relaxed);
        }
    }

    /// The lines of `/metrics` for all shards of a node, given in their order.
    #[must_use]
    pub fn to_prometheus(shards: &[&RowCacheMetrics]) -> String {
        RowCacheMetrics::to_prometheus_by(SeriesScope::Shard, shards)
    }

    /// The same lines with a series for each shard, or one for the node.
    #[doc(hidden)]
    #[must_use]
    pub fn to_prometheus_by(scope: SeriesScope, shards: &[&RowCacheMetrics]) -> String {
        let (mut text, series) = (String::new(), scope.series((0..).zip(shards)));
        for (index, (name, kind, help)) in METRICS.into_iter().enumerate() {
            heading(&mut text, name, help, kind);
            for (label, shards) in &series {
                let values = shards.iter().map(|metrics| metrics.0[index].load(Ordering::Relaxed));
                line(&mut text, name, label, values.sum());
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_statistic_appears_under_its_name_and_shard() {
        let (idle, busy) = (RowCacheMetrics::default(), RowCacheMetrics::default());
        let mut stats = RowCacheStats::default();
        (stats.hits, stats.inserts, stats.rows, stats.bytes) = (1, 2, 3, 4);
        busy.update(stats);
        let text = RowCacheMetrics::to_prometheus(&[&idle, &busy]);
        for (name, value) in [("hits_total", 1), ("inserts_total", 2), ("rows", 3), ("bytes", 4)] {
            assert!(text.contains(&format!("annulus_row_cache_{name}{{shard=\"1\"}} {value}\n")));
        }
        let text = RowCacheMetrics::to_prometheus_by(SeriesScope::Node, &[&busy, &busy]);
        assert!(text.contains("\nannulus_row_cache_rows 6\n"), "{text}");
    }
}
