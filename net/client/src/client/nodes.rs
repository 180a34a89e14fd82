//! Chooses the connection of each request, and tracks the health of the nodes: a part of the pool.
//!
//! Invariants: a node with overdue answers gets no new requests while another one answers; it is
//! probed by one PING, or one connection attempt, at a time; with a single node none of this
//! happens. While nodes are healthy, the cost of a request or a tick does not depend on their number.
//! The decisions are in `health.rs` and `choice.rs`.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_model::{Instant, OriginId, Token};
use annulus_wire::hello::{FEATURE_MAP, Hello, Replica};
use annulus_wire::request::Outgoing;
use futures_channel::oneshot;

use super::choice::{Candidate, Need, best};
use super::connect::{Backoff, Dialing};
use super::health::{Health, Kind, NodeState};
use super::link::{Ended, Flush, Link, Outcome};
use super::pool::{Pool, State};
use super::slots::{Detour, Pooled as _};
use super::timer::Ticked;
use super::types::ClientOptions;
use crate::hedging::Route;

/// A connection that does not answer a PING for this long is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum delay of a probe that is due, in nanoseconds.
const PROBE_DELAY: u64 = 2_000_000;

/// The health of a node, and the PING in flight to it.
pub(super) struct Watched {
    pub(super) health: Health,
    pub(super) backoff: Backoff,
    /// Where another node has last reached it, and whether the next attempt to connect goes there.
    pub(super) reported_ip: Option<IpAddr>,
    pub(super) uses_reported_ip: bool,
    ping: Option<Ping>,
    /// The connection on which an answer was overdue.
    via: Weak<Link>,
}

/// A PING in flight.
struct Ping {
    outcome: oneshot::Receiver<Outcome>,
    /// Keeps the connection open if it loses its slot. Otherwise the PING would fail, and with it the node.
    _link: Arc<Link>,
}

/// What to do about an overdue answer.
pub(crate) struct Overdue {
    /// The request should be sent to another node.
    pub(crate) elsewhere: bool,
    /// Nanoseconds after which to check again.
    pub(crate) must_recheck: u64,
}

/// A connection for a request, and what goes with it.
pub(crate) struct Chosen {
    pub(crate) link: Arc<Link>,
    pub(crate) node: OriginId,
    /// The hint of the map by which it was chosen; 0 if the node does not support hints.
    pub(crate) known: u16,
    /// Nanoseconds after which an answer is overdue.
    pub(crate) bound: u64,
    /// It was chosen because the window of a better connection stayed full.
    pub(crate) is_diverted: bool,
}

impl State {
    pub(super) fn watch(
        &mut self,
        node: OriginId,
        now: Instant,
        options: &ClientOptions,
    ) -> &mut Watched {
        self.watched.entry(node).or_insert_with(|| Watched {
            health: Health::new(now, options.suspect_after_min),
            backoff: Backoff::default(),
            reported_ip: None,
            uses_reported_ip: false,
            ping: None,
            via: Weak::new(),
        })
    }
}

impl Pool {
    /// The best connection for a token; `None` when there is none as `need` requires. Starts to
    /// open a better one in the background. Requests without a token go to the node of the last
    /// introduction: an operator may mean that one. `tried`: nodes that the request was already
    /// sent to.
    pub(crate) fn choose(
        &self,
        token: Option<Token>,
        kind: Kind,
        tried: &[OriginId],
        need: Need,
    ) -> Option<Chosen> {
        let now = self.timer.clock.now();
        self.choose_in(&mut self.lock(), token, kind, tried, need, now)
    }

    /// As [`Pool::choose`], under the caller's lock.
    pub(super) fn choose_in(
        &self,
        state: &mut State,
        token: Option<Token>,
        kind: Kind,
        tried: &[OriginId],
        need: Need,
        now: Instant,
    ) -> Option<Chosen> {
        let Some(token) = token else {
            let introduced = state.welcome.as_ref().and_then(|it| state.slots.link_to(it.node));
            let introduced = introduced.cloned().filter(|it| !state.is_withheld(it.node(), now));
            let link = introduced.or_else(|| self.any(state, &[], tried, need, now))?;
            return Some(self.chosen(state, link, kind, now));
        };
        self.connect_standby(state, now);
        let routes = Arc::clone(&state.routes);
        let replicas = routes.replicas(token);
        let usual = if tried.is_empty() { self.usual(state, replicas, now) } else { None };
        let link = usual.or_else(|| {
            self.improve(state, replicas, tried, now);
            self.any(state, replicas, tried, need, now)
        })?;
        Some(self.chosen(state, link, kind, now))
    }

    /// The replicas among which a call chooses, and their connections. Starts to open the missing ones.
    pub(super) fn routes(
        &self,
        state: &mut State,
        token: Option<Token>,
        request: &Outgoing<'_>,
        now: Instant,
    ) -> (Vec<Route>, Vec<Arc<Link>>) {
        let Some(token) = token else { return Default::default() };
        self.connect_standby(state, now);
        let map = Arc::clone(&state.routes);
        let route = |&replica: &Replica| {
            let node_state = state.watch(replica.node, now, &self.options).health.node_state(now);
            if node_state == NodeState::Silent
                || state.far.contains(&replica.node)
                || state.is_withheld(replica.node, now)
            {
                return None;
            }
            let link = self.link_for(state, replica, Detour::AnyNode, now).ok()?;
            self.negotiate_features(&link, now);
            Some((
                Route {
                    is_avoided: node_state == NodeState::Held,
                    ..link.route_to(replica, request)
                },
                link,
            ))
        };
        map.replicas(token).iter().filter_map(route).unzip()
    }

    /// Whether a connection has the feature `HEDGE`. One that is older than a feature of the cluster requests it again.
    pub(super) fn negotiate_features(&self, link: &Link, now: Instant) -> bool {
        let is_hedging = link.is_hedging();
        if link.lacks_any_of(&self.late_features)
            && link.features & FEATURE_MAP != 0
            && link.begin_negotiation(now)
        {
            let hello = Outgoing::Hello(Hello { wants: 0, ..self.hello() });
            let _ = link.send(
                self.timer.clock.after(self.options.connect_timeout),
                0,
                &hello,
                Flush::Writer,
            );
        }
        is_hedging
    }

    /// The route to a first replica that is healthy: directly, or through another shard or node.
    fn usual(&self, state: &mut State, replicas: &[Replica], now: Instant) -> Option<Arc<Link>> {
        let first = *replicas.first()?;
        if !self.is_near_and_healthy(state, first.node, now) {
            return None;
        }
        if let Ok(link) = self.link_for(state, first, Detour::AnyNode, now) {
            return Some(link);
        }
        if state.slots.is_pinned(first.node) {
            return None;
        }
        // The cluster has more nodes than the client has connections, so this is the normal case.
        // The same key keeps the same route, and no search through all nodes is needed.
        let State { slots, far, watched, .. } = state;
        let connected = replicas.iter().copied().filter(|it| slots.link_to(it.node).is_some());
        let others = slots.connected_from(first.node).map(|node| Replica { node, ..first });
        let through = connected.chain(others).find(|Replica { node, .. }| {
            let is_healthy = |it: &mut Watched| it.health.node_state(now) == NodeState::Healthy;
            !far.contains(node) && watched.get_mut(node).is_none_or(is_healthy)
        })?;
        slots.use_nearest(through, now).cloned()
    }

    /// A connection to the replica's shard, or else to another shard of its node, while the missing
    /// one is opened in the background. If the node has none, returns the state of that attempt.
    pub(super) fn link_for(
        &self,
        state: &mut State,
        replica: Replica,
        detour: Detour,
        now: Instant,
    ) -> Result<Arc<Link>, Dialing> {
        if let Some(link) = state.slots.use_exact(replica, now) {
            return Ok(Arc::clone(link));
        }
        let dialing = self.connect_shard(state, replica, detour, now);
        state.slots.use_nearest(replica, now).cloned().ok_or(dialing)
    }

    pub(super) fn is_near_and_healthy(
        &self,
        state: &mut State,
        node: OriginId,
        now: Instant,
    ) -> bool {
        !state.far.contains(&node)
            && state.watch(node, now, &self.options).health.node_state(now) == NodeState::Healthy
    }

    /// The best of all connected nodes.
    fn any(
        &self,
        state: &mut State,
        replicas: &[Replica],
        tried: &[OriginId],
        need: Need,
        now: Instant,
    ) -> Option<Arc<Link>> {
        state.turn = state.turn.wrapping_add(1);
        let mut candidates = Vec::new();
        for node in state.slots.connected_from(OriginId(0)).collect::<Vec<_>>() {
            let replica = replicas.iter().position(|replica| replica.node == node);
            let (is_far, tried) = (state.far.contains(&node), tried.contains(&node));
            let leave_after = self.options.leave_after;
            if is_far && leave_after.is_none() {
                continue;
            }
            let health = &mut state.watch(node, now, &self.options).health;
            let node_state = health.node_state(now);
            let is_gone = leave_after.is_some_and(|after| health.is_silent_for(now, after));
            candidates.push(Candidate { node, node_state, is_far, is_gone, replica, tried });
        }
        loop {
            let node =
                best(&candidates, need, state.turn).filter(|it| !state.is_withheld(*it, now))?;
            let replica = replicas.iter().find(|replica| replica.node == node).or(replicas.first());
            let shard = replica.map_or(0, |replica| replica.shard);
            if let Some(link) = state.slots.use_nearest(Replica { node, shard }, now) {
                return Some(Arc::clone(link));
            }
            // Its last connection was lost a moment ago.
            candidates.retain(|candidate| candidate.node != node);
        }
    }

    pub(super) fn chosen(
        &self,
        state: &mut State,
        link: Arc<Link>,
        kind: Kind,
        now: Instant,
    ) -> Chosen {
        let node = link.node();
        let follows = link.features & FEATURE_MAP != 0;
        let known = if follows { state.map_hint() } else { 0 };
        let bound = state.watch(node, now, &self.options).health.bound(kind);
        Chosen { link, node, known, bound, is_diverted: false }
    }

    /// Starts to connect to the shard that is best for the request. Nodes that are silent are left
    /// to their probes.
    fn improve(&self, state: &mut State, replicas: &[Replica], tried: &[OriginId], now: Instant) {
        let wanted = replicas.iter().copied().find(|replica| {
            let health = &mut state.watch(replica.node, now, &self.options).health;
            !tried.contains(&replica.node) && health.node_state(now) != NodeState::Silent
        });
        if let Some(wanted) = wanted {
            self.connect_shard(state, wanted, Detour::AnyNode, now);
        }
    }

    /// The answer of a node to a request sent at `sent` is overdue.
    pub(crate) fn overdue(
        &self,
        node: OriginId,
        link: &Arc<Link>,
        kind: Kind,
        sent: Instant,
    ) -> Overdue {
        let now = self.timer.clock.now();
        let mut state = self.lock();
        let watched = state.watch(node, now, &self.options);
        let health = &mut watched.health;
        let elsewhere = health.overdue(now, kind, sent);
        // By then a probe that begins now is overdue.
        let must_recheck = health.bound(Kind::Read) + PROBE_DELAY;
        if watched.health.next_probe().is_some_and(|at| at <= now) {
            watched.via = Arc::downgrade(link);
            self.timer.wake();
        }
        state.probed.insert(node);
        Overdue { elsewhere, must_recheck }
    }

    /// A connection to a node was lost.
    pub(crate) fn lost(&self, node: OriginId) {
        if self.is_many() {
            let now = self.timer.clock.now();
            let mut state = self.lock();
            state.watch(node, now, &self.options).health.lost(now);
            state.probed.insert(node);
            self.timer.wake();
        }
    }

    /// A node answered from stale data.
    pub(crate) fn behind(&self, node: OriginId) {
        let now = self.timer.clock.now();
        self.lock().watch(node, now, &self.options).health.behind(now);
    }

    /// Whether a node is considered healthy.
    pub(crate) fn is_healthy(&self, node: OriginId) -> bool {
        let now = self.timer.clock.now();
        let node_state = self.lock().watch(node, now, &self.options).health.node_state(now);
        node_state == NodeState::Healthy
    }

    /// Checks the PING in flight to a node, if there is one. Returns the connections to close.
    fn check_ping(state: &mut State, node: OriginId, now: Instant, random: u64) -> Vec<Arc<Link>> {
        let Some(watched) = state.watched.get_mut(&node) else { return Vec::new() };
        let outcome = match watched.ping.as_mut().map(|ping| ping.outcome.try_recv()) {
            None => return Vec::new(),
            Some(Ok(None)) => {
                watched.health.check_probe(now);
                return Vec::new();
            }
            Some(Ok(Some(outcome))) => outcome,
            Some(Err(oneshot::Canceled)) => Err(Ended::Lost),
        };
        watched.ping = None;
        if outcome.is_ok() {
            watched.health.probe_answered(now);
            return Vec::new();
        }
        watched.health.probe_failed(now, random);
        // TCP itself would give up only after a quarter of an hour.
        state.slots.take_links(node)
    }

    /// Sends a PING on a connection to a node, or starts to open one. Adds a connection to `ended` if it must be closed.
    fn probe(
        &self,
        state: &mut State,
        node: OriginId,
        now: Instant,
        random: u64,
        ended: &mut Vec<Arc<Link>>,
    ) {
        let doubted = state.watched.get(&node).and_then(|watched| watched.via.upgrade());
        let link =
            doubted.filter(|link| link.is_usable()).or_else(|| state.slots.link_to(node).cloned());
        let under_way = match link {
            Some(link) => {
                let deadline = self.timer.clock.after(PING_TIMEOUT);
                let sent = link.send(deadline, 0, &Outgoing::Ping(b"probe"), Flush::Writer).ok();
                let is_sent = sent.is_some();
                let watched = state.watch(node, now, &self.options);
                // Abandoned requests fill the window, so no PING can time out and close the connection.
                if !is_sent && !link.is_busy() && watched.health.is_silent_for(now, PING_TIMEOUT) {
                    ended.push(Arc::clone(&link));
                }
                watched.ping = sent.map(|outcome| Ping { outcome, _link: link });
                is_sent
            }
            None => match self.connect_node(state, node, now) {
                Dialing::InProgress => true,
                Dialing::Postponed => false,
                // Its requests go through other nodes, which know whether it is up.
                Dialing::NoRoom => {
                    state.watched.remove(&node);
                    return;
                }
            },
        };
        if !under_way {
            state.watch(node, now, &self.options).health.probe_failed(now, random);
        }
    }
}

impl Ticked for Pool {
    /// Continues the introduction, updates the map and the addresses, sends the probes that are due and checks those in flight.
    fn tick(&self, now: Instant) -> bool {
        self.continue_introduction(now);
        let mut waits = self.follow_map(now) | self.follow_addresses(now);
        if !self.is_many() {
            return waits;
        }
        let random = self.retry().random();
        let mut guard = self.lock();
        let state = &mut *guard;
        let (mut next, mut ended) = (None, Vec::new());
        for node in std::mem::take(&mut state.probed) {
            ended.extend(Pool::check_ping(state, node, now, random));
            if state.watch(node, now, &self.options).health.begin_probe(now) {
                self.probe(state, node, now, random, &mut ended);
            }
            let watched = state.watch(node, now, &self.options);
            waits |= watched.ping.is_some();
            next = next.into_iter().chain(watched.health.next_probe()).min();
            // An attempt to connect adds its node again if it fails.
            if watched.ping.is_some() || watched.health.next_probe().is_some() {
                state.probed.insert(node);
            }
        }
        drop(guard);
        // Outside the lock, because it wakes the tasks that wait for them.
        ended.iter().for_each(|link| link.end());
        if let Some(next) = next {
            self.timer.tick_at(next);
        }
        waits
    }
}
