//! Arguments of `annulus backup` and `annulus restore`.

use std::path::PathBuf;

use annulus_node::units::{Size, Span};
use clap::{Args, Subcommand};

use super::Server;

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct BackupArguments {
    #[command(subcommand)]
    pub(crate) command: Option<BackupCommand>,
    /// A directory, or the URL of a bucket: s3://, gs://, az://. Credentials come from the environment.
    #[arg(required = true)]
    pub(crate) target: Option<String>,
    /// Encrypt with the key in this file. All backups in a target have the same.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Include users, with their permissions and the hashes of their secrets. Requires `--key-file`.
    #[arg(long, requires = "key_file")]
    pub(crate) users: bool,
    /// Remove this cluster's backups that are older, but never the newest.
    #[arg(long, value_name = "TIME")]
    pub(crate) keep: Option<Span>,
    /// Go on, with a backup as often as this.
    #[arg(long, value_name = "TIME")]
    pub(crate) every: Option<Span>,
    /// Also keep all writes between the backups, so that `restore --at` can stop at any time. Needs `--every`.
    #[arg(long, requires = "every")]
    pub(crate) archive: bool,
    /// Most bytes a second to read from all nodes [default: 32MiB for each].
    #[arg(long, value_name = "SIZE")]
    pub(crate) rate: Option<Size>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// List the backups in a target.
    #[command(after_help = "Example:\n  annulus backup list /mnt/backups")]
    List(StoredBackupArguments),
    /// Read a backup back and compare all checksums.
    #[command(after_help = "Example:\n  annulus backup verify /mnt/backups")]
    Verify(StoredBackupArguments),
    /// Give a target to this cluster, which replaces the one that wrote it. The old backups are kept.
    #[command(after_help = "Example:\n  annulus backup transfer /mnt/backups")]
    Transfer(TransferArguments),
}

#[derive(Debug, Args)]
pub(crate) struct TransferArguments {
    /// Where the backups are.
    pub(crate) target: String,
    /// The key that they were encrypted with.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct StoredBackupArguments {
    /// Where the backups are.
    pub(crate) target: String,
    /// The key that they were encrypted with.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Only this backup [default: all for `list`, the newest for `verify`].
    #[arg(long, value_name = "NAME")]
    pub(crate) backup: Option<String>,
    /// Only backups of the cluster with this ID, as `backup list` shows it.
    #[arg(long, value_name = "ID", conflicts_with = "backup")]
    pub(crate) cluster: Option<String>,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// Where the backups are.
    pub(crate) target: String,
    /// The backup; with --at, the one to begin with [default: the newest that fits].
    #[arg(long, value_name = "NAME")]
    pub(crate) backup: Option<String>,
    /// Restore the state at this time, such as 2026-12-22T13:05:00Z, or `latest`. Requires an archive.
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// Only this namespace, and its new name if it gets one; may be repeated.
    #[arg(long, value_name = "NAME[=NEW]")]
    pub(crate) ns: Vec<String>,
    /// Also restore the backup's users, with their permissions on the restored namespaces. Existing users are not changed.
    #[arg(long)]
    pub(crate) users: bool,
    /// Restore the users but no data, for namespaces that were restored earlier.
    #[arg(long, conflicts_with = "at")]
    pub(crate) users_only: bool,
    /// The key that the backup was encrypted with.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) server: Server,
}
