//! The ports on which the other nodes serve Redis Cluster clients. A shard requests them before it returns the slot map.
//!
//! Invariant: a port affects only the address in the map, never which slots a node has.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;

use crate::Replication;
use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::operator::redis_options;
use crate::redis::RedisHandler;
use crate::redis::cluster::{MapVersion, map_version};
use crate::timeouts::OPTIONS_NANOS;

/// How long the replies are reused while the map stays the same, in nanoseconds.
const REUSE_NANOS: u64 = 1_000_000_000;
/// Longest wait if every node has replied before, in nanoseconds. Clients read the map when a node has gone silent.
const REFRESH_NANOS: u64 = 250_000_000;
/// A node that has just started would return a map of only itself, which clients would keep. It delays the map until
/// it has dialled the other nodes, but at most for this time.
const DIAL_NANOS_MAX: u64 = 5_000_000_000;
const DIAL_STEP_NANOS: u64 = 20_000_000;

/// A shard's cache of the other nodes' Redis Cluster ports.
#[derive(Debug, Default)]
pub(crate) struct ClusterPorts {
    /// This node's port for cluster clients less its port for native clients.
    pub(crate) distance: i32,
    reported: Rc<RefCell<ReportedPorts>>,
    first_requested: Option<Instant>,
}

#[derive(Debug, Default)]
struct ReportedPorts {
    /// The last reply of each node.
    by_node: BTreeMap<NodeId, Option<u16>>,
    /// The map for which the last request was sent, and until when its replies are reused.
    valid: Option<(MapVersion, Instant)>,
}

impl ClusterPorts {
    /// The port of a node. One that has reported none, such as an earlier release, is assumed to have the same distance
    /// from its `client_port` as this node.
    pub(crate) fn of(&self, node: NodeId, client_port: u16) -> u16 {
        let reported = self.reported.borrow().by_node.get(&node).copied().flatten();
        let assumed = u16::try_from(i32::from(client_port) + self.distance).ok();
        reported.or(assumed).unwrap_or(client_port)
    }
}

/// Whether the slot map can be returned without a [`request`].
pub(crate) fn are_current<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> bool {
    let valid = handler.connections.ports.reported.borrow().valid;
    handler.cx.network.topology.is_alone()
        || valid.is_some_and(|(map, until)| map == map_version(handler) && handler.cx.now < until)
}

/// Requests the ports, and answers `origin` when all nodes have replied or the time is up.
pub(crate) fn request<D: Disk, R: Runtime>(handler: &mut RedisHandler<'_, D, R>, origin: Origin) {
    let (now, network) = (handler.cx.now, &handler.cx.network);
    let first = *handler.connections.ports.first_requested.get_or_insert(now);
    let mut others = network.topology.nodes().iter().filter(|it| it.id != network.topology.own());
    if now.nanos_since(first) < DIAL_NANOS_MAX && others.any(|it| network.peers.is_dialling(it.id))
    {
        // The ports stay outdated, so the command requests them again.
        let pause = handler.cx.pause_for(DIAL_STEP_NANOS);
        handler.cx.spawn(async move {
            pause.await;
            Done::Admin { origin, reply: Ok(Vec::new()) }
        });
        return;
    }
    let (map, reported) = (map_version(handler), Rc::clone(&handler.connections.ports.reported));
    let (cx, Replication { forwards, .. }) = (&mut *handler.cx, &mut *handler.replication);
    let are_known =
        cx.network.peers.linked().all(|node| reported.borrow().by_node.contains_key(&node));
    let deadline = cx.now.after_nanos(if are_known { REFRESH_NANOS } else { OPTIONS_NANOS });
    let replies = redis_options::request(cx, forwards, deadline);
    let runtime = cx.runtime.clone();
    cx.spawn(async move {
        let ports =
            replies.await.into_iter().map(|(node, it)| (node, it.and_then(|it| it.cluster_port)));
        let mut reported = reported.borrow_mut();
        reported.by_node.extend(ports);
        reported.valid = Some((map, runtime.now().after_nanos(REUSE_NANOS)));
        Done::Admin { origin, reply: Ok(Vec::new()) }
    });
}
