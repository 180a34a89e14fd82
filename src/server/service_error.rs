//! Why the node's services cannot execute an admin command.
//!
//! An error becomes a status and a message where it is returned through [`annulus_node::NodeServices`].

use std::io;
use std::path::PathBuf;

use annulus_net::wire::status::Status;
use annulus_node::commands::PAUSE_MS_MAX;
use annulus_node::commands::recovery::Membership;
use annulus_node::health::Outage;
use annulus_node::metadata::authority::AuthorityError;
use annulus_node::metadata::namespaces::Refusal;

use crate::settings::SettingsError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ServiceError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// Kept as text, because the engine's error cannot be sent to another thread.
    #[error("{0}")]
    Engine(String),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("{0}")]
    Backup(annulus_backup::BackupError),

    // The state of the node.
    #[error("the node is starting")]
    Starting,
    #[error(
        "cannot join: this node was started with --standalone, apart from its cluster; copy its data with \
         `annulus export` and `annulus import`"
    )]
    Standalone,
    #[error("{}", conflict_message())]
    Conflict,
    #[error("{}", .0.message())]
    Outage(Outage),
    /// This version does not support the cluster's level. The text includes the remedy.
    #[error("{0}")]
    UnsupportedLevel(String),
    #[error(
        "this cluster has no certificates: run `annulus finalize` once every node has this version"
    )]
    NoCertificates,
    #[error("the drive {} has failed or stalled", .0.display())]
    FailedDrive(PathBuf),
    #[error("the backup was cancelled while this node created its snapshot")]
    BackupCancelled,
    #[error("this node has no shards")]
    NoShards,
    #[error("no shards")]
    NoJournals,
    #[error("this node has no `backup` option")]
    NoBackupTarget,
    #[error("a shard is not serving")]
    ShardNotServing,
    #[error("a shard stopped")]
    ShardStopped,
    #[error("the worker thread ended without a result")]
    WorkerEnded,

    // The command.
    #[error("`{0}` involves other nodes and cannot be executed locally")]
    NotLocal(&'static str),
    #[error("not a namespace command")]
    NotNamespaceCommand,
    #[error("node {wanted} cannot be reached: node {own} has replied instead")]
    WrongNode { own: u32, wanted: u32 },
    #[error("there is no snapshot `{0}`")]
    NoSnapshot(String),
    #[error("a snapshot with this name already exists")]
    SnapshotExists,
    /// The text includes the rules for names.
    #[error("{0}")]
    InvalidSnapshotName(String),
    #[error("{} is not a backup file", .0.escape_debug())]
    NotBackupFile(String),
    #[error(
        "cannot back up: this backup program is too old for the cluster's data. It cannot store {0}; use the \
         release that the nodes run"
    )]
    OutdatedBackup(String),
    #[error("invalid pause of {pause_ms} ms: expected at most {PAUSE_MS_MAX}")]
    InvalidPause { pause_ms: u32 },
}

impl ServiceError {
    /// The status of the reply.
    fn status(&self) -> Status {
        match self {
            ServiceError::Refused(refusal) => refusal.status(),
            ServiceError::Settings(_)
            | ServiceError::InvalidSnapshotName(_)
            | ServiceError::NotBackupFile(_)
            | ServiceError::InvalidPause { .. } => Status::BAD_REQUEST,
            _ => Status::FAILED,
        }
    }
}

impl From<annulus_engine::Error> for ServiceError {
    fn from(error: annulus_engine::Error) -> ServiceError {
        ServiceError::Engine(error.to_string())
    }
}

impl From<ServiceError> for (Status, String) {
    fn from(error: ServiceError) -> (Status, String) {
        (error.status(), error.to_string())
    }
}

/// A conflict with another cluster, and its remedy.
pub(crate) fn conflict_message() -> String {
    format!("cluster conflict: this node {}; {}", Membership::CONFLICT, Membership::CONFLICT_REMEDY)
}
