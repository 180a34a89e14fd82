//! Sends each Redis write to the queue of its key: on the key's first healthy replica, and there on the key's shard.
//!
//! A plain SET goes to the same shard, but bypasses the queue and becomes one put, unless other writes of its key are
//! waiting. So it cannot make a queue's condition fail again and again, and the SETs of a busy key share their consensus
//! rounds. Only speed depends on this choice: to a queue, such a put is a write of another client. A SET that the shard is
//! too busy to accept is queued after all, so it is slowed down instead of refused.
//!
//! A forwarded change cannot be repeated, but its write can. With hedging, a command that replaces a linearizable value
//! therefore runs on this node, and only its write goes to the first replica. It is forwarded after a conflict.
//!
//! With last-write-wins, a change that begins with a plain SET needs no other node's queue, so it stays on this node and
//! does not wait for a paused one. The exception is a SET that its connection has held behind a change for the first
//! replica. It follows that change, because a first replica of an earlier release does not report its timestamps.
//!
//! Invariant: a change is forwarded to another node at most once, and is queued on this node instead only if it was
//! never sent, or the other node has refused it as unsupported. Only the key's shard forwards it, because a shard is
//! connected only to those shards of other nodes that share partitions with it.

use ahash::AHashSet;
use annulus_cluster::internal::KeyToken;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Ttl;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Operation, Put, WriteOptions};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::accounting::timing::Label;
use crate::context::Context;
use crate::context::idempotency::InternalWriter;
use crate::delivery::answer::{Answer, ConnectionKey, Origin, RedisOperationId};
use crate::delivery::mesh::{EXTENSION_WRITE, REDIS_RELAY, overloaded};
use crate::delivery::reply::Target;
use crate::forward::Route;
use crate::health::abilities::TAKES_REDIS_CHANGES;
use crate::metadata::upgrade::Feature;
use crate::metrics::Stage;
use crate::redis::changes::change::{BlindSet, Change, ChangeStep};
use crate::redis::changes::message::{self, RedisWrite};
use crate::redis::changes::operation::{idempotency_key, is_exact, late_write};
use crate::redis::{RedisConnections, RedisHandler, input};

/// Limits of a change that is forwarded to another node, so that it fits into a message. The limit in bytes applies to
/// its reply too.
pub(crate) const FORWARDED_BYTES_MAX: usize = 4 << 20;
const FORWARDED_COMMANDS_MAX: usize = 512;

/// Capacity of [`BegunSets`] that is kept after a burst. It is cleared in each loop iteration.
const BEGUN_SETS_KEPT: usize = 3072;

/// The keys whose SET has bypassed the queue in this loop iteration. Such a put may become a proposal only at its end.
#[derive(Debug, Default)]
pub(crate) struct BegunSets {
    at: Instant,
    tokens: AHashSet<Token>,
}

impl BegunSets {
    /// Returns whether the key is new.
    #[inline]
    fn insert(&mut self, now: Instant, token: Token) -> bool {
        if std::mem::replace(&mut self.at, now) != now {
            self.tokens.clear();
            self.tokens.shrink_to(BEGUN_SETS_KEPT);
        }
        self.tokens.insert(token)
    }
}

/// Whether [`replicated_set`] can begin this SET. Its connection keeps a copy meanwhile.
#[inline]
pub(crate) fn may_replicate<D: Disk, R: Runtime>(cx: &Context<D, R>, set: &BlindSet<'_>) -> bool {
    set.value.len() <= input::SHORT && cx.schema.has(Feature::ForwardedSets)
}

/// Whether a plain SET needs a consensus round, so that one node should begin all writes of its key.
#[inline]
pub(crate) fn needs_consensus<D: Disk, R: Runtime>(cx: &Context<D, R>, set: &BlindSet<'_>) -> bool {
    !cx.network.topology.is_alone() && is_exact(cx, set.namespace)
}

/// Sends an admitted change that writes to its queue.
///
/// # Errors
/// Why the change has not started.
pub(crate) fn submit<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    mut origin: Origin,
    deadline: Instant,
    step: &mut ChangeStep,
) -> Result<(), Failure<'static>> {
    let RedisHandler { cx, replication, connections } = requests;
    let mut change = step.change.take().expect("a change is kept until a queue has accepted it");
    let token = Token::of(change.namespace, &change.key, cx.server_info.welcome.hash_seed);
    let has_yielded = std::mem::take(&mut change.yields);
    let has_returned = std::mem::take(&mut step.is_forwarded) && !has_yielded;
    let is_hedged = cx.may_hedge() && is_exact(cx, change.namespace);
    let shard = cx.map.shard_of(token);
    track(cx, &origin, &change);
    if !(has_returned || (is_hedged && change.is_blind))
        && (step.needs_first_replica || is_exact(cx, change.namespace))
        && let Some(route) = remote_queue(cx, replication, token, change.namespace)
        && change.size() <= FORWARDED_BYTES_MAX
        && change.commands.len() <= FORWARDED_COMMANDS_MAX
        && (cx.schema.has(Feature::WholeTransactions) || !change.may_be_discarded())
        && (cx.schema.has(Feature::MeteredChanges) || !change.is_metered)
    {
        change.yields = is_hedged
            && !has_yielded
            && change.replaces_value()
            && cx.network.topology.is_near(route.node);
        let sent = if change.yields && shard == cx.map.own() {
            connections.queues.push(token, change.clone(), origin, cx.now, deadline)
        } else if shard == cx.map.own() {
            let mut body = cx.network.buffers.take();
            message::encode(&mut body, token, &change);
            replication.forward_extension_write(cx, route, deadline, change.namespace, body, origin)
        } else {
            let body = cx.mesh.outbox.body(|body| message::encode(body, token, &change));
            cx.forward(
                shard,
                if change.yields { EXTENSION_WRITE } else { REDIS_RELAY },
                body,
                deadline,
                origin,
            )
        };
        match sent {
            Ok(()) => {
                (step.change, step.is_forwarded) = (Some(change), true);
                return Ok(());
            }
            Err(back) => (origin, change.yields) = (back, false),
        }
    }
    queue_on_this_node(requests, origin, deadline, token, change)
}

/// Sends a change to the queue on the key's shard of this node.
#[inline]
pub(crate) fn queue_on_this_node<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    origin: Origin,
    deadline: Instant,
    token: Token,
    change: Change,
) -> Result<(), Failure<'static>> {
    let RedisHandler { cx, connections, .. } = requests;
    let shard = cx.map.shard_of(token);
    let sent = if shard == cx.map.own() {
        connections.queues.push(token, change, origin, cx.now, deadline)
    } else {
        let body = cx.mesh.outbox.body(|body| message::encode(body, token, &change));
        cx.forward(shard, EXTENSION_WRITE, body, deadline, origin)
    };
    sent.map_err(|_| overloaded())
}

/// Begins to time a change that is about to be queued or forwarded.
fn track<D: Disk, R: Runtime>(cx: &Context<D, R>, origin: &Origin, change: &Change) {
    let label = Label::new("change", change.namespace, &change.key);
    cx.timings.track(origin, Stage::Queue, label.with_command(change.command_name()));
}

/// The other node that should queue the changes of a key, if any.
#[inline]
fn remote_queue<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    replication: &Replication,
    token: Token,
    namespace: NamespaceId,
) -> Option<Route> {
    replication.first_replica(cx, namespace, token).filter(|route| {
        cx.can(route.node, TAKES_REDIS_CHANGES, None)
            // A read in another data centre could miss the client's own writes.
            && (is_exact(cx, namespace) || cx.network.topology.is_near(route.node))
    })
}

/// Handles a write that another shard of this node has sent with one of the two opcodes for that.
pub(crate) fn handle_from_shard<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    shard: u32,
    id: u64,
    deadline: Instant,
    opcode: Opcode,
    body: &[u8],
) {
    if requests.cx.pauses().is_after_long_pause() {
        let target = Target::Shard(&mut requests.cx.mesh.outbox, shard, id);
        target.answer(&Answer::Failure(late_write()));
    } else if opcode == REDIS_RELAY {
        relay_from_shard(requests, shard, id, deadline, body);
    } else {
        receive_from_shard(requests, shard, id, deadline, body);
    }
}

/// Forwards a change of another shard of this node to the key's first replica. This shard may know better which
/// replicas are healthy, so it chooses again, and queues the change itself if it chooses no other node.
fn relay_from_shard<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    shard: u32,
    id: u64,
    deadline: Instant,
    body: &[u8],
) {
    let RedisHandler { cx, replication, .. } = requests;
    let (token, namespace, label) =
        message::decode_target(body).expect("a shard of this node has encoded it");
    let origin = Origin::Shard { shard, id };
    let is_sent = remote_queue(cx, replication, token, namespace).is_some_and(|route| {
        cx.timings.track(&origin, Stage::Queue, label);
        let mut copy = cx.network.buffers.take();
        copy.extend_from_slice(body);
        replication.forward_extension_write(cx, route, deadline, namespace, copy, origin).is_ok()
    });
    if !is_sent {
        receive_from_shard(requests, shard, id, deadline, body);
    }
}

/// Like [`set`], for a SET that [`needs_consensus`]. If the answer is `BUSY` or `UNSUPPORTED`, the SET has had no
/// effect, and its connection must [`submit`] it as a change.
#[inline]
pub(crate) fn replicated_set<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    (connection, place): (ConnectionKey, RedisOperationId),
    deadline: Instant,
    token: Token,
    blind: BlindSet<'_>,
    mut take: impl FnMut(&Answer<'_>),
) {
    if requests.cx.may_hedge() {
        return set(requests, (connection, place), deadline, token, blind, take);
    }
    let RedisHandler { cx, replication, .. } = requests;
    // Nodes of these format versions expect the end of a TTL.
    let blind = match blind.ttl {
        Ttl::Millis(ttl_ms) => BlindSet { ttl: Ttl::At(cx.wall.as_millis() + ttl_ms), ..blind },
        _ => blind,
    };
    let (origin, shard) = (Origin::Redis(connection, place), cx.map.shard_of(token));
    let label = || Label::new("put", blind.namespace, blind.key);
    if shard != cx.map.own() {
        cx.timings.track(&origin, Stage::Shard, label());
        let body = cx.mesh.outbox.body(|body| message::encode_set(body, token, blind));
        if cx.forward(shard, REDIS_RELAY, body, deadline, origin).is_err() {
            take(&Answer::Failure(overloaded()));
        }
        return;
    }
    let is_sent = remote_queue(cx, replication, token, blind.namespace).is_some_and(|route| {
        cx.timings.track(&origin, Stage::Queue, label());
        let mut body = cx.network.buffers.take();
        message::encode_set(&mut body, token, blind);
        replication
            .forward_extension_write(cx, route, deadline, blind.namespace, body, origin)
            .is_ok()
    });
    if !is_sent {
        set(requests, (connection, place), deadline, token, blind, take);
    }
}

/// Begins an admitted SET of a connection of this shard on this node. `take` gets the answer if there is one at once.
#[inline]
pub(crate) fn set<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    (connection, place): (ConnectionKey, RedisOperationId),
    deadline: Instant,
    token: Token,
    set: BlindSet<'_>,
    mut take: impl FnMut(&Answer<'_>),
) {
    let (origin, shard) = (Origin::Redis(connection, place), requests.cx.map.shard_of(token));
    let sent = if shard == requests.cx.map.own() {
        let put = own_put(requests, token, set);
        let mut must_wait = put.is_none();
        if let Some(put) = &put {
            let mut take = |answer: &Answer<'_>| match answer {
                Answer::Failure(failure) if failure.status == Status::BUSY => must_wait = true,
                answer => take(answer),
            };
            let target = Target::Redis(&mut take, connection, place);
            requests.router().execute(target, deadline, put);
        }
        if !must_wait {
            return;
        }
        let change = Change::set(set);
        track(requests.cx, &origin, &change);
        requests.connections.queues.push(token, change, origin, requests.cx.now, deadline)
    } else {
        requests.cx.timings.track(&origin, Stage::Shard, Label::new("put", set.namespace, set.key));
        let body = requests.cx.mesh.outbox.body(|body| message::encode_set(body, token, set));
        requests.cx.forward(shard, EXTENSION_WRITE, body, deadline, origin)
    };
    if sent.is_err() {
        take(&Answer::Failure(overloaded()));
    }
}

/// Begins a write that another shard of this node has admitted.
fn receive_from_shard<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    shard: u32,
    id: u64,
    deadline: Instant,
    body: &[u8],
) {
    let decoded = message::decode(body, requests.cx.server_info.welcome.hash_seed);
    let (token, write) = decoded.expect("a shard of this node has encoded it");
    let change = match write {
        RedisWrite::Change(change) => change,
        RedisWrite::Set(set) if let Some(put) = own_put(requests, token, set) => {
            let mut answer = None;
            let target = Target::Held(&mut answer, Origin::Shard { shard, id });
            requests.router().execute(target, deadline, &put);
            match answer {
                None => return,
                Some((_, Status::BUSY, _)) => Change::set(set),
                Some((_, status, body)) => {
                    let target = Target::Shard(&mut requests.cx.mesh.outbox, shard, id);
                    return target.answer(&Answer::Raw(status, body.value()));
                }
            }
        }
        RedisWrite::Set(set) => Change::set(set),
    };
    let origin = Origin::Shard { shard, id };
    track(requests.cx, &origin, &change);
    if requests.connections.queues.push(token, change, origin, requests.cx.now, deadline).is_err() {
        let target = Target::Shard(&mut requests.cx.mesh.outbox, shard, id);
        target.answer(&Answer::Failure(overloaded()));
    }
}

/// Queues a write that another node has admitted, or returns the put for a SET that bypasses the queue.
///
/// # Errors
/// Why the write has not started.
#[inline]
pub(crate) fn receive_from_node<'a, D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    redis: &mut RedisConnections,
    origin: Origin,
    deadline: Instant,
    body: &'a [u8],
    has_proposals: impl FnOnce(KeyToken) -> bool,
) -> Result<Option<Operation<'a>>, Failure<'static>> {
    // For example a command of a later release. The sender then executes the change itself.
    let unsupported = Failure::new(Status::UNSUPPORTED, "cannot execute this Redis command");
    let decoded = message::decode(body, cx.server_info.welcome.hash_seed).ok();
    let (token, write) =
        decoded.filter(|it| cx.map.shard_of(it.0) == cx.map.own()).ok_or(unsupported)?;
    let change = match write {
        RedisWrite::Change(change) if redis.scripts.is_none() && change.has_script() => {
            return Err(unsupported);
        }
        RedisWrite::Change(change) => change,
        RedisWrite::Set(set) => {
            // The queue waits for a newer schema, and follows a truncation.
            let is_current = cx.schema.get(set.namespace).is_some();
            if is_current
                && !has_proposals(KeyToken::new(token, set.namespace, set.key))
                && let Some(put) = direct_put(cx, redis, token, set)
            {
                return Ok(Some(put));
            }
            Change::set(set)
        }
    };
    track(cx, &origin, &change);
    redis
        .queues
        .push(token, change, origin, cx.now, deadline)
        .map(|()| None)
        .map_err(|_| overloaded())
}

/// The put for a SET on a key of this shard, unless the SET should be queued.
#[inline]
fn own_put<'a, D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    token: Token,
    set: BlindSet<'a>,
) -> Option<Operation<'a>> {
    let key = KeyToken::new(token, set.namespace, set.key);
    if requests.replication.paxos.has_proposals(key)
        || requests.replication.forwards.is_writing(key)
    {
        return None;
    }
    direct_put(requests.cx, &mut *requests.connections, token, set)
}

/// The same for a key without proposals. `None` if the SET would overtake a queued change, or wait for another SET.
#[inline]
fn direct_put<'a, D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    redis: &mut RedisConnections,
    token: Token,
    set: BlindSet<'a>,
) -> Option<Operation<'a>> {
    let BlindSet { namespace, key, value, ttl } = set;
    if redis.queues.contains(token, namespace)
        || (needs_consensus(cx, &set) && !redis.begun_sets.insert(cx.now, token))
    {
        return None;
    }
    let value = Value::Whole(value);
    let options = WriteOptions {
        once: idempotency_key(cx, namespace, InternalWriter::Bypass),
        ..WriteOptions::default()
    };
    Some(Operation::Put(Put { token, namespace, key, value, ttl, options }))
}

/// The message with which another shard relays an INCR.
#[cfg(test)]
pub(crate) fn encoded_incr(token: Token, namespace: NamespaceId, key: &[u8]) -> Vec<u8> {
    let (mut arguments, mut body) = (annulus_redis::request::OwnedArguments::default(), Vec::new());
    [&b"INCR"[..], key].iter().for_each(|argument| arguments.push(argument));
    let change =
        Change::new(namespace, key, false).with(annulus_redis::table::Verb::Incr, arguments);
    message::encode(&mut body, token, &change);
    body
}
