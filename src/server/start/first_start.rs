//! Keeps a failed first start from fixing the number of shards, or from leaving a cluster that prevents a join.
//!
//! A start that creates the shards first copies its boot epoch into the file `STARTING`. It removes that file durably
//! after every shard has opened, and no shard serves a client or a node before.
//!
//! Invariant: while `STARTING` equals `LIFE`, the shards contain nothing. Every release raises `LIFE` before it serves,
//! so this also holds after a start by a release that does not know `STARTING`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use annulus_config::cluster_key::SECRET_NAME;
use annulus_config::durable;
use annulus_engine::identity;

use crate::error::NodeError;
use crate::layout::{BOOT_EPOCH_NAME, dir_name};
use crate::node::drives::Drive;
use crate::node::{Node, drive_table, replacement};
use crate::start::directory;

pub(super) const FILE_NAME: &str = "STARTING";

/// Whether the last start created the shards, and ended before they served.
pub(super) fn has_failed(dir: &Path) -> bool {
    let read = |name| fs::read(dir.join(name)).ok();
    read(FILE_NAME).is_some_and(|marked| Some(marked) == read(BOOT_EPOCH_NAME))
}

/// Stores the boot epoch of this start. Durable when it returns, so that no two starts have the same one. The
/// count of a new directory begins at the second in which it is created: a node that has lost its directory
/// has a later boot epoch than any that its peers remember. Returns whether this is a first start.
pub(super) fn write_boot_epoch(dir: &Path, boot_epoch: u64) -> Result<bool, NodeError> {
    let write = |name| {
        durable::replace(dir, name, format!("{boot_epoch}\n").as_bytes(), durable::READABLE)
            .map_err(NodeError::file(&dir.join(name)))
    };
    let is_first =
        has_failed(dir) || directory::shards(dir).map_err(NodeError::file(dir))?.is_empty();
    write(BOOT_EPOCH_NAME)?;
    if is_first {
        write(FILE_NAME)?;
    }
    Ok(is_first)
}

/// Lets the shards serve. To be called when all have opened.
pub(crate) fn complete(node: &Node) -> Result<(), NodeError> {
    if node.is_provisional() {
        for dir in node.drives().iter().map(Drive::dir) {
            remove(dir, FILE_NAME).map_err(NodeError::file(&dir.join(FILE_NAME)))?;
        }
        node.set_provisional(false);
    }
    Ok(())
}

/// Returns the locked directory to the state of a start that was interrupted before it had an identity.
pub(super) fn discard(dir: &Path) -> Result<(), NodeError> {
    assert!(has_failed(dir), "only empty shards are deleted");
    let delete = || {
        // Without the identity, the next start repeats an interrupted deletion.
        remove(&dir.join(dir_name(0)), identity::FILE_NAME)?;
        directory::remove_shards(dir)?;
        remove(dir, SECRET_NAME)?;
        remove(dir, drive_table::FILE_NAME)?;
        remove(dir, replacement::FILE_NAME)?;
        File::open(dir)?.sync_all()
    };
    delete().map_err(NodeError::file(dir))?;
    tracing::info!("the first start did not complete; creating the data directory again");
    Ok(())
}

/// Removes a file durably, if it exists.
pub(super) fn remove(dir: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(dir)?.sync_all()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shards_that_have_never_served_can_be_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let create_shard = || fs::create_dir(dir.join(dir_name(1))).unwrap();
        assert!(!has_failed(dir) && write_boot_epoch(dir, 1).unwrap());
        create_shard();
        assert!(write_boot_epoch(dir, 2).unwrap() && has_failed(dir));
        discard(dir).unwrap();
        assert!(directory::shards(dir).unwrap().is_empty());

        // An earlier release has served, and shard 0 is missing.
        create_shard();
        fs::write(dir.join(BOOT_EPOCH_NAME), "3\n").unwrap();
        assert!(!has_failed(dir));
        assert!(!write_boot_epoch(dir, 4).unwrap() && !has_failed(dir));
    }
}
