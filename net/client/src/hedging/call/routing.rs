//! When a call sends its next attempt, and to which replica.
//!
//! Invariants: a hedge goes to a node that has no unanswered attempt of the call. It is paid from the budget, unless it
//! leaves a stalled shard for one that is neither slow nor silent.

use std::cmp::Reverse;
use std::time::Duration;

use annulus_model::{Instant, OriginId};
use annulus_wire::frame::Opcode;
use annulus_wire::status::Status;

use super::{Attempt, Call, Urgency};
use crate::hedging::delay::Work;
use crate::hedging::entry::{Body, Entries};
use crate::hedging::retry::{Cost, NoRetry, Pause, Retry};
use crate::hedging::slow::Speed;
use crate::hedging::{BUDGET_RESERVE, Connection, Hedger, Route};

/// Most corrected attempts of a call that need no pause.
const CORRECTIONS_MAX: usize = 16;
/// The retries of a call that has only few.
const FEW_RETRIES: u32 = 2;
/// An attempt makes its shard slow after this many delays even if the shard answers others, as with a stalled disk.
const STUCK_DELAYS: u64 = 4;

/// What the driver does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Sends an attempt on the route with this index if that needs no wait, and otherwise takes the next step.
    Send(usize),
    /// Sends an attempt as it has sent the first one.
    Start,
    /// Waits for a reply or for [`Call::wake_at`].
    Wait,
    /// Starts again at [`Call::retry_at`]. [`Call::failure`] is the reason.
    Retry,
    /// Takes [`Call::take_answer`].
    Done,
}

impl<C: Connection> Call<C> {
    /// When to take the next step if no reply arrives.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// The nodes that rank last because they have received the request.
    pub fn tried(&self) -> impl Iterator<Item = OriginId> {
        self.attempts.iter().filter(|it| it.counts_as_tried).map(|it| it.plan.replica.node)
    }

    /// The last node that has reported that it cannot serve the request.
    pub(crate) fn unavailable_node(&self) -> Option<OriginId> {
        self.unavailable
    }

    /// The index of the best route while no attempt is awaited.
    pub fn choose(&self, hedger: &mut Hedger<C>, routes: &[Route], now: Instant) -> Option<usize> {
        hedger.has_slow_shards(now);
        self.best(hedger, routes, |_| true)
    }

    /// The index of a route for an attempt that has waited for room at `full` for [`Call::delay_nanos`].
    pub fn divert(
        &self,
        hedger: &mut Hedger<C>,
        routes: &[Route],
        full: OriginId,
        now: Instant,
    ) -> Option<usize> {
        hedger.has_slow_shards(now);
        self.best(hedger, routes, |it| {
            self.follows_speed(routes)
                && it.has_room
                && it.replica.node != full
                && self.is_responsive(hedger, it, now)
        })
    }

    /// Decides what follows a reply or an alarm.
    pub fn step(&mut self, hedger: &mut Hedger<C>, routes: &[Route], now: Instant) -> Step {
        if self.is_finished || now >= self.deadline {
            self.finish(hedger, now);
            return Step::Done;
        }
        hedger.has_slow_shards(now);
        if self.may_send()
            && let Some(step) = self.urgent_step(hedger, routes)
        {
            return step;
        }
        let Some(awaited) = self.awaited() else { return self.retry_step(hedger, now) };
        if self.wake_at.is_none_or(|at| now < at) {
            return Step::Wait;
        }
        self.wake_at = self.delay_nanos().map(|delay| now.after_nanos(delay));
        self.strand_late_attempts(hedger, now);
        let is_fit = |it: &Route| {
            (it.has_feature
                || matches!(&self.entries, Entries::Single([it]) if it.opcode == Opcode::Get))
                && self.hedges_resume_at.is_none_or(|at| at <= now)
                && self.is_vacant(it)
                && self.attempts_at(it).all(|it| it.retry_at <= now)
        };
        let Some(index) = self.best(hedger, routes, is_fit).filter(|_| self.may_send()) else {
            return Step::Wait;
        };
        let Attempt { plan, sent, .. } = &self.attempts[awaited];
        let is_free = hedger.slow.is_stalled_for(plan.replica, self.delay_nanos, now)
            && self.is_responsive(hedger, &routes[index], now);
        let reserve = if self.is_stuck(sent.at, now) { 0 } else { BUDGET_RESERVE };
        if is_free || hedger.pay(&routes[index], reserve) { Step::Send(index) } else { Step::Wait }
    }

    /// Pays for the attempt after a [`Step::Retry`], or after one that could not be sent. Returns when it may begin.
    ///
    /// # Errors
    /// [`NoRetry`]: the driver must finish the call.
    pub fn retry_at(&mut self, retry: &mut Retry, now: Instant) -> Result<Instant, NoRetry> {
        let (status, retry_after_ms) = self.refusal.take().unwrap_or((Status::UNAVAILABLE, 0));
        let is_limited = status == Status::RATE_LIMITED;
        if self.has_few_retries && !is_limited && self.retries >= FEW_RETRIES {
            return Err(NoRetry::Exhausted);
        }
        // A feed repeats its requests for long by itself, and must not empty the budget of other calls.
        let is_free = is_limited || self.entries[0].opcode == Opcode::Changes;
        let pause = Pause {
            round: self.retries,
            at_least: Duration::from_millis(retry_after_ms.into()),
            cost: if is_free { Cost::Free } else { Cost::Budget },
        };
        self.retries += 1;
        self.window.next(retry, pause, now, self.deadline)
    }

    /// Lets the call retry only twice, unless a rate limit has refused it.
    pub(crate) fn limit_retries(&mut self) {
        self.has_few_retries = true;
    }

    /// Whether slowness may move the request. A write that changes its route needs the floor, and reads follow the writes.
    fn follows_speed(&self, routes: &[Route]) -> bool {
        !self.is_pinned && self.class.work != Work::Other && routes.iter().all(|it| it.has_feature)
    }

    fn urgent_step(&mut self, hedger: &Hedger<C>, routes: &[Route]) -> Option<Step> {
        match self.urgency.take()? {
            Urgency::Elsewhere if !self.has_moved => {
                let untried = |it: &Route| !self.has_tried(it);
                let may_wait = self.awaited().is_none();
                let vacant = self.best(hedger, routes, |it| untried(it) && self.is_vacant(it));
                let step = match vacant.filter(|_| !(self.is_pinned && may_wait)) {
                    Some(index) => Step::Send(index),
                    None if may_wait && self.best(hedger, routes, untried).is_some() => Step::Start,
                    None => return None,
                };
                self.has_moved = true;
                Some(step)
            }
            Urgency::Corrected if self.corrections < CORRECTIONS_MAX => {
                self.corrections += 1;
                if self.attempts.iter().all(|it| it.reply.is_some()) {
                    return Some(Step::Start);
                }
                self.best(hedger, routes, |it| self.is_vacant(it)).map(Step::Send)
            }
            Urgency::Elsewhere | Urgency::Corrected => None,
        }
    }

    /// The caller resends the entries of a batch that were not started, together with those of its other requests.
    fn retry_step(&mut self, hedger: &mut Hedger<C>, now: Instant) -> Step {
        for entry in self.entries.open_mut() {
            entry.is_open =
                entry.is_uncertain() || entry.result.as_ref().is_none_or(|it| it.body == Body::All);
        }
        if self.entries.open().next().is_some() {
            let failure = self.failure();
            self.refusal = Some((failure.status, failure.retry_after_ms));
            return Step::Retry;
        }
        self.finish(hedger, now);
        Step::Done
    }

    fn strand_late_attempts(&mut self, hedger: &mut Hedger<C>, now: Instant) {
        let is_repeatable = self.may_send();
        for Attempt { plan, sent, .. } in self.attempts.iter().filter(|it| it.reply.is_none()) {
            if self.is_stuck(sent.at, now) || self.is_silent(sent.connection.silent_since(), now) {
                hedger.slow.strand(plan.replica, sent);
                self.wake_at = self.wake_at.filter(|_| is_repeatable);
            }
        }
    }

    fn best(
        &self,
        hedger: &Hedger<C>,
        routes: &[Route],
        is_fit: impl Fn(&Route) -> bool,
    ) -> Option<usize> {
        let (needs_feature, follows_speed) =
            (self.highest_cap().is_some(), self.follows_speed(routes));
        let rank = |route: &Route| {
            let speed =
                if follows_speed { hedger.slow.speed(route.replica) } else { Speed::Normal };
            let is_slow = speed != Speed::Normal;
            (
                self.unavailable == Some(route.replica.node),
                speed == Speed::Stranded,
                self.has_tried(route),
                speed,
                route.is_avoided,
                is_slow.then_some(Reverse(route.received_at)),
            )
        };
        let fit = routes
            .iter()
            .enumerate()
            .filter(|(_, it)| (it.has_feature || !needs_feature) && is_fit(it));
        fit.min_by_key(|(_, route)| rank(route)).map(|(index, _)| index)
    }

    fn attempts_at(&self, route: &Route) -> impl Iterator<Item = &Attempt<C>> {
        self.attempts.iter().filter(|it| it.plan.replica.node == route.replica.node)
    }

    fn has_tried(&self, route: &Route) -> bool {
        self.attempts_at(route).any(|it| it.counts_as_tried)
    }

    fn is_vacant(&self, route: &Route) -> bool {
        route.has_room && self.attempts_at(route).all(|it| it.reply.is_some())
    }

    fn is_stuck(&self, sent_at: Instant, now: Instant) -> bool {
        now.nanos_since(sent_at) / STUCK_DELAYS >= self.delay_nanos
    }

    fn is_silent(&self, since: Option<Instant>, now: Instant) -> bool {
        since.is_some_and(|since| now.nanos_since(since) >= self.delay_nanos)
    }

    fn is_responsive(&self, hedger: &Hedger<C>, route: &Route, now: Instant) -> bool {
        hedger.slow.speed(route.replica) == Speed::Normal
            && !self.is_silent(route.silent_since, now)
    }
}
