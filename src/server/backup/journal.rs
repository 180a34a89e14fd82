//! Executes `backup.journal` on all shards of this node (`commands/journal.rs`).
//!
//! Invariant: every shard rotates, whatever the state of its drive; `collection.rs` finds out which journals are
//! complete. A shard that pauses sends nothing between its rotation and the end of the pause.

use std::io;
use std::path::Path;
use std::time::Duration;

use annulus_backup::cluster::monotonic_now;
use annulus_backup::recorder::{Recorder, Rotated, ShardReport, sequence_of_file};
use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::shard::Shard;
use annulus_node::commands::{JOURNAL_DIR, JournalRequest, JournalStep, PAUSE_MS_MAX};
use annulus_node::health::Fault;
use annulus_node::metadata::namespaces::Schema;
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use serde_json::json;

use crate::backup::collection::{Collection, may_be_partial};
use crate::backup::outdated;
use crate::backup::snapshots::{directory_of, renew};
use crate::node::drives::Drive;
use crate::node::requests::{
    EndedJournals, RecorderRequest, Reply, on_a_thread, on_all_recorders, on_shards,
};
use crate::node::{FilesStep, Node, ShardRequest};
use crate::service_error::ServiceError;
use crate::snapshots::linked::SnapshotPaths;
use crate::snapshots::{create_part, ensure_dir, remove};
use crate::stalls::unless_stalled;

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
                let (created_us, (sender, files)) =
                    (shard.identity().created.0, oneshot::channel());
                let collected = recorder.collect(name, first..=last);
                let mut sending = Box::pin(collected.map(|collected| {
                    let _ =
                        sender.send(collected.map(|(_, files)| files).map_err(ServiceError::from));
                }));
                if sending.as_mut().now_or_never().is_none() {
                    runtime.spawn(Class::Foreground, sending);
                }
                let report = recorder.report(name, first..=last).ok();
                let _ = reply.send(Ok(EndedJournals { created_us, report, files }));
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
            json!(rotate(node, runtime, name, &dir, sequence, pause_ms).await?)
        }
        JournalStep::Snapshot => {
            if !may_be_partial(node) {
                node.require_all_drives()?;
            }
            let drives = node.drives_in_use();
            unless_stalled(node, runtime, &drives, create_snapshot(node, &drives, &dir)).await?;
            json!({})
        }
        JournalStep::Collect { sequence } => {
            let collected =
                Collection::of_journals(node, runtime, name, sequence..=sequence).await?;
            // While the journal counts a lost node as a holder, the loss of one more would leave a gap.
            let progress = node.backups().progress;
            let has_lost_holder = collected
                .reports()
                .flat_map(ShardReport::holders)
                .any(|holder| node.has_lost_member(holder))
                || collected.reports().any(|it| progress.may_peers_lag(it.began_us));
            let is_recording = collected.is_recorded_by_all();
            let offer = collected.into_offer(node)?;
            node.update_backups(|health| match has_lost_holder {
                true => health.progress.lost_holder_seen = Some(monotonic_now()),
                false if is_recording => health.progress.note_collected(name, sequence),
                false => {}
            });
            json!(offer)
        }
        JournalStep::Finish { sequence } => {
            let mut collected = Collection::of_journals(node, runtime, name, 1..=sequence).await?;
            stop(node, name).await?;
            collected.add_snapshot(node, disk, &dir).await;
            json!(collected.into_offer(node)?)
        }
        JournalStep::Discard { sequence } => {
            node.update_backups(|health| health.progress.note_stored(name, sequence));
            on_all_recorders(node, name, |_, reply| RecorderRequest::Discard { sequence, reply })
                .await?;
            on_drives(node, runtime, &dir, move |part| delete_files(part, sequence)).await?;
            json!({})
        }
        JournalStep::Renew => {
            outdated::note_report(node, name);
            let exists = on_drives(node, runtime, &dir, renew).await.is_ok();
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
    on_all_recorders(node, name, |_, reply| RecorderRequest::Stop { reply }).await.map(drop)
}

/// A backup that fails on another node is released at once, while the shards of this one may still be adding files.
async fn create_snapshot(node: &Node, drives: &[&Drive], dir: &Path) -> Result<(), ServiceError> {
    let has_journals = || {
        let parts = node.on_each_drive(&dir.join(JOURNAL_DIR));
        on_a_thread(move || Ok(parts.iter().any(|part| part.exists())))
    };
    let had_journals = has_journals().await?;
    let created = join_all(drives.iter().map(|drive| snapshot_drive(node, drive, dir))).await;
    if had_journals && !has_journals().await? {
        remove(node, dir).await?;
        return Err(ServiceError::BackupCancelled);
    }
    created.into_iter().collect()
}

/// A drive that is too full keeps no snapshot, so that its shards count as missing.
async fn snapshot_drive(node: &Node, drive: &Drive, dir: &Path) -> Result<(), ServiceError> {
    // The replacement for a shard of a failed drive is empty.
    let is_lost = |shard: &usize| {
        node.health()[*shard].faults().contains(Fault::DiskFailed) && may_be_partial(node)
    };
    let shards = || drive.shards.iter().map(|it| *it as usize).filter(|it| !is_lost(it));
    let paths = Vec::from_iter(shards().map(|shard| SnapshotPaths::new(node, dir, shard)));
    let paths = on_a_thread(move || {
        Ok(paths.iter().try_for_each(SnapshotPaths::prepare).map(|()| paths)?)
    })
    .await?;
    let request =
        |shard, reply| ShardRequest::Files(FilesStep::Make, node.shard_dir_in(dir, shard), reply);
    let Err(error) = on_shards(node, shards(), request).await else { return Ok(()) };
    if !may_be_partial(node) || !node.is_full(drive) {
        return Err(error);
    }
    on_a_thread(move || Ok(paths.iter().try_for_each(SnapshotPaths::remove)?)).await
}

async fn rotate(
    node: &Node,
    runtime: &ShardRuntime,
    name: &str,
    dir: &Path,
    sequence: u64,
    pause_ms: u32,
) -> Result<Rotated, ServiceError> {
    if pause_ms > PAUSE_MS_MAX {
        return Err(ServiceError::InvalidPause { pause_ms });
    }
    let (journals, pause) = (dir.join(JOURNAL_DIR), Duration::from_millis(pause_ms.into()));
    let created = on_drives(node, runtime, dir, create_journal_dir);
    let rotated = on_all_recorders(node, name, |shard, reply| {
        let dir = node.on_drive(node.drive_of(shard), &journals);
        RecorderRequest::Rotate { dir, sequence, pause, reply }
    });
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

/// Creates the directory of the journals in a part, and renews its lease.
pub(super) fn create_journal_dir(part: &Path) -> io::Result<()> {
    create_part(part)?;
    ensure_dir(&part.join(JOURNAL_DIR))?;
    renew(part)
}

/// Runs blocking work on the part of `dir` on each drive in use. It fails only if it fails on all of them.
async fn on_drives(
    node: &Node,
    runtime: &ShardRuntime,
    dir: &Path,
    work: impl Fn(&Path) -> io::Result<()> + Copy + Send + 'static,
) -> Result<(), ServiceError> {
    let results = join_all(node.drives_in_use().into_iter().map(async |drive| {
        let path = node.on_drive(drive, dir);
        let work =
            on_a_thread(move || work(&path).map_err(|source| ServiceError::File { path, source }));
        unless_stalled(node, runtime, &[drive], work).await
    }));
    results.await.into_iter().reduce(Result::or).unwrap_or(Err(ServiceError::Starting))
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
