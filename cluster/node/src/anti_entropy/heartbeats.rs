//! Carries the heartbeats of all shards in one message per node (`annulus_cluster::anti_entropy`).
//!
//! ```text
//! each shard -> board -> shard 0 -> shard 0 of each other node -> board -> each shard
//! ```
//!
//! Invariant: a heartbeat is sent and applied at most once, so a stalled shard makes its peers return to direct
//! announcements. A shard locks the board a few times per second, and never for a request.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{PeerShard, Tracking};
use annulus_cluster::message::heartbeats::{Heartbeat, Heartbeats};
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::view::View;
use crate::membership::gossip::Gossip;
use crate::metadata::upgrade::Feature;
use crate::peers::links::Lane;
use crate::timeouts::{BUNDLE_NANOS, VISIT_NANOS};

const CARRIER_SHARD: u32 = 0;

/// The heartbeats that the shards of a node exchange. Pass the same board to all of them.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct HeartbeatBoard {
    unsent: RwLock<Heartbeats>,
    received: RwLock<Received>,
}

#[derive(Debug, Default)]
struct Received {
    count: u64,
    /// The last message of each member, with the count that included it first.
    by_node: BTreeMap<NodeId, (u64, Heartbeats)>,
}

/// One shard's use of the board.
pub(crate) struct HeartbeatExchange {
    board: Arc<HeartbeatBoard>,
    /// The count of received messages at the last visit.
    applied: u64,
    next_visit: Instant,
    next_send: Instant,
}

impl HeartbeatExchange {
    pub(crate) fn new(board: Arc<HeartbeatBoard>) -> HeartbeatExchange {
        HeartbeatExchange { board, applied: 0, next_visit: Instant(0), next_send: Instant(0) }
    }

    /// Posts a message of another node for all shards.
    #[cold]
    pub(crate) fn receive<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        from: NodeId,
        all: Heartbeats,
    ) {
        let mut received = self.board.received.write().unwrap_or_else(PoisonError::into_inner);
        let Received { count, by_node } = &mut *received;
        *count += 1;
        if by_node.insert(from, (*count, all)).is_none() {
            by_node.retain(|node, _| cx.network.topology.node(*node).is_some());
        }
    }

    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
        gossip: &mut Gossip,
    ) {
        if cx.now < self.next_visit
            || !cx.schema.has(Feature::BundledHeartbeats)
            || cx.network.peers.linked().next().is_none()
        {
            return;
        }
        self.next_visit = cx.now.after_nanos(VISIT_NANOS);
        self.publish(cx, tracking.heartbeat());
        for (from, heartbeat) in self.take_received(tracking) {
            let clock_ahead_us = gossip.view(from.node).and_then(|view| view.clock_ahead_us);
            gossip.clock.follow_stamps(cx, from.node, clock_ahead_us, heartbeat.clock);
            let view = View { shard: &cx.store, wall: cx.wall };
            if let Some(reply) = tracking.take_heartbeat(cx.now, from, heartbeat, &view) {
                cx.network.post(from, Lane::Background, &reply);
            }
        }
    }

    fn publish<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, own: Option<Heartbeat>) {
        let mut unsent = self.board.unsent.write().unwrap_or_else(PoisonError::into_inner);
        unsent.0.extend(own.map(|heartbeat| (cx.map.own(), heartbeat)));
        if cx.map.own() != CARRIER_SHARD || cx.now < self.next_send || unsent.0.is_empty() {
            return;
        }
        let all = std::mem::take(&mut *unsent);
        drop(unsent);
        self.next_send = cx.now.after_nanos(BUNDLE_NANOS);
        let message = all.encode();
        for node in cx.network.peers.linked() {
            let to = PeerShard { node, shard: CARRIER_SHARD };
            cx.network.outbox.post_bytes(to, Lane::Background, &message);
        }
    }

    /// The heartbeats of this shard's peers that have arrived since the last visit.
    fn take_received(&mut self, tracking: &Tracking) -> Vec<(PeerShard, Heartbeat)> {
        let received = self.board.received.read().unwrap_or_else(PoisonError::into_inner);
        let applied = std::mem::replace(&mut self.applied, received.count);
        let heartbeat_of = |peer: PeerShard| {
            let (_, all) =
                received.by_node.get(&peer.node).filter(|(count, _)| *count > applied)?;
            Some((peer, *all.0.get(&peer.shard)?))
        };
        tracking.peer_shards().filter_map(heartbeat_of).collect()
    }
}
