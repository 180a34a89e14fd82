//! The followers of a write. Their records travel in the leader's message, and one reply per replica covers all of them.
//!
//! Invariant: followers share the leader's outcome. That is correct because a replica, this one included, acknowledges
//! only when all records of the batch are visible, and because a refusal never states that a write was not applied.

use annulus_cluster::message::batch::Writes;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Mutation;
use annulus_net::wire::fields::Version;
use annulus_net::wire::operation::Operation as Request;
use annulus_net::wire::response::WriteInfo;

use crate::accounting::timing::{Follower, Label, TrackingId};
use crate::context::Context;
use crate::context::local::{Appended, ResolvedOperation, record_of};
use crate::context::responder::Responder;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::Target;
use crate::requests::batching::FOLLOWER_BYTES_MAX;
use crate::requests::quorum::{OperationKind, Quorums};

/// The writes that have joined an operation.
#[derive(Debug, Default)]
pub(crate) struct WriteFollowers {
    writes: Vec<(Follower, Version)>,
    /// Of the first follower.
    label: Option<Label>,
    /// A large buffer for the message. While that is in use, this holds the leader's small one.
    buffer: Vec<u8>,
}

impl WriteFollowers {
    /// Whether a write is small enough for a batch.
    #[inline]
    pub(crate) fn fits(mutation: &Mutation<'_>) -> bool {
        size_of_write(mutation) <= FOLLOWER_BYTES_MAX
    }
}

#[inline]
fn size_of_write(mutation: &Mutation<'_>) -> usize {
    mutation.key.len() + mutation.value.map_or(0, |value| value.len())
}

impl Quorums {
    /// Appends a blind write here, and adds it to the open batch with the index `at`. Returns the target if the write
    /// needs an operation of its own.
    #[inline]
    pub(super) fn follow_write<'r, 's, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        at: usize,
        target: Target<'r, 's>,
        deadline: Instant,
        request: &Request<'_>,
    ) -> Option<Target<'r, 's>> {
        let Ok(ResolvedOperation::Write(write)) = cx.resolve_operation(request) else {
            return Some(target);
        };
        let Ok((mutation, context)) = cx.mutation(&write) else { return Some(target) };
        if !WriteFollowers::fits(&mutation) {
            return Some(target);
        }
        let bytes = size_of_write(&mutation);
        let mutation = Mutation { context: context.as_ref(), ..mutation };
        let (target, applied) = match cx.append(target, deadline, &mutation) {
            Appended::Logged(target, applied) => (target, applied),
            Appended::NeedsRead(target) => return Some(target),
            Appended::ConditionFalse | Appended::Refused => return None,
        };
        let batch = &mut self.batches.open[at];
        (batch.requests, batch.bytes) = (batch.requests + 1, batch.bytes + bytes);
        let not_before = cx.throttle(bytes);
        cx.writes.join(batch.op, applied, not_before, bytes);
        let operation = self
            .coordinator
            .step(&mut cx.network.peers.health)
            .join(cx.now, batch.op, deadline, bytes);
        let OperationKind::Write { envelope, sample, followers, .. } = &mut operation.what else {
            unreachable!("the requests of a batch have one opcode");
        };
        let followers = followers.get_or_insert_with(|| {
            let mut followers = self.batches.spare_writes.take();
            followers.label = Some(Label::of_mutation(&mutation));
            followers.buffer.extend_from_slice(envelope);
            std::mem::swap(&mut followers.buffer, envelope);
            followers
        });
        sample.add(bytes);
        Writes::push(envelope, &record_of(&mutation, &applied));
        let follower = cx.timings.defer_follower(target, || Label::of_mutation(&mutation));
        followers
            .writes
            .push((follower, Version { timestamp: applied.timestamp, dot: applied.dot }));
        debug_assert!(followers.writes.len() + 1 == batch.requests, "all share one outcome");
        None
    }

    /// Gives the leader's answer to the followers, each with its own version. `envelope` gets the leader's buffer back.
    pub(crate) fn answer_followers<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut followers: Box<WriteFollowers>,
        envelope: &mut Vec<u8>,
        leader: &Origin,
        answer: &Answer<'_>,
        clients: &mut impl Responder,
    ) {
        let label = followers.label.take().expect("set with the first follower");
        let all = followers.writes.iter().map(|(follower, _)| follower);
        cx.timings.finish_followers(TrackingId::of(leader), label, all, Some(answer));
        for (Follower { origin, .. }, version) in followers.writes.drain(..) {
            match answer {
                Answer::Written(info) => {
                    clients.answer(cx, origin, &Answer::Written(WriteInfo { version, ..*info }));
                }
                failure => clients.answer(cx, origin, failure),
            }
        }
        std::mem::swap(&mut followers.buffer, envelope);
        followers.buffer.clear();
        self.batches.spare_writes.give_back(followers);
    }
}
