//! The reply of `repair` and `repair.status`.
//!
//! Invariant: `converged` is true only if no partition is behind, ahead, unknown or damaged.

use serde::{Deserialize, Serialize};

use crate::metrics::NodeSnapshot;

/// The reply of `repair` and `repair.status`: how far the replicas agree, as one node knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairReply {
    /// The node.
    pub node: u32,
    /// All replicas of all partitions have the same writes, and nothing is damaged.
    pub converged: bool,
    /// Partitions of which the node is a replica. The next four add up to it.
    pub partitions: u64,
    /// Partitions whose replicas have the same writes.
    pub in_sync: u64,
    /// Partitions of which this node lacks writes.
    pub behind: u64,
    /// Partitions of which only other replicas lack writes.
    pub ahead: u64,
    /// Partitions with a replica that has not reported its state.
    pub unknown: u64,
    /// Partitions with a range that cannot be read on this node.
    pub damaged: u64,
    /// Partitions for whose replicas the node keeps hints.
    pub hints: u64,
    /// Writes that the node lacks.
    pub writes_lacked: u64,
    /// Catch-ups in progress.
    pub syncs: u64,
    /// Pairs of a partition and another replica of it.
    pub pairs: u64,
    /// Pairs that were compared completely in their last round.
    pub checked: u64,
    /// Pairs that differed in their last round.
    pub differing: u64,
    /// Comparisons in progress.
    pub open: u64,
    /// Completed comparisons.
    pub rounds: u64,
    /// Keys found to differ, in total.
    pub keys_differing: u64,
    /// Records repaired on this node by comparisons.
    pub repaired: u64,
    /// Records fetched from other replicas because a block could not be read.
    pub refilled: u64,
    /// Bytes of messages for comparisons, sent and received.
    pub bytes: u64,
    /// Bytes of records read for comparisons.
    pub read_bytes: u64,
    /// Merkle tree leaves that a requested scrub has still to read.
    pub scrub_left: u64,
    /// The same in bytes, on a single node.
    #[serde(default)]
    pub scrub_bytes_left: u64,
    /// Damaged blocks found by comparisons and scrubs.
    #[serde(default)]
    pub scrub_damaged: u64,
}

impl RepairReply {
    /// Derives the reply from the node's metrics.
    #[must_use]
    pub fn of_node(node: &NodeSnapshot) -> RepairReply {
        let (gauges, counters) = (node.gauges(), node.counters());
        let away = gauges.partitions_behind
            + gauges.partitions_ahead
            + gauges.partitions_unknown
            + gauges.partitions_hosted
            + gauges.partitions_damaged
            + gauges.ranges_unreadable
            + gauges.repair_differing;
        RepairReply {
            node: node.node,
            converged: away == 0,
            partitions: gauges.partitions_held,
            in_sync: gauges.partitions_in_sync,
            behind: gauges.partitions_behind,
            ahead: gauges.partitions_ahead,
            unknown: gauges.partitions_unknown,
            damaged: gauges.partitions_damaged,
            hints: gauges.partitions_hosted,
            writes_lacked: gauges.writes_lacked,
            syncs: gauges.syncs,
            pairs: gauges.repair_pairs,
            checked: gauges.repair_checked,
            differing: gauges.repair_differing,
            open: gauges.repair_open,
            rounds: counters.repair_rounds,
            keys_differing: counters.repair_keys_differing,
            repaired: counters.repaired_records,
            refilled: counters.refilled_records,
            bytes: counters.repair_bytes,
            read_bytes: counters.repair_read_bytes,
            scrub_left: gauges.scrub_demanded,
            scrub_bytes_left: gauges.scrub_bytes_left,
            scrub_damaged: counters.scrub_damaged,
        }
    }
}
