//! Decides how fast, and with how many files and connections at once, a backup reads each node.
//!
//! Invariant: pure. Without an explicit rate, a node's limits depend on its own number of shards. The
//! files of all nodes together are bounded by this host, because each takes memory for its upload.
//! That bound does not apply to the tables that nodes upload themselves.

use super::session::Rate;
use super::uploader::STEP_SIZE_MAX;

/// The default bytes per second from a node: for each of its shards, and the bounds of the total.
const RATE_PER_SHARD: u64 = 16 << 20;
const RATE_MIN: u64 = 32 << 20;
const RATE_MAX: u64 = 1 << 30;
/// One file is copied at a time for this many bytes per second. More files would only queue at the
/// rate limit, ahead of the archive's reads.
const RATE_PER_FILE: u64 = 8 << 20;
/// Bounds of the files that are copied at once from one node.
const NODE_FILES_MIN: usize = 3;
const NODE_FILES_MAX: usize = 32;
/// Bounds of the files that are copied at once from all nodes.
const FILES_MIN: usize = 8;
const FILES_MAX: usize = 64;
/// Files that share a connection, and thus one shard of the node.
const FILES_PER_CONNECTION: usize = 8;
/// A node's uploads each advance about this often in a second, so the archive's reads wait only briefly behind them.
const STEPS_PER_SECOND: u64 = 8;
const STEP_SIZE_MIN: u64 = 4 << 10;

/// The limits for a node that uploads its own tables.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UploadLimits {
    pub(super) rate: Rate,
    pub(super) files_max: usize,
    /// Bytes of a table that one request allows.
    pub(super) step_size: u64,
}

/// The limits for one node.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NodeLimits {
    pub(super) rate: Rate,
    pub(super) files_max: usize,
    pub(super) connections: usize,
}

/// The limits for all nodes.
pub(super) struct Limits {
    /// Bytes per second from all nodes together.
    rate: Option<u64>,
    node_count: usize,
    pub(super) files_max: usize,
}

impl Limits {
    /// `rate` is the option; 0 selects the default. `core_count` is that of this host.
    pub(super) fn new(rate: Option<u64>, node_count: usize, core_count: usize) -> Limits {
        let (rate, by_host) =
            (rate.filter(|rate| *rate > 0), core_count.clamp(FILES_MIN, FILES_MAX));
        let files_max = rate.map_or(by_host, |rate| files_at(rate).min(by_host));
        Limits { rate, node_count: node_count.max(1), files_max }
    }

    pub(super) fn of_node(&self, node: u32, shard_count: usize) -> NodeLimits {
        let default = (shard_count as u64 * RATE_PER_SHARD).clamp(RATE_MIN, RATE_MAX);
        let rate = match self.rate {
            Some(bytes_per_second) => Rate { node: None, bytes_per_second },
            None => Rate { node: Some(node), bytes_per_second: default },
        };
        let files_max = files_at(rate.bytes_per_second).min(NODE_FILES_MAX).min(self.files_max);
        let share = files_max.min(self.files_max.div_ceil(self.node_count));
        let connections = share.div_ceil(FILES_PER_CONNECTION).min(shard_count).max(1);
        NodeLimits { rate, files_max, connections }
    }

    /// `rate` is the one that [`Limits::of_node`] has chosen.
    pub(super) fn of_uploads(&self, rate: Rate) -> UploadLimits {
        let sharers = if rate.node.is_some() { 1 } else { self.node_count as u64 };
        let share = rate.bytes_per_second / sharers;
        let files_max = files_at(share).min(NODE_FILES_MAX);
        let step_size = share / files_max as u64 / STEPS_PER_SECOND;
        let step_size = step_size.clamp(STEP_SIZE_MIN, STEP_SIZE_MAX.into());
        UploadLimits { rate, files_max, step_size }
    }
}

fn files_at(bytes_per_second: u64) -> usize {
    usize::try_from(bytes_per_second / RATE_PER_FILE).unwrap_or(usize::MAX).max(NODE_FILES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limits_grow_with_the_shards_of_each_node() {
        let limits = Limits::new(None, 2, 192);
        for (shards, mebibytes, files_max, connections) in
            [(1, 32, 4, 1), (8, 128, 16, 2), (32, 512, 32, 4), (192, 1024, 32, 4)]
        {
            let rate = Rate { node: Some(7), bytes_per_second: mebibytes << 20 };
            assert_eq!(limits.of_node(7, shards), NodeLimits { rate, files_max, connections });
        }
    }

    #[test]
    fn explicit_rate_is_shared_by_all_nodes() {
        let limits = Limits::new(Some(1_000), 3, 192);
        assert_eq!(limits.of_node(7, 64).rate, Rate { node: None, bytes_per_second: 1_000 });
        assert_eq!(limits.files_max, NODE_FILES_MIN);
    }

    #[test]
    fn uploads_depend_on_the_rate_and_not_on_the_coordinator() {
        let of = |rate| {
            let limits = Limits::new(rate, 100, 2);
            let uploads = limits.of_uploads(limits.of_node(7, 16).rate);
            (uploads.files_max, uploads.step_size)
        };
        assert_eq!(of(None), (NODE_FILES_MAX, 1 << 20));
        assert_eq!(of(Some(240_000_000)), (NODE_FILES_MIN, 100_000));
    }

    #[test]
    fn files_and_connections_are_bounded_in_a_large_cluster() {
        let limits = Limits::new(None, 1_000, 192);
        assert_eq!((limits.files_max, limits.of_node(7, 192).connections), (FILES_MAX, 1));
    }
}
