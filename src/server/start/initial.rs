//! The first schema of a new data directory.

use annulus_cluster::NodeInfo;
use annulus_cluster::rebalance::{ClusterMap, MemberLocation};
use annulus_config::cluster_key::random_bytes;
use annulus_engine::model::OriginId;
use annulus_node::metadata::members::Members;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::upgrade;

use crate::error::NodeError;
use crate::node::Node;

/// Random numbers from the system's generator.
pub(crate) fn random_numbers() -> Result<[u64; 3], NodeError> {
    let bytes: [u8; 24] = random_bytes()?;
    let number = |at: usize| {
        let mut part = [0; 8];
        part.copy_from_slice(&bytes[at..at + 8]);
        u64::from_le_bytes(part)
    };
    Ok([number(0), number(8), number(16)])
}

/// The initial state of a node.
pub(crate) struct Begun {
    pub(crate) schema: Schema,
    pub(crate) own: OriginId,
    /// The number of shards that it has joined with, if it has joined.
    pub(crate) shard_count: Option<u32>,
}

/// The members that found a cluster. All of them must begin with the same topology, so configured locations
/// take effect with its first change (`replication/rebalance/places.rs`), unless the node is the only one.
pub(super) fn initial_members(node: &Node, members: &Members) -> Vec<NodeInfo> {
    node.note_bootstrap();
    let mut nodes = members.nodes().to_vec();
    if let [only] = nodes.as_mut_slice() {
        let MemberLocation { dc, rack, weight, .. } = node.wanted_place().or_as_in(only);
        *only = NodeInfo { dc, rack, weight, ..only.clone() };
    }
    nodes
}

/// Creates a cluster with this node as the only one, which others can join.
pub(crate) fn bootstrap_single_node(
    node: &Node,
    schema: Schema,
    cluster: u128,
    partition_bits: u32,
) -> Result<Schema, NodeError> {
    // A wildcard address is not in the list, so the node is found by its name.
    let name = node.peer_name();
    let members = Members::resolve(std::slice::from_ref(&name), node.peer_address(), Some(&name))?;
    let nodes = initial_members(node, &members);
    let mut map = ClusterMap::found(cluster, schema.origin(), partition_bits, nodes);
    if schema.level() >= upgrade::PLACEMENT_LEVEL {
        let shard_count = node.config().shard_count(None);
        map = map.with_newest_placement(&[(members.own(), shard_count)].into());
    }
    Ok(schema.founded(map))
}
