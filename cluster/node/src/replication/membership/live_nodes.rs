//! Confirms that the nodes that this shard considers up are running, and consider the same nodes up.
//!
//! The failure detector notices a paused node only after seconds, and each node notices it at another time. The Redis
//! Cluster port divides a listing of keys among the nodes that are up, so it cannot rely on the failure detector alone.
//!
//! Invariant: a confirmation succeeds only if each of those nodes has replied to a request that was sent for it.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, crc};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::answer::Origin;
use crate::context::done::Done;
use crate::health::abilities::PRESENT;
use crate::metadata::member_commands::LIVE_NODES;
use crate::replication::forward::{Forwards, PeerReply, PendingReply};

/// The nodes that a shard considers up, including its own, in ascending order.
#[derive(Debug)]
pub(crate) struct LiveNodes(Vec<NodeId>);

impl LiveNodes {
    pub(crate) fn of<D: Disk, R: Runtime>(cx: &Context<D, R>) -> LiveNodes {
        let welcome = &cx.server_info.welcome;
        let is_up = |node: &NodeId| node.0 == welcome.node.0 || cx.can(*node, PRESENT, None);
        let mut nodes: Vec<NodeId> =
            welcome.nodes.iter().map(|node| NodeId(node.id.0)).filter(is_up).collect();
        nodes.sort_unstable();
        LiveNodes(nodes)
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.0.binary_search(&node).is_ok()
    }

    /// Whether these are more than half of the members, or half with the lowest ID. Any two such sets share a node.
    pub(crate) fn is_majority_of(&self, members: impl Iterator<Item = NodeId> + Clone) -> bool {
        let live = members.clone().filter(|node| self.contains(*node)).count();
        let has_lowest = members.clone().min().is_some_and(|node| self.contains(node));
        2 * live + usize::from(has_lowest) > members.count()
    }

    /// The reply to [`LIVE_NODES`]. Its size does not grow with the cluster.
    pub(crate) fn checksum(&self) -> u32 {
        self.0.iter().fold(0, |sum, node| crc::append(sum, &node.0.to_le_bytes()))
    }

    /// Requests the checksum from each of the other nodes, and answers `origin` when all have sent the same.
    pub(crate) fn confirm<D: Disk, R: Runtime>(
        &self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        origin: Origin,
        deadline: Instant,
    ) {
        let (own, checksum) = (cx.network.topology.own(), self.checksum());
        let others = self.0.iter().copied().filter(|node| *node != own);
        let requests: Vec<(NodeId, Option<PendingReply>)> = others
            .map(|node| (node, forwards.send_to_member(cx, node, deadline, LIVE_NODES, "{}")))
            .collect();
        cx.spawn(async move {
            for (node, pending) in requests {
                let reply = match pending {
                    Some(pending) => pending.await.ok(),
                    None => None,
                };
                let error = match reply {
                    Some(reply) if agrees(&reply, checksum) => continue,
                    Some((Status::UNSUPPORTED, _)) => AdminError::Reported {
                        status: Status::UNAVAILABLE,
                        message: format!(
                            "cannot list keys: node {node} runs an earlier release, which divides the keys \
                             differently; upgrade it, or use an ordinary client on the `redis-listen` port"
                        ),
                    },
                    _ => AdminError::LiveNodesUnconfirmed(node),
                };
                return Done::Admin { origin, reply: Err(error) };
            }
            Done::Admin { origin, reply: Ok(Vec::new()) }
        });
    }
}

fn agrees((status, body): &PeerReply, checksum: u32) -> bool {
    *status == Status::OK && serde_json::from_slice(body).is_ok_and(|it: u32| it == checksum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_agrees_only_if_it_replies_with_the_same_nodes() {
        let checksum =
            |ids: &[u32]| LiveNodes(ids.iter().copied().map(NodeId).collect()).checksum();
        let reply = |ids: &[u32]| (Status::OK, checksum(ids).to_string().into_bytes());
        let own = checksum(&[1, 2]);
        assert!(agrees(&reply(&[1, 2]), own));
        assert!(!agrees(&reply(&[1, 2, 3]), own));
        assert!(!agrees(&reply(&[2, 3]), own));
        assert!(!agrees(&(Status::OK, b"{}".to_vec()), own));
        assert!(!agrees(&(Status::MAY_BE_APPLIED, reply(&[1, 2]).1), own));
        assert!(!agrees(&(Status::UNSUPPORTED, Vec::new()), own));
    }

    #[test]
    fn exactly_one_side_of_a_partition_is_a_majority() {
        for count in 1..=6 {
            let members = (1..=count).map(NodeId);
            let is_majority = |side: u32| {
                let nodes = members.clone().filter(|node| side >> (node.0 - 1) & 1 == 1);
                LiveNodes(nodes.collect()).is_majority_of(members.clone())
            };
            assert!(is_majority(u32::MAX));
            for side in 0..1 << count {
                assert_ne!(is_majority(side), is_majority(!side), "{side:b} of {count}");
            }
        }
    }
}
