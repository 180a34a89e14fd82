//! Chooses the connection of an attempt, waits for it and for room in its window, and sends the attempt.
//!
//! Invariant: after an error of [`Race::start`], nothing was sent.

use std::sync::Arc;

use annulus_model::{Instant, OriginId};
use annulus_wire::changes::{ChangesRequest, MAJORITY};
use annulus_wire::hello::{FEATURE_ADD, FEATURE_ONCE, FEATURE_WATCH};
use annulus_wire::internal::{Watch, WatchKind};
use annulus_wire::operation::Operation;
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;

use super::{FEED_SILENCE_NANOS, Flight, Race};
use crate::client::choice::Need;
use crate::client::health::Kind;
use crate::client::link::Link;
use crate::client::nodes::Chosen;
use crate::client::pool::State;
use crate::client::slots::Pooled as _;
use crate::client::types::{Error, Result};
use crate::client_connection::Unsent;
use crate::hedging::{Destination, Plan};

impl Race<'_> {
    /// Sends an attempt while no other one is awaited, on the `preferred` connection if there is one.
    pub(super) async fn start(&mut self, mut preferred: Option<Chosen>) -> Result<()> {
        let (client, spec) = (self.client, self.spec);
        let tried: Vec<OriginId> = self.call.tried().collect();
        let mut has_reconnected = false;
        loop {
            if self.call.is_pinned() && client.pool.is_many() {
                preferred = client.first_healthy_replica(spec, &tried).await?;
            }
            let Some((chosen, plan)) = self.choose(preferred.take(), &tried) else {
                if std::mem::replace(&mut has_reconnected, true) {
                    return Err(Error::Unreachable { what: "the connection was lost".to_owned() });
                }
                client.reconnect(spec.deadline).await?;
                continue;
            };
            has_reconnected = false;
            let Some(plan) = plan else {
                let what = "no reachable node can repeat the write";
                return Err(Error::not_started(Status::UNAVAILABLE, what));
            };
            check_feature(spec.request, &chosen.link)?;
            match self.send(plan, &chosen) {
                Ok(()) => return Ok(()),
                Err(Unsent::WindowFull) => preferred = self.wait_for_room(&chosen).await?,
                Err(Unsent::TooBig { limit }) => {
                    let message = "request".to_owned();
                    return Err(Error::Refused { status: Status::TOO_BIG, detail: limit, message });
                }
                // The next choice excludes it.
                Err(Unsent::Closing | Unsent::NotOpen) => {}
            }
        }
    }

    fn choose(
        &mut self,
        mut chosen: Option<Chosen>,
        tried: &[OriginId],
    ) -> Option<(Chosen, Option<Plan>)> {
        let (pool, spec) = (&self.client.pool, self.spec);
        let (state, now) = (&mut *pool.lock(), self.now());
        let unavailable = self.call.unavailable_node();
        if (state.hedger.has_slow_shards(now) || unavailable.is_some()) && chosen.is_none() {
            let (routes, mut links) = pool.routes(state, spec.token, spec.request, now);
            let index = self.call.choose(&mut state.hedger, &routes, now);
            // A node that is no replica may still reach the others.
            let index = index.filter(|at| Some(routes[*at].replica.node) != unavailable);
            chosen = index.map(|at| pool.chosen(state, links.swap_remove(at), spec.kind, now));
        }
        let chosen = chosen
            .or_else(|| pool.choose_in(state, spec.token, spec.kind, tried, Need::Best, now))?;
        let plan = self.plan(state, &chosen, now);
        Some((chosen, plan))
    }

    /// Waits until a full connection may have room, or its node is down. The request keeps its place in that connection's
    /// queue, unless another replica that has room is returned.
    async fn wait_for_room(&self, full: &Chosen) -> Result<Option<Chosen>> {
        let (client, pool, spec) = (self.client, &self.client.pool, self.spec);
        let mut room = full.link.wait_for_room(spec.request, spec.deadline);
        let (mut since, mut read_count) = (self.now(), full.link.read_count());
        let mut delay_nanos = self.call.delay_nanos();
        let mut divert_at = delay_nanos.map(|it| since.after_nanos(it));
        loop {
            let check_at = since.after_nanos(full.bound);
            let alarms = divert_at.into_iter().chain([check_at]).filter(|_| pool.is_many());
            let until = alarms.fold(spec.deadline, Instant::min);
            let (is_woken, now) = (client.within(until, &mut room).await.is_some(), self.now());
            if now >= spec.deadline {
                let what = "the server did not accept the request before the deadline";
                return Err(Error::not_started(Status::BUSY, what));
            }
            if is_woken || !full.link.is_usable() {
                return Ok(None);
            }
            if now >= check_at {
                // The calls whose requests fill the window may have ended, and then report no overdue reply.
                if full.link.read_count() == read_count {
                    pool.overdue(full.node, &full.link, spec.kind, since);
                }
                if !pool.is_healthy(full.node) {
                    return Ok(None);
                }
                (since, read_count) = (now, full.link.read_count());
            }
            if divert_at.is_some_and(|at| at <= now) {
                let state = &mut *pool.lock();
                let (routes, mut links) = pool.routes(state, spec.token, spec.request, now);
                if let Some(index) = self.call.divert(&mut state.hedger, &routes, full.node, now) {
                    let chosen = pool.chosen(state, links.swap_remove(index), spec.kind, now);
                    return Ok(Some(Chosen { is_diverted: true, ..chosen }));
                }
                delay_nanos = delay_nanos.and_then(|it| it.checked_mul(2));
                divert_at = delay_nanos.map(|it| now.after_nanos(it));
            }
        }
    }

    pub(super) fn plan(
        &mut self,
        state: &mut State,
        chosen: &Chosen,
        now: Instant,
    ) -> Option<Plan> {
        let (pool, token) = (&self.client.pool, self.spec.token);
        let first = token.and_then(|it| state.routes.replicas(it).first()).map(|it| it.node);
        let skipped = first.filter(|first| *first != chosen.node);
        let is_first_impaired = chosen.is_diverted
            || skipped.is_some_and(|it| !pool.is_near_and_healthy(state, it, now));
        // A node whose idle connection was lost is skipped before it counts as down.
        if !state.probed.is_empty() || skipped.is_some_and(|it| state.slots.is_pinned(it)) {
            state.hedger.note_down(now);
        }
        let destination = Destination {
            node: chosen.node,
            has_feature: pool.negotiate_features(&chosen.link, now),
            has_idempotency_keys: chosen.link.features & FEATURE_ONCE != 0
                && (chosen.link.is_coordinating() || !is_add(self.spec.request)),
            replicas: token.map_or(&[], |it| state.routes.replicas(it)),
            is_first_impaired,
        };
        self.call.plan(&mut state.hedger, destination, now)
    }

    pub(super) fn send(&mut self, plan: Plan, chosen: &Chosen) -> std::result::Result<(), Unsent> {
        let (mut buffer, spec, sent) = (Vec::new(), self.spec, self.now());
        let request = &self.call.request(&plan, spec.request, &mut buffer);
        let (flags, flush) = (plan.frame_flags(), self.client.flush);
        let (id, receiver) =
            chosen.link.send_with_id(spec.deadline, chosen.known, flags, request, flush)?;
        self.flights.push(Flight {
            receiver,
            link: Arc::clone(&chosen.link),
            node: chosen.node,
            number: self.call.note_sent(plan, Arc::downgrade(&chosen.link), id, sent),
            sent,
            alarm: sent
                .after_nanos(chosen.bound)
                .after_nanos(request.wait_nanos().min(FEED_SILENCE_NANOS)),
            is_overdue: false,
            // The bound follows all requests to the node, and most of them may be faster than this one.
            kind: if self.call.may_take(chosen.bound) { Kind::Long } else { spec.kind },
        });
        if self.sent_count == 0 {
            self.began = sent;
        }
        self.sent_count += 1;
        Ok(())
    }
}

fn is_add(request: &Outgoing<'_>) -> bool {
    matches!(request, Outgoing::Operation(Operation::Put(put)) if put.delta().is_some())
}

/// Refuses an ADD, a WATCH or a feed with a majority if the connection lacks its feature.
pub(super) fn check_feature(request: &Outgoing<'_>, link: &Link) -> Result<()> {
    let (is_supported, call) = match request {
        _ if is_add(request) => (link.features & FEATURE_ADD != 0, "add"),
        Outgoing::Changes(body) if Watch::is_watch(body) => {
            let is_plain = || Watch::decode(body, 0).is_ok_and(|it| it.kind == WatchKind::Plain);
            (link.features & FEATURE_WATCH != 0 && (link.is_coordinating() || is_plain()), "watch")
        }
        Outgoing::Changes(body) if !link.is_coordinating() => {
            (!ChangesRequest::decode(body).is_ok_and(|it| it.flags & MAJORITY != 0), "changes")
        }
        _ => return Ok(()),
    };
    if is_supported {
        return Ok(());
    }
    let message =
        format!("node {} runs a release without `{call}`; upgrade the cluster", link.node().0);
    Err(Error::Refused { status: Status::UNSUPPORTED, detail: 0, message })
}
