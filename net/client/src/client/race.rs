//! Runs one request until it is answered: sends it, sends it to another node when the answer is
//! overdue, hedges late reads, and retries after a pause when that is safe.
//!
//! Invariants: a request that may have been applied is resent only if that is harmless; all copies
//! of a request share its deadline; each copy after the first is taken from a budget, unless it only
//! corrects that deadline or follows a rate limit or a slow attempt.
//! The first answer wins; later ones are dropped on arrival, and their connections stay open.
//! Where the nodes offer the feature `HEDGE`, `hedged.rs` runs the operations, batches and pages instead.

mod hedged;
mod waiting;

use std::borrow::BorrowMut;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use annulus_model::{Instant, OriginId, Token};
use annulus_wire::deadline::ARRIVED_LATE;
use annulus_wire::fields::Version;
use annulus_wire::hello::{FEATURE_ADD, FEATURE_WATCH};
use annulus_wire::internal::Watch;
use annulus_wire::operation::Operation;
use annulus_wire::request::Outgoing;
use annulus_wire::response::{decode_failure, decode_write};
use annulus_wire::status::{Class, Status};
use futures_channel::oneshot;

use super::choice::Need;
use super::health::Kind;
use super::link::{Answer, Ended, Link, Outcome};
use super::metrics::request_span;
use super::nodes::Chosen;
use super::retry::{Cost, RetryWindow};
use super::slots::Pooled as _;
use super::types::{Error, Result};
use super::{Client, Effect};
use crate::client_connection::Unsent;

/// Maximum copies of a request in flight.
const FLIGHTS_MAX: usize = 3;
/// How often a request is resent because the estimate of a server's clock was missing or wrong.
const CLOCK_RESENDS_MAX: u32 = 2;

const TIMED_OUT: &str = "no response before the deadline";
const LOST: &str = "the connection was lost before the response";
const LAGGING: &str = "the node has not seen the specified version";

/// A request, and what decides how it may be resent.
pub(super) struct RequestSpec<'a> {
    pub(super) token: Option<Token>,
    pub(super) request: &'a Outgoing<'a>,
    pub(super) effect: Effect,
    pub(super) kind: Kind,
    pub(super) deadline: Instant,
}

/// A copy of a request in flight. It holds its connection, which would otherwise close when another
/// one replaces it in its slot.
struct InFlightAttempt {
    receiver: oneshot::Receiver<Outcome>,
    link: std::sync::Arc<Link>,
    node: OriginId,
    /// Its request ID, and its number in a hedged call.
    id: u32,
    number: usize,
    sent: Instant,
    /// When to check it again.
    alarm: Instant,
    is_overdue: bool,
    /// How its node is judged at the alarm.
    kind: Kind,
}

/// State of a request's attempts.
#[derive(Default)]
pub(super) struct Attempts {
    flights: Vec<InFlightAttempt>,
    tried: Vec<OriginId>,
    /// When the first copy was sent, and when a hedge is due.
    began: Instant,
    hedge_at: Option<Instant>,
    rounds: u32,
    window: RetryWindow,
    /// Copies that were sent.
    count: u32,
    span: Option<tracing::Span>,
    clock_resends: u32,
    /// A copy of a write ended without an answer: it may be applied.
    unsure: bool,
    /// The condition was false at a node with stale data: the answer if no other node has a better one.
    stale: Option<Answer>,
    /// The node of the copy that has ended last.
    last_node: Option<OriginId>,
    /// The last node that could not reach enough replicas.
    unavailable: Option<OriginId>,
}

enum Event {
    Ended(InFlightAttempt, std::result::Result<Outcome, oneshot::Canceled>),
    Alarm,
}

impl RequestSpec<'_> {
    /// Refuses an ADD or a WATCH if the connection lacks its feature.
    fn check_feature(&self, link: &Link) -> Result<()> {
        let (feature, call) = match self.request {
            Outgoing::Operation(Operation::Put(put)) if put.delta().is_some() => {
                (FEATURE_ADD, "add")
            }
            Outgoing::Changes(body) if Watch::is_watch(body) => (FEATURE_WATCH, "watch"),
            _ => return Ok(()),
        };
        if link.features & feature != 0 {
            return Ok(());
        }
        let message =
            format!("node {} runs a release without `{call}`; upgrade the cluster", link.node().0);
        Err(Error::Refused { status: Status::UNSUPPORTED, detail: 0, message })
    }

    /// A read is never "may be applied", although earlier releases report that when it times out between nodes.
    fn own_error(&self, error: Error) -> Error {
        if self.effect == Effect::None { error.for_read() } else { error }
    }
}

impl Attempts {
    /// Sends the first copy.
    pub(super) async fn begin(client: &Client, spec: &RequestSpec<'_>) -> Result<Attempts> {
        let mut tries = Attempts::default();
        match client.start(spec, &mut tries).await {
            Ok(()) => Ok(tries),
            Err(error) => {
                client.pool.counters.ended(error.class(), tries.span);
                Err(error)
            }
        }
    }

    fn add(&mut self, flight: InFlightAttempt) {
        self.count += 1;
        if !self.tried.contains(&flight.node) {
            self.tried.push(flight.node);
        }
        self.flights.push(flight);
    }

    fn next_alarm(&self) -> Option<Instant> {
        self.flights.iter().map(|flight| flight.alarm).chain(self.hedge_at).min()
    }

    /// Whether a request that may have been applied can be resent.
    fn may_repeat(&self, effect: Effect) -> bool {
        match effect {
            Effect::None | Effect::Once | Effect::OnceIfAbsent => true,
            Effect::Versioned(_) | Effect::Again => false,
        }
    }

    /// Whether a copy may still be applied although this answer reports a false condition.
    fn is_open(&self, effect: Effect, answer: &Answer) -> bool {
        effect == Effect::OnceIfAbsent
            && answer.status == Status::CONDITION_FALSE
            && self.has_unknown_outcome()
    }

    /// Whether a copy of a write that has no answer may have been applied, or may still be.
    pub(super) fn has_unknown_outcome(&self) -> bool {
        self.unsure || !self.flights.is_empty()
    }

    /// The result after the last error: "not started" holds for the last copy only, not for those before it.
    fn give_up(&mut self, error: Error) -> Result<Answer> {
        match error {
            _ if !self.unsure => self.stale.take().ok_or(error),
            Error::MayBeApplied { .. } => Err(error),
            _ => Err(error.after_unknown_attempt()),
        }
    }
}

fn error_of(answer: &Answer) -> Error {
    decode_failure(answer.status, &answer.body)
        .map_or_else(|malformed| Error::may_be_applied(malformed.0), |failure| Error::of(&failure))
}

fn too_big(limit: u64) -> Error {
    Error::Refused { status: Status::TOO_BIG, detail: limit, message: "request".to_owned() }
}

/// Whether the server has refused the request because of its absolute deadline.
fn has_arrived_late(answer: &Answer) -> bool {
    answer.status == Status::EXPIRED
        && decode_failure(answer.status, &answer.body).is_ok_and(|it| it.detail == ARRIVED_LATE)
}

impl Client {
    /// Waits for the answer, trying again while that is safe, the budget lasts and there is time.
    pub(super) async fn settle(
        &self,
        spec: &RequestSpec<'_>,
        mut tries: impl BorrowMut<Attempts>,
    ) -> Result<Answer> {
        let tries: &mut Attempts = tries.borrow_mut();
        let result = self.repeat_rounds(spec, tries).await;
        self.count_request(tries, &result);
        result
    }

    fn count_request(&self, tries: &mut Attempts, result: &Result<Answer>) {
        let counters = &self.pool.counters;
        if tries.count > 1 {
            counters.resends.add(u64::from(tries.count - 1));
        }
        if let Some(span) = &tries.span {
            span.record("attempts", tries.count);
            span.record("node", tries.last_node.map(|node| node.0));
        }
        let class = result.as_ref().map_or_else(Error::class, |_| Class::Answered);
        counters.ended(class, tries.span.take());
    }

    async fn repeat_rounds(&self, spec: &RequestSpec<'_>, tries: &mut Attempts) -> Result<Answer> {
        loop {
            let mut error = match self.round(spec, tries).await {
                Ok(answer) if tries.is_open(spec.effect, &answer) => {
                    let what = "the key exists now, but an earlier attempt may still be applied";
                    return Err(Error::may_be_applied(what));
                }
                Ok(answer) => {
                    self.pool.retry().succeeded();
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let Some(until) = self.next_round(spec, tries, &mut error) else {
                return tries.give_up(error);
            };
            // A dropped timer releases its waits: the client is being dropped.
            let _ = self.pool.timer.wait_until(until).await;
            tries.rounds += 1;
        }
    }

    /// When to try again after this error; `None` when not at all.
    fn next_round(
        &self,
        spec: &RequestSpec<'_>,
        tries: &mut Attempts,
        error: &mut Error,
    ) -> Option<Instant> {
        let at_least = match &*error {
            Error::NotStarted { retry_after, .. } => *retry_after,
            Error::MayBeApplied { .. } if !tries.may_repeat(spec.effect) => return None,
            Error::Unreachable { .. } if self.pool.is_login_rejected() => return None,
            Error::Unreachable { .. } | Error::MayBeApplied { .. } => Duration::ZERO,
            _ => return None,
        };
        // Three nodes have not seen the version: it may not exist.
        // A feed repeats its requests for long by itself, and must not empty the budget of other calls.
        let is_feed = matches!(spec.request, Outgoing::Changes(_));
        if (tries.stale.is_some() || is_feed && !error.is_rate_limited()) && tries.rounds >= 2 {
            return None;
        }
        let cost = if is_feed || error.is_rate_limited() { Cost::Free } else { Cost::Budget };
        let cost = tries.window.discount(cost);
        if self.pool.retry().lacks(cost) {
            error.note_empty_budget();
            return None;
        }
        let left = tries.window.left(self.pool.timer.clock.now(), spec.deadline);
        let wait = self.pool.retry().next_within(left, tries.rounds, at_least, cost)?;
        Some(self.pool.timer.clock.after(wait))
    }

    /// Sends the request, unless it is in flight, and waits until a copy is answered or none is left.
    async fn round(&self, spec: &RequestSpec<'_>, tries: &mut Attempts) -> Result<Answer> {
        if tries.flights.is_empty() {
            self.start(spec, tries).await?;
        }
        loop {
            let (flight, outcome) = match self.event(tries).await {
                Event::Ended(flight, outcome) => (flight, outcome),
                Event::Alarm => {
                    self.ring(spec, tries);
                    continue;
                }
            };
            if tries.clock_resends < CLOCK_RESENDS_MAX
                && matches!(&outcome, Ok(Ok(answer)) if has_arrived_late(answer))
                && self.pool.timer.clock.now() < spec.deadline
            {
                // The refusal came with the node's clock. The node is not at fault, so it may be chosen again.
                tries.clock_resends += 1;
                if tries.flights.is_empty() {
                    tries.tried.retain(|node| *node != flight.node);
                    self.start(spec, tries).await?;
                }
                continue;
            }
            let error = match self.finish_attempt(spec, tries, &flight, outcome) {
                Ok(answer) => {
                    if !self.is_behind(spec, &answer) {
                        // Another node has reached the replicas, so that one is cut off from them. Retrying each
                        // of its requests would exhaust the budget.
                        if let Some(node) = tries.unavailable.filter(|node| *node != flight.node) {
                            self.pool.behind(node);
                        }
                        self.leave(tries);
                        return Ok(answer);
                    }
                    self.pool.behind(flight.node);
                    tries.stale = Some(answer);
                    Error::not_started(Status::STALE_UNAVAILABLE, LAGGING)
                }
                Err(error) => {
                    tries.window.note_attempt(flight.sent, self.pool.timer.clock.now());
                    let is_unsure = matches!(error, Error::MayBeApplied { .. });
                    tries.unsure |= is_unsure && spec.effect != Effect::None;
                    if matches!(error, Error::NotStarted { status: Status::UNAVAILABLE, .. }) {
                        tries.unavailable = Some(flight.node);
                    }
                    error
                }
            };
            if tries.flights.is_empty() {
                return Err(error);
            }
        }
    }

    /// Interprets the end of one copy.
    fn finish_attempt(
        &self,
        spec: &RequestSpec<'_>,
        tries: &mut Attempts,
        flight: &InFlightAttempt,
        outcome: std::result::Result<Outcome, oneshot::Canceled>,
    ) -> Result<Answer> {
        let unsure = |what: &str| spec.own_error(Error::may_be_applied(what));
        tries.last_node = Some(flight.node);
        match outcome {
            Ok(Ok(answer)) if answer.status.class() == Class::Answered => {
                let is_first_round = spec.kind == Kind::Read && tries.rounds == 0;
                let took = self.pool.timer.clock.now().nanos_since(tries.began);
                self.pool.counters.answered_us.add(took / 1000);
                let took = is_first_round.then_some(took);
                self.pool.answered(flight.node, spec.kind, flight.sent, took);
                Ok(answer)
            }
            Ok(Ok(answer)) => {
                self.note_status(flight.node, answer.status);
                if answer.status == Status::RATE_LIMITED {
                    // The node works, and another one may not be a replica, so the retry stays here.
                    tries.tried.retain(|node| *node != flight.node);
                }
                Err(spec.own_error(error_of(&answer)))
            }
            Ok(Err(Ended::TimedOut)) => Err(unsure(TIMED_OUT)),
            Ok(Err(Ended::Lost)) | Err(oneshot::Canceled) => {
                self.pool.lost(flight.node);
                Err(unsure(LOST))
            }
        }
    }

    fn note_status(&self, node: OriginId, status: Status) {
        match status {
            Status::BUSY => self.pool.busy(),
            Status::RATE_LIMITED => self.pool.counters.rate_limited.add(1),
            // It accepts no writes until its clock is correct: other nodes are preferred.
            Status::CLOCK_SKEW if self.pool.is_many() => self.pool.behind(node),
            _ => {}
        }
    }

    /// Whether a node found a condition false because it has not received the named version yet:
    /// the version of a key never decreases.
    fn is_behind(&self, spec: &RequestSpec<'_>, answer: &Answer) -> bool {
        if answer.status != Status::CONDITION_FALSE {
            return false;
        }
        let (Effect::Versioned(named), Ok(info)) = (spec.effect, decode_write(&answer.body)) else {
            return false;
        };
        let live = info.version;
        self.pool.is_many() && live != Version::default() && live.timestamp < named.timestamp
    }

    /// After the answer: nodes whose copies are still unanswered become doubtful, and are probed.
    fn leave(&self, tries: &Attempts) {
        for flight in &tries.flights {
            let _ = self.pool.overdue(flight.node, &flight.link, Kind::Long, flight.sent);
        }
    }

    /// Waits for the end of a copy, or for the next alarm.
    async fn event(&self, tries: &mut Attempts) -> Event {
        let next = if self.pool.is_many() { tries.next_alarm() } else { None };
        let mut alarm = next.map(|at| self.pool.timer.alarm(at));
        std::future::poll_fn(|context| {
            for at in 0..tries.flights.len() {
                if let Poll::Ready(outcome) =
                    Pin::new(&mut tries.flights[at].receiver).poll(context)
                {
                    return Poll::Ready(Event::Ended(tries.flights.swap_remove(at), outcome));
                }
            }
            match alarm.as_mut().map(|alarm| Pin::new(alarm).poll(context)) {
                Some(Poll::Ready(Ok(()))) => Poll::Ready(Event::Alarm),
                // The client is being dropped.
                Some(Poll::Ready(Err(oneshot::Canceled))) => {
                    alarm = None;
                    Poll::Pending
                }
                _ => Poll::Pending,
            }
        })
        .await
    }

    /// Handles an alarm: sends a hedge, or a copy to another node.
    fn ring(&self, spec: &RequestSpec<'_>, tries: &mut Attempts) {
        let now = self.pool.timer.clock.now();
        if tries.hedge_at.is_some_and(|at| at <= now) {
            tries.hedge_at = None;
            self.send_another(spec, tries, || self.pool.take_hedge());
        }
        if self.are_all_overdue(tries, now) {
            self.send_another(spec, tries, || self.pool.retry().take());
        }
    }

    /// Reports the overdue copies to the failure detector. Returns whether the request should go to another node.
    fn are_all_overdue(&self, tries: &mut Attempts, now: Instant) -> bool {
        for flight in &mut tries.flights {
            if flight.alarm <= now {
                let overdue =
                    self.pool.overdue(flight.node, &flight.link, flight.kind, flight.sent);
                flight.alarm = now.after_nanos(overdue.must_recheck);
                flight.is_overdue = overdue.elsewhere;
            }
        }
        tries.flights.iter().all(|flight| flight.is_overdue)
    }

    /// Sends one more copy, to a healthy node that has none, if that is harmless and the budget allows it.
    fn send_another(
        &self,
        spec: &RequestSpec<'_>,
        tries: &mut Attempts,
        pay: impl FnOnce() -> bool,
    ) {
        // A node that is only slow, or was suspended and resumed, executes its copy as well: a
        // condition that it checks against its own data does not prevent that.
        let harmless = spec.token.is_some() && tries.may_repeat(spec.effect);
        if !harmless || tries.flights.len() >= FLIGHTS_MAX {
            return;
        }
        let chosen = self.pool.choose(spec.token, spec.kind, &tries.tried, Need::Another);
        if let Some(chosen) = chosen
            && pay()
            && let Ok(flight) = self.send(spec, &chosen, 0)
        {
            tries.add(flight);
        }
    }

    fn send(
        &self,
        spec: &RequestSpec<'_>,
        chosen: &Chosen,
        flags: u8,
    ) -> std::result::Result<InFlightAttempt, Unsent> {
        let sent = self.pool.timer.clock.now();
        let (id, receiver) = chosen.link.send_with_id(
            spec.deadline,
            chosen.known,
            flags,
            spec.request,
            self.flush,
        )?;
        Ok(InFlightAttempt {
            receiver,
            id,
            number: 0,
            link: std::sync::Arc::clone(&chosen.link),
            node: chosen.node,
            sent,
            alarm: sent.after_nanos(chosen.bound).after_nanos(spec.request.wait_nanos()),
            is_overdue: false,
            kind: spec.kind,
        })
    }

    /// Sends a request, after waiting for a connection and for room. On errors nothing was sent.
    async fn start(&self, spec: &RequestSpec<'_>, tries: &mut Attempts) -> Result<()> {
        if tries.span.is_none() {
            tries.span = request_span(spec.request.opcode());
        }
        loop {
            let choose = || self.pool.choose(spec.token, spec.kind, &tries.tried, Need::Best);
            let required = match spec.depends_on_replica() && self.pool.is_many() {
                true => self.first_healthy_replica(spec, &tries.tried).await?,
                false => None,
            };
            let Some(chosen) = required.or_else(choose) else {
                self.reconnect(spec.deadline).await?;
                if choose().is_none() {
                    return Err(Error::Unreachable { what: "the connection was lost".to_owned() });
                }
                continue;
            };
            spec.check_feature(&chosen.link)?;
            match self.send(spec, &chosen, 0) {
                Ok(flight) => {
                    if tries.count == 0 {
                        tries.began = flight.sent;
                        let is_read = spec.kind == Kind::Read && spec.token.is_some();
                        let after = chosen.hedge_after.filter(|_| is_read);
                        tries.hedge_at = after.map(|after| flight.sent.after_nanos(after));
                    }
                    tries.add(flight);
                    return Ok(());
                }
                Err(Unsent::WindowFull) => self.wait_for_room(spec, &chosen).await?,
                Err(Unsent::TooBig { limit }) => return Err(too_big(limit)),
                // The next choice excludes it.
                Err(Unsent::Closing | Unsent::NotOpen) => {}
            }
        }
    }

    /// Waits until there may be room in the window of a connection, or the request should go to another node.
    async fn wait_for_room(&self, spec: &RequestSpec<'_>, chosen: &Chosen) -> Result<()> {
        let clock = &self.pool.timer.clock;
        let mut room = chosen.link.wait_for_room(spec.request, spec.deadline);
        loop {
            // The request keeps its place in the queue while the node is healthy.
            let (since, read_count) = (clock.now(), chosen.link.read_count());
            let until = match self.pool.is_many() {
                true => spec.deadline.min(since.after_nanos(chosen.bound)),
                false => spec.deadline,
            };
            let is_woken = self.within(until, &mut room).await.is_some();
            if clock.now() >= spec.deadline {
                let what = "the server did not accept the request before the deadline";
                return Err(Error::not_started(Status::BUSY, what));
            }
            // The calls whose requests fill the window may have ended, and then report no overdue reply.
            if !is_woken && chosen.link.read_count() == read_count {
                self.pool.overdue(chosen.node, &chosen.link, spec.kind, since);
            }
            if is_woken || !chosen.link.is_usable() || !self.pool.is_healthy(chosen.node) {
                return Ok(());
            }
        }
    }
}
