//! `compact` and `compact.status`: starts a compaction on every shard of this node, and reports its progress.
//!
//! Invariant: a reply covers all shards, or is an error.

use annulus_node::commands::{CompactReply, CompactRequest};
use annulus_node::metadata::namespaces::Refusal;
use futures_channel::mpsc;
use futures_util::StreamExt as _;
use serde_json::json;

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
    if node.send_to_all(|_| ShardRequest::Compact(only)) < identity.shard_count as usize {
        return Err(ServiceError::ShardNotServing);
    }
    status(node, identity).await
}

/// Reports the progress of the latest compaction.
pub(crate) async fn status(node: &Node, identity: &NodeIdentity) -> Result<Vec<u8>, ServiceError> {
    let (reply, replies) = mpsc::unbounded();
    let reached = node.send_to_all(|_| ShardRequest::CompactionProgress(reply.clone()));
    drop(reply);
    let shards: Vec<_> = replies.take(reached).collect().await;
    if shards.len() < identity.shard_count as usize {
        return Err(ServiceError::ShardNotServing);
    }
    Ok(json!(CompactReply::of_shards(identity.node.0, &shards)).to_string().into())
}
