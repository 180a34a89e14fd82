//! The named commands of an ADMIN request, with arguments and replies: what `annulus ns`, `ring`, `status`
//! and `snapshot` send. Client and server share this file, so they cannot disagree.
//!
//! `admin.rs` contains the table of all commands, and this file their short arguments. `namespaces.rs` carries out
//! the commands on namespaces. `status.rs`, `repair.rs` and `ring.rs` contain the longer replies.
//!
//! Invariant: pure. A command that changes something returns the new state; the server stores it durably
//! before it replies. Arguments and replies are JSON.

mod admin;
mod attention;
mod backup;
pub mod change;
pub(crate) mod clock;
mod cluster_status;
mod compact;
pub(crate) mod error;
mod feed;
#[doc(hidden)]
pub mod finalize;
mod hot;
mod items;
mod journal;
mod load;
pub(crate) mod loss;
pub(crate) mod loss_report;
mod namespace_change;
mod namespaces;
mod permissions;
mod quota;
pub mod recovery;
pub(crate) mod redis;
mod repair;
mod ring;
mod slow;
mod status;
mod upload;
mod user_change;
mod user_set;
mod users;

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use crate::commands::admin::{AdminRequest, ParseError};
pub use crate::commands::attention::Attention;
pub use crate::commands::backup::is_file_of_backup;
pub use crate::commands::backup::{
    BackupBegin, BackupBegun, BackupEnd, BackupEnded, BackupFile, BackupOf, BackupRead,
    BackupShard, READ_SIZE_MAX,
};
pub(crate) use crate::commands::cluster_status::MemberReport;
pub use crate::commands::cluster_status::{BackupDetails, ClusterStatus, NodeDetails};
pub use crate::commands::compact::{CompactReply, CompactRequest};
pub use crate::commands::hot::{GroupRow, HotKeyRow, HotPartitionRow, HotReply, HotReport};
pub(crate) use crate::commands::items::list_for_older_client;
pub use crate::commands::journal::{JOURNAL_DIR, JournalRequest, JournalStep, PAUSE_MS_MAX};
#[doc(hidden)]
pub use crate::commands::load::{LoadOrder, LoadPlan, LoadPoint, LoadRequest, LoadStep};
pub use crate::commands::namespace_change::NamespaceChange;
pub use crate::commands::namespaces::{NsOutcome, apply_to_namespaces};
pub use crate::commands::permissions::{LAST_ADMINISTRATOR, PermissionChange};
pub use crate::commands::repair::RepairReply;
pub use crate::commands::ring::{Copies, Imbalance, Replica, RingReply, RingReport, RingRow};
pub(crate) use crate::commands::slow::{
    LatencyProfile, NODE_SLOW_LOG, NewestRequest, ROWS_MAX as SLOW_ROWS_MAX,
};
#[doc(hidden)]
pub use crate::commands::slow::{
    SilentNode, SlowLog, SlowQuery, SlowReply, SlowRequest, Stall, TailVerdict,
};
pub use crate::commands::status::{
    MemberInfo, MemberStatus, MovesRow, NodeRow, NodeState, Placement, StatusReply,
};
#[doc(hidden)]
pub use crate::commands::upload::{FileTransfer, TransferAction, UploadRequest, UploadStep};
pub use crate::commands::user_change::{GuardedDrop, Renewal, UserChange};
pub use crate::commands::user_set::{
    InvalidUserSet, UserSet, UsersImported, export as export_users,
};
pub use crate::compat::commands::{AdminCommand, COMMANDS, PeerCommand, apply_named_to_namespaces};
pub use crate::compat::namespaces::{FeedChange, ItemsCreation, QuotaChange};

#[doc(hidden)]
pub use self::MemberInfo as MemberFacts;
use crate::metadata::member_commands::{Drain, MemberArgs, WeightArgs};
use crate::metadata::namespaces::Settings;

/// Maximum length of a snapshot's name, in bytes.
pub const SNAPSHOT_NAME_SIZE_MAX: usize = 64;

/// The name of `ns.create` with the settings that the node chooses for a Redis database. Its argument is [`Named`].
pub const REDIS_CREATE: &str = "redis.create";

/// A command of the first release, as [`crate::NodeServices`] receives it. This set is closed, because programs match
/// on it exhaustively.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `ns.list`: all namespaces.
    NsList,
    /// `ns.create`: creates a namespace.
    NsCreate(NsChange),
    /// `ns.set`: changes settings of a namespace.
    NsSet(NsChange),
    /// `ns.drop`: deletes a namespace with all its records.
    NsDrop(Named),
    /// `status`: one row per node.
    Status,
    /// `ring`: the replicas of partitions.
    Ring(RingQuery),
    /// `repair`: compares the partitions of the node with their other replicas.
    Repair(RepairQuery),
    /// `repair.status`: whether the replicas agree, and the progress of repair.
    RepairStatus,
    /// `members.leave`: removes a node: its partitions move to the others, and its process ends.
    MembersLeave(MemberArgs),
    /// `members.replace`: removes a node that will not come back.
    MembersReplace(MemberArgs),
    /// `members.weight`: changes a node's share of the data.
    MembersWeigh(WeightArgs),
    /// `members.drain`: announces planned downtime of a node, which is not replaced meanwhile.
    MembersDrain(Drain),
    /// `members.stop`: stops a node, after its clients were sent to others.
    MembersStop(MemberArgs),
    /// `finalize`: enables the formats and messages of a newer version, once all nodes run it.
    Finalize,
    /// `map.split`: splits each partition in two.
    Split,
    /// `user.list`: the users with their rights.
    UserList,
    /// `user.add`: adds a user.
    UserAdd(UserAdd),
    /// `user.rotate`: gives a user another secret.
    UserRotate(UserRotate),
    /// `user.drop`: removes a user, whose connections end.
    UserDrop(Named),
    /// `cert.ca`: the certificate of the cluster's authority.
    CertCa,
    /// `cert.rotate`: replaces the secret from which the authority follows.
    CertRotate(CertRotate),
    /// `snapshot.create`: makes hard links of all shards' files, under a name.
    SnapshotCreate(Named),
    /// `snapshot.list`: all snapshots.
    SnapshotList,
    /// `snapshot.delete`: deletes a snapshot.
    SnapshotDelete(Named),
    /// `backup.begin`: creates a snapshot to which later writes are added.
    BackupBegin(BackupBegin),
    /// `backup.end`: ends it at a moment.
    BackupEnd(BackupEnd),
    /// `backup.read`: a part of one of its files.
    BackupRead(BackupRead),
    /// `backup.drop`: removes it.
    BackupDrop(BackupOf),
    /// `hot`: the keys and partitions with the most load at this node.
    Hot,
    /// `config.show`: the options of this node.
    ConfigShow,
    /// `config.set`: changes one while the node runs.
    ConfigSet(ConfigSet),
}

/// Arguments of commands on something that has a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Named {
    /// The name.
    pub name: String,
}

/// Arguments of `ns.convert`.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conversion {
    /// The namespace, or several, separated by commas.
    pub name: String,
    /// Their new mode.
    pub mode: crate::metadata::namespaces::Mode,
}

/// Arguments of `config.set`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigSet {
    /// The option.
    pub name: String,
    /// Its value, as on the command line.
    pub value: String,
}

/// Arguments of `ns.create` and `ns.set`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NsChange {
    /// The namespace.
    pub name: String,
    /// The settings to change.
    #[serde(default)]
    pub settings: Settings,
}

/// Arguments of `user.add`. The secret itself stays with the tool that made it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserAdd {
    /// The name.
    pub name: String,
    /// SHA-256 of the secret, in hexadecimal.
    pub secret_sha256: String,
    /// Rights on the cluster: `observe`, `join`, `admin`.
    #[serde(default)]
    pub cluster: Vec<String>,
    /// Rights on namespaces by name, `*` for all: `read`, `write`, `admin`.
    #[serde(default)]
    pub namespaces: BTreeMap<String, Vec<String>>,
    /// How long the secret is valid, in milliseconds; 0: until it is replaced.
    #[serde(default)]
    pub for_ms: u64,
    /// Set by the node that gets the command: the time, in microseconds since 2024.
    #[serde(default)]
    pub added_us: u64,
}

/// Arguments of `cert.rotate`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CertRotate {
    /// Whether nothing is accepted any more that follows from the old secret.
    pub revoke: bool,
}

/// Arguments of `user.rotate`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserRotate {
    /// The user.
    pub name: String,
    /// SHA-256 of the new secret, in hexadecimal.
    pub secret_sha256: String,
    /// How long the old secret stays valid, in milliseconds.
    pub old_for_ms: u64,
    /// Set by the node that gets the command: when that is, in microseconds since 2024.
    #[serde(default)]
    pub until_us: u64,
}

/// Arguments of `ring`: one partition, one key, or neither for all partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RingQuery {
    /// Only this partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The partition of this key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The namespace whose replicas are shown; none is `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ns: Option<String>,
}

/// Arguments of `repair`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RepairQuery {
    /// Only the partitions of this namespace; namespaces with as many replicas share them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Whether all records are also read and verified.
    pub scrub: bool,
}

pub(crate) fn read<T: DeserializeOwned>(arguments: &str) -> Result<T, ParseError> {
    let arguments = if arguments.trim().is_empty() { "{}" } else { arguments };
    serde_json::from_str(arguments)
        .map_err(|error| ParseError::Arguments(format!("invalid arguments: {error}")))
}

/// Validates the name of a snapshot.
///
/// # Errors
/// The allowed names.
pub fn check_snapshot_name(name: &str) -> Result<(), String> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    if (1..=SNAPSHOT_NAME_SIZE_MAX).contains(&name.len())
        && name.bytes().all(plain)
        && !name.starts_with('.')
    {
        return Ok(());
    }
    Err(format!(
        "invalid snapshot name `{}`: expected 1 to {SNAPSHOT_NAME_SIZE_MAX} letters, digits, `-`, `_` \
         or `.`, not beginning with a dot",
        name.escape_debug()
    ))
}

/// One snapshot, in the reply of `snapshot.list` and `snapshot.create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRow {
    /// Its name.
    pub name: String,
    /// When it was created, in milliseconds of Unix time.
    pub created_unix_ms: u64,
    /// Total size of its files; most share their space with the live data.
    pub bytes: u64,
    /// Its directory, which `--data-dir` can open after the original node is stopped.
    pub path: String,
}

/// The reply of `snapshot.list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotReply {
    /// All snapshots by name.
    pub snapshots: Vec<SnapshotRow>,
}
