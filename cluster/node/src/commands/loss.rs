//! Detects that the removal of a node would let linearizable keys revert.
//!
//! A linearizable write is acknowledged by a majority of its replicas. If that many are removed or have lost their
//! disks, the remaining ones may have an older value, and would serve it.
//!
//! Invariant: only `annulus recover --force` removes such a node. Pure, and O(partitions × replicas).

use std::collections::BTreeSet;

use annulus_cluster::member::majority;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::PlacementGroup;

use crate::health::is_replaced;
use crate::metadata::namespaces::{Mode, Refusal, Schema};

/// Part of the refusal of `check_removal`.
pub const MAY_REVERT: &str = "could revert to older values";

/// The placement groups that contain a linearizable namespace.
pub(crate) fn linearizable_groups(schema: &Schema) -> Vec<PlacementGroup> {
    let mut groups = Vec::new();
    for namespace in schema.iter().filter(|it| it.mode == Mode::Linearizable) {
        let group = namespace.id.placement_group();
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    groups
}

/// Refuses to remove `nodes` if a partition of theirs would then lack a majority of intact replicas. `topology` is that
/// of `schema`. The `incomplete` nodes have a failed or damaged drive, or a new one that has not caught up.
pub(crate) fn check_removal(
    schema: &Schema,
    topology: &Topology,
    nodes: &[u32],
    incomplete: &BTreeSet<u32>,
) -> Result<(), Refusal> {
    let is_gone = |node: &&NodeId| {
        nodes.contains(&node.0) || incomplete.contains(&node.0) || is_replaced(schema, **node)
    };
    for group in linearizable_groups(schema) {
        let (mut partitions, mut affected, mut gone) = (0, 0, BTreeSet::new());
        for partition in topology.partitioning().partitions_of(group) {
            let replicas = topology.replicas(partition);
            partitions += 1;
            if replicas.iter().any(|it| nodes.contains(&it.0) && !is_replaced(schema, *it))
                && replicas.iter().filter(is_gone).count() >= majority(replicas.len())
            {
                affected += 1;
                gone.extend(replicas.iter().filter(is_gone).map(|it| it.0));
            }
        }
        let mut namespaces = schema.iter().filter(|it| it.mode == Mode::Linearizable);
        let namespace = namespaces.find(|it| it.id.placement_group() == group);
        if let Some(namespace) = namespace.filter(|_| affected > 0) {
            return Err(Refusal::State(format!(
                "cannot replace node {}: {affected} of {partitions} partitions of the linearizable namespace `{}` \
                 would have lost a majority of their replicas (nodes {}), so their keys {MAY_REVERT}. Start the \
                 node with its old disk, or stop it and accept the loss with `annulus recover --force`",
                list(nodes),
                namespace.name,
                list(&gone)
            )));
        }
    }
    Ok(())
}

/// The same within a change of the register, which also sees removals that were requested at the same time.
pub(crate) fn check_concurrent_removal(schema: &Schema, node: NodeId) -> Result<(), Refusal> {
    let is_other = |map: &&annulus_cluster::rebalance::ClusterMap| {
        map.members.iter().any(|it| it.state == MemberState::Dead && it.info.id != node)
    };
    // Computing the rings is expensive, and rarely needed.
    let map = schema.map().filter(is_other).filter(|_| !linearizable_groups(schema).is_empty());
    let Some(map) = map else { return Ok(()) };
    let topology = Topology::of_map(node, map, schema.placement_groups())
        .map_err(|why| Refusal::State(format!("cannot replace node {node}: {why:?}")))?;
    check_removal(schema, &topology, &[node.0], &BTreeSet::new())
}

fn list<'a>(nodes: impl IntoIterator<Item = &'a u32>) -> String {
    nodes.into_iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}
