//! Lets one round serve the operations that are queued behind its own.
//!
//! - A **rider** is a queued write that the round's proposal includes. To the protocol, all of them are one write.
//! - When the round knows a chosen record, that record *concludes* the reads and false conditions that had arrived before.
//! - A condition that seems false is *checked* like a read, which leaves the key's reservation intact.
//! - The caller may compute a write from the record that it replaces, or *decline* that record.
//!
//! Invariant: a rider counts as sent until its caller knows what became of the proposal. If the round ends without knowing
//! that, the rider looks for its write as after an own proposal.

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_net::wire::fields::OnceId;

use super::{Ended, Expect, Goal, KeyOp, Phase, Step, Vote};
use crate::clock::Moment;
use crate::linearizable::expiry::ExpiryView;
use crate::linearizable::once::{Earlier, is_in_time};
use crate::linearizable::{Head, Memory, Version};
use crate::member::NodeId;
use crate::message::Want;

#[doc(hidden)]
impl KeyOp {
    /// Whether it waits for earlier operations on its key.
    #[inline]
    #[must_use]
    pub fn is_queued(&self) -> bool {
        matches!(self.phase, Phase::Waiting)
    }

    /// Whether an earlier proposal may have applied the write.
    #[inline]
    #[must_use]
    pub fn is_sent(&self) -> bool {
        self.sent.is_some()
    }

    /// Whether it is a write that may share a proposal.
    #[inline]
    #[must_use]
    pub fn may_share(&self) -> bool {
        matches!(self.goal, Goal::Write(..))
            && self.needed == 0
            && self.sent.is_none()
            && !self.has_early_key()
    }

    /// Whether it may also replace this state of the key under this ballot.
    #[must_use]
    pub fn may_ride(
        &self,
        head: &Head,
        memory: &Memory,
        ballot: Timestamp,
        wall: WallMicros,
    ) -> bool {
        self.may_share()
            && self.goal.allows_ballot(ballot)
            && self.goal.may_replace(Some(head), memory, wall)
    }

    /// The write is part of the proposal of this version, which replaces the version `base`.
    pub fn ride(&mut self, proposal: Version, base: Option<Version>) {
        assert!(self.is_queued() && self.may_share(), "a write rides in one proposal at a time");
        (self.sent, self.base) = (Some(proposal), base);
    }

    /// That proposal has taken effect on `acks` replicas, or with `None` never will. Does nothing for other operations.
    pub fn end_ride(&mut self, proposal: Version, acks: Option<u8>, out: &mut Vec<Step>) {
        if self.is_queued()
            && self.sent.take_if(|it| *it == proposal).is_some()
            && let Some(acks) = acks
        {
            self.end(Ended::Written(proposal, acks), out);
        }
    }

    /// The result if this record is chosen and was current after the operation began, unless that needs a ballot. If the
    /// record has a TTL, `wall` must be the [latest time](KeyOp::latest_time) of a round that began after the operation.
    #[must_use]
    pub fn conclusion(
        &self,
        head: Option<&Head>,
        memory: &Memory,
        answers: u8,
        wall: WallMicros,
    ) -> Option<Ended> {
        let expiry = ExpiryView { horizon: WallMicros(0), ..self.expiry };
        if head.is_some_and(|head| !expiry.is_decided(head, wall)) {
            return None;
        }
        let (expect, once) = match self.goal {
            Goal::Read => return Some(Ended::Read { from: self.me, answers }),
            Goal::Write(expect, once) => (expect, once),
            Goal::Mend(_) => return None,
        };
        let found = head.filter(|head| head.is_live(wall)).map(|head| head.version);
        let present =
            Timestamp::new(wall, 0).max(head.map_or(Timestamp::ZERO, |head| head.stored.0));
        match self.earlier(memory, once, head.copied()) {
            Earlier::Made(version) if self.needed == 0 && self.goal.allows_ballot(present) => {
                Some(Ended::Written(version, answers))
            }
            Earlier::Never
                if self.sent.is_none()
                    && (!expect.holds(head, wall) || self.declined == Some(found))
                    && self.refusal_to_store().is_none_or(|number| number <= memory.fence)
                    && self.goal.allows_ballot(present) =>
            {
                Some(Ended::ConditionFalse(found))
            }
            _ => None,
        }
    }

    /// Ends a queued operation with its [conclusion](KeyOp::conclusion).
    pub fn conclude(&mut self, ended: Ended, out: &mut Vec<Step>) {
        assert!(self.is_queued(), "an operation with a round of its own ends by that round");
        self.end(ended, out);
    }

    /// The number that the key's fence must reach before the write may be refused.
    #[must_use]
    pub fn refusal_to_store(&self) -> Option<u64> {
        let Goal::Write(Expect::Absent, Some(once)) = self.goal else { return None };
        self.is_repeated.then_some(once.number)
    }

    /// The replica whose record the operation has evaluated last, and that record. The replica is `None` for the state
    /// that the previous write has left.
    #[must_use]
    pub fn evaluated(&self) -> (Option<NodeId>, Option<Head>) {
        self.evaluated
    }

    /// The writes that the key remembers before the client's write.
    #[must_use]
    pub fn remembered(&self) -> &Memory {
        &self.memory
    }

    /// Whether a write without an idempotency key may be proposed with this new one, to be recognized after a conflict.
    #[must_use]
    pub fn may_adopt(&self, once: OnceId, ballot: Timestamp) -> bool {
        self.sent.is_none()
            && self.goal.once().is_none()
            && is_in_time(once, ballot)
            && self.memory.earlier(once) == Earlier::Never
    }

    /// The write was proposed with that idempotency key.
    pub fn adopt(&mut self, once: OnceId) {
        let Goal::Write(expect, None) = self.goal else {
            unreachable!("only such a write may adopt one")
        };
        self.goal = Goal::Write(expect, Some(once));
    }

    /// The write cannot be computed from the live value of this version, so its condition counts as false for it. This may
    /// take the place of [`Step::ProposeOwn`].
    pub fn decline(&mut self, moment: Moment, found: Option<Version>, out: &mut Vec<Step>) {
        self.declined = Some(found);
        let Phase::Proposing(proposal) = self.phase else { return };
        if self.kept.is_some() {
            return self.request_with_ballot(proposal.version, out);
        }
        let want = if self.want_whole { Want::Full } else { Want::Digest };
        self.phase =
            Phase::Preparing { version: proposal.version, want, patience: None, hedge_at: None };
        self.evaluate(moment, out);
    }

    /// Takes the place of [`Step::ProposeOwn`] if the caller lacks the value that the write is computed from.
    pub fn request_value(&mut self, out: &mut Vec<Step>) {
        let Phase::Proposing(proposal) = self.phase else { return };
        if self.kept.is_some() {
            return self.request_with_ballot(proposal.version, out);
        }
        assert!(
            !std::mem::replace(&mut self.want_whole, true),
            "the replicas have returned their values"
        );
        self.draw_ballot(out);
    }

    /// Evaluates the replies to the check of a condition.
    pub(super) fn evaluate_check(&mut self, moment: Moment, out: &mut Vec<Step>) {
        let is_awaited = self.count(|vote| *vote == Vote::Silent) > 0
            && !self.miss_majority(|vote| *vote == Vote::Failed)
            && !self.has_useless_replies();
        match self.greatest(moment.wall) {
            Some((from, &accepted, agreed)) if self.is_chosen(&accepted, moment.wall) => {
                self.take_state_of(from, accepted.head);
                let answers = u8::try_from(agreed).unwrap_or(u8::MAX);
                let has_ttl = accepted.head.is_some_and(|it| it.has_ttl());
                let time = if has_ttl { self.latest_time(moment.wall) } else { moment.wall };
                match self.conclusion(accepted.head.as_ref(), &self.memory, answers, time) {
                    Some(ended) => self.end(ended, out),
                    None => self.draw_ballot(out),
                }
            }
            // The own reply has just arrived, and those that depend on it are counted next.
            _ if self.has_own_reply() && self.count(|vote| *vote == Vote::NothingNew) > 0 => {}
            _ if !is_awaited => self.draw_ballot(out),
            _ if self.have_majority(|vote| matches!(vote, Vote::Replied(_))) => {
                self.wait_for_others(moment)
            }
            _ => {}
        }
    }

    /// A write is evaluated on the record that this replica has returned.
    pub(super) fn take_state_of(&mut self, from: NodeId, head: Option<Head>) {
        self.evaluated = (Some(from), head);
        match self.voters.iter().position(|it| it.node == from && it.remembers) {
            Some(at) => self.memory.copy_from(&self.memories[at]),
            None => self.memory.clear(),
        }
    }
}
