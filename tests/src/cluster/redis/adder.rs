//! A native client that increments the counters of the Redis clients with ADD. All such clients send at the same times, so
//! that their writes share rounds, and sometimes make another replica the proposer.
//!
//! Invariant: it has one request in flight. It repeats only an ADD with an idempotency key, and on a new connection.

use std::ops::Range;

use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::fields::{OnceId, OperationFlags};
use annulus_net::wire::hello::{FEATURE_ADD, FEATURE_COORDINATION, FEATURE_HEDGE, Hello};
use annulus_net::wire::operation::Put;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::decode_write;
use annulus_net::wire::status::Class;
use annulus_net::wire::{Operation as Request, Status, Ttl, WriteOptions};
use annulus_node::ConnectionKey;

use super::RedisOptions;
use crate::cluster::client::{ClientAction, GRACE_NANOS};
use crate::cluster::wires::Output;
use crate::redis_history::{Call, Key, Operation, Outcome, Tag};
use crate::workload::HASH_SEED;

/// The numbers of these clients.
pub(super) const NUMBERS: Range<u32> = 376..384;
const MS: u64 = 1_000_000;
const ATTEMPTS_MAX: u32 = 4;

#[derive(Debug)]
struct Connection {
    key: ConnectionKey,
    wire: ClientConnection,
    /// Known once the node has replied to HELLO, if the database exists.
    database: Option<NamespaceId>,
    /// With the feature COORDINATION: the node's clock less the simulated time, in microseconds.
    clock_offset_us: Option<u64>,
    awaited: Option<Tag>,
}

/// The last call, if it has an idempotency key and no answer.
#[derive(Clone, Copy, Debug)]
struct Repeatable {
    tag: Tag,
    once: OnceId,
    attempts: u32,
}

#[derive(Debug)]
pub(super) struct Adder {
    number: u32,
    nodes: u32,
    rng: Rng,
    options: RedisOptions,
    connection: Option<Connection>,
    connections_made: u64,
    repeatable: Option<Repeatable>,
    last_number: u64,
    next_at: Instant,
    pub(super) is_quiet: bool,
}

impl Adder {
    pub(super) fn new(number: u32, nodes: u32, rng: Rng, options: RedisOptions) -> Adder {
        Adder {
            number,
            nodes,
            rng,
            options,
            connection: None,
            connections_made: 0,
            repeatable: None,
            last_number: 0,
            next_at: Instant(0),
            is_quiet: false,
        }
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        (!self.is_quiet || self.connection.as_ref().is_some_and(|it| it.awaited.is_some()))
            .then_some(self.next_at)
    }

    fn pause(&mut self, now: Instant) {
        self.next_at = Instant((now.0 + 1).next_multiple_of(self.options.pause_nanos_max / 2));
    }

    pub(super) fn act(
        &mut self,
        now: Instant,
        calls: &mut Vec<Call>,
        actions: &mut Vec<ClientAction>,
    ) {
        let longest_ms = 20 << self.rng.below(6);
        let (deadline, mut out) =
            (now.after_nanos(self.rng.between(2, longest_ms) * MS), Vec::new());
        self.next_at = deadline.after_nanos(GRACE_NANOS);
        match &mut self.connection {
            None => {
                self.connections_made += 1;
                let key = ConnectionKey(self.connections_made << 32 | u64::from(self.number));
                let node = u32::try_from(self.rng.below(self.nodes.into())).expect("a few nodes");
                let features = FEATURE_ADD | FEATURE_HEDGE | FEATURE_COORDINATION;
                let hello = Hello { features, ..Hello::default() };
                let wire = ClientConnection::new(&hello, self.next_at, &mut out);
                actions.extend([ClientAction::Connect(key, node), ClientAction::Send(key, out)]);
                self.connection = Some(Connection {
                    key,
                    wire,
                    database: None,
                    clock_offset_us: None,
                    awaited: None,
                });
            }
            Some(Connection {
                key,
                wire,
                database: Some(namespace),
                clock_offset_us,
                awaited: awaited @ None,
            }) if wire.room() > 0 && !self.rng.one_in(20) => {
                let may_repeat =
                    |it: &Repeatable| it.attempts < ATTEMPTS_MAX && clock_offset_us.is_some();
                let earlier = self.repeatable.take().filter(may_repeat);
                let tag = earlier.map_or(calls.len(), |it| it.tag);
                if earlier.is_none() {
                    let counter = Key::Counter(self.rng.below(self.options.keys));
                    calls.push(Call::new(*key, counter, Operation::Add, now));
                }
                let new = || {
                    let offset_us = clock_offset_us.filter(|_| !self.rng.one_in(3))?;
                    self.last_number =
                        offset_us.wrapping_add(now.0 / 1000).max(self.last_number + 1);
                    let once = OnceId { client: self.number.into(), number: self.last_number };
                    Some(Repeatable { tag, once, attempts: 0 })
                };
                self.repeatable =
                    earlier.or_else(new).map(|it| Repeatable { attempts: it.attempts + 1, ..it });
                let (counter, once) = (calls[tag].key, self.repeatable.map(|it| it.once));
                let (name, delta) = (counter.name().into_bytes(), 1i64.to_le_bytes());
                let flags = OperationFlags::ADD
                    .with_if(
                        self.rng.one_in(if earlier.is_some() { 2 } else { 8 }),
                        OperationFlags::DIRECT,
                    )
                    .with_if(earlier.is_some(), OperationFlags::REPEATED);
                let add = Request::Put(Put {
                    token: Token::of(*namespace, &name, HASH_SEED),
                    namespace: *namespace,
                    key: &name,
                    value: delta.as_slice().into(),
                    ttl: Ttl::Never,
                    options: WriteOptions { flags, once, ..WriteOptions::default() },
                });
                wire.send(now, deadline, 0, &Outgoing::Operation(add), &mut out)
                    .expect("the window has room");
                wire.fill_output(&mut out, usize::MAX);
                actions.push(ClientAction::Send(*key, out));
                *awaited = Some(tag);
                if once.is_some() && self.rng.one_in(4) {
                    // Like a hedge, the next attempt races with this one.
                    self.next_at = now.after_nanos(self.rng.below(3 * MS));
                }
            }
            Some(connection) => {
                actions.push(ClientAction::Close(connection.key));
                self.connection = None;
                self.pause(now);
            }
        }
    }

    pub(super) fn deliver(
        &mut self,
        key: ConnectionKey,
        output: Output,
        now: Instant,
        calls: &mut [Call],
    ) {
        let Some(Connection { wire, database, clock_offset_us, awaited, .. }) =
            self.connection.as_mut().filter(|it| it.key == key)
        else {
            return;
        };
        let mut handle = |event: Event<'_>| match event {
            Event::Welcome(it) => {
                *database = it.namespaces.iter().find(|it| it.name == "redis-0").map(|it| it.id);
                let offset_us = it.wall_us.wrapping_sub(now.0 / 1000);
                *clock_offset_us = (it.features & FEATURE_COORDINATION != 0).then_some(offset_us);
            }
            Event::Reply(reply) => {
                let call = &mut calls[awaited.take().expect("a request is in flight")];
                assert!(
                    reply.status != Status::OLD_ID || self.repeatable.is_some(),
                    "ADD got OLD_ID"
                );
                let outcome = outcome_of(reply.status, reply.body);
                let is_first = self.repeatable.is_none_or(|it| it.attempts == 1);
                // A refusal does not exclude an earlier attempt.
                if outcome != Outcome::Refused || is_first {
                    (call.outcome, call.replied) = (outcome, now);
                }
                if call.outcome != Outcome::Uncertain {
                    self.repeatable = None;
                } else if self.repeatable.is_some() {
                    (*database, call.replied) = (None, Instant(u64::MAX));
                }
            }
            Event::Goodbye { .. } | Event::OldMap { .. } | Event::TimedOut { .. } => {}
        };
        if !matches!(output, Output::Bytes(bytes) if wire.receive(&bytes, &mut handle).is_ok()) {
            (*database, *awaited) = (None, None);
        }
        if awaited.is_none() {
            self.pause(now);
        }
    }
}

fn outcome_of(status: Status, body: &[u8]) -> Outcome {
    assert!(
        ![Status::NOT_INTEGER, Status::OVERFLOW, Status::BAD_REQUEST].contains(&status),
        "ADD got {status}"
    );
    match status.class() {
        Class::Answered => {
            let sum = decode_write(body).and_then(|it| it.sum()).expect("the reply has a sum");
            Outcome::Number(usize::try_from(sum).expect("counters only grow"))
        }
        Class::MayBeApplied => Outcome::Uncertain,
        Class::NotStarted | Class::Refused => Outcome::Refused,
    }
}
