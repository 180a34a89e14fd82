//! What the server and the command line share. It is not offered to programs, and may change in any release.

pub mod owner_marker;

/// The file that lists the drives of a node, in each of its data directories.
pub const DRIVE_TABLE_NAME: &str = "DRIVES";

/// The directory of a shard within a data directory.
#[must_use]
pub fn shard_dir_name(shard: usize) -> String {
    format!("shard-{shard:03}")
}
