//! Sends each Redis write to the queue of its key: on the key's first healthy replica, and there on the key's shard.
//!
//! A plain SET bypasses the queue where it needs no consensus round, unless changes of its key are waiting or the shard
//! is too busy to accept it. So it cannot make a queue's condition fail again and again, and it is slowed down instead of
//! refused.
//!
//! Invariant: a change is forwarded to another node at most once, and is queued on this node instead only if it was
//! never sent, or the other node has refused it as unsupported. Only the key's shard forwards it, because a shard is
//! connected only to those shards of other nodes that share partitions with it.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Ttl;
use annulus_net::wire::operation::{Operation, Put, WriteOptions};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::answer::{Answer, ConnectionKey, Origin, RedisOperationId};
use crate::context::mesh::{REDIS_CHANGE, REDIS_RELAY, overloaded};
use crate::context::reply::Target;
use crate::context::timing::Label;
use crate::frontend::entry::RequestHandler;
use crate::frontend::redis::RedisConnections;
use crate::frontend::redis::change::{BlindSet, Change, METERED_LEVEL, WHOLE_TRANSACTION_LEVEL};
use crate::frontend::redis::message::{self, RedisWrite};
use crate::frontend::redis::operation::is_exact;
use crate::frontend::redis::step::ChangeStep;
use crate::metrics::Stage;
use crate::replication::Replication;
use crate::replication::coordinator::forward::Route;

/// Limits of a change that is forwarded to another node, so that it fits into a message. The limit in bytes applies to
/// its reply too.
pub(super) const FORWARDED_BYTES_MAX: usize = 4 << 20;
const FORWARDED_COMMANDS_MAX: usize = 512;

/// Whether a plain SET should share its write with the other changes of its key in any case.
#[inline]
pub(super) fn needs_consensus<D: Disk, R: Runtime>(cx: &Context<D, R>, set: &BlindSet<'_>) -> bool {
    !cx.network.topology.is_alone() && is_exact(cx, set.namespace)
}

/// Sends an admitted change that writes to its queue.
///
/// # Errors
/// Why the change has not started.
pub(super) fn submit<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    mut origin: Origin,
    deadline: Instant,
    step: &mut ChangeStep,
) -> Result<(), Failure<'static>> {
    let RequestHandler { cx, replication, connections } = requests;
    let change = step.change.take().expect("a change is kept until a queue has accepted it");
    let token = Token::of(change.namespace, &change.key, cx.server_info.welcome.hash_seed);
    let has_returned = std::mem::take(&mut step.is_forwarded);
    let shard = cx.map.shard_of(token);
    track(cx, &origin, &change);
    if !has_returned
        && let Some(route) = remote_queue(cx, replication, token, change.namespace)
        && change.size() <= FORWARDED_BYTES_MAX
        && change.commands.len() <= FORWARDED_COMMANDS_MAX
        && (cx.schema.level() >= WHOLE_TRANSACTION_LEVEL || !change.may_be_discarded())
        && (cx.schema.level() >= METERED_LEVEL || !change.is_metered)
    {
        let body = message::encode(token, &change);
        let sent = if shard == cx.map.own() {
            replication.forward_redis_change(cx, route, deadline, body, origin)
        } else {
            cx.forward(shard, REDIS_RELAY, body.into(), deadline, origin)
        };
        match sent {
            Ok(()) => {
                (step.change, step.is_forwarded) = (Some(change), true);
                return Ok(());
            }
            Err(back) => origin = back,
        }
    }
    let sent = if shard == cx.map.own() {
        connections.redis.queues.push(token, change, origin, deadline)
    } else {
        cx.forward(shard, REDIS_CHANGE, message::encode(token, &change).into(), deadline, origin)
    };
    sent.map_err(|_| overloaded())
}

/// Begins to time a change that is about to be queued or forwarded.
fn track<D: Disk, R: Runtime>(cx: &Context<D, R>, origin: &Origin, change: &Change) {
    cx.timings.track(origin, Stage::Queue, Label::new("change", change.namespace, &change.key));
}

/// The other node that should queue the changes of a key, if any.
#[inline]
fn remote_queue<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    replication: &Replication,
    token: Token,
    namespace: NamespaceId,
) -> Option<Route> {
    replication.first_replica(cx, token).filter(|route| {
        replication.supports_redis_changes(cx.now, route.node)
            // A read in another data centre could miss the client's own writes.
            && (is_exact(cx, namespace) || cx.network.topology.is_near(route.node))
    })
}

/// Forwards a change of another shard of this node to the key's first replica. This shard may know better which
/// replicas are healthy, so it chooses again, and queues the change itself if it chooses no other node.
pub(crate) fn relay_from_shard<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    shard: u32,
    id: u64,
    deadline: Instant,
    body: &[u8],
) {
    let RequestHandler { cx, replication, .. } = requests;
    let (token, namespace) =
        message::decode_target(body).expect("a shard of this node has encoded it");
    let origin = Origin::Shard { shard, id };
    cx.timings.track(&origin, Stage::Queue, Label::without_key("change"));
    let is_sent = remote_queue(cx, replication, token, namespace).is_some_and(|route| {
        replication.forward_redis_change(cx, route, deadline, body.to_vec(), origin).is_ok()
    });
    if !is_sent {
        receive_from_shard(requests, shard, id, deadline, body);
    }
}

/// Begins an admitted SET of a connection of this shard. `take` gets the answer if there is one at once.
#[inline]
pub(super) fn set<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    (connection, place): (ConnectionKey, RedisOperationId),
    deadline: Instant,
    token: Token,
    set: BlindSet<'_>,
    mut take: impl FnMut(&Answer<'_>),
) {
    let (origin, shard) = (Origin::Redis(connection, place), requests.cx.map.shard_of(token));
    let sent = if shard == requests.cx.map.own() {
        let mut must_wait = has_earlier_writes(requests, token, &set);
        if !must_wait {
            let mut take = |answer: &Answer<'_>| match answer {
                Answer::Failure(failure) if failure.status == Status::BUSY => must_wait = true,
                answer => take(answer),
            };
            let target = Target::Redis(&mut take, connection, place);
            requests.execute(target, deadline, &put(token, set));
        }
        if !must_wait {
            return;
        }
        let change = Change::set(set);
        track(requests.cx, &origin, &change);
        requests.connections.redis.queues.push(token, change, origin, deadline)
    } else {
        requests.cx.timings.track(&origin, Stage::Shard, Label::new("put", set.namespace, set.key));
        let body = message::encode_set(token, set).into();
        requests.cx.forward(shard, REDIS_CHANGE, body, deadline, origin)
    };
    if sent.is_err() {
        take(&Answer::Failure(overloaded()));
    }
}

/// Begins a write that another shard of this node has admitted.
pub(crate) fn receive_from_shard<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    shard: u32,
    id: u64,
    deadline: Instant,
    body: &[u8],
) {
    let decoded = message::decode(body, requests.cx.server_info.welcome.hash_seed);
    let (token, write) = decoded.expect("a shard of this node has encoded it");
    let change = match write {
        RedisWrite::Change(change) => change,
        RedisWrite::Set(set) if has_earlier_writes(requests, token, &set) => Change::set(set),
        RedisWrite::Set(set) => {
            let mut answer = None;
            let target = Target::Held(&mut answer, Origin::Shard { shard, id });
            requests.execute(target, deadline, &put(token, set));
            match answer {
                None => return,
                Some((_, Status::BUSY, _)) => Change::set(set),
                Some((_, status, body)) => {
                    let target = Target::Shard(&mut requests.cx.mesh.outbox, shard, id);
                    return target.answer(&Answer::Raw(status, body.value()));
                }
            }
        }
    };
    let origin = Origin::Shard { shard, id };
    track(requests.cx, &origin, &change);
    if requests.connections.redis.queues.push(token, change, origin, deadline).is_err() {
        let target = Target::Shard(&mut requests.cx.mesh.outbox, shard, id);
        target.answer(&Answer::Failure(overloaded()));
    }
}

/// Queues a change that another node has admitted.
///
/// # Errors
/// The origin, and why the change has not started.
pub(crate) fn receive_from_node<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    redis: &mut RedisConnections,
    origin: Origin,
    deadline: Instant,
    body: &[u8],
) -> Result<(), (Origin, Failure<'static>)> {
    match message::decode(body, cx.server_info.welcome.hash_seed) {
        Ok((token, RedisWrite::Change(change)))
            if cx.map.shard_of(token) == cx.map.own()
                && (redis.scripts.is_some() || !change.has_script()) =>
        {
            track(cx, &origin, &change);
            redis
                .queues
                .push(token, change, origin, deadline)
                .map_err(|origin| (origin, overloaded()))
        }
        // For example a command of a later release. The sender then executes the change itself.
        _ => Err((origin, Failure::new(Status::UNSUPPORTED, "cannot execute this Redis command"))),
    }
}

/// Whether a SET on a key of this shard would overtake a queued change, or wait alone behind a proposal.
#[inline]
fn has_earlier_writes<D: Disk, R: Runtime>(
    requests: &RequestHandler<'_, D, R>,
    token: Token,
    set: &BlindSet<'_>,
) -> bool {
    requests.connections.redis.queues.contains(token, set.namespace)
        || requests.replication.keys.has_proposals(token)
}

#[inline]
fn put(token: Token, set: BlindSet<'_>) -> Operation<'_> {
    let BlindSet { namespace, key, value, expiry_ms } = set;
    let (value, ttl) = (Value::Whole(value), expiry_ms.map_or(Ttl::Default, Ttl::At));
    Operation::Put(Put { token, namespace, key, value, ttl, options: WriteOptions::default() })
}
