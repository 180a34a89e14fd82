//! Runs an operation, a batch or a page on nodes that offer the feature `HEDGE`: carries out the steps of a [`Call`].
//!
//! Invariant: every call is finished, also if its future is dropped, which frees its idempotency keys and raises the
//! client's floor. The pauses and the budget of retries, and the detection of nodes that are down, are those of `race.rs`.

use std::pin::pin;
use std::sync::{Arc, Weak};

use annulus_model::{Instant, OriginId, Token};
use annulus_wire::hello::Mode;
use annulus_wire::status::{Class, Status};
use futures_channel::oneshot;

use super::{
    Attempts, Event, InFlightAttempt, LAGGING, LOST, RequestSpec, TIMED_OUT, error_of, too_big,
};
use crate::client::choice::Need;
use crate::client::health::Kind;
use crate::client::link::{Ended, Link, Outcome};
use crate::client::metrics::request_span;
use crate::client::nodes::Chosen;
use crate::client::pool::State;
use crate::client::types::{Error, Result};
use crate::client::{Client, Effect};
use crate::client_connection::Unsent;
use crate::hedging::{Answer, Call, Destination, Plan, Step};

struct HedgedRequest<'a> {
    client: &'a Client,
    spec: &'a RequestSpec<'a>,
    token: Token,
    call: Call<Weak<Link>>,
    tries: Attempts,
}

impl Client {
    /// As [`Client::settle`]. The writes of the request get their idempotency keys and bounds here.
    pub(in crate::client) async fn settle_hedged(
        &self,
        spec: &RequestSpec<'_>,
        mode: Mode,
    ) -> Result<Answer> {
        let mut request = HedgedRequest {
            client: self,
            spec,
            token: spec.token.expect("operations and pages have a token"),
            call: Call::new(spec.request, mode, spec.deadline),
            tries: Attempts { span: request_span(spec.request.opcode()), ..Attempts::default() },
        };
        let outcome = request.run().await;
        let result = request.conclude(outcome);
        self.count_request(&mut request.tries, &result);
        result
    }

    /// Sends a get or a page, and waits for its answer.
    pub(in crate::client) async fn settle_read(
        &self,
        spec: &RequestSpec<'_>,
        mode: Mode,
    ) -> Result<Answer> {
        match self.pool.is_hedging() {
            true => self.settle_hedged(spec, mode).await,
            false => self.settle(spec, Attempts::default()).await,
        }
    }
}

impl HedgedRequest<'_> {
    fn now(&self) -> Instant {
        self.client.pool.timer.clock.now()
    }

    /// Returns the last error if the retries end before the call does.
    async fn run(&mut self) -> Result<()> {
        // The call requests a retry only if that is safe.
        let (client, repeatable) =
            (self.client, RequestSpec { effect: Effect::Once, ..*self.spec });
        loop {
            let Err(mut error) = self.round().await else { return Ok(()) };
            let Some(until) = client.next_round(&repeatable, &mut self.tries, &mut error) else {
                return Err(error);
            };
            // A dropped timer releases its waits: the client is being dropped.
            let _ = client.pool.timer.wait_until(until).await;
            self.tries.rounds += 1;
        }
    }

    /// Sends attempts until the call is finished, or the next attempt needs a pause.
    async fn round(&mut self) -> Result<()> {
        let mut step = Step::Start;
        loop {
            match step {
                Step::Done => return Ok(()),
                Step::Retry => return Err(Error::of(&self.call.failure())),
                Step::Start => self.start().await?,
                Step::Send(_) | Step::Wait => {}
            }
            self.tries.hedge_at = self.call.wake_at().filter(|_| self.now() < self.spec.deadline);
            match self.client.event(&mut self.tries).await {
                Event::Ended(flight, outcome) => self.receive(&flight, outcome),
                Event::Alarm => self.fail_over(),
            }
            step = self.step();
        }
    }

    /// Takes the next step, and sends its attempt if it names a route.
    fn step(&mut self) -> Step {
        let pool = &self.client.pool;
        while !self.call.is_finished() {
            let (mut state, now) = (pool.lock(), self.now());
            if now >= self.spec.deadline && !self.tries.flights.is_empty() {
                // Their connections time them out. If this future is polled late, they may have replies already.
                return Step::Wait;
            }
            let (routes, mut links) = pool.routes(&mut state, self.token, self.spec.request, now);
            let step = self.call.step(&mut state.hedger, &routes, now);
            let Step::Send(index) = step else { return step };
            let chosen = pool.chosen(&mut state, links.swap_remove(index), self.spec.kind, now);
            let plan = self.plan(&mut state, &chosen, now);
            drop(state);
            if plan.is_some_and(|plan| self.send(plan, &chosen).is_ok()) {
                return step;
            }
        }
        Step::Done
    }

    /// Sends an attempt, after waiting for a connection and for room. On errors nothing was sent.
    async fn start(&mut self) -> Result<()> {
        let (client, spec) = (self.client, self.spec);
        let tried: Vec<OriginId> = self.call.tried().collect();
        let (mut required, mut has_reconnected) = (None, false);
        loop {
            if spec.depends_on_replica() && client.pool.is_many() {
                required = client.first_healthy_replica(spec, &tried).await?;
            }
            let Some((chosen, plan)) = self.choose(required.take(), &tried) else {
                if std::mem::replace(&mut has_reconnected, true) {
                    return Err(Error::Unreachable { what: "the connection was lost".to_owned() });
                }
                client.reconnect(spec.deadline).await?;
                continue;
            };
            has_reconnected = false;
            let Some(plan) = plan else {
                return Err(Error::not_started(
                    Status::UNAVAILABLE,
                    "no reachable node can repeat the write",
                ));
            };
            spec.check_feature(&chosen.link)?;
            match self.send(plan, &chosen) {
                Ok(()) => return Ok(()),
                Err(Unsent::WindowFull) => required = self.wait_for_room(&chosen).await?,
                Err(Unsent::TooBig { limit }) => return Err(too_big(limit)),
                // The next choice excludes it.
                Err(Unsent::Closing | Unsent::NotOpen) => {}
            }
        }
    }

    fn choose(
        &mut self,
        required: Option<Chosen>,
        tried: &[OriginId],
    ) -> Option<(Chosen, Option<Plan>)> {
        let (pool, kind) = (&self.client.pool, self.spec.kind);
        let (state, now) = (&mut *pool.lock(), self.now());
        let mut chosen = required;
        if (state.hedger.has_slow_shards(now) || self.call.has_unavailable_node())
            && chosen.is_none()
        {
            let (routes, mut links) = pool.routes(state, self.token, self.spec.request, now);
            let index = self.call.choose(&mut state.hedger, &routes, now);
            chosen = index.map(|index| pool.chosen(state, links.swap_remove(index), kind, now));
        }
        let chosen = chosen
            .or_else(|| pool.choose_in(state, Some(self.token), kind, tried, Need::Best, now))?;
        let plan = self.plan(state, &chosen, now);
        Some((chosen, plan))
    }

    /// Keeps its place in the queue of a full connection, unless it returns another replica that has room.
    async fn wait_for_room(&self, full: &Chosen) -> Result<Option<Chosen>> {
        let (client, pool) = (self.client, &self.client.pool);
        let mut room = pin!(async { Ok(client.wait_for_room(self.spec, full).await) });
        let mut delay = self.call.delay_nanos();
        while let Some(nanos) = delay.filter(|it| self.now().after_nanos(*it) < self.spec.deadline)
        {
            if let Some(result) = client.within(self.now().after_nanos(nanos), &mut room).await {
                return result.map(|()| None);
            }
            let (state, now) = (&mut *pool.lock(), self.now());
            let (routes, mut links) = pool.routes(state, self.token, self.spec.request, now);
            if let Some(index) = self.call.divert(&mut state.hedger, &routes, full.node, now) {
                let chosen = pool.chosen(state, links.swap_remove(index), self.spec.kind, now);
                return Ok(Some(Chosen { is_diverted: true, ..chosen }));
            }
            delay = nanos.checked_mul(2);
        }
        room.await.unwrap_or(Ok(())).map(|()| None)
    }

    fn plan(&mut self, state: &mut State, chosen: &Chosen, now: Instant) -> Option<Plan> {
        let pool = &self.client.pool;
        let first = state.routes.replicas(self.token).first().map(|it| it.node);
        let skipped = first.filter(|first| *first != chosen.node);
        let is_first_impaired = chosen.is_diverted
            || skipped.is_some_and(|it| !pool.is_near_and_healthy(state, it, now));
        // A node whose idle connection was lost is skipped before it counts as down.
        if !state.probed.is_empty() || skipped.is_some_and(|it| state.slots.is_pinned(it)) {
            state.hedger.note_down(now);
        }
        let has_feature = pool.negotiate_hedging(&chosen.link, now);
        let replicas = state.routes.replicas(self.token);
        let destination =
            Destination { node: chosen.node, has_feature, replicas, is_first_impaired };
        self.call.plan(&mut state.hedger, destination, now)
    }

    fn send(&mut self, plan: Plan, chosen: &Chosen) -> std::result::Result<(), Unsent> {
        let mut buffer = Vec::new();
        let request = &self.call.request(&plan, self.spec.request, &mut buffer);
        let mut flight =
            self.client.send(&RequestSpec { request, ..*self.spec }, chosen, plan.frame_flags())?;
        if self.call.may_take(chosen.bound) {
            // The bound follows all requests to the node, and most of them may be faster than this one.
            flight.kind = Kind::Long;
        }
        flight.number =
            self.call.note_sent(plan, Arc::downgrade(&chosen.link), flight.id, flight.sent);
        if flight.number == 0 {
            self.tries.began = flight.sent;
        }
        self.tries.count += 1;
        self.tries.flights.push(flight);
        Ok(())
    }

    /// Leaves nodes that are down. Unlike a hedge, this attempt may go to any node, at any consistency level.
    fn fail_over(&mut self) {
        let (pool, now) = (&self.client.pool, self.now());
        if !self.client.are_all_overdue(&mut self.tries, now) || !self.call.may_send() {
            return;
        }
        let tried: Vec<OriginId> = self.call.tried().collect();
        if self.tries.flights.len() < super::FLIGHTS_MAX
            && let Some(chosen) =
                pool.choose(self.spec.token, self.spec.kind, &tried, Need::Another)
        {
            let plan = self.plan(&mut pool.lock(), &chosen, now);
            let _ = plan.filter(|_| pool.retry().take()).map(|plan| self.send(plan, &chosen));
        }
    }

    fn receive(
        &mut self,
        flight: &InFlightAttempt,
        outcome: std::result::Result<Outcome, oneshot::Canceled>,
    ) {
        let (client, pool, now) = (self.client, &self.client.pool, self.now());
        let reply = match outcome {
            Ok(Ok(answer)) if client.is_behind(self.spec, &answer) => {
                pool.behind(flight.node);
                self.tries.stale = Some(answer);
                Answer::failure(Status::STALE_UNAVAILABLE, LAGGING)
            }
            Ok(Ok(answer)) => answer,
            Ok(Err(Ended::TimedOut)) => Answer::failure(Status::MAY_BE_APPLIED, TIMED_OUT),
            Ok(Err(Ended::Lost)) | Err(oneshot::Canceled) => {
                pool.lost(flight.node);
                Answer::failure(Status::MAY_BE_APPLIED, LOST)
            }
        };
        client.note_status(flight.node, reply.status);
        self.tries.last_node = Some(flight.node);
        self.tries.window.note_attempt(flight.sent, now);
        let mut state = pool.lock();
        if reply.status.class() == Class::Answered && pool.is_many() {
            state.watch(flight.node, now, &pool.options).health.answered(
                now,
                self.spec.kind,
                flight.sent,
            );
        }
        self.call.receive(&mut state.hedger, flight.number, reply, now);
    }

    fn conclude(&mut self, outcome: Result<()>) -> Result<Answer> {
        self.finish();
        let pool = &self.client.pool;
        let error = match outcome {
            Err(error) if !self.call.has_entry_results() => error,
            _ => match self.call.take_answer() {
                answer if answer.status.class() == Class::Answered => {
                    pool.counters.answered_us.add(self.now().nanos_since(self.tries.began) / 1000);
                    pool.retry().succeeded();
                    self.call.node_to_avoid().into_iter().for_each(|node| pool.behind(node));
                    self.client.leave(&self.tries);
                    return Ok(answer);
                }
                answer => error_of(&answer),
            },
        };
        self.tries.unsure = self.call.is_uncertain();
        self.tries.give_up(self.spec.own_error(error))
    }

    fn finish(&mut self) {
        if !self.call.is_finished()
            && let Some(mut state) = self.client.pool.lock_for_drop()
        {
            self.call.finish(&mut state.hedger, self.now());
        }
    }
}

impl Drop for HedgedRequest<'_> {
    fn drop(&mut self) {
        self.finish();
    }
}
