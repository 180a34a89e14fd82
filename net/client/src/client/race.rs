//! Runs one request until it is answered: carries out the steps of a [`Call`] on the pool's connections, and reports to
//! the pool which nodes are down or behind. `start.rs` chooses and sends the attempts.
//!
//! Invariants: the call decides every retry, hedge and outcome. Every call is finished, also if its future is dropped,
//! which frees its idempotency keys and raises the client's floor. Late replies are dropped on arrival, and their
//! connections stay open.

mod pages;
mod start;
mod waiting;

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::Poll;

use annulus_model::{Instant, OriginId, Token};
use annulus_wire::fields::{Condition, Version};
use annulus_wire::hello::Mode;
use annulus_wire::operation::{Delete, Operation, Put};
use annulus_wire::request::Outgoing;
use annulus_wire::response::{decode_failure, decode_write};
use annulus_wire::status::{Class, Status};
use futures_channel::oneshot;

use self::start::check_feature;
pub(super) use self::waiting::WatchRoute;
use super::Client;
use super::choice::Need;
use super::health::Kind;
use super::link::{Ended, Link, Outcome};
use super::metrics::request_span;
use super::nodes::Chosen;
use super::types::{Error, Result};
use crate::hedging::{Answer, Call, NoRetry, Step, Subject};

/// Most unanswered attempts of a request that leaves nodes that are down.
const FLIGHTS_MAX: usize = 3;

/// While a node holds the request of a feed on purpose, its connection is probed after this much silence, in nanoseconds.
const FEED_SILENCE_NANOS: u64 = 300_000_000;

/// A request, and what decides how it may be resent.
pub(super) struct RequestSpec<'a> {
    pub(super) token: Option<Token>,
    pub(super) request: &'a Outgoing<'a>,
    pub(super) subject: Subject,
    pub(super) kind: Kind,
    pub(super) deadline: Instant,
}

/// An unanswered attempt. It holds its connection, which would otherwise close when another one replaces it in its slot.
struct Flight {
    receiver: oneshot::Receiver<Outcome>,
    link: Arc<Link>,
    node: OriginId,
    /// Its number in the call.
    number: usize,
    sent: Instant,
    /// When to check it again.
    alarm: Instant,
    is_overdue: bool,
    /// How its node is judged at the alarm.
    kind: Kind,
}

/// A request in progress.
struct Race<'a> {
    client: &'a Client,
    spec: &'a RequestSpec<'a>,
    call: Call<Weak<Link>>,
    flights: Vec<Flight>,
    /// When the first attempt was sent, and how many were.
    began: Instant,
    sent_count: u32,
    /// The condition was false at a node with stale data: the answer if no other node has a better one.
    stale: Option<Answer>,
    /// The node of the attempt that has ended last.
    last_node: Option<OriginId>,
    /// The connection of the first attempt, if the caller has chosen it.
    preferred: Option<Chosen>,
    /// Other nodes would forward the request to that connection's node, so it fails instead of moving.
    is_bound: bool,
}

type Ending = std::result::Result<Outcome, oneshot::Canceled>;

impl Client {
    /// Waits for the answer, trying again while that is safe, the budget lasts and there is time. The writes of the
    /// request get their idempotency keys and bounds here.
    pub(super) async fn settle(&self, spec: &RequestSpec<'_>) -> Result<Answer> {
        Race::new(self, spec).settle().await
    }
}

impl<'a> Race<'a> {
    fn new(client: &'a Client, spec: &'a RequestSpec<'a>) -> Race<'a> {
        Race {
            client,
            spec,
            call: Call::new(spec.request, spec.subject, spec.deadline),
            flights: Vec::new(),
            began: Instant::default(),
            sent_count: 0,
            stale: None,
            last_node: None,
            preferred: None,
            is_bound: false,
        }
    }

    async fn settle(&mut self) -> Result<Answer> {
        let span = request_span(self.spec.request.opcode());
        let outcome = self.run().await;
        let (result, counters) = (self.conclude(outcome), &self.client.pool.counters);
        if self.sent_count > 1 {
            counters.resends.add(u64::from(self.sent_count - 1));
        }
        if let Some(span) = &span {
            span.record("attempts", self.sent_count);
            span.record("node", self.last_node.map(|node| node.0));
        }
        counters.ended(result.as_ref().map_or_else(Error::class, |_| Class::Answered), span);
        result
    }

    fn now(&self) -> Instant {
        self.client.pool.timer.clock.now()
    }

    /// Returns the last error if the retries end before the call does.
    async fn run(&mut self) -> Result<()> {
        let pool = &self.client.pool;
        loop {
            let mut error = match self.round().await {
                Ok(()) => return Ok(()),
                Err(error) if self.call.is_finished() => return Err(error),
                Err(error @ Error::Unreachable { .. }) if !pool.is_login_rejected() => error,
                Err(error @ (Error::NotStarted { .. } | Error::MayBeApplied { .. })) => error,
                Err(error) => return Err(error),
            };
            let now = self.now();
            let next = self.call.retry_at(&mut pool.retry(), now);
            if next == Err(NoRetry::EmptyBudget) {
                error.note_empty_budget();
            }
            // A dropped timer releases its waits: the client is being dropped.
            let _ = pool.timer.wait_until(next.or(Err(error))?).await;
        }
    }

    /// Sends attempts until the call is finished, or the next attempt needs a pause.
    async fn round(&mut self) -> Result<()> {
        let mut step = Step::Start;
        loop {
            match step {
                Step::Done => return Ok(()),
                Step::Retry => return Err(Error::of(&self.call.failure())),
                Step::Start => {
                    let preferred = self.preferred.take();
                    self.start(preferred).await?;
                }
                Step::Send(_) | Step::Wait => {}
            }
            match self.next_ending().await {
                Some((flight, ending)) => self.receive(&flight, ending),
                None => self.fail_over()?,
            }
            step = self.step();
        }
    }

    /// Takes the next step, and sends its attempt if it names a route.
    fn step(&mut self) -> Step {
        let pool = &self.client.pool;
        while !self.call.is_finished() {
            let (mut state, now) = (pool.lock(), self.now());
            if now >= self.spec.deadline && !self.flights.is_empty() {
                // Their connections time them out. If this future is polled late, they may have replies already.
                return Step::Wait;
            }
            let (routes, mut links) =
                pool.routes(&mut state, self.spec.token, self.spec.request, now);
            let step = self.call.step(&mut state.hedger, &routes, now);
            let Step::Send(index) = step else { return step };
            let chosen = pool.chosen(&mut state, links.swap_remove(index), self.spec.kind, now);
            let plan = self.plan(&mut state, &chosen, now);
            drop(state);
            let plan = plan.filter(|_| check_feature(self.spec.request, &chosen.link).is_ok());
            if plan.is_some_and(|plan| self.send(plan, &chosen).is_ok()) {
                return step;
            }
        }
        Step::Done
    }

    /// Waits for the end of an attempt. Returns `None` at the next alarm.
    async fn next_ending(&mut self) -> Option<(Flight, Ending)> {
        let pool = &self.client.pool;
        let hedge_at = self.call.wake_at().filter(|_| self.now() < self.spec.deadline);
        let next = self.flights.iter().map(|it| it.alarm).chain(hedge_at).min();
        let mut alarm = next.filter(|_| pool.is_many()).map(|at| pool.timer.alarm(at));
        std::future::poll_fn(|context| {
            for at in 0..self.flights.len() {
                if let Poll::Ready(ending) = Pin::new(&mut self.flights[at].receiver).poll(context)
                {
                    return Poll::Ready(Some((self.flights.swap_remove(at), ending)));
                }
            }
            match alarm.as_mut().map(|alarm| Pin::new(alarm).poll(context)) {
                Some(Poll::Ready(Ok(()))) => Poll::Ready(None),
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

    /// Reports the overdue attempts to the failure detector, and leaves nodes that are down. Unlike a hedge, that attempt
    /// may go to any node, at any consistency level.
    fn fail_over(&mut self) -> Result<()> {
        let (pool, now, spec) = (&self.client.pool, self.now(), self.spec);
        for flight in self.flights.iter_mut().filter(|it| it.alarm <= now) {
            let may_wait = now.nanos_since(flight.sent) < spec.request.wait_nanos();
            let probe_at =
                may_wait.then(|| flight.link.received_at().after_nanos(FEED_SILENCE_NANOS));
            if let Some(alarm) = probe_at.filter(|at| now < *at) {
                (flight.alarm, flight.is_overdue) = (alarm, false);
                continue;
            }
            let overdue = pool.overdue(flight.node, &flight.link, flight.kind, flight.sent);
            (flight.alarm, flight.is_overdue) =
                (now.after_nanos(overdue.must_recheck), overdue.elsewhere);
        }
        // A request without a token is meant for one node.
        if self.flights.iter().all(|it| it.is_overdue)
            && self.flights.len() < FLIGHTS_MAX
            && spec.token.is_some()
            && self.call.may_send()
            && let Some(chosen) = pool.choose(
                spec.token,
                spec.kind,
                &Vec::from_iter(self.call.tried()),
                Need::Another,
            )
            && check_feature(spec.request, &chosen.link).is_ok()
        {
            if self.is_bound {
                self.finish();
                return Err(Error::not_started(Status::UNAVAILABLE, "the node is down"));
            }
            let plan = self.plan(&mut pool.lock(), &chosen, now);
            // A feed does not use the budget.
            let is_free = matches!(spec.request, Outgoing::Changes(_));
            let _ = plan
                .filter(|_| is_free || pool.retry().take())
                .map(|plan| self.send(plan, &chosen));
        }
        Ok(())
    }

    fn receive(&mut self, flight: &Flight, ending: Ending) {
        let (pool, now) = (&self.client.pool, self.now());
        let unknown = |what| Answer::failure(Status::MAY_BE_APPLIED, what);
        let reply = match ending {
            Ok(Ok(answer)) if self.is_behind(&answer) => {
                pool.behind(flight.node);
                self.stale = Some(answer);
                // If three nodes have not seen the version, it may not exist.
                self.call.limit_retries();
                let what = "the node has not seen the specified version";
                Answer::failure(Status::STALE_UNAVAILABLE, what)
            }
            Ok(Ok(answer)) => answer,
            Ok(Err(Ended::TimedOut)) => unknown("no response before the deadline"),
            Ok(Err(Ended::Lost)) | Err(oneshot::Canceled) => {
                pool.lost(flight.node);
                unknown("the connection was lost before the response")
            }
        };
        if reply.status == Status::RATE_LIMITED {
            pool.counters.rate_limited.add(1);
        }
        self.last_node = Some(flight.node);
        let mut state = pool.lock();
        if reply.status.class() == Class::Answered && pool.is_many() {
            let health = &mut state.watch(flight.node, now, &pool.options).health;
            health.answered(now, self.spec.kind, flight.sent);
        }
        // A node accepts no writes until its clock is correct.
        if self.call.receive(&mut state.hedger, flight.number, reply, now) && pool.is_many() {
            state.watch(flight.node, now, &pool.options).health.behind(now);
        }
    }

    /// Whether a node has found a condition false because it has not received the named version yet: the version of a
    /// key never decreases.
    fn is_behind(&self, answer: &Answer) -> bool {
        if answer.status != Status::CONDITION_FALSE
            || self.spec.subject == Subject::Keys(Mode::Linearizable)
        {
            return false;
        }
        let Outgoing::Operation(
            Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }),
        ) = self.spec.request
        else {
            return false;
        };
        let (Condition::IfVersion(named), Ok(info)) =
            (options.condition, decode_write(&answer.body))
        else {
            return false;
        };
        let live = info.version;
        self.client.pool.is_many() && live != Version::default() && live.timestamp < named.timestamp
    }

    fn conclude(&mut self, outcome: Result<()>) -> Result<Answer> {
        self.finish();
        let pool = &self.client.pool;
        let error = match outcome {
            Err(error) if !self.call.has_entry_results() => error,
            _ => match self.call.take_answer() {
                answer if answer.status.class() == Class::Answered => {
                    let time_us = match self.spec.request {
                        Outgoing::Changes(_) => &pool.counters.feed_us,
                        _ => &pool.counters.answered_us,
                    };
                    time_us.add(self.now().nanos_since(self.began) / 1000);
                    pool.retry().succeeded();
                    self.call.node_to_avoid().into_iter().for_each(|node| pool.behind(node));
                    // The nodes of unanswered attempts become doubtful, and are probed.
                    for flight in &self.flights {
                        pool.overdue(flight.node, &flight.link, Kind::Long, flight.sent);
                    }
                    return Ok(answer);
                }
                answer => error_of(answer.status, &answer.body),
            },
        };
        match error {
            // Earlier releases report "may be applied" when a read times out between nodes.
            _ if !self.call.has_effect() => Err(error.for_read()),
            _ if !self.call.is_uncertain() => self.stale.take().ok_or(error),
            Error::MayBeApplied { .. } => Err(error),
            // "Not started" holds only for the last attempt.
            _ => Err(error.after_unknown_attempt()),
        }
    }

    fn finish(&mut self) {
        if !self.call.is_finished()
            && let Some(mut state) = self.client.pool.lock_for_drop()
        {
            self.call.finish(&mut state.hedger, self.now());
        }
    }
}

/// The error in a reply that is no answer.
pub(super) fn error_of(status: Status, body: &[u8]) -> Error {
    decode_failure(status, body).map_or_else(|it| Error::may_be_applied(it.0), |it| Error::of(&it))
}

impl Drop for Race<'_> {
    fn drop(&mut self) {
        self.finish();
    }
}
