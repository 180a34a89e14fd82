//! A simulated operator: creates and drops namespaces on any node, through a client's connection.
//!
//! Invariant: it makes one change at a time and records each request and its reply; the ledger of
//! all operators is then compared with the schema that the nodes have in the end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use annulus_engine::model::{Instant, Token, Value};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event as WireEvent, Lost};
use annulus_net::wire::fields::Ttl;
use annulus_net::wire::hello::Hello;
use annulus_net::wire::operation::{Operation, Put, WriteOptions};
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::status::{Class, Status};
use annulus_node::ConnectionKey;
use annulus_node::commands::recovery::{Recover, RecoveryPlan};
use annulus_node::commands::{Command, Named, NsChange};
use annulus_node::metadata::member_commands::RECOVER;
use annulus_node::metadata::namespaces::{Mode, Schema, Settings};

use super::client::ClientAction;
use super::{LWW, users};

const MS: u64 = 1_000_000;
/// How long after its deadline a reply may arrive: the change is sent to other nodes before the
/// reply.
const GRACE_NANOS: u64 = 2_500 * MS;
/// Operators have numbers above those of all clients. A shard server keeps a table of connections
/// by number and scans it often.
pub(super) const FIRST: u32 = 1 << 8;
/// Number of names that all operators use.
const COMMON_NAMES: u64 = 4;

/// A change that an operator requests.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OperatorRequest {
    Create(String),
    Drop(String),
    /// A change of membership, which is repeated until it is answered.
    Members(&'static str, String),
    /// A write of the restricted user.
    Write(u64),
}

/// The result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestOutcome {
    /// Done; the id of the namespace.
    Done(u64),
    /// The current schema does not allow the change.
    Refused,
    NotStarted,
    Perhaps,
}

struct Waiting {
    id: u32,
    request: OperatorRequest,
    invoked: Instant,
    until: Instant,
}

struct Connection {
    key: ConnectionKey,
    node: u32,
    wire: ClientConnection,
    is_open: bool,
}

pub(super) struct Operator {
    number: u32,
    nodes: u32,
    rng: Rng,
    connection: Option<Connection>,
    connections_made: u64,
    waiting: Option<Waiting>,
    names_made: u32,
    /// Names that only this operator uses, created and not dropped since.
    own: Vec<String>,
    /// For the operator that changes membership: the changes still to be requested.
    script: Option<VecDeque<(&'static str, String)>>,
    pub(super) credential: Vec<u8>,
    pub(super) is_restricted: bool,
    /// Set when it confirms the plan of a recovery.
    pub(super) has_confirmed_loss: bool,
    ledger: Vec<(OperatorRequest, RequestOutcome)>,
    next_at: Instant,
    pub(super) is_quiet: bool,
}

impl Operator {
    pub(super) fn new(index: u32, nodes: u32, seed: u64, now: Instant) -> Operator {
        Operator {
            number: FIRST + index,
            nodes,
            rng: Rng::new(seed),
            connection: None,
            connections_made: 0,
            waiting: None,
            names_made: 0,
            own: Vec::new(),
            script: None,
            credential: Vec::new(),
            is_restricted: false,
            has_confirmed_loss: false,
            ledger: Vec::new(),
            next_at: now,
            is_quiet: false,
        }
    }

    /// An operator that makes the requested changes of membership.
    pub(super) fn membership_operator(index: u32, nodes: u32, seed: u64, now: Instant) -> Operator {
        let script = Some(VecDeque::new());
        Operator { script, ..Operator::new(index, nodes, seed, now) }
    }

    /// Somebody who only writes, whether that is allowed or not.
    pub(super) fn restricted(index: u32, nodes: u32, seed: u64, now: Instant) -> Operator {
        let credential = users::login(users::RESTRICTED).credential();
        Operator { credential, is_restricted: true, ..Operator::new(index, nodes, seed, now) }
    }

    pub(super) fn send_command(&mut self, command: &'static str, arguments: String, now: Instant) {
        if let Some(script) = &mut self.script {
            script.push_back((command, arguments));
            self.next_at = self.next_at.max(now);
        }
    }

    pub(super) fn forget_script(&mut self) {
        if let Some(script) = &mut self.script {
            script.clear();
        }
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        let has_something = self.script.as_ref().is_none_or(|script| !script.is_empty());
        let acts = !self.is_quiet && has_something;
        (acts || self.waiting.is_some()).then_some(self.next_at)
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.is_quiet = false;
        self.next_at = self.next_at.max(now);
    }

    /// Performs the next action.
    pub(super) fn act(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        if let Some(waiting) = &self.waiting {
            if now < waiting.until {
                self.next_at = waiting.until;
                return;
            }
            let node = self.connection.as_ref().map_or(0, |connection| connection.node);
            let what = format!("no answer to {:?}", waiting.request);
            actions.push(ClientAction::Overdue { node, since: waiting.invoked, what });
            return self.disconnect(now, actions);
        }
        if self.is_quiet {
            return;
        }
        match &self.connection {
            Some(connection) if connection.is_open && !self.rng.one_in(3) => {
                self.change(now, actions);
            }
            // Time to try another node, or this one does not reply to HELLO.
            Some(_) => self.disconnect(now, actions),
            None => self.connect(now, actions),
        }
    }

    fn connect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        let node = u32::try_from(self.rng.below(u64::from(self.nodes))).expect("a few nodes");
        self.connections_made += 1;
        let key = ConnectionKey(self.connections_made << 32 | u64::from(self.number));
        let mut out = Vec::new();
        let credential = &self.credential[..];
        let hello = Hello { name: "operator", credential, ..Hello::default() };
        let wire = ClientConnection::new(&hello, Instant(u64::MAX), &mut out);
        self.connection = Some(Connection { key, node, wire, is_open: false });
        actions.push(ClientAction::Connect(key, node));
        actions.push(ClientAction::Send(key, out));
        self.next_at = now.after_nanos(1_000 * MS);
    }

    fn draw(&mut self) -> OperatorRequest {
        if self.is_restricted {
            return OperatorRequest::Write(self.rng.next_u64());
        }
        if let Some((command, arguments)) = self.script.as_ref().and_then(VecDeque::front) {
            return OperatorRequest::Members(command, arguments.clone());
        }
        match self.rng.below(4) {
            0 if !self.own.is_empty() => {
                OperatorRequest::Drop(self.own.swap_remove(self.rng.index(self.own.len())))
            }
            1 => OperatorRequest::Create(format!("common-{}", self.rng.below(COMMON_NAMES))),
            _ => {
                self.names_made += 1;
                OperatorRequest::Create(format!("own-{}-{}", self.number - FIRST, self.names_made))
            }
        }
    }

    /// Sends its next request on the open connection.
    pub(super) fn change(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        let request = self.draw();
        let Some(connection) = &mut self.connection else { return };
        let value =
            if let OperatorRequest::Write(value) = request { value.to_le_bytes() } else { [0; 8] };
        let (command, arguments) = match &request {
            OperatorRequest::Write(_) => ("", String::new()),
            OperatorRequest::Members(command, arguments) => (*command, arguments.clone()),
            OperatorRequest::Create(name) => {
                // Each replication factor has a placement group, which is freed when its last
                // namespace is dropped.
                let n = Some([3, 3, 1, 2, 4][self.rng.index(5)]);
                // A linearizable namespace with few replicas would make the cluster refuse to replace a node.
                let settings = Settings { n, mode: Some(Mode::Lww), ..Settings::default() };
                let create = Command::NsCreate(NsChange { name: name.clone(), settings });
                (create.name(), create.arguments())
            }
            OperatorRequest::Drop(name) => {
                let drop = Command::NsDrop(Named { name: name.clone() });
                (drop.name(), drop.arguments())
            }
        };
        let deadline = now.after_nanos(self.rng.between(300, 4_000) * MS);
        // No client reads this key.
        let put = Put {
            token: Token(0),
            namespace: LWW,
            key: b"of the restricted user",
            value: Value::from(&value[..]),
            ttl: Ttl::Default,
            options: WriteOptions::default(),
        };
        let outgoing = match request {
            OperatorRequest::Write(_) => Outgoing::Operation(Operation::Put(put)),
            _ => Outgoing::Admin(Admin { command, json: &arguments }),
        };
        let mut out = Vec::new();
        match connection.wire.send(now, deadline, 0, &outgoing, &mut out) {
            Ok(id) => {
                connection.wire.fill_output(&mut out, usize::MAX);
                actions.push(ClientAction::Send(connection.key, out));
                let until = deadline.after_nanos(GRACE_NANOS);
                self.waiting = Some(Waiting { id, request, invoked: now, until });
                self.next_at = until;
            }
            Err(_) => {
                self.settle(request, RequestOutcome::NotStarted);
                self.disconnect(now, actions);
            }
        }
    }

    fn settle(&mut self, request: OperatorRequest, outcome: RequestOutcome) {
        if let Some(script) = &mut self.script {
            let is_over = matches!(outcome, RequestOutcome::Done(_) | RequestOutcome::Refused);
            if is_over
                && script.front().is_some_and(|front| {
                    request == OperatorRequest::Members(front.0, front.1.clone())
                })
            {
                script.pop_front();
            }
            return;
        }
        if let (OperatorRequest::Create(name), RequestOutcome::Done(_)) = (&request, outcome)
            && name.starts_with("own")
        {
            self.own.push(name.clone());
        }
        self.ledger.push((request, outcome));
    }

    fn disconnect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        if let Some(connection) = self.connection.take() {
            actions.push(ClientAction::Close(connection.key));
        }
        self.lost(now);
    }

    fn lost(&mut self, now: Instant) {
        if let Some(waiting) = self.waiting.take() {
            self.settle(waiting.request, RequestOutcome::Perhaps);
        }
        self.next_at = now.after_nanos(self.rng.between(MS, 100 * MS));
    }

    pub(super) fn closed(&mut self, key: ConnectionKey, now: Instant) {
        if self.connection.as_ref().is_some_and(|connection| connection.key == key) {
            self.connection = None;
            self.lost(now);
        }
    }

    pub(super) fn received(
        &mut self,
        key: ConnectionKey,
        bytes: &[u8],
        now: Instant,
        actions: &mut Vec<ClientAction>,
    ) {
        let Some(connection) = self.connection.as_mut().filter(|it| it.key == key) else { return };
        let (mut answered, mut opened, mut is_close_received) = (None, false, false);
        let mut visit = |event: WireEvent<'_>| match event {
            WireEvent::Welcome(_) => opened = true,
            WireEvent::Reply(reply) => {
                answered = Some((reply.id, reply.status, reply.body.to_vec()));
            }
            WireEvent::Goodbye { .. } => is_close_received = true,
            WireEvent::OldMap { .. } | WireEvent::TimedOut { .. } => {}
        };
        let received = connection.wire.receive(bytes, &mut visit);
        if opened {
            connection.is_open = true;
            self.next_at = now.after_nanos(self.rng.between(0, 50 * MS));
        }
        if let Some((id, status, body)) = answered
            && let Some(waiting) = self.waiting.take_if(|waiting| waiting.id == id)
        {
            if let (OperatorRequest::Write(_), RequestOutcome::Done(_)) =
                (&waiting.request, outcome_of(status, &body))
            {
                actions.push(ClientAction::Granted(connection.node, waiting.invoked));
            }
            let confirmation = confirmation(&waiting.request, &body);
            if let Some(script) = self.script.as_mut().filter(|it| !it.is_empty()) {
                self.has_confirmed_loss |= confirmation.is_some();
                script.extend(confirmation);
            }
            self.settle(waiting.request, outcome_of(status, &body));
            self.next_at = now.after_nanos(self.rng.between(0, 200 * MS));
        }
        match received {
            Ok(()) if is_close_received && self.waiting.is_none() => self.disconnect(now, actions),
            Ok(()) => {}
            Err(Lost::Refused { .. }) => self.disconnect(now, actions),
            Err(lost) => panic!("operator {}: {lost}", self.number),
        }
    }

    /// The shard that the operator connects to on a node.
    pub(super) fn shard_of(&mut self, shards: u32) -> u32 {
        u32::try_from(self.rng.below(u64::from(shards))).expect("a few shards")
    }
}

/// The command that confirms the plan of a recovery in this reply. It names no node, so it removes none.
fn confirmation(request: &OperatorRequest, reply: &[u8]) -> Option<(&'static str, String)> {
    let OperatorRequest::Members(RECOVER, arguments) = request else { return None };
    let plan: RecoveryPlan = serde_json::from_slice(reply).ok()?;
    let request: Recover = serde_json::from_str(arguments).expect("the operator wrote it");
    let mut confirmation = plan.confirmation();
    confirmation.nodes.clear();
    (!request.confirmed)
        .then(|| (RECOVER, serde_json::to_string(&confirmation).expect("plain data")))
}

fn outcome_of(status: Status, body: &[u8]) -> RequestOutcome {
    match status.class() {
        Class::Answered => {
            let reply: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
            RequestOutcome::Done(reply["id"].as_u64().unwrap_or_default())
        }
        _ if status == Status::FAILED => RequestOutcome::Refused,
        Class::Refused | Class::NotStarted => RequestOutcome::NotStarted,
        Class::MayBeApplied => RequestOutcome::Perhaps,
    }
}

/// All requests with their results so far.
fn all(operators: &[Operator]) -> impl Iterator<Item = (&OperatorRequest, RequestOutcome)> {
    operators.iter().flat_map(|operator| {
        let waiting =
            operator.waiting.iter().map(|waiting| (&waiting.request, RequestOutcome::Perhaps));
        operator.ledger.iter().map(|(request, outcome)| (request, *outcome)).chain(waiting)
    })
}

/// Number of changes known to be made, and of those with an unknown outcome.
pub(super) fn counts(operators: &[Operator]) -> (u64, u64) {
    let count = |is: fn(RequestOutcome) -> bool| {
        all(operators).filter(|(_, outcome)| is(*outcome)).count() as u64
    };
    (
        count(|outcome| matches!(outcome, RequestOutcome::Done(_))),
        count(|outcome| outcome == RequestOutcome::Perhaps),
    )
}

/// Writes of the restricted user that were accepted, and those that were refused.
pub(super) fn restricted_writes(operators: &[Operator]) -> (u64, u64) {
    let writes =
        || all(operators).filter(|(request, _)| matches!(request, OperatorRequest::Write(_)));
    let count = |is: fn(RequestOutcome) -> bool| {
        writes().filter(|(_, outcome)| is(*outcome)).count() as u64
    };
    (
        count(|outcome| matches!(outcome, RequestOutcome::Done(_))),
        count(|outcome| outcome == RequestOutcome::NotStarted),
    )
}

/// Errors in the final schema of all nodes.
pub(super) fn check(operators: &[Operator], schema: &Schema) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut ids: BTreeMap<u64, &str> = BTreeMap::new();
    let mut made: BTreeSet<&str> = BTreeSet::new();
    let dropped: BTreeSet<&str> = all(operators)
        .filter_map(|(request, outcome)| match request {
            OperatorRequest::Drop(name) if outcome != RequestOutcome::NotStarted => {
                Some(name.as_str())
            }
            _ => None,
        })
        .collect();
    for (request, outcome) in all(operators) {
        let (OperatorRequest::Create(name) | OperatorRequest::Drop(name)) = request else {
            continue;
        };
        let found = schema.by_name(name).map(|it| u64::from(it.id.0));
        // No other operator uses such a name.
        let is_own = name.starts_with("own");
        match (request, outcome) {
            (OperatorRequest::Create(_), RequestOutcome::Done(id)) => {
                if let Some(other) = ids.insert(id, name) {
                    wrong.push(format!("{id} was given to {other} and to {name}"));
                }
                if !made.insert(name) {
                    wrong.push(format!("{name} was created twice"));
                }
                if !dropped.contains(name.as_str()) && found != Some(id) {
                    wrong.push(format!("{name} was created as {id} and is {found:?}"));
                }
            }
            (OperatorRequest::Drop(_), RequestOutcome::Done(_)) if found.is_some() => {
                wrong.push(format!("{name} was dropped and is there"));
            }
            (OperatorRequest::Create(_), RequestOutcome::NotStarted)
                if found.is_some() && is_own =>
            {
                wrong.push(format!("{name} was not started and is there"));
            }
            (OperatorRequest::Create(_), RequestOutcome::Refused) if is_own => {
                wrong.push(format!("{name} was refused, and nobody else wants it"));
            }
            (OperatorRequest::Drop(_), RequestOutcome::Refused) => {
                wrong.push(format!("{name} could not be dropped, and nobody else would"));
            }
            _ => {}
        }
    }
    wrong
}
