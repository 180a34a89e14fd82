//! Work that an admin command hands to the shards or to another thread.

use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_admin::Source as _;
use annulus_backup::recorder::{Rotated, ShardReport};
use annulus_engine::model::Timestamp;
use annulus_engine::shard::JournalFile;
use futures_channel::oneshot;

use crate::node::{FilesStep, Node, ShardRequest};
use crate::service_error::ServiceError;

/// The body of the reply to an admin command.
pub(crate) type Reply = Result<Vec<u8>, ServiceError>;

pub(crate) type Responder<T> = oneshot::Sender<Result<T, ServiceError>>;

/// A request to the recorder of one shard.
pub(crate) enum RecorderRequest {
    Rotate {
        dir: PathBuf,
        sequence: u64,
        pause: Duration,
        reply: Responder<Rotated>,
    },
    /// The journals from `first` to `last`. The reply also has the creation time of the shard.
    Collect {
        first: u64,
        last: u64,
        reply: Responder<(u64, ShardReport, Vec<JournalFile>)>,
    },
    Discard {
        sequence: u64,
        reply: Responder<()>,
    },
    Stop {
        reply: Responder<()>,
    },
}

/// Takes a step of a snapshot in every shard, whose directory is inside this one. Returns the greatest timestamp that
/// each has used.
pub(crate) async fn request_files(
    node: &Node,
    step: FilesStep,
    dir: &Path,
) -> Result<Vec<Timestamp>, ServiceError> {
    let (mut replies, shards) = (Vec::new(), node.shard_count());
    let shard_count = node.send_to_all(|shard| {
        let (reply, replied) = oneshot::channel();
        replies.push(replied);
        ShardRequest::Files(step, node.shard_dir_in(dir, shard), reply)
    });
    if shard_count < shards {
        return Err(ServiceError::ShardNotServing);
    }
    // After a failure the caller deletes the directory, so all shards must have stopped writing to it.
    let replies = futures_util::future::join_all(replies).await;
    replies.into_iter().map(|reply| reply.map_err(|_| ServiceError::ShardStopped)?).collect()
}

/// Runs blocking work on a thread of its own, so that the shard continues.
pub(crate) async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ServiceError> + Send + 'static,
) -> Result<T, ServiceError> {
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name("annulus-node".into()).spawn(move || {
        // The receiver may be gone; the work is done all the same.
        let _ = sender.send(work());
    });
    thread?;
    receiver.await.map_err(|_| ServiceError::WorkerEnded)?
}
