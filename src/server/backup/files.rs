//! Serves the files of this node to a backup, and executes the snapshot commands that earlier releases of
//! `annulus backup` send (`commands/backup.rs`). `journal.rs` executes the current ones.
//!
//! Invariant: only tables, logs, journals and manifests can be read. They contain no secrets.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::identity::Identity;
use annulus_engine::model::Timestamp;
use annulus_node::commands::{
    BackupBegin, BackupBegun, BackupEnd, BackupEnded, BackupOf, BackupRead, BackupShard,
    JOURNAL_DIR, READ_SIZE_MAX, is_file_of_backup,
};
use serde_json::json;

use crate::backup::journal;
use crate::backup::outdated;
use crate::backup::readers;
use crate::backup::snapshots::{directory_of, list_snapshot, renew};
use crate::node::requests::{Reply, on_a_thread, request_files};
use crate::node::{FilesStep, Node};
use crate::service_error::ServiceError;
use crate::snapshots::{ensure_dir, remove};
use crate::stalls::unless_stalled;
use annulus_admin::Source as _;

/// Stops copying writes for a backup, and deletes its directory.
pub(crate) async fn release(node: &Node, name: &str, dir: PathBuf) -> Result<(), ServiceError> {
    if let Some(uploader) = node.uploader.get() {
        uploader.end(name);
    }
    journal::stop(node, name).await?;
    request_files(node, FilesStep::Abandon, &dir).await?;
    remove(node, &dir).await.map(drop)
}

pub(crate) async fn begin_backup(node: &Node, of: &BackupBegin) -> Reply {
    let dir = directory_of(node, of.node, &of.name)?;
    outdated::check_begin(node)?;
    let created = dir.clone();
    on_a_thread(move || {
        ensure_dir(created.parent().unwrap_or(Path::new(".")))?;
        std::fs::create_dir(&created).map_err(ServiceError::Io)
    })
    .await?;
    let step = if of.tables { FilesStep::Begin } else { FilesStep::Follow };
    match request_files(node, step, &dir).await {
        Ok(moments) => {
            let moment = moments.into_iter().max().unwrap_or_default().0;
            Ok(json!(BackupBegun { moment }).to_string().into())
        }
        Err(failure) => {
            // What is left is removed when its lease ends.
            let _ = release(node, &of.name, dir).await;
            Err(failure)
        }
    }
}

pub(crate) async fn end_backup(node: &Node, disk: &RingDisk, end: &BackupEnd) -> Reply {
    let dir = directory_of(node, end.node, &end.name)?;
    let before = node.schema().epoch();
    request_files(node, FilesStep::End(Timestamp(end.moment)), &dir).await?;
    let generations = [before, node.schema().epoch()];
    let (mut shards, mut found) = (Vec::new(), None);
    for shard in 0..node.shard_count() {
        let number = u32::try_from(shard).expect("at most SHARDS_MAX");
        let shard_dir = node.shard_dir_in(&dir, shard);
        let identity = Identity::open(disk, &shard_dir, None).await?;
        let files = list_snapshot(disk, shard_dir).await?;
        shards.push(BackupShard { shard: number, created: identity.created.0, files });
        found = Some(identity);
    }
    let identity = found.ok_or(ServiceError::NoShards)?;
    let ended = BackupEnded {
        cluster: format!("{:032x}", identity.cluster),
        hash_seed: identity.hash_seed,
        partition_bits: identity.partition_bits,
        generations,
        shards,
    };
    Ok(json!(ended).to_string().into())
}

pub(crate) async fn read_backup(node: &Node, runtime: &ShardRuntime, read: &BackupRead) -> Reply {
    if !is_file_of_backup(&read.file) || read.size > READ_SIZE_MAX {
        return Err(ServiceError::NotBackupFile(read.file.clone()));
    }
    let dir = directory_of(node, read.node, &read.name)?;
    let drive = node.drive_of(read.shard as usize);
    let part = node.on_drive(drive, &dir);
    let path = match read.file.starts_with(JOURNAL_DIR) {
        true => part.join(&read.file),
        false => node.shard_dir_in(&dir, read.shard as usize).join(&read.file),
    };
    let (offset, size) = (read.offset, read.size as usize);
    let read = readers::run(move || {
        renew(&part)?;
        let mut bytes = vec![0; size];
        let read = std::fs::File::open(&path).and_then(|file| {
            let mut done = 0;
            while done < size {
                match file.read_at(&mut bytes[done..], offset + done as u64) {
                    Ok(0) => break,
                    Ok(read) => done += read,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(done)
        });
        bytes.truncate(read?);
        Ok(bytes)
    });
    unless_stalled(node, runtime, &[drive], read).await
}

pub(crate) async fn drop_backup(node: &Node, of: &BackupOf) -> Reply {
    let dir = directory_of(node, of.node, &of.name)?;
    release(node, &of.name, dir).await?;
    Ok(json!({ "deleted": of.name }).to_string().into())
}
