//! Finds a timestamp that covers every write acknowledged so far, for a reader that ends when it has caught up.
//!
//! Invariant: the result is at or above the clock that each member had after the request arrived. The wall clock would not
//! do: timestamps run ahead of it after a restart, and on a node whose clock is ahead. A node that has handed over is not
//! asked. It has acknowledged nothing above its promise if all other members still vouch for its handover. For a reader
//! that allows missing nodes, the result leaves out those whose clock is unknown, and the reply names them.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Handover, PeerShard, Tracking};
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, PartitionId, Timestamp, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, Exceptions, OWN_CLOCK};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};

use super::history::Witness;
use super::{majority, missing, refusal, refuse};
use crate::Replication;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::done::{Done, ServiceResult};
use crate::delivery::answer::Origin;
use crate::delivery::reply::empty_page;
use crate::forward::{ForwardRequest, PendingReply, Route};
use crate::health::abilities::PRESENT;
use crate::requests::feed::FeedResult;
use crate::requests::feed::poll::{Poll, PollStep};

/// A shard has reserved timestamps up to this far beyond its wall clock, in microseconds, unless the clock has gone back.
const RESERVED_US_MAX: u64 = 250_000;
/// How far a cursor must be beyond the reserved timestamps to lie in the downtime that follows them, in microseconds.
const MARGIN_US: u64 = 2_000;

/// Requests the clock of every shard of another member that has partitions in common with this one.
pub(super) fn request_clocks<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    mut poll: Poll,
) {
    let tracking = &replication.replica.tracking;
    let allows_missing = poll.request.exceptions().is_some();
    let mut skipped = if allows_missing { missing::nodes(cx, tracking) } else { Vec::new() };
    if majority::is_requested(cx, &poll.request) {
        // A node that has crashed and runs again is needed for a majority.
        skipped.retain(|node| *node != cx.network.topology.own() && !cx.can(*node, PRESENT, None));
    }
    poll.left_out = skipped.iter().map(|node| node.0).collect();
    let handover = tracking.handover().filter(|it| !skipped.contains(&it.node));
    skipped.extend(handover.map(|it| it.node));
    let promises = tracking.promises().filter(|(node, _)| skipped.contains(node));
    let mut greatest = promises.map(|(_, promise)| promise).fold(own_present(cx), Timestamp::max);
    let mut replies = query_members(replication, cx, &poll, &skipped);
    cx.spawn(async move {
        let present = loop {
            let unknown = match replies.next().await {
                Some(Ok(head)) => {
                    greatest = greatest.max(head.present);
                    let name = (head.position.shard, head.position.ring);
                    [handover.filter(|it| name_of(*it) != name).map(|it| it.node), None]
                }
                // A node that does not reply does not vouch either.
                Some(Err(node)) => [Some(node), handover.map(|it| it.node)],
                None => break Ok(greatest),
            };
            let room = if allows_missing { Exceptions::NODES_MAX } else { 0 };
            let mut unknown = unknown.into_iter().flatten();
            if let Some(node) = unknown.find(|node| !leave_out(&mut poll.left_out, *node, room)) {
                break Err(unreachable(node));
            }
        };
        FeedResult::Step(poll, PollStep::ClocksRead(present)).done()
    });
}

/// Adds a node to a list of at most `room` nodes. Returns whether the list then contains it.
fn leave_out(left_out: &mut Vec<u32>, node: NodeId, room: usize) -> bool {
    if !left_out.contains(&node.0) && left_out.len() < room {
        left_out.push(node.0);
    }
    left_out.contains(&node.0)
}

/// How the reply to [`OWN_CLOCK`] names the handover that its sender vouches for, in `position.shard` and `position.ring`.
fn name_of(handover: Handover) -> (u32, u64) {
    (handover.node.0, handover.boot_epoch)
}

/// The shard's clock, or a little more: a cursor above the reserved timestamps is unknown to every copy of the data
/// directory that exists by now, so `history.rs` refuses it after a rollback to any of them.
fn own_present<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Timestamp {
    let reserved = cx.store.clock_ceiling().wall().0.min(cx.wall.0 + RESERVED_US_MAX);
    cx.store.clock_last().max(Timestamp::new(WallMicros(reserved + MARGIN_US), 0))
}

/// Sends [`OWN_CLOCK`] with the reader's cursor to those shards, except of the `skipped` nodes. Yields each reply, or the
/// node that has sent none.
pub(super) fn query_members<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    poll: &Poll,
    skipped: &[NodeId],
) -> impl Stream<Item = Result<ChangesHead, NodeId>> + Unpin + use<D, R> {
    let (partitioning, since) = (cx.map.partitioning(), poll.request.since);
    // Time is left to report the node that has not replied.
    let deadline = cx.now.after_nanos(poll.deadline.nanos_since(cx.now) / 2);
    let forwards = &mut replication.forwards;
    let mut query = |peer: PeerShard| {
        let count = cx.network.peers.link(peer.node).filter(|count| peer.shard < *count)?;
        let partition = PartitionId(partitioning.run_of(peer.shard, count).0);
        let ranges = vec![partition.range(partitioning.bits)];
        let body = ChangesRequest { flags: OWN_CLOCK, since, ranges, ..ChangesRequest::default() };
        // As the last hop it is never sent to another node instead.
        let hops = FORWARD_HOPS_MAX - 1;
        let request = ForwardRequest { opcode: Opcode::Changes, hops, body: body.to_vec() };
        let (route, (sender, receiver)) =
            (Route { node: peer.node, partition }, oneshot::channel());
        forwards.forward(cx, route, request, deadline, Origin::Task(sender)).ok()?;
        Some(receiver)
    };
    let peers = replication.replica.tracking.peer_shards().filter(|it| !skipped.contains(&it.node));
    peers.map(|peer| head_of(peer.node, query(peer))).collect::<FuturesUnordered<_>>()
}

async fn head_of(node: NodeId, reply: Option<PendingReply>) -> Result<ChangesHead, NodeId> {
    let Ok((Status::OK, body)) = reply.ok_or(node)?.await else { return Err(node) };
    match ChangesHead::decode(&body, NamespaceId(0)) {
        Ok((head, _)) if head.position.node == node.0 => Ok(head),
        _ => Err(node),
    }
}

fn unreachable(node: NodeId) -> AdminError {
    let message = format!(
        "cannot read all acknowledged changes: node {} is unreachable and may have the newest ones; start or \
         replace it",
        node.0
    );
    refusal(Status::UNAVAILABLE, message)
}

/// Answers a request with the flag [`OWN_CLOCK`].
pub(super) fn reply_with_own_clock<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    origin: Origin,
    request: &ChangesRequest,
) {
    let mut head = ChangesHead { present: own_present(cx), ..ChangesHead::default() };
    head.slowest_node = Witness::of(cx, request.since.timestamp) as u32;
    head.position.node = cx.network.topology.own().0;
    (head.position.shard, head.position.ring) =
        tracking.handover().map(name_of).unwrap_or_default();
    if !matches!(origin, Origin::Forward { .. }) {
        return refuse(
            cx,
            origin,
            refusal(Status::BAD_REQUEST, "only nodes may request the clock of a shard"),
        );
    }
    let reply = Ok(head.to_body(&empty_page(0).into_body(None)));
    cx.spawn(std::future::ready(Done::Admin { origin, reply }));
}
