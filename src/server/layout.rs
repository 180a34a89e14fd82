//! Names in a data directory.

pub(crate) use annulus_config::internal::shard_dir_name as dir_name;

/// File of the boot epoch, as text.
pub(crate) const BOOT_EPOCH_NAME: &str = "LIFE";
/// Directory of the snapshots.
pub(crate) const SNAPSHOT_DIR: &str = "snapshots";
/// The snapshots of backups have names that begin with this.
pub(crate) const BACKUP_PREFIX: &str = "backup@";
