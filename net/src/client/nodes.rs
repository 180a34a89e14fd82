//! Chooses the connection of each request, and tracks the health of the nodes: a part of the pool.
//!
//! Invariants: a node with overdue answers gets no new requests while another one answers; it is
//! probed by one PING, or one connection attempt, at a time; with a single node none of this
//! happens. The decisions are in `health.rs`, `hedge.rs` and `choice.rs`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_engine::model::{Instant, OriginId, PartitionId, Token};
use futures_channel::oneshot;

use super::choice::{Candidate, Need, best};
use super::health::{Health, Kind, NodeState};
use super::link::{Ended, Flush, Link, Outcome};
use super::pool::{Pool, State};
use super::timer::Ticked;
use super::types::ClientOptions;
use crate::wire::hello::{FEATURE_MAP, Replica};
use crate::wire::request::Outgoing;

/// A connection that does not answer a PING for this long is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum delay of a probe that is due, in nanoseconds.
const PROBE_DELAY: u64 = 2_000_000;

/// The health of a node, and the PING in flight to it.
pub(super) struct Watched {
    pub(super) health: Health,
    ping: Option<oneshot::Receiver<Outcome>>,
    /// The connection on which an answer was overdue.
    via: Weak<Link>,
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
    /// Nanoseconds after which to hedge a read, if hedges are on.
    pub(crate) hedge_after: Option<u64>,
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
            ping: None,
            via: Weak::new(),
        })
    }

    /// The replicas of a token, in order of preference.
    fn replicas(&self, token: Token) -> Option<Arc<[Replica]>> {
        let bits = u32::from(self.welcome.as_ref()?.partition_bits);
        let PartitionId(partition) = token.partition(bits);
        self.rows.get(partition as usize).cloned()
    }

    /// A usable connection to a shard.
    fn link(&self, replica: Replica) -> Option<Arc<Link>> {
        let link = self.slots.get(&(replica.node, replica.shard))?.link.as_ref()?;
        link.is_usable().then(|| Arc::clone(link))
    }

    /// A usable connection to a node, to any shard: each one forwards.
    pub(super) fn link_to(&self, node: OriginId) -> Option<Arc<Link>> {
        let slots = self.slots.range((node, 0)..=(node, u32::MAX));
        slots.filter_map(|(_, slot)| slot.link.as_ref()).find(|link| link.is_usable()).cloned()
    }

    fn nodes(&self) -> Vec<OriginId> {
        let mut nodes: Vec<OriginId> = self.slots.keys().map(|(node, _)| *node).collect();
        nodes.dedup();
        nodes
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
        let mut guard = self.lock();
        let state = &mut *guard;
        let Some(token) = token else {
            let introduced = state.welcome.as_ref().and_then(|it| state.link_to(it.node));
            let link = introduced.or_else(|| self.any(state, &[], tried, need, now))?;
            return Some(self.chosen(state, link, kind, now));
        };
        if !state.is_spread {
            state.is_spread = true;
            self.connect_to_all(state, now);
        }
        let row = state.replicas(token);
        let replicas: &[Replica] = row.as_deref().unwrap_or_default();
        if let Some(&replica) = replicas.first()
            && tried.is_empty()
            && !state.far.contains(&replica.node)
            && let Some(link) = state.link(replica)
            && state.watch(replica.node, now, &self.options).health.node_state(now)
                == NodeState::Healthy
        {
            return Some(self.chosen(state, link, kind, now));
        }
        self.improve(state, replicas, tried, now);
        let link = self.any(state, replicas, tried, need, now)?;
        Some(self.chosen(state, link, kind, now))
    }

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
        let mut links = Vec::new();
        for node in state.nodes() {
            let replica = replicas.iter().position(|replica| replica.node == node);
            let of_shard = replica.and_then(|at| state.link(replicas[at]));
            let Some(link) = of_shard.or_else(|| state.link_to(node)) else { continue };
            let (is_far, tried) = (state.far.contains(&node), tried.contains(&node));
            let leave_after = self.options.leave_after;
            if is_far && leave_after.is_none() {
                continue;
            }
            let health = &mut state.watch(node, now, &self.options).health;
            let node_state = health.node_state(now);
            let is_gone = leave_after.is_some_and(|after| health.is_silent_for(now, after));
            candidates.push(Candidate { node, node_state, is_far, is_gone, replica, tried });
            links.push(link);
        }
        let node = best(&candidates, need, state.turn)?;
        let at = candidates.iter().position(|candidate| candidate.node == node)?;
        Some(links.swap_remove(at))
    }

    fn chosen(&self, state: &mut State, link: Arc<Link>, kind: Kind, now: Instant) -> Chosen {
        let node = link.welcome.node;
        let follows = link.welcome.features & FEATURE_MAP != 0;
        let known = if follows { state.map_hint() } else { 0 };
        let bound = state.watch(node, now, &self.options).health.bound(kind);
        Chosen { link, node, known, bound, hedge_after: state.hedge.after() }
    }

    /// Starts to connect to the shard that is best for the request. Nodes that are silent are left
    /// to their probes.
    fn improve(&self, state: &mut State, replicas: &[Replica], tried: &[OriginId], now: Instant) {
        let wanted = replicas.iter().copied().find(|replica| {
            let health = &mut state.watch(replica.node, now, &self.options).health;
            !tried.contains(&replica.node) && health.node_state(now) != NodeState::Silent
        });
        if let Some(wanted) = wanted
            && state.link(wanted).is_none()
        {
            if let Some(slot) = state.slots.get_mut(&(wanted.node, wanted.shard)) {
                slot.link = None;
            }
            self.connect_slot(state, wanted, now);
        }
    }

    /// Starts to connect to each node without a connection, so that requests can fail over to any
    /// of them at once.
    fn connect_to_all(&self, state: &mut State, now: Instant) {
        let nodes: Vec<OriginId> = state.addresses.keys().copied().collect();
        for node in nodes {
            if state.link_to(node).is_none() {
                let shard = self.shard_of(state, node);
                self.connect_slot(state, Replica { node, shard }, now);
            }
        }
        let given = &self.options.addresses;
        if state.addresses.len() < given.len() {
            let known = |address: &&String| state.addresses.values().any(|it| it == *address);
            self.meet(given.iter().filter(|address| !known(address)).cloned().collect());
        }
    }

    /// A shard of a node; the choice differs between clients.
    fn shard_of(&self, state: &State, node: OriginId) -> u32 {
        let nodes = state.welcome.as_ref().map_or(&[][..], |welcome| &welcome.nodes);
        let count = nodes.iter().find(|it| it.id == node).map_or(1, |it| it.shard_count.max(1));
        u32::try_from(self.client_id % u64::from(count)).unwrap_or(0)
    }

    /// Records the answer of a node to a request sent at `sent`. `took`: for a read, nanoseconds
    /// since it began.
    pub(crate) fn answered(&self, node: OriginId, kind: Kind, sent: Instant, took: Option<u64>) {
        if self.is_many() {
            let now = self.timer.clock.now();
            let mut state = self.lock();
            state.watch(node, now, &self.options).health.answered(now, kind, sent);
            if let Some(took) = took {
                state.hedge.read(took);
            }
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
        Overdue { elsewhere, must_recheck }
    }

    /// A connection to a node was lost.
    pub(crate) fn lost(&self, node: OriginId) {
        if self.is_many() {
            let now = self.timer.clock.now();
            self.lock().watch(node, now, &self.options).health.lost(now);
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

    /// A server reported that it is busy: no hedges for a while.
    pub(crate) fn busy(&self) {
        let now = self.timer.clock.now();
        self.lock().hedge.busy(now);
    }

    /// Whether a hedge may be sent. If so, takes it from the budgets.
    pub(crate) fn take_hedge(&self) -> bool {
        let now = self.timer.clock.now();
        self.lock().hedge.take(now) && self.retry().take_spare()
    }

    /// Checks the PING in flight to a node, if there is one. Returns the connections to close.
    fn check_ping(state: &mut State, node: OriginId, now: Instant, random: u64) -> Vec<Arc<Link>> {
        let Some(watched) = state.watched.get_mut(&node) else { return Vec::new() };
        let outcome = match watched.ping.as_mut().map(oneshot::Receiver::try_recv) {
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
        let slots = state.slots.range_mut((node, 0)..=(node, u32::MAX));
        slots.filter_map(|(_, slot)| slot.link.take()).collect()
    }

    /// Sends a PING on a connection to a node, or starts to open one.
    fn probe(&self, state: &mut State, node: OriginId, now: Instant, random: u64) {
        let doubted = state.watched.get(&node).and_then(|watched| watched.via.upgrade());
        let link = doubted.filter(|link| link.is_usable()).or_else(|| state.link_to(node));
        let under_way = match link {
            Some(link) => {
                let deadline = self.timer.clock.after(PING_TIMEOUT);
                let sent = link.send(deadline, 0, &Outgoing::Ping(b"probe"), Flush::Writer).ok();
                let is_sent = sent.is_some();
                state.watch(node, now, &self.options).ping = sent;
                is_sent
            }
            None => {
                let shard = self.shard_of(state, node);
                self.connect_slot(state, Replica { node, shard }, now)
            }
        };
        if !under_way {
            state.watch(node, now, &self.options).health.probe_failed(now, random);
        }
    }
}

impl Ticked for Pool {
    /// Updates the map, sends the probes that are due and checks those in flight.
    fn tick(&self, now: Instant) -> bool {
        let mut waits = self.follow_map(now);
        if !self.is_many() {
            return waits;
        }
        let random = self.retry().random();
        let mut guard = self.lock();
        let state = &mut *guard;
        let nodes: Vec<OriginId> = state.watched.keys().copied().collect();
        let (mut next, mut ended) = (None, Vec::new());
        for node in nodes {
            ended.extend(Pool::check_ping(state, node, now, random));
            if state.watch(node, now, &self.options).health.begin_probe(now) {
                self.probe(state, node, now, random);
            }
            let watched = state.watch(node, now, &self.options);
            waits |= watched.ping.is_some();
            next = next.into_iter().chain(watched.health.next_probe()).min();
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
