//! State shared by the clones of a client: the partition map, the connections and the threads.
//! `nodes.rs` chooses the connection of a request, `connect.rs` opens connections, and `map.rs`
//! updates the map.
//!
//! Invariant: a request never waits for the connection to a particular shard while another one
//! could carry it, because every shard forwards once. A conditional write waits for the connection
//! to its node (`conditional.rs`).

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};

use annulus_model::{Instant, NamespaceId, OriginId};
use annulus_wire::hello::{
    FEATURE_ADD, FEATURE_COORDINATION, FEATURE_DEADLINE, FEATURE_GROWTH, FEATURE_HEDGE,
    FEATURE_HEDGED, FEATURE_IPS, FEATURE_ITEMS, FEATURE_MAP, FEATURE_MOMENT, FEATURE_NO_CONTEXT,
    FEATURE_ONCE, FEATURE_READS, FEATURE_SHARES, FEATURE_WATCH, Hello, Mode, Welcome,
};
use annulus_wire::login::Login;
use futures_channel::oneshot;

use super::background::Background;
use super::connect::Discovery;
use super::dialer::Settings;
use super::features::LateFeatures;
use super::fork::Process;
use super::health::NodeState;
use super::latch::Latch;
use super::link::{Link, Outcome};
use super::map::{MapRequest, Routes};
use super::metrics::{ClientMetrics, Counters};
use super::nodes::Watched;
use super::order::KeyOrder;
use super::reactor::{Executor, Registration};
use super::slots::{LIMIT_MIN, Slots};
use super::threads::lock;
use super::timer::Timer;
use super::types::{ClientOptions, Error, Result};
use super::update_lines::Lines;
use super::workers::Workers;
use super::{Access, Client};
use crate::hedging::{Hedger, Retry};

pub(crate) struct Pool {
    pub(crate) options: ClientOptions,
    /// Written only when the login changes. Outside `state`, because a forked process reads it.
    settings: RwLock<Arc<Settings>>,
    /// Shared with the pool for locks.
    pub(super) counters: Arc<Counters>,
    pub(crate) timer: Timer,
    pub(super) workers: Arc<Workers>,
    /// Takes the place of the I/O thread. It is set before the first connection, or never.
    pub(super) executor: OnceLock<Box<dyn Executor>>,
    /// The process in which its threads run.
    pub(super) process: Process,
    /// The cluster of the first connection. Outside `state`, because a forked process reads it.
    pub(super) cluster: OnceLock<u128>,
    /// The limit of `State::slots`. Outside `state` for the same reason.
    connections_max: AtomicUsize,
    /// A copy of the option of `State::hedger`, for the same reason.
    repeats_writes: AtomicBool,
    /// Those that some connection has negotiated.
    pub(super) late_features: LateFeatures,
    is_closed: AtomicBool,
    /// Ends the calls that have no deadline.
    pub(super) closed: Latch,
    pub(super) lock_tasks: Background,
    /// On another thread, so that a large copy delays no renewal.
    pub(super) mirror_tasks: Background,
    /// See `lock_pool.rs`. Locked before `state`.
    pub(super) lock_client: Mutex<Option<Client>>,
    state: Mutex<State>,
    retry: Mutex<Retry>,
    /// Operations in flight on each key.
    pub(super) order: Arc<KeyOrder>,
    pub(super) update_lines: Lines,
    /// There is more than one node: their health is tracked, and requests fail over.
    many: AtomicBool,
    /// Derived from the seed; spreads clients over shards.
    pub(crate) client_id: u64,
    /// For the closures of links and of attempts to connect.
    pub(super) this: Weak<Pool>,
}

pub(super) struct State {
    pub(super) welcome: Option<Arc<Welcome>>,
    pub(super) routes: Arc<Routes>,
    pub(super) question: MapRequest,
    /// The address of the next attempt to connect to each node.
    pub(super) addresses: BTreeMap<OriginId, String>,
    /// When to request the nodes' addresses, and the request in flight.
    pub(super) addresses_due: Option<Instant>,
    pub(super) addresses_reply: Option<oneshot::Receiver<Outcome>>,
    /// A connection with an earlier login is being replaced.
    pub(super) is_renewing: bool,
    /// The nodes for which that has failed.
    pub(super) not_renewed: BTreeSet<OriginId>,
    pub(super) rejections: Rejections,
    /// Namespaces whose handles were used with the wrong kind of key. They may have been created again.
    pub(super) mismatched: BTreeSet<String>,
    /// Namespaces whose inexact conditions have caused a warning.
    pub(super) warned: BTreeSet<String>,
    /// Nodes in another data centre than the client.
    pub(super) far: BTreeSet<OriginId>,
    /// Data centre of the client; empty if not known.
    pub(super) data_centre: String,
    /// Addresses from the caller at which a node has answered.
    pub(super) reached: BTreeMap<OriginId, String>,
    pub(super) slots: Slots<Arc<Link>>,
    /// Conditional writes that wait until an attempt to connect to the node has ended.
    pub(super) awaited: BTreeMap<OriginId, Vec<oneshot::Sender<Option<Arc<Link>>>>>,
    pub(super) watched: BTreeMap<OriginId, Watched>,
    /// The nodes that may need a probe, or have one in flight. Ticks visit only these.
    pub(super) probed: BTreeSet<OriginId>,
    pub(super) hedger: Hedger<Weak<Link>>,
    /// Counts requests, to alternate among nodes that are no replicas.
    pub(super) turn: usize,
    /// The standby nodes were chosen for the current map.
    pub(super) is_spread: bool,
    pub(super) discovery: Discovery,
}

/// What the nodes have answered to the current login. See `rejection.rs`.
#[derive(Default)]
pub(super) struct Rejections {
    pub(super) is_in_doubt: bool,
    /// The addresses at which the last attempt was refused, with its time and error.
    pub(super) by_address: BTreeMap<String, (Instant, String)>,
    /// Calls without a connection. They are woken when the login is rejected, or no longer in doubt.
    pub(super) waiting: Vec<oneshot::Sender<Result<()>>>,
}

impl Pool {
    /// A pool without connections.
    pub(crate) fn start(
        options: ClientOptions,
        access: Access,
        connections_max: usize,
    ) -> Result<Arc<Pool>> {
        let workers =
            Workers::get().map_err(|error| Error::Unreachable { what: error.to_string() })?;
        Pool::start_on(workers, Arc::default(), options, access, connections_max)
    }

    /// As [`Pool::start`], with the threads and counters of another pool.
    pub(super) fn start_on(
        workers: Arc<Workers>,
        counters: Arc<Counters>,
        options: ClientOptions,
        access: Access,
        connections_max: usize,
    ) -> Result<Arc<Pool>> {
        // Never derived from the caller's seed or from memory that a fork copies: servers would
        // take a write of one client for a retry of the other's, and acknowledge it unapplied.
        let first_writer = system_random()?;
        let seed = options.seed.map_or_else(system_random, Ok)?;
        let mut retry = Retry::new(&options, seed);
        let client_id = retry.random();
        let pool = Arc::new_cyclic(|this| Pool {
            state: Mutex::new(State {
                welcome: None,
                routes: Arc::default(),
                question: MapRequest::default(),
                addresses: BTreeMap::new(),
                addresses_due: None,
                addresses_reply: None,
                is_renewing: false,
                not_renewed: BTreeSet::new(),
                rejections: Rejections::default(),
                mismatched: BTreeSet::new(),
                warned: BTreeSet::new(),
                far: BTreeSet::new(),
                data_centre: String::new(),
                reached: BTreeMap::new(),
                slots: Slots::new(connections_max),
                awaited: BTreeMap::new(),
                watched: BTreeMap::new(),
                probed: BTreeSet::new(),
                hedger: Hedger::new((&options).into(), first_writer),
                turn: 0,
                is_spread: false,
                discovery: Discovery::default(),
            }),
            settings: RwLock::new(Arc::new(Settings {
                access,
                login_number: 0,
                name: options.name.clone(),
                timeout: options.connect_timeout,
            })),
            counters,
            options,
            timer: workers.timer.clone(),
            workers,
            executor: OnceLock::new(),
            process: Process::current(),
            cluster: OnceLock::new(),
            connections_max: AtomicUsize::new(connections_max),
            repeats_writes: AtomicBool::new(false),
            late_features: LateFeatures::default(),
            is_closed: AtomicBool::new(false),
            closed: Latch::default(),
            lock_tasks: Background::new("annulus-locks"),
            mirror_tasks: Background::new("annulus-mirrors"),
            lock_client: Mutex::default(),
            retry: Mutex::new(retry),
            order: Arc::default(),
            update_lines: Lines::default(),
            many: AtomicBool::new(false),
            client_id,
            this: this.clone(),
        });
        let weak = Arc::downgrade(&pool);
        pool.timer.register(weak);
        Ok(pool)
    }

    /// A pool with the same options for the current process. Waits for no lock of this one.
    ///
    /// It accepts only the same cluster: inherited handles keep that cluster's namespace IDs.
    pub(super) fn unconnected_copy(&self) -> Result<Arc<Pool>> {
        let options = ClientOptions { cluster: self.cluster(), ..self.options.clone() };
        let settings = self.settings.try_read().map_err(|_| Error::Unreachable {
            what: "the process was forked while this client was changing its login; create a new client"
                .to_owned(),
        })?;
        let pool = Pool::start(options, settings.access.clone(), self.connections_max())?;
        pool.set_repeat_writes(self.repeats_writes.load(Ordering::Relaxed));
        Ok(pool)
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Makes later attempts to connect use this login. Returns whether it differs from the previous one.
    pub(super) fn change_login(&self, login: Login) -> std::io::Result<bool> {
        let mut settings = self.settings.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = settings.access.login.as_ref() != Some(&login);
        if is_new {
            let access = settings.access.clone().with_login(login)?;
            let settings = Arc::make_mut(&mut settings);
            (settings.access, settings.login_number) = (access, settings.login_number + 1);
        }
        Ok(is_new)
    }

    /// The client for locks, if this process has used one.
    pub(super) fn existing_lock_client(&self) -> Option<Client> {
        self.process.is_current().then(|| lock(&self.lock_client).clone())?
    }

    pub(super) fn metrics(&self) -> ClientMetrics {
        let of_locks = self.existing_lock_client().map_or(0, |it| it.pool.metrics().connections);
        let connections = self.lock().slots.links().count() + of_locks;
        ClientMetrics { connections, nodes_down: self.nodes_down().len(), ..self.counters.read() }
    }

    pub(super) fn nodes_down(&self) -> Vec<OriginId> {
        let (now, mut state) = (self.timer.clock.now(), self.lock());
        let states = state.watched.iter_mut().map(|(node, it)| (*node, it.health.node_state(now)));
        states.filter(|(_, it)| *it == NodeState::Silent).map(|(node, _)| node).collect()
    }

    /// Chooses what serves a new connection.
    pub(super) fn registration(&self) -> Box<dyn Registration> {
        let on_executor = self.executor.get().and_then(|it| it.registration());
        on_executor.unwrap_or_else(|| self.workers.reactor.registration())
    }

    /// The cluster that every connection must belong to; 0 accepts any.
    pub(super) fn cluster(&self) -> u128 {
        self.cluster.get().copied().unwrap_or(self.options.cluster)
    }

    /// Refuses further operations, and releases the connections unless they belong to another
    /// process. Each receiver completes when the socket of an idle connection is closed.
    pub(super) fn close(&self) -> Vec<oneshot::Receiver<()>> {
        self.is_closed.store(true, Ordering::Relaxed);
        if !self.process.is_current() {
            return Vec::new();
        }
        self.closed.set();
        let mut state = self.lock();
        let links = state.slots.take_nodes(|_| true);
        // A PING in flight would keep its connection open.
        state.watched.clear();
        drop(state);
        links.into_iter().filter_map(Arc::into_inner).filter_map(Link::close).collect()
    }

    pub(super) fn connections_max(&self) -> usize {
        self.connections_max.load(Ordering::Relaxed)
    }

    pub(super) fn set_connections_max(&self, count: usize) {
        let count = count.max(LIMIT_MIN);
        let mut state = self.lock();
        self.connections_max.store(count, Ordering::Relaxed);
        state.slots.set_limit(count);
        state.is_spread = false;
    }

    pub(super) fn set_repeat_writes(&self, is_on: bool) {
        let mut state = self.lock();
        self.repeats_writes.store(is_on, Ordering::Relaxed);
        state.hedger.repeats_writes = is_on;
    }

    pub(super) fn is_hedging(&self) -> bool {
        self.late_features.is_hedging()
    }

    pub(super) fn is_coordinating(&self) -> bool {
        self.late_features.is_coordinating()
    }

    /// Records the features of a HELLO reply.
    pub(super) fn note_features(&self, welcome: &Welcome) {
        self.late_features.add(welcome.features);
    }

    pub(super) fn check_open(&self) -> Result<()> {
        match self.is_closed.load(Ordering::Relaxed) {
            true => Err(Error::closed()),
            false => Ok(()),
        }
    }

    /// Whether there is more than one node.
    pub(crate) fn is_many(&self) -> bool {
        self.many.load(Ordering::Relaxed)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Process::lock_for_drop`].
    pub(super) fn lock_for_drop(&self) -> Option<MutexGuard<'_, State>> {
        self.process.lock_for_drop(&self.state)
    }

    pub(crate) fn retry(&self) -> MutexGuard<'_, Retry> {
        self.retry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The welcome last received from a server.
    pub(crate) fn welcome(&self) -> Option<Arc<Welcome>> {
        self.lock().welcome.clone()
    }

    /// The namespace of this name, as far as known.
    pub(crate) fn namespace(&self, name: &str) -> Option<(NamespaceId, Mode)> {
        let welcome = self.welcome()?;
        let entry = welcome.namespaces.iter().find(|entry| entry.name == name)?;
        Some((entry.id, entry.mode))
    }

    /// A HELLO that requests the full welcome. It has no credential: only the first HELLO of a connection needs one,
    /// and an open connection may lack the TLS that a later login requires.
    pub(super) fn hello(&self) -> Hello<'_> {
        let features = FEATURE_ONCE
            | FEATURE_ITEMS
            | annulus_wire::hello::FEATURE_CHANGES
            | FEATURE_DEADLINE
            | FEATURE_MAP
            | FEATURE_MOMENT
            | FEATURE_NO_CONTEXT
            | FEATURE_GROWTH
            | FEATURE_HEDGE
            | FEATURE_HEDGED
            | FEATURE_ADD
            | FEATURE_WATCH
            | FEATURE_SHARES
            | FEATURE_COORDINATION
            | annulus_wire::hello::FEATURE_STALE_CONDITIONS
            | FEATURE_IPS
            | FEATURE_READS;
        Hello { features, name: &self.options.name, cluster: self.cluster(), ..Hello::default() }
    }

    /// Records whether there is more than one node.
    pub(super) fn note_many(&self, state: &State) {
        self.many.store(state.addresses.len() > 1, Ordering::Relaxed);
    }
}

pub(super) fn system_random() -> Result<u64> {
    getrandom::u64().map_err(|error| Error::Unreachable {
        what: format!("cannot get random bytes from the system: {error}"),
    })
}
