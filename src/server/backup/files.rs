//! Serves the files of this node to a backup, and executes the snapshot commands that earlier releases of
//! `annulus backup` send (`commands/backup.rs`). `journal.rs` executes the current ones.
//!
//! Invariant: only tables, logs, journals and manifests can be read. They contain no secrets.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use annulus_engine::disk::Disk as _;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::Identity;
use annulus_engine::model::Timestamp;
use annulus_node::commands::{
    BackupBegin, BackupBegun, BackupEnd, BackupEnded, BackupFile, BackupOf, BackupRead,
    BackupShard, JOURNAL_DIR, READ_SIZE_MAX, check_snapshot_name, is_file_of_backup,
};
use serde_json::json;

use crate::backup::journal;
use crate::backup::leases::renew;
use crate::backup::outdated;
use crate::backup::readers;
use crate::node::{FilesStep, Node};
use crate::service_error::ServiceError;
use crate::services::{Reply, SNAPSHOT_DIR, Services, on_a_thread, request_files};
use crate::thread::dir_name;
use annulus_admin::Source as _;

/// The directories of backups have names that begin with this.
pub(crate) const PREFIX: &str = "backup@";
/// Bytes at the end of a table that have its checksums.
const MARKED_SIZE: usize = 512;
/// Directories of a shard whose files belong to a backup.
const DIRS: [&str; 3] = ["", "log", "table"];

/// The directory of a backup, if the request is meant for this node.
pub(crate) fn directory_of(node: &Node, id: u32, name: &str) -> Result<PathBuf, ServiceError> {
    let own = node.identity().map_or(0, |identity| identity.node.0);
    if own != id {
        return Err(ServiceError::WrongNode { own, wanted: id });
    }
    check_snapshot_name(name).map_err(ServiceError::InvalidSnapshotName)?;
    Ok(node.config().data_dir.join(SNAPSHOT_DIR).join(format!("{PREFIX}{name}")))
}

/// The files of one shard's snapshot in a backup's directory.
pub(crate) async fn list_snapshot(
    disk: &RingDisk,
    dir: &Path,
    shard: usize,
) -> Result<Vec<BackupFile>, ServiceError> {
    let (shard_dir, mut names) = (dir.join(dir_name(shard)), Vec::new());
    for part in DIRS {
        let found = match disk.list(&shard_dir.join(part)).await {
            Err(error) if error.is_not_found() && !part.is_empty() => Vec::new(),
            found => found?,
        };
        let whole = |name| if part.is_empty() { name } else { format!("{part}/{name}") };
        names.extend(found.into_iter().map(whole).filter(|name| is_file_of_backup(name)));
    }
    on_a_thread(move || {
        let files = names.into_iter().map(|name| describe(&shard_dir, name));
        files.collect::<io::Result<_>>().map_err(ServiceError::Io)
    })
    .await
}

/// Stops copying writes for a backup, and deletes its directory.
pub(crate) async fn release(node: &Node, name: &str, dir: PathBuf) -> Result<(), ServiceError> {
    journal::stop(node, name).await?;
    request_files(node, FilesStep::Abandon, &dir).await?;
    on_a_thread(move || match std::fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    })
    .await
}

impl Services {
    pub(crate) async fn begin_backup(&self, of: &BackupBegin) -> Reply {
        let dir = directory_of(&self.node, of.node, &of.name)?;
        outdated::check_begin(&self.node)?;
        let created = dir.clone();
        on_a_thread(move || {
            std::fs::create_dir_all(created.parent().unwrap_or(Path::new(".")))?;
            std::fs::create_dir(&created).map_err(ServiceError::Io)
        })
        .await?;
        let step = if of.tables { FilesStep::Begin } else { FilesStep::Follow };
        match request_files(&self.node, step, &dir).await {
            Ok(moments) => {
                let moment = moments.into_iter().max().unwrap_or_default().0;
                Ok(json!(BackupBegun { moment }).to_string().into())
            }
            Err(failure) => {
                // What is left is removed when its lease ends.
                let _ = release(&self.node, &of.name, dir).await;
                Err(failure)
            }
        }
    }

    pub(crate) async fn end_backup(&self, end: &BackupEnd) -> Reply {
        let dir = directory_of(&self.node, end.node, &end.name)?;
        let before = self.node.schema().generation();
        request_files(&self.node, FilesStep::End(Timestamp(end.moment)), &dir).await?;
        let generations = [before, self.node.schema().generation()];
        let (mut shards, mut found) = (Vec::new(), None);
        for shard in 0..self.node.shard_count() {
            let number = u32::try_from(shard).expect("at most SHARDS_MAX");
            let shard_dir = dir.join(dir_name(shard));
            let identity = Identity::open(&self.disk, &shard_dir, None).await?;
            let files = list_snapshot(&self.disk, &dir, shard).await?;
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

    pub(crate) async fn read_backup(&self, read: &BackupRead) -> Reply {
        if !is_file_of_backup(&read.file) || read.size > READ_SIZE_MAX {
            return Err(ServiceError::NotBackupFile(read.file.clone()));
        }
        let dir = directory_of(&self.node, read.node, &read.name)?;
        let path = match read.file.starts_with(JOURNAL_DIR) {
            true => dir.join(&read.file),
            false => dir.join(dir_name(read.shard as usize)).join(&read.file),
        };
        let (offset, size) = (read.offset, read.size as usize);
        readers::run(move || {
            renew(&dir)?;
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
        })
        .await
    }

    pub(crate) async fn drop_backup(&self, of: &BackupOf) -> Reply {
        let dir = directory_of(&self.node, of.node, &of.name)?;
        release(&self.node, &of.name, dir).await?;
        Ok(json!({ "deleted": of.name }).to_string().into())
    }
}

/// A file in the directory of a shard.
fn describe(dir: &Path, name: String) -> io::Result<BackupFile> {
    let file = std::fs::File::open(dir.join(&name))?;
    let size = file.metadata()?.len();
    let mut end = [0; MARKED_SIZE];
    let mark = match name.starts_with("table/") && size >= MARKED_SIZE as u64 {
        true => {
            file.read_exact_at(&mut end, size - MARKED_SIZE as u64)?;
            Some(crc32c::crc32c(&end))
        }
        false => None,
    };
    Ok(BackupFile { name, size, mark })
}
