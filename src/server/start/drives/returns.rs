//! Takes back a shard's directory after a start with another one: an empty successor, or a copy that was not admitted.
//!
//! Invariant: only what that start has recorded about the other directory is forgotten. A directory that has taken part in
//! it keeps its verdict.

use std::path::Path;
use std::{fs, io};

use annulus_config::boots::Boots;
use annulus_node::internal::Provenance;

use crate::error::NodeError;
use crate::layout::BOOT_EPOCH_NAME;
use crate::node::exclusion::{self, Exclusion};
use crate::start::drives::inventory::Inventory;
use crate::start::{first_start, survey};

/// The name of a substitute while it is being deleted.
const DISCARDED_NAME: &str = "substitute.discarded";

/// Deletes the obsolete substitutes. To be called before any metadata changes, because that proves them to be empty.
pub(super) fn discard_substitutes(found: &Inventory<'_>) -> Result<(), NodeError> {
    let delete = |dir: &Path| match fs::remove_dir_all(dir.join(DISCARDED_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(NodeError::file(dir)),
    };
    found.used_dirs().into_iter().try_for_each(delete)?;
    for shard in &found.obsolete {
        assert!(shard.is_substitute, "only empty shards are deleted");
        let (dir, path) = (&found.dirs[shard.location], shard.path(found.dirs));
        let renamed = fs::rename(&path, dir.join(DISCARDED_NAME));
        renamed.and_then(|()| fs::File::open(dir)?.sync_all()).map_err(NodeError::file(&path))?;
        delete(dir)?;
    }
    Ok(())
}

/// Forgets a start with only drives that had been skipped before. Their metadata was outdated, so it was refused.
pub(super) fn forget_refused_start(found: &Inventory<'_>) -> Result<(), NodeError> {
    for dir in found.used_dirs().into_iter().filter(|dir| found.table.has_skipped(dir)) {
        if matches!(Exclusion::load(dir)?, Some(Exclusion::Copy(_))) {
            // Without a boot epoch, the drive gets the metadata of the others.
            for name in [BOOT_EPOCH_NAME, exclusion::FILE_NAME] {
                first_start::remove(dir, name).map_err(NodeError::file(dir))?;
            }
        }
    }
    Ok(())
}

/// Corrects the metadata on the primary drive, which must be the newest.
pub(super) fn take_back(found: &Inventory<'_>, primary: &Path) -> Result<(), NodeError> {
    let (Some(before), Some(last_start)) =
        (Boots::load(primary)?, survey::read_boot_epoch(primary)?)
    else {
        return Ok(());
    };
    let (mut boots, mut has_other_shard) = (before.clone(), false);
    for shard in found.shards.iter().flatten().filter(|_| !found.table.shards.is_empty()) {
        let (number, lineage) = (shard.identity.shard, found.lineage_of(shard));
        if lineage.provenance(shard.directory) == Provenance::Returned {
            tracing::warn!(
                shard = number,
                "a missing shard has returned; its empty successor is no longer used"
            );
            boots.forget(number);
        } else if shard.directory.boot_epoch < last_start {
            boots.reopen_last(number);
            has_other_shard = true;
        }
    }
    if boots != before {
        boots.save(primary)?;
    }
    if has_other_shard && matches!(Exclusion::load(primary)?, Some(Exclusion::Copy(_))) {
        for dir in found.used_dirs().into_iter().chain([primary]) {
            first_start::remove(dir, exclusion::FILE_NAME).map_err(NodeError::file(dir))?;
        }
    }
    Ok(())
}
