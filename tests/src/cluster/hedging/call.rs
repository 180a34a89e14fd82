//! One hedged call: the flags and bounds of its attempts, and the replies that end it.
//!
//! Invariant: it follows the safety rules of the client protocol, and shares no code with a driver. It records every
//! reply, also after its end.

use annulus_engine::model::{Instant, Timestamp, WallMicros};
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{OnceId, OperationFlags, TimestampBounds};
use annulus_net::wire::hello::{FEATURE_HEDGE, FEATURE_ONCE};
use annulus_net::wire::status::{Class, Status};

use super::connection::Greeting;
use super::{AttemptReply, MS, Step};
use crate::calls::{PlannedCall, Verb};
use crate::cluster::history_log::{OwnedRequest, PendingCall};
use crate::cluster::{ClusterOptions, LWW, has_registers};
use crate::history::{BoundedCall, EventId, FLOOR_KEPT_NANOS};

const MARGIN_US_MAX: u64 = 100_000;
/// No node accepts an idempotency key of this age.
const OUTDATED_US: u64 = 60_000_000;

/// What a client carries from one call to the next.
pub(super) struct Writer {
    /// Identifies it in the histories.
    pub(super) number: u32,
    pub(super) rng: Rng,
    hedges_reads: bool,
    last_key: OnceId,
    floor: Timestamp,
    floor_lapses_at: Instant,
}

/// What makes a second attempt safe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Safeguard {
    /// An idempotency key whose number exceeds this fence.
    Key { above: u64 },
    /// A cap on each attempt's timestamp.
    Cap,
    /// It is a read.
    ReadOnly,
    /// The call has a single attempt.
    Nothing,
}

/// Why a call ends.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    /// The reply to the attempt with this index is final.
    Answered(usize),
    /// No attempt was or will be applied, and a new call sends the write again.
    Restart(Safeguard),
    /// The client stops waiting.
    GivenUp,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Unanswered,
    Unknown,
    Succeeded,
    /// A false condition that holds for all attempts.
    FinalFalse,
    /// A false `IF_ABSENT` that another attempt may still find true.
    UnstoredFalse,
    Fenced(u64),
    OldId,
    Refused,
}

struct Attempt {
    event: PendingCall,
    /// Whether its connection has the feature `HEDGE`.
    has_feature: bool,
    is_repeated: bool,
    bounds: Option<TimestampBounds>,
    outcome: Outcome,
    reply: Option<AttemptReply>,
}

pub(super) struct HedgedCall {
    pub(super) plan: PlannedCall,
    pub(super) deadline: Instant,
    /// The context that a write passes, or that a read has received.
    pub(super) context: Option<(EventId, Vec<u8>)>,
    /// How far the next cap is above the node's estimated timestamp.
    pub(super) margin_us: u64,
    safeguard: Safeguard,
    began: Instant,
    floor: Timestamp,
    /// The timestamp in the latest `PAST_CAP`.
    reported: Timestamp,
    /// The event and the request that all attempts with an idempotency key share.
    keyed: Option<(PendingCall, OwnedRequest)>,
    attempts: Vec<Attempt>,
}

impl Writer {
    pub(super) fn new(number: u32, mut rng: Rng, options: &ClusterOptions) -> Writer {
        let last_key = OnceId { client: rng.next_u64(), number: 0 };
        Writer {
            number,
            rng,
            hedges_reads: options.hedges_batches,
            last_key,
            floor: Timestamp::ZERO,
            floor_lapses_at: Instant(0),
        }
    }

    pub(super) fn draw_safeguard(&mut self, plan: &PlannedCall) -> Safeguard {
        match (plan.namespace, plan.verb) {
            (_, Verb::Get) if self.hedges_reads => Safeguard::ReadOnly,
            (_, Verb::Get) => Safeguard::Nothing,
            (namespace, _) if has_registers(namespace) => Safeguard::Key { above: 0 },
            // The other writes carry only a floor, as without the option `RepeatWrites`.
            (LWW, Verb::Put | Verb::Delete) if !self.rng.one_in(6) => Safeguard::Cap,
            _ => Safeguard::Nothing,
        }
    }

    /// Some keys are those of short-lived processes, which overflow the writers that a record remembers.
    fn draw_key(&mut self, wall_us: u64, above: u64) -> OnceId {
        if self.rng.one_in(3) {
            let age_us = if self.rng.one_in(10) { OUTDATED_US } else { 0 };
            let number = wall_us.saturating_sub(age_us).max(above + 1);
            return OnceId { client: self.rng.next_u64(), number };
        }
        self.last_key.number = wall_us.max(self.last_key.number.max(above) + 1);
        self.last_key
    }
}

impl Attempt {
    fn may_be_applied(&self) -> bool {
        matches!(self.outcome, Outcome::Unanswered | Outcome::Unknown | Outcome::Succeeded)
    }

    fn classify(&self, reply: &AttemptReply, verb: Verb) -> Outcome {
        match (reply.status, reply.status.class()) {
            (Status::CONDITION_FALSE, _) if verb == Verb::PutIfAbsent && !self.is_repeated => {
                Outcome::UnstoredFalse
            }
            (Status::CONDITION_FALSE, _) => Outcome::FinalFalse,
            (Status::OLD_ID, _) if self.has_feature && reply.detail() != 0 => {
                Outcome::Fenced(reply.detail())
            }
            (Status::OLD_ID, _) => Outcome::OldId,
            (_, Class::Answered) => Outcome::Succeeded,
            (_, Class::Refused | Class::NotStarted) => Outcome::Refused,
            (_, Class::MayBeApplied) => Outcome::Unknown,
        }
    }
}

impl HedgedCall {
    pub(super) fn new(
        plan: PlannedCall,
        safeguard: Safeguard,
        writer: &Writer,
        now: Instant,
    ) -> HedgedCall {
        HedgedCall {
            plan,
            deadline: now.after_nanos(plan.deadline_ms * MS),
            context: None,
            margin_us: MARGIN_US_MAX,
            safeguard,
            began: now,
            floor: if now < writer.floor_lapses_at { writer.floor } else { Timestamp::ZERO },
            reported: Timestamp::ZERO,
            keyed: None,
            attempts: Vec::new(),
        }
    }

    pub(super) fn may_send(&self) -> bool {
        self.safeguard != Safeguard::Nothing || self.attempts.is_empty()
    }

    /// Returns the index and the request of a new attempt, unless the node must not receive one.
    pub(super) fn begin_attempt(
        &mut self,
        greeting: Greeting,
        writer: &mut Writer,
        step: &mut Step<'_>,
    ) -> Option<(usize, OwnedRequest)> {
        let required = if self.safeguard == Safeguard::Cap { FEATURE_HEDGE } else { FEATURE_ONCE };
        if greeting.features & required == 0 || !self.may_send() {
            if !self.attempts.is_empty() {
                return None;
            }
            self.safeguard = Safeguard::Nothing;
        }
        let (event, mut request) = self.keyed.clone().unwrap_or_else(|| {
            let deadline_ms = self.deadline.nanos_since(step.now).div_ceil(MS);
            let plan = PlannedCall { deadline_ms, ..self.plan };
            step.log.begin(step.now, writer.number, greeting.node, &plan, self.context.clone())
        });
        if let (Safeguard::Key { above }, None) = (self.safeguard, &self.keyed) {
            request.once = Some(writer.draw_key(greeting.wall_us, above));
            self.keyed = Some((event, request.clone()));
        }
        let (has_feature, mut is_repeated) = (greeting.features & FEATURE_HEDGE != 0, false);
        if has_feature && !event.is_read && has_registers(self.plan.namespace) {
            is_repeated = self.attempts.iter().any(Attempt::may_be_applied);
            let flags = request.flags.with_if(is_repeated, OperationFlags::REPEATED);
            request.flags = flags.with_if(writer.rng.one_in(2), OperationFlags::DIRECT);
        }
        if has_feature && !event.is_read && self.plan.namespace == LWW {
            let bounds = self.next_bounds(greeting.wall_us);
            step.log.note_floor(step.now, bounds.floor);
            request.bounds = Some(bounds);
        }
        step.stats.hedged_reads += u64::from(event.is_read && !self.attempts.is_empty());
        let (bounds, outcome) = (request.bounds, Outcome::Unanswered);
        self.attempts.push(Attempt {
            event,
            has_feature,
            is_repeated,
            bounds,
            outcome,
            reply: None,
        });
        Some((self.attempts.len() - 1, request))
    }

    /// Records the reply to an attempt; `None` if no reply will arrive.
    pub(super) fn end_attempt(
        &mut self,
        index: usize,
        reply: Option<AttemptReply>,
        step: &mut Step<'_>,
    ) {
        let event = self.attempts[index].event;
        match (&reply, &self.keyed) {
            (None, None) => step.log.lost(&event, step.now),
            (None, Some(_)) => {}
            (Some(reply), None) => {
                let context = step.log.end(&event, step.now, reply.status, &reply.body);
                if event.is_read {
                    self.context = context.map(|it| (event.event, it));
                }
            }
            (Some(reply), Some(_)) => {
                step.log.check_status(&event, reply.status, &reply.body);
                let version = reply.version().filter(|_| reply.status == Status::OK);
                step.log
                    .attempts(event.namespace)
                    .receipts
                    .extend(version.map(|it| (event.event, it)));
            }
        }
        match &reply {
            Some(reply) if reply.status == Status::PAST_CAP => {
                (self.reported, self.margin_us) = (Timestamp(reply.detail()), 2 * self.margin_us);
                step.stats.past_cap += 1;
            }
            Some(reply) if reply.status == Status::UNSUPPORTED => {
                step.log.wrong.push(format!("{event:?}: a negotiated flag is unsupported"));
            }
            _ => {}
        }
        let (attempt, verb) = (&mut self.attempts[index], self.plan.verb);
        let outcome = reply.as_ref().map_or(Outcome::Unknown, |it| attempt.classify(it, verb));
        (attempt.outcome, attempt.reply) = (outcome, reply);
        match outcome {
            Outcome::FinalFalse if verb == Verb::PutIfAbsent => step.stats.stored_refusals += 1,
            Outcome::Fenced(_) => step.stats.fenced += 1,
            Outcome::Succeeded if self.safeguard == Safeguard::Cap => {
                let applied = self.attempts.iter().filter(|it| it.outcome == outcome);
                step.stats.applied_twice += u64::from(applied.count() == 2);
            }
            _ => {}
        }
    }

    /// `None` until the replies so far decide the call.
    pub(super) fn ending(&self) -> Option<Ending> {
        let last_unrefused = self.attempts.iter().rposition(Attempt::may_be_applied);
        self.attempts.iter().enumerate().find_map(|(index, attempt)| match attempt.outcome {
            Outcome::Succeeded
                if self.keyed.is_some()
                    || attempt.event.is_read
                    || last_unrefused == Some(index) =>
            {
                Some(Ending::Answered(index))
            }
            Outcome::FinalFalse => Some(Ending::Answered(index)),
            Outcome::Fenced(above) => Some(Ending::Restart(Safeguard::Key { above })),
            _ if last_unrefused.is_some() => None,
            Outcome::UnstoredFalse => Some(Ending::Answered(index)),
            Outcome::OldId if self.keyed.is_some() => Some(Ending::Restart(Safeguard::Nothing)),
            _ => None,
        })
    }

    /// Records the result that the application receives, and raises the writer's floor.
    pub(super) fn end(&self, ending: Ending, writer: &mut Writer, step: &mut Step<'_>) {
        let reply = match ending {
            Ending::Answered(index) => self.attempts[index].reply.as_ref(),
            Ending::Restart(_) | Ending::GivenUp => None,
        };
        if let Some((event, _)) = &self.keyed {
            match (reply, ending) {
                (Some(reply), _) => _ = step.log.end(event, step.now, reply.status, &reply.body),
                (None, Ending::GivenUp) if self.attempts.iter().any(Attempt::may_be_applied) => {
                    step.log.lost(event, step.now);
                }
                (None, _) => step.log.refused(event, step.now),
            }
        }
        let bounded = self.attempts.iter().filter_map(|it| Some((it.event.event, it.bounds?)));
        let attempts: Vec<_> = bounded.collect();
        if attempts.is_empty() {
            return;
        }
        let acknowledged =
            reply.filter(|it| it.status == Status::OK).and_then(AttemptReply::version);
        if let Some(floor) = acknowledged.map(|it| it.timestamp).or(self.highest_cap()) {
            (writer.floor, writer.floor_lapses_at) =
                (floor, step.now.after_nanos(FLOOR_KEPT_NANOS));
        }
        let (client, began, ended) = (writer.number, self.began.0, step.now.0);
        let call = BoundedCall { client, began, ended, attempts, acknowledged };
        step.log.attempts(self.plan.namespace).bounded.push(call);
    }

    fn next_bounds(&self, wall_us: u64) -> TimestampBounds {
        let floor = self.highest_cap().unwrap_or(self.floor);
        let cap_us =
            wall_us.max(floor.max(self.reported).wall().0) + self.margin_us.min(MARGIN_US_MAX);
        let cap = match self.safeguard {
            Safeguard::Cap => Timestamp::new(WallMicros(cap_us), 0),
            Safeguard::Key { .. } | Safeguard::ReadOnly | Safeguard::Nothing => Timestamp::MAX,
        };
        TimestampBounds { floor, cap }
    }

    /// Among the attempts that were not refused.
    fn highest_cap(&self) -> Option<Timestamp> {
        let bounds =
            self.attempts.iter().filter(|it| it.may_be_applied()).filter_map(|it| it.bounds);
        bounds.map(|it| it.cap).filter(|cap| *cap != Timestamp::MAX).max()
    }
}
