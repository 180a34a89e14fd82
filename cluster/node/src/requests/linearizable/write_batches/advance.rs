//! Carries out the decisions of the batches of writes at the end of a loop iteration: sends, proposes and replies.
//!
//! Invariant: as for an operation, a record enters this shard's log only if the promise still holds here, and a write
//! succeeds only afterwards. Both other replicas are sent a proposal at once, because a replica accepts it only if it has
//! promised the ballot.

use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::internal::{BatchedWrite, Fate, Rounds, WriteSet, positions};
use annulus_cluster::linearizable::{Goal, Step, value};
use annulus_cluster::message::batch::{KeyAccepts, KeyPrepares, KeyProposal};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Kind, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Applied;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::response::WriteInfo;

use super::{Batch, BatchMessage, FollowingWrite, Route, WriteBatches, record};
use crate::accounting::timing::TrackingId;
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::responder::Responder;
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::delivery::answer::Answer;
use crate::replica::Replica;
use crate::requests::linearizable::answer::write_info;
use crate::requests::linearizable::steps::{append_proposal, reserved_until};
use crate::requests::linearizable::{Begun, Paxos};
use crate::timeouts::PROMISED_US;

impl Batch {
    /// Sends each replica its share of a message about these writes.
    fn post<D: Disk, R: Runtime>(
        &self,
        cx: &mut Context<D, R>,
        basis: Option<Basis>,
        message: &BatchMessage,
        writes: WriteSet,
    ) {
        for peer in &self.peers {
            message.post(
                &mut cx.network.outbox,
                *peer,
                basis,
                writes,
                self.proposer.writes_of(peer.node),
            );
        }
    }

    /// Gives the stages of the timed write to those that leave the batch, and to its successor if it leaves itself.
    fn pass_on_stages<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        chosen: WriteSet,
        failed: WriteSet,
    ) {
        let remaining = self.proposer.remaining();
        let timed = self.timed(chosen | failed | remaining).and_then(TrackingId::of);
        if let Some(last) = chosen.checked_ilog2() {
            let writes = &self.proposer.writes;
            let all = positions(chosen).filter_map(|at| writes[at].payload.follower.as_ref());
            cx.timings.finish_followers(timed, self.label(last as usize), all, None);
        }
        for at in positions(failed).chain(positions(remaining).next()) {
            let (label, write) = (self.label(at), &mut self.proposer.writes[at].payload);
            cx.timings.track_like(timed, write.follower.as_mut().expect("it has not left"), label);
        }
    }
}

impl Paxos {
    /// Sends the batches of this loop iteration, and acts on replies and deadlines. Returns whether any was due.
    #[inline]
    pub(in crate::requests::linearizable) fn turn_write_batches<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) -> bool {
        (self.write_batches.has_leader, self.write_batches.is_closed) = (false, false);
        let is_due = self.write_batches.due.is_some_and(|due| due <= cx.now);
        if is_due {
            self.request_promises(cx);
            self.advance_batches(cx, replica, clients);
        }
        is_due
    }

    fn request_promises<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let WriteBatches { open, sent, spares, message, .. } = &mut self.write_batches;
        open.sort_unstable_by_key(|batch| batch.proposer.id);
        for batch in open.drain(..) {
            if batch.proposer.writes.is_empty() {
                spares.give_back(batch);
                continue;
            }
            if batch.proposer.rounds() == Rounds::One {
                sent.push_back(batch);
                continue;
            }
            let Route { namespace, epoch } = batch.route;
            message.begin(|out| KeyPrepares::begin(out, batch.proposer.id, epoch, namespace));
            for BatchedWrite { token, version, stored, payload, .. } in &batch.proposer.writes {
                let key = &batch.bytes[payload.key.clone()];
                message.push(|out| KeyPrepares::push(out, *token, key, version.0, *stored));
            }
            let all = WriteSet::MAX >> (WriteSet::BITS as usize - batch.proposer.writes.len());
            batch.post(cx, batch.basis, message, all);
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
            batch.proposer.expire(cx.now);
            self.offer_writes(cx, replica, batch);
            self.propose_writes(cx, batch);
            let (chosen, failed) = batch.proposer.take_ended();
            if chosen | failed == 0 {
                return true;
            }
            self.write_batches.followers -= (chosen | failed).count_ones() as usize;
            batch.pass_on_stages(cx, chosen, failed);
            self.answer_writes(cx, batch, chosen, clients);
            positions(failed).for_each(|at| self.continue_alone(cx, replica, batch, at));
            if batch.proposer.remaining() != 0 {
                return true;
            }
            debug_assert!(batch.proposer.writes.iter().all(|it| it.payload.follower.is_none()));
            self.write_batches.spares.give_back(std::mem::take(batch));
            false
        });
        self.write_batches.due = sent.iter().map(|batch| batch.proposer.deadline).min();
        self.write_batches.sent = sent;
    }

    /// Appends the promised writes to the own log, and sends them to the other replicas unless they were offered.
    fn propose_writes<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, batch: &mut Batch) {
        let Route { namespace, epoch } = batch.route;
        let writes @ 1.. = batch.proposer.proposable() else { return };
        let id = batch.proposer.next_set_id();
        let WriteBatches { message, tokens, .. } = &mut self.write_batches;
        tokens.clear();
        tokens.extend(positions(writes).map(|at| batch.proposer.writes[at].token));
        cx.store.prefetch_writes(tokens);
        message.begin(|out| KeyAccepts::begin(out, id, epoch));
        let wall = cx.runtime.stamping(cx.wall);
        let mut sample = WriteSample { began: cx.now, bytes: 0, count: 0, is_put: true };
        let (mut last, mut deadline, mut not_before) = (None, cx.now, cx.now);
        let proposed = batch.proposer.propose(|id, write| {
            let record = record(write, &batch.route, &batch.bytes);
            let (until, effect) = match write.until {
                // A disk that has become full since the offer must not leave the version reserved.
                Some(until) => (until, Kind::Delete),
                None => {
                    let has_next = self.queues.has_next(write.payload.place);
                    let until =
                        reserved_until(record.timestamp, write.base, PROMISED_US, has_next, wall);
                    (until, value::effect(&record, wall))
                }
            };
            // An operation meets the error again, and reports it.
            let lsn =
                append_proposal(cx, &self.promises, epoch, &record, effect, until, wall).ok()?;
            if write.until.is_none() {
                message.push(|out| KeyAccepts::push(out, &KeyProposal { id, until, record }));
            }
            let bytes = record.key.len() + record.value.len();
            sample.add(bytes);
            not_before = not_before.max(cx.throttle(bytes));
            deadline = deadline.max(write.deadline);
            last = Some(Applied { lsn, timestamp: record.timestamp, dot: record.dot });
            Some(until)
        });
        let Some(applied) = last else { return };
        if batch.proposer.rounds() == Rounds::Two {
            batch.post(cx, None, message, proposed);
        }
        let (origin, trace) = (Some(WriteOrigin::Proposal(id)), false);
        cx.writes.push(Waiting { applied, deadline, not_before, sample, namespace, origin, trace });
    }

    /// Replies to the writes that a majority has accepted, and lets the next operations on their keys begin.
    fn answer_writes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: &mut Batch,
        chosen: WriteSet,
        clients: &mut impl Responder,
    ) {
        let (Route { namespace, epoch }, began) = (batch.route, batch.began);
        let mut samples =
            [false, true].map(|is_put| WriteSample { began, bytes: 0, count: 0, is_put });
        for at in positions(chosen) {
            let write = &mut batch.proposer.writes[at];
            let version = write.version;
            let FollowingWrite { place, key_token, ref key, ref value, .. } = write.payload;
            samples[usize::from(write.payload.write.is_put)].add(key.len() + value.len());
            if let Some(until) = write.until.filter(|until| *until > version.0) {
                self.recent.keep_record(&record(write, &batch.route, &batch.bytes), epoch, until);
            }
            if matches!(write.payload.goal, Goal::Write(_, Some(_))) {
                self.single.note_retryable(namespace, version.0.wall().max(cx.wall).as_millis());
            }
            let origin = write.payload.follower.take().expect("a write leaves once").origin;
            let sum = write.payload.add.map(|it| it.sum.to_le_bytes());
            let context = sum.as_slice().as_flattened();
            let info =
                WriteInfo { context, ..write_info(cx, version, batch.proposer.acks(at), &[]) };
            cx.watched.usage.get_mut().enter(namespace);
            clients.answer(cx, origin, &Answer::Written(info));
            if let Some(next) = self.queues.release(key_token, place) {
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
        let (fate, write) = (batch.proposer.fate(at), &mut batch.proposer.writes[at]);
        let BatchedWrite { token, version, deadline, .. } = *write;
        let FollowingWrite { place, goal, add, ref key, ref value, .. } = write.payload;
        if fate == Fate::Unstored {
            cx.store.void_reserved(token, version);
        }
        let begun = Begun {
            write: Some(write.payload.write),
            value: Value::Whole(add.as_ref().map_or(&batch.bytes[value.clone()], |it| &it.delta)),
            followed_since: Some(batch.began),
            ..Begun::new(token, batch.route.namespace, &batch.bytes[key.clone()], goal)
        };
        let origin = write.payload.follower.take().expect("a write leaves once").origin;
        let flags = OperationFlags::default().with_if(add.is_some(), OperationFlags::ADD);
        let id = self.begin(cx, replica, &begun, flags, deadline, Some(origin));
        let slot = self.operations.find(id).expect("an operation ends in its steps");
        let first = self.operations[slot].pop_step_if(|_| true);
        assert_eq!(first, Some(Step::Line), "a write begins by joining its queue");
        self.queues.hand_over(begun.key_token, place, slot);
        self.operations[slot].offered = (fate == Fate::Offered).then_some(version);
        let moment = cx.moment();
        self.operations.drive(slot, |machine, out| write.continue_as(fate, machine, moment, out));
    }
}
