//! Serves a key's whole queue with the round of its first operation, for the clients of all ports alike.
//!
//! ```text
//! the first write is proposed -> the queued writes are applied to its result in order -> one record has the last result
//! the round ends              -> those writes, its riders, share its outcome
//!                             -> its chosen record answers the queued reads and false conditions
//! ```
//! Every write gets its own version. The last one has that of the record. The others have timestamps that were reserved
//! just below the ballot, and dots that no record has.
//!
//! Invariant: a round answers only operations that had arrived when it sent its last ASK or ACCEPT, and only the
//! ASK counts if the result depends on a TTL. A write is overtaken only while its condition is false.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::linearizable::once::{CLIENTS_MAX, PROPOSED_SUMS_MAX, is_in_time};
use annulus_cluster::linearizable::{Ended, Expect, Goal, Head, Version};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, OriginId, Timestamp, Value, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::OnceId;
use smallvec::SmallVec;

use crate::context::Context;
use crate::context::idempotency::InternalWriter;
use crate::context::responder::Responder;
use crate::delivery::reply::with_client_record;
use crate::lifecycle::SafetyRule;
use crate::requests::linearizable::answer::{ChosenRead, answer_read};
use crate::requests::linearizable::operation::{Derived, Inclusion, Operation, Write};
use crate::requests::linearizable::{Paxos, Slot};

/// Most riders of a proposal.
pub(super) const RIDERS_MAX: u16 = 255;
/// Most queued operations that a round looks at.
const VISITED_MAX: usize = 1024;
/// A round answers no further reads after this many bytes. They may have been admitted while the value was short.
const READ_BYTES_MAX: usize = 1 << 20;
/// The origin in the version of a replaced write has the number of the later writes from this bit on.
const LATER_WRITES_SHIFT: u32 = 22;

/// The version of a write that `later` further writes of its proposal follow.
fn version_before((ballot, dot): Version, later: usize) -> Version {
    let later = u32::try_from(later).expect("a proposal has few riders");
    (
        Timestamp(ballot.0 - u64::from(later)),
        Dot { origin: OriginId(dot.origin.0 | later << LATER_WRITES_SHIFT), ..dot },
    )
}

impl Operation {
    fn once(&self) -> Option<OnceId> {
        if let Goal::Write(_, once) = self.machine.goal() { once } else { None }
    }

    /// Keys whose key tokens collide share a queue. A trace describes a round of its own.
    fn may_be_served_by(&self, first: &Operation) -> bool {
        self.trace.is_none() && (self.namespace, self.key()) == (first.namespace, first.key())
    }

    /// The time at which its round evaluates this record for the queued operation `id`. `None` if that needs later clocks,
    /// because this node may have been paused between the replies and the arrival of that operation.
    fn time_for<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        head: Option<&Head>,
        id: u64,
    ) -> Option<WallMicros> {
        if !head.is_some_and(Head::has_ttl) || cx.network.topology.is_alone() {
            return Some(cx.wall);
        }
        (id <= self.clocks_up_to).then(|| self.machine.latest_time(cx.wall))
    }

    /// The proposal that has applied the write as this version, if it was shared or has a sum.
    pub(super) fn inclusion(&self, written: Version) -> Option<&Inclusion> {
        self.inclusions.iter().find(|it| it.proposal == written || it.version == written)
    }
}

impl Paxos {
    /// The operations that wait behind this one.
    fn queued_behind(&self, slot: Slot) -> impl Iterator<Item = Slot> {
        let all = std::iter::successors(self.queues.next(slot), |it| self.queues.next(*it));
        all.take(VISITED_MAX).filter(|it| self.operations[*it].machine.is_queued())
    }

    /// Starts the first operation in a key's queue, with what its predecessor left in `recent`.
    pub(super) fn take_turn(&mut self, moment: Moment, mut slot: Slot) {
        if !self.operations[slot].machine.is_queued() {
            return;
        }
        if let Some(write) = self.overtaking_write(moment, slot) {
            self.operations[slot].is_overtaken = true;
            self.queues.move_before(self.operations[slot].key_token, write, slot);
            slot = write;
        }
        if self.operations[slot].machine.goal() == Goal::Read {
            // A late reply to its first round may be older than the operations that it is about to serve.
            self.operations.renumber(slot);
        }
        let last_id = self.operations.last_id();
        let operation = &mut self.operations[slot];
        let (kept, value) = self
            .recent
            .get(operation.token, (operation.namespace, operation.key()), operation.epoch)
            .unzip();
        (operation.serves_up_to, operation.kept_value) =
            (last_id, value.flatten().map(SmallVec::from));
        self.operations.drive(slot, |machine, out| machine.leave_queue(moment, kept, out));
    }

    /// A write that will probably succeed, if only reads and false conditions are ahead of it. Its round answers those too.
    fn overtaking_write(&self, Moment { wall, .. }: Moment, slot: Slot) -> Option<Slot> {
        let first = Some(&self.operations[slot])
            .filter(|it| self.queues.has_next(slot) && !it.is_overtaken)?;
        let (kept, _) =
            self.recent.get(first.token, (first.namespace, first.key()), first.epoch)?;
        let needs_round = |it: &Operation| {
            !it.may_be_served_by(first)
                || it.machine.conclusion(Some(&kept.head), &kept.memory, 0, wall).is_none()
        };
        if needs_round(first) {
            return None;
        }
        let found = self.queued_behind(slot).find(|it| needs_round(&self.operations[*it]))?;
        let write = &self.operations[found];
        (write.may_be_served_by(first)
            && write.machine.may_ride(&kept.head, &kept.memory, Timestamp::new(wall, 0), wall))
        .then_some(found)
    }

    /// Lists the writes of a proposal in `included`: the first operation's, and those that succeed after it.
    pub(super) fn gather_writes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        slot: Slot,
        proposal: Version,
        clients: &mut impl Responder,
    ) {
        let (first, ballot) = (&self.operations[slot], proposal.0);
        let mut once = first.once();
        if matches!(first.derived, Some(Derived::Add(_))) && !cx.network.topology.is_alone() {
            let new = cx.network.idempotency_keys.next(InternalWriter::Add, ballot.wall());
            once = once.or(first.machine.may_adopt(new, ballot).then_some(new));
        }
        self.included.push((slot, once));
        if !self.queues.has_next(slot)
            || !first.machine.may_share()
            || first.own.0 >> LATER_WRITES_SHIFT != 0
        {
            return;
        }
        // The versions of a key only rise.
        let gap = ballot.0.saturating_sub(first.machine.base().map_or(0, |(stamp, _)| stamp.0));
        let count_max = gap.min(u64::from(RIDERS_MAX) + 1);
        let mut writers: SmallVec<u64, CLIENTS_MAX> = once.iter().map(|it| it.client).collect();
        let (mut last, mut sums) = (slot, usize::from(first.repeatable_sum().is_some()));
        let (ttl_start, requested_up_to) = (first.machine.ttl_start(), first.serves_up_to);
        let queued = self.take_queued(slot);
        for &next in &queued {
            let Some(Write { is_put, expiry }) = self.operations[last].write else {
                unreachable!("it is a write")
            };
            // No condition can name a version of this proposal yet, so one stands for all.
            let head = Head {
                stored: proposal,
                version: proposal,
                is_put,
                expiry_ms: expiry.at_ms,
                kept_until_ms: u64::MAX,
            };
            // The own clock alone decides no expiry.
            if head.is_expired(cx.wall) {
                break;
            }
            let (first, rider) = (&self.operations[slot], &self.operations[next]);
            let Goal::Write(expect, once) = rider.machine.goal() else { continue };
            let reads_value = expect != Expect::Always || rider.derived.is_some();
            if reads_value
                && first.time_for(cx, Some(&head), rider.id).is_none_or(|it| head.is_expired(it))
            {
                break;
            }
            let is_served = rider.may_be_served_by(first);
            if is_served && !expect.holds(Some(&head), cx.wall) {
                continue;
            }
            // The key must remember all idempotency keys of the proposal.
            let has_sum = rider.repeatable_sum().is_some();
            let is_full = if has_sum {
                sums == PROPOSED_SUMS_MAX
            } else {
                writers.len() - sums == CLIENTS_MAX
            };
            if !is_served
                || self.included.len() as u64 >= count_max
                || !rider.machine.may_ride(&head, first.machine.remembered(), ballot, cx.wall)
                || once.is_some_and(|it| is_full || writers.contains(&it.client))
                || rider.machine.deadline() <= cx.now
                || cx.pauses().has_interrupted(rider.began, cx.now)
            {
                break;
            }
            let (previous, rider) = self.operations.pair(last, next);
            let value = Value::Whole(previous.value());
            if rider.derive(cx, Some(&head), value, cx.wall, &mut self.bytes, clients) {
                // This node may have been paused between the promises and the arrival of a later write.
                if !rider.confirm_ttl(ttl_start.filter(|_| rider.id <= requested_up_to)) {
                    break;
                }
                writers.extend(once.map(|it| it.client));
                sums += usize::from(has_sum);
                self.included.push((next, once));
                last = next;
            }
        }
        self.queued = queued;
    }

    /// [`Paxos::queued_behind`] in the scratch space `queued`, which the caller puts back.
    fn take_queued(&mut self, slot: Slot) -> Vec<Slot> {
        let mut queued = std::mem::take(&mut self.queued);
        queued.clear();
        queued.extend(self.queued_behind(slot));
        queued
    }

    /// Builds the record of the included writes in `draft`.
    pub(super) fn draft_writes(&mut self, proposal: Version) {
        let (memory, (mut last, _)) = (&mut self.contents.memory, self.included[0]);
        memory.copy_from(self.operations[last].machine.remembered());
        for (later, &(slot, once)) in (0..self.included.len()).rev().zip(&self.included) {
            let version = version_before(proposal, later);
            match once.zip(self.operations[slot].repeatable_sum()) {
                Some((id, sum)) => memory.add_sum(id, version, sum),
                None => memory.add(once, version),
            }
            last = slot;
        }
        self.operations[last].build_write(proposal, memory, &mut self.draft);
    }

    /// That record is in the own log.
    pub(super) fn note_included(&mut self, first: Slot, proposal: Version) {
        let (base, count) = (self.operations[first].machine.base(), self.included.len());
        for (later, (slot, once)) in (0..count).rev().zip(self.included.drain(..)) {
            let operation = &mut self.operations[slot];
            let sum = operation.sum();
            if count > 1 || sum.is_some() {
                operation.inclusions.push(Inclusion {
                    proposal,
                    version: version_before(proposal, later),
                    sum,
                });
            }
            if slot != first {
                operation.machine.ride(proposal, base);
            } else if let Some(once) = once.filter(|_| operation.once().is_none()) {
                operation.machine.adopt(once);
            }
        }
        if count > 1 {
            self.operations[first].shared = Some(proposal);
        }
    }

    /// If the first operation stores its refusal under this ballot: a fence that also covers the queued ones.
    pub(super) fn fence_to_store(&self, slot: Slot, ballot: Timestamp) -> Option<u64> {
        let first = &self.operations[slot];
        let own = first.machine.proposed_refusal()?;
        let queued = self.queued_behind(slot).map(|it| &self.operations[it]);
        let served = queued.filter(|it| {
            it.may_be_served_by(first) && it.once().is_some_and(|once| is_in_time(once, ballot))
        });
        served.filter_map(|it| it.machine.refusal_to_store()).chain([own]).max()
    }

    /// The first operation of a queue has ended: ends the others that its round decides.
    pub(super) fn serve_queue<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        slot: Slot,
        ended: Ended,
        clients: &mut impl Responder,
    ) {
        let first = &self.operations[slot];
        let partition = first.token.partition(cx.map.partition_bits());
        let majority =
            u8::try_from(cx.network.topology.replicas(partition).len() / 2 + 1).unwrap_or(u8::MAX);
        let (applied, from, answers) = match ended {
            Ended::Written(version, acks) => {
                (first.inclusion(version).map(|it| it.proposal), first.machine.evaluated().0, acks)
            }
            Ended::ConditionFalse(_) => (None, first.machine.evaluated().0, majority),
            Ended::Read { from, .. } => (None, Some(from), majority),
            Ended::NotStarted { .. }
            | Ended::MayBeApplied(_)
            | Ended::Forgotten
            | Ended::Mended => return,
        };
        let queued = self.take_queued(slot);
        if let Some(shared) = self.operations[slot].shared {
            // A write is applied once, so any other result excludes that proposal.
            let is_applied =
                applied == Some(shared) || !cx.services.obeys(SafetyRule::MatchProposal);
            for &next in &queued {
                self.operations.drive(next, |machine, out| {
                    machine.end_ride(shared, is_applied.then_some(answers), out)
                });
            }
        }
        if let Some((record, _)) = self.operations[slot].chosen_record(from) {
            self.contents.read(Timestamp::ZERO, record.as_ref());
            let (value_size, mut read_bytes) = (record.map_or(0, |it| it.value.len()), 0);
            for &next in &queued {
                let operation = &self.operations[next];
                if operation.machine.goal() == Goal::Read && !operation.version_only {
                    if read_bytes >= READ_BYTES_MAX {
                        continue;
                    }
                    read_bytes += value_size;
                }
                self.conclude(cx, slot, from, next, answers, clients);
            }
        }
        self.queued = queued;
    }

    /// Ends a queued operation if the first one's chosen record, which is also in `contents`, decides it.
    fn conclude<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        first: Slot,
        from: Option<NodeId>,
        slot: Slot,
        answers: u8,
        clients: &mut impl Responder,
    ) {
        let (first, operation) = self.operations.pair(first, slot);
        if !operation.machine.is_queued()
            || !operation.may_be_served_by(first)
            || (operation.id > first.serves_up_to
                && cx.services.obeys(SafetyRule::ServeEarlierArrivals))
        {
            return;
        }
        let (record, has_value) = first.chosen_record(from).expect("it was read before");
        let (head, record) = (self.contents.accepted.head.as_ref(), record.as_ref());
        let Some(wall) = first.time_for(cx, head, operation.id) else { return };
        if let (Some(Derived::Add(_)), Some(record), true) = (operation.derived, record, has_value)
            && !with_client_record(record, |it| {
                operation.derive(cx, head, it.value, wall, &mut self.bytes, clients)
            })
        {
            operation
                .drive(|machine, out| machine.decline(cx.moment(), head.map(|it| it.version), out));
        }
        let Some(ended) = operation.machine.conclusion(head, &self.contents.memory, answers, wall)
        else {
            return;
        };
        if let Ended::Written(version, _) = ended
            && let sum @ Some(_) = self.contents.memory.sum_of(version)
        {
            operation.inclusions.push(Inclusion { proposal: version, version, sum });
        }
        if matches!(ended, Ended::Read { .. }) {
            // Replying at once saves a copy of the value.
            let Some(origin) = operation.origin.take_if(|_| has_value) else { return };
            let Operation { namespace, token, as_of, version_only, .. } = *operation;
            cx.watched.usage.get_mut().enter(namespace);
            cx.count_read(cx.now.nanos_since(operation.began));
            answer_read(
                cx,
                origin,
                &ChosenRead { namespace, token, record, as_of, wall, answers, version_only },
                &[],
                clients,
            );
        }
        self.operations.drive(slot, |machine, out| machine.conclude(ended, out));
    }
}
