//! Decides when the pool opens a connection, and installs the result. The dialer does the work.
//!
//! An *introduction* is a connection to any node that returns the full welcome, with the map.
//!
//! Invariants: at most one introduction at a time, and a pause after failed attempts to a node, so
//! that a node that recovers is not flooded. Attempts outside the slots are few: an introduction
//! starts one per quarter of their timeout, and [`IDENTIFICATIONS_MAX`] identify unlisted addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use annulus_model::{Instant, OriginId};
use annulus_wire::hello::{ANY_SHARD, Hello, Replica, want};
use futures_channel::oneshot;

use super::handshake::Opened;
use super::link::Link;
use super::pool::{Pool, State};
use super::slots::{Detour, Reservation};
use super::threads::{contain_panic, push_waiter};
use super::types::{Error, Result};

/// With more nodes than connections: most standby nodes in the client's data centre, and also in
/// the others together.
const STANDBY_MAX: usize = 16;
/// Most attempts at a time to addresses that no server listed.
const IDENTIFICATIONS_MAX: usize = 4;
/// Most failed addresses that an error lists.
const FAILURES_LISTED_MAX: usize = 16;
/// Bound of the pause after failed attempts to a node, in nanoseconds; doubles up to 2^7 times.
const PAUSE_NANOS: u64 = 50_000_000;

/// The attempts that have no slot, because their node is not known in advance.
#[derive(Default)]
pub(super) struct Discovery {
    introduction: Option<Introduction>,
    /// Identifies the latest introduction, so that late results of earlier ones are ignored.
    generation: u64,
    /// Addresses from the caller that are still to be identified.
    unidentified: Vec<String>,
    identifications: usize,
}

/// Tries addresses in turn; the next one also when the previous one takes long.
struct Introduction {
    waiting: Vec<oneshot::Sender<Result<()>>>,
    untried: std::vec::IntoIter<String>,
    in_progress: usize,
    /// When to try the next address.
    next_at: Instant,
    failures: Vec<String>,
}

/// The pause before a node is dialed again.
#[derive(Default)]
pub(super) struct Backoff {
    failures: u32,
    not_before: Instant,
}

/// The result of an attempt to start a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialing {
    InProgress,
    /// The node failed recently, or has no valid address.
    Postponed,
    /// The limit of connections is reached.
    NoRoom,
}

impl Backoff {
    /// Whether the last attempt has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failures > 0
    }
}

impl Introduction {
    fn error(&self) -> Error {
        let listed = self.failures.len().min(FAILURES_LISTED_MAX);
        let what = match (self.failures[..listed].join("; "), self.failures.len() - listed) {
            _ if listed == 0 => "no address was specified".to_owned(),
            (what, 0) => what,
            (what, more) => format!("{what}; and {more} more"),
        };
        Error::Unreachable { what }
    }

    /// Call it without the pool's lock, because it wakes tasks.
    fn finish(self, outcome: &Result<()>) {
        for sender in self.waiting {
            contain_panic(|| sender.send(outcome.clone()));
        }
    }
}

impl Pool {
    /// Waits for an introduction. Starts one if none is in progress.
    pub(crate) fn introduce(&self) -> oneshot::Receiver<Result<()>> {
        let (sender, receiver) = oneshot::channel();
        let now = self.timer.clock.now();
        let mut state = self.lock();
        if let Some(introduction) = &mut state.discovery.introduction {
            push_waiter(&mut introduction.waiting, sender);
            return receiver;
        }
        self.begin_introduction(&mut state, vec![sender], now);
        drop(state);
        self.continue_introduction(now);
        receiver
    }

    /// Abandons the attempts in progress, which have an earlier login, and starts them again. Call
    /// [`Pool::continue_introduction`] afterwards.
    pub(super) fn repeat_attempts(&self, state: &mut State, now: Instant) {
        if let Some(abandoned) = state.discovery.introduction.take() {
            self.begin_introduction(state, abandoned.waiting, now);
        }
        for wanted in state.slots.release_all() {
            self.connect_shard(state, wanted, Detour::SameNode, now);
        }
    }

    fn begin_introduction(
        &self,
        state: &mut State,
        waiting: Vec<oneshot::Sender<Result<()>>>,
        now: Instant,
    ) {
        let mut seen = BTreeSet::new();
        let listed = state.welcome.iter().flat_map(|it| &it.nodes).map(|node| &node.address);
        let addresses = self.options.addresses.iter().chain(listed.filter(|it| !it.is_empty()));
        let untried: Vec<String> = addresses.filter(|it| seen.insert(*it)).cloned().collect();
        state.discovery.generation += 1;
        state.discovery.introduction = Some(Introduction {
            waiting,
            untried: untried.into_iter(),
            in_progress: 0,
            next_at: now,
            failures: Vec::new(),
        });
    }

    /// Tries the next address if that is due, and fails the introduction when all have failed.
    pub(super) fn continue_introduction(&self, now: Instant) {
        let mut state = self.lock();
        let generation = state.discovery.generation;
        let Some(introduction) = &mut state.discovery.introduction else { return };
        while (introduction.next_at <= now || introduction.in_progress == 0)
            && let Some(address) = introduction.untried.next()
        {
            let dialed = address.clone();
            let done = move |pool: &Pool, opened| pool.introduced(generation, &dialed, opened);
            match self.dial(&address, None, ANY_SHARD, want::ALL, done) {
                Ok(()) => {
                    introduction.in_progress += 1;
                    introduction.next_at = self.timer.clock.after(self.options.connect_timeout / 4);
                }
                Err(error) => introduction.failures.push(format!("{address}: {error}")),
            }
        }
        if introduction.untried.len() > 0 {
            self.timer.tick_at(introduction.next_at);
        } else if let Some(failed) = state.discovery.introduction.take_if(|it| it.in_progress == 0)
        {
            drop(state);
            let error = self.check_open().err().unwrap_or_else(|| failed.error());
            failed.finish(&Err(error));
        }
    }

    fn introduced(&self, generation: u64, address: &str, opened: io::Result<Opened>) {
        let now = self.timer.clock.now();
        let mut state = self.lock();
        let is_latest = state.discovery.generation == generation;
        // Otherwise another address was faster, and this connection is dropped.
        let Some(mut introduction) = state.discovery.introduction.take_if(|_| is_latest) else {
            return;
        };
        match opened {
            Ok(opened) => {
                if self.options.addresses.iter().any(|given| given == address) {
                    state.reached.insert(opened.welcome.node, address.to_owned());
                }
                state.addresses.insert(opened.welcome.node, address.to_owned());
                state.slots.introducer = Some(opened.welcome.node);
                state.introduced(&opened.welcome, &self.options);
                self.note_many(&state);
                let unused = self.install(&mut state, opened);
                drop(state);
                drop(unused);
                introduction.finish(&self.check_open());
            }
            Err(error) => {
                introduction.in_progress -= 1;
                introduction.next_at = now;
                introduction.failures.push(format!("{address}: {error}"));
                state.discovery.introduction = Some(introduction);
                drop(state);
                self.continue_introduction(now);
            }
        }
    }

    /// Chooses the standby nodes and starts to connect to them, so that requests can fail over at
    /// once. These are all nodes if the limit allows it; otherwise each client chooses others. Does
    /// nothing if they were chosen for the current map.
    pub(super) fn connect_standby(&self, state: &mut State, now: Instant) {
        if std::mem::replace(&mut state.is_spread, true) {
            return;
        }
        let limit = self.connections_max();
        let count = if state.addresses.len() <= limit { limit } else { STANDBY_MAX.min(limit / 4) };
        let (far, near): (Vec<OriginId>, Vec<OriginId>) =
            state.addresses.keys().copied().partition(|node| state.far.contains(node));
        let chosen = [near, far].into_iter().flat_map(|nodes| {
            let first = usize::try_from(self.client_id % nodes.len().max(1) as u64).unwrap_or(0);
            let count = count.min(nodes.len());
            (0..count).map(move |at| nodes[(first + at * nodes.len() / count) % nodes.len()])
        });
        state.slots.standby = chosen.collect();
        for node in state.slots.standby.clone() {
            if state.slots.link_to(node).is_none() {
                self.connect_node(state, node, now);
            }
        }
        let given = &self.options.addresses;
        if state.addresses.len() < given.len() {
            let known: BTreeSet<&String> = state.addresses.values().collect();
            let unlisted = given.iter().rev().filter(|address| !known.contains(address));
            state.discovery.unidentified = unlisted.cloned().collect();
            self.identify(state);
        }
    }

    /// Connects to addresses from the caller that no server listed, to find out which nodes they
    /// belong to.
    fn identify(&self, state: &mut State) {
        while state.discovery.identifications < IDENTIFICATIONS_MAX
            && let Some(address) = state.discovery.unidentified.pop()
        {
            let dialed = address.clone();
            let done = move |pool: &Pool, opened| pool.identified(dialed, opened);
            state.discovery.identifications +=
                usize::from(self.dial(&address, None, ANY_SHARD, 0, done).is_ok());
        }
    }

    fn identified(&self, address: String, opened: io::Result<Opened>) {
        let mut state = self.lock();
        state.discovery.identifications -= 1;
        self.identify(&mut state);
        let Some(opened) = opened.ok().filter(|it| state.may_be_member(it.welcome.node)) else {
            return;
        };
        state.reached.insert(opened.welcome.node, address.clone());
        state.addresses.insert(opened.welcome.node, address);
        self.note_many(&state);
        let unused = self.install(&mut state, opened);
        drop(state);
        drop(unused);
    }

    /// Starts to connect to some shard of a node, unless an attempt is in progress. The shard
    /// differs between clients.
    pub(super) fn connect_node(&self, state: &mut State, node: OriginId, now: Instant) -> Dialing {
        if state.slots.is_connecting(node) {
            return Dialing::InProgress;
        }
        let nodes = state.welcome.as_ref().map_or(&[][..], |welcome| &welcome.nodes);
        let count = nodes.iter().find(|it| it.id == node).map_or(1, |it| it.shard_count.max(1));
        let shard = u32::try_from(self.client_id % u64::from(count)).unwrap_or(0);
        self.connect_shard(state, Replica { node, shard }, Detour::AnyNode, now)
    }

    /// Starts to connect to a shard, unless that is in progress, too soon, or exceeds the limit.
    pub(super) fn connect_shard(
        &self,
        state: &mut State,
        wanted: Replica,
        detour: Detour,
        now: Instant,
    ) -> Dialing {
        let is_too_soon = now < state.watch(wanted.node, now, &self.options).backoff.not_before;
        if is_too_soon || !state.addresses.contains_key(&wanted.node) {
            return Dialing::Postponed;
        }
        match state.slots.reserve(wanted, detour, now) {
            Reservation::Granted => {}
            Reservation::Redundant => return Dialing::InProgress,
            Reservation::NoRoom => return Dialing::NoRoom,
        }
        let (address, ip) = state.next_address(wanted.node).expect("the node has an address");
        let login_number = self.settings().login_number;
        let done = move |pool: &Pool, opened| pool.connected(wanted, ip, login_number, opened);
        if self.dial(address, ip, wanted.shard, 0, done).is_ok() {
            return Dialing::InProgress;
        }
        state.slots.release(wanted);
        self.connect_failed(state, wanted.node, ip, now);
        Dialing::Postponed
    }

    fn connected(
        &self,
        wanted: Replica,
        ip: Option<IpAddr>,
        login_number: u64,
        opened: io::Result<Opened>,
    ) {
        let now = self.timer.clock.now();
        let mut state = self.lock();
        if login_number != self.settings().login_number {
            // An attempt with the new login has taken over the slot.
            return;
        }
        state.slots.release(wanted);
        // Another node may have taken over the address.
        if !opened.as_ref().is_ok_and(|opened| opened.welcome.node == wanted.node) {
            self.connect_failed(&mut state, wanted.node, ip, now);
        }
        let unused = opened.map(|opened| self.install(&mut state, opened));
        let waiting = state.awaited.remove(&wanted.node).unwrap_or_default();
        let link = state.slots.link_to(wanted.node).cloned();
        drop(state);
        drop(unused);
        for sender in waiting {
            contain_panic(|| sender.send(link.clone()));
        }
    }

    /// Waits longer each time, with jitter, before the node is dialed again. Attempts that overlap
    /// count as one failure.
    fn connect_failed(&self, state: &mut State, node: OriginId, ip: Option<IpAddr>, now: Instant) {
        let random = self.retry().random();
        let is_last = !state.slots.is_connecting(node);
        let watched = state.watch(node, now, &self.options);
        let bound = PAUSE_NANOS << watched.backoff.failures.min(7);
        watched.backoff.not_before = now.after_nanos(random % bound);
        watched.backoff.failures += u32::from(is_last);
        self.counters.connect_failures.add(1);
        if self.is_many() {
            match is_last {
                true => watched.health.probe_failed(now, random),
                false => watched.health.lost(now),
            }
            state.probed.insert(node);
            self.timer.wake();
            self.check_addresses_soon(state, now, random);
        }
        if is_last {
            state.alternate_address(node, ip);
        }
    }

    /// Puts a new connection in its slot. Returns the connections that are no longer needed, to be dropped
    /// outside the lock.
    pub(super) fn install(&self, state: &mut State, opened: Opened) -> Vec<Arc<Link>> {
        if self.check_open().is_err() {
            return Vec::new();
        }
        let now = self.timer.clock.now();
        let welcome = &opened.welcome;
        let to = Replica { node: welcome.node, shard: welcome.shard };
        self.cluster.get_or_init(|| welcome.cluster);
        state.hedger.set_server_time(welcome.wall_us, now);
        state.hedger.note_connection(opened.connection.hedge_delay_us(), opened.handshake_nanos);
        self.note_features(welcome);
        let this = self.this.clone();
        let on_old_map = Box::new(move |node, known| {
            if let Some(pool) = this.upgrade() {
                pool.map_is_old(node, known);
            }
        });
        let this = self.this.clone();
        let on_denied = Box::new(move || {
            if let Some(pool) = this.upgrade() {
                pool.doubt_login();
            }
        });
        let link = Link::new(opened, self.registration(), &self.timer, on_old_map, on_denied);
        state.rejections.is_in_doubt = false;
        let mut unused = state.slots.take_link_if(to, |old| old.login_number < link.login_number);
        state.slots.insert(to, Arc::new(link), now);
        self.counters.connections_opened.add(1);
        let watched = state.watch(to.node, now, &self.options);
        watched.backoff = Backoff::default();
        watched.health.probe_answered(now);
        unused.extend(state.take_unused_links());
        self.renew_connection(state);
        unused
    }

    /// Starts an attempt. `done` runs later on the dialer's thread, unless this fails or the pool is
    /// dropped.
    pub(super) fn dial(
        &self,
        address: &str,
        ip: Option<IpAddr>,
        shard: u32,
        wants: u32,
        done: impl FnOnce(&Pool, io::Result<Opened>) + Send + 'static,
    ) -> io::Result<()> {
        self.check_open().map_err(io::Error::other)?;
        let hello = Hello { shard, wants, ..self.hello() };
        let this = self.this.clone();
        let (settings, dialed) = (self.settings(), address.to_owned());
        let login_number = settings.login_number;
        let done = move |opened| {
            if let Some(pool) = this.upgrade() {
                pool.note_attempt(dialed, login_number, opened, |opened| done(&pool, opened));
            }
        };
        self.workers.dialer.dial(address, ip, settings, &hello, Box::new(done))
    }
}
