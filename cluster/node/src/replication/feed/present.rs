//! Finds a timestamp that covers every write acknowledged so far, for a reader that ends when it has caught up.
//!
//! Invariant: the result is at or above the clock that each member had after the request arrived. The wall clock would not
//! do: timestamps run ahead of it after a restart, and on a node whose clock is ahead.

use annulus_cluster::NodeId;
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, PartitionId, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, OWN_CLOCK};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use super::{page, refusal, refuse};
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::answer::Origin;
use crate::context::done::Done;
use crate::context::feed::{Poll, PollStep};
use crate::replication::Replication;
use crate::replication::coordinator::forward::{ForwardRequest, PendingReply, Route};

/// Requests the clock of every shard of another member that has partitions in common with this one.
pub(super) fn request_clocks<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    poll: Poll,
) {
    let partitioning = cx.map.partitioning();
    // Time is left to report the node that has not replied.
    let deadline = cx.now.after_nanos(poll.deadline.nanos_since(cx.now) / 2);
    let mut replies: Vec<(NodeId, PendingReply)> = Vec::new();
    for peer in replication.replica.tracking.peer_shards() {
        let Some(linked) =
            cx.network.peers.get(&peer.node).filter(|it| peer.shard < it.shard_count)
        else {
            return refuse(cx, poll.origin, unreachable(peer.node));
        };
        let partition = PartitionId(partitioning.run_of(peer.shard, linked.shard_count).0);
        let ranges = vec![partition.range(partitioning.bits)];
        let body =
            ChangesRequest { flags: OWN_CLOCK, ranges, ..ChangesRequest::default() }.to_vec();
        // As the last hop it is never sent to another node instead.
        let request = ForwardRequest { opcode: Opcode::Changes, hops: FORWARD_HOPS_MAX - 1, body };
        let (route, (sender, receiver)) =
            (Route { node: peer.node, partition }, oneshot::channel());
        if replication.forwards.forward(cx, route, request, deadline, Origin::Task(sender)).is_err()
        {
            return refuse(cx, poll.origin, unreachable(peer.node));
        }
        replies.push((peer.node, receiver));
    }
    let own = cx.store.clock_last();
    cx.spawn(async move {
        let present = greatest_clock(own, replies).await;
        Done::Changes(Box::new((poll, PollStep::ClocksRead(present))))
    });
}

async fn greatest_clock(
    own: Timestamp,
    replies: Vec<(NodeId, PendingReply)>,
) -> Result<Timestamp, AdminError> {
    let mut greatest = own;
    for (node, reply) in replies {
        let Ok((Status::OK, body)) = reply.await else { return Err(unreachable(node)) };
        match ChangesHead::decode(&body, NamespaceId(0)) {
            Ok((head, _)) if head.position.node == node.0 => greatest = greatest.max(head.present),
            _ => return Err(unreachable(node)),
        }
    }
    Ok(greatest)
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
pub(super) fn reply_with_own_clock<D: Disk, R: Runtime>(cx: &Context<D, R>, poll: Poll) {
    let mut head = ChangesHead { present: cx.store.clock_last(), ..ChangesHead::default() };
    head.position.node = cx.network.topology.own().0;
    if !matches!(poll.origin, Origin::Forward { .. }) {
        return refuse(
            cx,
            poll.origin,
            refusal(Status::BAD_REQUEST, "only nodes may request the clock of a shard"),
        );
    }
    let reply = Ok(head.to_body(&page::empty(0).into_body(None)));
    cx.spawn(std::future::ready(Done::Admin { origin: poll.origin, reply }));
}
