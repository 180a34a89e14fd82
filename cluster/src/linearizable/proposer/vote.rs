//! Counts the replies of a key's replicas to an operation.
//!
//! Invariant: replicas are counted by group: what must hold for a majority must hold for a majority of
//! each group. A reply counts once.

use annulus_engine::model::WallMicros;

use super::{Goal, KeyOp, Vote};
use crate::linearizable::AcceptedState;
use crate::member::{NodeId, majority};

impl KeyOp {
    /// The number of replicas of each group.
    pub(super) fn sizes(&self) -> impl Iterator<Item = usize> {
        self.sizes[..self.group_count].iter().map(|size| usize::from(*size))
    }

    /// For each group, the number of replicas for which this holds, and its size.
    fn by_group(&self, holds: impl Fn(&Vote) -> bool) -> impl Iterator<Item = (usize, usize)> {
        self.sizes().enumerate().map(move |(group, size)| {
            let of_group = self.voters.iter().filter(|voter| voter.groups & 1 << group != 0);
            (of_group.filter(|voter| holds(&voter.vote)).count(), size)
        })
    }

    /// Whether it holds for a majority of each group.
    pub(super) fn have_majority(&self, holds: impl Fn(&Vote) -> bool) -> bool {
        self.have(0, holds)
    }

    /// Whether it holds for so many replicas of each group, and for a majority.
    pub(super) fn have(&self, needed: usize, holds: impl Fn(&Vote) -> bool) -> bool {
        self.by_group(holds).all(|(count, size)| count >= needed.clamp(majority(size), size))
    }

    /// Whether it holds for so many replicas of a group that the others are no majority.
    pub(super) fn miss_majority(&self, holds: impl Fn(&Vote) -> bool) -> bool {
        self.by_group(holds).any(|(count, size)| count > size - majority(size))
    }

    /// Whether it supersedes the late record of a repair.
    pub(super) fn is_new_enough(&self, accepted: &AcceptedState) -> bool {
        match self.goal {
            Goal::Mend(late) => accepted.head.map_or(accepted.purged, |head| head.stored.0) >= late,
            Goal::Read | Goal::Write(..) => true,
        }
    }

    /// Whether a repair has found no value to replace its late record with, and another replica may still return that
    /// record.
    pub(super) fn lacks_late_record(&self, greatest: &AcceptedState) -> bool {
        !self.is_new_enough(greatest)
            && greatest.head.is_none_or(|head| !head.is_put)
            && self.count(|vote| matches!(vote, Vote::Silent | Vote::Refused)) > 0
    }

    /// Whether a majority of each group returned this record.
    pub(super) fn is_chosen(&self, accepted: &AcceptedState, wall: WallMicros) -> bool {
        self.is_held(0, accepted, wall)
    }

    /// Whether so many replicas of each group did, and a majority.
    pub(super) fn is_held(
        &self,
        needed: usize,
        accepted: &AcceptedState,
        wall: WallMicros,
    ) -> bool {
        self.have(
            needed,
            |vote| matches!(vote, Vote::Replied(other) if other.agrees(accepted, wall)),
        )
    }

    pub(super) fn count(&self, is_counted: impl Fn(&Vote) -> bool) -> usize {
        self.voters.iter().filter(|voter| is_counted(&voter.vote)).count()
    }

    /// Records a vote. If it is new, returns the replica's position in `voters`.
    #[inline]
    pub(super) fn note(&mut self, from: NodeId, vote: Vote) -> Option<usize> {
        let at = self.voters.iter().position(|voter| voter.node == from)?;
        let voter = &mut self.voters[at];
        let is_new = matches!(
            (&voter.vote, &vote),
            (Vote::Silent, Vote::Replied(_) | Vote::Refused | Vote::Accepted)
                | (Vote::Replied(_), Vote::Refused | Vote::Accepted)
                | (Vote::Silent, Vote::NothingNew)
                | (Vote::NothingNew, Vote::Replied(_))
        );
        if is_new {
            voter.vote = vote;
            let answered = self.count(|vote| matches!(vote, Vote::Replied(_) | Vote::Refused));
            self.answered = self.answered.max(u8::try_from(answered).unwrap_or(u8::MAX));
        }
        is_new.then_some(at)
    }

    /// The replicas that replied, with what they hold.
    pub(super) fn replies(&self) -> impl Iterator<Item = (NodeId, &AcceptedState)> {
        self.voters.iter().filter_map(|voter| match &voter.vote {
            Vote::Replied(accepted) => Some((voter.node, accepted)),
            _ => None,
        })
    }

    /// The replica with the greatest record, and how many agree with it. Among equals the local one, whose
    /// value needs no request.
    pub(super) fn greatest(&self, wall: WallMicros) -> Option<(NodeId, &AcceptedState, usize)> {
        let (node, accepted) = self.replies().max_by_key(|&(node, accepted)| {
            (accepted.head.as_ref().map(|head| &head.stored), node == self.me)
        })?;
        let agreed = self.replies().filter(|(_, other)| other.agrees(accepted, wall)).count();
        Some((node, accepted, agreed))
    }

    /// What this replica holds, if it has replied.
    pub(super) fn own_reply(&self) -> Option<&AcceptedState> {
        self.replies().find(|(node, _)| *node == self.me).map(|(_, accepted)| accepted)
    }
}
