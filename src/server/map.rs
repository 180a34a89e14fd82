//! The partition map that clients receive: which nodes have which partition, and their addresses.
//!
//! Invariant: only members with a known address are listed, so a client that follows the map reaches a node
//! that executes its request or forwards it. All members send the same map under the same version, that of
//! the schema it is derived from, except for the order of nodes; a member that cannot list all replicas yet
//! sends its map under 0.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_cluster::{NodeId, Partitioning, Topology};
use annulus_engine::model::{OriginId, PlacementGroup};
use annulus_net::wire::hello::{Node as WireNode, NodeLocation, Replica, Run};

/// The client address and the number of shards of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClientEndpoint {
    pub(super) address: String,
    pub(super) shard_count: u32,
}

/// The partition map for clients.
#[derive(Debug)]
pub(super) struct PartitionMap {
    /// Neighbouring partitions with the same nodes. Those in this node's data centre come first, as most of
    /// its clients are there. Partitions without a namespace are listed as being on this node.
    pub(super) runs: Arc<[Run]>,
    pub(super) nodes: Vec<WireNode>,
    /// Whether every replica is listed.
    pub(super) is_whole: bool,
}

/// Builds the map from what this node knows. It reuses the memory of the `previous` runs, unless they are shared.
pub(super) fn partition_map(
    topology: &Topology,
    own: NodeId,
    partitioning: Partitioning,
    clients: &BTreeMap<NodeId, ClientEndpoint>,
    mut previous: Arc<[Run]>,
) -> PartitionMap {
    let (mut runs, mut is_whole): (Vec<Run>, bool) = (Vec::with_capacity(previous.len()), true);
    let spare = Arc::get_mut(&mut previous).unwrap_or_default().iter_mut();
    let mut spare = spare.map(|run| std::mem::take(&mut run.replicas));
    let members = topology.nodes().iter().map(|node| node.id);
    let far: Vec<NodeId> = members.filter(|node| !topology.is_near(*node)).collect();
    let mut add = |length, replicas: &[Replica]| match runs.last_mut() {
        Some(run) if run.replicas == replicas => run.length += length,
        _ => {
            let mut reused = spare.next().unwrap_or_default();
            replicas.clone_into(&mut reused);
            runs.push(Run { length, replicas: reused });
        }
    };
    // All shards do this after each step of a move, while requests wait: nothing is allocated for each of the
    // partitions, as there are many, most of them in placement groups without a namespace.
    let (mut nodes, mut replicas) = (Vec::new(), Vec::new());
    for placement_group in PlacementGroup::all() {
        if topology.placement_groups().get(placement_group).is_none() {
            let shard_count = clients.get(&own).map_or(1, |identity| identity.shard_count);
            for shard in 0..shard_count {
                let (first, end) = partitioning.run_of(shard, shard_count);
                let here = clients.get(&own).map(|_| Replica { node: OriginId(own.0), shard });
                if first < end {
                    add(end - first, here.as_slice());
                }
            }
            continue;
        };
        for partition in partitioning.partitions_of(placement_group) {
            nodes.clear();
            nodes.extend_from_slice(topology.replicas(partition));
            if !far.is_empty() {
                nodes.sort_by_key(|node| far.contains(node));
            }
            let replica = |node: &NodeId| {
                let shard = partitioning.shard_of(partition, clients.get(node)?.shard_count);
                Some(Replica { node: OriginId(node.0), shard })
            };
            replicas.clear();
            replicas.extend(nodes.iter().filter_map(replica));
            is_whole &= replicas.len() == nodes.len();
            if replicas.is_empty() {
                replicas.extend(replica(&own));
            }
            add(1, &replicas);
        }
    }
    let is_member = |node: &NodeId| topology.node(*node).is_some();
    let place = |node: &NodeId| {
        let info = topology.node(*node);
        info.map_or_else(NodeLocation::default, |it| NodeLocation {
            dc: it.dc.clone(),
            rack: it.rack.clone(),
        })
    };
    let nodes = clients
        .iter()
        .filter(|(node, _)| is_member(node))
        .map(|(node, identity)| WireNode {
            id: OriginId(node.0),
            shard_count: identity.shard_count,
            address: identity.address.clone(),
            place: place(node),
        })
        .collect();
    PartitionMap { runs: runs.into(), nodes, is_whole }
}

#[cfg(test)]
mod tests {
    use annulus_cluster::{NodeInfo, Weight};

    use super::*;

    fn info(id: u32) -> NodeInfo {
        NodeInfo {
            id: NodeId(id),
            peer: format!("h:{id}"),
            client: String::new(),
            dc: "dc1".into(),
            rack: "rack1".into(),
            weight: Weight::ONE,
        }
    }

    #[test]
    fn single_node_map_has_all_partitions_in_runs_by_shard() {
        let identity = ClientEndpoint { address: "h:1".into(), shard_count: 2 };
        let clients = BTreeMap::from([(NodeId(1), identity)]);
        let partitioning = Partitioning { bits: 4, splits: 0 };
        let topology = Topology::new(NodeId(1), 4, vec![info(1)], [3]).unwrap();
        let PartitionMap { runs, nodes, is_whole } =
            partition_map(&topology, NodeId(1), partitioning, &clients, Arc::default());
        assert!(is_whole);
        assert_eq!(
            runs.iter().map(|run| (run.length, run.replicas[0].shard)).collect::<Vec<_>>(),
            [(1, 0), (1, 1)].repeat(8)
        );
        assert_eq!(nodes.len(), 1);
    }

    #[test]
    fn map_reuses_previous_runs_unless_they_are_shared() {
        let identity =
            |id| (NodeId(id), ClientEndpoint { address: format!("c:{id}"), shard_count: 2 });
        let (clients, partitioning) =
            ((1..=3).map(identity).collect(), Partitioning { bits: 7, splits: 0 });
        let runs = |count, previous| {
            let topology =
                Topology::new(NodeId(1), 7, (1..=count).map(info).collect(), [2]).unwrap();
            partition_map(&topology, NodeId(1), partitioning, &clients, previous).runs
        };
        let (expected, previous) = (runs(3, Arc::default()), runs(2, Arc::default()));
        assert_eq!(runs(3, Arc::clone(&previous)), expected);
        assert_eq!(previous, runs(2, Arc::default()));
        let memory = previous[0].replicas.as_ptr();
        let next = runs(3, previous);
        assert_eq!((next[0].replicas.as_ptr(), &next), (memory, &expected));
    }

    #[test]
    fn map_is_complete_when_all_replicas_are_known_members() {
        let topology = Topology::new(NodeId(1), 4, vec![info(1), info(2)], [2]).unwrap();
        let identity =
            |id| (NodeId(id), ClientEndpoint { address: format!("c:{id}"), shard_count: 2 });
        let map = |known: &[u32]| {
            let clients = known.iter().map(|id| identity(*id)).collect();
            partition_map(
                &topology,
                NodeId(1),
                Partitioning { bits: 4, splits: 0 },
                &clients,
                Arc::default(),
            )
        };
        assert!(!map(&[1]).is_whole);
        let map = map(&[1, 2, 9]);
        assert!(map.is_whole);
        assert_eq!(map.nodes.iter().map(|node| node.id.0).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(
            (map.nodes[0].place.dc.as_str(), map.nodes[0].place.rack.as_str()),
            ("dc1", "rack1")
        );
    }
}
