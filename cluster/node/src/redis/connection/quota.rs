//! Applies the quota of a database to Redis commands. `entry.rs` decides, and this file describes what a command needs.
//!
//! Invariant: a command or a transaction is checked as a whole before it begins, and none of its later steps is refused.
//! A refused one has therefore changed nothing. A command is charged once, when it begins. Its response and the
//! bytes that it generates are charged when it ends.

use std::collections::BTreeMap;

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use annulus_redis::internal::lookup::{self, TableEntry, may_grow};
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{COMMANDS, Class, Command, Verb};

use crate::accounting::quotas::{Account, Demand};
use crate::context::Context;
use crate::frontend::access::{self, Action};
use crate::frontend::entry;
use crate::redis::changes::operation::error_of;
use crate::redis::connection::session::RedisSession;
use crate::redis::connection::transaction::selected_database;
use crate::redis::{Begun, RedisHandler, refuse};

/// What a command with this number of keys is charged.
pub(crate) fn demand(key_count: usize, arguments: Arguments<'_>) -> Demand {
    let bytes: usize = arguments.from(1).iter().map(<[u8]>::len).sum();
    Demand { requests: key_count as u64, bytes: bytes as u64, ..Demand::default() }
}

fn grows(command: Option<TableEntry>, account: &Account) -> bool {
    // Each rename leaves one more tombstone.
    let adds_tombstone = |name| matches!(name, "rename" | "renamenx");
    command.filter(|it| it.writes()).is_some_and(|it| {
        may_grow(it.name()) || adds_tombstone(it.name()) && account.is_full_of_tombstones()
    })
}

/// Makes the namespace the one that the connection's commands and their responses are charged to.
#[inline]
pub(crate) fn select<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &mut RedisSession,
    namespace: NamespaceId,
) {
    session.quota.account = entry::account(cx, namespace);
}

/// Checks an authorized command; `command` is `None` for one that cannot add stored bytes. Returns the outcome if the
/// command does not begin now.
#[inline]
pub(crate) fn check<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    namespace: NamespaceId,
    command: Option<TableEntry>,
    out: &mut Vec<u8>,
) -> Option<Begun> {
    select(handler.cx, session, namespace);
    let account = session.quota.account.clone()?;
    if session.quota.is_checked {
        return None;
    }
    check_account(handler, session, &account, grows(command, &account), out)
}

/// Checks WATCH. Its keys are charged when they are read.
pub(crate) fn check_watch<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    out: &mut Vec<u8>,
) -> Option<Begun> {
    let namespace = handler.known_database(session, session.client.database);
    let namespace = namespace.filter(|it| is_permitted(handler.cx, session, None, *it))?;
    check(handler, session, namespace, None, out)
}

/// Checks all databases that the transaction uses, and discards the transaction if one refuses it.
pub(crate) fn check_transaction<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    out: &mut Vec<u8>,
) -> Option<Begun> {
    if handler.cx.watched.quotas.is_empty() {
        return None;
    }
    let (mut database, mut accounts) = (session.client.database, BTreeMap::new());
    for arguments in session.transaction.as_ref()?.commands.iter().map(OwnedArguments::as_ref) {
        let row = lookup::find(arguments.get(0));
        let command = row.and_then(TableEntry::plain);
        if command.is_some_and(|it| it.class == Class::Connection) {
            let selected = selected_database(arguments).filter(|_| !session.client.is_of_cluster);
            database = selected.unwrap_or(database);
        } else if let Some(namespace) = handler.connections.databases[usize::from(database)]
            && let Some(account) = entry::account(handler.cx, namespace)
            && is_permitted(handler.cx, session, command, namespace)
        {
            let grows = grows(row, &account);
            accounts.entry(database).or_insert((account, false)).1 |= grows;
        }
    }
    let mut accounts = accounts.into_values();
    let begun =
        accounts.find_map(|(it, grows)| check_account(handler, session, &it, grows, out))?;
    if begun == Begun::Yes {
        (session.transaction, session.watched) = (None, Vec::new());
    }
    Some(begun)
}

/// Whether the user may run the command, or read if it is `None`. Other users learn nothing about the quota.
fn is_permitted<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    command: Option<&Command>,
    namespace: NamespaceId,
) -> bool {
    let action = Action::Redis(command.unwrap_or(&COMMANDS[Verb::Get as usize]), namespace);
    access::check(&cx.schema, session.client.user.as_ref(), action).is_ok()
}

#[inline(never)]
fn check_account<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    account: &Account,
    grows: bool,
    out: &mut Vec<u8>,
) -> Option<Begun> {
    let now = handler.cx.now;
    if now < session.quota.paused_until {
        return Some(Begun::Later);
    }
    let failure = account.check(now, grows).err()?;
    let connection = session.quota.connection.expect("it was set when the connection was accepted");
    if let Some(until) = handler.cx.watched.throttle.refused(now, connection, 1) {
        session.quota.paused_until = until;
    }
    Some(refuse(session, out, &error_with_delay(&failure)))
}

fn error_with_delay(failure: &Failure<'_>) -> String {
    match failure.status {
        Status::RATE_LIMITED => {
            format!("{} (retry after {} ms)", error_of(failure), failure.retry_after_ms)
        }
        _ => error_of(failure),
    }
}
