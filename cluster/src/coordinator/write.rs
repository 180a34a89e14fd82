//! State machine of one write: the nodes it was sent to, their acknowledgements, and the answer.
//!
//! It begins with the local append, which gives the write its timestamp, and ends with the client's
//! answer. Invariants: a write is answered once; *done* only when the required number of distinct
//! nodes have it; and once [`WriteOp::plan`] has succeeded the answer is never *not started*: the
//! worst is *may be applied*.
//!
//! ```text
//! plan -> Err(refusal)                        nothing was done, NOT_STARTED
//!      -> op; append locally; send to targets; acks, failures ... -> Done
//!                                                                 -> MayBeApplied: cannot succeed
//!                                             deadline            -> MayBeApplied
//! ```
//!
//! A node that fails before the answer is replaced: by a replica that was unhealthy when the write
//! began, or, in a sloppy write, by the next fallback. `DeCandia` et al., "Dynamo: Amazon's
//! Highly Available Key-value Store" (2007), sections 4.5 and 4.6.

use annulus_net::wire::request::Refusal;
use annulus_net::wire::status::Status;

use super::inline::Inline;
use super::quorum::{Acks, COPIES_MAX, Counted, Requirement};
use crate::member::NodeId;

/// Most nodes that one operation considers.
pub const TARGETS_MAX: usize = COPIES_MAX as usize;

#[doc(hidden)]
pub use self::TARGETS_MAX as PLACES_MAX;

/// Most further replica sets of one operation.
pub const OTHERS_MAX: usize = 16;

/// State of the write on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// Not sent; it may replace a node that fails.
    Spare,
    /// Sent, not answered.
    Waiting,
    /// Sent through another node of its data centre. Not waited for once the write is answered.
    Relayed,
    /// It has the write in memory.
    Accepted,
    /// It has the write on disk.
    Durable,
    /// It refused, or cannot be reached. It may still have the write.
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WriteTarget {
    node: NodeId,
    /// Microseconds after the operation began.
    sent_us: u32,
    is_primary: bool,
    /// The further replica sets that it is in, one bit each.
    others: u16,
    state: State,
}

const _: () = assert!(OTHERS_MAX <= u16::BITS as usize);

impl WriteTarget {
    /// Whether it is in this further set.
    fn is_in(&self, set: usize) -> bool {
        self.others >> set & 1 == 1
    }

    /// Whether it counts for the first set: a fallback counts for every set.
    fn counts_here(&self) -> bool {
        self.is_primary || self.others == 0
    }

    /// Whether it counts for this further set.
    fn counts_in(&self, set: usize) -> bool {
        self.is_in(set) || self.is_fallback()
    }

    #[inline]
    fn is_fallback(&self) -> bool {
        !self.is_primary && self.others == 0
    }
}

/// A further set of replicas in which a level must be met as well: those of another data centre, if the
/// level applies to each, and those that the key's partition moves to or from, so that later reads from
/// them see the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherReplicas<'a> {
    /// The replicas.
    pub replicas: &'a [NodeId],
    /// What they must fulfil.
    pub requirement: Requirement,
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing, or it was already answered.
    Wait,
    /// Answer: enough nodes have it.
    Done(Acks),
    /// Answer: it can no longer succeed, or not in time. The acknowledgements so far.
    MayBeApplied(Acks),
    /// Send it to this node as well.
    Also(NodeId),
}

/// One write that is in flight to the replicas of its key. 400 bytes and no pointers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteOp {
    requirement: Requirement,
    /// Requirement of each further replica set.
    others: Inline<Requirement, OTHERS_MAX>,
    /// The further sets that contain current replicas in other data centres, one bit each. The remaining
    /// sets contain the replicas that the partition moves to or from.
    data_centres: u16,
    counted: Counted,
    is_answered: bool,
    /// The local node first, then the other replicas, then the fallbacks.
    targets: Inline<WriteTarget, TARGETS_MAX>,
}

impl WriteOp {
    /// Chooses the targets of a write that the local node, `me`, coordinates and stores first.
    ///
    /// `primaries` are the key's replicas and `fallbacks` the nodes that may replace them, both in order;
    /// `is_healthy` tells which nodes take requests. The targets are all healthy replicas and, in a sloppy
    /// write, as many healthy fallbacks as are needed for `n`.
    ///
    /// # Errors
    /// [`Refusal`] if too few are healthy. Nothing has been done: the write is not started.
    pub fn plan(
        requirement: Requirement,
        me: NodeId,
        primaries: &[NodeId],
        fallbacks: &[NodeId],
        is_healthy: impl Fn(NodeId) -> bool,
    ) -> Result<WriteOp, Refusal> {
        WriteOp::plan_all(requirement, me, primaries, &[], fallbacks, is_healthy)
    }

    /// The same with further replica sets: every healthy node in them is a target too.
    ///
    /// # Errors
    /// As [`WriteOp::plan`].
    pub fn plan_all(
        requirement: Requirement,
        me: NodeId,
        primaries: &[NodeId],
        others: &[OtherReplicas<'_>],
        fallbacks: &[NodeId],
        is_healthy: impl Fn(NodeId) -> bool,
    ) -> Result<WriteOp, Refusal> {
        let target = |node, is_primary, state| {
            let sets =
                others.iter().enumerate().filter(|(_, other)| other.replicas.contains(&node));
            let others = sets.fold(0, |sets, (set, _)| sets | 1 << set);
            WriteTarget { node, sent_us: 0, is_primary, others, state }
        };
        if others.len() > OTHERS_MAX {
            return Err(unavailable(
                "the key has replicas in too many data centres for this level",
            ));
        }
        let is_replica = primaries.contains(&me);
        if !is_replica && !requirement.sloppy {
            return Err(unavailable("no replica of the key can be reached"));
        }
        let mut targets = Inline::new(target(me, is_replica, State::Spare));
        targets.push(target(me, is_replica, State::Waiting));
        let mut target_count = 1;
        for node in primaries.iter().filter(|node| **node != me) {
            let state = if is_healthy(*node) { State::Waiting } else { State::Spare };
            target_count += u8::from(state == State::Waiting);
            targets.push(target(*node, true, state));
        }
        for node in others.iter().flat_map(|other| other.replicas) {
            if targets.iter().any(|target| target.node == *node) {
                continue;
            }
            let state = if is_healthy(*node) { State::Waiting } else { State::Spare };
            targets.push(target(*node, false, state));
        }
        for node in fallbacks.iter().filter(|_| requirement.sloppy) {
            if targets.iter().any(|target| target.node == *node) {
                continue;
            }
            let is_target = target_count < requirement.n && is_healthy(*node);
            target_count += u8::from(is_target);
            let state = if is_target { State::Waiting } else { State::Spare };
            targets.push(target(*node, false, state));
        }
        let mut needs = Inline::new(requirement);
        others.iter().for_each(|other| {
            needs.push(other.requirement);
        });
        let op = WriteOp {
            requirement,
            others: needs,
            data_centres: 0,
            counted: Counted::AllNodes,
            is_answered: false,
            targets,
        };
        let hoped = op.possible_acks();
        if !op.may_be_met_in_other_sets() {
            let what = "too few replicas can be reached in a data centre, or among the nodes that the key is \
                 moving to";
            return Err(unavailable(what));
        }
        if hoped.primary < requirement.primary {
            return Err(unavailable(TOO_FEW_TO_WRITE));
        }
        if hoped.total < requirement.needed() {
            return Err(unavailable(TOO_FEW_TO_WRITE));
        }
        Ok(op)
    }

    /// Counts only replicas, unless one of them is impaired. Returns whether the write can still succeed.
    pub(super) fn count_replicas_unless(&mut self, is_impaired: impl Fn(NodeId) -> bool) -> bool {
        if !self.targets.iter().any(WriteTarget::is_fallback)
            || self.targets.iter().any(|it| !it.is_fallback() && is_impaired(it.node))
        {
            return true;
        }
        self.counted = Counted::Replicas;
        self.may_be_met()
    }

    /// Lets fallback replicas count, if the impaired node is a replica.
    pub(super) fn note_impaired(&mut self, node: NodeId) {
        if self.target(node).is_some_and(|target| !target.is_fallback()) {
            self.counted = Counted::AllNodes;
        }
    }

    /// Declares that the first `count` further sets are the current replicas in other data centres, so that
    /// [`WriteOp::acks`] adds their acknowledgements to those of the primaries.
    pub fn set_data_centres(&mut self, count: usize) {
        self.data_centres = self.sets().take(count).fold(0, |sets, set| sets | 1 << set);
    }

    /// Marks the replicas that are sent it through another node: they count, but are not waited for once the
    /// write is answered. A relay reaches no fallback replica, so those are sent it directly.
    pub fn relay(&mut self, is_far: impl Fn(NodeId) -> bool) {
        for target in self.targets.iter_mut().filter(|target| target.state == State::Waiting) {
            if is_far(target.node) && !target.is_fallback() {
                target.state = State::Relayed;
            }
        }
    }

    /// The replicas, and the fallback replicas that it is sent to.
    #[inline]
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_used = |it: &&WriteTarget| it.state != State::Spare || !it.is_fallback();
        self.targets.iter().filter(is_used).map(|target| target.node)
    }

    pub(super) fn is_replica(&self, node: NodeId) -> bool {
        self.targets.iter().any(|target| target.node == node && target.is_primary)
    }

    /// The acknowledgements that it needs.
    pub(super) fn needed(&self) -> usize {
        self.requirement.needed().into()
    }

    /// The nodes that it has been sent to, or must be sent to next, and that have not replied.
    #[inline]
    pub fn outstanding(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.targets
            .iter()
            .filter(|target| target.state == State::Waiting)
            .map(|target| target.node)
    }

    /// When it was sent to this node, in microseconds after the beginning, if the reply is outstanding.
    #[must_use]
    pub fn outstanding_since(&self, node: NodeId) -> Option<u32> {
        let target = self.targets.iter().find(|target| target.node == node)?;
        (target.state == State::Waiting).then_some(target.sent_us)
    }

    /// A node has the write, the local one included. Each may report it twice: first in memory, then on
    /// disk. A late acknowledgement from a node that counted as failed counts too.
    pub fn acked(&mut self, node: NodeId, is_durable: bool) -> Decision {
        let Some(target) = self.target(node) else { return Decision::Wait };
        let state = if is_durable { State::Durable } else { State::Accepted };
        if target.state == State::Spare || target.state == State::Durable {
            return Decision::Wait;
        }
        target.state = state;
        self.answer_if_met()
    }

    fn answer_if_met(&mut self) -> Decision {
        if self.is_answered
            || !self.requirement.counting(self.counted).is_met(self.acks_here())
            || !self.is_met_in_other_sets()
        {
            return Decision::Wait;
        }
        let acks = self.acks();
        self.is_answered = true;
        Decision::Done(acks)
    }

    /// A node refused, or can no longer be reached. `now_us` is the time since the beginning.
    pub fn failed(
        &mut self,
        node: NodeId,
        now_us: u32,
        is_healthy: impl Fn(NodeId) -> bool,
    ) -> Decision {
        self.failed_with(node, now_us, &[&is_healthy])
    }

    /// The same with several tests for a spare replica. A later one is used only if the write would fail otherwise.
    pub(super) fn failed_with(
        &mut self,
        node: NodeId,
        now_us: u32,
        spare_tests: &[&dyn Fn(NodeId) -> bool],
    ) -> Decision {
        let Some(target) = self.target(node) else { return Decision::Wait };
        if target.state != State::Waiting {
            return Decision::Wait;
        }
        target.state = State::Failed;
        if self.is_answered {
            return Decision::Wait;
        }
        // The failure may have made the acknowledgement of a fallback replica count.
        if let done @ Decision::Done(_) = self.answer_if_met() {
            return done;
        }
        for is_usable in spare_tests {
            let spare =
                |target: &&mut WriteTarget| target.state == State::Spare && is_usable(target.node);
            let also = self.targets.iter_mut().find(spare).map(|target| {
                (target.state, target.sent_us) = (State::Waiting, now_us);
                target.node
            });
            if self.may_be_met() {
                return also.map_or(Decision::Wait, Decision::Also);
            }
            // It cannot succeed: do not send it to another node.
            if let Some(target) = also.and_then(|node| self.target(node)) {
                target.state = State::Spare;
            }
        }
        self.is_answered = true;
        Decision::MayBeApplied(self.acks())
    }

    /// The deadline has passed.
    pub fn deadline(&mut self) -> Decision {
        if self.is_answered {
            return Decision::Wait;
        }
        self.is_answered = true;
        Decision::MayBeApplied(self.acks())
    }

    /// Marks all outstanding requests as failed. Late acknowledgements still count.
    pub fn give_up(&mut self) {
        debug_assert!(self.is_answered, "first comes the deadline");
        for target in self.targets.iter_mut().filter(|target| target.state == State::Waiting) {
            target.state = State::Failed;
        }
    }

    /// Acknowledgements so far, summed over the data centres. While the partition moves, this is the minimum
    /// of the old and the new replicas, so that a client can rely on it whichever of them its reads contact.
    #[must_use]
    pub fn acks(&self) -> Acks {
        let is_current =
            |target: &WriteTarget| target.is_primary || target.others & self.data_centres != 0;
        let current = self.acks_of(|target| is_current(target) || target.is_fallback(), is_current);
        if self.data_centres.count_ones() as usize == self.others.len() {
            return current;
        }
        let is_moved = |target: &WriteTarget| target.others & !self.data_centres != 0;
        let moved = self.acks_of(|target| is_moved(target) || target.is_fallback(), is_moved);
        Acks {
            total: current.total.min(moved.total),
            primary: current.primary.min(moved.primary),
            durable: current.durable.min(moved.durable),
        }
    }

    /// Indexes of the further replica sets.
    fn sets(&self) -> std::ops::Range<usize> {
        0..self.others.len()
    }

    fn acks_here(&self) -> Acks {
        self.acks_of(WriteTarget::counts_here, |target| target.is_primary)
    }

    fn acks_in_other_sets(&self, set: usize) -> Acks {
        self.acks_of(|target| target.counts_in(set), |target| target.is_in(set))
    }

    fn acks_of(
        &self,
        counts: impl Fn(&WriteTarget) -> bool,
        is_replica: impl Fn(&WriteTarget) -> bool,
    ) -> Acks {
        let mut acks = Acks::default();
        let has_it =
            |target: &&WriteTarget| matches!(target.state, State::Accepted | State::Durable);
        for target in self.targets.iter().filter(has_it).filter(|target| counts(target)) {
            acks.total += 1;
            acks.primary += u8::from(is_replica(target));
            acks.durable += u8::from(target.state == State::Durable);
        }
        acks
    }

    /// Whether enough nodes of each further set have it.
    fn is_met_in_other_sets(&self) -> bool {
        self.sets()
            .all(|set| self.others[set].counting(self.counted).is_met(self.acks_in_other_sets(set)))
    }

    fn may_be_met(&self) -> bool {
        let hoped = self.possible_acks();
        self.requirement.counting(self.counted).may_be_met(hoped.total, hoped.primary)
            && self.may_be_met_in_other_sets()
    }

    fn may_be_met_in_other_sets(&self) -> bool {
        self.sets().all(|set| {
            let hoped =
                self.possible_acks_of(|target| target.counts_in(set), |target| target.is_in(set));
            self.others[set].counting(self.counted).may_be_met(hoped.total, hoped.primary)
        })
    }

    /// The acknowledgements if all outstanding requests succeed.
    fn possible_acks(&self) -> Acks {
        self.possible_acks_of(WriteTarget::counts_here, |target| target.is_primary)
    }

    fn possible_acks_of(
        &self,
        counts: impl Fn(&WriteTarget) -> bool,
        is_replica: impl Fn(&WriteTarget) -> bool,
    ) -> Acks {
        let mut hoped = Acks::default();
        let may = |target: &&WriteTarget| !matches!(target.state, State::Spare | State::Failed);
        for target in self.targets.iter().filter(may).filter(|target| counts(target)) {
            hoped.total += 1;
            hoped.primary += u8::from(is_replica(target));
        }
        Acks { durable: hoped.total, ..hoped }
    }

    /// Whether the client has been answered.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        self.is_answered
    }

    fn target(&mut self, node: NodeId) -> Option<&mut WriteTarget> {
        self.targets.iter_mut().find(|target| target.node == node)
    }
}

const TOO_FEW_TO_WRITE: &str = "too few replicas of the key can be reached: start the nodes that are down \
     (`annulus status` shows them), replace a lost one if a majority of the nodes is up (`annulus replace`), or \
     write to fewer replicas (--w one)";
pub(super) const TOO_FEW_TO_READ: &str = "too few replicas of the key can be reached: start the nodes that are \
     down (`annulus status` shows them), replace a lost one if a majority of the nodes is up (`annulus \
     replace`), or read from fewer replicas (--r one)";

pub(super) fn unavailable(reason: &'static str) -> Refusal {
    Refusal::new(Status::UNAVAILABLE, reason)
}

#[cfg(test)]
mod tests;
