//! The reply of a node to the steps `collect` and `finish` of `backup.journal`.

use annulus_node::commands::BackupFile;
use serde::{Deserialize, Serialize};

use super::recorder::ShardReport;

/// The whole reply. Earlier releases cannot parse `Partial`, and so treat the node as missing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Offer {
    Whole(Collected),
    /// The missing shards have reports, but no files.
    Partial {
        partial: Collected,
        missing_shards: Vec<u32>,
        /// Whether one of them is only waiting for its drive.
        is_stalled: bool,
    },
}

/// The files that a node has ready, and what is needed to read them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Collected {
    /// ID of the cluster, in hex.
    pub cluster: String,
    pub hash_seed: u64,
    /// The ring was created with `2^partition_bits` partitions.
    pub partition_bits: u32,
    /// By shard.
    pub shards: Vec<CollectedShard>,
}

impl Collected {
    #[must_use]
    pub fn new(
        cluster: u128,
        hash_seed: u64,
        partition_bits: u32,
        shards: Vec<CollectedShard>,
    ) -> Collected {
        Collected { cluster: format!("{cluster:032x}"), hash_seed, partition_bits, shards }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CollectedShard {
    /// As in [`annulus_node::commands::BackupShard`].
    pub created: u64,
    pub report: ShardReport,
    pub files: Vec<BackupFile>,
}

impl CollectedShard {
    #[must_use]
    pub fn new(created: u64, report: ShardReport, files: Vec<BackupFile>) -> CollectedShard {
        CollectedShard { created, report, files }
    }
}
