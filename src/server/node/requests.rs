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
    /// The journals from `first` to `last`.
    Collect {
        first: u64,
        last: u64,
        reply: Responder<EndedJournals>,
    },
    Discard {
        sequence: u64,
        reply: Responder<()>,
    },
    Stop {
        reply: Responder<()>,
    },
}

/// What a shard knows about ended journals without waiting for its drive.
pub(crate) struct EndedJournals {
    /// When the shard was created, in microseconds since 2024.
    pub(crate) created_us: u64,
    /// `None` if the shard has not recorded them. `files` then has the error.
    pub(crate) report: Option<ShardReport>,
    /// Already filled unless files are still being written.
    pub(crate) files: oneshot::Receiver<Result<Vec<JournalFile>, ServiceError>>,
}

/// Takes a step of a snapshot in every shard, whose directory is inside this one. Returns the greatest timestamp that
/// each has used.
pub(crate) async fn request_files(
    node: &Node,
    step: FilesStep,
    dir: &Path,
) -> Result<Vec<Timestamp>, ServiceError> {
    let request = |shard, reply| ShardRequest::Files(step, node.shard_dir_in(dir, shard), reply);
    on_shards(node, 0..node.shard_count(), request).await
}

/// Sends a request to the recorder of every shard, for the series of this name.
pub(crate) async fn on_all_recorders<T>(
    node: &Node,
    name: &str,
    request: impl Fn(usize, Responder<T>) -> RecorderRequest,
) -> Result<Vec<T>, ServiceError> {
    let request = |shard, reply| ShardRequest::Recorder(name.to_owned(), request(shard, reply));
    on_shards(node, 0..node.shard_count(), request).await
}

/// Sends a request to each of these shards, and returns their replies in the same order.
pub(crate) async fn on_shards<T>(
    node: &Node,
    shards: impl Iterator<Item = usize>,
    request: impl Fn(usize, Responder<T>) -> ShardRequest,
) -> Result<Vec<T>, ServiceError> {
    let (mut replies, mut are_serving) = (Vec::new(), true);
    for shard in shards {
        let (reply, replied) = oneshot::channel();
        are_serving &= node.send_to_shard(shard, || request(shard, reply));
        replies.push(replied);
    }
    if !are_serving {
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
