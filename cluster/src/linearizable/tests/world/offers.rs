//! Offers: how a batch makes one, how a replica takes or declines it, and how a proposer ends one that its log lacks.
//!
//! Invariant: a run is shorter than the retry window, so exactly the records that remember no write count as forgotten.

use annulus_engine::model::{Timestamp, WallMicros};

use super::{Batch, Body, Broken, KEY, MS, Message, Rec, World, id};
use crate::internal::OfferTerms;
use crate::linearizable::{Expect, Goal, Memory, Step};

impl World {
    /// Offers the write of a batch if it is ready.
    pub(super) fn offer(&mut self, at: usize, op: u64, batch: &mut Batch) {
        batch.offer(|_, write| {
            let proposal = self.build(at, op, Step::ProposeOwn, write.payload.0.memory.clone());
            let (rec, until) = (proposal.rec, proposal.until);
            let operation = &self.replicas[at].ops[&op];
            let reads_value = !matches!(operation.machine.goal(), Goal::Write(Expect::Always, _));
            let remembers =
                self.memories.get(&write.stored).is_some_and(|it| *it != Memory::default());
            let forgotten = if remembers { Timestamp::ZERO } else { write.stored.0 };
            let reads_ttl =
                reads_value && write.payload.0.accepted.head.is_some_and(|it| it.has_ttl());
            let ttl_start = (rec.expiry_ms > 0 || reads_ttl).then(|| self.moment(at).wall);
            let terms = OfferTerms::new(write.stored, reads_value, forgotten, ttl_start);
            self.note_proposed(&proposal);
            if self.broken == Broken::OfferLast {
                self.log(at, rec);
            }
            for to in [(at + 1) % 3, (at + 2) % 3] {
                if !self.replicas[at].ops[&op].lost.contains(&to) {
                    self.send(at, to, op, Body::Offer(rec, until, terms));
                }
            }
            self.replicas[at].ops.get_mut(&op).unwrap().offer = Some(proposal);
            until
        });
    }

    pub(super) fn take_offer(
        &mut self,
        message: Message,
        rec: Rec,
        until: Timestamp,
        terms: OfferTerms,
    ) {
        let (Message { from, to, op, .. }, ballot) = (message, rec.stored.0);
        let (broken, wall) = (self.broken, self.moment(to).wall);
        let replica = &mut self.replicas[to];
        let own = replica.taken();
        let forgotten = match own {
            Some(own) if own.remembers && broken != Broken::OfferWindow => Timestamp::ZERO,
            _ => Timestamp(ballot.0 - 1),
        };
        let stored = own.map(|it| it.stored);
        let is_base = terms.may_replace(stored, forgotten)
            || (broken == Broken::OfferBase && stored < Some(rec.stored));
        let promised = replica.promises.admit_offer(KEY, ballot, id(from)).err();
        let promised = promised.filter(|_| broken != Broken::OfferPromise);
        if !replica.founded
            || !is_base
            || promised.is_some()
            || (!terms.agrees_with_clock(wall) && broken != Broken::Clocks)
        {
            let seen = promised.unwrap_or(ballot).max(stored.unwrap_or_default().0);
            return self.send(to, from, op, Body::Declined(seen));
        }
        replica.ceiling_requested = replica.ceiling_requested.max(until.0);
        replica.promises.accepted(KEY, ballot, id(from), until);
        replica.clock = replica.clock.max(ballot.0);
        replica.log.push(rec);
        let message = Message { body: Body::Accept(rec, until), ..message };
        replica.accepted.push((replica.log.len(), message));
        self.blind_replacements += u64::from(stored > Some(terms.base));
        if let Some(WallMicros(start_us)) = terms.ttl_start.filter(|_| rec.expiry_ms > 0) {
            let event = self.replicas[from].ops.get(&op).and_then(|it| it.event);
            let is_early = |it: usize| start_us / 1000 < self.history[it].invoked / MS;
            self.ttl_proposals += 1;
            self.early_ttl_proposals += u64::from(event.is_some_and(is_early));
        }
    }

    /// Voids the open offers that the own log has replaced, and repairs the key if others remain.
    pub(super) fn check_open_offers(&mut self, at: usize) {
        let replica = &mut self.replicas[at];
        let stored = replica.log[..replica.synced].iter().map(|it| it.stored.0).max();
        for ballot in replica.open_offers.extract_if(.., |it| stored >= Some(*it)) {
            replica.out.remove(&ballot);
            self.closed_offers += 1;
        }
        if let Some(&ballot) = replica.open_offers.last()
            && replica.is_up
            && replica.ops.values().all(|op| op.event.is_some())
        {
            self.begin(at, Goal::Mend(ballot), None);
        }
    }
}
