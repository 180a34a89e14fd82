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
//! | the counters in INFO, SLOWLOG | `observe` on the cluster; `admin` for SLOWLOG RESET |
//!
//! Invariant: a refused command has changed nothing. A queue executes the changes of many users, so all
//! permissions of a write are checked before it is sent there. The commands of a transaction are checked when they
//! are queued, and all of them again before EXEC begins the first.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_redis::internal::extended::{ExtendedCommand, ExtendedVerb};
use annulus_redis::internal::lookup::{self, TableEntry};
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{COMMANDS, Class, Command, Verb};

use crate::context::Context;
use crate::frontend::access::{Action, RedisRule, extended_rule, permits_on_cluster, redis_rule};
use crate::frontend::audit::Port;
use crate::frontend::entry;
use crate::metadata::redis::namespace_of;
use crate::metadata::users::right;
use crate::redis::RedisHandler;
use crate::redis::changes::key_command::plain_set;
use crate::redis::connection::session::RedisSession;
use crate::redis::connection::transaction::{Transaction, selected_database};
use crate::redis::error::CommandError;
use crate::redis::slowlog::Slowlog;

/// Checks that the connection's user may run the command in this database.
#[inline]
pub(crate) fn authorize<D: Disk, R: Runtime>(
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
pub(crate) fn authorize_extended<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    command: &ExtendedCommand,
    namespace: NamespaceId,
) -> Result<(), CommandError> {
    let action = Action::RedisExtended(command, namespace);
    entry::authorize(cx, Port::Redis, session.client.user.as_ref(), action).map_err(|_| {
        no_permission(cx, command.name, extended_rule(ExtendedVerb::of(command)), namespace)
    })?;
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
pub(crate) fn authorize_read<D: Disk, R: Runtime>(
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

/// Checks that the connection's user may run SCRIPT FLUSH.
pub(crate) fn authorize_script_flush<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
) -> Result<(), CommandError> {
    entry::authorize(cx, Port::Redis, session.client.user.as_ref(), Action::RedisScriptFlush)
        .map_err(|_| CommandError::MayNotFlushScripts)
}

/// Checks that the connection's user may run this subcommand of SLOWLOG.
pub(crate) fn authorize_slowlog<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    command: Slowlog,
) -> Result<(), CommandError> {
    let (user, command) = (session.client.user.as_ref(), command.command());
    entry::authorize(cx, Port::Redis, user, Action::Command(&command))
        .map_err(|_| CommandError::MayNotUseSlowlog)
}

/// Whether the connection's user has this permission on the cluster.
pub(crate) fn is_permitted_on_cluster<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    wanted: u8,
) -> bool {
    permits_on_cluster(&cx.schema, session.client.user.as_ref(), wanted)
}

/// Checks every command of a transaction in the database in which it will run.
pub(crate) fn authorize_transaction<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    session: &RedisSession,
    transaction: &Transaction,
) -> Result<(), CommandError> {
    let mut database = session.client.database;
    for arguments in transaction.commands.iter().map(OwnedArguments::as_ref) {
        authorize_queued(handler, session, database, arguments)?;
        let selected = selected_database(arguments).filter(|_| !session.client.is_of_cluster);
        database = selected.unwrap_or(database);
    }
    Ok(())
}

/// Checks all permissions that a command of a transaction will need, except for the writes within a script.
pub(crate) fn authorize_queued<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    session: &RedisSession,
    database: u8,
    arguments: Arguments<'_>,
) -> Result<(), CommandError> {
    if session.client.user.is_none() && !handler.cx.schema.requires_login() {
        return Ok(());
    }
    let command = match lookup::find(arguments.get(0)).expect("only known commands are queued") {
        TableEntry::Plain(command) => command,
        TableEntry::Extended(command) => {
            return authorize_queued_extended(handler, session, database, command, arguments);
        }
    };
    if command.class == Class::Connection {
        return Ok(());
    }
    let mut all = handler.connections.databases.iter().flatten().peekable();
    if command.verb == Verb::Flushall && all.peek().is_some() {
        return all.try_for_each(|namespace| authorize(handler.cx, session, command, *namespace));
    }
    let Some(namespace) = existing_database(handler, session, database)? else { return Ok(()) };
    authorize(handler.cx, session, command, namespace)?;
    let ignores_old_value = matches!(command.verb, Verb::Mset | Verb::Flushdb)
        || plain_set(command.verb, arguments, handler.cx.wall.as_millis()).is_some();
    if command.writes() && !ignores_old_value {
        authorize_read(handler.cx, session, namespace)?;
    }
    Ok(())
}

fn authorize_queued_extended<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    session: &RedisSession,
    database: u8,
    command: &ExtendedCommand,
    arguments: Arguments<'_>,
) -> Result<(), CommandError> {
    match ExtendedVerb::of(command) {
        ExtendedVerb::Script if arguments.get(1).eq_ignore_ascii_case(b"flush") => {
            authorize_script_flush(handler.cx, session)
        }
        ExtendedVerb::Latency | ExtendedVerb::Script => Ok(()),
        ExtendedVerb::Slowlog => match Slowlog::parse(arguments) {
            Ok(command) => authorize_slowlog(handler.cx, session, command),
            // EXEC reports the error.
            Err(_) => Ok(()),
        },
        ExtendedVerb::Delifeq
        | ExtendedVerb::Dump
        | ExtendedVerb::Restore
        | ExtendedVerb::Eval
        | ExtendedVerb::EvalRo
        | ExtendedVerb::Evalsha
        | ExtendedVerb::EvalshaRo => match existing_database(handler, session, database)? {
            Some(namespace) => authorize_extended(handler.cx, session, command, namespace),
            None => Ok(()),
        },
    }
}

/// The namespace of a database. `None` if there are no permissions to check: the user may create the database and
/// therefore has all of them, or no user can use it.
///
/// # Errors
/// The database does not exist, and the user may not create it.
fn existing_database<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    session: &RedisSession,
    database: u8,
) -> Result<Option<NamespaceId>, CommandError> {
    let namespace = handler.connections.databases[usize::from(database)];
    if namespace.is_none() && handler.cx.schema.by_name(&namespace_of(database)).is_none() {
        handler.authorize_creation(session, database)?;
    }
    Ok(namespace)
}
