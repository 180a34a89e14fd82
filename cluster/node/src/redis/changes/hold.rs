//! Holds: short pauses of a key's queues, during which a RENAME can copy and delete a key that is written constantly.
//!
//! A hold is a change with one internal command. It enters the key's queue on the node of the RENAME, which passes it to
//! the other nodes, because each of them may write a SET from its own queue.
//!
//! Invariant: a hold only delays writes, for at most [`HOLD_NANOS_MAX`] after its arrival. No result depends on it.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_redis::request::OwnedArguments;
use futures_channel::oneshot;

use crate::delivery::answer::Origin;
use crate::forward::Route;
use crate::health::abilities::{PRESENT, TAKES_FORWARDS};
use crate::metadata::upgrade::Feature;
use crate::redis::RedisHandler;
use crate::redis::changes::change::Change;
use crate::redis::changes::key_command::{HOLD, KeyCommand};
use crate::redis::changes::message;
use crate::redis::changes::transfer::HOLD_NANOS_MAX;

pub(crate) fn new(namespace: NamespaceId, key: &[u8], nanos: u64) -> Change {
    let mut arguments = OwnedArguments::default();
    [HOLD, &nanos.to_le_bytes()].iter().for_each(|it| arguments.push(it));
    Change::new(namespace, key, false).with(KeyCommand::Hold { nanos }, arguments)
}

/// The length of the pause, if the change is a hold.
#[inline]
pub(crate) fn nanos_of(change: &Change) -> Option<u64> {
    let [(KeyCommand::Hold { nanos }, _)] = change.commands[..] else { return None };
    Some(nanos.min(HOLD_NANOS_MAX))
}

/// Sends a hold from the key's shard to the other nodes, and ignores their replies.
pub(crate) fn spread<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    token: Token,
    hold: &Change,
    deadline: Instant,
) {
    let RedisHandler { cx, replication, .. } = requests;
    if !cx.schema.has(Feature::Holds) {
        return;
    }
    let peers = cx.network.peers.linked();
    let peers: Vec<NodeId> =
        peers.filter(|it| cx.can(*it, PRESENT | TAKES_FORWARDS, None)).collect();
    for node in peers {
        let to = Route { node, partition: token.partition(cx.map.partition_bits()) };
        let (mut body, origin) = (cx.network.buffers.take(), Origin::Task(oneshot::channel().0));
        message::encode(&mut body, token, hold);
        drop(replication.forward_extension_write(cx, to, deadline, hold.namespace, body, origin));
    }
}
