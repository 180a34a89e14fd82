//! Finds the nodes for which partition moves wait, so that `status` names them instead of estimating a time.
//!
//! Invariant: pure. It follows the planner: a move needs reports from the old and the new replicas of its partition,
//! except from those that are force-removed.

use std::collections::BTreeSet;

use annulus_cluster::rebalance::PartitionPlacement;
use annulus_cluster::{NodeId, Topology};

use crate::health::{Fault, NodeCondition, Reach, is_replaced};
use crate::metadata::namespaces::Schema;

/// The members that keep some partition from moving. The arguments are those of [`crate::health::assess`].
pub(crate) fn blockers(
    topology: &Topology,
    schema: &Schema,
    nodes: &[NodeCondition],
) -> BTreeSet<NodeId> {
    let mut found = BTreeSet::new();
    let Some(map) = schema.map().filter(|it| it.generation == topology.generation()) else {
        return found;
    };
    let is_stuck = |it: &NodeCondition| {
        let needs_operator = |fault| {
            matches!(fault, Fault::MetadataOutdated | Fault::MajorityLost | Fault::ReplicasLost)
        };
        it.reach == Reach::Unreachable
            || it.faults.breakdown().is_some()
            || it.faults.iter().any(needs_operator)
    };
    let impaired = nodes.iter().filter(|it| is_stuck(it) || it.faults.contains(Fault::DiskFull));
    let impaired: Vec<_> = impaired.filter(|it| !is_replaced(schema, it.node)).collect();
    let settled = PartitionPlacement::settled(map.last());
    for partition in topology.partitions().filter(|it| map.placement(*it) != settled) {
        let [old, new] =
            [map.placement(partition).at, map.last()].map(|it| topology.replicas_on(partition, it));
        // A full disk can hand partitions over, but cannot receive any.
        let blocks = |it: &NodeCondition| {
            if old.contains(&it.node) { is_stuck(it) } else { new.contains(&it.node) }
        };
        found.extend(impaired.iter().filter(|it| blocks(it)).map(|it| it.node));
    }
    found
}
