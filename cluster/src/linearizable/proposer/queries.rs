//! What the caller of an operation reads to carry out its steps, to reply, and to set its timer.
//!
//! Invariant: nothing here changes the operation.

use annulus_engine::model::{Instant, Timestamp, WallMicros};

use super::{Expiring, Fencing, Goal, KeyOp, Phase, Vote, Voter};
use crate::linearizable::{Memory, Version};
use crate::member::NodeId;

impl KeyOp {
    /// Whether [`Step::ProposeSame`](super::Step::ProposeSame) must store the record as [expired](crate::linearizable::value::expired).
    #[doc(hidden)]
    #[must_use]
    pub fn proposes_expiry(&self) -> bool {
        self.expiring == Expiring::Proposed
    }

    /// Whether that was declared.
    #[doc(hidden)]
    #[must_use]
    pub fn is_repeated(&self) -> bool {
        self.is_repeated
    }

    /// The number whose [refusal](crate::linearizable::value::with_refusal) [`Step::ProposeSame`](super::Step::ProposeSame) must store, if any.
    #[doc(hidden)]
    #[must_use]
    pub fn proposed_refusal(&self) -> Option<u64> {
        self.goal.once().filter(|_| self.fencing == Fencing::Raising).map(|it| it.number)
    }

    /// After [`Ended::Forgotten`](super::Ended::Forgotten): the key's fence, if it proves that no attempt of the write was or will be made.
    #[doc(hidden)]
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        (self.fencing == Fencing::Below).then_some(self.memory.fence)
    }

    /// Whether it has ended only because it needs another round to decide if the value has expired.
    #[doc(hidden)]
    #[must_use]
    pub fn is_expiry_undecided(&self) -> bool {
        self.expiring == Expiring::Undecided
    }

    /// The time that decides whether the record of [`Ended::Read`](super::Ended::Read) is live.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn evaluated_at(&self) -> WallMicros {
        self.evaluated_at
    }

    /// After [`Ended::Mended`](super::Ended::Mended): the replica that has returned the chosen record; `None` if that is the last proposal.
    #[doc(hidden)]
    #[must_use]
    pub fn chosen_at(&self) -> Option<NodeId> {
        self.chosen_at
    }

    /// Its purpose.
    #[inline]
    #[must_use]
    pub fn goal(&self) -> Goal {
        self.goal
    }

    /// How many replicas must have a write; 0 for a majority.
    #[doc(hidden)]
    #[must_use]
    pub fn needed(&self) -> usize {
        self.needed
    }

    /// When it must have ended.
    #[inline]
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether it has ended: a proposal that it requested before must not be made any more.
    #[inline]
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Over)
    }

    /// Whether it has ended before its deadline in a way that [`KeyOp::resume`] can continue from.
    #[inline]
    #[must_use]
    pub fn is_resumable(&self) -> bool {
        self.is_resumable
    }

    /// Whether a replica could not vote in the latest round.
    #[must_use]
    pub fn has_failed_replicas(&self) -> bool {
        self.count(|vote| *vote == Vote::Failed) > 0
    }

    /// Whether it may have to propose or merge a record that a replica returns from now on.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn needs_records(&self) -> bool {
        self.want_whole
    }

    /// Whether the proposal of this ballot was sent to the replica, and still lacks its vote.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_acceptance(&self, node: NodeId, ballot: Timestamp) -> bool {
        let is_awaited = |it: &Voter| it.node == node && matches!(it.vote, Vote::Replied(_));
        matches!(self.phase, Phase::Accepting(it) if it.version.0 == ballot)
            && self.voters.iter().any(is_awaited)
    }

    /// How often it was overruled.
    #[inline]
    #[must_use]
    pub fn conflicts(&self) -> u32 {
        self.conflicts
    }

    /// The timestamp up to which the replicas have already promised its ballots, if it proposes without
    /// ASK.
    #[inline]
    #[must_use]
    pub fn promised_until(&self) -> Option<Timestamp> {
        self.kept.as_ref().map(|(until, _)| *until)
    }

    /// The version that the client's write replaces, once it is proposed.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn base(&self) -> Option<Version> {
        self.base
    }

    /// Whether the own replica has replied in the latest round.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_own_reply(&self) -> bool {
        self.own_reply().is_some()
    }

    /// The writes that the key remembers once the client's write is made as this version.
    #[must_use]
    pub fn memory(&self, version: Version) -> Memory {
        let mut memory = Memory::default();
        self.memory_into(version, &mut memory);
        memory
    }

    /// As [`KeyOp::memory`], but overwrites `memory`.
    #[doc(hidden)]
    pub fn memory_into(&self, version: Version, memory: &mut Memory) {
        memory.copy_from(&self.memory);
        memory.add(self.goal.once(), version);
    }

    /// If a spare has replied in the latest round: the other replicas that the read began with, and the spares that
    /// replied, each with whether it has replied.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn race_with_spares(&self) -> Option<impl Iterator<Item = (NodeId, bool)>> {
        let has_replied = |voter: &Voter| matches!(voter.vote, Vote::Replied(_));
        let others = self.voters.iter().filter(|voter| voter.node != self.me);
        let racers = others.filter(move |voter| !voter.is_spare || has_replied(voter));
        let is_raced = self.voters.iter().any(|voter| voter.is_spare && has_replied(voter));
        is_raced.then(|| racers.map(move |voter| (voter.node, has_replied(voter))))
    }

    /// Whether a majority has accepted the last proposal and made the promise requested with it.
    #[inline]
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        self.is_accepted
    }

    /// When [`KeyOp::handle_timeout`] must be called at the latest.
    #[inline]
    #[must_use]
    pub fn next_timeout(&self) -> Instant {
        let sooner = match self.phase {
            Phase::Pausing(until) => Some(until),
            Phase::Preparing { patience, hedge_at, .. } => hedge_at.or(patience),
            Phase::Accepting(_) => self.overruled_at,
            _ => None,
        };
        sooner.map_or(self.deadline, |sooner| sooner.min(self.deadline))
    }
}
