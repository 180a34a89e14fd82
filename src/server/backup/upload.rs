//! Executes `backup.upload` (`commands/upload.rs`): validates a request, and hands it to the backup thread.
//!
//! Invariant: only a table of a backup's snapshot is read, and only that table's own object is written.

use annulus_backup::BackupError;
use annulus_backup::uploader::is_table_of;
use annulus_node::commands::{UploadRequest, UploadStep};
use serde_json::json;

use crate::backup::snapshots::directory_of;
use crate::node::requests::Reply;
use crate::node::{Node, NodeIdentity};
use crate::service_error::ServiceError;

pub(crate) async fn execute(
    node: &Node,
    identity: &NodeIdentity,
    request: &UploadRequest,
) -> Reply {
    let dir = directory_of(node, request.node, &request.name)?;
    node.config().backup.as_ref().ok_or(ServiceError::NoBackupTarget)?;
    let uploader = node.uploader.get().ok_or(ServiceError::Starting)?;
    let reply = match &request.step {
        // Each attempt would block another thread.
        UploadStep::Prove { .. } if node.backups().hang().is_some() => {
            Err(BackupError::Failed("the node's target does not respond".to_owned()))
        }
        UploadStep::Prove { lock, token } => {
            uploader.prove(&request.name, *lock, *token).await.map(|()| json!({}))
        }
        UploadStep::Transfer { transfer, offset, size } => {
            if !is_table_of(transfer, identity.cluster, identity.node.0) {
                return Err(ServiceError::NotBackupFile(transfer.object.clone()));
            }
            let path = node.shard_dir_in(&dir, transfer.shard as usize).join(&transfer.file);
            let progress = uploader
                .advance_checked(&request.name, (identity.cluster, path), transfer, *offset, *size)
                .await;
            progress.map(|progress| json!(progress))
        }
    };
    Ok(reply.map_err(ServiceError::Backup)?.to_string().into())
}
