//! `compact` and `compact.status`: starts a compaction on every shard of this node, and reports its progress.
//!
//! Invariant: a reply covers all shards, or is an error.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use annulus_node::commands::{CompactReply, CompactRequest};
use annulus_node::metadata::namespaces::Refusal;
use futures_channel::mpsc;
use futures_util::StreamExt as _;
use serde_json::json;

use crate::node::requests::on_a_thread;
use crate::node::{Node, NodeIdentity, ShardRequest};
use crate::service_error::ServiceError;

/// Starts a compaction.
pub(crate) async fn start(
    node: &Node,
    identity: &NodeIdentity,
    request: &CompactRequest,
) -> Result<Vec<u8>, ServiceError> {
    let schema = node.schema();
    let id_of = |name: &String| {
        let missing = || Refusal::NotFound(name.escape_debug().to_string());
        schema.by_name(name).map(|namespace| namespace.id).ok_or_else(missing)
    };
    let only = request.namespace.as_ref().map(id_of).transpose()?;
    // A running compaction starts over, but keeps its `before_bytes`.
    if !progress(node, identity).await?.running {
        node.snapshot_bytes_before_compaction.store(snapshot_bytes(node).await?, Relaxed);
    }
    if node.send_to_all(|_| ShardRequest::Compact(only)) < identity.shard_count as usize {
        return Err(ServiceError::ShardNotServing);
    }
    status(node, identity).await
}

/// Reports the progress of the latest compaction.
pub(crate) async fn status(node: &Node, identity: &NodeIdentity) -> Result<Vec<u8>, ServiceError> {
    let mut reply = progress(node, identity).await?;
    let before = node.snapshot_bytes_before_compaction.load(Relaxed);
    reply.snapshot_bytes = snapshot_bytes(node).await?.saturating_sub(before);
    reply.freed_bytes = reply.freed_bytes.saturating_sub(reply.snapshot_bytes);
    Ok(json!(reply).to_string().into())
}

async fn progress(node: &Node, identity: &NodeIdentity) -> Result<CompactReply, ServiceError> {
    let (reply, replies) = mpsc::unbounded();
    let reached = node.send_to_all(|_| ShardRequest::CompactionProgress(reply.clone()));
    drop(reply);
    let shards: Vec<_> = replies.take(reached).collect().await;
    if shards.len() < identity.shard_count as usize {
        return Err(ServiceError::ShardNotServing);
    }
    Ok(CompactReply::of_shards(identity.node.0, &shards))
}

async fn snapshot_bytes(node: &Node) -> Result<u64, ServiceError> {
    let dirs = crate::snapshots::dirs_of(node);
    on_a_thread(move || Ok(dirs.iter().map(|dir| size_of_tables_only_in(dir)).sum())).await
}

/// The size of the tables that have all their hard links below a directory. Skips what is deleted meanwhile.
fn size_of_tables_only_in(root: &Path) -> u64 {
    let (mut bytes, mut dirs, mut links) = (0, vec![root.to_owned()], BTreeMap::new());
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            if file.is_dir() {
                dirs.push(entry.path());
            } else if dir.ends_with("table") {
                let found = links.entry(file.ino()).and_modify(|count| *count += 1).or_insert(1);
                if *found == file.nlink() {
                    // A table may have holes. Blocks have 512 bytes.
                    bytes += file.len().min(file.blocks() * 512);
                }
            }
        }
    }
    bytes
}
