//! Decides whether nodes that miss a truncation could go on serving the namespace among themselves.
//!
//! Such nodes keep the old ID. If they are a quorum of some partition, they return old values, and acknowledge writes
//! that are deleted when they learn of the truncation.
//!
//! Invariant: a truncation is not proposed while the unreachable nodes are such a quorum, and does not report success
//! if the nodes that have not confirmed it are one.

use std::collections::{BTreeMap, BTreeSet};

use annulus_cluster::consensus::majority;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::commands::change::MetadataChange;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::health::abilities::TRUSTED;
use crate::metadata::namespaces::{Level, Namespace, Schema};
use crate::metadata::upgrade::Feature;

/// The names, separated by commas, of the namespaces that a change truncates.
pub(crate) fn truncated_names<'c>(change: &'c MetadataChange, schema: &Schema) -> Option<&'c str> {
    match change {
        _ if !schema.has(Feature::Truncation) => None,
        MetadataChange::Truncate(names, _) | MetadataChange::Flush(names) => Some(names),
        _ => None,
    }
}

/// Refuses a truncation if the nodes that are down or suspected include a quorum.
pub(crate) fn check_reachable<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    change: &MetadataChange,
) -> Result<(), AdminError> {
    let Some(names) = truncated_names(change, &cx.schema) else { return Ok(()) };
    let peers = cx.network.peers.linked();
    let reachable = peers.filter(|node| cx.can(*node, TRUSTED, None)).collect();
    let found = describe_absent_quorum(&cx.schema, &cx.network.topology, names, &reachable);
    let Some((name, nodes)) = found else { return Ok(()) };
    Err(AdminError::TruncationUnsafe { name: name.to_owned(), nodes })
}

/// Fails a truncation that has been made if the nodes that have not confirmed it include a quorum.
pub(crate) fn check_confirmed(
    schema: &Schema,
    topology: &Topology,
    names: &str,
    confirmed: &BTreeSet<NodeId>,
) -> Result<(), AdminError> {
    let found = describe_absent_quorum(schema, topology, names, confirmed);
    let Some((name, nodes)) = found else { return Ok(()) };
    Err(AdminError::TruncationIncomplete { name: name.to_owned(), nodes })
}

/// The first of these namespaces that has a quorum outside `present`, and the list of the absent nodes.
fn describe_absent_quorum<'n>(
    schema: &Schema,
    topology: &Topology,
    names: &'n str,
    present: &BTreeSet<NodeId>,
) -> Option<(&'n str, String)> {
    let absent = absent_nodes(schema, topology, present);
    let is_at_risk =
        |name: &&str| schema.by_name(name).is_some_and(|it| include_quorum(topology, it, &absent));
    let name = names.split(',').find(is_at_risk)?;
    Some((name, absent.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")))
}

/// The other members outside `present`, except those that were declared lost for good.
pub(crate) fn absent_nodes(
    schema: &Schema,
    topology: &Topology,
    present: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut absent: BTreeSet<NodeId> = topology.nodes().iter().map(|node| node.id).collect();
    absent.retain(|node| *node != topology.own() && !present.contains(node));
    for member in schema.map().into_iter().flat_map(|map| &map.members) {
        if member.state == MemberState::Dead {
            absent.remove(&member.info.id);
        }
    }
    absent
}

/// Whether `nodes` include a majority of the replicas of some partition of the namespace: of the old or the new
/// replicas during a move, and of one data centre if the namespace writes with `local`. O(partitions).
pub(crate) fn include_quorum(
    topology: &Topology,
    namespace: &Namespace,
    nodes: &BTreeSet<NodeId>,
) -> bool {
    let is_quorum = |replicas: &[NodeId]| {
        // Replicas, and those of them in `nodes`, for each group that can acknowledge a write.
        let mut groups: BTreeMap<Option<&str>, (usize, usize)> = BTreeMap::new();
        for replica in replicas {
            let local = topology.node(*replica).filter(|_| namespace.w == Level::Local);
            let (all, included) = groups.entry(local.map(|node| node.dc.as_str())).or_default();
            *all += 1;
            *included += usize::from(nodes.contains(replica));
        }
        groups.values().any(|(all, included)| *included >= majority(*all))
    };
    let (group, bits) = (namespace.id.placement_group(), topology.partition_bits());
    !nodes.is_empty()
        && topology.partitions().filter(|it| it.placement_group(bits) == group).any(|partition| {
            is_quorum(topology.replicas(partition))
                || topology.other_replicas(partition).is_some_and(is_quorum)
        })
}
