//! Simulated clients of two locks, which run the Rust driver's [`Lease`] with one attempt for each request. They release,
//! give up, crash and are suspended at random.
//!
//! Invariants checked: no two running clients hold a lock at the same time; fencing tokens rise; and a claim that has cleaned
//! up leaves no value behind.

use std::collections::BTreeMap;
use std::ops::Range;

use annulus_client::internal::{Action, Clocks, Lease, LeaseOptions, Outcome};
use annulus_engine::model::{Instant, Token};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::hello::{FEATURE_DEADLINE, Hello};
use annulus_net::wire::internal::{Watch, WatchKind};
use annulus_net::wire::operation::{Delete, Get, Put};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{ReadReply, decode_write};
use annulus_net::wire::status::Class;
use annulus_net::wire::{Condition, Level, Operation, OperationFlags, Status, Ttl, WriteOptions};
use annulus_node::ConnectionKey;

use super::client::{ClientAction, GRACE_NANOS};
use super::wires::Output;
use super::{REGISTERS, SimCluster};
use crate::checker::Violation;
use crate::workload::HASH_SEED;

/// The numbers of these clients.
pub(super) const NUMBERS: Range<u32> = 336..341;
const MS: u64 = 1_000_000;
const TTL_NANOS: u64 = Lease::TTL_NANOS_MIN;
const TIMEOUT_NANOS: u64 = 500 * MS;
const WAIT_MS: u32 = 1_000;

/// How the clients of locks behave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRules {
    /// Whether a lease also ends by the clock that runs during a suspension. False only in the test that shows why.
    pub uses_boot_clock: bool,
    /// Whether a value may not outlast its claim. A node whose clocks stand still can apply a write after its deadline.
    pub checks_clean_up: bool,
}

struct Connection {
    key: ConnectionKey,
    wire: ClientConnection,
    is_open: bool,
}

struct Claim {
    lease: Lease,
    /// Its value, and the ID of its waiting requests.
    id: u64,
    /// When the application releases the lock, or gives up.
    ends_at: Instant,
    has_acquired: bool,
    last_put: Instant,
}

struct Request {
    action: Action,
    sent: Instant,
    /// It is unknown afterwards, and cannot be applied any more.
    given_up_at: Instant,
}

struct Holder {
    number: u32,
    nodes: u32,
    rng: Rng,
    rules: LeaseRules,
    connection: Option<Connection>,
    serial: u64,
    claim: Option<Claim>,
    request: Option<Request>,
    next_at: Instant,
    /// The time by which suspensions have set back its monotonic clock.
    asleep_nanos: u64,
    resumes_at: Instant,
}

/// What the clients have observed together.
#[derive(Default)]
struct Findings {
    /// The last fencing token of each lock.
    tokens: BTreeMap<&'static [u8], u64>,
    /// When each claim had cleaned up, long before its value could expire.
    cleaned: BTreeMap<u64, Instant>,
    acquisitions: u64,
    wrong: Vec<String>,
}

#[derive(Default)]
pub(super) struct Holders {
    holders: Vec<Holder>,
    findings: Findings,
    pub(super) is_quiet: bool,
}

impl Holder {
    fn key(&self) -> &'static [u8] {
        if self.number == NUMBERS.start { b"lock-alone" } else { b"lock-shared" }
    }

    fn clocks(&self, now: Instant) -> Clocks {
        let monotonic = Instant(now.0 - self.asleep_nanos);
        Clocks { monotonic, boot: if self.rules.uses_boot_clock { now } else { monotonic } }
    }

    fn holds(&self, now: Instant) -> bool {
        now >= self.resumes_at
            && self.claim.as_ref().is_some_and(|it| it.lease.is_held(self.clocks(now)))
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial << 32 | u64::from(self.number)
    }

    fn disconnect(&mut self, actions: &mut Vec<ClientAction>) {
        actions.extend(self.connection.take().map(|it| ClientAction::Close(it.key)));
    }

    fn act(
        &mut self,
        now: Instant,
        is_quiet: bool,
        findings: &mut Findings,
        actions: &mut Vec<ClientAction>,
    ) {
        if let Some(request) = &self.request {
            if now < request.given_up_at {
                self.next_at = request.given_up_at;
                return;
            }
            self.disconnect(actions);
            self.conclude(Outcome::Unknown, now, findings);
        }
        let fault = if is_quiet { u64::MAX } else { self.rng.below(60) };
        if fault == 0 {
            self.claim = None;
            self.disconnect(actions);
        } else if fault < 3 {
            let nanos = self.rng.below(2 * TTL_NANOS);
            self.asleep_nanos += nanos;
            (self.resumes_at, self.next_at) = (now.after_nanos(nanos), now.after_nanos(nanos));
            return;
        }
        if !self.connection.as_ref().is_some_and(|it| it.is_open) {
            return self.connect(now, actions);
        }
        let clocks = self.clocks(now);
        if self.claim.is_none() {
            self.claim = Some(self.new_claim(now));
        }
        let claim = self.claim.as_mut().expect("it has one");
        if is_quiet || now >= claim.ends_at {
            claim.lease.end();
        }
        match claim.lease.next(clocks) {
            Action::Done => {
                if now.nanos_since(claim.last_put) < TTL_NANOS / 2 && self.rules.checks_clean_up {
                    findings.cleaned.insert(claim.id, now);
                }
                (self.claim, self.next_at) = (None, now.after_nanos(self.rng.below(100 * MS)));
            }
            Action::Sleep { until } => {
                let due = until.after_nanos(self.asleep_nanos);
                self.next_at = if claim.ends_at > now { due.min(claim.ends_at) } else { due };
            }
            action => self.send(action, now, actions),
        }
    }

    fn new_claim(&mut self, now: Instant) -> Claim {
        let clocks = self.clocks(now);
        let limit = clocks
            .monotonic
            .after_nanos([0, 300 * MS, 60_000 * MS, 60_000 * MS][self.rng.index(4)]);
        let options = LeaseOptions {
            ttl_nanos: TTL_NANOS,
            limit,
            timeout_nanos: TIMEOUT_NANOS,
            seed: self.rng.next_u64(),
        };
        let longest = [10 * MS, 200 * MS, 200 * MS, 2 * TTL_NANOS][self.rng.index(4)];
        let ends_at = now.after_nanos(self.rng.below(longest));
        Claim {
            lease: Lease::new(options, clocks),
            id: self.next_serial(),
            ends_at,
            has_acquired: false,
            last_put: now,
        }
    }

    fn connect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        self.disconnect(actions);
        let (key, mut out) = (ConnectionKey(self.next_serial()), Vec::new());
        let node = u32::try_from(self.rng.below(self.nodes.into())).expect("a few nodes");
        let hello = Hello { features: FEATURE_DEADLINE, ..Hello::default() };
        let wire = ClientConnection::new(&hello, Instant(u64::MAX), &mut out);
        (self.connection, self.next_at) =
            (Some(Connection { key, wire, is_open: false }), now.after_nanos(200 * MS));
        actions.extend([ClientAction::Connect(key, node), ClientAction::Send(key, out)]);
    }

    fn send(&mut self, action: Action, now: Instant, actions: &mut Vec<ClientAction>) {
        let (key, namespace, flags) = (self.key(), REGISTERS, OperationFlags::default());
        let claim = self.claim.as_mut().expect("the action is of its claim");
        let (token, waiter, value) =
            (Token::of(namespace, key, HASH_SEED), claim.id, claim.id.to_le_bytes());
        let options = |condition| WriteOptions { condition, ..WriteOptions::default() };
        let watch = |version, kind| {
            Watch { token, namespace, key, flags, version, wait_ms: WAIT_MS, kind }.to_vec()
        };
        let body = match action {
            Action::Queue { version, waited_us, .. } => {
                watch(version, WatchKind::Queue { waiter, waited_us })
            }
            Action::Watch { version, .. } => watch(Some(version), WatchKind::Plain),
            _ => watch(None, WatchKind::Cancel { waiter }),
        };
        let (operation, deadline) = match action {
            Action::Get { deadline } => {
                let (level, primary) = (Level::Default, Level::Default);
                (
                    Some(Operation::Get(Get {
                        token,
                        namespace,
                        key,
                        level,
                        primary,
                        max_staleness_ms: 0,
                        flags,
                    })),
                    deadline,
                )
            }
            Action::Put { condition, deadline } => {
                claim.last_put = now;
                let (value, ttl) = (value.as_slice().into(), Ttl::Millis(TTL_NANOS / MS));
                (
                    Some(Operation::Put(Put {
                        token,
                        namespace,
                        key,
                        value,
                        ttl,
                        options: options(condition),
                    })),
                    deadline,
                )
            }
            Action::Delete { version, deadline } => {
                let options = options(Condition::IfVersion(version));
                (Some(Operation::Delete(Delete { token, namespace, key, options })), deadline)
            }
            _ => (
                None,
                Instant(now.0 - self.asleep_nanos)
                    .after_nanos(u64::from(WAIT_MS) * MS + TIMEOUT_NANOS),
            ),
        };
        let (deadline, mut out) = (deadline.after_nanos(self.asleep_nanos), Vec::new());
        let Connection { key, wire, .. } = self.connection.as_mut().expect("it is connected");
        // A request that cannot be sent ends like one without a reply.
        let _ = wire.send(
            now,
            deadline,
            0,
            &operation.map_or(Outgoing::Changes(&body), Outgoing::Operation),
            &mut out,
        );
        wire.fill_output(&mut out, usize::MAX);
        actions.extend((!out.is_empty()).then_some(ClientAction::Send(*key, out)));
        self.next_at = deadline.after_nanos(GRACE_NANOS);
        self.request = Some(Request { action, sent: now, given_up_at: self.next_at });
    }

    fn deliver(
        &mut self,
        key: ConnectionKey,
        output: &Output,
        now: Instant,
        findings: &mut Findings,
    ) {
        let Some(Connection { wire, is_open, .. }) =
            self.connection.as_mut().filter(|it| it.key == key)
        else {
            return;
        };
        let (mut reply, was_open) = (None, *is_open);
        let mut visit = |event: Event<'_>| match event {
            Event::Welcome(_) => *is_open = true,
            Event::Reply(it) => reply = Some((it.status, it.body.to_vec())),
            Event::Goodbye { .. } | Event::OldMap { .. } | Event::TimedOut { .. } => {}
        };
        let is_intact =
            matches!(output, Output::Bytes(bytes) if wire.receive(bytes, &mut visit).is_ok());
        wire.note_arrival(|| now);
        *is_open &= is_intact;
        let has_news = reply.is_some() || (*is_open && !was_open);
        if let Some((status, body)) = reply {
            let outcome = self.outcome_of(status, &body, findings);
            self.conclude(outcome, now, findings);
        }
        if has_news {
            self.next_at = now.after_nanos(self.rng.below(2 * MS)).max(self.resumes_at);
        }
    }

    fn outcome_of(&self, status: Status, body: &[u8], findings: &mut Findings) -> Outcome {
        let Request { action, sent, .. } = *self.request.as_ref().expect("a request is in flight");
        match (action, status.class()) {
            (Action::Queue { .. } | Action::Watch { .. }, _)
                if [Status::UNSUPPORTED, Status::BUSY].contains(&status) =>
            {
                Outcome::CannotWait
            }
            // A node that joins may not know the namespace yet.
            (_, Class::NotStarted | Class::Refused) => Outcome::NotStarted { retry_after_nanos: 0 },
            (_, Class::MayBeApplied) | (Action::Cancel, _) => Outcome::Unknown,
            (Action::Queue { .. }, _) if body == Watch::TURN => Outcome::Turn,
            (Action::Queue { .. }, _) => Outcome::StillWaiting,
            (Action::Get { .. } | Action::Watch { .. }, _) => {
                let read = ReadReply::decode(body).expect("a valid reply");
                let Some(found) = read.values.first() else { return Outcome::Absent };
                let id = u64::from_le_bytes(
                    found.value.to_vec().try_into().expect("the value of a claim"),
                );
                if findings.cleaned.get(&id).is_some_and(|at| *at < sent) {
                    findings.wrong.push(format!("claim {id:x} has ended, but has left its value"));
                }
                if self.claim.as_ref().is_some_and(|it| it.id == id) {
                    Outcome::Own(found.version)
                } else {
                    Outcome::Other(found.version)
                }
            }
            _ => match decode_write(body).expect("a valid reply").version {
                version if status == Status::OK => Outcome::Applied(version),
                version => Outcome::ConditionFalse(Some(version).filter(|it| !it.is_none())),
            },
        }
    }

    fn conclude(&mut self, outcome: Outcome, now: Instant, findings: &mut Findings) {
        let (key, clocks) = (self.key(), self.clocks(now));
        let claim = self.claim.as_mut().expect("the request is of its claim");
        self.request = None;
        claim.lease.receive(outcome, clocks);
        if let Some(token) = claim.lease.token().filter(|_| !claim.has_acquired) {
            claim.has_acquired = true;
            findings.acquisitions += 1;
            if findings.tokens.insert(key, token) >= Some(token) {
                findings.wrong.push(format!(
                    "claim {:x} has a token that is not above the last one",
                    claim.id
                ));
            }
        }
    }
}

impl Holders {
    /// A client that has finished its claim rests while the cluster is quiet.
    fn is_active(&self, holder: &Holder) -> bool {
        !self.is_quiet || holder.claim.is_some()
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        self.holders.iter().filter(|it| self.is_active(it)).map(|it| it.next_at).min()
    }

    pub(super) fn act(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        for at in 0..self.holders.len() {
            if self.holders[at].next_at <= now && self.is_active(&self.holders[at]) {
                self.check_exclusion(now);
                self.holders[at].act(now, self.is_quiet, &mut self.findings, actions);
            }
        }
    }

    pub(super) fn deliver(
        &mut self,
        number: u32,
        key: ConnectionKey,
        output: &Output,
        now: Instant,
    ) {
        self.holders[(number - NUMBERS.start) as usize].deliver(
            key,
            output,
            now,
            &mut self.findings,
        );
        self.check_exclusion(now);
    }

    /// Two clients can begin to overlap only when one acquires the lock or resumes.
    fn check_exclusion(&mut self, now: Instant) {
        let sharing = self.holders.iter().filter(|it| it.number != NUMBERS.start && it.holds(now));
        let numbers: Vec<u32> = sharing.map(|it| it.number).collect();
        if numbers.len() > 1 && self.findings.wrong.is_empty() {
            self.findings
                .wrong
                .push(format!("clients {numbers:?} hold the lock together at {} us", now.0 / 1000));
        }
    }

    pub(super) fn violations(&self) -> impl Iterator<Item = Violation> {
        self.findings.wrong.iter().map(|what| Violation {
            checker: "leases",
            key: 0,
            event: None,
            what: what.clone(),
        })
    }
}

impl SimCluster {
    /// Adds the clients of locks to a cluster with a linearizable namespace.
    pub(crate) fn add_lock_clients(&mut self, rules: LeaseRules) {
        for number in NUMBERS {
            let holder = Holder {
                number,
                nodes: self.node_count(),
                rng: Rng::new(self.rng.next_u64()),
                rules,
                connection: None,
                serial: 0,
                claim: None,
                request: None,
                next_at: self.now(),
                asleep_nanos: 0,
                resumes_at: Instant(0),
            };
            self.holders.holders.push(holder);
        }
    }

    /// How often those clients have acquired a lock.
    pub(crate) fn lock_acquisitions(&self) -> u64 {
        self.holders.findings.acquisitions
    }
}
