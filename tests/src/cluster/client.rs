//! A simulated client: production's client side of a connection, driven by a seed.
//!
//! Invariant: except for bursts (`burst.rs`) it makes one call at a time, and records each request
//! and reply in the history log at the time it happens; so many clients make a concurrent history. It has
//! no information that a real client would not have. A write that carries an id is one call,
//! however often it is sent: when its reply is lost, or does not come soon enough, the client sends
//! it again to another node.

use std::collections::BTreeMap;

use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event as WireEvent};
use annulus_net::wire::fields::OnceId;
use annulus_net::wire::hello::{FEATURE_DEADLINE, FEATURE_ITEMS, FEATURE_ONCE, Hello};
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::status::{Class, Status};
use annulus_node::ConnectionKey;

use super::burst::Burst;
use super::has_registers;
use super::history_log::{HistoryLog, OwnedRequest, PendingCall};
use super::scans::{PendingScan, ScanMix};
use super::watcher::Watcher;
use crate::calls::{CallMix, Calls, PlannedCall, Verb};
use crate::history::EventId;
use crate::network::ShardAddress;

const MS: u64 = 1_000_000;
/// How long after its deadline a reply may arrive. A node waits 50 ms longer for a request that it has forwarded, and
/// the simulated connection adds up to 51 ms.
pub(super) const GRACE_NANOS: u64 = 105 * MS;
/// How often a write that carries an id is sent at most.
const COPIES_MAX: u32 = 4;

/// Actions that a client requests from the simulation.
#[derive(Debug)]
pub(super) enum ClientAction {
    /// A connection to a shard of this node.
    Connect(ConnectionKey, u32),
    /// Bytes to the server.
    Send(ConnectionKey, Vec<u8>),
    /// A write of the restricted user was accepted by this node; it was requested then.
    Granted(u32, Instant),
    /// The connection is no longer needed.
    Close(ConnectionKey),
    /// Operations on one key did not take effect in order.
    Disorder(String),
    /// A reply did not arrive in time. If the node was healthy all the time since then, this
    /// violates P9.
    Overdue { node: u32, since: Instant, what: String },
}

/// The client side of a connection.
#[derive(Debug)]
struct Connection {
    key: ConnectionKey,
    node: u32,
    wire: ClientConnection,
    is_open: bool,
    since: Instant,
    /// The server's clock in its HELLO reply, in microseconds; none: the node keeps no ids of
    /// writes.
    server_time_us: Option<u64>,
}

/// The call in progress.
#[derive(Debug)]
struct Waiting {
    id: u32,
    plan: PlannedCall,
    call: PendingCall,
    deadline: Instant,
    request: OwnedRequest,
    /// What was sent instead of the request.
    scan: Option<PendingScan>,
    /// How often it was sent.
    copies: u32,
    /// When it is sent again although the reply may still arrive.
    patience: Instant,
}

#[derive(Debug)]
pub(super) struct Client {
    number: u32,
    nodes: u32,
    rng: Rng,
    pub(super) calls: Calls,
    /// If set, only these calls are made, on one node.
    script: Option<(u32, Vec<PlannedCall>)>,
    /// Whether it repeats a call of its script that got no result, and sometimes a write whose reply is slow.
    repeats: bool,
    /// Longest pause between two calls, in nanoseconds.
    pause_max: u64,
    connection: Option<Connection>,
    connections_made: u64,
    waiting: Option<Waiting>,
    /// A write that may have been applied and is to be sent again.
    again: Option<Waiting>,
    /// The number in the last id.
    last_number: u64,
    /// Whether retries of a write carry its id. Disabled only in a test that shows why ids are
    /// needed.
    pub(super) keeps_ids: bool,
    /// Namespaces to which it occasionally sends bursts of operations on one key.
    pub(super) bursts: Vec<NamespaceId>,
    pub(super) scans: Option<ScanMix>,
    pub(super) credential: Vec<u8>,
    /// If set, it sends each get as a WATCH.
    pub(super) watcher: Option<Watcher>,
    burst: Option<Burst>,
    pub(super) bursts_made: u64,
    /// When it acts next, if nothing arrives earlier.
    next_at: Instant,
    /// It makes no more calls.
    pub(super) is_quiet: bool,
    /// The last contexts received, by namespace and key.
    contexts: BTreeMap<(NamespaceId, u32), (EventId, Vec<u8>)>,
}

impl Client {
    pub(super) fn new(
        number: u32,
        nodes: u32,
        seed: u64,
        mix: &CallMix,
        pause_max: u64,
        now: Instant,
    ) -> Client {
        let mut rng = Rng::new(seed);
        let calls = Calls::new(rng.next_u64(), mix.clone());
        let next_at = now.after_nanos(rng.between(0, pause_max));
        Client {
            number,
            nodes,
            rng,
            calls,
            script: None,
            repeats: true,
            pause_max,
            connection: None,
            connections_made: 0,
            waiting: None,
            again: None,
            last_number: 0,
            keeps_ids: true,
            bursts: Vec::new(),
            scans: None,
            credential: Vec::new(),
            watcher: None,
            burst: None,
            bursts_made: 0,
            next_at,
            is_quiet: false,
            contexts: BTreeMap::new(),
        }
    }

    /// A client that reads every key from a node, at every level, and then stops.
    pub(super) fn auditor(
        number: u32,
        node: u32,
        seed: u64,
        mix: &CallMix,
        now: Instant,
    ) -> Client {
        let mut client = Client::new(number, 1, seed, mix, MS, now);
        // An earlier client may have had the same number.
        client.connections_made = now.0 >> 32;
        client.script = Some((node, mix.reads_of_all()));
        client
    }

    /// Replaces the reads of an auditor by these calls, which it makes in order and without retries.
    pub(super) fn with_calls(mut self, mut calls: Vec<PlannedCall>) -> Client {
        calls.reverse();
        self.script = self.script.map(|(node, _)| (node, calls));
        Client { repeats: false, ..self }
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        let waits = self.waiting.is_some() || self.burst.is_some();
        (!self.is_quiet || waits).then_some(self.next_at)
    }

    /// Makes calls again.
    pub(super) fn wake(&mut self, now: Instant) {
        (self.is_quiet, self.calls.is_read_only) = (false, false);
        if self.waiting.is_none() && self.burst.is_none() {
            self.next_at = now.after_nanos(self.rng.between(0, self.pause_max));
        }
    }

    /// Performs the next action.
    pub(super) fn act(
        &mut self,
        now: Instant,
        history_log: &mut HistoryLog,
        actions: &mut Vec<ClientAction>,
    ) {
        if let Some(waiting) = &self.waiting {
            if waiting.patience <= now {
                return self.disconnect(now, history_log, actions);
            }
            let (deadline, over) = (waiting.deadline, waiting.deadline.after_nanos(GRACE_NANOS));
            if now < over {
                self.next_at = over;
                return;
            }
            let node = self.connection.as_ref().map_or(0, |connection| connection.node);
            let what = format!("no answer to {:?} by {deadline:?}", waiting.call);
            actions.push(ClientAction::Overdue { node, since: waiting.call.invoked, what });
            // A node that does not reply gets no more requests.
            return self.disconnect(now, history_log, actions);
        }
        if let Some(burst) = &self.burst {
            let over = burst.deadline.after_nanos(GRACE_NANOS);
            if now < over {
                self.next_at = over;
                return;
            }
            let node = self.connection.as_ref().map_or(0, |connection| connection.node);
            let what = format!("no answer to all of {burst:?}");
            let since = self.connection.as_ref().map_or(now, |connection| connection.since);
            actions.push(ClientAction::Overdue { node, since, what });
            return self.disconnect(now, history_log, actions);
        }
        if self.is_quiet {
            return;
        }
        match &self.connection {
            None => self.connect(now, actions),
            Some(connection) if !connection.is_open => {
                let since = connection.since;
                if now < since.after_nanos(2_000 * MS) {
                    self.next_at = since.after_nanos(2_000 * MS);
                    return;
                }
                let (node, what) = (connection.node, "no answer to HELLO".to_owned());
                actions.push(ClientAction::Overdue { node, since, what });
                self.disconnect(now, history_log, actions);
            }
            Some(_) if self.script.is_none() && self.rng.one_in(40) => {
                self.disconnect(now, history_log, actions)
            }
            Some(_) if !self.bursts.is_empty() && self.again.is_none() && self.rng.one_in(4) => {
                self.send_burst(now, actions);
            }
            Some(_) => self.call(now, history_log, actions),
        }
    }

    fn send_burst(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        let Some(connection) = &mut self.connection else { return };
        let namespace = self.bursts[self.rng.index(self.bursts.len())];
        self.bursts_made += 1;
        let name = format!("burst {} of client {}", self.bursts_made, self.number);
        let mut out = Vec::new();
        let wire = &mut connection.wire;
        let burst = Burst::send(namespace, &name, &mut self.rng, wire, now, &mut out);
        actions.push(ClientAction::Send(connection.key, out));
        self.next_at = burst.deadline.after_nanos(GRACE_NANOS);
        self.burst = Some(burst);
    }

    fn connect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        let node = match &self.script {
            Some((node, _)) => *node,
            None => u32::try_from(self.rng.below(u64::from(self.nodes))).expect("a few nodes"),
        };
        self.connections_made += 1;
        // The low half is the slot at the shard; the high half distinguishes the connections that
        // use it.
        let key = ConnectionKey(self.connections_made << 32 | u64::from(self.number));
        let mut out = Vec::new();
        let (name, credential) = ("simulated", &self.credential[..]);
        let features = FEATURE_ONCE | FEATURE_DEADLINE | FEATURE_ITEMS;
        let hello = Hello { name, features, credential, ..Hello::default() };
        // The client checks its time-outs itself.
        let never = Instant(u64::MAX);
        let wire = ClientConnection::new(&hello, never, &mut out);
        let server_time_us = None;
        self.connection =
            Some(Connection { key, node, wire, is_open: false, since: now, server_time_us });
        actions.push(ClientAction::Connect(key, node));
        actions.push(ClientAction::Send(key, out));
        self.next_at = now.after_nanos(2_000 * MS);
    }

    fn call(
        &mut self,
        now: Instant,
        history_log: &mut HistoryLog,
        actions: &mut Vec<ClientAction>,
    ) {
        let Some(connection) = &mut self.connection else { return };
        let mut scan = None;
        let (plan, call, mut request, copies) = match self.again.take() {
            Some(Waiting { plan, call, request, copies, .. }) => (plan, call, request, copies),
            None => {
                let plan = match &mut self.script {
                    None => self.calls.draw(),
                    Some((_, script)) => match script.pop() {
                        Some(plan) => plan,
                        None => {
                            self.is_quiet = true;
                            return;
                        }
                    },
                };
                let scans =
                    self.scans.filter(|it| plan.verb == Verb::Get && self.rng.one_in(it.one_in));
                let level = plan.level;
                let plan = if scans.is_some() { ScanMix::strict(plan) } else { plan };
                let context = (plan.with_context)
                    .then(|| self.contexts.get(&(plan.namespace, plan.key)).cloned())
                    .flatten();
                let (call, request) =
                    history_log.begin(now, self.number, connection.node, &plan, context);
                let target =
                    self.calls.mix().targets.iter().find(|it| it.namespace == plan.namespace);
                scan = scans.zip(target).map(|(scans, target)| {
                    let begin = |key| {
                        let get = PlannedCall { key, ..plan };
                        history_log.begin(now, self.number, connection.node, &get, None).0
                    };
                    let scan = scans.extend(call, target.keys, begin);
                    match plan.namespace.has_items() {
                        true => scan.into_range(level, &mut self.rng),
                        false => scan,
                    }
                });
                (plan, call, request, 0)
            }
        };
        let is_remembered = has_registers(plan.namespace) && plan.verb != Verb::Get;
        if let Some(wall_us) = connection.server_time_us.filter(|_| is_remembered)
            && (copies == 0 || !self.keeps_ids)
        {
            let passed_us = now.nanos_since(connection.since) / 1000;
            self.last_number = (wall_us + passed_us).max(self.last_number + 1);
            let client = u64::from(self.number);
            request.once = Some(OnceId { client, number: self.last_number });
        }
        let watch = match (&self.watcher, request.operation()) {
            (Some(watcher), Operation::Get(get)) => {
                Some(watcher.request(plan.key, &get, &mut self.rng))
            }
            _ => None,
        };
        let (wait_ms, watch) = watch.map(|it| (u64::from(it.wait_ms), it.to_vec())).unzip();
        let deadline = now.after_nanos((plan.deadline_ms + wait_ms.unwrap_or(0)) * MS);
        let mut out = Vec::new();
        let outgoing = match (&scan, &watch) {
            (Some(scan), _) => Outgoing::Scan(scan.request()),
            (None, Some(watch)) => Outgoing::Changes(watch),
            (None, None) => Outgoing::Operation(request.operation()),
        };
        match connection.wire.send(now, deadline, 0, &outgoing, &mut out) {
            Ok(id) => {
                connection.wire.fill_output(&mut out, usize::MAX);
                actions.push(ClientAction::Send(connection.key, out));
                let over = deadline.after_nanos(GRACE_NANOS);
                let times_out = request.once.is_some() && self.repeats && self.rng.one_in(8);
                let patience = match times_out {
                    true => now.after_nanos(self.rng.between(MS, 40 * MS)),
                    false => Instant(u64::MAX),
                };
                self.next_at = over.min(patience);
                let copies = copies + 1;
                self.waiting =
                    Some(Waiting { id, plan, call, deadline, request, scan, copies, patience });
            }
            // Nothing was sent: the client tries another node. An earlier copy may have been
            // applied.
            Err(_) => {
                if copies == 0 {
                    history_log.refused(&call, now);
                }
                self.try_again(plan);
                self.disconnect(now, history_log, actions);
            }
        }
    }

    /// Closes the connection and abandons the call on it.
    fn disconnect(
        &mut self,
        now: Instant,
        history_log: &mut HistoryLog,
        actions: &mut Vec<ClientAction>,
    ) {
        if let Some(connection) = self.connection.take() {
            actions.push(ClientAction::Close(connection.key));
        }
        self.lost(now, history_log);
    }

    fn lost(&mut self, now: Instant, history_log: &mut HistoryLog) {
        self.burst = None;
        if let Some(waiting) = self.waiting.take() {
            history_log.lost(&waiting.call, now);
            self.send_again(waiting);
        }
        self.next_at = now.after_nanos(self.rng.between(MS, 100 * MS));
    }

    fn send_again(&mut self, waiting: Waiting) {
        match waiting.request.once.is_some() && waiting.copies < COPIES_MAX {
            true => self.again = Some(waiting),
            false => self.try_again(waiting.plan),
        }
    }

    /// A script ends only when each of its calls got a result.
    fn try_again(&mut self, plan: PlannedCall) {
        if let Some((_, script)) = self.script.as_mut().filter(|_| self.repeats) {
            script.push(plan);
        }
    }

    /// The connection was closed.
    pub(super) fn closed(
        &mut self,
        key: ConnectionKey,
        now: Instant,
        history_log: &mut HistoryLog,
    ) {
        if self.connection.as_ref().is_some_and(|connection| connection.key == key) {
            self.connection = None;
            self.lost(now, history_log);
        }
    }

    /// Bytes arrived.
    pub(super) fn received(
        &mut self,
        key: ConnectionKey,
        bytes: &[u8],
        now: Instant,
        history_log: &mut HistoryLog,
        actions: &mut Vec<ClientAction>,
    ) {
        let Some(connection) = self.connection.as_mut().filter(|it| it.key == key) else { return };
        let mut answered = Vec::new();
        let (mut opened, mut is_close_received) = (None, false);
        let mut visit = |event: WireEvent<'_>| match event {
            WireEvent::Welcome(welcome) => opened = Some(welcome),
            WireEvent::Reply(reply) => answered.push((reply.id, reply.status, reply.body.to_vec())),
            WireEvent::Goodbye { .. } => is_close_received = true,
            WireEvent::OldMap { .. } | WireEvent::TimedOut { .. } => {}
        };
        let received = connection.wire.receive(bytes, &mut visit);
        connection.wire.note_arrival(|| now);
        if let Some(welcome) = opened {
            let remembers = welcome.features & FEATURE_ONCE != 0;
            (connection.is_open, connection.since) = (true, now);
            connection.server_time_us = remembers.then_some(welcome.wall_us);
            self.next_at = now.after_nanos(self.rng.between(0, self.pause_max));
        }
        for (id, status, body) in answered {
            let burst = self.burst.as_mut();
            if !burst.is_some_and(|burst| burst.answered(id, status, &body)) {
                self.answered(id, status, &body, now, history_log, actions);
            }
        }
        if let Some(burst) = self.burst.take_if(|burst| burst.is_over()) {
            actions.extend(burst.first_wrong_reply(self.nodes).map(ClientAction::Disorder));
            self.next_at = now.after_nanos(self.rng.between(0, self.pause_max));
        }
        match received {
            Ok(()) if is_close_received && self.waiting.is_none() && self.burst.is_none() => {
                self.disconnect(now, history_log, actions)
            }
            Ok(()) => {}
            // A refused HELLO: the node is stopping or overloaded.
            Err(annulus_net::client_connection::Lost::Refused { .. }) => {
                self.disconnect(now, history_log, actions);
            }
            Err(lost) => panic!("client {}: {lost}", self.number),
        }
    }

    fn answered(
        &mut self,
        id: u32,
        status: Status,
        body: &[u8],
        now: Instant,
        history_log: &mut HistoryLog,
        actions: &mut Vec<ClientAction>,
    ) {
        let Some(waiting) = self.waiting.take_if(|waiting| waiting.id == id) else { return };
        let (is_alone, is_answered) = (waiting.copies == 1, status.class() == Class::Answered);
        // A reply to a later copy settles the earlier ones only if the write was applied or the
        // expected version is gone for good. A value that made a put-if-absent fail can be deleted
        // before they arrive.
        let is_final_result = match status.class() {
            Class::Answered if status == Status::CONDITION_FALSE => {
                is_alone || waiting.plan.verb != Verb::PutIfAbsent
            }
            Class::Answered => true,
            Class::Refused | Class::NotStarted => is_alone,
            Class::MayBeApplied => false,
        };
        if waiting.request.once.is_some() && !is_final_result {
            history_log.lost(&waiting.call, now);
            self.next_at = now.after_nanos(self.rng.between(0, self.pause_max));
            if !is_answered {
                self.send_again(waiting);
            }
            return;
        }
        if !is_answered {
            self.try_again(waiting.plan);
        }
        let context = match &waiting.scan {
            Some(scan) => {
                scan.end(history_log, now, status, body);
                None
            }
            None => history_log.end(&waiting.call, now, status, body),
        };
        if let Some(watcher) = &mut self.watcher
            && let Some((_, history)) =
                history_log.histories().find(|(id, _)| *id == waiting.call.namespace)
            && let Some(what) = watcher.answered(history, waiting.call.event)
        {
            let (node, since) = (history.events[waiting.call.event].node, waiting.call.invoked);
            actions.push(ClientAction::Overdue { node, since, what });
        }
        let context_key = (waiting.call.namespace, waiting.call.key);
        let wanted = self.calls.mix().contexts_of_writes || waiting.call.is_read;
        if let Some(context) = context.filter(|_| wanted) {
            self.contexts.insert(context_key, (waiting.call.event, context));
        }
        // Sometimes at once, usually after a pause.
        let pause = if self.rng.one_in(4) { self.pause_max / 50 } else { self.pause_max };
        self.next_at = now.after_nanos(self.rng.between(0, pause));
    }

    /// The shard that the client connects to on a node.
    pub(super) fn address_on(&mut self, node: u32, shards: u32) -> ShardAddress {
        let shard = u32::try_from(self.rng.below(u64::from(shards))).expect("a few shards");
        ShardAddress { node, shard }
    }
}
