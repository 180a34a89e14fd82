//! Redis clients of a simulated cluster: those that a seed drives (`redis/client.rs`), and connections on which a test
//! sends commands itself.
//!
//! Invariant: they exchange only bytes with the Redis front end of production, over the same streams as other clients.

mod adder;
mod client;

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::Instant;
use annulus_engine::options::Durability;
use annulus_node::ConnectionKey;
use annulus_node::metadata::namespaces::Mode;

use self::adder::Adder;
use self::client::RedisClient;
use super::SimCluster;
use super::client::ClientAction;
use super::wires::Output;
use crate::redis_history::{Call, Key, Operation};
use crate::resp::{self, Reply};

/// The number of the first Redis client, above those of other clients and of operators.
const FIRST: u32 = 1 << 9;
/// The number of the first connection of a test.
const FIRST_DIRECT: u32 = FIRST + 64;
/// How long a test waits for replies, in nanoseconds.
const PATIENCE_NANOS: u64 = 120_000_000_000;
/// How often a final read is tried.
const ATTEMPTS_MAX: usize = 20;

/// The Redis configuration of the nodes, and the load on them.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RedisOptions {
    /// The mode of new databases; none for `auto`.
    pub mode: Option<Mode>,
    /// The durability of all nodes but the first, if it differs.
    pub others_durability: Option<Durability>,
    /// The nodes' `request-timeout`, in milliseconds.
    pub request_timeout_ms: u64,
    /// Number of clients.
    pub clients: u32,
    /// Number of native clients that increment the same counters; at most 8.
    pub adders: usize,
    /// Number of counters, of lists and of locks.
    pub keys: u64,
    /// The longest pause between two pipelines of a client, in nanoseconds.
    pub pause_nanos_max: u64,
}

impl Default for RedisOptions {
    /// The defaults of a node, and no clients.
    fn default() -> RedisOptions {
        RedisOptions {
            mode: None,
            others_durability: None,
            request_timeout_ms: 10_000,
            clients: 0,
            adders: 0,
            keys: 1,
            pause_nanos_max: 1_000_000,
        }
    }
}

/// The simulated Redis clients and their connections.
#[derive(Debug, Default)]
pub(super) struct RedisClients {
    clients: Vec<RedisClient>,
    adders: Vec<Adder>,
    /// The connections of a test: the bytes of an incomplete reply, and the replies.
    direct: BTreeMap<ConnectionKey, (Vec<u8>, Vec<Reply>)>,
    calls: Vec<Call>,
}

fn client_of(key: ConnectionKey) -> u32 {
    u32::try_from(key.0 & 0xffff_ffff).expect("half of a key")
}

/// Whether the connection speaks the Redis protocol.
pub(super) fn is_redis(key: ConnectionKey) -> bool {
    client_of(key) >= FIRST
}

/// Whether the connection belongs to [`RedisClients`], whatever its protocol.
pub(super) fn uses_database(key: ConnectionKey) -> bool {
    is_redis(key) || adder::NUMBERS.contains(&client_of(key))
}

impl RedisClients {
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.clients
            .iter()
            .filter_map(RedisClient::next_at)
            .chain(self.adders.iter().filter_map(Adder::next_at))
            .min()
    }

    pub(super) fn set_quiet(&mut self, is_quiet: bool) {
        self.clients.iter_mut().for_each(|client| client.is_quiet = is_quiet);
        self.adders.iter_mut().for_each(|adder| adder.is_quiet = is_quiet);
    }

    /// Runs the clients whose next action is due.
    pub(super) fn act(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        for adder in
            self.adders.iter_mut().filter(|it| it.next_at().is_some_and(|next| next <= now))
        {
            adder.act(now, &mut self.calls, actions);
        }
        for client in &mut self.clients {
            if client.next_at().is_some_and(|next| next <= now) {
                client.act(now, &mut self.calls, actions);
            }
        }
    }

    pub(super) fn deliver(
        &mut self,
        key: ConnectionKey,
        output: Output,
        now: Instant,
        actions: &mut Vec<ClientAction>,
    ) {
        if !is_redis(key) {
            let adder = &mut self.adders[(client_of(key) - adder::NUMBERS.start) as usize];
            return adder.deliver(key, output, now, &mut self.calls);
        }
        match (self.clients.get_mut((client_of(key) - FIRST) as usize), output) {
            (Some(client), Output::Bytes(bytes)) => {
                client.received(key, &bytes, now, &mut self.calls, actions);
            }
            (Some(client), Output::Closed) => client.closed(key, now),
            (None, Output::Bytes(bytes)) => {
                let (input, replies) = self.direct.get_mut(&key).expect("a test has connected");
                input.extend(bytes);
                replies.extend(std::iter::from_fn(|| Reply::take(input)));
            }
            (None, Output::Closed) => {}
        }
    }
}

impl SimCluster {
    /// Configures the nodes, which must not have started yet, and adds quiet Redis clients.
    /// [`SimCluster::resume_clients`] starts them.
    ///
    /// # Panics
    /// When there are too many clients.
    pub fn serve_redis(&mut self, options: RedisOptions) {
        assert!(FIRST + options.clients <= FIRST_DIRECT, "too many Redis clients");
        self.common.redis = options;
        let nodes = self.node_count();
        let client = |number| RedisClient::new(number, nodes, self.rng.fork(), options);
        self.redis.clients = (FIRST..FIRST + options.clients).map(client).collect();
        let adder = |number| Adder::new(number, nodes, self.rng.fork(), options);
        self.redis.adders = adder::NUMBERS.take(options.adders).map(adder).collect();
        self.redis.set_quiet(true);
    }

    /// The calls of the Redis clients so far, in the order in which they were sent.
    #[must_use]
    pub fn redis_calls(&self) -> &[Call] {
        &self.redis.calls
    }

    /// Opens a Redis connection to a random shard of a running node.
    pub fn connect_redis(&mut self, node: u32) -> ConnectionKey {
        let key = ConnectionKey(u64::from(FIRST_DIRECT) + self.redis.direct.len() as u64);
        self.redis.direct.insert(key, Default::default());
        self.grant(&mut vec![ClientAction::Connect(key, node)], self.now());
        key
    }

    /// Sends a pipeline of commands, and runs the cluster until all replies have arrived.
    ///
    /// # Panics
    /// When the replies do not arrive.
    pub fn call_redis(&mut self, connection: ConnectionKey, commands: &[Vec<&str>]) -> Vec<Reply> {
        let (mut bytes, now) = (Vec::new(), self.now());
        commands.iter().for_each(|command| resp::encode(command, &mut bytes));
        self.grant(&mut vec![ClientAction::Send(connection, bytes)], now);
        let is_done = |it: &SimCluster| it.redis.direct[&connection].1.len() >= commands.len();
        assert!(self.drive_until(now.after_nanos(PATIENCE_NANOS), is_done), "replies are missing");
        std::mem::take(&mut self.redis.direct.get_mut(&connection).expect("it is open").1)
    }

    /// Waits for the quiet clients' last replies. Then reads every key that they have used, from the members in turn,
    /// and adds these reads to the calls.
    ///
    /// # Errors
    /// When a read got no result in spite of retries, although no fault is active.
    pub fn audit_redis(&mut self) -> Result<(), String> {
        let until = self.now().after_nanos(PATIENCE_NANOS);
        self.drive_until(until, |cluster| cluster.redis.next_at().is_none());
        let keys: BTreeSet<Key> = self.redis.calls.iter().map(|call| call.key).collect();
        let members = self.member_numbers();
        for (index, node) in members.iter().enumerate() {
            let connection = self.connect_redis(*node);
            // There are many pairs, so each is read from one node only.
            let is_due =
                |key: &&Key| !matches!(key, Key::Pair(tag) if tag % members.len() != index);
            for key in keys.iter().filter(is_due) {
                self.read_finally(connection, *key)?;
            }
        }
        Ok(())
    }

    fn read_finally(&mut self, connection: ConnectionKey, key: Key) -> Result<(), String> {
        let (name, second_name) = (key.name(), key.second_name());
        let command = [match key {
            Key::Pair(_) => vec!["EXISTS", &name, &second_name],
            _ => vec!["GET", &name],
        }];
        let mut replies = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let mut call = Call::new(connection, key, Operation::Read, self.now());
            replies = self.call_redis(connection, &command);
            let Some(outcome) = call.outcome_of(&replies[0]) else { break };
            (call.outcome, call.replied) = (outcome, self.now());
            if call.is_answered() {
                self.redis.calls.push(call);
                return Ok(());
            }
            self.drive(500_000_000);
        }
        Err(format!("the final read of {name} got {replies:?}"))
    }
}
