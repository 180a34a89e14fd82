//! State machine of one operation on a key that is a register: its requests and the replies.
//!
//! ```text
//! read:  begin -> ASK 0 -> agreed: Ended::Read
//!                       -> not: Line ... begin_after_queue -> ASK 0 with values -> agreed, or like a write
//! write: turn_came -> Ballot ... balloted -> ASK b -> a majority -> condition -> Propose
//!                        ^        conflict: pause  |             -> it is false: Ended
//!                        +-------------------------+   accepted by a majority: Ended
//! next:  turn_came(kept) -> Ballot -> Propose: promised with the previous ACCEPT
//! ```
//! A read may [begin with a bare majority](KeyOp::begin_read), and keep the other replicas as *spares*. That changes
//! no rule: to the protocol, a spare is a replica whose ASK is delayed.
//!
//! `step.rs` defines input and output, `vote.rs` counts the replies, `evaluate.rs` decides what follows
//! from them, and `nothing_new.rs` handles the replies of replicas that have not read the key. `sharing.rs` lets a round
//! serve several operations, and `clocks.rs` compares the clocks of the replicas.
//!
//! Invariant: an operation ends once, unless the caller resumes it instead of reporting the end. It ends
//! as not started only if no ACCEPT with its write was ever sent; if one was sent and overruled, it
//! checks the key's record: its own write is made, the one that it built upon is still to be replaced, and after any
//! other the write may be applied.
//! A write with an id is looked up in what the key remembers, before
//! its condition is evaluated: if an earlier attempt was made, its version is the answer; if none was,
//! the write is proposed, again if necessary. Operations on one key are queued at their proposer; the
//! caller keeps the queue, draws versions, reads and appends.

pub(crate) mod clocks;
mod evaluate;
mod nothing_new;
mod queries;
mod sharing;
mod step;
mod vote;

use annulus_engine::model::{Instant, Timestamp, WallMicros};

use super::expiry::ExpiryView;
use super::recent::Kept;
use super::{AcceptedState, Contents, Head, Memory, Version};
use crate::clock::Moment;
use crate::member::NodeId;
use crate::member::majority;
use crate::message::Want;
use annulus_engine::model::rng::Rng;
use clocks::ClockRange;
pub use step::{Ended, Expect, Goal, Step};

/// Upper bound of the first random pause after a conflict, in nanoseconds; each further one doubles it.
const PAUSE_NANOS: u64 = 500_000;
/// Its maximum.
const PAUSE_NANOS_MAX: u64 = 100_000_000;
/// Added to that pause if the key was reserved for this proposer, so that the other one can complete its round. Each write of
/// a busy key begins with the shortest pause, and would otherwise always win.
const YIELD_NANOS: u64 = 8_000_000;
/// The least pause of a [yielding](KeyOp::set_yielding) proposer from its second conflict on. It is about two round trips
/// between data centres, in which the other proposer completes its operation.
const DISTANT_YIELD_NANOS: u64 = 100_000_000;
/// How long to wait for the remaining replicas when the replies differ, or one of them has promised a
/// greater ballot, in nanoseconds.
const STRAGGLER_WAIT_NANOS: u64 = 2_000_000;
/// Pause before an operation continues with other replicas, in nanoseconds.
const RESUME_NANOS: u64 = 5_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    /// It was not sent the request yet.
    Spare,
    /// No reply.
    Silent,
    /// It returned this, and has promised the ballot if there is one.
    Replied(AcceptedState),
    /// The same without its record, which is no newer than the one that this replica is still reading.
    NothingNew,
    /// It refused the ballot.
    Refused,
    /// It cannot be reached, has no valid data, or does not vote.
    Failed,
    /// It has the proposal.
    Accepted,
}

/// A replica and its groups: bit `i` for group `i`.
#[derive(Clone, Copy, Debug)]
struct Voter {
    node: NodeId,
    vote: Vote,
    groups: u8,
    /// The latest round began without it.
    is_spare: bool,
    /// Its entry in `memories` belongs to its latest reply. Otherwise its record remembers no write.
    remembers: bool,
    /// Its clock when it replied in the latest round.
    clock: Option<ClockRange>,
}

impl Voter {
    /// Awaits its reply, and returns the step that requests it.
    fn request(&mut self, me: NodeId, ballot: Timestamp, want: Want) -> Step {
        (self.vote, self.clock) = (Vote::Silent, None);
        // The local record is as cheap as its head.
        let want = if self.node == me { Want::Full } else { want };
        Step::Ask { to: self.node, ballot, want }
    }
}

/// One for each bit of [`Voter::groups`].
const GROUPS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Proposal {
    version: Version,
    /// The result when a majority has it.
    then: Ended,
    is_own: bool,
}

/// How the TTL of the key's value affects the current round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiring {
    No,
    /// A read proposes a value again that expires at this time, in milliseconds since 2024-01-01.
    At(u64),
    /// The proposal deletes the expired value.
    Proposed,
    /// The round has ended because it could not decide whether the value has expired.
    Undecided,
}

/// How the key's fence affects the current round. A false condition on a version needs no fence, because versions never
/// return, and an expiry is stored before it is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fencing {
    No,
    /// The proposal raises the fence to the number of the write.
    Raising,
    /// The condition holds, but the write is below the fence.
    Below,
}

/// What the operation waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// For the earlier operations on the key.
    Waiting,
    /// For a version.
    Drawing,
    /// For replies; without a ballot if the version's timestamp is zero.
    Preparing {
        version: Version,
        want: Want,
        /// Set when the replies are not enough: how long to wait for the others.
        patience: Option<Instant>,
        /// Set while a read has not contacted its spares: when it does so at the latest.
        hedge_at: Option<Instant>,
    },
    /// For the local append.
    Proposing(Proposal),
    /// For the other replicas.
    Accepting(Proposal),
    Pausing(Instant),
    Over,
}

/// The CASPaxos proposer of one read, write or repair of a linearizable key.
#[derive(Clone, Debug)]
pub struct KeyOp {
    me: NodeId,
    goal: Goal,
    /// How many replicas of each group must have a write, a majority at least.
    needed: usize,
    deadline: Instant,
    voters: Vec<Voter>,
    /// Number of replicas of each group.
    sizes: [u16; GROUPS_MAX],
    group_count: usize,
    phase: Phase,
    /// The ballots that replicas promised with the previous ACCEPT, and its record, until the promise is used or turns
    /// out to be void.
    kept: Option<(Timestamp, Head)>,
    /// The writes that the key remembers according to each replica, in the order of `voters`.
    memories: Vec<Memory>,
    /// Those in the state that is built upon.
    memory: Memory,
    /// A majority has accepted the last proposal.
    is_accepted: bool,
    /// It ended before its deadline because it could not get a majority or a ballot, and may be resumed.
    is_resumable: bool,
    /// The version under which the write was sent and overruled, or that of an earlier attempt.
    sent: Option<Version>,
    /// The version under which the write was first sent, if that was an offer which the own log lacks.
    offered: Option<Version>,
    /// The key's version when the write was last proposed.
    base: Option<Version>,
    evaluated: (Option<NodeId>, Option<Head>),
    /// The live version, or absence, from which the caller cannot compute the write.
    declined: Option<Option<Version>>,
    conflicts: u32,
    /// Whether the next pause follows the loss of a reservation.
    was_reserved: bool,
    /// Request values as well: a record may have to be put again.
    want_whole: bool,
    answered: u8,
    expiry: ExpiryView,
    clocks: clocks::Clocks,
    /// The time at which it last evaluated the key's record. It differs from the own clock if other clocks have decided.
    evaluated_at: WallMicros,
    chosen_at: Option<NodeId>,
    expiring: Expiring,
    /// Another attempt of the write may still run.
    is_repeated: bool,
    is_yielding: bool,
    fencing: Fencing,
    /// When it stops waiting for a silent replica to accept a proposal that another one has refused.
    overruled_at: Option<Instant>,
    rng: Rng,
    #[cfg(test)]
    forgets: bool,
}

impl KeyOp {
    /// An operation of the replica `me` on the replicas of a key. `groups` are those that it is read from
    /// and, while its partition moves, those that it is written to; a majority of each must agree.
    /// `needed` replicas of each must have a write, and never less than a majority. `seed` draws its
    /// pauses.
    #[must_use]
    pub fn new(
        me: NodeId,
        groups: &[impl AsRef<[NodeId]>],
        goal: Goal,
        needed: usize,
        deadline: Instant,
        seed: u64,
    ) -> KeyOp {
        let mut operation = KeyOp::unstarted(me, goal, needed, deadline, seed);
        operation.set_voters(groups);
        operation
    }

    /// Replaces it with a [new](KeyOp::new) operation that reuses its buffers.
    #[doc(hidden)]
    #[inline]
    pub fn reset(
        &mut self,
        me: NodeId,
        groups: &[impl AsRef<[NodeId]>],
        goal: Goal,
        needed: usize,
        deadline: Instant,
        seed: u64,
    ) {
        self.memory.clear();
        *self = KeyOp {
            voters: std::mem::take(&mut self.voters),
            memories: std::mem::take(&mut self.memories),
            memory: std::mem::take(&mut self.memory),
            ..KeyOp::unstarted(me, goal, needed, deadline, seed)
        };
        self.set_voters(groups);
    }

    #[inline]
    fn unstarted(me: NodeId, goal: Goal, needed: usize, deadline: Instant, seed: u64) -> KeyOp {
        KeyOp {
            me,
            goal,
            needed,
            deadline,
            voters: Vec::new(),
            sizes: [0; GROUPS_MAX],
            group_count: 0,
            phase: Phase::Waiting,
            kept: None,
            memories: Vec::new(),
            memory: Memory::default(),
            is_accepted: false,
            is_resumable: false,
            sent: None,
            offered: None,
            base: None,
            evaluated: (None, None),
            declined: None,
            conflicts: 0,
            was_reserved: false,
            want_whole: matches!(goal, Goal::Mend(_)),
            answered: 0,
            expiry: ExpiryView::default(),
            clocks: clocks::Clocks::default(),
            evaluated_at: WallMicros(0),
            chosen_at: None,
            expiring: Expiring::No,
            is_repeated: false,
            is_yielding: false,
            fencing: Fencing::No,
            overruled_at: None,
            rng: Rng::new(seed),
            #[cfg(test)]
            forgets: false,
        }
    }

    #[inline]
    fn set_voters(&mut self, groups: &[impl AsRef<[NodeId]>]) {
        assert!(groups.len() <= GROUPS_MAX, "a key has at most {GROUPS_MAX} groups of replicas");
        self.voters.clear();
        self.group_count = groups.len();
        for (group, replicas) in groups.iter().enumerate() {
            self.sizes[group] = u16::try_from(replicas.as_ref().len()).unwrap_or(u16::MAX);
            for &node in replicas.as_ref() {
                match self.voters.iter_mut().find(|voter| voter.node == node) {
                    Some(voter) => voter.groups |= 1 << group,
                    None => self.voters.push(Voter {
                        node,
                        vote: Vote::Silent,
                        groups: 1 << group,
                        is_spare: false,
                        remembers: false,
                        clock: None,
                    }),
                }
            }
        }
    }

    /// Sets what this replica knows about time. To be called before the operation begins or resumes.
    #[doc(hidden)]
    #[inline]
    pub fn set_expiry(&mut self, expiry: ExpiryView) {
        (self.expiry, self.expiring) = (expiry, Expiring::No);
    }

    /// Declares that another attempt of the write may still run. To be called before the operation begins.
    #[doc(hidden)]
    #[inline]
    pub fn set_repeated(&mut self, is_repeated: bool) {
        self.is_repeated = is_repeated;
    }

    /// Declares that its rounds cross between data centres, and that another replica is the key's usual proposer.
    #[doc(hidden)]
    #[inline]
    pub fn set_yielding(&mut self, is_yielding: bool) {
        self.is_yielding = is_yielding;
    }

    /// Makes it retry as if nothing had been sent.
    #[cfg(test)]
    pub(super) fn forgets_what_it_sent(&mut self) {
        self.forgets = true;
    }

    /// Takes back the end of a resumable operation: after a short pause it begins a new round with these
    /// replicas, and still recognizes a write that it has sent. The caller must not have reported the end,
    /// voids the ballot, keeps the operation's place in the queue, and drops replies to earlier rounds.
    pub fn resume(&mut self, moment: Moment, groups: &[impl AsRef<[NodeId]>]) {
        assert!(std::mem::take(&mut self.is_resumable), "its outcome is final");
        self.set_voters(groups);
        self.kept = None;
        self.phase = Phase::Pausing(moment.now.after_nanos(RESUME_NANOS));
    }

    /// Begins. All operations but reads wait for their turn.
    pub fn begin(&mut self, out: &mut Vec<Step>) {
        match self.goal {
            Goal::Read => self.send_requests(Version::default(), Want::Digest, out),
            Goal::Write(..) | Goal::Mend(_) => out.push(Step::Line),
        }
    }

    /// Begins a read with this replica and `others`, which should make a majority. The remaining replicas are contacted
    /// when these cannot agree, or at `hedge_at`.
    #[doc(hidden)]
    pub fn begin_read(&mut self, others: &[NodeId], hedge_at: Instant, out: &mut Vec<Step>) {
        assert!(matches!(self.goal, Goal::Read), "a write needs the promise of every replica");
        let (version, want, hedge_at) = (Version::default(), Want::Digest, Some(hedge_at));
        self.phase = Phase::Preparing { version, want, patience: None, hedge_at };
        for voter in &mut self.voters {
            voter.is_spare = voter.node != self.me && !others.contains(&voter.node);
            if voter.is_spare {
                voter.vote = Vote::Spare;
            } else {
                out.push(voter.request(self.me, Timestamp::ZERO, want));
            }
        }
    }

    /// All earlier operations in the queue have ended. `kept`: the state that the last one left.
    pub fn begin_after_queue(&mut self, moment: Moment, kept: Option<Kept>, out: &mut Vec<Step>) {
        self.leave_queue(moment, kept.as_ref(), out);
    }

    /// As [`KeyOp::begin_after_queue`], with a borrowed state.
    #[doc(hidden)]
    pub fn leave_queue(&mut self, moment: Moment, kept: Option<&Kept>, out: &mut Vec<Step>) {
        match (self.phase, self.goal) {
            (Phase::Waiting, Goal::Write(..)) if self.sent.is_some() => {
                self.continue_write(moment, self.sent, self.base, out)
            }
            (Phase::Waiting, Goal::Write(..)) => {
                // ASK is needed if the condition seems to be false, if the write was made before, if
                // more than a majority must have the write, or if the condition depends on a TTL.
                let is_blind = matches!(self.goal, Goal::Write(Expect::Always, _));
                let is_usable = |kept: &&Kept| {
                    self.sizes().all(|size| self.needed <= majority(size))
                        && (is_blind || !self.needs_clocks(&kept.head, moment.wall))
                        && !self.has_early_key()
                        && self.goal.may_replace(Some(&kept.head), &kept.memory, moment.wall)
                };
                if let Some(kept) = kept.filter(is_usable) {
                    self.kept = Some((kept.until, kept.head));
                    self.memory.copy_from(&kept.memory);
                } else if kept.is_some_and(|it| {
                    self.conclusion(Some(&it.head), &it.memory, 0, moment.wall).is_some()
                }) {
                    return self.send_requests(Version::default(), Want::Digest, out);
                }
                self.draw_ballot(out);
            }
            (Phase::Waiting, _) => self.send_requests(Version::default(), Want::Full, out),
            _ => {}
        }
    }

    /// Begins a write, the first in its queue, whose first round has failed in a batch. If that round has proposed the
    /// write, `sent` is its version, and `base` is the version that it was to replace.
    #[doc(hidden)]
    pub fn continue_write(
        &mut self,
        moment: Moment,
        sent: Option<Version>,
        base: Option<Version>,
        out: &mut Vec<Step>,
    ) {
        assert!(matches!((self.phase, self.goal), (Phase::Waiting, Goal::Write(..))), "it is new");
        (self.sent, self.base, self.want_whole) = (sent, base, sent.is_some());
        match self.deadline <= moment.now {
            true => self.give_up(true, out),
            false => self.draw_ballot(out),
        }
    }

    /// To be called before [`KeyOp::continue_write`] if the write was only offered. The caller keeps that version reserved
    /// until the operation has ended, so that no later record of the key is purged.
    pub(super) fn note_offered(&mut self, version: Version) {
        self.offered = Some(version);
    }

    /// A version was drawn.
    pub fn balloted(&mut self, version: Version, out: &mut Vec<Step>) {
        if self.phase != Phase::Drawing {
            return;
        }
        if !self.goal.allows_ballot(version.0) {
            return self.forget(out);
        }
        match self.kept.filter(|(until, _)| version.0 <= *until) {
            Some((_, head)) => {
                let accepted = AcceptedState { purged: Timestamp::ZERO, head: Some(head) };
                self.was_reserved = true;
                (self.base, self.evaluated) = (Some(head.version), (None, Some(head)));
                self.voters.iter_mut().for_each(|voter| voter.vote = Vote::Replied(accepted));
                let then = Ended::Written(version, 0);
                self.phase = Phase::Proposing(Proposal { version, then, is_own: true });
                out.push(Step::ProposeOwn);
            }
            None => self.request_with_ballot(version, out),
        }
    }

    /// No version can be drawn.
    pub fn not_balloted(&mut self, out: &mut Vec<Step>) {
        if self.phase == Phase::Drawing {
            self.give_up(false, out);
        }
    }

    /// A replica has replied, and promised the ballot unless that is zero. `is_whole`: with the record, not
    /// only its head; a request for the record ignores heads, which may be late replies to an earlier
    /// request. `memory`: the writes that it remembers. Returns whether the reply counts: the caller keeps
    /// what a replica returned until its next reply that does.
    pub fn handle_reply(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        (accepted, memory, is_whole): (AcceptedState, Memory, bool),
        out: &mut Vec<Step>,
    ) -> bool {
        self.take_reply(moment, from, ballot, (&Contents { accepted, memory }, is_whole), out)
    }

    /// As [`KeyOp::handle_reply`], with borrowed contents.
    #[doc(hidden)]
    pub fn take_reply(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        (contents, is_whole): (&Contents, bool),
        out: &mut Vec<Step>,
    ) -> bool {
        let lacks_value =
            matches!(self.phase, Phase::Preparing { want: Want::Full, .. }) && !is_whole;
        if lacks_value || self.ballot() != Some(ballot) {
            return false;
        }
        let Some(at) = self.note(from, Vote::Replied(contents.accepted)) else { return false };
        let remembers = matches!(self.goal, Goal::Write(..)) && !contents.memory.is_empty();
        self.voters[at].remembers = remembers;
        if remembers {
            if self.memories.len() <= at {
                self.memories.resize_with(self.voters.len(), Memory::default);
            }
            self.memories[at].copy_from(&contents.memory);
        }
        match self.phase {
            Phase::Preparing { .. } => self.evaluate(moment, out),
            // One more replica that may accept it.
            Phase::Accepting(_) => out.push(Step::Accept(from)),
            _ => {}
        }
        true
    }

    /// A replica has promised or holds a ballot that is as great as this one, or greater.
    pub fn refused(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        seen: Timestamp,
        out: &mut Vec<Step>,
    ) {
        if self.ballot() == Some(ballot) && self.note(from, Vote::Refused).is_some() {
            out.push(Step::Observe(seen));
            self.evaluate(moment, out);
        }
    }

    /// A replica has the proposal of this ballot on its disk.
    pub fn accepted(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        out: &mut Vec<Step>,
    ) {
        let is_awaited = matches!(self.phase, Phase::Accepting(_));
        if is_awaited && self.ballot() == Some(ballot) && self.note(from, Vote::Accepted).is_some()
        {
            self.evaluate(moment, out);
        }
    }

    /// A replica cannot be reached, has no valid data for the key, or has restarted: its reply no longer
    /// counts.
    pub fn failed(&mut self, moment: Moment, from: NodeId, out: &mut Vec<Step>) {
        let voter = self.voters.iter_mut().find(|voter| voter.node == from);
        let Some(voter) = voter.filter(|voter| voter.vote != Vote::Failed) else { return };
        voter.vote = Vote::Failed;
        self.evaluate(moment, out);
    }

    /// The proposal is in the local log: it is sent to the others.
    pub fn proposed(&mut self, out: &mut Vec<Step>) {
        let Phase::Proposing(proposal) = self.phase else { return };
        (self.phase, self.overruled_at) = (Phase::Accepting(proposal), None);
        let others = self.voters.iter().filter(|voter| voter.node != self.me);
        let promised = others.filter(|voter| matches!(voter.vote, Vote::Replied(_)));
        out.extend(promised.map(|voter| Step::Accept(voter.node)));
    }

    /// The proposal is not in the local log, and was sent to no replica: a greater ballot was promised
    /// meanwhile, or the log does not accept it.
    pub fn not_proposed(&mut self, moment: Moment, is_overruled: bool, out: &mut Vec<Step>) {
        let Phase::Proposing(proposal) = self.phase else { return };
        match is_overruled {
            // No ASK was sent yet.
            true if self.kept.is_some() => self.request_with_ballot(proposal.version, out),
            true => self.back_off(moment, out),
            false => self.give_up(false, out),
        }
    }

    /// Ends it as not started, unless its write may be in a log.
    #[doc(hidden)]
    pub fn withdraw(&mut self, out: &mut Vec<Step>) {
        let has_proposed = matches!(self.phase, Phase::Proposing(_) | Phase::Accepting(_));
        if !self.is_over() && !has_proposed && self.sent.is_none() {
            self.end(Ended::NotStarted { answered: self.answered, is_late: false }, out);
        }
    }

    /// Handles expired timers.
    pub fn handle_timeout(&mut self, moment: Moment, out: &mut Vec<Step>) {
        match self.phase {
            Phase::Over => {}
            _ if self.deadline <= moment.now => self.give_up(true, out),
            Phase::Pausing(until) if until <= moment.now => match self.goal {
                // A resumed read that is not queued.
                Goal::Read if !self.want_whole => self.begin(out),
                _ => self.draw_ballot(out),
            },
            Phase::Accepting(proposal) if self.overruled_at.is_some_and(|at| at <= moment.now) => {
                self.abandon(moment, proposal)
            }
            Phase::Preparing { hedge_at: Some(at), .. } if at <= moment.now => {
                self.contact_spares(out);
                self.evaluate(moment, out);
            }
            Phase::Preparing { version, patience: Some(until), .. } if until <= moment.now => {
                match version.0 {
                    Timestamp::ZERO => self.settle(out),
                    _ if self.awaits_clocks() => self.evaluate(moment, out),
                    _ => self.back_off(moment, out),
                }
            }
            _ => {}
        }
    }

    /// The ballot for which it waits for replies; zero for none.
    fn ballot(&self) -> Option<Timestamp> {
        match self.phase {
            Phase::Preparing { version, .. } => Some(version.0),
            Phase::Proposing(proposal) | Phase::Accepting(proposal) => Some(proposal.version.0),
            Phase::Waiting | Phase::Drawing | Phase::Pausing(_) | Phase::Over => None,
        }
    }

    fn request_with_ballot(&mut self, version: Version, out: &mut Vec<Step>) {
        self.kept = None;
        let want = if self.want_whole { Want::Full } else { Want::Digest };
        self.send_requests(version, want, out);
    }

    fn send_requests(&mut self, version: Version, want: Want, out: &mut Vec<Step>) {
        self.phase = Phase::Preparing { version, want, patience: None, hedge_at: None };
        self.forget_clocks();
        for voter in &mut self.voters {
            voter.is_spare = false;
            out.push(voter.request(self.me, version.0, want));
        }
    }

    fn contact_spares(&mut self, out: &mut Vec<Step>) {
        let Phase::Preparing { want, hedge_at, .. } = &mut self.phase else { return };
        *hedge_at = None;
        let spares = self.voters.iter_mut().filter(|voter| voter.vote == Vote::Spare);
        out.extend(spares.map(|voter| voter.request(self.me, Timestamp::ZERO, *want)));
    }

    fn draw_ballot(&mut self, out: &mut Vec<Step>) {
        self.phase = Phase::Drawing;
        out.push(Step::Ballot);
    }

    /// Releases the ballot and tries another one after a pause.
    fn back_off(&mut self, moment: Moment, out: &mut Vec<Step>) {
        out.push(Step::Void);
        self.pause(moment);
    }

    fn pause(&mut self, moment: Moment) {
        let most = (PAUSE_NANOS << self.conflicts.min(10)).min(PAUSE_NANOS_MAX);
        self.conflicts += 1;
        let least = if std::mem::take(&mut self.was_reserved) { YIELD_NANOS } else { 0 };
        let mut nanos = least + self.rng.up_to(most);
        // The first conflict may be one with the promise of a proposer that has stopped.
        if self.is_yielding && self.conflicts > 1 {
            nanos += DISTANT_YIELD_NANOS
                + self.rng.up_to(DISTANT_YIELD_NANOS * u64::from(self.conflicts.min(4)));
        }
        self.phase = Phase::Pausing(moment.now.after_nanos(nanos));
    }

    fn give_up(&mut self, is_late: bool, out: &mut Vec<Step>) {
        let is_out = matches!(self.phase, Phase::Accepting(Proposal { is_own: true, .. }));
        self.is_resumable = !is_late && !is_out;
        let acks = self.count(|vote| *vote == Vote::Accepted);
        let ended = match is_out || self.sent.is_some() {
            true => Ended::MayBeApplied(u8::try_from(acks).unwrap_or(u8::MAX)),
            false => Ended::NotStarted { answered: self.answered, is_late },
        };
        self.end(ended, out);
    }

    fn end_as(&mut self, wall: WallMicros, from: NodeId, agreed: usize, out: &mut Vec<Step>) {
        (self.evaluated_at, self.chosen_at) = (wall, Some(from));
        let answers = u8::try_from(agreed).unwrap_or(u8::MAX);
        match self.goal {
            Goal::Mend(_) => self.end(Ended::Mended, out),
            Goal::Read | Goal::Write(..) => self.end(Ended::Read { from, answers }, out),
        }
    }

    fn end(&mut self, ended: Ended, out: &mut Vec<Step>) {
        assert!(!self.is_over(), "an operation ends once");
        let is_undone = matches!(ended, Ended::NotStarted { .. } | Ended::Forgotten);
        assert!(!is_undone || self.sent.is_none(), "a write that was sent may be applied");
        self.phase = Phase::Over;
        out.push(Step::End(ended));
    }
}

#[cfg(test)]
mod tests;
