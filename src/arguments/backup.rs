//! Arguments of `annulus backup` and `annulus restore`.

use std::path::PathBuf;

use annulus_node::units::{Size, Span};
use clap::{Args, Subcommand};

use crate::common::Server;

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct BackupArguments {
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// A directory, or a bucket URL (s3://, gs:// or az://). Bucket credentials are read from the
    /// environment.
    #[arg(required = true)]
    pub target: Option<String>,
    /// Encrypt the backup with the key in this file. All backups in a target must use the same key.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Include users, with their permissions and the hashes of their secrets. Requires `--key-file`.
    #[arg(long, requires = "key_file")]
    pub users: bool,
    /// Delete this cluster's backups that are older than this. The newest backup is always kept.
    #[arg(long, value_name = "TIME")]
    pub keep: Option<Span>,
    /// Keep running, and create a backup at this interval.
    #[arg(long, value_name = "TIME")]
    pub every: Option<Span>,
    /// Archive all writes between backups, so that `restore --at` can restore to a point in time.
    /// Requires `--every`.
    #[arg(long, requires = "every")]
    pub archive: bool,
    /// Maximum bytes per second to read, in total [default: a separate limit for each node:
    /// 16MiB per shard, at least 32MiB and at most 1GiB].
    #[arg(long, value_name = "SIZE")]
    pub rate: Option<Size>,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// List the backups in a target.
    #[command(after_help = "Example:\n  annulus backup list /mnt/backups")]
    List(StoredBackupArguments),
    /// Read a backup and verify all its checksums.
    #[command(after_help = "Example:\n  annulus backup verify /mnt/backups")]
    Verify(StoredBackupArguments),
    /// Delete a backup, even a damaged one. Files that other backups need are kept.
    #[command(
        after_help = "Example:\n  annulus backup delete /mnt/backups --backup 2026-12-26T07-16-05Z"
    )]
    Delete(DeleteBackupArguments),
    /// Transfer a target from the cluster that wrote it to this cluster. Existing backups are kept.
    #[command(after_help = "Example:\n  annulus backup transfer /mnt/backups")]
    Transfer(TransferArguments),
}

#[derive(Debug, Args)]
pub struct DeleteBackupArguments {
    /// The directory or bucket URL that contains the backups.
    pub target: String,
    /// The backup to delete, as shown by `backup list`.
    #[arg(long, value_name = "NAME")]
    pub backup: String,
    /// File with the encryption key of the backups.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Do not ask for confirmation. The command asks only when it runs on a terminal.
    #[arg(long, short)]
    pub yes: bool,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct TransferArguments {
    /// The directory or bucket URL that contains the backups.
    pub target: String,
    /// File with the encryption key of the backups.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct StoredBackupArguments {
    /// The directory or bucket URL that contains the backups.
    pub target: String,
    /// File with the encryption key of the backups.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Select this backup [default: all for `list`, the newest for `verify`].
    #[arg(long, value_name = "NAME")]
    pub backup: Option<String>,
    /// Select the backups of the cluster with this ID, as shown by `backup list`.
    #[arg(long, value_name = "ID", conflicts_with = "backup")]
    pub cluster: Option<String>,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// The directory or bucket URL that contains the backups.
    pub target: String,
    /// The backup to restore, or with --at the backup to start from [default: the newest suitable
    /// backup].
    #[arg(long, value_name = "NAME")]
    pub backup: Option<String>,
    /// Restore the state at this time, such as 2026-12-22T13:05:00Z, which requires an archive.
    /// `latest` restores to the end of the archive, or the backup alone if there is no archive.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Restore only this namespace, optionally under a new name. Can be repeated.
    #[arg(long, value_name = "NAME[=NEW]")]
    pub ns: Vec<String>,
    /// Also restore the backup's users, with their permissions on the restored namespaces. Existing users are not changed.
    #[arg(long)]
    pub users: bool,
    /// Restore the users but no data, for namespaces that were restored earlier.
    #[arg(long)]
    pub users_only: bool,
    /// File with the encryption key of the backup.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    #[command(flatten)]
    pub server: Server,
}
