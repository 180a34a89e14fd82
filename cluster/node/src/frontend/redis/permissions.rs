//! Authorizes a Redis command as a whole, before it begins, and words the refusal.
//!
//! | commands | permission |
//! | --- | --- |
//! | reads of keys, SCAN, KEYS, DBSIZE, RANDOMKEY | `read` on the database |
//! | writes of keys | `write` on the database; also `read` if the write depends on the old value |
//! | EVAL and its variants | `read` on the database; also `write` for each command of the script that writes |
//! | SCRIPT FLUSH | `admin` on the cluster |
//! | FLUSHDB, FLUSHALL | `govern` on every database that is emptied |
//! | the first command in a database that does not exist | `admin` on the cluster |
//! | the counters in INFO | `observe` on the cluster |
//!
//! Invariant: a refused command has changed nothing. A queue executes the changes of many users, so all
//! permissions of a write are checked before it is sent there.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::redis::table::{COMMANDS, Command, Verb};

use crate::context::Context;
use crate::frontend::access::{Action, RedisRule, extended_rule, permits_on_cluster, redis_rule};
use crate::frontend::audit::Port;
use crate::frontend::entry;
use crate::frontend::redis::error::CommandError;
use crate::frontend::redis::extended::ExtendedCommand;
use crate::frontend::redis::session::RedisSession;
use crate::metadata::users::right;

/// Checks that the connection's user may run the command in this database.
#[inline]
pub(super) fn authorize<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    command: &Command,
    namespace: NamespaceId,
) -> Result<(), CommandError> {
    let action = Action::Redis(command, namespace);
    if entry::authorize(cx, Port::Redis, session.client.user.as_ref(), action).is_ok() {
        return Ok(());
    }
    Err(no_permission(cx, command.name, redis_rule(command.verb), namespace))
}

/// The same for a command of `extended.rs`, each of which depends on the old value.
pub(super) fn authorize_extended<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    command: &ExtendedCommand,
    namespace: NamespaceId,
) -> Result<(), CommandError> {
    let action = Action::RedisExtended(command, namespace);
    entry::authorize(cx, Port::Redis, session.client.user.as_ref(), action)
        .map_err(|_| no_permission(cx, command.name, extended_rule(command.verb), namespace))?;
    authorize_read(cx, session, namespace)
}

fn no_permission<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    command: &'static str,
    rule: RedisRule,
    namespace: NamespaceId,
) -> CommandError {
    let permission = match rule {
        RedisRule::Database(right::ADMIN) => "govern",
        RedisRule::Database(right::WRITE) => "write",
        RedisRule::Database(_) | RedisRule::Open | RedisRule::Login => "read",
    };
    let namespace = cx.schema.get(namespace).map(|it| it.name.clone()).unwrap_or_default();
    CommandError::NoPermission { command, permission, namespace }
}

/// Checks that the connection's user may read the old value, on which a write depends.
pub(super) fn authorize_read<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    namespace: NamespaceId,
) -> Result<(), CommandError> {
    let get = Action::Redis(&COMMANDS[Verb::Get as usize], namespace);
    entry::authorize(cx, Port::Redis, session.client.user.as_ref(), get).map_err(|_| {
        let namespace = cx.schema.get(namespace).map(|it| it.name.clone()).unwrap_or_default();
        CommandError::MayNotRead { namespace }
    })
}

/// Whether the connection's user has this permission on the cluster.
pub(super) fn is_permitted_on_cluster<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    wanted: u8,
) -> bool {
    permits_on_cluster(&cx.schema, session.client.user.as_ref(), wanted)
}
