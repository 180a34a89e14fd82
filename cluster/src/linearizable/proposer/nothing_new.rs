//! Counts the replies of replicas that have not read the key, because they have [nothing new](crate::anti_entropy::Basis)
//! for this replica.
//!
//! Such a replica has this replica's record or an older one, which suffices for a proposal. An answer without a proposal
//! needs a majority with the same record, so the caller must also know that the replica has that record.
//!
//! Invariant: such a reply counts only together with the own reply of the same round.

use annulus_engine::model::{Dot, Instant, Timestamp};

use super::{KeyOp, Phase, Step, Vote};
use crate::clock::Moment;
use crate::linearizable::Contents;
use crate::member::NodeId;
use crate::message::Want;

#[doc(hidden)]
impl KeyOp {
    /// A replica has promised the ballot unless that is zero, and has nothing new. [`KeyOp::count_nothing_new`] must follow
    /// now, and again after the own reply.
    pub fn note_nothing_new(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        out: &mut Vec<Step>,
    ) {
        match self.phase {
            Phase::Preparing { version, want: Want::Digest, .. } if version.0 == ballot => {
                let is_new = self.note(from, Vote::NothingNew).is_some();
                if is_new && self.has_useless_replies() {
                    self.evaluate(moment, out);
                }
            }
            // Only its promise still matters.
            Phase::Proposing(_) | Phase::Accepting(_) => {
                self.take_reply(moment, from, ballot, (&Contents::default(), false), out);
            }
            _ => {}
        }
    }

    /// Counts those replies if the own one has arrived. `has_same` returns whether a replica is known to have the own
    /// record, which has this dot.
    pub fn count_nothing_new(
        &mut self,
        moment: Moment,
        has_same: impl Fn(NodeId, Option<Dot>) -> bool,
        out: &mut Vec<Step>,
    ) {
        let Some(&own) = self.own_reply() else { return };
        while let Some(ballot) = self.ballot()
            && let Some(node) =
                self.voters.iter().find(|it| it.vote == Vote::NothingNew).map(|it| it.node)
        {
            // No record and no purge floor stands for an older record: it agrees with no record of another replica.
            let mut contents = Contents::default();
            if has_same(node, own.head.map(|head| head.stored.1)) {
                contents.accepted = own;
            }
            let is_counted = self.take_reply(moment, node, ballot, (&contents, false), out);
            assert!(is_counted, "a new round discards the replies to the previous one");
        }
    }

    /// If a read waits only for the own disk, lets it wait until then. It requests all records afterwards.
    pub fn await_own_disk(&mut self, until: Instant) {
        let is_reading = self.voters.iter().any(|it| it.node == self.me && it.vote == Vote::Silent);
        let unread = self.count(|vote| *vote == Vote::NothingNew);
        let is_last = self.count(|vote| *vote == Vote::Silent) == 1;
        if let Phase::Preparing { version: (Timestamp::ZERO, _), patience, hedge_at, .. } =
            &mut self.phase
            && is_reading
            && unread > 0
        {
            *patience = Some(until);
            *hedge_at = hedge_at.map(|at| if is_last { until } else { at });
        }
    }

    /// Whether replicas have nothing new, but no own reply will follow.
    pub(super) fn has_useless_replies(&self) -> bool {
        self.count(|vote| *vote == Vote::NothingNew) > 0
            && self.voters.iter().all(|it| it.node != self.me || it.vote == Vote::Failed)
    }
}
