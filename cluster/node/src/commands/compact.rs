//! The arguments of `compact`, and the reply of `compact` and `compact.status`.
//!
//! Invariant: a reply that is not running and has no error means that every shard has done everything.

use annulus_engine::shard::CompactionProgress;
use serde::{Deserialize, Serialize};

/// Arguments of `compact`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CompactRequest {
    /// Rewrite only the tables that contain deleted, overwritten or expired records of this namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

/// The progress of a node's latest requested compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CompactReply {
    /// The node.
    pub node: u32,
    /// Whether a shard is still working.
    pub running: bool,
    /// Why a shard has not done everything.
    pub error: Option<String>,
    /// Bytes of tables to examine.
    pub total_bytes: u64,
    /// Bytes of them that are done.
    pub done_bytes: u64,
    /// Size of the tables and logs at the time of the request.
    pub before_bytes: u64,
    /// Their size now, or when the compaction ended.
    pub after_bytes: u64,
    /// The difference without `snapshot_bytes`, or 0 if new writes have added more than was freed.
    pub freed_bytes: u64,
    /// Size of the removed tables that snapshots or running backups keep on the disk.
    #[serde(default)]
    pub snapshot_bytes: u64,
}

impl CompactReply {
    /// The sum over a node's shards. `None` stands for a shard that knows of no request.
    #[must_use]
    pub fn of_shards(node: u32, shards: &[Option<CompactionProgress>]) -> CompactReply {
        let mut reply = CompactReply { node, ..CompactReply::default() };
        for shard in shards {
            let Some(shard) = shard else {
                let what =
                    "the node or one of its shards has restarted; run `annulus compact` again";
                reply.error = Some(what.to_owned());
                continue;
            };
            reply.running |= shard.is_running;
            reply.error = reply.error.or_else(|| shard.error.clone());
            reply.total_bytes += shard.total_bytes;
            reply.done_bytes += shard.done_bytes;
            reply.before_bytes += shard.before_bytes;
            reply.after_bytes += shard.after_bytes;
        }
        reply.freed_bytes = reply.before_bytes.saturating_sub(reply.after_bytes);
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_shard_fails_the_compaction_of_its_node() {
        let mut done = CompactionProgress::default();
        (done.before_bytes, done.after_bytes) = (10, 4);
        let reply = CompactReply::of_shards(1, &[Some(done.clone()), Some(done.clone())]);
        assert_eq!((reply.running, reply.error, reply.freed_bytes), (false, None, 12));
        assert!(CompactReply::of_shards(1, &[None, Some(done)]).error.is_some());
    }
}
