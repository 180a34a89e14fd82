//! Compares the clocks that replicas report with their promises, so that one wrong clock can neither shorten a TTL nor
//! keep an expired value live.
//!
//! A TTL starts at a time that the clocks of a majority have not passed, and ends when those of a majority have reached
//! its expiry time. A value is live while those of a majority have not. Each majority includes a correct clock. All
//! decisions precede the proposal, because a record in the own log can be chosen later even if all other replicas refuse it.
//!
//! Invariant: the clocks that decide were read after the operation had begun. No earlier reading can replace them,
//! because a node does not notice a pause during which its clocks stand still.

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{Instant, Timestamp, WallMicros};

use super::{Expect, Goal, KeyOp, Phase, Step, Vote, Voter};
use crate::clock::Moment;
use crate::linearizable::Head;
use crate::linearizable::once::is_early;
use crate::member::{NodeId, majority};

/// How long a round waits for further promises if the clocks of the first ones disagree, in nanoseconds.
const CLOCKS_WAIT_NANOS: u64 = 100_000_000;
/// The same after a round was postponed, so that a distant replica can settle the dispute.
const CLOCKS_WAIT_NANOS_MAX: u64 = 400_000_000;
/// One clock lengthens a TTL by at most this much, in microseconds. Beyond it, the TTL does not start.
pub const START_LEAD_US_MAX: u64 = 60_000_000;
/// If no majority agrees on an expiry, the value is live while the clocks differ by at most this many microseconds. That is
/// far shorter than the period of the horizon, also in the model, whose times are much shorter.
const GRACE_US: u64 = if cfg!(test) { 2_000 } else { 4 * CLOCK_OFFSET_MAX_US };
/// Up to this difference no clock is wrong, so the round waits for no further one.
const USUAL_SPREAD_US: u64 = GRACE_US / 4;
/// A TTL keeps its start unless the clocks of the replicas are further ahead than this, in microseconds.
const START_TOLERANCE_US: u64 = if cfg!(test) { 0 } else { CLOCK_OFFSET_MAX_US / 2 };

/// The times that one or several clocks may show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockRange {
    /// Zero if there is no bound.
    pub earliest: WallMicros,
    /// [`ClockRange::UNBOUNDED`] if there is no bound.
    pub latest: WallMicros,
}

impl ClockRange {
    /// Later than every time.
    pub const UNBOUNDED: WallMicros = WallMicros(u64::MAX);

    /// One reading of a clock.
    #[inline]
    #[must_use]
    pub fn at(wall: WallMicros) -> ClockRange {
        ClockRange { earliest: wall, latest: wall }
    }

    fn union(self, other: ClockRange) -> ClockRange {
        let (earliest, latest) = (self.earliest.min(other.earliest), self.latest.max(other.latest));
        ClockRange { earliest, latest }
    }
}

/// Whether a TTL that one clock has started at `start` must start at `agreed` instead.
#[inline]
#[must_use]
pub fn starts_too_early(start: WallMicros, agreed: WallMicros) -> bool {
    agreed.0.saturating_sub(start.0) > START_TOLERANCE_US
}

/// How the caller computes a write from the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockUse {
    /// The write may start a TTL.
    pub starts_ttl: bool,
    /// The write depends on whether the key's value is live, although it has no condition.
    pub is_derived: bool,
}

/// The result of the latest comparison.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clocks {
    usage: ClockUse,
    /// The latest round that had a majority was postponed.
    pub(super) is_disputed: bool,
    /// Until then, the current round waits for more promises.
    awaited_until: Option<Instant>,
    ttl_start: Option<WallMicros>,
    /// The clocks of a majority had not passed this time in the current round; zero if none was reported.
    latest: WallMicros,
    /// The idempotency key was [early](is_early) when the write arrived at this time, and no replica has disagreed yet.
    early_since: Option<Instant>,
    /// The clocks of a majority disagree too much on whether the value has expired.
    is_expiry_open: bool,
}

/// What follows from the clocks of a majority.
pub(super) enum Verdict {
    /// Evaluate the record at this time.
    At(WallMicros),
    /// Wait for more promises.
    Wait,
    /// This round cannot decide.
    Postpone,
}

#[doc(hidden)]
impl KeyOp {
    /// To be called before the operation begins.
    #[inline]
    pub fn set_clock_use(&mut self, usage: ClockUse) {
        self.clocks.usage = usage;
    }

    /// Declares that the idempotency key is [early](is_early) for this node, whose clock may be behind. The write is then
    /// made only if another clock disagrees. To be called before the operation begins.
    pub fn set_early_key(&mut self, now: Instant) {
        self.clocks.early_since = Some(now);
    }

    /// To be called before a reply is passed on. A replica that reports no clock is assumed to have that of this node.
    #[inline]
    pub fn note_clock(&mut self, from: NodeId, ballot: Timestamp, clock: ClockRange) {
        if self.ballot() == Some(ballot)
            && let Some(voter) = self.voters.iter_mut().find(|it| it.node == from)
        {
            voter.clock.get_or_insert(clock);
            if ballot == Timestamp::ZERO {
                self.clocks.latest = self.clocks.latest.max(clock.latest);
            }
        }
    }

    /// A value that is live at this time is live for the operations that had arrived when the round sent its ASK. `wall` is
    /// the own clock.
    #[inline]
    #[must_use]
    pub fn latest_time(&self, wall: WallMicros) -> WallMicros {
        wall.max(self.clocks.latest)
    }

    /// During [`Step::ProposeOwn`]: the time from which on a new TTL may run, if the round knows it. It applies to the
    /// writes that had arrived when the round sent its ASK.
    #[inline]
    #[must_use]
    pub fn ttl_start(&self) -> Option<WallMicros> {
        self.clocks.ttl_start.filter(|_| self.kept.is_none())
    }

    /// During [`Step::ProposeOwn`]: the time that decides whether the replaced value is live, if the round knows it.
    /// `wall` is the own clock.
    #[inline]
    #[must_use]
    pub fn base_time(&self, wall: WallMicros) -> Option<WallMicros> {
        match self.kept {
            Some((_, head)) => (!self.needs_clocks(&head, wall)).then_some(wall),
            None => (!self.clocks.is_expiry_open).then_some(self.evaluated_at),
        }
    }

    /// Whether it was waiting for clocks to agree, and not for a majority.
    #[must_use]
    pub fn has_clock_dispute(&self) -> bool {
        self.clocks.is_disputed
    }

    /// Takes the place of [`Step::ProposeOwn`] if one of those times is needed and unknown.
    pub fn request_clocks(&mut self, usage: ClockUse, out: &mut Vec<Step>) {
        let Phase::Proposing(proposal) = self.phase else { return };
        self.clocks.usage.starts_ttl |= usage.starts_ttl;
        self.clocks.usage.is_derived |= usage.is_derived;
        match self.kept {
            Some(_) => self.request_with_ballot(proposal.version, out),
            None => self.draw_ballot(out),
        }
    }
}

impl KeyOp {
    /// Whether only a round with ASK can tell if there is a value. A single replica has no clock to compare.
    #[inline]
    pub(super) fn needs_clocks(&self, head: &Head, wall: WallMicros) -> bool {
        head.has_ttl() && (self.voters.len() > 1 || head.is_expired(wall))
    }

    /// Whether the write needs the clocks of a round of its own for its idempotency key.
    #[inline]
    pub(super) fn has_early_key(&self) -> bool {
        self.clocks.early_since.is_some()
    }

    /// A majority has promised. Returns whether the idempotency key was in time by some clock when the write arrived.
    pub(super) fn admit_key(&mut self, moment: Moment, ballot: Timestamp) -> bool {
        let Some((since, once)) = self.clocks.early_since.zip(self.goal.once()) else {
            return true;
        };
        let clocks = self.voters.iter().filter_map(|it| it.clock).map(|it| it.earliest);
        let latest = clocks.fold(ballot.wall(), WallMicros::max);
        let arrival = WallMicros(latest.0.saturating_sub(moment.now.nanos_since(since) / 1000));
        self.clocks.early_since.take_if(|_| !is_early(once, arrival)).is_some()
    }

    /// A majority has promised. `head` is the greatest record, if its TTL matters.
    pub(super) fn compare_clocks(&mut self, moment: Moment, head: Option<&Head>) -> Verdict {
        if head.is_some() && self.expiry.is_clock_unchecked {
            return Verdict::Postpone;
        }
        let ClockUse { starts_ttl, is_derived } = self.clocks.usage;
        let (own, range) = (moment.wall, self.clocks_of_majority(moment.wall));
        // An unbounded clock is only the dissent of a probe.
        let latest =
            if range.latest == ClockRange::UNBOUNDED { own } else { range.latest.max(own) };
        let spread_us = latest.0.saturating_sub(range.earliest.0);
        let reached = range.earliest.max(self.expiry.horizon);
        let is_contested = head.is_some_and(|it| it.is_live(reached) && !it.is_live(latest));
        let time = match head {
            // If a clock is much further, its replica may have reported the expiry by its horizon.
            _ if is_contested => (spread_us <= GRACE_US).then_some(range.earliest),
            Some(head) if !head.is_live(reached) => Some(reached.max(own)),
            _ => Some(own),
        };
        let is_behind = range.latest.0.saturating_sub(own.0) > CLOCK_OFFSET_MAX_US;
        let is_blind = matches!(self.goal, Goal::Write(Expect::Always, _)) && !is_derived;
        let lacks_time = time.is_none() && !is_blind;
        let disputes_end = is_contested && !is_blind && spread_us > USUAL_SPREAD_US;
        // Without a lower bound, only a probe has disagreed, and its clock may be one that its own node distrusts.
        let is_far_ahead =
            range.earliest.0 > 0 && own.0.saturating_sub(range.earliest.0) > START_LEAD_US_MAX;
        let disputes_start = starts_ttl && (is_behind || is_far_ahead);
        if (disputes_end || disputes_start) && self.await_clocks(moment.now) {
            return Verdict::Wait;
        }
        let is_bounded = range.latest.0.saturating_sub(own.0) <= START_LEAD_US_MAX
            && !is_far_ahead
            && !self.expiry.is_clock_unchecked;
        if lacks_time || (starts_ttl && !is_bounded) {
            return Verdict::Postpone;
        }
        // A clock that is far ahead lengthens a TTL only if no further replica outvotes it.
        self.clocks.ttl_start = (is_bounded && (starts_ttl || !is_behind)).then_some(range.latest);
        (self.clocks.latest, self.clocks.is_expiry_open) = (latest, time.is_none());
        Verdict::At(time.unwrap_or_default())
    }

    /// Begins a round.
    pub(super) fn forget_clocks(&mut self) {
        let Clocks { usage, is_disputed, early_since, .. } = self.clocks;
        self.clocks = Clocks { usage, is_disputed, early_since, ..Clocks::default() };
    }

    /// Whether the round's patience is that of [`Verdict::Wait`].
    pub(super) fn awaits_clocks(&self) -> bool {
        self.clocks.awaited_until.is_some()
            && self.have_majority(|vote| matches!(vote, Vote::Replied(_)))
    }

    /// Returns whether the round waits for a replica that may still promise.
    fn await_clocks(&mut self, now: Instant) -> bool {
        let latest = now.after_nanos(CLOCKS_WAIT_NANOS_MAX);
        let end = match self.clocks.is_disputed && latest < self.deadline {
            true => latest,
            false => now.after_nanos(CLOCKS_WAIT_NANOS),
        };
        let until = *self.clocks.awaited_until.get_or_insert(end);
        let waits = now < until
            && until < self.deadline
            && self.count(|vote| matches!(vote, Vote::Silent | Vote::NothingNew)) > 0;
        if waits && let Phase::Preparing { patience, .. } = &mut self.phase {
            *patience = Some(until);
        }
        waits
    }

    /// In each group, the clocks of a majority have reached `earliest`, and those of a majority have not passed `latest`.
    fn clocks_of_majority(&self, own: WallMicros) -> ClockRange {
        let has_promised = |voter: &&Voter| matches!(voter.vote, Vote::Replied(_));
        let clock_of = |voter: &Voter| voter.clock.unwrap_or(ClockRange::at(own));
        let is_majority = |holds: &dyn Fn(ClockRange) -> bool| {
            self.sizes().enumerate().all(|(group, size)| {
                let voters = self.voters.iter().filter(has_promised);
                voters.filter(|it| it.groups & 1 << group != 0 && holds(clock_of(it))).count()
                    >= majority(size)
            })
        };
        let clocks = || self.voters.iter().filter(has_promised).map(clock_of);
        let mut range = clocks().fold(ClockRange::at(own), ClockRange::union);
        // Usually the round has a bare majority, which needs all its clocks.
        if self.group_count > 1 || clocks().count() > majority(self.voters.len()) {
            for ClockRange { earliest, latest } in clocks() {
                if earliest > range.earliest && is_majority(&|it| it.earliest >= earliest) {
                    range.earliest = earliest;
                }
                if latest < range.latest && is_majority(&|it| it.latest <= latest) {
                    range.latest = latest;
                }
            }
        }
        range
    }
}
