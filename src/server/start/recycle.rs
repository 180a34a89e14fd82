//! Empties the data directory of a removed node, so that it joins as a new node, as after a scale-down and a scale-up.
//! The same is done with a cluster of one node that was never used.
//!
//! The contents move into the subdirectory `removed-ID-CREATED`. They are deleted only if the node had handed over all
//! its partitions. A node that was removed by force may have the only copy of some writes.
//!
//! Invariant: the subdirectory has the suffix `.new` until everything has moved, so the next start completes an
//! interrupted move.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use annulus_backup::volume::is_of_volume;
use annulus_config::durable;
use annulus_engine::identity::Identity;
use annulus_node::start::Eligibility;

use crate::error::NodeError;

const PREFIX: &str = "removed-";
/// This file shows that the node has completed its decommissioning.
const DECOMMISSIONED: &str = "DECOMMISSIONED";

/// Whether this entry of a data directory contains the files of a removed node.
pub(crate) fn is_set_aside(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|rest| rest.starts_with(|it: char| it.is_ascii_digit()))
}

/// Records that other nodes have all data of this directory. After a failure the data is merely kept.
pub(crate) fn mark_decommissioned(dir: &Path) {
    if let Err(error) = durable::replace(dir, DECOMMISSIONED, b"", durable::READABLE) {
        tracing::warn!(%error, "cannot mark the data directory as decommissioned");
    }
}

/// Empties the locked directories of the node `found`, which has this eligibility. `dir` is the primary one.
pub(super) fn run(
    dir: &Path,
    dirs: &[PathBuf],
    found: &Identity,
    eligibility: Eligibility,
) -> Result<(), NodeError> {
    let target = dir.join(format!("{PREFIX}{}-{}.new", found.node.0, found.created.0));
    let kept = target.with_extension("");
    fs::create_dir_all(&target).map_err(NodeError::file(&target))?;
    match (set_all_aside(dirs, &target).map_err(NodeError::file(&target))?, eligibility) {
        (true, _) => {
            tracing::info!("deleted the data of a decommissioned node; joining as a new node");
        }
        (false, Eligibility::Removed) => tracing::warn!(
            kept = %kept.display(),
            "this node was removed from its cluster, and joins as a new node; delete its old files unless you \
             need writes that only this node had"
        ),
        (false, _) => tracing::info!(
            kept = %kept.display(),
            "set aside the files of an unused single node, which contain no keys; you can delete them"
        ),
    }
    Ok(())
}

/// Completes a move that an earlier start has begun.
pub(super) fn complete(dirs: &[PathBuf]) -> Result<(), NodeError> {
    for dir in dirs {
        let Some(target) = interrupted(dir).map_err(NodeError::file(dir))? else { continue };
        set_all_aside(dirs, &target).map_err(NodeError::file(&target))?;
        tracing::info!(kept = %target.with_extension("").display(), "set aside the files of a former node");
    }
    Ok(())
}

/// The names in a directory.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

pub(super) fn interrupted(dir: &Path) -> io::Result<Option<PathBuf>> {
    let is_partial = |name: &String| durable::replaced_by(name).is_some_and(is_set_aside);
    Ok(names(dir)?.into_iter().find(is_partial).map(|name| dir.join(name)))
}

/// Moves the node's files on each drive to a directory with the name of `target`. Returns whether all data was deleted.
fn set_all_aside(dirs: &[PathBuf], target: &Path) -> io::Result<bool> {
    let name = target.file_name().unwrap_or_default();
    let mut remaining = Vec::new();
    for dir in dirs {
        if dir.join(name).exists() || names(dir)?.iter().any(|it| it.starts_with("shard-")) {
            // On all drives first, so that the move is completed even if it has ended on some.
            fs::create_dir_all(dir.join(name))?;
            File::open(dir)?.sync_all()?;
            remaining.push(dir);
        }
    }
    remaining.iter().try_fold(true, |all, dir| Ok(set_aside(dir, &dir.join(name))? && all))
}

/// Moves the node's files to `target`. Returns whether its data was deleted.
fn set_aside(dir: &Path, target: &Path) -> io::Result<bool> {
    let sync = |dir: &Path| File::open(dir)?.sync_all();
    for name in names(dir)? {
        let path = dir.join(&name);
        if name != "LOCK" && !is_set_aside(&name) && !is_of_volume(&name, path.is_dir()) {
            fs::rename(path, target.join(name))?;
        }
    }
    sync(target)?;
    let is_handed_over = target.join(DECOMMISSIONED).exists();
    if is_handed_over {
        // Snapshots and the small files remain.
        super::directory::remove_shards(target)?;
    }
    sync(dir)?;
    fs::rename(target, target.with_extension(""))?;
    sync(dir)?;
    Ok(is_handed_over)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_move_is_completed_on_every_drive() {
        let root = tempfile::tempdir().unwrap();
        for name in ["a/removed-4-9/shard-000", "b/shard-001", "c/removed-4-9.new", "c/shard-002"] {
            fs::create_dir_all(root.path().join(name)).unwrap();
        }
        let dirs = ["a", "b", "c"].map(|name| root.path().join(name));
        complete(&dirs).unwrap();
        for (shard, dir) in dirs.iter().enumerate() {
            assert_eq!(names(dir).unwrap(), ["removed-4-9"]);
            assert!(dir.join(format!("removed-4-9/shard-00{shard}")).exists());
        }
    }

    #[test]
    fn interrupted_move_is_completed_and_deletes_only_data_that_was_handed_over() {
        for is_decommissioned in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            for name in ["removed-4-9.new/shard-000", "shard-001", "snapshots", "lost+found"] {
                fs::create_dir_all(dir.join(name)).unwrap();
            }
            fs::write(dir.join("LOCK"), "").unwrap();
            if is_decommissioned {
                mark_decommissioned(dir);
            }
            let target = interrupted(dir).unwrap().unwrap();
            assert_eq!(set_aside(dir, &target).unwrap(), is_decommissioned);
            let sorted = |dir: &Path| {
                let mut names = names(dir).unwrap();
                names.sort();
                names.join(" ")
            };
            assert_eq!(sorted(dir), "LOCK lost+found removed-4-9");
            let kept = if is_decommissioned { DECOMMISSIONED } else { "shard-000 shard-001" };
            assert_eq!(sorted(&dir.join("removed-4-9")), format!("{kept} snapshots"));
            assert_eq!(interrupted(dir).unwrap(), None);
        }
    }
}
