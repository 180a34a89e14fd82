//! The arguments of `backup.upload`, with which a node stores its files of a backup in its own `backup` target.
//!
//! ```text
//! prove -> transfer from offset 0 -> transfer from the offset in the reply -> ... -> the file's checksum
//! ```
//!
//! Invariant: no request names a target or contains a key.

use serde::{Deserialize, Serialize};

/// Arguments of `backup.upload`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadRequest {
    /// The node that the request is meant for; any other node refuses it.
    pub node: u32,
    /// Name of the series, as in `backup.journal`.
    pub name: String,
    /// What to do.
    #[serde(flatten)]
    pub step: UploadStep,
}

/// A step of `backup.upload`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "lowercase")]
pub enum UploadStep {
    /// Ends the transfers of other series, and writes an object that the sender reads back.
    Prove {
        /// The number in the sender's lock. The node refuses unless its own target has this lock.
        lock: u64,
        /// Names the object.
        token: u64,
    },
    /// Begins or continues a transfer. The reply waits a few seconds for progress.
    Transfer {
        /// What to transfer.
        transfer: FileTransfer,
        /// The bytes that the node has reported as done.
        offset: u64,
        /// How many bytes the node may read from there on.
        size: u32,
    },
}

/// A file of the node, and its object in the target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileTransfer {
    /// What the node does with the object.
    pub action: TransferAction,
    /// The shard of the file.
    pub shard: u32,
    /// The name of the file, as in `backup.read`.
    pub file: String,
    /// The size of the file in bytes.
    pub size: u64,
    /// The path of the object below the target.
    pub object: String,
    /// The checksum that earlier backups have recorded. The transfer fails if the bytes have another one.
    pub crc32c: Option<u32>,
}

/// The direction of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TransferAction {
    /// Stores the file as the object.
    Store,
    /// Reads the object back.
    Check,
}
