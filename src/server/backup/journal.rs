//! Executes `backup.journal` on all shards of this node (`commands/journal.rs`).
//!
//! Invariant: a step succeeds only if it succeeds on every shard. A shard that pauses sends nothing
//! between its rotation and the end of the pause.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_backup::cluster::monotonic_now;
use annulus_backup::recorder::{Recorder, Rotated, ShardReport, sequence_of_file};
use annulus_backup::reply::{Collected, CollectedShard};
use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::shard::{JournalFile, Shard};
use annulus_node::commands::{BackupFile, JOURNAL_DIR, JournalRequest, JournalStep, PAUSE_MS_MAX};
use annulus_node::metadata::namespaces::Schema;
use futures_channel::oneshot;
use futures_util::future::join;
use serde_json::json;

use crate::backup::outdated;
use crate::backup::snapshots::{directory_of, list_snapshot, renew};
use crate::node::requests::{RecorderRequest, Reply, Responder, on_a_thread, request_files};
use crate::node::{FilesStep, Node, ShardRequest};
use crate::service_error::ServiceError;
use crate::stalls::unless_stalled;
use annulus_admin::Source as _;

impl RecorderRequest {
    /// Runs on the shard's thread. The requester may have timed out, so replies can fail.
    pub(crate) fn execute(
        self,
        name: &str,
        recorder: &mut Recorder<RingDisk, ShardRuntime>,
        (shard, schema): (&Shard<RingDisk, ShardRuntime>, &Schema),
        runtime: &ShardRuntime,
    ) {
        match self {
            RecorderRequest::Rotate { dir, sequence, pause, reply } => {
                let rotated = recorder.rotate(shard, schema, (name, &dir), sequence);
                #[expect(
                    clippy::disallowed_methods,
                    reason = "no write may be acknowledged meanwhile"
                )]
                std::thread::sleep(pause);
                let _ = reply.send(rotated.map_err(ServiceError::from));
            }
            RecorderRequest::Collect { first, last, reply } => {
                let (collected, created) =
                    (recorder.collect(name, first..=last), shard.identity().created.0);
                runtime.spawn(Class::Foreground, async move {
                    let collected = collected.await.map(|(report, files)| (created, report, files));
                    let _ = reply.send(collected.map_err(ServiceError::from));
                });
            }
            RecorderRequest::Discard { sequence, reply } => {
                recorder.discard(name, sequence);
                let _ = reply.send(Ok(()));
            }
            RecorderRequest::Stop { reply } => {
                recorder.stop(name);
                let _ = reply.send(Ok(()));
            }
        }
    }
}

/// Executes a step for the whole node.
pub(crate) async fn execute(
    node: &Node,
    disk: &RingDisk,
    runtime: &ShardRuntime,
    request: &JournalRequest,
) -> Reply {
    let name = request.name.as_str();
    let dir = directory_of(node, request.node, name)?;
    let reply = match request.step {
        JournalStep::Rotate { sequence, pause_ms } => {
            json!(rotate(node, name, dir, sequence, pause_ms).await?)
        }
        JournalStep::Snapshot => {
            unless_stalled(node, runtime, node.drives(), create_snapshot(node, &dir)).await?;
            json!({})
        }
        JournalStep::Collect { sequence } => {
            let collected = collect(node, name, sequence, sequence).await?;
            // While the journal counts a lost node as a holder, the loss of one more would leave a gap.
            let mut holders = collected.shards.iter().flat_map(|shard| shard.report.holders());
            let progress = node.backups().progress;
            let has_lost_holder = holders.any(|holder| node.has_lost_member(holder))
                || collected.shards.iter().any(|it| progress.may_peers_lag(it.report.began_us));
            node.update_backups(|health| match has_lost_holder {
                true => health.progress.lost_holder_seen = Some(monotonic_now()),
                false => health.progress.note_collected(name, sequence),
            });
            json!(collected)
        }
        JournalStep::Finish { sequence } => {
            let mut collected = collect(node, name, 1, sequence).await?;
            stop(node, name).await?;
            for (index, shard) in collected.shards.iter_mut().enumerate() {
                shard.files.extend(list_snapshot(disk, node.shard_dir_in(&dir, index)).await?);
            }
            json!(collected)
        }
        JournalStep::Discard { sequence } => {
            node.update_backups(|health| health.progress.note_stored(name, sequence));
            on_all_shards(node, name, |reply| RecorderRequest::Discard { sequence, reply }).await?;
            on_a_thread(move || delete_files(&dir, sequence).map_err(ServiceError::Io)).await?;
            json!({})
        }
        JournalStep::Renew => {
            outdated::note_report(node, name);
            let exists = on_a_thread(move || Ok(renew(&dir).is_ok())).await?;
            json!({ "exists": exists })
        }
    };
    Ok(reply.to_string().into())
}

/// Call when a shard replaces this schema.
pub(crate) fn note_replaced_schema(node: &Node, runtime: &ShardRuntime, replaced: &Schema) {
    let layouts = replaced.map().into_iter().flat_map(|map| &map.layouts);
    if layouts.flat_map(|layout| &layout.carriers).any(|(id, _)| node.has_lost_member(id.0)) {
        node.update_backups(|health| health.progress.lost_holder_until_us = Some(runtime.wall().0));
    }
}

/// Stops a series on all shards.
pub(crate) async fn stop(node: &Node, name: &str) -> Result<(), ServiceError> {
    on_all_shards(node, name, |reply| RecorderRequest::Stop { reply }).await.map(drop)
}

/// A backup that fails on another node is released at once, while the shards of this one may still be adding files.
async fn create_snapshot(node: &Node, dir: &Path) -> Result<(), ServiceError> {
    node.require_all_drives()?;
    let has_journals = || {
        let journals = dir.join(JOURNAL_DIR);
        on_a_thread(move || Ok(journals.exists()))
    };
    let had_journals = has_journals().await?;
    let created = request_files(node, FilesStep::Make, dir).await;
    if had_journals && !has_journals().await? {
        crate::snapshots::remove(node, dir).await?;
        return Err(ServiceError::BackupCancelled);
    }
    created.map(drop)
}

async fn rotate(
    node: &Node,
    name: &str,
    dir: PathBuf,
    sequence: u64,
    pause_ms: u32,
) -> Result<Rotated, ServiceError> {
    if pause_ms > PAUSE_MS_MAX {
        return Err(ServiceError::InvalidPause { pause_ms });
    }
    let (journals, pause) = (dir.join(JOURNAL_DIR), Duration::from_millis(pause_ms.into()));
    let created = on_a_thread(move || {
        let created = std::fs::create_dir_all(dir.join(JOURNAL_DIR)).and_then(|()| renew(&dir));
        created.map_err(|source| ServiceError::File { path: dir, source })
    });
    let request = |reply| RecorderRequest::Rotate { dir: journals.clone(), sequence, pause, reply };
    let rotated = on_all_shards(node, name, request);
    // A series that pauses has its directory already, and the shards must start without delay.
    let (rotated, created) = match pause.is_zero() {
        true => {
            created.await?;
            (rotated.await, Ok(()))
        }
        false => join(rotated, created).await,
    };
    let rotated = created.and(rotated)?;
    let moment = rotated.iter().map(|it| it.moment).max().unwrap_or(0);
    let last = rotated.iter().max_by_key(|it| it.wall_us).ok_or(ServiceError::NoJournals)?;
    let mut rotated = *last;
    rotated.moment = moment;
    Ok(rotated)
}

async fn collect(
    node: &Node,
    name: &str,
    first: u64,
    last: u64,
) -> Result<Collected, ServiceError> {
    let identity = node.identity().ok_or(ServiceError::Starting)?;
    let request = |reply| RecorderRequest::Collect { first, last, reply };
    let file = |file: JournalFile| BackupFile {
        name: format!("{JOURNAL_DIR}/{}", file.name),
        size: file.size,
        mark: None,
    };
    let shard = |(created, report, files): (u64, ShardReport, Vec<JournalFile>)| {
        CollectedShard::new(created, report, files.into_iter().map(file).collect())
    };
    let shards = on_all_shards(node, name, request).await?.into_iter().map(shard).collect();
    Ok(Collected::new(identity.cluster, identity.hash_seed, identity.partition_bits, shards))
}

async fn on_all_shards<T>(
    node: &Node,
    name: &str,
    request: impl Fn(Responder<T>) -> RecorderRequest,
) -> Result<Vec<T>, ServiceError> {
    let mut receivers = Vec::new();
    let reached = node.send_to_all(|_| {
        let (reply, receiver) = oneshot::channel();
        receivers.push(receiver);
        ShardRequest::Recorder(name.to_owned(), request(reply))
    });
    if reached < node.shard_count() {
        return Err(ServiceError::ShardNotServing);
    }
    let mut replies = Vec::new();
    for receiver in receivers {
        replies.push(receiver.await.map_err(|_| ServiceError::ShardStopped)??);
    }
    Ok(replies)
}

/// Deletes the files of the journals up to `sequence`.
fn delete_files(dir: &Path, sequence: u64) -> io::Result<()> {
    for entry in std::fs::read_dir(dir.join(JOURNAL_DIR))? {
        let entry = entry?;
        if sequence_of_file(&entry.file_name().to_string_lossy()).is_some_and(|it| it <= sequence) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
