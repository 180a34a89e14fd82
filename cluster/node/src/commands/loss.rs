//! Detects that the removal of a node would let linearizable keys revert, and records what a removal loses.
//!
//! A linearizable write is acknowledged by a majority of its replicas. If that many are removed or have lost their
//! disks, the remaining ones may have an older value, and would serve it.
//!
//! Invariant: only `annulus recover --force` removes such a node. Pure, and O(partitions × replicas).

use std::collections::BTreeSet;

use annulus_cluster::member::majority;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::{PlacementGroup, Timestamp, WallMicros};

use crate::health::is_replaced;
use crate::metadata::namespaces::losses::{Loss, LossCause};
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

/// Records a loss if the change from `before` has force-removed a majority of some replicas. The removal accepts it.
pub(crate) fn record_removal(schema: &mut Schema, before: &Schema, now: WallMicros) {
    let members = schema.map().into_iter().flat_map(|map| &map.members);
    let dead: BTreeSet<NodeId> =
        members.filter(|it| it.state == MemberState::Dead).map(|it| it.info.id).collect();
    let Some(removed) = dead.iter().find(|it| !is_replaced(before, **it)) else { return };
    // Computing the rings is expensive, and rarely needed.
    let map = before.map().filter(|_| before.iter().any(|it| dead.len() >= majority(it.n.into())));
    let Some(Ok(topology)) =
        map.map(|it| Topology::of_map(*removed, it, before.placement_groups()))
    else {
        return;
    };
    let is_lost = |replicas: &[NodeId]| {
        let gone = || replicas.iter().filter(|it| dead.contains(it));
        gone().count() >= majority(replicas.len()) && gone().any(|it| !is_replaced(before, *it))
    };
    let lost = topology.partitions().filter(|it| is_lost(topology.replicas(*it)));
    schema.record_loss(&Loss {
        cause: LossCause::LostDrives,
        ranges: lost.map(|it| it.range(topology.partition_bits())).collect(),
        newest: Timestamp::new(now, 0),
        nodes: dead,
        found_at: now,
        epoch: before.epoch(),
        is_accepted: true,
    });
}

fn list<'a>(nodes: impl IntoIterator<Item = &'a u32>) -> String {
    nodes.into_iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use annulus_cluster::rebalance::ClusterMap;

    use super::*;
    use crate::commands::loss_report::LossReport;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::Settings;
    use crate::metadata::upgrade::Feature;

    #[test]
    fn forced_removal_records_a_loss_where_it_takes_a_majority() {
        let map = ClusterMap::found(7, 1, 9, (1..=5).map(crate::metadata::test_node).collect());
        let mut schema = Schema::new(Compression::Lz4).founded(map);
        schema.raise(Feature::Losses.level());
        let single = Settings { n: Some(1), ..Settings::sloppy() };
        schema.create("single", &single, Compression::Lz4).unwrap();
        let mut remove = |node| {
            let (before, mut map) = (schema.clone(), schema.map().unwrap().clone());
            map.remove_lost(&[NodeId(node)]).unwrap();
            schema.set_map(map);
            record_removal(&mut schema, &before, WallMicros(1));
            assert_eq!(schema.pending_losses().count(), 0);
            LossReport::all(&schema).into_iter().flat_map(|it| it.namespaces).collect::<Vec<_>>()
        };
        assert_eq!(remove(4), ["single"]);
        assert_eq!(remove(5), ["default", "single"]);
    }
}
