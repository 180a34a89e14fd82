//! The reply of a node to the steps `collect` and `finish` of `backup.journal`.

use annulus_node::commands::BackupFile;
use serde::{Deserialize, Serialize};

use super::recorder::ShardReport;

/// The files that a node has ready, and what is needed to read them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Collected {
    /// ID of the cluster, in hex.
    pub cluster: String,
    pub hash_seed: u64,
    /// The ring was created with `2^partition_bits` partitions.
    pub partition_bits: u32,
    /// By shard.
    pub shards: Vec<CollectedShard>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CollectedShard {
    /// As in [`annulus_node::commands::BackupShard`].
    pub created: u64,
    pub report: ShardReport,
    pub files: Vec<BackupFile>,
}
