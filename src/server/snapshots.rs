//! The commands for an operator's snapshots. A snapshot has one *part* on each drive, with the shards of that drive.
//!
//! Invariant: each part has the drive table, so a part alone never opens as if it were complete.

pub(crate) mod linked;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use annulus_config::cluster_key::SECRET_NAME;
use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_node::commands::{SnapshotReply, SnapshotRow};
use serde_json::json;

use crate::layout::{BACKUP_PREFIX, SNAPSHOT_DIR, dir_name};
use crate::node::drive_table::DriveTable;
use crate::node::requests::{Reply, on_a_thread, request_files};
use crate::node::{FilesStep, Node};
use crate::service_error::ServiceError;
use crate::snapshots::linked::{SnapshotPaths, remove_tree};
use crate::stalls::unless_stalled;

pub(crate) async fn create(
    node: &Node,
    disk: &RingDisk,
    runtime: &ShardRuntime,
    name: &str,
) -> Reply {
    node.require_all_drives()?;
    let parts = node.drives().iter().map(|drive| drive.dir().join(SNAPSHOT_DIR).join(name));
    let parts: Vec<PathBuf> = parts.collect();
    let (created, paths) = (parts.clone(), paths_of(node, &parts[0]));
    on_a_thread(move || {
        if created.iter().any(|part| part.exists())
            || paths.iter().any(SnapshotPaths::is_among_tables)
        {
            return Err(ServiceError::SnapshotExists);
        }
        Ok(create_part(&created[0])?)
    })
    .await?;
    let drives = Vec::from_iter(node.drives());
    if let Err(error) = unless_stalled(node, runtime, &drives, fill(node, disk, &parts)).await {
        let _ = remove(node, &parts[0]).await;
        return Err(error);
    }
    let row = on_a_thread(move || Ok(row_of(&parts)?)).await?;
    Ok(json!(row).to_string().into())
}

pub(crate) async fn list(node: &Node) -> Reply {
    let (dirs, shard_count) = (dirs_of(node), node.health().len());
    let tables = Vec::from_iter(working_shards(node).map(|it| linked::table_dir(node, it)));
    on_a_thread(move || {
        let (mut snapshots, mut incomplete) = (Vec::new(), Vec::new());
        for parts in parts_in(&dirs)? {
            let row = row_of(&parts)?;
            incomplete.extend(lacks_shards(&parts, shard_count).then(|| row.name.clone()));
            snapshots.push(row);
        }
        // These remain if the directory of a snapshot was deleted or moved by hand.
        let mut remains: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for (name, path) in tables.iter().flat_map(|it| linked::list(it)) {
            if !name.starts_with(BACKUP_PREFIX) && snapshots.iter().all(|it| it.name != name) {
                remains.entry(name).or_default().push(path);
            }
        }
        for (name, paths) in remains {
            incomplete.push(name.clone());
            snapshots.push(SnapshotRow { name, ..row_of(&paths)? });
        }
        let mut reply = json!(SnapshotReply { snapshots });
        if !incomplete.is_empty() {
            reply["incomplete"] = json!(incomplete);
        }
        Ok(reply.to_string())
    })
    .await
    .map(Into::into)
}

pub(crate) async fn delete(node: &Node, name: &str) -> Reply {
    match remove(node, &node.config().data_dir.join(SNAPSHOT_DIR).join(name)).await? {
        true => Ok(json!({ "deleted": name }).to_string().into()),
        false => Err(ServiceError::NoSnapshot(name.to_owned())),
    }
}

/// Creates a part and the directory that contains it, but never the directory of a drive that has vanished. The node
/// would take that for another mount, and exit.
pub(crate) fn create_part(part: &Path) -> io::Result<()> {
    part.parent().into_iter().chain([part]).try_for_each(ensure_dir)
}

/// Creates a directory unless it exists. Its parent must exist.
pub(crate) fn ensure_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir(dir).or_else(|error| if dir.is_dir() { Ok(()) } else { Err(error) })
}

/// The directory of the snapshots on each working drive.
pub(crate) fn dirs_of(node: &Node) -> Vec<PathBuf> {
    node.on_each_drive(&node.config().data_dir.join(SNAPSHOT_DIR))
}

/// Deletes the parts of the snapshot that has the directory `dir` on the primary drive. Returns whether there were any.
pub(crate) async fn remove(node: &Node, dir: &Path) -> Result<bool, ServiceError> {
    let (mut parts, mut paths) = (node.on_each_drive(dir), paths_of(node, dir));
    on_a_thread(move || {
        parts.retain(|part| part.is_dir());
        paths.retain(SnapshotPaths::is_among_tables);
        let removed = paths.iter().try_for_each(SnapshotPaths::remove);
        parts.iter().rev().try_for_each(|part| remove_tree(part)).and(removed)?;
        Ok(!parts.is_empty() || !paths.is_empty())
    })
    .await
}

/// For the shards of the working drives.
fn paths_of(node: &Node, dir: &Path) -> Vec<SnapshotPaths> {
    working_shards(node).map(|shard| SnapshotPaths::new(node, dir, shard)).collect()
}

fn working_shards(node: &Node) -> impl Iterator<Item = usize> {
    let working = node.writable_dirs();
    (0..node.health().len()).filter(move |it| working.contains(&node.drive_of(*it).dir()))
}

async fn fill(node: &Node, disk: &RingDisk, parts: &[PathBuf]) -> Result<(), ServiceError> {
    let (created, paths) = (parts.to_vec(), paths_of(node, &parts[0]));
    on_a_thread(move || {
        created.iter().try_for_each(|part| create_part(part))?;
        Ok(paths.iter().try_for_each(SnapshotPaths::prepare)?)
    })
    .await?;
    let _no_change_meanwhile = node.changing.lock().await;
    request_files(node, FilesStep::Make, &parts[0]).await?;
    for part in parts {
        let (from, to) = (node.config().data_dir.clone(), part.clone());
        on_a_thread(move || {
            DriveTable::load(&from)?.map_or(Ok(()), |table| table.of_snapshot().save(&to))?;
            std::fs::copy(from.join(SECRET_NAME), to.join(SECRET_NAME))
                .map_err(|source| ServiceError::File { path: SECRET_NAME.into(), source })
        })
        .await?;
        node.schema().save(disk, part).await?;
    }
    Ok(())
}

/// The parts of each snapshot, ordered by its name.
fn parts_in(dirs: &[PathBuf]) -> io::Result<Vec<Vec<PathBuf>>> {
    let mut names = BTreeSet::new();
    for dir in dirs {
        let entries = match std::fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            names.insert(entry?.file_name());
        }
    }
    // The directories of running backups come and go, and operators cannot delete them.
    names.retain(|name| !name.to_string_lossy().starts_with(BACKUP_PREFIX));
    let parts_of = |name| dirs.iter().map(|dir| dir.join(name)).filter(|it| it.is_dir()).collect();
    Ok(names.iter().map(parts_of).filter(|parts: &Vec<PathBuf>| !parts.is_empty()).collect())
}

fn lacks_shards(parts: &[PathBuf], shard_count: usize) -> bool {
    (0..shard_count).any(|shard| !parts.iter().any(|it| it.join(dir_name(shard)).is_dir()))
}

/// Its path is the value of `data-dir` that opens the snapshot.
fn row_of(parts: &[PathBuf]) -> io::Result<SnapshotRow> {
    let metadata = std::fs::metadata(&parts[0])?;
    let created =
        metadata.modified().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    Ok(SnapshotRow {
        name: parts[0].file_name().unwrap_or_default().to_string_lossy().into_owned(),
        created_unix_ms: created
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
        bytes: parts.iter().map(|part| size_of_tree(part)).sum::<io::Result<u64>>()?,
        path: parts.iter().map(|part| part.display().to_string()).collect::<Vec<_>>().join(","),
    })
}

fn size_of_tree(root: &Path) -> io::Result<u64> {
    let (mut bytes, mut dirs): (u64, Vec<PathBuf>) = (0, vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            // A shard may be a link.
            if metadata.is_dir() || (dir == root && entry.path().is_dir()) {
                dirs.push(entry.path());
            } else {
                bytes += metadata.len();
            }
        }
    }
    Ok(bytes)
}
