//! Evaluates the replies of the replicas: wait, request again, propose, or end.
//!
//! Invariant: decided from all replies so far, never from the last one alone.
//!
//! A chosen proposal is also sent to the replicas that have not replied to ASK, which would otherwise have to catch up.
//! That is safe because a replica accepts it only if it has promised the ballot. It cannot tell this ACCEPT from one
//! that was sent because its promise arrived in time, and its vote is not counted.

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_net::wire::fields::OnceId;

use super::clocks::Verdict;
use super::{
    Ended, Expect, Expiring, Fencing, Goal, KeyOp, Phase, Proposal, STRAGGLER_WAIT_NANOS, Step,
    Vote,
};
use crate::clock::Moment;
use crate::linearizable::expiry::ExpiryView;
use crate::linearizable::once::Earlier;
use crate::linearizable::{AcceptedState, Head, Memory, Version};
use crate::message::Want;

impl KeyOp {
    pub(super) fn evaluate(&mut self, moment: Moment, out: &mut Vec<Step>) {
        match self.phase {
            Phase::Preparing { version, want, .. } if version.0 == Timestamp::ZERO => {
                match self.goal {
                    Goal::Write(..) => self.evaluate_check(moment, out),
                    Goal::Read | Goal::Mend(_) => self.evaluate_reads(moment, want, out),
                }
            }
            Phase::Preparing { version, want, .. } => {
                self.evaluate_promises(moment, version, want, out);
            }
            Phase::Accepting(proposal) => self.evaluate_acceptance(moment, proposal, out),
            _ => {}
        }
    }

    /// A record that a majority holds is chosen.
    fn evaluate_reads(&mut self, moment: Moment, want: Want, out: &mut Vec<Step>) {
        let has_replied = |vote: &Vote| matches!(vote, Vote::Replied(_));
        let is_majority = self.have_majority(has_replied);
        if is_majority
            && let Some((from, accepted, agreed)) = self.greatest(moment.wall)
            && self.is_chosen(accepted, moment.wall)
            && self.is_new_enough(accepted)
        {
            let time = self.latest_time(moment.wall);
            if !self.is_expiry_decided(accepted, time) {
                return if self.expiry.is_clock_unchecked {
                    self.postpone(out)
                } else {
                    self.settle(out)
                };
            }
            let own = self.own_reply();
            let stored = |accepted: &AcceptedState| accepted.head.map(|head| head.stored);
            let is_here = own.is_some_and(|own| match self.goal {
                // A repair needs the tombstone itself, even if it may have been purged here.
                Goal::Mend(_) => stored(own) == stored(accepted),
                Goal::Read | Goal::Write(..) => own.agrees(accepted, moment.wall),
            });
            if is_here || want == Want::Full {
                if !is_here && (own.is_some() || matches!(self.goal, Goal::Mend(_))) {
                    out.push(Step::Learn(from));
                }
                return self.end_as(time, from, agreed, out);
            }
        }
        if self.has_useless_replies() {
            return self.settle(out);
        }
        if matches!(self.phase, Phase::Preparing { hedge_at: Some(_), .. }) {
            let may_reply =
                |vote: &Vote| matches!(vote, Vote::Silent | Vote::NothingNew | Vote::Replied(_));
            if !is_majority && self.have_majority(may_reply) {
                return;
            }
            let both = self.own_reply().zip(self.greatest(moment.wall));
            if both.is_some_and(|(own, (_, greatest, _))| !own.agrees(greatest, moment.wall)) {
                // The value is not here, so more versions would not end the read.
                return self.settle(out);
            }
            self.contact_spares(out);
        }
        let done = self.count(|vote| *vote == Vote::Failed) + self.count(has_replied);
        if self.miss_majority(|vote| *vote == Vote::Failed) {
            self.give_up(false, out);
        } else if done == self.voters.len() {
            self.settle(out);
        } else if is_majority {
            self.wait_for_others(moment);
        }
    }

    /// Whether the operation may end with this chosen record, as far as its TTL is concerned.
    #[inline]
    fn is_expiry_decided(&self, accepted: &AcceptedState, wall: WallMicros) -> bool {
        let Some(head) = self.head_with_ttl(accepted) else { return true };
        // The horizon states only what this replica holds.
        let horizon = if self.has_own_reply() { self.expiry.horizon } else { WallMicros(0) };
        ExpiryView { horizon, ..self.expiry }.is_decided(head, wall)
    }

    /// A repair reports nothing to a client, so it ignores TTLs.
    #[inline]
    fn head_with_ttl<'a>(&self, accepted: &'a AcceptedState) -> Option<&'a Head> {
        accepted.head.as_ref().filter(|head| head.has_ttl() && !matches!(self.goal, Goal::Mend(_)))
    }

    /// Leaves the expiry of the value to the round with which the caller resumes the operation.
    fn postpone(&mut self, out: &mut Vec<Step>) {
        self.expiring = Expiring::Undecided;
        self.give_up(false, out);
    }

    /// Limits the wait for the remaining replicas: they may never reply, and a greater ballot may not need
    /// them.
    pub(super) fn wait_for_others(&mut self, moment: Moment) {
        if let Phase::Preparing { patience, .. } = &mut self.phase {
            patience.get_or_insert(moment.now.after_nanos(STRAGGLER_WAIT_NANOS));
        }
    }

    /// The replies differ, or the value is not here.
    pub(super) fn settle(&mut self, out: &mut Vec<Step>) {
        if self.want_whole || matches!(self.goal, Goal::Write(..)) {
            return self.draw_ballot(out);
        }
        self.want_whole = true;
        self.phase = Phase::Waiting;
        out.push(Step::Line);
    }

    fn evaluate_promises(
        &mut self,
        moment: Moment,
        version: Version,
        want: Want,
        out: &mut Vec<Step>,
    ) {
        let is_failed = |vote: &Vote| *vote == Vote::Failed;
        let is_lost = |vote: &Vote| matches!(vote, Vote::Failed | Vote::Refused);
        let has_replied = |vote: &Vote| matches!(vote, Vote::Replied(_));
        let own = self.voters.iter().find(|voter| voter.node == self.me);
        match own.map(|voter| &voter.vote) {
            Some(Vote::Replied(_)) if self.have_majority(has_replied) => {
                self.promised(moment, version, want, out);
            }
            Some(Vote::Refused) => self.back_off(moment, out),
            Some(Vote::Failed) | None => self.give_up(false, out),
            _ if self.miss_majority(is_failed) => self.give_up(false, out),
            _ if self.miss_majority(is_lost) => self.back_off(moment, out),
            _ if self.count(|vote| *vote == Vote::Refused) > 0 => self.wait_for_others(moment),
            _ => {}
        }
    }

    /// A majority, this replica among it, has promised the ballot.
    fn promised(&mut self, moment: Moment, version: Version, want: Want, out: &mut Vec<Step>) {
        let Some((from, &accepted, agreed)) = self.greatest(moment.wall) else { return };
        if !self.admit_key(moment, version.0) {
            return self.forget(out);
        }
        let with_ttl = self.head_with_ttl(&accepted);
        let verdict = self.compare_clocks(moment, with_ttl);
        self.clocks.is_disputed = !matches!(verdict, Verdict::At(_));
        let time = match verdict {
            Verdict::At(time) => time,
            Verdict::Wait => return,
            Verdict::Postpone => return self.postpone(out),
        };
        (self.evaluated_at, self.fencing) = (time, Fencing::No);
        self.expiring = match with_ttl {
            Some(head) if head.is_expired(time) => Expiring::Proposed,
            Some(head) if self.goal == Goal::Read && head.is_live(moment.wall) => {
                Expiring::At(head.expiry_ms)
            }
            _ => Expiring::No,
        };
        let is_chosen = self.is_chosen(&accepted, moment.wall)
            && self.is_new_enough(&accepted)
            && self.is_expiry_decided(&accepted, time);
        let answers = u8::try_from(agreed).unwrap_or(u8::MAX);
        let again = |then| (Step::ProposeSame(from), Proposal { version, then, is_own: false });
        let (step, proposal) = match self.goal {
            Goal::Read | Goal::Mend(_) if is_chosen => {
                return self.end_as(time, from, agreed, out);
            }
            // Another replica has the late record, whose client may still wait. Proposing the key's earlier absence
            // would leave a tombstone, which the record's proposer cannot distinguish from a later delete.
            Goal::Mend(_) if self.lacks_late_record(&accepted) => {
                if self.count(|vote| *vote == Vote::Refused) > 0 {
                    self.back_off(moment, out);
                }
                return;
            }
            Goal::Mend(_) => again(Ended::Mended),
            Goal::Read => again(Ended::Read { from, answers }),
            Goal::Write(expect, once) => {
                self.take_state_of(from, accepted.head);
                let live = accepted.head.filter(|head| head.is_live(time));
                let found = live.map(|head| head.version);
                let is_fenced = self.goal.is_fenced(&self.memory);
                let needs_fence = self.is_repeated && expect == Expect::Absent && !is_fenced;
                match self.earlier(&self.memory, once, accepted.head) {
                    Earlier::Made(made) => {
                        self.sent = Some(made);
                        if self.is_held(self.needed, &accepted, moment.wall) {
                            return self.end(Ended::Written(made, answers), out);
                        }
                        again(Ended::Written(made, answers))
                    }
                    Earlier::Forgotten => return self.forget(out),
                    Earlier::Never if is_fenced && found.is_none() => {
                        self.fencing = Fencing::Below;
                        if is_chosen && self.sent.is_none() {
                            return self.end(Ended::Forgotten, out);
                        }
                        again(Ended::Forgotten)
                    }
                    // Another attempt must not find the key absent later.
                    Earlier::Never if needs_fence && found.is_some() => {
                        self.fencing = Fencing::Raising;
                        again(Ended::ConditionFalse(found))
                    }
                    Earlier::Never
                        if expect.holds(accepted.head.as_ref(), time)
                            && self.declined != Some(found) =>
                    {
                        self.base = accepted.head.map(|head| head.version);
                        let then = Ended::Written(version, 0);
                        (Step::ProposeOwn, Proposal { version, then, is_own: true })
                    }
                    // A write that was sent under a lower ballot must not take effect after this answer.
                    Earlier::Never if is_chosen && self.sent.is_none() => {
                        return self.end(Ended::ConditionFalse(found), out);
                    }
                    Earlier::Never => again(Ended::ConditionFalse(found)),
                }
            }
        };
        if want != Want::Full && matches!(step, Step::ProposeSame(_)) {
            // Its value was not requested.
            self.want_whole = true;
            return self.draw_ballot(out);
        }
        self.phase = Phase::Proposing(proposal);
        out.push(step);
    }

    /// Result of an earlier attempt. Without an id it is known only while the key has its record or the one before.
    pub(super) fn earlier(
        &self,
        memory: &Memory,
        once: Option<OnceId>,
        head: Option<Head>,
    ) -> Earlier {
        match (once, self.sent) {
            (Some(once), _) => memory.earlier(once),
            (None, None) => Earlier::Never,
            (None, Some(sent))
                if let Some(Head { version, .. }) = head
                    && (version == sent || Some(version) == self.offered) =>
            {
                Earlier::Made(version)
            }
            // The base of an offer may have been outdated. The versions of a key only rise.
            (None, Some(_))
                if self.offered.is_some_and(|it| head.is_none_or(|head| head.version.0 < it.0)) =>
            {
                Earlier::Never
            }
            // A read or repair has put the earlier record again. Versions never return, so the write was not chosen.
            (None, Some(_)) if head.is_some_and(|head| Some(head.version) == self.base) => {
                Earlier::Never
            }
            (None, Some(_)) => Earlier::Forgotten,
        }
    }

    /// It is unknown whether the write was made before.
    pub(super) fn forget(&mut self, out: &mut Vec<Step>) {
        self.fencing = Fencing::No;
        let ended = if self.sent.is_some() { Ended::MayBeApplied(0) } else { Ended::Forgotten };
        self.end(ended, out);
    }

    fn evaluate_acceptance(&mut self, moment: Moment, proposal: Proposal, out: &mut Vec<Step>) {
        let acks = self.count(|vote| *vote == Vote::Accepted);
        let needed = if matches!(proposal.then, Ended::Written(..)) { self.needed } else { 0 };
        if self.have(needed, |vote| *vote == Vote::Accepted) {
            if matches!(self.expiring, Expiring::At(expiry_ms) if expiry_ms <= moment.wall.as_millis())
            {
                return self.postpone(out);
            }
            // The chosen record contains or supersedes whatever was sent before.
            (self.is_accepted, self.sent) = (true, None);
            let silent = self.voters.iter().filter(|voter| voter.vote == Vote::Silent);
            out.extend(silent.map(|voter| Step::Accept(voter.node)));
            let acks = u8::try_from(acks).unwrap_or(u8::MAX);
            return match proposal.then {
                Ended::Written(version, _) => self.end(Ended::Written(version, acks), out),
                then => self.end(then, out),
            };
        }
        let is_lost = |vote: &Vote| matches!(vote, Vote::Refused | Vote::Failed);
        if self.have_majority(|vote| *vote == Vote::Accepted)
            && !self.have(needed, |vote| !is_lost(vote))
        {
            // The level can no longer be met. Waiting for the deadline would block the key and moves.
            return self.end(Ended::MayBeApplied(u8::try_from(acks).unwrap_or(u8::MAX)), out);
        }
        // Without an idempotency key, another round might not find out what became of the write.
        let may_abandon = self.goal.once().is_some() || (!proposal.is_own && self.sent.is_none());
        if self.miss_majority(is_lost) {
            self.abandon(moment, proposal);
        } else if may_abandon && acks > 0 && self.count(|vote| *vote == Vote::Refused) > 0 {
            let nanos = STRAGGLER_WAIT_NANOS << self.conflicts.min(10);
            self.overruled_at.get_or_insert(moment.now.after_nanos(nanos));
        }
    }

    /// Prepares another round, although some replicas may have the proposal.
    pub(super) fn abandon(&mut self, moment: Moment, proposal: Proposal) {
        self.kept = None;
        if proposal.is_own {
            (self.sent, self.want_whole) = (Some(proposal.version), true);
            #[cfg(test)]
            if self.forgets {
                self.sent = None;
            }
        }
        self.pause(moment);
    }
}
