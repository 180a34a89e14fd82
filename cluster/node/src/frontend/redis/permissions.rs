//! The permissions that a Redis command needs, checked before the command begins.
//!
//! | commands | permission |
//! | --- | --- |
//! | reads of keys, SCAN, KEYS, DBSIZE, RANDOMKEY | `read` on the database |
//! | writes of keys | `write` on the database; also `read` if the write depends on the old value |
//! | FLUSHDB, FLUSHALL | `govern` on every database that is emptied |
//! | the first command in a database that does not exist | `admin` on the cluster |
//! | the counters in INFO | `observe` on the cluster |
//!
//! Invariant: a refused command has changed nothing. Each read and write of a key is checked again when it begins, like
//! those of other clients (`access.rs`).

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::redis::table::{Command, Verb};

use crate::context::Context;
use crate::frontend::access::{permits, permits_on_cluster};
use crate::frontend::redis::session::RedisSession;
use crate::metadata::users::right;

/// Checks that the connection's user may run the command in this database.
///
/// # Errors
/// The text of the reply.
#[inline]
pub(super) fn authorize<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    command: &Command,
    namespace: NamespaceId,
) -> Result<(), String> {
    // A client without a login was admitted because authentication is disabled.
    let Some(user) = &session.client.user else { return Ok(()) };
    let (wanted, permission) = match command.verb {
        Verb::Flushdb | Verb::Flushall => (right::ADMIN, "govern"),
        _ if command.writes() => (right::WRITE, "write"),
        _ => (right::READ, "read"),
    };
    if permits(&cx.schema, Some(user), namespace, wanted) {
        return Ok(());
    }
    audit_denial(cx, session, command.name);
    let name = cx.schema.get(namespace).map_or("", |it| it.name.as_str());
    Err(format!(
        "NOPERM '{}' needs the permission `{permission}` on the namespace `{name}`: `annulus user list` shows \
         the permissions",
        command.name
    ))
}

/// Whether the connection's user has this permission on the cluster.
pub(super) fn is_permitted_on_cluster<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    wanted: u8,
) -> bool {
    permits_on_cluster(&cx.schema, session.client.user.as_ref(), wanted)
}

/// Writes a refused request to the audit log.
pub(super) fn audit_denial<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    request: &str,
) {
    if let (Some(gate), Some(user)) = (&cx.facts.gate, &session.client.user) {
        gate.note_denied(user, request, cx.wall.0);
    }
}
