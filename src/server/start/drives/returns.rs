//! Takes back a shard's directory after a start with another one: an empty successor, or a copy that was not admitted.
//!
//! Invariant: only what that start has recorded about the other directory is forgotten. A directory that has taken part in
//! it keeps its verdict.

use std::path::Path;

use annulus_config::boots::Boots;
use annulus_node::internal::Provenance;

use crate::error::NodeError;
use crate::node::exclusion::{self, Exclusion};
use crate::start::drives::inventory::Inventory;
use crate::start::{first_start, survey};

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
