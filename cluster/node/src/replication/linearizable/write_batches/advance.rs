//! Acts on the votes of the batches of writes at the end of a loop iteration: sends, proposes and replies.
//!
//! Invariant: as for an operation, a record is in this shard's log before another replica is sent it, and only if the
//! promise still holds here. Both other replicas are sent a proposal at once, because a replica accepts it only if it has
//! promised the ballot.

use annulus_cluster::linearizable::{Goal, Step};
use annulus_cluster::message::batch::{KeyAccepts, KeyPrepares, KeyProposal};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Applied;
use annulus_net::wire::fields::OperationFlags;

use super::votes::{WriteSet, positions};
use super::{Batch, FollowingWrite, Route, WriteBatches};
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::answer::{Answer, Responder};
use crate::context::links::Lane;
use crate::context::timing::TrackingId;
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::replication::linearizable::answer::write_info;
use crate::replication::linearizable::steps::{append_proposal, reserved_until};
use crate::replication::linearizable::{Begun, Keys};
use crate::replication::replica::Replica;

impl Batch {
    fn post<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>, message: &[u8]) {
        for peer in self.route.peers.into_iter().flatten() {
            cx.network.outbox.post_bytes(peer, Lane::Foreground, message);
        }
    }

    /// The writes whose deadline has passed.
    fn late_writes(&mut self, now: Instant) -> WriteSet {
        let mut late = 0;
        if self.deadline <= now {
            self.deadline = Instant(u64::MAX);
            for at in positions(self.votes.remaining()) {
                match self.writes[at].deadline {
                    deadline if deadline <= now => late |= 1 << at,
                    deadline => self.deadline = self.deadline.min(deadline),
                }
            }
        }
        late
    }

    /// Gives the stages of the timed write to those that leave the batch, and to its successor if it leaves itself.
    fn pass_on_stages<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        chosen: WriteSet,
        failed: WriteSet,
    ) {
        let (timed, others) = (TrackingId::of(self.origin(self.timed)), !(1 << self.timed));
        if let Some(first) = positions(chosen & others).next() {
            let all = positions(chosen & others).filter_map(|at| self.writes[at].follower.as_ref());
            cx.timings.finish_followers(timed, self.label(first), all, None);
        }
        let is_leaving = (chosen | failed) & !others != 0;
        let successor = positions(self.votes.remaining()).next().filter(|_| is_leaving);
        for at in positions(failed & others).chain(successor) {
            let (label, follower) = (self.label(at), self.writes[at].follower.as_mut());
            cx.timings.track_like(timed, follower.expect("the write has not left"), label);
        }
        self.timed = successor.unwrap_or(self.timed);
    }
}

impl Keys {
    /// Sends the batches of this loop iteration, and acts on replies and deadlines. Returns whether any was due.
    #[inline]
    pub(in crate::replication::linearizable) fn turn_write_batches<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) -> bool {
        (self.write_batches.leader, self.write_batches.is_closed) = (None, false);
        let is_due = self.write_batches.due.is_some_and(|due| due <= cx.now);
        if is_due {
            self.request_promises(cx);
            self.advance_batches(cx, replica, clients);
        }
        is_due
    }

    fn request_promises<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let WriteBatches { open, sent, spares, buffer, .. } = &mut self.write_batches;
        for mut batch in open.drain(..) {
            if batch.writes.is_empty() {
                spares.give_back(batch);
                continue;
            }
            batch.id = self.operations.skip_ids(2 * batch.writes.len() as u64);
            buffer.clear();
            KeyPrepares::begin(buffer, batch.id, batch.route.epoch, batch.route.namespace);
            for FollowingWrite { token, key, version, stored, .. } in &batch.writes {
                KeyPrepares::push(buffer, *token, &batch.bytes[key.clone()], version.0, *stored);
            }
            batch.post(cx, buffer);
            sent.push_back(batch);
        }
    }

    #[inline(never)]
    fn advance_batches<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) {
        let mut sent = std::mem::take(&mut self.write_batches.sent);
        sent.retain_mut(|batch| {
            let late = batch.late_writes(cx.now);
            let not_proposed = self.propose_writes(cx, batch, batch.votes.proposable() & !late);
            let (chosen, failed) =
                (batch.votes.take_chosen(), batch.votes.take_failed(late | not_proposed));
            if chosen | failed == 0 {
                return true;
            }
            self.write_batches.followers -= (chosen | failed).count_ones() as usize;
            batch.pass_on_stages(cx, chosen, failed);
            self.answer_writes(cx, batch, chosen, clients);
            positions(failed).for_each(|at| self.continue_alone(cx, replica, batch, at));
            if batch.votes.remaining() != 0 {
                return true;
            }
            debug_assert!(batch.writes.iter().all(|it| it.follower.is_none()), "all have left");
            batch.writes.clear();
            batch.bytes.clear();
            batch.proposals.clear();
            self.write_batches.spares.give_back(std::mem::take(batch));
            false
        });
        self.write_batches.due = sent.iter().map(|batch| batch.deadline).min();
        self.write_batches.sent = sent;
    }

    /// Appends these writes to the own log, and sends them to the other replicas. Returns those that were not appended.
    fn propose_writes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: &mut Batch,
        writes: WriteSet,
    ) -> WriteSet {
        let Route { namespace, epoch, .. } = batch.route;
        // Below the confirmed generation, its replicas are no longer those of the keys.
        if writes == 0 || epoch < cx.network.fence.confirmed {
            return writes;
        }
        let WriteBatches { buffer, tokens, .. } = &mut self.write_batches;
        tokens.clear();
        tokens.extend(positions(writes).map(|at| batch.writes[at].token));
        cx.store.prefetch_writes(tokens);
        let id = batch.id + (batch.writes.len() + batch.proposals.len()) as u64;
        buffer.clear();
        KeyAccepts::begin(buffer, id, epoch);
        let (own, wall) = (cx.network.topology.own(), cx.runtime.stamping(cx.wall));
        let mut sample = WriteSample { began: cx.now, bytes: 0, count: 0, is_put: true };
        let (mut proposed, mut last, mut deadline, mut not_before) = (0, None, cx.now, cx.now);
        for at in positions(writes) {
            let write = &mut batch.writes[at];
            let (record, (timestamp, dot)) = (write.record(namespace, &batch.bytes), write.version);
            if !self.promises.borrow().accepts(write.token, timestamp, own) {
                continue;
            }
            let has_next = self.queues.has_next(write.place);
            let until = reserved_until(timestamp, write.base, has_next, wall);
            // An operation meets the error again, and reports it.
            let Ok(lsn) = append_proposal(cx, &self.promises, &record, until, wall) else {
                continue;
            };
            KeyAccepts::push(buffer, &KeyProposal { id: batch.id + at as u64, until, record });
            let bytes = record.key.len() + record.value.len();
            sample.add(bytes);
            not_before = not_before.max(cx.throttle(bytes));
            write.until = Some(until);
            proposed |= 1 << at;
            (last, deadline) =
                (Some(Applied { lsn, timestamp, dot }), deadline.max(write.deadline));
        }
        let Some(applied) = last else { return writes };
        batch.votes.proposed(proposed);
        batch.proposals.push(proposed);
        batch.post(cx, buffer);
        let (origin, trace) = (Some(WriteOrigin::Proposal(id)), false);
        cx.writes.push(Waiting { applied, deadline, not_before, sample, namespace, origin, trace });
        writes & !proposed
    }

    /// Replies to the writes that a majority has accepted, and lets the next operations on their keys begin.
    fn answer_writes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: &mut Batch,
        chosen: WriteSet,
        clients: &mut impl Responder,
    ) {
        let (Route { namespace, epoch, .. }, began) = (batch.route, batch.began);
        let mut samples =
            [false, true].map(|is_put| WriteSample { began, bytes: 0, count: 0, is_put });
        for at in positions(chosen) {
            let write = &mut batch.writes[at];
            let FollowingWrite { token, place, version, .. } = *write;
            samples[usize::from(write.write.is_put)].add(write.key.len() + write.value.len());
            if let Some(until) = write.until.filter(|until| *until > version.0) {
                self.recent.keep_record(&write.record(namespace, &batch.bytes), epoch, until);
            }
            if matches!(write.goal, Goal::Write(_, Some(_))) {
                self.single.note_retryable(namespace, version.0.wall().max(cx.wall).as_millis());
            }
            let origin = write.follower.take().expect("a write leaves once").origin;
            let info = write_info(cx, version, batch.votes.acks(at), &[]);
            cx.watched.usage.get_mut().enter(namespace);
            clients.answer(cx, origin, &Answer::Written(info));
            if let Some(next) = self.queues.release(token, place) {
                self.take_turn(cx.moment(), next);
            }
        }
        for sample in samples.into_iter().filter(|it| it.count > 0) {
            cx.admission.record_waits(WaitStage::Replicas, cx.now.nanos_since(began), sample.count);
            cx.watched.usage.get_mut().enter(namespace);
            cx.count_write(sample);
        }
    }

    /// Turns a write into an operation, which keeps its place in the queue.
    fn continue_alone<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        batch: &mut Batch,
        at: usize,
    ) {
        let write = &mut batch.writes[at];
        let FollowingWrite { token, place, goal, version, base, deadline, .. } = *write;
        let sent = write.until.map(|_| version);
        match sent {
            Some(_) => self.single.note_undecided(cx.store.appended()),
            None => cx.store.void_reserved(token, version),
        }
        let begun = Begun {
            token,
            namespace: batch.route.namespace,
            key: &batch.bytes[write.key.clone()],
            goal,
            write: Some(write.write),
            value: Value::Whole(&batch.bytes[write.value.clone()]),
            needed: 0,
            followed_since: Some(batch.began),
        };
        let origin = write.follower.take().expect("a write leaves once").origin;
        let id = self.begin(cx, replica, &begun, OperationFlags::default(), deadline, Some(origin));
        let slot = self.operations.find(id).expect("an operation ends in its steps");
        let first = self.operations[slot].pop_step_if(|_| true);
        assert_eq!(first, Some(Step::Line), "a write begins by joining its queue");
        self.queues.hand_over(token, place, slot);
        let moment = cx.moment();
        self.operations.drive(slot, |machine, out| machine.continue_write(moment, sent, base, out));
    }
}
