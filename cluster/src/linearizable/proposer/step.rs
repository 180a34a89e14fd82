//! Goals, steps and results of an operation on a key that is a register.
//!
//! The rules of a goal are shared by all proposers.

use annulus_engine::model::{Dot, Timestamp, WallMicros};
use annulus_net::wire::fields::OnceId;

use crate::linearizable::once::{Earlier, is_in_time};
use crate::linearizable::{Head, Memory, Version};
use crate::member::NodeId;
use crate::message::Want;

/// Condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// None.
    Always,
    /// There is no value.
    Absent,
    /// The value is of this version.
    Version(Version),
}

impl Expect {
    /// Whether it is true for this record.
    #[must_use]
    pub fn holds(self, head: Option<&Head>, wall: WallMicros) -> bool {
        let live = head.filter(|head| head.is_live(wall)).map(|head| head.version);
        match self {
            Expect::Always => true,
            Expect::Absent => live.is_none(),
            Expect::Version((since, Dot::ABSENT)) => {
                live.is_none() && head.is_none_or(|head| head.version.0 <= since)
            }
            Expect::Version(version) => live == Some(version),
        }
    }
}

/// Purpose of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Read the value.
    Read,
    /// Put or delete, with the id by which a retry is recognized.
    Write(Expect, Option<OnceId>),
    /// Repair this replica: it must hold the chosen record, and one that is no older than this timestamp,
    /// which is that of a late record on some replica. If the chosen one is older it is put again above it,
    /// or that replica would differ from the others forever.
    Mend(Timestamp),
}

impl Goal {
    #[inline]
    pub(crate) fn once(&self) -> Option<OnceId> {
        if let Goal::Write(_, once) = self { *once } else { None }
    }

    /// Whether it is a write whose condition holds for this state of its key, and that the key does not remember.
    #[inline]
    pub(crate) fn may_replace(
        &self,
        head: Option<&Head>,
        memory: &Memory,
        wall: WallMicros,
    ) -> bool {
        matches!(self, Goal::Write(it, _) if *it == Expect::Always || it.holds(head, wall))
            && self.once().is_none_or(|once| memory.earlier(once) == Earlier::Never)
            && !self.is_fenced(memory)
    }

    /// Whether it expects an absent key, and another attempt may have been refused for good.
    #[inline]
    pub(super) fn is_fenced(&self, memory: &Memory) -> bool {
        matches!(self, Goal::Write(Expect::Absent, Some(once)) if once.number <= memory.fence)
    }

    /// Whether the key would still remember an earlier attempt at the time of this ballot.
    #[inline]
    pub(crate) fn allows_ballot(&self, ballot: Timestamp) -> bool {
        self.once().is_none_or(|once| is_in_time(once, ballot))
    }
}

/// What the caller must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send ASK to a replica, which may be the local one.
    Ask {
        /// The receiver.
        to: NodeId,
        /// The ballot to promise; zero for none.
        ballot: Timestamp,
        /// Whether the value is requested.
        want: Want,
    },
    /// Wait for the earlier operations on this key; then [`super::KeyOp::begin_after_queue`].
    Line,
    /// Draw a version and make a ceiling above its timestamp durable; then [`super::KeyOp::balloted`].
    Ballot,
    /// Release the drawn version, which will not be used. Also to be done, without this step, for one that
    /// was not proposed when another is drawn or the operation ends.
    Void,
    /// Append the client's write under the drawn version, with what the key must
    /// [remember](super::KeyOp::memory), if the promise still holds here: then
    /// [`super::KeyOp::proposed`], else [`super::KeyOp::not_proposed`].
    ProposeOwn,
    /// The same with the record that this replica returned: its value under its old version.
    ProposeSame(NodeId),
    /// Send the proposal to another replica.
    Accept(NodeId),
    /// Other nodes have seen this timestamp: draw greater ones.
    Observe(Timestamp),
    /// The record that this replica returned is chosen: merge it here.
    Learn(NodeId),
    /// The operation has ended.
    End(Ended),
}

/// Result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The value is the one that this replica returned.
    Read {
        /// The replica.
        from: NodeId,
        /// How many replicas hold it.
        answers: u8,
    },
    /// The write was made, as this version; so many replicas have it.
    Written(Version, u8),
    /// The condition does not hold; the version found, if there is a value.
    ConditionFalse(Option<Version>),
    /// It was not made and never will be.
    NotStarted {
        /// The most replicas that replied.
        answered: u8,
        /// Whether its deadline has passed; otherwise it could no longer succeed.
        is_late: bool,
    },
    /// It was started, and its result is unknown.
    MayBeApplied(u8),
    /// It was not made and never will be, but an earlier attempt may have been.
    Forgotten,
    /// This replica holds the chosen record.
    Mended,
}
