//! Confirms that the nodes that this shard considers up are running, and consider the same nodes up.
//!
//! The failure detector notices a paused node only after seconds, and each node notices it at another time. The Redis
//! Cluster port divides a listing of keys among the nodes that are up, so it cannot rely on the failure detector alone.
//! The same request exchanges the slot maps that clients have read, and reports a node's part of a listing.
//!
//! Invariant: a confirmation succeeds only if each of those nodes has replied to a request that was sent for it.

use std::net::IpAddr;
use std::sync::Arc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::commands::error::AdminError;
use crate::context::Context;
use crate::forward::{PeerReply, PendingReply};
use crate::health::abilities::{PRESENT, TAKES_FORWARDS};
use crate::metadata::member_commands::LIVE_NODES;
use crate::metadata::upgrade::Feature;
use crate::redis::RedisHandler;
use crate::redis::cluster::map_readers::{self, MapReads, RedisMapReaders};
use crate::redis::cluster::open_listings::ListingPart;

/// The arguments of [`LIVE_NODES`] from a node that [`exchanges_maps`], and the reply to them.
#[derive(Debug, Serialize, Deserialize)]
struct MapExchange {
    /// The checksum of the nodes that the sender considers up.
    live: u32,
    /// The client that the exchange is about, or `None` for all.
    client: Option<IpAddr>,
    reads: MapReads,
    /// In a request, the sender's part of a listing. A reply returns it if the receiver rejects it.
    part: Option<ListingPart>,
}

/// The result of a confirmation that has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Confirmation {
    /// Whether any node knows an open listing that the reported part would not complement.
    pub(crate) is_part_rejected: bool,
}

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

    /// The reply to [`LIVE_NODES`]. Without a [`MapExchange`] in the arguments, it is only the checksum.
    pub(crate) fn answer<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        readers: &RedisMapReaders,
        arguments: &str,
    ) -> serde_json::Value {
        let Ok(MapExchange { client, reads, part, .. }) = serde_json::from_str(arguments) else {
            return json!(self.checksum());
        };
        readers.lock().merge(reads);
        // A node that lists only its own slots must not confirm that it may list others.
        if !exchanges_maps(cx) {
            return serde_json::Value::Null;
        }
        let rejected = part.filter(|it| !readers.open_listings().admit(it, client, cx.wall.0));
        json!(self.known_maps(readers, client, rejected))
    }

    pub(crate) fn checksum(&self) -> u32 {
        map_readers::checksum(&self.ids())
    }

    pub(crate) fn ids(&self) -> Vec<u32> {
        self.0.iter().map(|node| node.0).collect()
    }

    /// This node's side of an exchange.
    fn known_maps(
        &self,
        readers: &RedisMapReaders,
        client: Option<IpAddr>,
        part: Option<ListingPart>,
    ) -> MapExchange {
        let reads = readers.lock().extract(client);
        MapExchange { live: self.checksum(), client, reads, part }
    }

    /// Sends the known maps and the part to each of the other nodes at once. The future merges their maps, and succeeds if
    /// all consider the same nodes up, and none is about to stop.
    pub(crate) fn confirm<D: Disk, R: Runtime>(
        &self,
        handler: &mut RedisHandler<'_, D, R>,
        client: Option<IpAddr>,
        part: Option<ListingPart>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Confirmation, AdminError>> + use<D, R> {
        let (cx, forwards) = (&mut *handler.cx, &mut handler.replication.forwards);
        let readers = Arc::clone(&handler.connections.map_readers);
        let (own, checksum) = (cx.network.topology.own(), self.checksum());
        let mut is_part_rejected =
            part.as_ref().is_some_and(|it| !readers.open_listings().admit(it, client, cx.wall.0));
        let part = part.filter(|_| !is_part_rejected);
        let json = match exchanges_maps(cx) {
            false => "{}".to_owned(),
            true => json!(self.known_maps(&readers, client, part)).to_string(),
        };
        let others = self.0.iter().copied().filter(|node| *node != own);
        let stopping = others.clone().find(|node| !cx.can(*node, TAKES_FORWARDS, None));
        let requests: Vec<(NodeId, Option<PendingReply>)> = others
            .map(|node| (node, forwards.send_to_member(cx, node, deadline, LIVE_NODES, &json)))
            .collect();
        async move {
            for (node, pending) in requests {
                let reply = match pending {
                    Some(pending) => pending.await.ok(),
                    None => None,
                };
                if let Some((live, confirmation)) =
                    reply.as_ref().and_then(|it| merge_reply(it, &readers))
                    && live == checksum
                {
                    is_part_rejected |= confirmation.is_part_rejected;
                    continue;
                }
                let error = match reply {
                    Some((Status::UNSUPPORTED, _)) => AdminError::Reported {
                        status: Status::UNAVAILABLE,
                        message: format!(
                            "cannot list keys: node {node} runs an earlier release, which divides the keys \
                             differently; upgrade it, or use an ordinary client on the `redis-listen` port"
                        ),
                    },
                    _ => AdminError::LiveNodesUnconfirmed(node),
                };
                return Err(error);
            }
            let confirmation = Confirmation { is_part_rejected };
            stopping.map_or(Ok(confirmation), |node| Err(AdminError::LiveNodesUnconfirmed(node)))
        }
    }
}

/// Whether this node divides listings by the maps that clients have read. Otherwise it lists its own slots.
pub(crate) fn exchanges_maps<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    cx.schema.has(Feature::MapExchange) && !cx.network.redis_behaviour.lists_own_slots
}

/// Merges the maps of a reply, if it has any, and returns its checksum.
fn merge_reply(
    (status, body): &PeerReply,
    readers: &RedisMapReaders,
) -> Option<(u32, Confirmation)> {
    let body = (*status == Status::OK).then_some(body)?;
    let Ok(MapExchange { live, reads, part, .. }) = serde_json::from_slice(body) else {
        return Some((
            serde_json::from_slice(body).ok()?,
            Confirmation { is_part_rejected: false },
        ));
    };
    readers.lock().merge(reads);
    Some((live, Confirmation { is_part_rejected: part.is_some() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_agrees_only_if_it_replies_with_the_same_nodes() {
        let checksum =
            |ids: &[u32]| LiveNodes(ids.iter().copied().map(NodeId).collect()).checksum();
        let reply = |ids: &[u32]| (Status::OK, checksum(ids).to_string().into_bytes());
        let agrees = |reply: &PeerReply, own| {
            merge_reply(reply, &RedisMapReaders::default()).is_some_and(|it| it.0 == own)
        };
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
