//! A simulated Redis client: sends pipelines of increments, appends, transactions and lock operations to any node.
//!
//! Invariant: it has one pipeline in flight, and records each call when it sends it and when its reply arrives. It never
//! sends a write again, except for the release of a lock. Every reply must fit the command at its position.

use std::collections::VecDeque;

use annulus_engine::model::Instant;
use annulus_engine::sim::Rng;
use annulus_node::ConnectionKey;

use super::RedisOptions;
use crate::cluster::client::ClientAction;
use crate::redis_history::{Call, Key, Operation, Outcome, Tag, outcome_of_error, value_of};
use crate::resp::{self, Reply};

const MS: u64 = 1_000_000;
const INCREMENT: &str = "return redis.call('incr', KEYS[1])";
const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

/// A reply that the client waits for.
#[derive(Debug)]
enum Expected {
    Text(String),
    Watch,
    /// The reply to the read that follows a successful `WATCH`.
    WatchedRead(Tag),
    Call(Tag),
}

/// Commands that are sent together.
struct Pipeline<'a> {
    connection: ConnectionKey,
    now: Instant,
    calls: &'a mut Vec<Call>,
    bytes: Vec<u8>,
    expected: VecDeque<Expected>,
}

impl Pipeline<'_> {
    fn command(&mut self, arguments: &[&str], expected: Expected) {
        resp::encode(arguments, &mut self.bytes);
        self.expected.push_back(expected);
    }

    fn fixed(&mut self, arguments: &[&str], reply: &str) {
        self.command(arguments, Expected::Text(reply.to_owned()));
    }

    /// The tag of the next call.
    fn tag(&self) -> Tag {
        self.calls.len()
    }

    fn call(&mut self, key: Key, operation: Operation, arguments: &[&str]) {
        self.command(arguments, Expected::Call(self.tag()));
        self.calls.push(Call::new(self.connection, key, operation, self.now));
    }

    fn read(&mut self, key: Key) {
        self.call(key, Operation::Read, &["GET", &key.name()]);
    }

    /// A transaction with a command that accesses no key takes another path through the server.
    fn transaction(&mut self, key: Key, operation: Operation, arguments: &[&str], rng: &mut Rng) {
        self.fixed(&["MULTI"], "OK");
        if rng.one_in(3) {
            self.fixed(&["PING"], "QUEUED");
        }
        self.fixed(arguments, "QUEUED");
        self.call(key, operation, &["EXEC"]);
    }
}

#[derive(Debug)]
struct Connection {
    key: ConnectionKey,
    node: u32,
    input: Vec<u8>,
    expected: VecDeque<Expected>,
    /// When the pipeline was sent, or its last reply arrived.
    progress_at: Instant,
    /// The client may disconnect before a reply is overdue.
    is_impatient: bool,
    /// The list that was read after `WATCH`.
    watched: Option<(Key, Vec<Tag>)>,
}

#[derive(Debug)]
pub(super) struct RedisClient {
    number: u32,
    nodes: u32,
    rng: Rng,
    options: RedisOptions,
    connection: Option<Connection>,
    connections_made: u64,
    /// A lock that it holds or may hold, until a release is answered.
    held: Option<(Key, Tag)>,
    next_at: Instant,
    pub(super) is_quiet: bool,
}

impl RedisClient {
    pub(super) fn new(number: u32, nodes: u32, rng: Rng, options: RedisOptions) -> RedisClient {
        RedisClient {
            number,
            nodes,
            rng,
            options,
            connection: None,
            connections_made: 0,
            held: None,
            next_at: Instant(0),
            is_quiet: false,
        }
    }

    fn is_waiting(&self) -> bool {
        self.connection.as_ref().is_some_and(|it| !it.expected.is_empty())
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        (!self.is_quiet || self.is_waiting()).then_some(self.next_at)
    }

    /// Schedules the next action: a timeout if a reply is outstanding, and otherwise the next pipeline.
    fn schedule(&mut self, now: Instant) {
        let nanos = match self.connection.as_ref().filter(|it| !it.expected.is_empty()) {
            None => self.rng.between(1, self.options.pause_nanos_max),
            Some(connection) if connection.is_impatient => self.rng.between(MS, 500 * MS),
            // The first command may have to create the database, which takes a request of its own, and then up
            // to 2 s for the other nodes to adopt the schema.
            Some(_) => (2 * self.options.request_timeout_ms + 2_500) * MS,
        };
        self.next_at = now.after_nanos(nanos);
    }

    pub(super) fn act(
        &mut self,
        now: Instant,
        calls: &mut Vec<Call>,
        actions: &mut Vec<ClientAction>,
    ) {
        match self.connection.take() {
            None => {
                self.connections_made += 1;
                let key = ConnectionKey(self.connections_made << 32 | u64::from(self.number));
                let node = u32::try_from(self.rng.below(self.nodes.into())).expect("a few nodes");
                actions.push(ClientAction::Connect(key, node));
                self.connection = Some(Connection {
                    key,
                    node,
                    input: Vec::new(),
                    expected: VecDeque::new(),
                    progress_at: now,
                    is_impatient: self.rng.one_in(2),
                    watched: None,
                });
            }
            Some(connection) if !connection.expected.is_empty() || self.rng.one_in(20) => {
                if let (Some(next), false) = (connection.expected.front(), connection.is_impatient)
                {
                    let what = format!("no reply to Redis client {}: {next:?}", self.number);
                    let (node, since) = (connection.node, connection.progress_at);
                    actions.push(ClientAction::Overdue { node, since, what });
                }
                actions.push(ClientAction::Close(connection.key));
            }
            Some(mut connection) => {
                let (key, bytes, expected) = (connection.key, Vec::new(), VecDeque::new());
                let mut pipeline = Pipeline { connection: key, now, calls, bytes, expected };
                self.fill(&mut pipeline, connection.watched.take());
                actions.push(ClientAction::Send(key, pipeline.bytes));
                (connection.expected, connection.progress_at) = (pipeline.expected, now);
                self.connection = Some(connection);
            }
        }
        self.schedule(now);
    }

    fn fill(&mut self, pipeline: &mut Pipeline<'_>, watched: Option<(Key, Vec<Tag>)>) {
        if let Some((key, mut tags)) = watched {
            let operation = Operation::Commit { length: tags.len() };
            tags.push(pipeline.tag());
            let set = ["SET", &key.name(), &value_of(&tags)];
            pipeline.transaction(key, operation, &set, &mut self.rng);
        } else {
            // The read after the last WATCH may have failed.
            pipeline.fixed(&["UNWATCH"], "OK");
        }
        for _ in 0..[0, 1, 1, 2, 6][self.rng.index(5)] {
            self.add_call(pipeline);
            if self.rng.one_in(3) {
                let text = format!("after {}", pipeline.tag());
                pipeline.fixed(&["ECHO", &text], &text);
            }
        }
        if self.held.is_some() || self.rng.one_in(3) {
            self.add_lock_call(pipeline);
        }
        if self.rng.one_in(3) {
            let key = Key::List(self.rng.below(self.options.keys));
            pipeline.command(&["WATCH", &key.name()], Expected::Watch);
            pipeline.read(key);
        }
    }

    fn add_call(&mut self, pipeline: &mut Pipeline<'_>) {
        let (number, tag) = (self.rng.below(self.options.keys), pipeline.tag());
        let (counter, list, pair) = (Key::Counter(number), Key::List(number), Key::Pair(tag));
        let (name, increment) = (&counter.name(), Operation::Increment);
        match self.rng.below(12) {
            0..=3 => pipeline.call(counter, increment, &["INCR", name]),
            4 => pipeline.call(counter, increment, &["EVAL", INCREMENT, "1", name]),
            5 => pipeline.transaction(counter, increment, &["INCR", name], &mut self.rng),
            6 | 7 => {
                let append = ["APPEND", &list.name(), &value_of(&[tag])];
                pipeline.call(list, Operation::Append, &append);
            }
            8 => {
                let set = ["MSET", &pair.name(), "1", &pair.second_name(), "1"];
                pipeline.call(pair, Operation::SetPair, &set);
            }
            9 => pipeline.read(counter),
            10 => pipeline.read(list),
            _ => pipeline.read(Key::Lock(number)),
        }
    }

    fn add_lock_call(&mut self, pipeline: &mut Pipeline<'_>) {
        let Some((key, tag)) = self.held else {
            let (key, tag) = (Key::Lock(self.rng.below(self.options.keys)), pipeline.tag());
            pipeline.call(key, Operation::Acquire, &["SET", &key.name(), &value_of(&[tag]), "NX"]);
            self.held = Some((key, tag));
            return pipeline.read(key);
        };
        let (name, value, release) = (&key.name(), &value_of(&[tag]), Operation::Release(tag));
        match self.rng.below(3) {
            0 => pipeline.call(key, release, &["DELIFEQ", name, value]),
            1 => pipeline.call(key, release, &["EVAL", RELEASE, "1", name, value]),
            _ => pipeline.read(key),
        }
    }

    pub(super) fn received(
        &mut self,
        key: ConnectionKey,
        bytes: &[u8],
        now: Instant,
        calls: &mut [Call],
        actions: &mut Vec<ClientAction>,
    ) {
        let Some(mut connection) = self.connection.take_if(|it| it.key == key) else { return };
        connection.input.extend_from_slice(bytes);
        while let Some(reply) = Reply::take(&mut connection.input) {
            let expected = connection.expected.pop_front();
            if self.take_reply(&mut connection, expected.as_ref(), &reply, now, calls).is_none() {
                let what = format!("Redis client {} got {reply:?} for {expected:?}", self.number);
                actions.push(ClientAction::Disorder(what));
            }
        }
        connection.progress_at = now;
        self.connection = Some(connection);
        self.schedule(now);
    }

    /// Returns none if the reply does not fit its command.
    fn take_reply(
        &mut self,
        connection: &mut Connection,
        expected: Option<&Expected>,
        reply: &Reply,
        now: Instant,
        calls: &mut [Call],
    ) -> Option<()> {
        let tag = match (expected?, reply) {
            (Expected::Text(text), _) => return (*reply == Reply::text(text)).then_some(()),
            (Expected::Watch, Reply::Error(error)) => return outcome_of_error(error).map(drop),
            (Expected::Watch, _) => {
                let read = connection.expected.front_mut()?;
                let Expected::Call(tag) = *read else { unreachable!("a read follows WATCH") };
                *read = Expected::WatchedRead(tag);
                return (*reply == Reply::text("OK")).then_some(());
            }
            (Expected::Call(tag) | Expected::WatchedRead(tag), _) => *tag,
        };
        (calls[tag].outcome, calls[tag].replied) = (calls[tag].outcome_of(reply)?, now);
        let call = &calls[tag];
        let is_own = |holder: &&Tag| {
            calls.get(**holder).is_some_and(|it| super::client_of(it.connection) == self.number)
        };
        match (call.operation, &call.outcome) {
            (_, Outcome::Tags(tags)) if matches!(expected, Some(Expected::WatchedRead(_))) => {
                connection.watched = Some((call.key, tags.clone()));
            }
            (Operation::Acquire, Outcome::Refused | Outcome::Rejected)
            | (Operation::Release(_), Outcome::Applied | Outcome::Rejected) => {
                self.held.take_if(|(_, held)| {
                    *held == tag || call.operation == Operation::Release(*held)
                });
            }
            // An uncertain attempt to acquire a lock can take effect after the release that followed it.
            (_, Outcome::Tags(tags)) if matches!(call.key, Key::Lock(_)) => {
                let own = tags.iter().find(is_own).map(|holder| (call.key, *holder));
                self.held = self.held.or(own);
            }
            _ => {}
        }
        Some(())
    }

    pub(super) fn closed(&mut self, key: ConnectionKey, now: Instant) {
        if self.connection.take_if(|it| it.key == key).is_some() {
            self.schedule(now);
        }
    }
}
