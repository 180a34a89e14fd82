//! State shared by the clones of a client: the partition map, one slot per (node, shard), and how
//! connections are opened. `nodes.rs` chooses the connection of a request, `map.rs` updates the
//! map.
//!
//! Invariants: at most one connection attempt per slot, and one introduction at a time, so that a
//! node that recovers is not flooded; a request never waits for the connection to a particular
//! shard while another one could carry it, because every shard forwards once.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak, mpsc};
use std::time::Duration;

use annulus_engine::model::{Instant, NamespaceId, OriginId};
use futures_channel::oneshot;

use super::Access;
use super::exit::Gate;
use super::fork::Process;
use super::hedge::Hedge;
use super::link::Link;
use super::map::MapRequest;
use super::nodes::Watched;
use super::once::Ids;
use super::order::KeyOrder;
use super::retry::Retry;
use super::timer::Timer;
use super::types::{ClientOptions, Error, Result};
use crate::login::Login;
use crate::wire::hello::{
    ANY_SHARD, FEATURE_GROWTH, FEATURE_MAP, FEATURE_MOMENT, FEATURE_NO_CONTEXT, FEATURE_ONCE,
    FEATURE_READS, Hello, Mode, Replica, Welcome, want,
};

pub(crate) struct Pool {
    pub(crate) options: ClientOptions,
    access: Access,
    /// Of each HELLO; empty without a login.
    credential: Vec<u8>,
    pub(crate) timer: Timer,
    /// The process in which its threads run.
    pub(super) process: Process,
    /// The cluster of the first connection. Outside `state`, because a forked process reads it.
    cluster: OnceLock<u128>,
    is_closed: AtomicBool,
    pub(super) gate: Gate,
    state: Mutex<State>,
    retry: Mutex<Retry>,
    /// Operations in flight on each key.
    pub(super) order: Arc<KeyOrder>,
    /// There is more than one node: their health is tracked, and requests fail over.
    many: AtomicBool,
    /// Derived from the seed; spreads clients over shards.
    pub(crate) client_id: u64,
    /// For the closures of links and the threads that connect.
    this: Weak<Pool>,
}

pub(super) struct State {
    pub(super) welcome: Option<Arc<Welcome>>,
    /// The replicas of each partition, in order of preference.
    pub(super) rows: Vec<Arc<[Replica]>>,
    pub(super) question: MapRequest,
    pub(super) addresses: BTreeMap<OriginId, String>,
    /// Nodes in another data centre than the client.
    pub(super) far: BTreeSet<OriginId>,
    /// Data centre of the client; empty if not known.
    pub(super) data_centre: String,
    /// Addresses from the caller that worked: preferred to those that nodes advertise.
    pub(super) reached: BTreeMap<OriginId, String>,
    pub(super) slots: BTreeMap<(OriginId, u32), Slot>,
    pub(super) watched: BTreeMap<OriginId, Watched>,
    pub(super) hedge: Hedge,
    /// Counts requests, to alternate among nodes that are no replicas.
    pub(super) turn: usize,
    /// Every known node is connected, or is being connected.
    pub(super) is_spread: bool,
    /// Callers that wait for the introduction in progress.
    introducing: Option<Vec<oneshot::Sender<Result<()>>>>,
    pub(super) ids: Ids,
}

#[derive(Default)]
pub(super) struct Slot {
    pub(super) link: Option<Arc<Link>>,
    pub(super) connecting: bool,
    failures: u32,
    pub(super) not_before: Instant,
}

impl Pool {
    /// A pool without connections.
    pub(crate) fn start(options: ClientOptions, access: Access) -> Result<Arc<Pool>> {
        let timer =
            Timer::start().map_err(|error| Error::Unreachable { what: error.to_string() })?;
        // Never derived from the caller's seed or from memory that a fork copies: servers would
        // take a write of one client for a retry of the other's, and acknowledge it unapplied.
        let first_once_id = system_random()?;
        let seed = options.seed.map_or_else(system_random, Ok)?;
        let mut retry =
            Retry::new(options.retry_percent, options.backoff, options.backoff_max, seed);
        let client_id = retry.random();
        let pool = Arc::new_cyclic(|this| Pool {
            state: Mutex::new(State {
                welcome: None,
                rows: Vec::new(),
                question: MapRequest::default(),
                addresses: BTreeMap::new(),
                far: BTreeSet::new(),
                data_centre: String::new(),
                reached: BTreeMap::new(),
                slots: BTreeMap::new(),
                watched: BTreeMap::new(),
                hedge: Hedge::new(options.hedge_percent, options.hedge_after_min),
                turn: 0,
                is_spread: false,
                introducing: None,
                ids: Ids::new(first_once_id),
            }),
            options,
            credential: access.login.as_ref().map(Login::credential).unwrap_or_default(),
            access,
            timer,
            process: Process::current(),
            cluster: OnceLock::new(),
            is_closed: AtomicBool::new(false),
            gate: Gate::default(),
            retry: Mutex::new(retry),
            order: Arc::default(),
            many: AtomicBool::new(false),
            client_id,
            this: this.clone(),
        });
        let weak = Arc::downgrade(&pool);
        pool.timer.register(weak);
        Ok(pool)
    }

    /// A pool with the same options for the current process. Takes no lock of this one.
    ///
    /// It accepts only the same cluster: inherited handles keep that cluster's namespace IDs.
    pub(super) fn unconnected_copy(&self) -> Result<Arc<Pool>> {
        let options = ClientOptions { cluster: self.cluster(), ..self.options.clone() };
        Pool::start(options, self.access.clone())
    }

    /// The cluster that every connection must belong to; 0 accepts any.
    fn cluster(&self) -> u128 {
        self.cluster.get().copied().unwrap_or(self.options.cluster)
    }

    /// Refuses further operations, and releases the connections unless they belong to another
    /// process. Each receiver completes when the socket of an idle connection is closed.
    pub(super) fn close(&self) -> Vec<oneshot::Receiver<()>> {
        self.is_closed.store(true, Ordering::Relaxed);
        if !self.process.is_current() {
            return Vec::new();
        }
        let slots = std::mem::take(&mut self.lock().slots);
        let idle = slots.into_values().filter_map(|slot| Arc::into_inner(slot.link?));
        idle.filter_map(Link::close).collect()
    }

    pub(super) fn check_open(&self) -> Result<()> {
        match self.is_closed.load(Ordering::Relaxed) {
            true => Err(Error::Unreachable { what: "this client is closed".to_owned() }),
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

    /// Waits for an introduction: a connection to any node, with a full welcome. Starts one if none
    /// is in progress.
    pub(crate) fn introduce(&self) -> oneshot::Receiver<Result<()>> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.lock();
        if let Some(waiting) = &mut state.introducing {
            waiting.push(sender);
            return receiver;
        }
        state.introducing = Some(vec![sender]);
        let mut addresses = self.options.addresses.clone();
        for address in state.addresses.values() {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        drop(state);
        let this = self.this.clone();
        let spawned = spawn_connect(move || {
            if let Some(pool) = this.upgrade() {
                let outcome = pool.introduce_by(&addresses);
                pool.introduced(&outcome);
            }
        });
        if let Err(error) = spawned {
            self.introduced(&Err(Error::Unreachable { what: error.to_string() }));
        }
        receiver
    }

    fn introduced(&self, outcome: &Result<()>) {
        let waiting = self.lock().introducing.take();
        for sender in waiting.into_iter().flatten() {
            let _ = sender.send(outcome.clone());
        }
    }

    /// Tries the addresses in turn; the next one also when the previous one takes long.
    fn introduce_by(&self, addresses: &[String]) -> Result<()> {
        let mut failed: Vec<String> = Vec::new();
        let (sender, receiver) = mpsc::channel();
        let (mut rest, mut under_way) = (addresses.iter(), 0);
        loop {
            if let Some(address) = rest.next().cloned() {
                let (this, sender) = (self.this.clone(), sender.clone());
                let spawned = spawn_connect(move || {
                    let Some(pool) = this.upgrade() else { return };
                    let link = pool.connect(&address, ANY_SHARD, want::ALL);
                    // Another one may have been faster: then this connection is dropped.
                    let _ = sender.send((address, link));
                });
                match spawned {
                    Ok(()) => under_way += 1,
                    Err(error) => failed.push(error.to_string()),
                }
            } else if under_way == 0 {
                let what = if failed.is_empty() {
                    "no address was specified".to_owned()
                } else {
                    failed.join("; ")
                };
                return Err(Error::Unreachable { what });
            }
            let patience = self.options.connect_timeout / if rest.len() > 0 { 4 } else { 1 };
            match receiver.recv_timeout(patience) {
                Ok((address, Ok(link))) => {
                    self.install(link, Some(&address));
                    return Ok(());
                }
                Ok((_, Err(error))) => {
                    under_way -= 1;
                    failed.push(match error {
                        Error::Unreachable { what } => what,
                        error => error.to_string(),
                    });
                }
                Err(_) => {}
            }
        }
    }

    fn connect(&self, address: &str, shard: u32, wants: u32) -> Result<Link> {
        self.check_open()?;
        if let Some(tls) = &self.access.tls {
            let seeded = self.gate.seed_thread(tls);
            seeded.map_err(|error| Error::Unreachable { what: error.to_string() })?;
        }
        let hello = Hello { shard, wants, cluster: self.cluster(), ..self.hello() };
        let this = self.this.clone();
        let on_old_map = Box::new(move |node, known| {
            if let Some(pool) = this.upgrade() {
                pool.map_is_old(node, known);
            }
        });
        let timeout = self.options.connect_timeout;
        Link::connect(address, &self.access, &hello, timeout, &self.timer, on_old_map)
    }

    /// A HELLO that requests the full welcome.
    pub(super) fn hello(&self) -> Hello<'_> {
        let features = FEATURE_ONCE
            | FEATURE_MAP
            | FEATURE_MOMENT
            | FEATURE_NO_CONTEXT
            | FEATURE_GROWTH
            | FEATURE_READS;
        let (name, credential) = (self.options.name.as_str(), self.credential.as_slice());
        Hello { features, name, credential, ..Hello::default() }
    }

    /// Records whether there is more than one node.
    pub(super) fn note_many(&self, state: &State) {
        self.many.store(state.addresses.len() > 1, Ordering::Relaxed);
    }

    /// Puts a new connection in its slot. With an address it was an introduction, and its welcome
    /// has the map.
    fn install(&self, link: Link, introduced_by: Option<&str>) {
        let link = Arc::new(link);
        let welcome = Arc::clone(&link.welcome);
        let now = self.timer.clock.now();
        let mut state = self.lock();
        if self.check_open().is_err() {
            return;
        }
        self.cluster.get_or_init(|| welcome.cluster);
        state.ids.set_server_time(welcome.wall_us, now);
        let slot = state.slots.entry((welcome.node, welcome.shard)).or_default();
        // An introduction and a connection to the shard may coincide: the first one stays.
        if !slot.link.as_ref().is_some_and(|link| link.is_usable()) {
            slot.link = Some(link);
        }
        slot.failures = 0;
        if introduced_by.is_none() {
            slot.connecting = false;
        }
        state.watch(welcome.node, now, &self.options).health.probe_answered(now);
        if let Some(address) = introduced_by {
            state.reached.insert(welcome.node, address.to_owned());
            state.introduced(&welcome, &self.options);
            self.note_many(&state);
        }
        let left = state.take_unused_links();
        drop(state);
        drop(left);
    }

    /// Connects, in the background, to addresses from the caller that no server listed, to find out
    /// which nodes they belong to.
    pub(super) fn meet(&self, addresses: Vec<String>) {
        let this = self.this.clone();
        let meet = move || {
            for address in addresses {
                let Some(pool) = this.upgrade() else { return };
                let Ok(link) = pool.connect(&address, ANY_SHARD, 0) else { continue };
                let node = link.welcome.node;
                let mut state = pool.lock();
                if !state.may_be_member(node) {
                    continue;
                }
                state.reached.insert(node, address.clone());
                state.addresses.insert(node, address);
                pool.note_many(&state);
                drop(state);
                pool.install(link, None);
            }
        };
        // Without a thread these nodes stay unknown until the next introduction.
        let _ = spawn_connect(meet);
    }

    /// Starts to connect to a shard in the background, unless that is in progress or too soon.
    pub(super) fn connect_slot(&self, state: &mut State, wanted: Replica, now: Instant) -> bool {
        let Some(address) = state.addresses.get(&wanted.node).cloned() else { return false };
        let slot = state.slots.entry((wanted.node, wanted.shard)).or_default();
        if slot.connecting || now < slot.not_before {
            return slot.connecting;
        }
        let this = self.this.clone();
        let spawned = spawn_connect(move || {
            let Some(pool) = this.upgrade() else { return };
            match pool.connect(&address, wanted.shard, 0) {
                Ok(link) => pool.install(link, None),
                Err(_) => pool.connect_failed(wanted),
            }
        });
        // The thread waits for the lock before it clears this.
        slot.connecting = spawned.is_ok();
        slot.connecting
    }

    /// Waits longer each time, with jitter, before the slot is tried again.
    fn connect_failed(&self, wanted: Replica) {
        let random = self.retry().random();
        let now = self.timer.clock.now();
        let mut state = self.lock();
        let slot = state.slots.entry((wanted.node, wanted.shard)).or_default();
        slot.connecting = false;
        let bound = Duration::from_millis(50 << slot.failures.min(7));
        slot.failures += 1;
        let nanos = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        slot.not_before = now.after_nanos(random % nanos.max(1));
        if self.is_many() {
            state.watch(wanted.node, now, &self.options).health.probe_failed(now, random);
            self.timer.wake();
        }
    }
}

fn system_random() -> Result<u64> {
    getrandom::u64().map_err(|error| Error::Unreachable {
        what: format!("cannot get random bytes from the system: {error}"),
    })
}

fn spawn_connect(run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name("annulus-connect".to_owned()).spawn(run).map(drop)
}
