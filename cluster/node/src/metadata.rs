//! The metadata that all nodes of a cluster share: namespaces, members and their partitions. It is one
//! register, replicated to three, five or seven of the nodes.
//!
//! ```text
//! a command -> commands/change.rs        a pure change of the schema
//!           -> membership/consensus.rs  proposes it to the metadata replicas
//!           -> acceptor.rs               what this node has promised and accepted
//!           -> namespaces.rs             the schema, and its file
//! ```

pub mod acceptor;
#[doc(hidden)]
pub mod authority;
pub mod compression;
pub mod member_commands;
pub mod members;
pub mod namespaces;
#[doc(hidden)]
pub mod redis;
pub mod secret;
pub mod upgrade;
pub mod users;

/// A member for tests.
#[cfg(test)]
pub(crate) fn test_node(id: u32) -> annulus_cluster::NodeInfo {
    use annulus_cluster::{NodeId, NodeInfo, Weight};
    let (peer, dc, rack) = (format!("n{id}:1"), "dc1".into(), "r".into());
    NodeInfo { id: NodeId(id), peer, client: String::new(), dc, rack, weight: Weight::ONE }
}
