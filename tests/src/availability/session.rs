//! The client of one row of the table. It uses the given nodes in turn.
//!
//! Invariant: it sends each request once, with the drivers' default timeout, so no retry hides a failure. Only
//! a session with a driver routes, hedges and retries.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;

use annulus_client::internal::Answer;
use annulus_engine::model::{NamespaceId, Token};
use annulus_net::client_connection::{ClientConnection, Event, Unsent};
use annulus_net::wire::codec::Malformed;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::hello::{FEATURE_ADD, FEATURE_ITEMS, Hello, Mode};
use annulus_net::wire::operation::Get;
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::response::{ReadReply, decode_batch, decode_failure};
use annulus_net::wire::{Class, Delete, Level, Operation, Put, Status, Ttl, WriteOptions};

use super::{MS, SECOND};
use crate::cluster::scripted::{NoInput, Protocol, Scripted, Socket};
use crate::cluster::users;
use crate::failover::driver::{Driver, join_all};
use crate::resp;
use crate::workload::HASH_SEED;

/// The timeout of commands and of Redis clients, which is the default `request-timeout`.
const LONG_TIMEOUT_NANOS: u64 = 10 * SECOND;
/// How long after its deadline a reply may arrive.
const GRACE_NANOS: u64 = 150 * MS;

/// Why a cell does not hold.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// An error, or no progress.
    Unavailable(String),
    /// A wrong result, which no limit excuses.
    Wrong(String),
}

pub(super) type Outcome<T = ()> = Result<T, Failure>;

/// A reply, or an entry of the reply to a batch.
#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) status: Status,
    pub(super) body: Vec<u8>,
}

pub(super) struct Session {
    pub(super) scripted: Scripted,
    pub(super) nodes: Vec<u32>,
    pub(super) namespace: NamespaceId,
    pub(super) user: &'static str,
    /// Operations of a batch.
    pub(super) batch_size: usize,
    /// If set, it sends the operations and batches, to a namespace of this mode.
    pub(super) driver: Option<(Rc<Driver>, Mode)>,
    turn: usize,
    connections: BTreeMap<u32, (Socket, ClientConnection)>,
}

/// A connection to the Redis port.
pub(super) struct RedisSession {
    scripted: Scripted,
    socket: Socket,
}

impl From<Malformed> for Failure {
    fn from(malformed: Malformed) -> Failure {
        Failure::Wrong(malformed.to_string())
    }
}

impl From<NoInput> for Failure {
    fn from(reason: NoInput) -> Failure {
        Failure::Unavailable(format!("no reply: {reason:?}"))
    }
}

pub(super) fn expect<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Outcome {
    match found == expected {
        true => Ok(()),
        false => Err(Failure::Wrong(format!("{what}: found {found:?}, expected {expected:?}"))),
    }
}

impl Reply {
    /// The reply, unless it is an error.
    fn answered(self, node: impl std::fmt::Display) -> Outcome<Reply> {
        if self.status.class() == Class::Answered {
            return Ok(self);
        }
        let message = decode_failure(self.status, &self.body)?.message;
        Err(Failure::Unavailable(format!("node {node}: {}: {message}", self.status)))
    }

    fn of_driver(Answer { status, body }: Answer) -> Outcome<Reply> {
        Reply { status, body }.answered("of the driver's choice")
    }

    /// The values that a get has returned.
    pub(super) fn values(&self) -> Outcome<Vec<Vec<u8>>> {
        Ok(ReadReply::decode(&self.body)?.values.iter().map(|it| it.value.to_vec()).collect())
    }
}

impl Session {
    pub(super) fn new(scripted: Scripted, nodes: &[u32], namespace: NamespaceId) -> Session {
        Session {
            scripted,
            nodes: nodes.to_vec(),
            namespace,
            user: users::DEFAULT_USER,
            batch_size: 64,
            driver: None,
            turn: 0,
            connections: BTreeMap::new(),
        }
    }

    /// Another session on the same nodes.
    pub(super) fn as_user(&self, user: &'static str) -> Session {
        Session { user, ..Session::new(self.scripted.clone(), &self.nodes, self.namespace) }
    }

    pub(super) fn next_node(&mut self) -> u32 {
        self.turn += 1;
        self.nodes[self.turn % self.nodes.len()]
    }

    pub(super) fn get<'a>(&self, key: &'a [u8]) -> Get<'a> {
        Get {
            token: Token::of(self.namespace, key, HASH_SEED),
            namespace: self.namespace,
            key,
            level: Level::Default,
            primary: Level::Default,
            max_staleness_ms: 0,
            flags: OperationFlags::default(),
        }
    }

    /// A put, or a delete if there is no value.
    pub(super) fn write<'a>(
        &self,
        key: &'a [u8],
        value: Option<&'a [u8]>,
        options: WriteOptions<'a>,
    ) -> Operation<'a> {
        let (token, namespace, ttl) =
            (Token::of(self.namespace, key, HASH_SEED), self.namespace, Ttl::Never);
        match value.map(Into::into) {
            Some(value) => Operation::Put(Put { token, namespace, key, value, ttl, options }),
            None => Operation::Delete(Delete { token, namespace, key, options }),
        }
    }

    /// Sends each node its share of the operations, as a pipeline. The next call gives each share to another node.
    pub(super) async fn each(&mut self, operations: &[Operation<'_>]) -> Outcome<Vec<Reply>> {
        if let Some((driver, mode)) = &self.driver {
            let answers = join_all(operations.iter().map(|it| driver.execute(*mode, *it))).await;
            return answers.into_iter().map(Reply::of_driver).collect();
        }
        let (mut replies, turn) = (Vec::new(), self.turn);
        for share in operations.chunks(operations.len().div_ceil(self.nodes.len()).max(1)) {
            let requests: Vec<_> = share.iter().copied().map(Outgoing::Operation).collect();
            let node = self.next_node();
            replies.extend(self.pipeline(node, &requests).await?);
        }
        self.turn = turn + 1;
        Ok(replies)
    }

    pub(super) async fn batch(&mut self, operations: &[Operation<'_>]) -> Outcome<Vec<Reply>> {
        if let Some((driver, mode)) = &self.driver {
            return driver
                .batch(*mode, operations)
                .await
                .into_iter()
                .map(Reply::of_driver)
                .collect();
        }
        let node = self.next_node();
        let reply = self.call(node, Outgoing::Batch(operations)).await?;
        let mut entries = BTreeMap::new();
        decode_batch(&reply.body, &mut |it| {
            entries.insert(it.index, Reply { status: it.status, body: it.body.to_vec() });
            Ok(())
        })?;
        expect("entries of the batch", entries.len(), operations.len())?;
        entries.into_values().map(|entry| entry.answered(node)).collect()
    }

    pub(super) async fn admin(&mut self, command: &str, json: &str) -> Outcome<serde_json::Value> {
        let node = self.next_node();
        let reply = self.call(node, Outgoing::Admin(Admin { command, json })).await?;
        serde_json::from_slice(&reply.body).map_err(|error| Failure::Wrong(error.to_string()))
    }

    pub(super) async fn call(&mut self, node: u32, request: Outgoing<'_>) -> Outcome<Reply> {
        Ok(self.pipeline(node, &[request]).await?.remove(0))
    }

    /// Sends the requests as fast as the node's window allows, and returns their replies in order.
    pub(super) async fn pipeline(
        &mut self,
        node: u32,
        requests: &[Outgoing<'_>],
    ) -> Outcome<Vec<Reply>> {
        let (socket, mut wire) = match self.connections.remove(&node) {
            Some(connection) => connection,
            None => self.connect(node).await?,
        };
        let timeout_nanos = match requests.first() {
            Some(Outgoing::Admin(_) | Outgoing::Changes(_)) => LONG_TIMEOUT_NANOS,
            _ => SECOND,
        };
        let deadline = self.scripted.now().after_nanos(timeout_nanos);
        let (mut ids, mut replies) = (Vec::new(), BTreeMap::new());
        while replies.len() < requests.len() {
            let mut out = Vec::new();
            for request in &requests[ids.len()..] {
                match wire.send(self.scripted.now(), deadline, 0, request, &mut out) {
                    Ok(id) => ids.push(id),
                    Err(Unsent::WindowFull) => break,
                    Err(error) => return Err(Failure::Unavailable(error.to_string())),
                }
            }
            wire.fill_output(&mut out, usize::MAX);
            socket.send(out);
            let bytes = socket.receive(deadline.after_nanos(GRACE_NANOS)).await?;
            let received = wire.receive(&bytes, &mut |event| {
                if let Event::Reply(it) = event {
                    replies.insert(it.id, Reply { status: it.status, body: it.body.to_vec() });
                }
            });
            received.map_err(|lost| Failure::Unavailable(lost.to_string()))?;
        }
        self.connections.insert(node, (socket, wire));
        ids.iter().map(|id| replies.remove(id).expect("it has a reply").answered(node)).collect()
    }

    async fn connect(&self, node: u32) -> Outcome<(Socket, ClientConnection)> {
        let (socket, mut out) = (self.scripted.connect(node, Protocol::Native), Vec::new());
        let credential = &users::login(self.user).credential();
        let hello = Hello { features: FEATURE_ADD | FEATURE_ITEMS, credential, ..Hello::default() };
        let deadline = self.scripted.now().after_nanos(SECOND);
        let (mut wire, mut is_open) = (ClientConnection::new(&hello, deadline, &mut out), false);
        socket.send(out);
        while !is_open {
            let bytes = socket.receive(deadline).await?;
            let received =
                wire.receive(&bytes, &mut |event| is_open |= matches!(event, Event::Welcome(_)));
            received.map_err(|lost| Failure::Unavailable(lost.to_string()))?;
        }
        Ok((socket, wire))
    }

    /// Connects to the Redis port of the next node.
    pub(super) async fn redis(&mut self) -> Outcome<RedisSession> {
        let node = self.next_node();
        let socket = self.scripted.connect(node, Protocol::Redis);
        let redis = RedisSession { scripted: self.scripted.clone(), socket };
        let secret = annulus_net::hex::encode(&users::login(self.user).secret);
        redis.call(&format!("AUTH {} {secret}", self.user)).await?;
        Ok(redis)
    }
}

impl RedisSession {
    /// Sends a pipeline of commands that are separated by `|`, and returns the last reply.
    pub(super) async fn call(&self, commands: &str) -> Outcome<resp::Reply> {
        let commands: Vec<Vec<_>> = commands.split('|').map(|it| it.split(' ').collect()).collect();
        let (mut out, mut input, mut replies) = (Vec::new(), Vec::new(), Vec::new());
        commands.iter().for_each(|command| resp::encode(command, &mut out));
        self.socket.send(out);
        while replies.len() < commands.len() {
            let deadline = self.scripted.now().after_nanos(LONG_TIMEOUT_NANOS + GRACE_NANOS);
            input.extend(self.socket.receive(deadline).await?);
            replies.extend(std::iter::from_fn(|| resp::Reply::take(&mut input)));
        }
        match replies.iter().find_map(error_in) {
            Some(error) => Err(Failure::Unavailable(error.clone())),
            None => Ok(replies.pop().expect("each command has a reply")),
        }
    }
}

fn error_in(reply: &resp::Reply) -> Option<&String> {
    match reply {
        resp::Reply::Error(error) => Some(error),
        resp::Reply::Array(replies) => replies.iter().find_map(error_in),
        _ => None,
    }
}
