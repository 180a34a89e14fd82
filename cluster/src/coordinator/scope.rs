//! In which sets of replicas a level must be met if they are in several data centres.
//!
//! Invariant: if all replicas are in one data centre there is only one set, and every scope is the
//! same.

use annulus_net::wire::fields::Level;

use crate::member::NodeId;
use crate::topology::Topology;

/// The replicas among which a consistency level must be met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All replicas, wherever they are.
    All,
    /// Those in the coordinator's data centre; all if there are none.
    Own,
    /// Those in each data centre, separately.
    Each,
}

impl Scope {
    /// The scope of a level.
    #[must_use]
    pub fn of(level: Level) -> Scope {
        match level {
            Level::Local => Scope::Own,
            Level::Each => Scope::Each,
            _ => Scope::All,
        }
    }

    /// The sets of replicas in each of which the level must be met, the local data centre first. An empty
    /// result means one set of all replicas.
    #[must_use]
    pub fn divide(self, topology: &Topology, replicas: &[NodeId]) -> Vec<Vec<NodeId>> {
        if self == Scope::All {
            return Vec::new();
        }
        let (own, far): (Vec<_>, Vec<_>) =
            replicas.iter().partition(|replica| topology.is_near(**replica));
        if own.is_empty() || far.is_empty() {
            return if self == Scope::Own { Vec::new() } else { by_dc(topology, replicas) };
        }
        let mut sets = vec![own];
        if self == Scope::Each {
            sets.extend(by_dc(topology, &far));
        }
        sets
    }

    /// The same for a request that its client sent to the node `entry`. `local` means the data centre of that node,
    /// so a coordinator in another one must meet the level in both.
    #[doc(hidden)]
    #[must_use]
    pub fn divide_for(
        self,
        topology: &Topology,
        replicas: &[NodeId],
        entry: NodeId,
    ) -> Vec<Vec<NodeId>> {
        if self != Scope::Own || topology.is_near(entry) {
            return self.divide(topology, replicas);
        }
        let mut sets = Scope::Each.divide(topology, replicas);
        sets.retain(|set| topology.is_near(set[0]) || share_dc(topology, set[0], entry));
        sets
    }

    /// Whether the replica is one of those that a request counts, if its client sent it to the node `entry`.
    #[doc(hidden)]
    #[must_use]
    pub fn includes(
        self,
        topology: &Topology,
        replicas: &[NodeId],
        entry: NodeId,
        replica: NodeId,
    ) -> bool {
        let is_local = |node: &NodeId| share_dc(topology, *node, entry);
        self != Scope::Own || is_local(&replica) || !replicas.iter().any(is_local)
    }
}

fn share_dc(topology: &Topology, first: NodeId, second: NodeId) -> bool {
    topology.node(first).map(|node| &node.dc) == topology.node(second).map(|node| &node.dc)
}

/// The nodes grouped by data centre, in order of first appearance.
#[must_use]
pub fn by_dc(topology: &Topology, nodes: &[NodeId]) -> Vec<Vec<NodeId>> {
    let mut sets: Vec<Vec<NodeId>> = Vec::new();
    for node in nodes {
        match sets.iter_mut().find(|set| share_dc(topology, set[0], *node)) {
            Some(set) => set.push(*node),
            None => sets.push(vec![*node]),
        }
    }
    sets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::NodeInfo;
    use crate::member::Weight;

    /// Nodes 1 and 2 are in a, 3 and 4 in b, 5 in c.
    fn topology(own: u32) -> Topology {
        let node = |(id, dc): (u32, &str)| NodeInfo {
            id: NodeId(id),
            peer: format!("h:{id}"),
            client: String::new(),
            dc: dc.to_owned(),
            rack: "rack1".to_owned(),
            weight: Weight::ONE,
        };
        let nodes = [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")].map(node);
        Topology::new(NodeId(own), 2, nodes.to_vec(), [3]).unwrap()
    }

    fn divided(own: u32, scope: Scope, replicas: &[u32]) -> Vec<Vec<u32>> {
        let replicas: Vec<NodeId> = replicas.iter().copied().map(NodeId).collect();
        let sets = scope.divide(&topology(own), &replicas);
        sets.into_iter().map(|set| set.into_iter().map(|node| node.0).collect()).collect()
    }

    #[test]
    fn scopes_list_the_local_data_centre_first() {
        assert_eq!(divided(3, Scope::Own, &[1, 3, 2, 4]), [[3, 4]]);
        assert_eq!(divided(3, Scope::Each, &[5, 1, 3, 2, 4]), [vec![3, 4], vec![5], vec![1, 2]]);
        assert!(divided(3, Scope::All, &[1, 3, 2, 4]).is_empty());
    }

    #[test]
    fn forwarded_local_request_also_counts_the_data_centre_of_its_client() {
        let (topology, replicas) = (topology(3), [5, 1, 3, 2].map(NodeId));
        let divided = |entry| Scope::Own.divide_for(&topology, &replicas, NodeId(entry));
        assert_eq!(divided(1), [vec![NodeId(3)], vec![NodeId(1), NodeId(2)]]);
        assert_eq!(divided(4), [[NodeId(3)]]);
        let includes =
            |replicas: &[NodeId]| Scope::Own.includes(&topology, replicas, NodeId(1), NodeId(3));
        assert!(!includes(&replicas) && includes(&[NodeId(3), NodeId(5)]));
    }

    #[test]
    fn scope_without_local_replicas_uses_other_data_centres() {
        assert!(divided(5, Scope::Own, &[1, 3, 2, 4]).is_empty());
        assert_eq!(divided(5, Scope::Each, &[1, 3, 2, 4]), [[1, 2], [3, 4]]);
        assert!(divided(1, Scope::Own, &[1, 2]).is_empty());
    }
}
