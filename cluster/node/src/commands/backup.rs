//! `backup.read` and `backup.drop`, and the commands with which earlier releases take snapshots: `backup.begin` and
//! `backup.end`. The current release uses those two only while a node of an earlier one runs, and otherwise `journal.rs`.
//!
//! ```text
//! begin   every node: a snapshot, to which later writes are added; the greatest timestamp of each -> the moment
//! end     every node: nothing newer than the moment is needed, here are the files
//! read    a part of a file
//! drop    the snapshot is removed
//! ```

use serde::{Deserialize, Serialize};

/// Arguments of `backup.begin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupBegin {
    /// As in [`BackupOf`].
    pub node: u32,
    /// As in [`BackupOf`].
    pub name: String,
    /// Whether the snapshot has what the node has so far; else only later writes.
    #[serde(default = "yes")]
    pub tables: bool,
}

fn yes() -> bool {
    true
}

/// Arguments of `backup.drop`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupOf {
    /// The node that is meant: another one refuses.
    pub node: u32,
    /// Name of the backup.
    pub name: String,
}

/// Arguments of `backup.end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupEnd {
    /// As in [`BackupOf`].
    pub node: u32,
    /// As in [`BackupOf`].
    pub name: String,
    /// The greatest timestamp of all replies to `backup.begin`.
    pub moment: u64,
}

/// Arguments of `backup.read`, which is answered by the bytes themselves: fewer at the end of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRead {
    /// As in [`BackupOf`].
    pub node: u32,
    /// As in [`BackupOf`].
    pub name: String,
    /// The shard.
    pub shard: u32,
    /// A file of the reply to `backup.end`.
    pub file: String,
    /// Where to begin.
    pub offset: u64,
    /// Most bytes.
    pub size: u32,
}

/// Most bytes of one `backup.read`.
pub const READ_SIZE_MAX: u32 = 1 << 20;

/// The reply to `backup.begin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupBegun {
    /// The greatest timestamp that this node has used.
    pub moment: u64,
}

/// A file of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    /// Its path in the shard's directory.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// Checksum of the end of a table. A node that was set back to a snapshot gives the same names to other tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<u32>,
}

/// Whether a file of a shard belongs to a backup: a manifest, a segment of the log, a table, or a journal file.
#[doc(hidden)]
pub fn is_file_of_backup(name: &str) -> bool {
    let is_plain =
        |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b));
    match name.split_once('/') {
        None => name.starts_with("MANIFEST-") && is_plain(name),
        Some(("log", file)) => file.ends_with(".log") && is_plain(file),
        Some(("table", file)) => file.ends_with(".sst") && is_plain(file),
        Some((super::JOURNAL_DIR, file)) => file.ends_with(".jnl") && is_plain(file),
        Some(_) => false,
    }
}

/// A shard of the node. Its identity is needed to read the files, whose checksums depend on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupShard {
    /// Its number.
    pub shard: u32,
    /// When its directory was created, in microseconds since 2024. Tables of one directory never change, and their names
    /// are not used again.
    pub created: u64,
    /// All its files.
    pub files: Vec<BackupFile>,
}

/// The reply to `backup.end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEnded {
    /// Id of the cluster, in hex.
    pub cluster: String,
    /// Seed of the key hash.
    pub hash_seed: u64,
    /// The ring was created with `2^partition_bits` partitions.
    pub partition_bits: u32,
    /// Version of the cluster's metadata before and after the files were made: a partition that has moved meanwhile may be
    /// missing in the files of all nodes.
    pub generations: [u64; 2],
    /// All shards.
    pub shards: Vec<BackupShard>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tables_logs_and_manifests_can_be_read() {
        for name in ["MANIFEST-0000000001", "log/0000000001.log", "table/0000000012.sst"] {
            assert!(is_file_of_backup(name), "{name}");
        }
        for name in [
            "IDENTITY",
            "../SECRET",
            "MANIFEST-/../../SECRET",
            "log/../../SECRET.log",
            "table/x/y.sst",
            "table/",
            "/etc/passwd",
            "",
        ] {
            assert!(!is_file_of_backup(name), "{name}");
        }
    }
}
