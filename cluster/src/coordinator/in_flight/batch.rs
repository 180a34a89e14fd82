//! Batches: several requests that need the same replies of the same nodes, and share one operation.
//!
//! The first request, the *leader*, begins the operation. *Followers* join it before its messages are sent. Each
//! request counts in the windows and limits, but there is one plan, one timer and one reply per replica.
//!
//! Invariant: a follower joins only if it could have begun by itself. A read that has joined is admitted, so
//! [`Step::continue_read`] never refuses it.

use annulus_engine::model::Instant;

use super::{Action, Entry, Health, InFlight, Moment, Op, OpId, ReadRequest, Step};
use crate::coordinator::read::{ReadOp, no_requests};
use crate::member::NodeId;
use crate::message::batch::KeyDigest;

impl<P> InFlight<P> {
    /// Visits the nodes whose replies an operation awaits.
    #[inline]
    pub fn visit_outstanding(&self, op: OpId, visit: impl FnMut(NodeId)) {
        match self.table.get(op).map(|entry| &entry.op) {
            Some(Op::Read(read)) => read.outstanding().for_each(visit),
            Some(Op::Write(write)) => write.outstanding().for_each(visit),
            None => {}
        }
    }

    #[inline]
    #[must_use]
    pub fn has_room_in(&self, health: &Health, now: Instant, op: OpId) -> bool {
        let Some(entry) = self.table.get(op).filter(|_| !self.is_full()) else { return false };
        let is_open = |node| node == self.me || health.is_healthy(node);
        match &entry.op {
            Op::Read(read) => read.outstanding().all(is_open),
            Op::Write(write) if write.nodes().all(is_open) => true,
            Op::Write(write) => {
                let takes = |node| {
                    is_open(node)
                        || (write.is_replica(node) && self.takes_backlog(health, now, node))
                };
                let peers = write.nodes().filter(|it| *it != self.me && write.is_replica(*it));
                write.outstanding().all(takes)
                    && !health.must_write_wait(now, peers, write.needed().saturating_sub(1))
            }
        }
    }
}

impl<'a, P> Step<'a, '_, P> {
    #[inline]
    pub fn join(self, now: Instant, op: OpId, deadline: Instant, bytes: usize) -> &'a mut P {
        self.state.table.bring_forward(op, deadline);
        let entry =
            self.state.table.get_mut(op).expect("a batch is closed before its operation ends");
        entry.deadline = entry.deadline.min(deadline);
        entry.requests += 1;
        (self.state.requests, self.state.unanswered) =
            (self.state.requests + 1, self.state.unanswered + 1);
        let health = self.health;
        match &entry.op {
            Op::Write(write) => {
                (entry.bytes, self.state.bytes) = (entry.bytes + bytes, self.state.bytes + bytes);
                self.state.counters.writes += 1;
                write.outstanding().for_each(|node| health.sent(now, node));
            }
            Op::Read(read) => {
                self.state.counters.reads += 1;
                read.outstanding().for_each(|node| health.sent(now, node));
            }
        }
        entry.payload.as_mut().expect("a batch is closed before its operation is answered")
    }

    pub fn continue_read(
        &mut self,
        moment: Moment,
        request: &ReadRequest<'_>,
        leader: Option<OpId>,
        known: Option<(NodeId, KeyDigest)>,
        payload: P,
        out: &mut Vec<Action>,
    ) -> OpId {
        let mut order = self.order(moment.now, request, |_| true);
        // The leader has given up on these nodes before their health shows it.
        if let Some(leader) =
            leader.and_then(|it| self.state.table.get(it)).filter(|it| it.hedges > 0)
        {
            order.sort_by_key(|node| {
                *node != self.state.me && leader.op.outstanding_since(*node) == Some(0)
            });
        }
        let ReadRequest { requirement, others, fallbacks, freshness, deadline, .. } = *request;
        let mut read =
            ReadOp::begin(requirement, self.state.me, &order, others, fallbacks, freshness);
        if !fallbacks.is_empty() {
            read.count_replicas();
            read.note_impaired(|node| self.health.is_impaired(moment.now, node));
        }
        self.health.earn_hedge();
        let mut requests = no_requests();
        read.resume(known, &mut requests);
        let delay = order.iter().map(|node| self.health.hedge_delay(*node)).max().unwrap_or(0);
        let due = moment.now.after_nanos(delay).min(deadline);
        requests.iter().for_each(|(node, _)| self.health.sent(moment.now, *node));
        let op =
            self.state.insert(due, Entry::new(Op::Read(read), moment.now, deadline, 0, payload));
        self.advance(moment, op, out);
        op
    }
}
