//! Commands on several keys, such as MGET, MSET and DEL. Each key gets its own operation, and `session.rs` joins their
//! replies.
//!
//! Invariant: such a command begins only when the connection admits the operations on all of its keys.

use std::cmp::Reverse;

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{OperationFlags, Ttl};
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{Command, Verb};

use crate::delivery::answer::{ConnectionKey, RedisOperationId};
use crate::frontend::reply_memory::ReplyKind;
use crate::redis::changes::change::{BlindSet, Change, ChangeStep};
use crate::redis::changes::operation::get;
use crate::redis::changes::route;
use crate::redis::commands::permissions::authorize_read;
use crate::redis::commands::single_key;
use crate::redis::connection::session::{
    Access, OPERATIONS_MAX, PART_BYTES, RedisSession, Shape, WRITTEN_BYTES_MAX,
};
use crate::redis::connection::step::Step;
use crate::redis::{Begun, RedisHandler, refuse};

/// Most arguments of a command on several keys, each of which is an operation.
const KEYS_MAX: usize = 1 << 17;

/// Begins a command on several keys: an operation for each.
pub(crate) fn on_keys<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    connection: ConnectionKey,
    session: &mut RedisSession,
    namespace: NamespaceId,
    command: &Command,
    arguments: Arguments<'_>,
    out: &mut Vec<u8>,
) -> Begun {
    let (verb, count) = (command.verb, arguments.len());
    let is_pairs = matches!(verb, Verb::Mset | Verb::Msetnx);
    if is_pairs && count.is_multiple_of(2) {
        let name = command.name;
        let what = format!("ERR wrong number of arguments for '{name}' command");
        return refuse(session, out, &what);
    }
    if verb == Verb::Msetnx {
        if count > 3 {
            let what = "ERR MSETNX supports only one key: writes to several keys are not atomic";
            return refuse(session, out, what);
        }
        return single_key::on_key(
            handler, connection, session, namespace, command, arguments, out,
        );
    }
    if count == 2 && verb != Verb::Mget {
        return single_key::on_key(
            handler, connection, session, namespace, command, arguments, out,
        );
    }
    if count > KEYS_MAX {
        let what = format!("ERR too many arguments: the limit is {KEYS_MAX}; split the command");
        return refuse(session, out, &what);
    }
    let (access, shape) = match verb {
        Verb::Mget => (Access::Read, Shape::List),
        Verb::Exists | Verb::Touch => (Access::Read, Shape::Sum),
        Verb::Mset => (Access::Write, Shape::AllOk),
        _ => (Access::Change, Shape::Sum),
    };
    if access == Access::Change
        && let Err(what) = authorize_read(handler.cx, session, namespace)
    {
        return refuse(session, out, &what.to_string());
    }
    let is_alone = handler.cx.network.topology.is_alone();
    let mut keys: Vec<(usize, Token)> =
        command.keys(count).map(|at| (at, handler.token(namespace, arguments.get(at)))).collect();
    let mut written_bytes = 0;
    if verb == Verb::Mset {
        // The writes take effect in any order, so of a repeated key only the last is made.
        keys.sort_unstable_by_key(|&(at, token)| (token, arguments.get(at), Reverse(at)));
        keys.dedup_by_key(|(at, _)| arguments.get(*at));
        written_bytes = keys.iter().map(|(at, _)| arguments.get(at + 1).len()).sum();
    }
    let set = |at: usize| {
        let (key, value) = (arguments.get(at), arguments.get(at + 1));
        BlindSet { namespace, key, value, ttl: Ttl::Default }
    };
    // The operations of any other command are changes, which begin one after the other.
    let is_direct = keys.len() <= OPERATIONS_MAX as usize
        && written_bytes <= WRITTEN_BYTES_MAX
        && (verb == Verb::Mget
            || (verb == Verb::Mset && !route::needs_consensus(handler.cx, &set(1))));
    let access = if access == Access::Write && !is_direct { Access::Change } else { access };
    let cost = keys.len() * PART_BYTES + 2 * arguments.iter().map(<[u8]>::len).sum::<usize>()
        - written_bytes;
    if !keys.iter().all(|(_, token)| session.admits(*token, access, is_alone))
        || (verb == Verb::Mget && !handler.may_read(session, ReplyKind::Droppable, out))
        || !session.try_enter(&handler.connections.memory, cost)
        || !session.try_write(&handler.connections.memory, written_bytes)
    {
        return Begun::Later;
    }
    let is_resp3 = session.client.is_resp3;
    let step = |at: usize| match verb {
        Verb::Mget if is_direct => Step::Get { is_loose: true },
        Verb::Mset if is_direct => Step::Set,
        Verb::Mset => Step::Change(ChangeStep::new(Change::set(set(at)))),
        _ => {
            // Of its own key only: a copy of all keys for each would take a command's square of memory.
            let mut own = OwnedArguments::default();
            own.push(arguments.get(0));
            own.push(arguments.get(at));
            let change = Change::new(namespace, arguments.get(at), is_resp3);
            Step::Change(ChangeStep::new(change.with(verb, own)))
        }
    };
    let operations = keys.iter().map(|(at, token)| (step(*at), *token, access));
    let slot = session.enter_all(shape, cost, operations);
    let (earlier, mut has_memory) = (session.ready.len(), true);
    for (part, (at, token)) in (0u32..).zip(keys) {
        let place = RedisOperationId { slot, part };
        match verb {
            Verb::Mget if is_direct => {
                let get = get(namespace, token, arguments.get(at), OperationFlags::NO_CONTEXT);
                has_memory = has_memory
                    && session.try_read(handler.cx.memory(), slot, ReplyKind::Droppable, out);
                if has_memory {
                    single_key::redis_get(handler, connection, session, place, get, out);
                } else {
                    session.postpone_read(place);
                    session.keep_read(place, get.key);
                    session.track(place);
                }
            }
            Verb::Mset if is_direct => {
                single_key::redis_set(handler, connection, session, place, token, set(at), out);
            }
            _ => {
                session.track(place);
                session.ready.push(place);
            }
        }
    }
    if verb == Verb::Mget {
        // The last ready operation begins first, and the limit of the reply should leave out the last keys.
        session.ready[earlier..].reverse();
    }
    Begun::Yes
}
