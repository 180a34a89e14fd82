//! Chooses the node that a request is sent to.
//!
//! Invariant: a node that answers is preferred to one that does not; among equals a node that has
//! not received this request, then a replica of the key in the map's order, then the others in
//! turn. A node of another data centre is used only while none of the client's data centre is
//! reachable: a majority in one and a majority in the other need not overlap, so an answer from
//! there may be older than the client's last write. Pure.

use annulus_model::OriginId;

use super::health::NodeState;

/// A node with a connection that accepts requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) node: OriginId,
    pub(crate) node_state: NodeState,
    /// In another data centre than the client.
    pub(crate) is_far: bool,
    /// Silent for so long that the client may use another data centre.
    pub(crate) is_gone: bool,
    /// Its index among the key's replicas, if it is one.
    pub(crate) replica: Option<usize>,
    /// The request has already been sent to it.
    pub(crate) tried: bool,
}

/// Requirement on the chosen node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The best one available.
    Best,
    /// A healthy one that has not received the request.
    Another,
}

/// The best candidate. `turn` counts requests, to alternate among nodes that are no replicas.
pub(crate) fn best(candidates: &[Candidate], need: Need, turn: usize) -> Option<OriginId> {
    let count = candidates.len();
    let stays = candidates.iter().any(|it| !it.is_far && !it.is_gone);
    let fits = |it: &Candidate| {
        let is_fit = need == Need::Best || (it.node_state == NodeState::Healthy && !it.tried);
        is_fit && !(stays && it.is_far)
    };
    let rank = |(at, it): &(usize, &Candidate)| {
        let place = it.replica.unwrap_or(usize::MAX);
        (it.node_state, it.tried, place, (at + count - turn % count) % count)
    };
    let fitting = candidates.iter().enumerate().filter(|(_, it)| fits(it));
    fitting.min_by_key(rank).map(|(_, it)| it.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use NodeState::{Healthy, Held, Silent};

    fn node(id: u32, node_state: NodeState, replica: Option<usize>) -> Candidate {
        let node = OriginId(id);
        Candidate { node, node_state, is_far: false, is_gone: false, replica, tried: false }
    }

    fn tried(candidate: Candidate) -> Candidate {
        Candidate { tried: true, ..candidate }
    }

    #[test]
    fn first_healthy_replica_is_preferred() {
        let best = |all: &[Candidate]| super::best(all, Need::Best, 5).map(|node| node.0);
        let (far, near) = (node(1, Healthy, None), node(2, Healthy, Some(0)));
        assert_eq!(best(&[far, node(3, Healthy, Some(1)), near]), Some(2));
        assert_eq!(best(&[far, node(3, Healthy, Some(1)), node(2, Silent, Some(0))]), Some(3));
        assert_eq!(best(&[far, node(3, Held, Some(1)), node(2, Silent, Some(0))]), Some(1));
        assert_eq!(best(&[node(1, Silent, None), node(3, Held, Some(1))]), Some(3));
        assert_eq!(best(&[node(1, Silent, None), node(2, Silent, Some(0))]), Some(2));
        assert_eq!(best(&[far, tried(near)]), Some(1), "elsewhere");
        assert_eq!(best(&[tried(near), node(1, Silent, None)]), Some(2), "again");
        assert_eq!(best(&[]), None);
    }

    #[test]
    fn remote_replica_is_used_only_when_local_nodes_are_down() {
        let far = |candidate| Candidate { is_far: true, ..candidate };
        let gone = |candidate| Candidate { is_gone: true, ..candidate };
        let best = |all: &[Candidate]| super::best(all, Need::Best, 0).map(|node| node.0);
        let another = |all: &[Candidate]| super::best(all, Need::Another, 0).map(|node| node.0);
        let replica = far(node(1, Healthy, Some(0)));
        assert_eq!(best(&[replica, node(2, Healthy, None)]), Some(2));
        assert_eq!(best(&[replica, node(2, Healthy, None), node(3, Healthy, Some(1))]), Some(3));
        assert_eq!(best(&[replica, node(2, Silent, None), node(3, Held, Some(1))]), Some(3));
        assert_eq!(best(&[replica, tried(node(2, Silent, None))]), Some(2));
        assert_eq!(another(&[replica, tried(node(2, Silent, None))]), None);
        assert_ne!(best(&[replica, gone(node(2, Silent, None)), node(3, Silent, None)]), Some(1));
        assert_eq!(best(&[replica, gone(node(2, Silent, None))]), Some(1));
        assert_eq!(another(&[replica, gone(tried(node(2, Silent, None)))]), Some(1));
        assert_eq!(best(&[replica]), Some(1));
    }

    #[test]
    fn healthy_nodes_rotate_when_no_replica_is_available() {
        let all = [node(1, Healthy, None), node(2, Silent, None), node(3, Healthy, None)];
        let mut taken: Vec<u32> =
            (0..300).map(|turn| best(&all, Need::Best, turn).unwrap().0).collect();
        taken.sort_unstable();
        taken.dedup();
        assert_eq!(taken, [1, 3]);
    }

    #[test]
    fn alternative_node_is_healthy_and_not_yet_tried() {
        let another = |all: &[Candidate]| super::best(all, Need::Another, 0).map(|node| node.0);
        let replica = tried(node(1, Silent, Some(0)));
        assert_eq!(another(&[replica, node(2, Held, Some(1)), node(3, Healthy, Some(2))]), Some(3));
        assert_eq!(another(&[replica, node(2, Held, Some(1)), node(3, Silent, None)]), None);
        assert_eq!(another(&[tried(node(1, Healthy, Some(0)))]), None);
    }
}
