//! The reply of a node to the steps `collect` and `finish` of `backup.journal`.

use serde::{Deserialize, Serialize};

use super::recorder::ShardReport;
use crate::commands::BackupFile;

/// The files that a node has ready, and what is needed to read them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Collected {
    /// ID of the cluster, in hex.
    pub(crate) cluster: String,
    pub(crate) hash_seed: u64,
    /// The ring was created with `2^partition_bits` partitions.
    pub(crate) partition_bits: u32,
    /// By shard.
    pub(crate) shards: Vec<CollectedShard>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CollectedShard {
    /// As in [`crate::commands::BackupShard`].
    pub(crate) created: u64,
    pub(crate) report: ShardReport,
    pub(crate) files: Vec<BackupFile>,
}
