//! The first schema of a new data directory.

use annulus_cluster::NodeInfo;
use annulus_cluster::linearizable::value::SINGLE_NODE;
use annulus_cluster::rebalance::{ClusterMap, MemberLocation};
use annulus_config::cluster_key::random_bytes;
use annulus_engine::model::OriginId;
use annulus_node::internal::Feature;
use annulus_node::metadata::members::Members;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::secret::ClusterSecret;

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

/// Creates a cluster of this node alone. Its secret is random unless one is given.
pub(super) fn create(node: &Node, secret: Option<ClusterSecret>) -> Result<Begun, NodeError> {
    let config = node.config();
    let schema = Schema::of_new_cluster(config.compression).with_origin(random_numbers()?[0] | 1);
    let schema = schema.with_secret(secret.unwrap_or(ClusterSecret(random_bytes()?)));
    let cluster = config.cluster_key(schema.origin(), true)?.cluster();
    let schema = bootstrap_single_node(node, schema, cluster, config.partition_bits)?;
    Ok(Begun { schema, own: SINGLE_NODE, shard_count: None })
}

/// Creates the cluster of the bootstrap list, as every node in the list does.
pub(super) fn create_from_list(node: &Node) -> Result<Begun, NodeError> {
    let config = node.config();
    let members = Members::resolve(&config.join, node.peer_address(), config.advertise.as_deref())?;
    let key = config.cluster_key(members.digest(), false)?;
    let nodes = initial_members(node, &members);
    let map = ClusterMap::found(key.cluster(), members.digest(), config.partition_bits, nodes);
    if map.members.len() > 1 {
        node.note_list_member();
    }
    let (schema, own) = (Schema::of_list(config.compression, map), OriginId(members.own().0));
    Ok(Begun { schema, own, shard_count: None })
}

/// The members that found a cluster. All of them must begin with the same topology, so configured locations
/// take effect with its first change (`membership/rebalance/places.rs`), unless the node is the only one.
fn initial_members(node: &Node, members: &Members) -> Vec<NodeInfo> {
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
    if schema.has(Feature::SecondPlacement) {
        let shard_count = node.config().shard_count(None);
        map = map.with_newest_placement(&[(members.own(), shard_count)].into());
    }
    Ok(schema.founded(map))
}
