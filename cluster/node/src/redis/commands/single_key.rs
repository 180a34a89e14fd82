//! Begins the commands on one key. GET and a plain SET become one operation at once, which is the fast path. Every other
//! command becomes a change (`change.rs`).
//!
//! Invariant: a command that returns [`Begun::Later`] has started no operation, so it can be tried again.

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{OperationFlags, Ttl};
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use annulus_redis::internal::started_ttl::StartedTtl;
use annulus_redis::request::Arguments;
use annulus_redis::table::{Command, Verb};

use crate::delivery::answer::{Answer, ConnectionKey, RedisOperationId};
use crate::delivery::reply::Target;
use crate::frontend::reply_memory::ReplyKind;
use crate::redis::changes::change::{BlindSet, Change, ReplyContext, returns_data};
use crate::redis::changes::key_command::plain_set;
use crate::redis::changes::operation::{get, late_write};
use crate::redis::changes::{route, ttl};
use crate::redis::commands::permissions::authorize_read;
use crate::redis::connection::session::{Access, RedisSession};
use crate::redis::connection::step::Step;
use crate::redis::{Begun, RedisHandler, refuse};

/// Begins a command on one key.
pub(crate) fn on_key<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    connection: ConnectionKey,
    session: &mut RedisSession,
    namespace: NamespaceId,
    command: &Command,
    arguments: Arguments<'_>,
    out: &mut Vec<u8>,
) -> Begun {
    let key = arguments.get(usize::try_from(command.first).unwrap_or(1));
    let token = handler.token(namespace, key);
    let is_alone = handler.cx.network.topology.is_alone();
    if command.verb == Verb::Get && session.admits(token, Access::Read, is_alone) {
        if !handler.may_read(session, ReplyKind::Droppable, out) {
            return Begun::Later;
        }
        let get = get(namespace, token, key, OperationFlags::NO_CONTEXT);
        if session.is_idle() {
            redis_first_get(handler, connection, session, get, out);
        } else {
            let place = session.enter(Step::Get { is_loose: false }, token, Access::Read);
            redis_get(handler, connection, session, place, get, out);
        }
        return Begun::Yes;
    }
    let now_ms = handler.cx.wall.as_millis();
    let plain = plain_set(command.verb, arguments, now_ms);
    let set = plain.filter(|(options, _)| !options.if_absent).map(|(options, at)| BlindSet {
        namespace,
        key,
        value: arguments.get(at),
        ttl: options.expiry_ms.map_or(Ttl::Default, |expiry_ms| {
            let mut started = StartedTtl::default();
            started.note(arguments, now_ms, expiry_ms);
            ttl::of_put(
                expiry_ms,
                ttl::carried_ms(started, handler.cx, namespace, now_ms, expiry_ms),
            )
        }),
    });
    if let Some(set) = set
        && let is_replicated = route::needs_consensus(handler.cx, &set)
        && (!is_replicated || route::may_replicate(handler.cx, &set))
        && session.admits(token, Access::Write, is_alone)
    {
        if !session.try_write(&handler.connections.memory, set.value.len()) {
            return Begun::Later;
        }
        let place = match is_replicated {
            true => session.enter_set(token, &set),
            false => session.enter(Step::Set, token, Access::Write),
        };
        redis_set(handler, connection, session, place, token, set, out);
        return Begun::Yes;
    }
    if command.writes()
        && plain.is_none()
        && let Err(what) = authorize_read(handler.cx, session, namespace)
    {
        return refuse(session, out, &what.to_string());
    }
    let access = if command.writes() { Access::Change } else { Access::Read };
    let size = arguments.iter().map(<[u8]>::len).sum();
    if (returns_data(command.verb, arguments)
        && !handler.may_read(session, access.reply_kind(), out))
        || !session.has_room_for_change(&handler.connections.memory, token, access, size)
    {
        return Begun::Later;
    }
    let change = set.map_or_else(
        || {
            let change = Change::new(namespace, key, session.client.is_resp3);
            change.with(command.verb, arguments.to_owned())
        },
        Change::set,
    );
    session.enter_change(token, change);
    Begun::Yes
}

/// Begins an authorized GET on an idle connection. No earlier reply is pending, so the command needs a slot only if
/// it is not answered at once.
#[inline]
fn redis_first_get<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    connection: ConnectionKey,
    session: &mut RedisSession,
    get: Get<'_>,
    out: &mut Vec<u8>,
) {
    let (place, token, deadline) = (session.next_place(), get.token, handler.deadline());
    handler.cx.admission.took();
    let (mut is_kept, budget) = (None, handler.cx.memory().clone());
    let mut answer = |answer: &Answer<'_>| {
        is_kept = Some(session.answered_without_slot(answer, out, &budget));
    };
    let target = Target::Redis(&mut answer, connection, place);
    handler.router().route(target, deadline, &Operation::Get(get));
    if is_kept != Some(true) {
        session.enter(Step::Get { is_loose: false }, token, Access::Read);
        match is_kept {
            None => session.under_way += 1,
            Some(_) => session.postpone_read(place),
        }
        session.keep_read(place, get.key);
        session.track(place);
    }
}

/// Begins the read of an authorized GET or MGET.
#[inline]
pub(crate) fn redis_get<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    connection: ConnectionKey,
    session: &mut RedisSession,
    place: RedisOperationId,
    get: Get<'_>,
    out: &mut Vec<u8>,
) {
    let (moment, deadline) = (ReplyContext::of(handler.cx), handler.deadline());
    session.under_way += 1;
    handler.cx.admission.took();
    let budget = handler.cx.memory().clone();
    let mut answer = |answer: &Answer<'_>| session.answered(place, answer, out, moment, &budget);
    let target = Target::Redis(&mut answer, connection, place);
    handler.router().route(target, deadline, &Operation::Get(get));
    session.keep_read(place, get.key);
    session.track(place);
}

/// Begins the write of an authorized SET or MSET.
#[inline]
pub(crate) fn redis_set<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    connection: ConnectionKey,
    session: &mut RedisSession,
    place: RedisOperationId,
    token: Token,
    set: BlindSet<'_>,
    out: &mut Vec<u8>,
) {
    let (moment, deadline) = (ReplyContext::of(handler.cx), handler.deadline());
    session.under_way += 1;
    handler.cx.admission.took();
    let is_late = session.lateness.is_late(place);
    let is_replicated = matches!(session.step(place), Some(Step::ReplicatedSet(_)));
    let budget = handler.cx.memory().clone();
    let mut answer = |answer: &Answer<'_>| session.answered(place, answer, out, moment, &budget);
    if is_late {
        return answer(&Answer::Failure(late_write()));
    }
    if set.value.len() > moment.size_max {
        let what = "string exceeds maximum allowed size (value-size-max)";
        return answer(&Answer::Failure(Failure::new(Status::TOO_BIG, what)));
    }
    let id = (connection, place);
    match is_replicated {
        true => route::replicated_set(handler, id, deadline, token, set, answer),
        false => route::set(handler, id, deadline, token, set, answer),
    }
    session.track(place);
}
