//! Sends the writes of one loop iteration by destination: a shard of another node gets one message with the records of
//! all operations, whatever their other replicas are, and replies once. Each operation counts its own acknowledgements.
//!
//! Invariant: a reply counts for exactly those operations whose records were in its message. That is correct because a
//! replica acknowledges only when all records are visible, and because a refusal never states that a write was not
//! applied. Operations of one kind are sent in the order in which they began.

use ahash::AHashMap;
use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::{Action, Failure as Lack, OpId};
use annulus_cluster::internal::InFlight;
use annulus_cluster::message::batch::{REQUESTS_MAX, Writes};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;

use crate::accounting::trace::Subject;
use crate::context::Context;
use crate::peers::links::Lane;
use crate::requests::batching::BATCH_BYTES_MAX;
use crate::requests::quorum::{Operation, OperationKind, Quorums};

/// The entries of messages without a reply are removed when there are at least this many entries.
const SWEEP_ENTRIES_MIN: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct SharedMessages {
    /// The writes of this loop iteration. The memory is reused.
    unsent: Vec<Unsent>,
    /// For a node and an operation: the next operation in the same message, and the last deadline in that message.
    next: AHashMap<(NodeId, u64), (OpId, Instant)>,
    /// The entries of `next` that the last sweep has left.
    swept_count: usize,
}

#[derive(Clone, Copy, Debug)]
struct Unsent {
    to: PeerShard,
    /// Its position among the actions.
    order: usize,
    op: OpId,
    deadline: Instant,
    /// `None` if the operation needs a message of its own.
    kind: Option<Kind>,
    records: usize,
    bytes: usize,
}

/// What all operations of a message have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    namespace: NamespaceId,
    epoch: u32,
    /// A replica with a full disk refuses puts, and accepts deletes.
    is_put: bool,
}

impl SharedMessages {
    /// The operation that followed `op` in its message to a node that has now replied.
    #[inline]
    pub(super) fn take_next(&mut self, from: NodeId, op: OpId) -> Option<OpId> {
        if self.next.is_empty() {
            return None;
        }
        self.next.remove(&(from, op.0)).map(|(next, _)| next)
    }

    fn sweep(&mut self, now: Instant) {
        if self.next.len() >= SWEEP_ENTRIES_MIN.max(2 * self.swept_count) {
            self.next.retain(|_, (_, deadline)| *deadline > now);
            self.swept_count = self.next.len();
        }
    }
}

/// Removes the operations of the next message from a list that is ordered by destination.
fn take_message<'a>(unsent: &mut &'a [Unsent]) -> Option<&'a [Unsent]> {
    let (first, others) = unsent.split_first()?;
    let (mut records, mut bytes) = (first.records, first.bytes);
    let fits = |next: &&Unsent| {
        (records, bytes) = (records + next.records, bytes + next.bytes);
        (next.to, next.kind) == (first.to, first.kind)
            && first.kind.is_some()
            && records <= REQUESTS_MAX
            && bytes <= BATCH_BYTES_MAX
    };
    unsent.split_off(..1 + others.iter().take_while(fits).count())
}

fn envelope_of(coordinator: &InFlight<Operation>, op: OpId) -> &[u8] {
    match coordinator.payload(op) {
        Some(Operation { what: OperationKind::Write { envelope, .. }, .. }) => envelope,
        _ => unreachable!("a write is answered after it is sent"),
    }
}

impl Quorums {
    /// Carries out the [`Action::SendWrite`] among these actions.
    pub(super) fn send_writes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        actions: &[Action],
    ) {
        for (order, action) in actions.iter().enumerate() {
            if let Action::SendWrite { to, op } = *action {
                self.address(cx, to, op, order);
            }
        }
        if self.shared.unsent.is_empty() {
            return;
        }
        self.shared.sweep(cx.now);
        let (SharedMessages { unsent, next, .. }, coordinator) =
            (&mut self.shared, &self.coordinator);
        unsent.sort_unstable_by_key(|it| (it.to.node, it.to.shard, it.kind, it.order));
        let mut rest = &unsent[..];
        while let Some(message @ [first, others @ ..]) = take_message(&mut rest) {
            cx.network.outbox.post_with(first.to, Lane::Foreground, |out| {
                let start = out.len();
                out.extend_from_slice(envelope_of(coordinator, first.op));
                others
                    .iter()
                    .for_each(|it| Writes::append(out, start, envelope_of(coordinator, it.op)));
            });
            let deadline = others.iter().fold(first.deadline, |last, it| last.max(it.deadline));
            for (earlier, later) in message.iter().zip(others) {
                next.insert((first.to.node, earlier.op.0), (later.op, deadline));
            }
        }
        unsent.clear();
    }

    /// Finds the shard that a write is sent to.
    #[inline]
    fn address<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
        op: OpId,
        order: usize,
    ) {
        let now = cx.now;
        self.note(op, |trace| trace.request_sent(now, node, Subject::Write));
        // The client has its answer already; the replica gets the write by catch-up.
        let Some(Operation {
            token,
            namespace,
            epoch,
            what: OperationKind::Write { envelope, may_share_message, sample, .. },
            ..
        }) = self.coordinator.payload(op)
        else {
            return;
        };
        assert!(!envelope.is_empty(), "a write is encoded, with its version, before it is sent");
        let topology = &cx.network.topology;
        let partition = token.partition(topology.partition_bits());
        let Some(to) = cx.network.peer_shard(node, partition) else {
            return self.fail(cx, op, node, Lack::Lost);
        };
        // A node without room for a hint refuses the whole message.
        let may_share = *may_share_message
            && *epoch == topology.generation()
            && topology.replicas(partition).contains(&node);
        self.shared.unsent.push(Unsent {
            to,
            order,
            op,
            deadline: self.coordinator.deadline(op).unwrap_or(now),
            kind: may_share.then_some(Kind {
                namespace: *namespace,
                epoch: *epoch,
                is_put: sample.is_put,
            }),
            records: sample.count as usize,
            bytes: envelope.len(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_one_destination_and_kind_and_stays_within_its_limits() {
        let unsent = |(node, namespace, records, bytes): (u32, Option<u32>, usize, usize)| Unsent {
            to: PeerShard { node: NodeId(node), shard: 0 },
            order: 0,
            op: OpId(1),
            deadline: Instant(0),
            kind: namespace.map(|it| Kind { namespace: NamespaceId(it), epoch: 1, is_put: true }),
            records,
            bytes,
        };
        let messages: [&[_]; 7] = [
            &[(1, Some(8), 1, 1), (1, Some(8), REQUESTS_MAX - 1, 1)],
            &[(1, Some(8), 1, 1), (1, Some(8), 1, BATCH_BYTES_MAX - 1)],
            &[(1, Some(8), 1, 1)],
            &[(1, Some(9), 1, 1)],
            &[(2, Some(9), 1, 1)],
            &[(2, None, 1, 1)],
            &[(2, None, 1, 1)],
        ];
        let all: Vec<_> = messages.concat().into_iter().map(unsent).collect();
        let mut rest = &all[..];
        let sizes: Vec<_> =
            std::iter::from_fn(|| take_message(&mut rest)).map(<[_]>::len).collect();
        assert_eq!(sizes, messages.map(<[_]>::len));
    }

    #[test]
    fn entries_of_lost_messages_are_removed_after_their_deadlines() {
        let mut shared = SharedMessages::default();
        for op in 0..SWEEP_ENTRIES_MIN as u64 {
            shared.next.insert((NodeId(2), op), (OpId(op + 1), Instant(op)));
        }
        shared.sweep(Instant(SWEEP_ENTRIES_MIN as u64 - 3));
        assert_eq!(shared.next.len(), 2);
    }
}
