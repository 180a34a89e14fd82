//! The Annulus protocol as a [`Target`]: `ClientConnection` with what a load generator needs around it.
//!
//! Invariant: each of the caller's request ids is returned with its reply exactly once, whatever ids the
//! connection uses. Requests that exceed the server's window wait here, as in the client driver: in order, or
//! the newest first once the oldest has waited for half of its time. A request that waits beyond its deadline
//! is never sent.
//!
//! A linearizable write carries an idempotency key. After `OLD_ID`, it is sent again without one.
//!
//! With conditional writes, each completed read becomes the condition of one later write of its key.
//!
//! A request carries the time until its deadline. Later replies are still returned: the load loop decides how
//! to count them.

pub(crate) mod batches;
mod writers;

use std::collections::VecDeque;
use std::io::{self, Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ahash::AHashMap;
use annulus_engine::model::items::item_key;
use annulus_engine::model::{Instant, NamespaceId, OriginId, Token, TokenRange};
use annulus_net::client::{Login, Tls};
use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::fields::OnceId;
use annulus_net::wire::hello::{
    ANY_SHARD, FEATURE_ITEMS, FEATURE_NO_CONTEXT, FEATURE_ONCE, Hello, Limits, Mode, Replica,
    Welcome,
};
use annulus_net::wire::range::Selection;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{ReadReply, decode_failure};
use annulus_net::wire::scan::{RANGE, REVERSE, Scan};
use annulus_net::wire::{
    Class, Condition, Delete, Get, Level, Operation, OperationFlags, Put, Status, Ttl, WriteOptions,
};

use self::writers::Writers;
use crate::clock::now;
use crate::items::ItemLayout;
use crate::target::{Reply, Target, Write};

/// Remaining time of requests if the load has no deadline.
const DEADLINE: Instant = Instant(30_000_000_000);
const BEGIN: Instant = Instant(0);
/// The token of a request is not sent: the server computes its own.
const UNSENT_TOKEN: Token = Token::MIN;
/// Timeout of each step towards a WELCOME.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Error of a request that was not sent in time.
pub const UNSENT: &str = "its deadline passed before it was sent";

/// What all connections of a load share: how to send requests, and properties of the server.
#[derive(Clone, Debug)]
pub struct Plan {
    namespace: NamespaceId,
    read_level: Level,
    write_level: Level,
    conditional: bool,
    hash_seed: u64,
    partition_bits: u32,
    /// The lane of each partition; empty if any connection serves any key.
    lanes: Arc<[u32]>,
    /// Number of lanes; connections are assigned to them in turn.
    lane_count: u32,
    /// If a lane belongs to one shard, which HELLO requests: the number of servers. Its shard is the lane divided by this.
    lanes_per_shard: Option<u32>,
    /// Set for a namespace of ordered items.
    items: Option<ItemLayout>,
    /// The credential in HELLO; empty without a login.
    credential: Arc<[u8]>,
    /// Set for a linearizable namespace.
    writers: Option<Arc<Writers>>,
    /// Number of nodes in the cluster.
    pub(crate) node_count: usize,
}

/// The lane of partitions that any connection may serve, with a hop between nodes.
const ANY_LANE: u32 = u32::MAX;

/// Which keys each connection serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// Any key.
    Any,
    /// The keys of one shard of the only server.
    Shards,
    /// The keys whose first replica is the connection's server, as drivers do while all is well. These are
    /// the servers, in the order of the connections.
    Replicas(&'a [OriginId]),
}

/// Namespace and consistency levels of the requests.
#[derive(Clone, Debug)]
pub struct Levels {
    /// Name of the namespace.
    pub namespace: String,
    /// Consistency level of reads.
    pub read: Level,
    /// Consistency level of writes.
    pub write: Level,
    /// Whether a write of a key that was read requires that it still has that version.
    pub conditional: bool,
}

/// Connects to a server and returns its WELCOME. `tls`: with the name that its certificate must have.
///
/// # Errors
/// Connecting fails, or the server does not speak the protocol.
pub fn discover(address: SocketAddr, tls: Option<(&Tls, &str)>) -> io::Result<Welcome> {
    discover_as(address, tls, &CREDENTIAL)
}

/// Like [`discover`], with this credential.
pub(crate) fn discover_as(
    address: SocketAddr,
    tls: Option<(&Tls, &str)>,
    credential: &[u8],
) -> io::Result<Welcome> {
    let broken = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    if !credential.is_empty() && tls.is_none() && !address.ip().is_loopback() {
        return Err(broken("the login in ANNULUS_LOGIN requires TLS; specify --tls-ca".to_owned()));
    }
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    let session = tls.map(|(tls, host)| tls.handshake(&stream, host, &|| TIMEOUT));
    let mut session = session.transpose()?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut out = Vec::new();
    let mut connection = ClientConnection::new(&hello(ANY_SHARD, credential), DEADLINE, &mut out);
    let (mut records, mut plain) = (Vec::new(), Vec::new());
    match &mut session {
        None => stream.write_all(&out)?,
        Some(session) => {
            session.send(&out, &mut records).map_err(io::Error::other)?;
            stream.write_all(&records)?;
        }
    }
    let mut input = vec![0; 64 << 10];
    let mut welcome = None;
    while welcome.is_none() {
        let size = stream.read(&mut input)?;
        if size == 0 {
            return Err(broken("the server closed the connection during the handshake".to_owned()));
        }
        let mut visit = |event: Event<'_>| {
            if let Event::Welcome(info) = event {
                welcome = Some(info);
            }
        };
        let received = match &mut session {
            None => &input[..size],
            Some(session) => {
                plain.clear();
                session.receive(&mut input[..size], &mut plain).map_err(io::Error::other)?;
                &plain
            }
        };
        connection.receive(received, &mut visit).map_err(|lost| broken(lost.to_string()))?;
    }
    Ok(welcome.expect("the loop ended with one"))
}

/// The login in ANNULUS_LOGIN, if there is one.
///
/// # Errors
/// It is malformed.
pub fn login() -> Result<Option<Login>, &'static str> {
    let text = std::env::var("ANNULUS_LOGIN").ok().filter(|text| !text.is_empty());
    text.map(|text| text.parse()).transpose()
}

/// Its credential.
static CREDENTIAL: LazyLock<Vec<u8>> =
    LazyLock::new(|| login().ok().flatten().map(|login| login.credential()).unwrap_or_default());

fn hello(shard: u32, credential: &[u8]) -> Hello<'_> {
    Hello {
        shard,
        name: "annulus-bench",
        credential,
        features: FEATURE_NO_CONTEXT | FEATURE_ITEMS | FEATURE_ONCE,
        ..Hello::default()
    }
}

impl Plan {
    /// A plan for a server with this WELCOME.
    ///
    /// # Errors
    /// The server has no such namespace.
    pub fn new(welcome: &Welcome, levels: &Levels, route: Route<'_>) -> Result<Plan, String> {
        let namespace = welcome.namespaces.iter().find(|entry| entry.name == levels.namespace);
        let namespace = namespace.ok_or_else(|| {
            format!("namespace {} not found, or the user has no permission on it", levels.namespace)
        })?;
        let lane_of = |replicas: &[Replica]| match route {
            Route::Any => None,
            Route::Shards => {
                replicas.iter().find(|it| it.node == welcome.node).map(|found| found.shard)
            }
            Route::Replicas(servers) => {
                let replica = replicas.first()?.node;
                servers.iter().position(|server| *server == replica)?.try_into().ok()
            }
        };
        let mut lanes = Vec::new();
        for run in &*welcome.runs {
            let lane = lane_of(&run.replicas).unwrap_or(ANY_LANE);
            lanes.extend(std::iter::repeat_n(lane, run.length as usize));
        }
        let lane_count = match route {
            Route::Any => 1,
            Route::Shards => welcome.shard_count,
            Route::Replicas(servers) => u32::try_from(servers.len()).unwrap_or(1),
        };
        if lanes.len() != 1 << welcome.partition_bits || lane_count <= 1 {
            lanes.clear();
        }
        Ok(Plan {
            namespace: namespace.id,
            read_level: levels.read,
            write_level: levels.write,
            conditional: levels.conditional,
            hash_seed: welcome.hash_seed,
            partition_bits: u32::from(welcome.partition_bits),
            lanes: lanes.into(),
            lane_count: lane_count.max(1),
            lanes_per_shard: (route == Route::Shards).then_some(1),
            items: None,
            credential: CREDENTIAL.as_slice().into(),
            writers: (namespace.mode == Mode::Linearizable).then(|| Arc::new(Writers::new())),
            node_count: welcome.nodes.len(),
        })
    }

    /// Divides the lanes of [`Route::Replicas`] among the shards of their servers. All servers must have as many shards as
    /// the one that has sent `welcome`.
    pub(crate) fn with_shards(self, welcome: &Welcome) -> Plan {
        let server_count = self.lane_count;
        let shards = welcome.runs.iter().flat_map(|run| {
            let shard = run.replicas.first().map_or(0, |replica| replica.shard);
            std::iter::repeat_n(shard, run.length as usize)
        });
        let lane_of = |(&server, shard): (&u32, u32)| {
            let is_served = server != ANY_LANE && shard < welcome.shard_count;
            if is_served { shard * server_count + server } else { ANY_LANE }
        };
        Plan {
            lanes: self.lanes.iter().zip(shards).map(lane_of).collect(),
            lane_count: server_count * welcome.shard_count,
            lanes_per_shard: Some(server_count),
            ..self
        }
    }

    /// The same plan for ordered items. `None` if the layout does not fit the kind of namespace.
    pub(crate) fn with_items(self, items: Option<ItemLayout>) -> Option<Plan> {
        (self.namespace.has_items() == items.is_some()).then_some(Plan { items, ..self })
    }

    /// The same plan with this credential instead of that of the environment.
    pub(crate) fn with_credential(self, credential: &[u8]) -> Plan {
        Plan { credential: credential.into(), ..self }
    }

    /// Whether each lane serves at least one of the `keys`.
    pub(crate) fn fills_all_lanes(&self, keys: impl IntoIterator<Item = Vec<u8>>) -> bool {
        let mut empty: Vec<u32> = (0..self.lane_count).collect();
        keys.into_iter().any(|key| {
            let lane = self.lane_of(&key);
            empty.retain(|it| *it != lane && lane != ANY_LANE);
            empty.is_empty()
        })
    }

    /// The same plan, in which any connection serves any key.
    pub(crate) fn without_lanes(self) -> Plan {
        Plan { lanes: Arc::default(), ..self }
    }

    /// The `index`-th connection.
    #[must_use]
    pub fn connect(&self, index: usize) -> Annulus {
        let lane = match self.lanes.is_empty() {
            true => 0,
            false => u32::try_from(index % self.lane_count as usize).expect("below a count of u32"),
        };
        Annulus {
            plan: self.clone(),
            lane,
            connection: None,
            welcome: None,
            welcomed_at: None,
            repeatable: AHashMap::new(),
            spare: Vec::new(),
            requested: AHashMap::new(),
            reading: AHashMap::new(),
            conditions: VecDeque::new(),
            backlog: VecDeque::new(),
            is_closing: false,
            now: BEGIN,
            deadline: DEADLINE,
        }
    }

    fn get<'a>(&self, key: &'a [u8]) -> Operation<'a> {
        Operation::Get(Get {
            token: UNSENT_TOKEN,
            namespace: self.namespace,
            key,
            level: self.read_level,
            primary: Level::Default,
            max_staleness_ms: 0,
            flags: OperationFlags::NO_CONTEXT,
        })
    }

    fn put<'a>(
        &self,
        key: &'a [u8],
        value: &'a [u8],
        ttl: Ttl,
        condition: Condition,
        once: Option<OnceId>,
    ) -> Operation<'a> {
        let options =
            WriteOptions { level: self.write_level, condition, once, ..WriteOptions::default() };
        Operation::Put(Put {
            token: UNSENT_TOKEN,
            namespace: self.namespace,
            key,
            value: value.into(),
            ttl,
            options,
        })
    }

    fn release(&self, once: Option<OnceId>) {
        if let (Some(writers), Some(id)) = (&self.writers, once) {
            writers.release(id);
        }
    }

    fn lane_of(&self, key: &[u8]) -> u32 {
        let token = match self.items {
            Some(items) => Token::of_group(self.namespace, &items.group_of(key), self.hash_seed),
            None => Token::of(self.namespace, key, self.hash_seed),
        };
        let partition = token.partition(self.partition_bits);
        self.lanes.get(partition.0 as usize).copied().unwrap_or(ANY_LANE)
    }
}

/// The operation of a request, which determines how to parse its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Get,
    Put(Ttl),
    Delete,
    Scan,
}

/// A request that waits for the server's window, or may have to be sent again.
#[derive(Debug)]
struct Held {
    id: u32,
    requested: RequestKind,
    key: Vec<u8>,
    value: Vec<u8>,
    count: u32,
    condition: Condition,
    since: Instant,
    deadline: Instant,
    is_resent: bool,
}

impl Held {
    /// Reuses the memory of `spare`.
    fn of(request: &Request<'_>, since: Instant, spare: Option<Held>) -> Held {
        let Request { id, requested, count, condition, deadline, is_resent, .. } = *request;
        let (mut key, mut value) = spare.map(|it| (it.key, it.value)).unwrap_or_default();
        request.key.clone_into(&mut key);
        request.value.clone_into(&mut value);
        Held { id, requested, key, value, count, condition, since, deadline, is_resent }
    }
}

/// One connection.
#[derive(Debug)]
pub struct Annulus {
    plan: Plan,
    lane: u32,
    connection: Option<ClientConnection>,
    welcome: Option<Welcome>,
    welcomed_at: Option<std::time::Instant>,
    /// The writes in flight that have an idempotency key, by the connection's id.
    repeatable: AHashMap<u32, (OnceId, Held)>,
    /// Writes that have ended, for their memory.
    spare: Vec<Held>,
    /// The caller's id and the operation, by the connection's id.
    requested: AHashMap<u32, (u32, RequestKind)>,
    /// For conditional writes: the key's token of each read in flight, by the connection's id.
    reading: AHashMap<u32, Token>,
    /// What the completed reads found, oldest first, until a write of the key uses it.
    conditions: VecDeque<(Token, Condition)>,
    backlog: VecDeque<Held>,
    is_closing: bool,
    now: Instant,
    /// Deadline of new requests.
    deadline: Instant,
}

impl Annulus {
    /// The shard that HELLO requests.
    fn shard(&self) -> u32 {
        let lanes_per_shard = self.plan.lanes_per_shard.filter(|_| !self.plan.lanes.is_empty());
        lanes_per_shard.map_or(ANY_SHARD, |count| self.lane / count)
    }

    /// The idempotency key for a write of this key, if it needs one. Release it when the write has ended.
    fn take_once(&self, key: &[u8]) -> Option<OnceId> {
        let writers = self.plan.writers.as_ref()?;
        let welcome = self.welcome.as_ref().filter(|it| it.features & FEATURE_ONCE != 0)?;
        let elapsed_us = u64::try_from(self.welcomed_at?.elapsed().as_micros()).ok()?;
        writers.take(
            Token::of(self.plan.namespace, key, self.plan.hash_seed),
            welcome.wall_us + elapsed_us,
        )
    }

    /// Sends, unless the window is full or the server has announced that it closes the connection.
    fn try_send(&mut self, held: &Request<'_>, out: &mut Vec<u8>) -> bool {
        let plan = &self.plan;
        let token = UNSENT_TOKEN;
        let namespace = plan.namespace;
        let item_request = plan.items.map(|items| item_request(items, plan.read_level, held));
        let key = item_request.as_deref().unwrap_or(held.key);
        let is_write = matches!(held.requested, RequestKind::Put(_) | RequestKind::Delete);
        let once = (is_write && !held.is_resent).then(|| self.take_once(held.key)).flatten();
        let outgoing = match held.requested {
            RequestKind::Get => Outgoing::Operation(plan.get(key)),
            RequestKind::Put(ttl) => {
                Outgoing::Operation(plan.put(key, held.value, ttl, held.condition, once))
            }
            RequestKind::Delete => Outgoing::Operation(Operation::Delete(Delete {
                token,
                namespace,
                key,
                options: WriteOptions { level: plan.write_level, once, ..WriteOptions::default() },
            })),
            RequestKind::Scan if let Some(items) = plan.items => Outgoing::Scan(Scan {
                namespace,
                count_max: held.count,
                bytes_max: 0,
                flags: RANGE | if items.is_reverse { REVERSE } else { 0 },
                range: TokenRange { first: token, last: token },
                after: key,
            }),
            RequestKind::Scan => Outgoing::Scan(Scan {
                namespace,
                count_max: held.count,
                bytes_max: 0,
                flags: 0,
                range: TokenRange {
                    first: Token::of(namespace, held.key, plan.hash_seed),
                    last: Token::MAX,
                },
                after: &[],
            }),
        };
        let Some(connection) = &mut self.connection else { return false };
        let Ok(id) = connection.send(self.now, held.deadline, 0, &outgoing, out) else {
            plan.release(once);
            return false;
        };
        if let Some(once) = once {
            self.repeatable.insert(id, (once, Held::of(held, self.now, self.spare.pop())));
        }
        connection.fill_output(out, usize::MAX);
        self.requested.insert(id, (held.id, held.requested));
        if plan.conditional && held.requested == RequestKind::Get {
            self.reading.insert(id, Token::of(namespace, held.key, plan.hash_seed));
        }
        true
    }

    fn send(&mut self, request: &Request<'_>, out: &mut Vec<u8>) {
        if !self.backlog.is_empty() || !self.try_send(request, out) {
            self.backlog.push_back(Held::of(request, self.now, None));
        }
    }

    fn send_write(
        &mut self,
        id: u32,
        requested: RequestKind,
        write: &Write<'_>,
        out: &mut Vec<u8>,
    ) {
        let (key, value, deadline) = (write.key, write.value, self.deadline);
        let condition = match requested {
            RequestKind::Put(_) => self.take_condition(key).unwrap_or(Condition::Always),
            _ => Condition::Always,
        };
        self.send(
            &Request { id, requested, key, value, count: 0, condition, deadline, is_resent: false },
            out,
        );
    }

    /// The condition from the oldest completed read of the key.
    fn take_condition(&mut self, key: &[u8]) -> Option<Condition> {
        if self.conditions.is_empty() {
            return None;
        }
        let token = Token::of(self.plan.namespace, key, self.plan.hash_seed);
        let index = self.conditions.iter().position(|(read, _)| *read == token)?;
        self.conditions.remove(index).map(|(_, condition)| condition)
    }

    fn send_backlog(&mut self, out: &mut Vec<u8>, done: &mut dyn FnMut(u32, Reply<'_>)) {
        let now = self.now;
        while let Some(late) = self.backlog.pop_front_if(|held| held.deadline <= now) {
            done(late.id, Reply::NotStarted(UNSENT.to_owned()));
        }
        while let Some(oldest) = self.backlog.front() {
            let newest_first = now.nanos_since(oldest.since) > oldest.deadline.nanos_since(now);
            let next =
                if newest_first { self.backlog.pop_back() } else { self.backlog.pop_front() };
            let Some(held) = next else { return };
            let request = Request {
                id: held.id,
                requested: held.requested,
                key: &held.key,
                value: &held.value,
                count: held.count,
                condition: held.condition,
                deadline: held.deadline,
                is_resent: held.is_resent,
            };
            if !self.try_send(&request, out) {
                match newest_first {
                    true => self.backlog.push_back(held),
                    false => self.backlog.push_front(held),
                }
                return;
            }
        }
    }
}

/// The key of a request on an item, or the selection of a range read that begins with that item.
fn item_request(items: ItemLayout, level: Level, request: &Request<'_>) -> Vec<u8> {
    let (group, item) = (items.group_of(request.key), request.key);
    if request.requested != RequestKind::Scan {
        return item_key(&group, item).expect("the key size was checked");
    }
    let above = [item, &[0]].concat();
    let (from, to) = if items.is_reverse { (&[][..], &above[..]) } else { (item, &[][..]) };
    let mut selection = Selection::new(&group, from, to);
    selection.level = level;
    selection.to_vec()
}

/// A request to send.
struct Request<'a> {
    id: u32,
    requested: RequestKind,
    key: &'a [u8],
    value: &'a [u8],
    count: u32,
    condition: Condition,
    deadline: Instant,
    /// The server has refused its idempotency key.
    is_resent: bool,
}

impl Drop for Annulus {
    fn drop(&mut self) {
        self.repeatable.values().for_each(|(once, _)| self.plan.release(Some(*once)));
    }
}

impl Target for Annulus {
    fn start(&mut self, out: &mut Vec<u8>) {
        let hello = hello(self.shard(), &self.plan.credential);
        self.connection = Some(ClientConnection::new(&hello, DEADLINE, out));
    }

    fn ready(&self) -> bool {
        self.welcome.is_some()
    }

    fn check_sizes(&self, key_size: usize, value_size: usize) -> Result<(), String> {
        let Some(welcome) = &self.welcome else { return Ok(()) };
        check_limits(&welcome.limits, key_size, value_size).map_err(|error| error.to_string())
    }

    fn serves(&self, key: &[u8]) -> bool {
        if self.plan.lanes.is_empty() {
            return true;
        }
        let lane = self.plan.lane_of(key);
        lane == self.lane || lane == ANY_LANE
    }

    fn lane(&self) -> usize {
        self.lane as usize
    }

    fn set_time(&mut self, now: Duration, deadline: Duration) {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        (self.now, self.deadline) = (Instant(nanos(now)), Instant(nanos(deadline)));
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        if let Some(count) = self.plan.items.and_then(|items| items.page) {
            self.scan(id, key, count, out);
            return;
        }
        let (condition, deadline) = (Condition::Always, self.deadline);
        self.send(
            &Request {
                id,
                requested: RequestKind::Get,
                key,
                value: &[],
                count: 0,
                condition,
                deadline,
                is_resent: false,
            },
            out,
        );
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        self.send_write(id, RequestKind::Put(Ttl::Default), write, out);
    }

    fn put_with_ttl(
        &mut self,
        id: u32,
        write: &Write<'_>,
        ttl: Duration,
        out: &mut Vec<u8>,
    ) -> bool {
        self.send_write(id, RequestKind::Put(ttl.into()), write, out);
        true
    }

    fn delete(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) -> bool {
        self.send_write(id, RequestKind::Delete, &Write { key, value: &[] }, out);
        true
    }

    fn is_closing(&self) -> bool {
        self.is_closing
    }

    fn take_unsent(&mut self) -> Vec<u32> {
        self.backlog.drain(..).map(|held| held.id).collect()
    }

    fn forget_reads(&mut self) {
        self.conditions.clear();
    }

    fn scan(&mut self, id: u32, key: &[u8], count: u32, out: &mut Vec<u8>) -> bool {
        let (condition, deadline) = (Condition::Always, self.deadline);
        self.send(
            &Request {
                id,
                requested: RequestKind::Scan,
                key,
                value: &[],
                count,
                condition,
                deadline,
                is_resent: false,
            },
            out,
        );
        true
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        let Annulus {
            connection: Some(connection),
            plan,
            welcome,
            welcomed_at,
            repeatable,
            spare,
            backlog,
            requested,
            reading,
            conditions,
            is_closing,
            ..
        } = self
        else {
            return Err("received data before sending HELLO".to_owned());
        };
        let mut malformed = None;
        let mut visit = |event: Event<'_>| match event {
            Event::Welcome(info) => (*welcome, *welcomed_at) = (Some(info), Some(now())),
            Event::Reply(reply) => {
                let Some((id, requested)) = requested.remove(&reply.id) else { return };
                if let Some((once, held)) = repeatable.remove(&reply.id) {
                    plan.release(Some(once));
                    if reply.status == Status::OLD_ID {
                        return backlog.push_front(Held { is_resent: true, ..held });
                    }
                    spare.push(held);
                }
                if let Some(token) = reading.remove(&reply.id)
                    && let Some(condition) = if_unchanged(reply.status, reply.body)
                {
                    conditions.push_back((token, condition));
                }
                if let Err(what) = answer(id, requested, reply.status, reply.body, done) {
                    malformed = Some(what);
                }
            }
            Event::TimedOut { id } => {
                plan.release(repeatable.remove(&id).map(|(once, _)| once));
                let Some((id, requested)) = requested.remove(&id) else { return };
                done(id, unanswered(requested, "timed out"));
            }
            Event::Goodbye { .. } => *is_closing = true,
            // With an outdated topology requests cost a hop until the next run.
            Event::OldMap { .. } => {}
        };
        connection.receive(bytes, &mut visit).map_err(|lost| lost.to_string())?;
        if let Some(what) = malformed {
            return Err(what.to_string());
        }
        self.send_backlog(out, done);
        Ok(())
    }
}

/// Whether a server accepts keys and values of this size.
pub(crate) fn check_limits(limits: &Limits, key_size: usize, value_size: usize) -> io::Result<()> {
    let checks =
        [("keys", key_size, limits.key_size_max), ("values", value_size, limits.value_size_max)];
    let Some((what, size, limit)) =
        checks.into_iter().find(|(_, size, limit)| *size > *limit as usize)
    else {
        return Ok(());
    };
    let message = format!("{what} of {size} bytes exceed the server's limit of {limit}");
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// The condition that a key is still as a read found it; `None` if the read failed.
fn if_unchanged(status: Status, body: &[u8]) -> Option<Condition> {
    let newest = match status {
        // The server compares the condition with the greatest version among siblings.
        Status::OK => ReadReply::decode(body).ok()?.values.iter().map(|it| it.version).max(),
        Status::NOT_FOUND => None,
        _ => return None,
    };
    Some(newest.map_or(Condition::IfAbsent, Condition::IfVersion))
}

/// The result of a request without a reply.
fn unanswered(requested: RequestKind, why: &str) -> Reply<'static> {
    match requested {
        RequestKind::Put(_) | RequestKind::Delete => Reply::MayBeApplied(why.to_owned()),
        RequestKind::Get | RequestKind::Scan => Reply::Refused(why.to_owned()),
    }
}

/// Why a reply of the server cannot be decoded.
#[derive(Debug, thiserror::Error)]
enum InvalidReply {
    #[error("protocol violation by the server: {0}")]
    Malformed(#[from] annulus_net::wire::codec::Malformed),
    #[error("a scan page has no record count")]
    NoRecordCount,
}

/// Parses a reply and passes it on.
fn answer(
    id: u32,
    requested: RequestKind,
    status: Status,
    body: &[u8],
    done: &mut dyn FnMut(u32, Reply<'_>),
) -> Result<(), InvalidReply> {
    match (requested, status) {
        (RequestKind::Get, Status::OK) => {
            let read = ReadReply::decode(body)?;
            match read.values.first() {
                Some(first) => done(id, Reply::Value(&first.value.side_by_side())),
                None => done(id, Reply::Absent),
            }
        }
        (RequestKind::Get, Status::NOT_FOUND) | (RequestKind::Put(_), Status::CONDITION_FALSE) => {
            done(id, Reply::Absent);
        }
        (RequestKind::Put(_) | RequestKind::Delete, Status::OK) => done(id, Reply::Written),
        (RequestKind::Scan, Status::OK) => {
            // A page begins with its count.
            let count = body.first_chunk().ok_or(InvalidReply::NoRecordCount)?;
            done(id, Reply::Scanned(u32::from_le_bytes(*count)));
        }
        (_, status) => {
            let failure = decode_failure(status, body)?;
            let reason = if failure.message.is_empty() {
                status.to_string()
            } else {
                format!("{status}: {}", failure.message)
            };
            done(
                id,
                match status.class() {
                    Class::NotStarted => Reply::NotStarted(reason),
                    Class::MayBeApplied => Reply::MayBeApplied(reason),
                    Class::Answered | Class::Refused => Reply::Refused(reason),
                },
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
