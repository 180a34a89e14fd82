//! Metrics of repair: how far the replicas of a shard agree, and the results of comparisons and scrubs.

use annulus_cluster::anti_entropy::Census;
use annulus_engine::disk::Disk;
use annulus_engine::model::PartitionId;
use annulus_engine::runtime::Runtime;

use crate::anti_entropy::streaming::repair::Repair;
use crate::context::Context;
use crate::metrics::ShardSnapshot;

impl Repair {
    /// Continues a census with the trees. Returns whether it is complete.
    pub(crate) fn count(&self, census: &mut Census) -> bool {
        self.repairer.as_ref().is_none_or(|it| it.borrow().count(&mut census.repair))
    }

    /// Adds the repair metrics.
    pub(crate) fn note_in<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        census: &Census,
        snapshot: &mut ShardSnapshot,
    ) {
        if cx.network.topology.is_alone() {
            return note_scrub_in(cx, snapshot);
        }
        let status = self
            .repairer
            .as_ref()
            .map(|it| it.borrow().status_of(&census.repair))
            .unwrap_or_default();
        let counters = &mut snapshot.metrics.counters;
        counters.repair_rounds = status.rounds;
        counters.repair_faults = status.faults;
        counters.repair_keys_differing = status.keys_differing;
        counters.repair_bytes = status.bytes_sent + status.bytes_received;
        counters.repair_read_bytes = status.read_bytes;
        counters.scrubbed_leaves = status.scrub.leaves;
        counters.scrub_damaged = status.damaged;
        counters.scrub_mismatches = status.mismatches;
        let (gauges, convergence) = (&mut snapshot.gauges, &census.convergence);
        gauges.partitions_held = convergence.held.into();
        gauges.partitions_in_sync = convergence.in_sync.into();
        gauges.partitions_behind = convergence.behind.into();
        gauges.partitions_ahead = convergence.ahead.into();
        gauges.partitions_unknown = convergence.unknown.into();
        gauges.partitions_hosted = convergence.hosted.into();
        gauges.partitions_damaged = damaged_partitions(cx).into();
        gauges.writes_lacked = convergence.writes_lacked;
        gauges.syncs = convergence.syncs.into();
        gauges.repair_pairs = status.pairs;
        gauges.repair_checked = status.checked;
        gauges.repair_differing = status.differing;
        gauges.repair_open = status.open;
        gauges.repair_dirty_leaves = status.dirty_leaves;
        gauges.repair_tree_bytes = status.tree_bytes;
        gauges.scrub_demanded = status.scrub.demanded;
        snapshot.tombstones_waiting_for =
            census.waiting_for.iter().map(|(node, count)| (node.0, (*count).into())).collect();
    }
}

/// The metrics of a single node, which only scrubs.
fn note_scrub_in<D: Disk, R: Runtime>(cx: &Context<D, R>, snapshot: &mut ShardSnapshot) {
    let scrubbed = cx.store.stats().counters;
    let counters = &mut snapshot.metrics.counters;
    counters.scrubbed_leaves = scrubbed.scrubbed_pieces;
    counters.scrub_damaged = scrubbed.scrub_damaged;
    counters.repair_read_bytes = scrubbed.scrubbed_bytes;
    snapshot.gauges.scrub_bytes_left = cx.store.scrub_bytes_left();
    snapshot.gauges.partitions_damaged = damaged_partitions(cx).into();
}

/// Partitions of this shard with a range that cannot be read.
fn damaged_partitions<D: Disk, R: Runtime>(cx: &Context<D, R>) -> u32 {
    let unknown = cx.store.unknown_ranges();
    if unknown.is_empty() {
        return 0;
    }
    let bits = cx.map.partition_bits();
    let is_damaged = |partition: &PartitionId| {
        unknown.iter().any(|range| range.overlaps(&partition.range(bits)))
    };
    let all = cx.map.partitioning().all();
    let damaged = all.filter(|partition| cx.map.is_own(*partition)).filter(is_damaged);
    u32::try_from(damaged.count()).unwrap_or(u32::MAX)
}
