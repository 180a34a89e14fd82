//! The client side of a replica: executes the steps of its operations and records the history.
//!
//! Invariant: an operation of the history has one result, however many attempts were made.

use std::collections::BTreeMap;

use annulus_engine::model::{Dot, Instant, OriginId, Timestamp};
use annulus_net::wire::fields::OnceId;

use super::{
    Body, Broken, GRACE_US, MS, Message, NS, Op, PROMISED_US, Proposal, Rec, T, World, id,
    node_index,
};
use crate::consensus::tests::history::{Call, CallResult, Operation};
use crate::internal::{ClockUse, starts_too_early};
use crate::linearizable::{Ended, Expect, Goal, Kept, KeyOp, Memory, Step, Version};
use crate::member::NodeId;

impl World {
    pub(super) fn balloted(&mut self, at: usize, op: u64, version: Version) {
        let mut steps = Vec::new();
        if let Some(op) = self.replicas[at].ops.get_mut(&op) {
            op.version = Some(version);
            op.machine.balloted(version, &mut steps);
        }
        self.execute(at, op, steps);
    }

    pub(super) fn draw_version(&mut self, at: usize) -> Version {
        let stamp = self.tick(at);
        let replica = &mut self.replicas[at];
        replica.sequence += 1;
        let origin = OriginId(u32::try_from(at).unwrap() + 1);
        let version = (Timestamp(stamp), Dot { origin, sequence: replica.sequence });
        replica.out.insert(version.0);
        replica.ceiling_requested = replica.ceiling_requested.max(stamp);
        version
    }

    fn void(&mut self, at: usize, op: u64) {
        let replica = &mut self.replicas[at];
        if let Some(version) = replica.ops.get_mut(&op).and_then(|op| op.version.take()) {
            replica.out.remove(&version.0);
        }
    }

    pub(super) fn execute(&mut self, at: usize, op: u64, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::Ask { to, ballot, .. } => {
                    self.send(at, node_index(to), op, Body::Prepare(ballot));
                }
                Step::Line => {
                    let queue = &mut self.replicas[at].queue;
                    queue.push_back(op);
                    if queue.len() == 1 {
                        self.turn(at);
                    }
                }
                Step::Ballot => {
                    self.void(at, op);
                    let version = self.draw_version(at);
                    let replica = &mut self.replicas[at];
                    if replica.ceiling >= version.0.0 {
                        self.balloted(at, op, version);
                    } else {
                        replica.drawn.push((op, version));
                    }
                }
                Step::Void => self.void(at, op),
                Step::ProposeOwn | Step::ProposeSame(_) => self.propose(at, op, step),
                Step::Accept(to) => {
                    let proposed = self.replicas[at].ops.get(&op).map(|op| (op.record, op.until));
                    if let Some((Some(rec), until)) = proposed {
                        self.send(at, node_index(to), op, Body::Accept(rec, until));
                    }
                }
                Step::Observe(seen) => {
                    let replica = &mut self.replicas[at];
                    replica.clock = replica.clock.max(seen.0);
                }
                Step::Learn(from) => {
                    let replica = &mut self.replicas[at];
                    let rec = replica.ops.get(&op).and_then(|op| *op.whole.get(&from)?);
                    if let Some(rec) = rec
                        && replica.taken().is_none_or(|taken| taken.stored < rec.stored)
                    {
                        self.log(at, rec);
                        self.repaired += 1;
                    }
                }
                Step::End(ended) => self.end(at, op, ended),
            }
        }
    }

    pub(super) fn memory_of(&self, rec: &Rec) -> Memory {
        self.memories.get(&rec.stored).cloned().unwrap_or_default()
    }

    pub(in crate::linearizable::tests) fn ttl_ms(&self, value: u64) -> Option<u64> {
        (self.has_ttls && !value.is_multiple_of(3)).then_some(4 + value * 7 % 16)
    }

    fn propose(&mut self, at: usize, op: u64, step: Step) {
        let Some(op_of) = self.replicas[at].ops.get(&op) else { return };
        let Some(version) = op_of.version else { return };
        let (moment, mut steps) = (self.moment(at), Vec::new());
        let starts_ttl = op_of.write.flatten().is_some_and(|it| self.ttl_ms(it).is_some());
        if step == Step::ProposeOwn && starts_ttl && op_of.machine.ttl_start().is_none() {
            let machine = &mut self.replicas[at].ops.get_mut(&op).unwrap().machine;
            machine.request_clocks(ClockUse { starts_ttl, is_derived: false }, &mut steps);
            return self.execute(at, op, steps);
        }
        let proposal = self.build(at, op, step, op_of.machine.memory(version));
        let until = self.append(at, op, &proposal);
        let machine = &mut self.replicas[at].ops.get_mut(&op).unwrap().machine;
        match until {
            Some(_) => machine.proposed(&mut steps),
            None => machine.not_proposed(moment, true, &mut steps),
        }
        self.execute(at, op, steps);
    }

    /// `memory` belongs to the client's write.
    pub(super) fn build(&mut self, at: usize, op: u64, step: Step, memory: Memory) -> Proposal {
        let moment = self.moment(at);
        let replica = &self.replicas[at];
        let wall = (self.now / 1000).saturating_add_signed(replica.skew);
        let op_of = &replica.ops[&op];
        let version = op_of.version.unwrap();
        let mut is_early = None;
        let (rec, memory) = match step {
            Step::ProposeSame(of) => {
                let same = op_of.whole.get(&of).copied().flatten();
                let value =
                    same.and_then(|same| same.value).filter(|_| !op_of.machine.proposes_expiry());
                let expiry_ms = same.map_or(0, |same| same.expiry_ms);
                if op_of.machine.proposes_expiry() {
                    is_early = Some(self.now / MS < expiry_ms);
                }
                let mut memory = same.map(|same| self.memory_of(&same)).unwrap_or_default();
                let refusal =
                    op_of.machine.proposed_refusal().filter(|_| self.broken != Broken::Fence);
                memory.fence = memory.fence.max(refusal.unwrap_or(0));
                let remembers = memory != Memory::default();
                let kept = same.filter(|same| same.value.is_some() || remembers);
                let made = kept.map_or(version, |same| same.version);
                (Rec { stored: version, version: made, value, expiry_ms, remembers }, memory)
            }
            _ => {
                let memory = match self.broken {
                    Broken::Once => Memory::default(),
                    _ => memory,
                };
                let remembers = memory != Memory::default();
                let value = op_of.write.flatten();
                let agreed = op_of.machine.ttl_start();
                let start = agreed.filter(|it| starts_too_early(moment.wall, *it));
                let start_ms = start.unwrap_or(moment.wall).as_millis();
                let ttl_ms = value.and_then(|it| self.ttl_ms(it));
                is_early =
                    ttl_ms.zip(op_of.event).map(|(_, it)| start_ms < self.history[it].invoked / MS);
                let lead_ms = ttl_ms.map_or(0, |_| start_ms.saturating_sub(self.now / MS));
                self.ttl_lead_ms_max = self.ttl_lead_ms_max.max(lead_ms);
                let expiry_ms = ttl_ms.map_or(0, |ttl_ms| start_ms + ttl_ms);
                (Rec { stored: version, version, value, expiry_ms, remembers }, memory)
            }
        };
        let promised = op_of.machine.promised_until();
        let is_hot = !self.has_cold_writes || version.1.sequence.is_multiple_of(2);
        let until =
            promised.unwrap_or(if is_hot { Timestamp(wall + PROMISED_US) } else { version.0 });
        Proposal { rec, memory, until, is_early }
    }

    /// From now on, replicas may return the record.
    pub(super) fn note_proposed(&mut self, Proposal { rec, memory, .. }: &Proposal) {
        self.memories.insert(rec.stored, memory.clone());
        self.values.extend(rec.value.map(|value| (rec.version, value)));
        self.expiries.extend(rec.value.map(|_| (rec.version, rec.expiry_ms)));
    }

    /// Appends a proposal to the own log if the promise still holds, and returns up to when it reserves ballots.
    pub(super) fn append(&mut self, at: usize, op: u64, proposal: &Proposal) -> Option<Timestamp> {
        let (moment, boot_epoch) = (self.moment(at), self.replicas[at].boot_epoch);
        let Proposal { rec, until, is_early, .. } = *proposal;
        let is_taken = self.takes(at, at, rec, until);
        if is_taken {
            self.note_proposed(proposal);
            let replica = &mut self.replicas[at];
            let op_of = replica.ops.get_mut(&op).unwrap();
            self.ttl_proposals += u64::from(is_early.is_some());
            self.early_ttl_proposals += u64::from(is_early == Some(true));
            self.without_prepare += u64::from(op_of.machine.promised_until().is_some());
            (op_of.version, op_of.record, op_of.until) = (None, Some(rec), until);
            let body = Body::Accept(rec, until);
            let boot_epochs = (boot_epoch, boot_epoch);
            let message = Message { from: at, to: at, boot_epochs, op, body, wall: moment.wall };
            replica.accepted.push((replica.log.len(), message));
        }
        is_taken.then_some(until)
    }

    fn end(&mut self, at: usize, op: u64, ended: Ended) {
        self.void(at, op);
        let Some(op_of) = self.replicas[at].ops.remove(&op) else { return };
        self.replicas[at].queue.retain(|other| *other != op);
        self.replicas[at].open_offers.extend(op_of.offer.as_ref().map(|it| it.rec.stored.0));
        if let Some(rec) = op_of.record
            && (op_of.machine.is_accepted() || op_of.batch.is_some())
            && op_of.until > rec.stored.0
        {
            let head = rec.head();
            let kept = Kept { until: op_of.until, head, memory: self.memory_of(&rec) };
            self.replicas[at].recent.keep(T, (NS, b""), 0, kept);
        }
        self.turn(at);
        let Some(event) = op_of.event else { return };
        let value_of = |version: Option<Version>| version.map(|it| self.values[&it]);
        let is_fenced = ended == Ended::Forgotten && op_of.machine.fence().is_some();
        let mut live = None;
        let result = match ended {
            Ended::Read { from, .. } => {
                let read = op_of.whole.get(&from).copied().flatten();
                let read = read.filter(|rec| rec.head().is_live(op_of.machine.evaluated_at()));
                if let Some(Rec { value: Some(value), version, .. }) = read {
                    self.versions.insert(value, version);
                    live = Some(version);
                }
                CallResult::Value(read.and_then(|rec| rec.value))
            }
            Ended::Written(version, _) => {
                self.recalled += u64::from(op_of.record.is_none());
                if let Some(value) = op_of.write.flatten() {
                    self.versions.insert(value, version);
                }
                if let Goal::Write(Expect::Version(replaced), _) = op_of.machine.goal() {
                    live = Some(replaced);
                }
                CallResult::Made
            }
            Ended::ConditionFalse(found) => {
                live = found;
                CallResult::Value(value_of(found))
            }
            Ended::NotStarted { .. } => CallResult::NotStarted,
            Ended::Forgotten if is_fenced => CallResult::NotStarted,
            Ended::MayBeApplied(_) | Ended::Forgotten | Ended::Mended => CallResult::Perhaps,
        };
        if let Some(expiry_ms @ 1..) = live.map(|it| self.expiries[&it]) {
            let is_late = self.history[event].invoked / 1000 > expiry_ms * 1000 + GRACE_US;
            self.ttl_uses += 1;
            self.late_ttl_uses += u64::from(is_late);
        }
        if self.is_final_result(event, result, &op_of.machine)
            || (is_fenced && self.history[event].result == CallResult::Perhaps)
        {
            (self.history[event].result, self.history[event].returned) = (result, self.now);
        }
    }

    /// Whether the result of one attempt is that of the write. If it was not made the others may still be:
    /// except with a condition on a version that is gone, which never comes back, or below the fence.
    fn is_final_result(&mut self, event: usize, result: CallResult, attempt: &KeyOp) -> bool {
        let Some(begun) = self.begun.get(&event) else { return true };
        let (is_alone, call) = (*begun == 1, self.history[event].call);
        let is_false = matches!(result, CallResult::Value(_));
        let is_last = match call {
            _ if self.history[event].result != CallResult::Perhaps => false,
            Call::Swap { from: Some(_), .. } => is_false || result == CallResult::Made,
            _ => is_false && (is_alone || attempt.is_repeated()) || result == CallResult::Made,
        };
        if is_last && is_false {
            self.copies.retain(|(other, ..)| *other != event);
        }
        is_last
    }

    fn turn(&mut self, at: usize) {
        let Some(op) = self.replicas[at].queue.front().copied() else { return };
        let (moment, mut steps) = (self.moment(at), Vec::new());
        let replica = &mut self.replicas[at];
        let before = replica.recent.clone();
        let kept = replica.recent.take(T, (NS, b""), 0);
        if self.broken == Broken::Doubt {
            replica.recent = before;
        }
        if let Some(op) = replica.ops.get_mut(&op).filter(|it| it.batch.is_none()) {
            op.machine.begin_after_queue(moment, kept, &mut steps);
        }
        self.execute(at, op, steps);
    }

    pub(in crate::linearizable::tests) fn begin(
        &mut self,
        at: usize,
        goal: Goal,
        call: Option<Call>,
    ) {
        let event = call.map(|call| {
            let (invoked, returned) = (self.now, u64::MAX);
            self.history.push(Operation { call, invoked, returned, result: CallResult::Perhaps });
            self.history.len() - 1
        });
        self.begin_copy(at, goal, call, event);
    }

    fn begin_copy(&mut self, at: usize, goal: Goal, call: Option<Call>, event: Option<usize>) {
        let nodes: Vec<NodeId> = (0..self.replicas.len()).map(id).collect();
        let deadline = Instant(self.now + (2 + self.below(60)) * MS);
        let seed = self.below(u64::MAX);
        self.next += 1;
        let (op, broken) = (self.next, self.broken);
        let mut machine = KeyOp::new(id(at), &[&nodes], goal, 0, deadline, seed);
        machine.set_expiry(self.expiry_view());
        machine.set_repeated(event.is_some_and(|it| self.begun.get(&it) > Some(&1)));
        if broken == Broken::Memory {
            machine.forgets_what_it_sent();
        }
        let write = match call {
            Some(Call::Put(to) | Call::Swap { to, .. }) => Some(Some(to)),
            Some(Call::Delete) => Some(None),
            Some(Call::Read | Call::Expire(_)) | None => None,
        };
        let mut steps = Vec::new();
        if goal == Goal::Read && seed.is_multiple_of(2) {
            let mut others: Vec<NodeId> =
                nodes.iter().copied().filter(|it| *it != id(at)).collect();
            let first = usize::try_from(seed / 2 % 64).unwrap() % others.len().max(1);
            others.rotate_left(first);
            machine.begin_read(&others[..nodes.len() / 2], Instant(self.now + MS), &mut steps);
        } else {
            machine.begin(&mut steps);
        }
        let whole = BTreeMap::new();
        let until = Timestamp::ZERO;
        let op_of = Op {
            batch: None,
            machine,
            event,
            write,
            version: None,
            offer: None,
            lost: Vec::new(),
            record: None,
            until,
            whole,
        };
        self.replicas[at].ops.insert(op, op_of);
        if write.is_none() || !self.begin_batch(at, op) {
            self.execute(at, op, steps);
        }
    }

    pub(super) fn call(&mut self, at: usize) {
        let value = self.history.len() as u64 + 1;
        let seen: Vec<u64> = self.versions.keys().copied().collect();
        let call = match self.below(10) {
            0..4 => Call::Read,
            4..6 => Call::Put(value),
            6..8 if self.has_ttls => {
                seen.last().map_or(Call::Put(value), |it| Call::Swap { from: Some(*it), to: value })
            }
            6..8 => Call::Delete,
            8 => Call::Swap { from: None, to: value },
            _ if seen.is_empty() => Call::Read,
            _ => {
                let back = self.index(seen.len().min(3));
                Call::Swap { from: Some(seen[seen.len() - 1 - back]), to: value }
            }
        };
        let goal = match call {
            Call::Read => Goal::Read,
            Call::Expire(_) => unreachable!("no client requests it"),
            Call::Put(_) | Call::Delete => Goal::Write(Expect::Always, None),
            Call::Swap { from: None, .. } => Goal::Write(Expect::Absent, None),
            Call::Swap { from: Some(from), .. } => {
                Goal::Write(Expect::Version(self.versions[&from]), None)
            }
        };
        match goal {
            Goal::Write(expect, _) if self.repeats => self.call_with_id(at, expect, call),
            _ => self.begin(at, goal, Some(call)),
        }
    }

    /// A write that is sent three times.
    fn call_with_id(&mut self, at: usize, expect: Expect, call: Call) {
        let event = self.history.len();
        let once = OnceId { client: event as u64, number: self.now / 1000 };
        let goal = Goal::Write(expect, Some(once));
        self.begun.insert(event, 1);
        self.copies.extend([(event, goal, call); 2]);
        self.begin(at, goal, Some(call));
    }

    /// Sends another attempt of a write to some replica.
    pub(super) fn repeat(&mut self) {
        let at = self.index(self.replicas.len());
        if self.copies.is_empty() || !self.replicas[at].is_up || !self.replicas[at].founded {
            return;
        }
        let index = self.index(self.copies.len());
        let (event, goal, call) = self.copies.swap_remove(index);
        *self.begun.entry(event).or_default() += 1;
        self.begin_copy(at, goal, Some(call), Some(event));
    }
}
