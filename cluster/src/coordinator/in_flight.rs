//! The state machine behind [`Coordinator`](super::Coordinator), which documents its methods. It borrows the health of the
//! nodes for each step, because a shard also chooses nodes for requests that have no operation here.

#![expect(missing_docs, reason = "`Coordinator` documents the methods")]

mod batch;

use std::cell::Cell;

use annulus_engine::model::{Instant, Record, RecordRef, Timestamp};
use annulus_net::wire::request::Refusal;
use annulus_net::wire::status::Status;

use super::health::{self, Verb};
use super::inline::Inline;
use super::read::{ReadRequests, Verdict, no_requests};
use super::table::{SLOTS_MAX, Table};
use super::write::{Decision, TARGETS_MAX, TOO_FEW_TO_READ, unavailable};
use super::{
    Action, Buffers, CoordinatorOptions, Counters, Failure, Finished, Health, Moment, OpId,
    OtherReplicas, Outcome, PeerStatus, ReadOp, ReadRequest, Requirement, WriteOp,
};
use crate::member::NodeId;

/// Most hedges of one read.
const HEDGES_PER_READ: u8 = 2;
/// Hedging pauses for this long after a node replied BUSY, in nanoseconds: more requests would add to
/// its load (Dean and Barroso, "The Tail at Scale", 2013).
const HEDGE_PAUSE_NANOS: u64 = 1_000_000_000;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the point is that neither allocates")]
enum Op {
    Write(WriteOp),
    Read(ReadOp),
}

impl Op {
    fn verb(&self) -> Verb {
        match self {
            Op::Write(_) => Verb::Write,
            Op::Read(_) => Verb::Read,
        }
    }

    fn outstanding_since(&self, node: NodeId) -> Option<u32> {
        match self {
            Op::Write(op) => op.outstanding_since(node),
            Op::Read(op) => op.outstanding_since(node),
        }
    }

    fn has_outstanding(&self) -> bool {
        match self {
            Op::Write(op) => op.outstanding().next().is_some(),
            Op::Read(op) => op.outstanding().next().is_some(),
        }
    }

    fn outstanding(&self) -> Inline<NodeId, TARGETS_MAX> {
        let mut nodes = Inline::new(NodeId(0));
        let mut push = |node| {
            nodes.push(node);
        };
        match self {
            Op::Write(op) => op.outstanding().for_each(&mut push),
            Op::Read(op) => op.outstanding().for_each(&mut push),
        }
        nodes
    }
}

#[derive(Debug)]
struct Entry<P> {
    op: Op,
    began: Instant,
    deadline: Instant,
    /// `None` once the operation is finished.
    payload: Option<P>,
    bytes: usize,
    /// The requests that share it. Each of its messages counts this often in the window of its node.
    requests: u32,
    hedges: u8,
    /// A reply was late, and there was no budget for a hedge.
    is_denied: bool,
}

impl<P> Entry<P> {
    #[inline(always)]
    fn new(op: Op, began: Instant, deadline: Instant, bytes: usize, payload: P) -> Entry<P> {
        let payload = Some(payload);
        Entry { op, began, deadline, payload, bytes, requests: 1, hedges: 0, is_denied: false }
    }

    /// Microseconds since it began.
    fn elapsed_us(&self, now: Instant) -> u32 {
        u32::try_from(now.nanos_since(self.began) / 1000).unwrap_or(u32::MAX)
    }

    /// Nanoseconds since this node was sent its request, if it has not replied.
    fn waited(&self, now: Instant, node: NodeId) -> Option<u64> {
        let since = self.op.outstanding_since(node)?;
        Some(now.nanos_since(self.began).saturating_sub(u64::from(since) * 1000))
    }
}

/// The operations of one shard.
#[derive(Debug)]
pub struct InFlight<P> {
    me: NodeId,
    options: CoordinatorOptions,
    table: Table<Entry<P>>,
    pub buffers: Buffers,
    pub(super) bytes: usize,
    /// Requests of the operations in the table.
    requests: usize,
    /// Requests of the operations that are not finished.
    pub unanswered: usize,
    pub(super) hedges_paused_until: Instant,
    pub(super) counters: Counters,
}

/// The operations, with the health that their events read and update.
#[derive(Debug)]
pub struct Step<'a, 'h, P> {
    state: &'a mut InFlight<P>,
    health: &'h mut Health,
}

impl<P> InFlight<P> {
    #[inline(always)]
    pub fn step<'a, 'h>(&'a mut self, health: &'h mut Health) -> Step<'a, 'h, P> {
        Step { state: self, health }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    #[must_use]
    pub fn new(me: NodeId, options: CoordinatorOptions, first_id: u64) -> InFlight<P> {
        let operations_max = options.operations_max.min(SLOTS_MAX / 2);
        InFlight {
            me,
            options: CoordinatorOptions { operations_max, ..options },
            table: Table::new(first_id),
            buffers: Buffers::default(),
            bytes: 0,
            requests: 0,
            unanswered: 0,
            hedges_paused_until: Instant(0),
            counters: Counters::default(),
        }
    }

    /// Backlogs leave a quarter of the table to the operations that clients wait for.
    fn has_room_for_backlogs(&self) -> bool {
        self.requests < self.options.operations_max / 4 * 3
    }

    /// Whether a replica is sent writes beyond its window.
    fn takes_backlog(&self, health: &Health, now: Instant, node: NodeId) -> bool {
        self.has_room_for_backlogs() && health.keeps_up(now, node) && !health.is_far(node)
    }

    #[must_use]
    pub fn merged(&self, op: OpId) -> Option<&Record> {
        match &self.table.get(op)?.op {
            Op::Read(read) => read.merged(),
            Op::Write(_) => None,
        }
    }

    pub fn next_timeout(&mut self) -> Option<Instant> {
        self.table.next_due()
    }

    #[inline(always)]
    fn insert(&mut self, due: Instant, entry: Entry<P>) -> OpId {
        (self.requests, self.unanswered) = (self.requests + 1, self.unanswered + 1);
        self.bytes += entry.bytes;
        self.table.insert(due, entry)
    }

    fn requests_of(&self, op: OpId) -> u32 {
        self.table.get(op).map_or(1, |entry| entry.requests)
    }

    #[must_use]
    pub fn payload(&self, op: OpId) -> Option<&P> {
        self.table.get(op)?.payload.as_ref()
    }

    pub fn payload_mut(&mut self, op: OpId) -> Option<&mut P> {
        self.table.get_mut(op)?.payload.as_mut()
    }

    pub fn payloads(&self) -> impl Iterator<Item = &P> {
        (0..self.table.slots()).filter_map(|index| self.payload(self.table.id_at(index)?))
    }

    #[must_use]
    pub fn deadline(&self, op: OpId) -> Option<Instant> {
        Some(self.table.get(op)?.deadline)
    }

    pub fn finish(&mut self, op: OpId) -> Option<Finished<P>> {
        let entry = self.table.get_mut(op)?;
        let (payload, began) = (entry.payload.take()?, entry.began);
        let state = match &mut entry.op {
            Op::Read(read) => read.take_merged(),
            Op::Write(_) => None,
        };
        self.bytes -= std::mem::take(&mut entry.bytes);
        self.unanswered -= entry.requests as usize;
        self.release(op);
        Some(Finished { payload, state, began })
    }

    /// Removes an operation that is finished and has no outstanding requests.
    fn release(&mut self, op: OpId) {
        if let Some(entry) = self.table.get(op)
            && entry.payload.is_none()
            && !entry.op.has_outstanding()
        {
            self.requests -= entry.requests as usize;
            self.table.remove(op);
        }
    }

    fn is_full(&self) -> bool {
        self.requests >= self.options.operations_max || self.bytes >= self.options.bytes_max
    }

    fn admit(&mut self) -> Result<(), Refusal> {
        if self.is_full() {
            self.counters.busy += 1;
            return Err(Refusal::new(
                Status::BUSY,
                "overloaded: too many operations are waiting for other nodes",
            ));
        }
        Ok(())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<P> Step<'_, '_, P> {
    pub fn plan_write_to_all(
        &mut self,
        now: Instant,
        requirement: Requirement,
        primaries: &[NodeId],
        others: &[OtherReplicas<'_>],
        fallbacks: &[NodeId],
    ) -> Result<WriteOp, Refusal> {
        self.state.admit()?;
        let health = &*self.health;
        let mut roomy = Inline::<NodeId, TARGETS_MAX>::new(self.state.me);
        for node in fallbacks.iter().filter(|node| health.has_room(now, **node)) {
            roomy.push(*node);
        }
        let all_fallbacks = fallbacks;
        let fallbacks = &roomy[..];
        let plan_among = |fallbacks: &[NodeId], may: &dyn Fn(NodeId) -> bool| {
            WriteOp::plan_all(requirement, self.state.me, primaries, others, fallbacks, may)
        };
        let has_skipped = Cell::new(false);
        let mut plan = plan_among(fallbacks, &|node| {
            let is_healthy = health.is_healthy(node);
            has_skipped.set(has_skipped.get() || !is_healthy);
            is_healthy
        });
        if has_skipped.get()
            && let Ok(within_windows) = &mut plan
        {
            let peers = primaries.iter().copied().filter(|node| *node != self.state.me);
            let needed = usize::from(requirement.needed()).saturating_sub(1);
            if !within_windows.count_replicas_unless(|node| health.is_impaired(now, node))
                || health.must_write_wait(now, peers, needed)
            {
                self.state.counters.busy += 1;
                return Err(overload_refusal());
            }
            if self.state.has_room_for_backlogs() {
                let has_backlog = |node| {
                    self.state.takes_backlog(health, now, node) && !fallbacks.contains(&node)
                };
                plan = plan_among(fallbacks, &|node| health.is_healthy(node) || has_backlog(node));
            }
        }
        let refusal = match plan {
            Ok(mut plan) => {
                if plan.count_replicas_unless(|node| health.is_impaired(now, node)) {
                    return Ok(plan);
                }
                self.state.counters.busy += 1;
                return Err(overload_refusal());
            }
            Err(refusal) => refusal,
        };
        let is_there = |node| health.peer_status(node) != PeerStatus::Down;
        if plan_among(fallbacks, &is_there).is_ok() {
            self.state.counters.busy += 1;
            return Err(overload_refusal());
        }
        self.state.counters.writes_unavailable += 1;
        if plan_among(all_fallbacks, &is_there).is_ok() {
            let what = "too few replicas are reachable, and the fallback replicas are full";
            return Err(unavailable(what));
        }
        Err(refusal)
    }

    pub fn begin_write(
        &mut self,
        moment: Moment,
        mut plan: WriteOp,
        deadline: Instant,
        bytes: usize,
        payload: P,
        out: &mut Vec<Action>,
    ) -> OpId {
        plan.relay(|node| self.health.is_far(node));
        self.state.counters.writes += 1;
        let entry = Entry::new(Op::Write(plan), moment.now, deadline, bytes, payload);
        let op = self.state.insert(deadline, entry);
        for to in plan.outstanding() {
            self.health.sent(moment.now, to);
            if to != self.state.me {
                out.push(Action::SendWrite { to, op });
            }
        }
        op
    }

    pub fn acked(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        is_durable: bool,
        out: &mut Vec<Action>,
    ) {
        let Some(entry) = self.state.table.get_mut(op) else {
            self.state.counters.late += 1;
            return;
        };
        if let Some(waited) = entry.waited(moment.now, from) {
            self.health.answered_batch(moment.now, from, Verb::Write, waited, entry.requests);
        }
        let Op::Write(write) = &mut entry.op else { return };
        let decision = write.acked(from, is_durable);
        self.decide(moment.now, op, decision, out);
        self.state.release(op);
    }

    fn decide(&mut self, now: Instant, op: OpId, decision: Decision, out: &mut Vec<Action>) {
        match decision {
            Decision::Wait => {}
            Decision::Done(acks) => {
                out.push(Action::Answer { op, outcome: Outcome::Written(acks) });
            }
            Decision::MayBeApplied(acks) => {
                self.state.counters.writes_may_be_applied += 1;
                out.push(Action::Answer { op, outcome: Outcome::MayBeApplied(acks) });
            }
            Decision::Also(to) => {
                self.state.counters.replacements += 1;
                self.health.sent_batch(now, to, self.state.requests_of(op));
                out.push(Action::SendWrite { to, op });
            }
        }
    }

    pub fn begin_read(
        &mut self,
        moment: Moment,
        request: &ReadRequest<'_>,
        is_likely_fresh: impl Fn(NodeId) -> bool,
        payload: P,
        out: &mut Vec<Action>,
    ) -> Result<OpId, (Refusal, P)> {
        if let Err(refusal) = self.state.admit() {
            return Err((refusal, payload));
        }
        let order = self.order(moment.now, request, is_likely_fresh);
        let ReadRequest { requirement, others, fallbacks, freshness, deadline, .. } = *request;
        let begin =
            || ReadOp::begin(requirement, self.state.me, &order, others, fallbacks, freshness);
        let mut read = begin();
        let (health, mut requests) = (&*self.health, no_requests());
        if !fallbacks.is_empty() {
            read.count_replicas();
            read.note_impaired(|node| health.is_impaired(moment.now, node));
        }
        if read.advance(0, |node| health.is_healthy(node), &mut requests).is_some() {
            let mut again = begin();
            let is_there = |node| health.peer_status(node) != PeerStatus::Down;
            if again.advance(0, is_there, &mut no_requests()).is_none() {
                self.state.counters.busy += 1;
                return Err((overload_refusal(), payload));
            }
            self.state.counters.reads_unavailable += 1;
            return Err((unavailable(TOO_FEW_TO_READ), payload));
        }
        self.state.counters.reads += 1;
        self.health.earn_hedge();
        let due = self.hedge_due(moment.now, &read, &requests).min(deadline);
        let op =
            self.state.insert(due, Entry::new(Op::Read(read), moment.now, deadline, 0, payload));
        self.send(moment.now, op, &requests, out);
        Ok(op)
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message, borrowed from it")]
    pub fn full(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        as_of: Timestamp,
        is_primary: bool,
        record: Option<&RecordRef<'_>>,
        out: &mut Vec<Action>,
    ) {
        let Some((read, buffers)) = self.answered_read(moment, op, from) else { return };
        if read.full_into(buffers, from, as_of, is_primary, record).is_err() {
            self.state.counters.malformed += 1;
        }
        self.advance(moment, op, out);
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub fn digest(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        as_of: Timestamp,
        is_primary: bool,
        digest: u64,
        out: &mut Vec<Action>,
    ) {
        let Some((read, _)) = self.answered_read(moment, op, from) else { return };
        read.digest(from, as_of, is_primary, digest);
        self.advance(moment, op, out);
    }

    /// Records a reply in the health of its node and returns the read that it belongs to.
    fn answered_read(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
    ) -> Option<(&mut ReadOp, &mut Buffers)> {
        let Some(entry) = self.state.table.get_mut(op) else {
            self.state.counters.late += 1;
            return None;
        };
        if let Some(waited) = entry.waited(moment.now, from) {
            self.health.answered_batch(moment.now, from, Verb::Read, waited, entry.requests);
        }
        match &mut entry.op {
            Op::Read(read) => Some((read, &mut self.state.buffers)),
            Op::Write(_) => None,
        }
    }

    fn advance(&mut self, moment: Moment, op: OpId, out: &mut Vec<Action>) {
        let Some(entry) = self.state.table.get_mut(op) else { return };
        let elapsed = entry.elapsed_us(moment.now);
        let Op::Read(read) = &mut entry.op else { return };
        let (health, mut requests) = (&*self.health, no_requests());
        let is_responsive = |node| health.is_responsive(moment.now, node);
        let verdict = read.advance(elapsed, is_responsive, &mut requests);
        let bytes = read.merged().map_or(0, |record| record.key.len() + record.value.len());
        self.state.bytes = self.state.bytes - entry.bytes + bytes;
        entry.bytes = bytes;
        if let Some(verdict) = verdict {
            self.conclude(moment, op, verdict, out);
        } else {
            self.state.counters.asked_again += requests.len() as u64;
            self.send(moment.now, op, &requests, out);
        }
        self.state.release(op);
    }

    fn conclude(&mut self, moment: Moment, op: OpId, verdict: Verdict, out: &mut Vec<Action>) {
        let outcome = match verdict {
            Verdict::Done(coverage) => {
                self.repair(moment, op, out);
                Outcome::Read(coverage)
            }
            Verdict::Stale(coverage) => {
                self.state.counters.reads_stale += 1;
                Outcome::Stale(coverage)
            }
            Verdict::Unavailable => {
                self.state.counters.reads_unavailable += 1;
                Outcome::Unavailable
            }
            Verdict::Corrupt => Outcome::Corrupt,
            Verdict::Expired => {
                self.state.counters.reads_expired += 1;
                Outcome::Expired
            }
        };
        out.push(Action::Answer { op, outcome });
        // From here on only the deadline matters, and only for outstanding requests.
        if let Some(entry) = self.state.table.get(op).filter(|entry| entry.op.has_outstanding()) {
            self.state.table.set_due(op, entry.deadline);
        }
    }

    /// Read repair: sends the merged state to stale replicas, unless the write is so recent that it is
    /// probably still in flight to them.
    fn repair(&mut self, moment: Moment, op: OpId, out: &mut Vec<Action>) {
        let Some(Entry { op: Op::Read(read), .. }) = self.state.table.get(op) else { return };
        let Some(merged) = read.merged() else { return };
        let age_us = moment.wall.0.saturating_sub(merged.timestamp.wall().0);
        for to in read.stale() {
            let is_settled = age_us.saturating_mul(1000) >= 2 * self.health.write_p99(to);
            if is_settled && (to == self.state.me || self.health.is_healthy(to)) {
                self.state.counters.repairs += 1;
                out.push(Action::Repair { to, op });
            }
        }
    }

    fn send(&mut self, now: Instant, op: OpId, requests: &ReadRequests, out: &mut Vec<Action>) {
        for (to, want) in requests.iter().copied() {
            self.health.sent_batch(now, to, self.state.requests_of(op));
            out.push(Action::SendRead { to, op, want });
        }
    }

    /// The replicas in the order in which the read contacts them.
    fn order(
        &self,
        now: Instant,
        request: &ReadRequest<'_>,
        is_likely_fresh: impl Fn(NodeId) -> bool,
    ) -> Inline<NodeId, TARGETS_MAX> {
        let mut order = Inline::new(self.state.me);
        for node in request.primaries {
            order.push(*node);
        }
        // A local read costs no message.
        let own = order.iter().position(|node| *node == self.state.me);
        if let Some(own) = own {
            order.swap(0, own);
        }
        let first = usize::from(own.is_some());
        self.health.order(now, &mut order[first..]);
        // A read of several replicas would include the local one anyway, and would then use two disks.
        if first == 1
            && order.len() > 1
            && request.requirement.needed() <= 1
            && self.health.is_too_slow(now, self.state.me, order[1])
        {
            order[..2].reverse();
        }
        if request.freshness.is_some() {
            order.sort_by_key(|node| !is_likely_fresh(*node));
        }
        order
    }

    pub fn failed(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        failure: Failure,
        out: &mut Vec<Action>,
    ) {
        if let Some(entry) = self.state.table.get_mut(op)
            && failure != Failure::Busy
            && entry.op.outstanding_since(from).is_some()
        {
            match &mut entry.op {
                Op::Write(write) => write.note_impaired(from),
                Op::Read(read) => read.note_impaired(|node| node == from),
            }
        }
        self.end_request(moment, op, from, failure, out);
    }

    pub fn misrouted(&mut self, moment: Moment, op: OpId, from: NodeId, out: &mut Vec<Action>) {
        self.end_request(moment, op, from, Failure::Refused, out);
    }

    fn end_request(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        failure: Failure,
        out: &mut Vec<Action>,
    ) {
        let Some(entry) = self.state.table.get_mut(op) else {
            self.state.counters.late += 1;
            return;
        };
        let Some(waited) = entry.waited(moment.now, from) else { return };
        self.health.drop_followers(from, entry.requests - 1);
        if failure == Failure::Busy {
            self.health.busy(moment.now, from, entry.op.verb(), waited);
            self.state.hedges_paused_until = moment.now.after_nanos(HEDGE_PAUSE_NANOS);
        } else {
            self.health.refused(moment.now, from);
        }
        let elapsed = entry.elapsed_us(moment.now);
        match &mut entry.op {
            Op::Write(write) => {
                let is_responsive = |node| self.health.is_responsive(moment.now, node);
                let is_there = |node| self.health.peer_status(node) != PeerStatus::Down;
                // A node with a full disk refuses so quickly that it seems to keep up, and a replica that is merely
                // behind was skipped in its favour. That replica may still answer before the deadline.
                let decision = match failure {
                    Failure::Refused => {
                        write.failed_with(from, elapsed, &[&is_responsive, &is_there])
                    }
                    _ => write.failed(from, elapsed, is_responsive),
                };
                self.decide(moment.now, op, decision, out);
                self.state.release(op);
            }
            Op::Read(read) => {
                match failure {
                    Failure::Unknown => read.unknown(from),
                    _ => read.failed(from),
                }
                self.advance(moment, op, out);
            }
        }
    }

    pub fn peer_down(&mut self, moment: Moment, node: NodeId, out: &mut Vec<Action>) {
        self.health.set_linked(node, false);
        for index in 0..self.state.table.slots() {
            if let Some(op) = self.state.table.id_at(index) {
                self.failed(moment, op, node, Failure::Lost, out);
            }
        }
    }

    pub fn handle_timeout(&mut self, moment: Moment, out: &mut Vec<Action>) {
        while let Some(op) = self.state.table.pop_due(moment.now) {
            let Some(entry) = self.state.table.get(op) else { continue };
            if entry.deadline <= moment.now {
                self.expire(moment, op, out);
            } else {
                self.hedge(moment, op, out);
            }
        }
    }

    fn expire(&mut self, moment: Moment, op: OpId, out: &mut Vec<Action>) {
        let Some(entry) = self.state.table.get_mut(op) else { return };
        match &mut entry.op {
            Op::Write(write) => {
                let decision = write.deadline();
                self.decide(moment.now, op, decision, out);
            }
            Op::Read(read) => {
                if let Some(verdict) = read.deadline() {
                    self.conclude(moment, op, verdict, out);
                }
            }
        }
        let Some(entry) = self.state.table.get_mut(op) else { return };
        for node in entry.op.outstanding().iter() {
            let waited = entry.waited(moment.now, *node).unwrap_or(0);
            self.health.drop_followers(*node, entry.requests - 1);
            self.health.failed(moment.now, *node, entry.op.verb(), waited);
        }
        match &mut entry.op {
            Op::Write(write) => write.give_up(),
            Op::Read(read) => read.give_up(),
        }
        self.state.release(op);
    }

    fn hedge(&mut self, moment: Moment, op: OpId, out: &mut Vec<Action>) {
        let Some(entry) = self.state.table.get_mut(op) else { return };
        let (elapsed, deadline) = (entry.elapsed_us(moment.now), entry.deadline);
        let mut due = deadline;
        if let Op::Read(read) = &mut entry.op
            && !read.is_answered()
        {
            let is_paused = moment.now < self.state.hedges_paused_until;
            read.note_impaired(|node| self.health.is_impaired(moment.now, node));
            // A silent node does no work for the read: a hedge adds no load.
            let is_silent = read.outstanding().any(|node| self.health.is_silent(moment.now, node));
            // A fallback replica lacks the writes that the replicas acknowledged, so it does not replace one
            // that is only briefly late.
            let patience_nanos = health::SILENT_NANOS.saturating_sub(u64::from(elapsed) * 1000);
            let has_replica =
                read.has_spare_replica(|node| self.health.is_responsive(moment.now, node));
            let (late_nanos, mut is_stranded) =
                (self.health.late_read_nanos(self.state.me), is_silent);
            for node in read.outstanding() {
                let nanos = self.health.unanswered_nanos(moment.now, node);
                let waited_nanos = nanos.min(u64::from(elapsed) * 1000);
                if node == self.state.me {
                    // The others may reply from memory, so they are no measure for this disk.
                    is_stranded |=
                        waited_nanos >= late_nanos.max(2 * self.health.hedge_delay(node));
                } else if waited_nanos >= late_nanos {
                    self.health.note_late(moment.now, node, nanos);
                    is_stranded = true;
                }
            }
            let is_responsive = |node| self.health.is_responsive(moment.now, node);
            if !is_silent && !has_replica && patience_nanos > 0 {
                due = moment.now.after_nanos(patience_nanos).min(deadline);
            } else if !has_replica && !read.counts_fallbacks() {
                due = moment.now.after_nanos(health::SILENT_NANOS).min(deadline);
            } else if !is_stranded && (is_paused || !self.health.can_pay_for_hedge()) {
                self.state.counters.hedges_denied += u64::from(!entry.is_denied);
                entry.is_denied = true;
                let nanos = (u64::from(elapsed) * 1000).clamp(late_nanos, health::SILENT_NANOS);
                due = moment.now.after_nanos(nanos).min(deadline);
            } else {
                let mut requests = no_requests();
                read.hedge(elapsed, is_responsive, &mut requests);
                entry.hedges += 1;
                let more = entry.hedges < HEDGES_PER_READ && !requests.is_empty();
                if let Some(Entry { op: Op::Read(read), .. }) = self.state.table.get(op)
                    && more
                {
                    due = self.hedge_due(moment.now, read, &requests).min(deadline);
                }
                if !requests.is_empty() {
                    self.health.pay_for_hedge();
                    self.state.counters.hedges += 1;
                }
                self.send(moment.now, op, &requests, out);
            }
        }
        self.state.table.set_due(op, due);
    }

    /// When the replies to these requests count as late; never if there is no other node to hedge with.
    fn hedge_due(&self, now: Instant, read: &ReadOp, requests: &ReadRequests) -> Instant {
        // The latency of a node that stutters must not set its own limit.
        let delay_of = |node| match self.health.hedge_delay(node) {
            delay if delay <= health::LATE_NANOS_MIN || self.health.is_far(node) => delay,
            delay => delay.min(self.health.late_read_nanos(self.state.me)),
        };
        let delay = requests.iter().map(|(node, _)| delay_of(*node)).max();
        match delay {
            Some(delay) if read.has_spare() => now.after_nanos(delay),
            _ => Instant(u64::MAX),
        }
    }
}

/// For replicas that are up but whose windows are full.
fn overload_refusal() -> Refusal {
    Refusal::new(Status::BUSY, "the replicas of the key are overloaded")
}
