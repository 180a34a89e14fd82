//! Why a Redis command cannot begin. The text of each error is its reply.

use annulus_engine::model::limits::KEY_SIZE_MAX;

/// A refusal of a whole command, which has changed nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("ERR invalid key size {0}: expected 1 to {KEY_SIZE_MAX} bytes")]
    KeySize(usize),
    #[error(
        "ERR too many watched keys: a connection can watch at most {WATCHED_MAX}; watch fewer keys, or send UNWATCH"
    )]
    TooManyWatched,
    #[error(
        "NOPERM '{command}' needs the permission `{permission}` on the namespace `{namespace}`: an administrator can \
         grant it with `annulus user grant USER --{permission} {namespace}`"
    )]
    NoPermission { command: &'static str, permission: &'static str, namespace: String },
    #[error(
        "NOPERM the command depends on the old value, so it also needs the permission `read` on the namespace \
         `{namespace}`: an administrator can grant it with `annulus user grant USER --read {namespace}`"
    )]
    MayNotRead { namespace: String },
    #[error(
        "NOPERM 'script|flush' needs the permission `admin`: `annulus user list` shows the permissions"
    )]
    MayNotFlushScripts,
    #[error("NOPERM 'slowlog' needs the permission `observe`, and `admin` for RESET")]
    MayNotUseSlowlog,
    #[error(
        "ERR database {database} cannot be used: the namespace `{namespace}` has the mode `siblings`; select \
         another database, or drop the namespace"
    )]
    Siblings { database: u8, namespace: String },
    #[error(
        "NOPERM database {database} does not exist, and only an administrator can create it: `annulus ns create \
         {namespace}`"
    )]
    MayNotCreate { database: u8, namespace: String },
    #[error(
        "CLUSTERDOWN cannot list keys: this node does not reach a majority of the nodes; retry later, or use an \
         ordinary client on the `redis-listen` port"
    )]
    Minority,
    /// The reason for which a condition is refused.
    #[error("ERR {0}")]
    Inexact(String),
    /// The reply to the failed creation of the database.
    #[error("{0}")]
    CreationFailed(String),
}

/// Most keys that a connection watches: 16 MiB if all have the largest size.
pub(super) const WATCHED_MAX: usize = 4096;

pub(super) const LOG_IN: &str = "NOAUTH Authentication required.";
