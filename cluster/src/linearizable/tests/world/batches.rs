//! Runs the first attempt of a write in a [`BatchProposer`], as a node does.
//!
//! Invariant: such a write is the first in its queue, and its `KeyOp` gets no event until the write fails in the batch.

use annulus_engine::model::{Instant, Kind, RecordRef, Timestamp, Value};
use annulus_net::wire::status::Status;

use super::{Batch, Body, Broken, KEY, NS, Proposal, Rec, T, World, id};
use crate::internal::{BatchProposer, Fate, Rounds, may_batch};
use crate::linearizable::{AcceptedState, Contents, Ended, Expect, Goal, Step};
use crate::message::{KeyResult, Reason, Want, WriteResult};

fn others(at: usize) -> [usize; 2] {
    [(at + 1) % 3, (at + 2) % 3]
}

fn record_of(Rec { stored: (timestamp, dot), expiry_ms, .. }: Rec) -> RecordRef<'static> {
    let (token, namespace, kind, key, value) = (T, NS, Kind::Put, &[], Value::EMPTY);
    RecordRef { token, namespace, incarnation: 0, kind, dot, timestamp, expiry_ms, key, value }
}

impl World {
    /// Returns whether a new operation has begun in a batch.
    pub(super) fn begin_batch(&mut self, at: usize, op: u64) -> bool {
        if !self.has_batches || self.below(4) == 0 {
            return false;
        }
        let rounds = if self.has_offers && self.below(8) > 0 { Rounds::One } else { Rounds::Two };
        let skips_read = rounds == Rounds::One && self.below(2) == 0;
        let clock = self.moment(at).wall;
        let replica = &mut self.replicas[at];
        let wall = Timestamp((self.now / 1000).saturating_add_signed(replica.skew));
        if !replica.queue.is_empty()
            || replica.synced < replica.log.len()
            || replica.recent.remove_unless_reserved(KEY, wall)
        {
            return false;
        }
        let (rec, machine) = (replica.taken(), &replica.ops[&op].machine);
        let (goal, deadline) = (machine.goal(), machine.deadline());
        let is_blind = matches!(goal, Goal::Write(Expect::Always, _));
        // Two rounds start a TTL only by the clocks of the promises, which this model omits for batches.
        if self.wrong_clock_us.is_some() && rounds == Rounds::Two {
            return false;
        }
        let is_forgotten = |it: &Rec| !it.remembers && it.stored.0.0 <= replica.clock;
        let rec = rec.filter(|it| !(skips_read && is_blind && is_forgotten(it)));
        let own = Contents {
            accepted: AcceptedState { purged: Timestamp::ZERO, head: rec.map(|it| it.head()) },
            memory: rec.map(|it| self.memory_of(&it)).unwrap_or_default(),
        };
        if !may_batch(&goal, !is_blind, &own, || Some(clock)) {
            return false;
        }
        let version = self.draw_version(at);
        let replica = &mut self.replicas[at];
        // A node begins a batch only if it has raised its ceiling in advance.
        replica.ceiling = replica.ceiling.max(version.0.0);
        if replica.promises.prepare(KEY, version.0, id(at)).is_err()
            || !replica.promises.grant(KEY, version.0)
        {
            replica.out.remove(&version.0);
            return false;
        }
        let mut batch = BatchProposer::default();
        batch.reset(id(at), rounds);
        batch.push(T, others(at).map(|it| Some(id(it))), version, deadline, (own, true));
        let operation = replica.ops.get_mut(&op).unwrap();
        (operation.version, operation.batch) = (Some(version), Some(batch));
        replica.queue.push_back(op);
        match rounds {
            Rounds::One => _ = self.drive_batch(at, op, |_, _| {}),
            Rounds::Two => others(at)
                .into_iter()
                .for_each(|to| self.send(at, to, op, Body::Prepare(version.0))),
        }
        true
    }

    /// Returns whether the reply was for a batch. It arrives in its abbreviated or in its full form.
    pub(super) fn reply_to_batch(&mut self, at: usize, op: u64, from: usize, reply: Body) -> bool {
        self.drive_batch(at, op, |world, batch| {
            let (from, is_abbreviated) = (id(from), world.below(2) == 0);
            let is_newer =
                |rec: Rec| rec.stored > batch.writes[0].stored && world.broken != Broken::Newer;
            match reply {
                Body::Promise(_, _, rec) if is_abbreviated && !rec.is_some_and(is_newer) => {
                    batch.promised(from, 1)
                }
                Body::Promise(ballot, purged, rec) => {
                    let (want, record) = (Want::Digest, rec.map(record_of));
                    batch.handle_reply(from, 0, ballot, &KeyResult::Shown { purged, want, record });
                }
                Body::Refused(ballot, Timestamp::ZERO) => {
                    batch.handle_reply(from, 0, ballot, &KeyResult::Refused(Status::UNAVAILABLE.0));
                }
                Body::Refused(ballot, seen) if ballot == seen => {
                    let result = WriteResult::Refused(Status::CONDITION_FALSE.0, Reason::Status);
                    batch.accepted(from, 0, result);
                }
                Body::Refused(ballot, seen) => {
                    world.execute(at, op, vec![Step::Observe(seen)]);
                    batch.handle_reply(from, 0, ballot, &KeyResult::Conflict(seen));
                }
                Body::Accepted(_) => {
                    let is_second_set = batch.rounds() == Rounds::One && from == id(at);
                    let position = usize::from(is_abbreviated) * (1 + usize::from(is_second_set));
                    batch.accepted(from, position, WriteResult::Durable);
                }
                Body::Declined(seen) => {
                    world.execute(at, op, vec![Step::Observe(seen)]);
                    batch.declined(from, 0, true, Instant(world.now), Instant(world.now));
                }
                Body::Prepare(_) | Body::Accept(..) | Body::Offer(..) => {
                    unreachable!("it is a reply")
                }
            }
        })
    }

    /// If the operation is in a batch, passes an event to that batch and returns `true`. Like a node, it may collect
    /// several events before it acts.
    pub(super) fn drive_batch(
        &mut self,
        at: usize,
        op: u64,
        event: impl FnOnce(&mut World, &mut Batch),
    ) -> bool {
        let batch = self.replicas[at].ops.get_mut(&op).and_then(|it| it.batch.take());
        let Some(mut batch) = batch else { return false };
        if self.below(3) > 0 && std::mem::take(&mut batch.writes[0].payload.1) {
            let mut own = batch.writes[0].payload.0.clone();
            batch.take_own(0, &self.replicas[at].ops[&op].machine.goal(), None, &mut own);
            batch.writes[0].payload.0 = own;
        }
        event(self, &mut batch);
        if self.below(64) == 0 {
            batch.withdraw(1);
        }
        let (mut steps, mut ended) = (Vec::new(), (0, 0));
        if self.below(4) > 0 {
            batch.expire(Instant(self.now));
            self.offer(at, op, &mut batch);
            batch.propose(|_, write| {
                if let Some(offer) = self.replicas[at].ops[&op].offer.clone() {
                    let until = self.append(at, op, &Proposal { is_early: None, ..offer })?;
                    self.replicas[at].ops.get_mut(&op).unwrap().offer = None;
                    return Some(until);
                }
                let proposal = self.build(at, op, Step::ProposeOwn, write.payload.0.memory.clone());
                let until = self.append(at, op, &proposal)?;
                steps.extend(others(at).map(|to| Step::Accept(id(to))));
                Some(until)
            });
            ended = batch.take_ended();
        }
        let (moment, (chosen, failed)) = (self.moment(at), ended);
        let operation = self.replicas[at].ops.get_mut(&op).unwrap();
        if chosen != 0 {
            self.chosen_in_batch += 1;
            steps.push(Step::End(Ended::Written(batch.writes[0].version, batch.acks(0))));
        } else if failed != 0 {
            let fate = match (batch.fate(0), self.broken) {
                (Fate::Logged, Broken::Continuation) | (Fate::Offered, Broken::OfferFate) => {
                    Fate::Unstored
                }
                (fate, _) => fate,
            };
            self.continued[fate as usize] += 1;
            match fate {
                Fate::Offered => operation.version = None,
                Fate::Unstored | Fate::Logged => operation.offer = None,
            }
            batch.writes[0].continue_as(fate, &mut operation.machine, moment, &mut steps);
        }
        operation.batch = (failed == 0).then_some(batch);
        self.execute(at, op, steps);
        true
    }
}
