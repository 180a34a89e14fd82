//! Chooses the replicas of a request: [`plan`] the node that runs it, and [`ReplicaSets`] the nodes that it must reach.
//!
//! Invariant: a request is forwarded only to another replica of its partition, and at most [`FORWARD_HOPS_MAX`] times.
//! First step of every read and write that a node has agreed to serve. Allocates only to forward a request, and for
//! consistency levels that distinguish data centres.

use annulus_engine::model::Instant;

use super::{Health, Scope};
use crate::member::NodeId;
use crate::message::FORWARD_HOPS_MAX;
use crate::topology::Topology;

/// Which replica a kind of request prefers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// A get or a write at a consistency level: this node, or else the fastest replica in the scope. If no replica is
    /// available, this node coordinates the request without being one.
    Quorum {
        /// The replicas among which the level must be met.
        scope: Scope,
        /// The node that the client sent the request to.
        entry: NodeId,
    },
    /// A page of a scan or a range read, or a request whose replica was lost: this node, or else the fastest replica.
    Fastest,
    /// A linearizable or conditional write: the first replica, so that the writes of a key queue instead of contending.
    OrderedWrite,
    /// A linearizable request that rarely contends, such as a get: this node, or else the first replica.
    LinearizableGet,
    /// A request of a change feed: the replica that served the reader last, or else this node, or else the first replica.
    Changes {
        /// The node that has the reader's position.
        previous: NodeId,
    },
}

/// What [`plan`] needs to know of a request.
#[derive(Clone, Copy, Debug)]
pub struct PlanRequest<'a> {
    /// Which replica it prefers.
    pub routing: Routing,
    /// The replicas of its partition, in order of preference.
    pub replicas: &'a [NodeId],
    /// How often it was forwarded.
    pub hops: u8,
    /// Whether this node's clock and data allow it to run the request.
    pub is_fit: bool,
}

/// The node that runs a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// This node.
    Here,
    /// Another replica.
    Forward(NodeId),
    /// No node can run it now.
    Unavailable,
}

/// Chooses the node that runs a request. `accepts` is whether the request may be forwarded to another node.
#[inline]
pub fn plan(
    topology: &Topology,
    health: &Health,
    now: Instant,
    request: PlanRequest<'_>,
    accepts: impl Fn(NodeId) -> bool,
) -> Plan {
    let prefers_this_node = match request.routing {
        Routing::Quorum { .. } | Routing::Fastest | Routing::LinearizableGet => true,
        // The sender has chosen this node.
        Routing::OrderedWrite | Routing::Changes { .. } => request.hops > 0,
    };
    match prefers_this_node && request.is_fit && request.replicas.contains(&topology.own()) {
        true => Plan::Here,
        false => compare_replicas(topology, health, now, request, &accepts),
    }
}

fn compare_replicas(
    topology: &Topology,
    health: &Health,
    now: Instant,
    PlanRequest { routing, replicas, hops, is_fit }: PlanRequest<'_>,
    accepts: &dyn Fn(NodeId) -> bool,
) -> Plan {
    let own = topology.own();
    let is_available = |node: &NodeId| match *node == own {
        true => is_fit,
        false => hops < FORWARD_HOPS_MAX && accepts(*node),
    };
    let fastest = |scope: Scope, entry| {
        let mut order = replicas.to_vec();
        health.order(now, &mut order);
        order
            .into_iter()
            .filter(is_available)
            .find(|it| scope.includes(topology, replicas, entry, *it))
    };
    let chosen = match routing {
        Routing::Quorum { scope, entry } => fastest(scope, entry).or(is_fit.then_some(own)),
        Routing::Fastest => fastest(Scope::All, own),
        Routing::OrderedWrite | Routing::LinearizableGet => {
            replicas.iter().copied().find(is_available)
        }
        Routing::Changes { previous } => {
            let preferred =
                [previous, own].into_iter().filter(|it| hops == 0 && replicas.contains(it));
            preferred.chain(replicas.iter().copied()).find(is_available)
        }
    };
    debug_assert!(
        chosen.is_none_or(|it| it == own || replicas.contains(&it)),
        "only replicas are sent requests"
    );
    match chosen {
        Some(node) if node == own => Plan::Here,
        Some(node) => Plan::Forward(node),
        None => Plan::Unavailable,
    }
}

/// The replicas of a partition, divided into the sets that must each meet a consistency level.
#[derive(Debug)]
pub struct ReplicaSets<'a> {
    all: &'a [NodeId],
    /// Empty if all replicas are one set.
    by_data_centre: Vec<Vec<NodeId>>,
}

impl<'a> ReplicaSets<'a> {
    /// For a request that its client sent to the node `entry`.
    #[inline]
    #[must_use]
    pub fn new(
        topology: &Topology,
        replicas: &'a [NodeId],
        scope: Scope,
        entry: NodeId,
    ) -> ReplicaSets<'a> {
        let by_data_centre = match scope {
            Scope::All => Vec::new(),
            Scope::Own | Scope::Each => scope.divide_for(topology, replicas, entry),
        };
        ReplicaSets { all: replicas, by_data_centre }
    }

    /// The set of this node's data centre, if that has one, or else any set.
    #[inline]
    #[must_use]
    pub fn first(&self) -> &[NodeId] {
        self.by_data_centre.first().map_or(self.all, Vec::as_slice)
    }

    /// The sets of the other data centres.
    #[inline]
    #[must_use]
    pub fn others(&self) -> &[Vec<NodeId>] {
        self.by_data_centre.get(1..).unwrap_or_default()
    }

    /// All sets, beginning with [`Self::first`].
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = &[NodeId]> {
        std::iter::once(self.first()).chain(self.others().iter().map(Vec::as_slice))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::PeerStatus;
    use crate::{NodeInfo, Weight};

    /// As node 1 sees it. Node 4 is in another data centre than the nodes 1 to 3.
    fn topology() -> Topology {
        let node = |id| NodeInfo {
            id: NodeId(id),
            peer: format!("h:{id}"),
            client: String::new(),
            dc: if id == 4 { "far" } else { "near" }.to_owned(),
            rack: "rack1".to_owned(),
            weight: Weight::ONE,
        };
        Topology::new(NodeId(1), 2, (1..=4).map(node).collect(), [3]).unwrap()
    }

    /// The node that runs the request, or 0. Node 2 is suspected, so it is the slowest.
    fn node_for(routing: Routing, replicas: [u32; 3], hops: u8, is_fit: bool, down: &[u32]) -> u32 {
        let mut health = Health::new();
        health.set_peer_status(NodeId(2), PeerStatus::Suspected);
        let request = PlanRequest { routing, replicas: &replicas.map(NodeId), hops, is_fit };
        match plan(&topology(), &health, Instant(0), request, |node| !down.contains(&node.0)) {
            Plan::Here => 1,
            Plan::Forward(NodeId(1)) => panic!("{request:?} is forwarded to its own node"),
            Plan::Forward(node) => node.0,
            Plan::Unavailable => 0,
        }
    }

    #[test]
    fn plan_chooses_a_node_for_each_kind_of_request() {
        let routings = [
            Routing::Quorum { scope: Scope::All, entry: NodeId(1) },
            Routing::Quorum { scope: Scope::Own, entry: NodeId(1) },
            Routing::Fastest,
            Routing::OrderedWrite,
            Routing::LinearizableGet,
            Routing::Changes { previous: NodeId(0) },
            Routing::Changes { previous: NodeId(3) },
        ];
        let (with_own, without_own) = ([2, 1, 3], [2, 4, 3]);
        let rows: [(_, _, _, _, &[u32], _); 9] = [
            ("replica", with_own, 0, true, &[], [1, 1, 1, 2, 1, 1, 3]),
            ("chosen by a sender", with_own, 1, true, &[], [1; 7]),
            ("only replica left", with_own, 0, true, &[2, 3], [1; 7]),
            ("unfit", with_own, 1, false, &[], [3, 3, 3, 2, 2, 2, 2]),
            ("unfit, last hop", with_own, FORWARD_HOPS_MAX, false, &[], [0; 7]),
            ("no replica", without_own, 0, true, &[], [4, 3, 4, 2, 2, 2, 3]),
            ("near replicas down", without_own, 0, true, &[2, 3], [4, 1, 4, 4, 4, 4, 4]),
            ("all replicas down", without_own, 0, true, &[2, 3, 4], [1, 1, 0, 0, 0, 0, 0]),
            ("last hop", without_own, FORWARD_HOPS_MAX, true, &[], [1, 1, 0, 0, 0, 0, 0]),
        ];
        for (case, replicas, hops, is_fit, down, expected) in rows {
            let nodes = routings.map(|routing| node_for(routing, replicas, hops, is_fit, down));
            assert_eq!(nodes, expected, "{case}");
        }
    }

    #[test]
    fn replica_sets_are_never_empty_and_begin_with_the_local_one() {
        let (topology, replicas) = (topology(), [4, 1, 2].map(NodeId));
        let sets = |scope| -> Vec<Vec<u32>> {
            let sets = ReplicaSets::new(&topology, &replicas, scope, NodeId(1));
            sets.iter().map(|set| set.iter().map(|node| node.0).collect()).collect()
        };
        assert_eq!(sets(Scope::All), [[4, 1, 2]]);
        assert_eq!(sets(Scope::Own), [[1, 2]]);
        assert_eq!(sets(Scope::Each), [vec![1, 2], vec![4]]);
    }
}
