//! Sends the messages that a loop iteration has queued for the other shards of the node.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::responder::Responder;
use crate::delivery::answer::Answer;
use crate::delivery::mesh::{Message, Peers, overloaded};
use crate::event_loop::clients::Clients;
use crate::membership::gossip::Gossip;

/// Sends the queued messages to other shards. If an inbox is full, requests fail, and replies stay for the
/// next loop iteration; the mesh wakes this shard when that inbox has room.
#[inline]
pub(crate) fn send_messages<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    gossip: &mut Gossip,
    clients: &mut Clients<'_>,
    peers: &mut dyn Peers,
) -> bool {
    !cx.mesh.outbox.is_empty() && drain_outbox(cx, gossip, clients, peers)
}

#[inline(never)]
fn drain_outbox<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    gossip: &mut Gossip,
    clients: &mut Clients<'_>,
    peers: &mut dyn Peers,
) -> bool {
    let mut refused = Vec::new();
    for (shard, message) in cx.mesh.outbox.messages.drain(..) {
        if let Err(message) = peers.send(shard, message) {
            refused.push((shard, message));
        }
    }
    let all = refused.is_empty();
    for (shard, message) in refused {
        match message {
            Message::Request { id, .. } => {
                if let Some(origin) = cx.mesh.take(id) {
                    clients.answer(cx, origin, &Answer::Failure(overloaded()));
                }
            }
            answer @ Message::Answer { .. } => cx.mesh.outbox.push((shard, answer)),
            Message::Members(_) => gossip.views_refused(cx),
            // It is sent again soon.
            Message::Moving(..) | Message::NoSoleCopies { .. } | Message::KeptNodes(_) => {}
        }
    }
    all
}
