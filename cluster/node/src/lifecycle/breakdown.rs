//! What becomes of a running node's shards after they have been broken for `replace-after`.
//!
//! A node with room on its working drives rebuilds the shards there, as successors (`replacement.rs`). It reports
//! [`Fault::RebuildPending`] meanwhile. The planner removes any other broken node as if it were down.
//!
//! Invariant: neither step gives up a majority of a partition's replicas, because a broken drive may still be repaired.
//! Time does not count while the node is drained or moves are paused.

use std::time::Duration;

use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::PartitionId;

use crate::health::{Fault, Faults, NodeCondition, Reach, is_replaced};
use crate::lifecycle::observation::{Observation, Phase};
use crate::lifecycle::readiness::ClusterObservation;
use crate::metadata::namespaces::Schema;
use crate::metadata::upgrade::Feature;

/// Measures for how long the same shards have had failed drives.
#[derive(Debug, Default)]
pub struct RebuildTimer {
    shards: Vec<u32>,
    waited: Duration,
}

impl RebuildTimer {
    /// Counts the time since the last call. Returns whether the node should now give up its failed drives.
    pub fn tick(
        &mut self,
        elapsed: Duration,
        replace_after: Duration,
        node: &Observation,
        cluster: ClusterObservation<'_>,
    ) -> bool {
        let ClusterObservation { topology, schema, nodes, .. } = cluster;
        let (own, shards) = (topology.own(), node.failed_shards());
        if shards.is_empty()
            || shards != self.shards
            || schema.topology_settings().moves_paused
            || nodes.iter().any(|it| it.node == own && it.is_drained)
        {
            *self = RebuildTimer { shards, waited: Duration::ZERO };
            return false;
        }
        self.waited += elapsed;
        let count = u32::try_from(node.shards.len()).unwrap_or(u32::MAX);
        let has_failed =
            |it: &PartitionId| shards.contains(&topology.partitioning().shard_of(*it, count));
        self.waited >= replace_after
            && node.phase == Phase::Serving
            && node.faults().contains(Fault::RebuildPending)
            && !is_replaced(schema, own)
            && !topology
                .partitions()
                .filter(has_failed)
                .any(|it| loses_majority(topology, schema, nodes, own, it))
    }
}

/// Whether the node has failed drives whose shards it could rebuild, given enough room.
#[must_use]
pub fn can_rebuild(node: &Observation, schema: &Schema) -> bool {
    // A process cannot restart while one of its threads hangs in the kernel.
    let is_obstacle =
        |it| matches!(it, Fault::DiskStalled | Fault::ShardStalled | Fault::ReplicasLost);
    !node.failed_shards().is_empty()
        && node.tolerates_failed_drives()
        && !node.faults().iter().any(is_obstacle)
        && schema.has(Feature::Breakdowns)
        && schema.iter().all(|it| it.n > 1)
}

/// Whether a member with these faults counts as down for automatic removal.
pub(crate) fn counts_as_down(faults: Faults, schema: &Schema) -> bool {
    schema.has(Feature::Breakdowns)
        && faults.breakdown().is_some()
        && !faults.contains(Fault::RebuildPending)
}

/// Whether a write of the partition may exist only on `node` and on other replicas that cannot supply it.
pub(crate) fn loses_majority(
    topology: &Topology,
    schema: &Schema,
    nodes: &[NodeCondition],
    node: NodeId,
    partition: PartitionId,
) -> bool {
    let token = partition.range(topology.partition_bits()).first;
    let is_intact = |it: &NodeCondition| {
        // A failed drive explains the damage that its node reports.
        let faults = if it.faults.contains(Fault::DiskFailed) {
            it.faults.without(Fault::Damaged)
        } else {
            it.faults
        };
        let faults = faults.of_token(topology.partitioning(), token);
        it.node != node
            && it.reach != Reach::Unreachable
            && !is_replaced(schema, it.node)
            && !faults.may_have_lost_data()
            && faults.breakdown().is_none()
    };
    let is_gone = |id: &&NodeId| {
        !nodes.binary_search_by_key(*id, |it| it.node).is_ok_and(|at| is_intact(&nodes[at]))
    };
    let replicas = topology.replicas(partition);
    replicas.contains(&node) && replicas.iter().filter(is_gone).count() > replicas.len() / 2
}
