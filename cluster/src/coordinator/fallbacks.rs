//! The fallback replicas that requests may use. Each request of a cluster with more nodes than copies needs them, so
//! the ring is walked once for a partition, and only as far as an operation has places.
//!
//! Invariant: a list is returned only for the topology that it was computed from.

use std::rc::{Rc, Weak};

use annulus_engine::model::PartitionId;

use super::Scope;
use super::write::TARGETS_MAX;
use crate::member::NodeId;
use crate::partition_map::PartitionMap;
use crate::topology::Topology;

/// The lists of the partitions that were requested since the topology changed.
#[derive(Debug, Default)]
pub struct Fallbacks {
    topology: Weak<Topology>,
    anywhere: PartitionMap<Box<[NodeId]>>,
    /// Only nodes of this node's data centre.
    near: PartitionMap<Box<[NodeId]>>,
}

impl Fallbacks {
    /// The first [`TARGETS_MAX`] nodes that may replace replicas of the partition in this scope, in order.
    pub fn of(
        &mut self,
        topology: &Rc<Topology>,
        partition: PartitionId,
        scope: Scope,
    ) -> &[NodeId] {
        if self.topology.as_ptr() != Rc::as_ptr(topology) {
            *self = Fallbacks { topology: Rc::downgrade(topology), ..Fallbacks::default() };
        }
        let lists = match scope {
            Scope::All => &mut self.anywhere,
            Scope::Own => &mut self.near,
            // Other data centres have no fallback replicas.
            Scope::Each => return &[],
        };
        if !lists.contains_key(&partition) {
            let is_in_scope = |node: &NodeId| scope == Scope::All || topology.is_near(*node);
            let nodes = topology.fallbacks(partition).filter(is_in_scope);
            lists.insert(partition, nodes.take(TARGETS_MAX).collect());
        }
        lists.get(&partition).expect("just inserted")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeInfo, Weight};

    fn topology(count: u32) -> Rc<Topology> {
        let node = |id| NodeInfo {
            id: NodeId(id),
            peer: format!("127.0.0.1:{}", 7000 + id),
            client: String::new(),
            dc: format!("dc{}", id % 2),
            rack: "rack1".into(),
            weight: Weight::ONE,
        };
        Rc::new(Topology::new(NodeId(1), 9, (1..=count).map(node).collect(), [3]).unwrap())
    }

    #[test]
    fn fallback_lists_follow_preference_order_and_topology() {
        let mut fallbacks = Fallbacks::default();
        for count in [3, 5, 60, 4] {
            let topology = topology(count);
            for partition in topology.partitions().chain(topology.partitions()) {
                let mut all = topology.preference(partition).split_off(3);
                assert_eq!(all.len(), count as usize - 3);
                let first = |nodes: &[NodeId]| nodes[..nodes.len().min(TARGETS_MAX)].to_vec();
                assert_eq!(fallbacks.of(&topology, partition, Scope::All), first(&all));
                all.retain(|node| node.0 % 2 == 1);
                assert_eq!(fallbacks.of(&topology, partition, Scope::Own), first(&all));
                assert_eq!(fallbacks.of(&topology, partition, Scope::Each), []);
            }
        }
    }
}
