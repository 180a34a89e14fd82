//! Decides whether missing shards are lost, and creates their empty successors.
//!
//! The node keeps its ID, so a successor is a replica of data that it lacks. It recovers like a node of a bootstrap list
//! on a new disk (`annulus_node::lifecycle`), while the other shards keep their data.
//!
//! Invariant: a successor is created only after every drive marks the node as incomplete. It is younger than the lost
//! shard, so it reuses none of that shard's sequence numbers. The next start completes an interrupted replacement.

use std::collections::BTreeMap;
use std::path::Path;

use annulus_config::Config;
use annulus_config::boots::Boots;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::Identity;
use annulus_engine::model::WallMicros;
use annulus_node::internal::{Lineage, Stage};
use annulus_node::metadata::namespaces::Schema;

use crate::error::NodeError;
use crate::layout::dir_name;
use crate::node::Node;
use crate::node::drive_table::{self, DriveLocation, ShardEntry};
use crate::node::replacement;
use crate::node::skipped::SkippedDrive;
use crate::start::directory;
use crate::start::drives::assignment::Volumes;
use crate::start::drives::inventory::{FoundShard, Inventory};
use crate::start::drives::{copies, placeholders};

const ONLY_REPLICA: &str =
    "the node then loses the keys of those shards, because it has no other replica";

/// The location of each shard or its successor. `None` for a shard that a first start has not created yet.
///
/// Without `--accept-loss`, a shard counts as lost only if a new drive has taken the place of its own, and other nodes
/// have all its keys. Any other absence may be a mistake in the mounts or in `data-dir`. The shards of `skipped` drives
/// get substitutes on the drives in use.
pub(super) fn locations(
    found: &Inventory<'_>,
    skipped: &[SkippedDrive],
    config: &Config,
) -> Result<Vec<Option<usize>>, NodeError> {
    let (mut locations, missing) = (found.locations(), missing_shards(found));
    let abandoned = abandoned_substitutes(found, skipped);
    if !abandoned.is_empty() && !config.accept_loss && cluster_schema(found, config).is_none() {
        return Err(refusal(found, &abandoned, ONLY_REPLICA.into()));
    }
    if missing.is_empty() || !found.has_served() {
        return Ok(locations);
    }
    let unreplicated = match cluster_schema(found, config) {
        Some(schema) => schema.iter().find(|it| it.n == 1).map(|it| {
            format!(
                "namespaces with one replica, such as `{}`, then lose the keys of those shards",
                it.name
            )
        }),
        None => Some(ONLY_REPLICA.into()),
    };
    let mut volumes = Volumes::read(found.dirs)?;
    for shard in
        missing.iter().map(|it| *it as usize).filter(|it| home_of(found, skipped, *it).is_none())
    {
        let entry = found.table.shards.get(shard);
        locations[shard] = entry.and_then(|entry| same_place(found, entry));
        let is_replaced = entry.zip(locations[shard]).is_some_and(|(entry, location)| {
            entry.is_pending
                || (unreplicated.is_none() && is_new_drive(found, &volumes, entry, location))
        });
        if !is_replaced && !config.accept_loss {
            let consequence = unreplicated
                .unwrap_or_else(|| "the node then copies those shards from the other nodes".into());
            return Err(refusal(found, &missing, consequence));
        }
    }
    // An unused directory may be the mount point of a volume that is not mounted.
    for (index, space) in volumes.spaces.iter_mut().enumerate() {
        if !config.accept_loss && !locations.contains(&Some(index)) {
            space.total = 0;
        }
    }
    Ok(volumes.assign(&locations, |_, _| false).into_iter().map(Some).collect())
}

/// Creates the successors of the missing shards at their [`locations`]. The primary drive must have the metadata.
pub(super) async fn replace_shards(
    found: &Inventory<'_>,
    locations: &[Option<usize>],
    node: &Node,
    disk: &RingDisk,
    now: WallMicros,
) -> Result<(), NodeError> {
    let config = node.config();
    let (primary, missing) = (&config.data_dir, missing_shards(found));
    let Some(survivor) = found.identity().filter(|_| !missing.is_empty()) else { return Ok(()) };
    if now <= survivor.created
        || found.table.shards.iter().any(|it| now.0 <= it.lineage.current.created_us)
    {
        return Err(NodeError::ClockBeforeShards);
    }
    let shards = describe(found, &missing);
    let may_return = !node.skipped.drives.is_empty() && !config.accept_loss;
    if may_return || cluster_schema(found, config).is_some() {
        tracing::warn!(
            shards,
            "shards are missing; they will be rebuilt if other nodes have their data"
        );
        // The stored table may name shards that are disowned already, which the new stage would admit again.
        for dir in found.used_dirs() {
            found.table.save(dir).map_err(NodeError::file(dir))?;
        }
        let is_final = config.accept_loss && !found.has_returned_shard();
        replacement::write(primary, if is_final { Stage::Rebuilding } else { Stage::Unconfirmed })?;
    } else {
        tracing::warn!(shards, "replacing lost shards with empty ones");
    }
    if let Some(mut boots) = Boots::load(primary)? {
        missing.iter().for_each(|shard| boots.forget(*shard));
        boots.save(primary)?;
    }
    let dirs: Vec<&Path> = locations.iter().flatten().map(|it| &*found.dirs[*it]).collect();
    let entries =
        dirs.iter().zip(&found.shards).enumerate().map(|(number, (dir, shard))| match shard {
            Some(shard) => found.entry_of(shard),
            None => {
                let lineage = found
                    .table
                    .shards
                    .get(number)
                    .map_or(Lineage::new(now.0), |it| it.lineage.with_successor(now.0));
                let home = home_of(found, &node.skipped.drives, number).cloned();
                ShardEntry { is_pending: true, home, ..ShardEntry::new(dir, lineage) }
            }
        });
    let table = found.table.with_shards(entries.collect());
    // The remaining drives come first, because a drive with a table no longer counts as new.
    for dir in found.used_dirs().into_iter().chain(missing.iter().map(|it| dirs[*it as usize])) {
        copies::distribute(primary, [dir])?;
        table.save(dir).map_err(NodeError::file(dir))?;
    }
    for shard in missing {
        let drive = dirs[shard as usize];
        placeholders::remove(drive).map_err(NodeError::file(drive))?;
        let dir = drive.join(dir_name(shard as usize));
        Identity::create(disk, &dir, &Identity { shard, created: now, ..survivor }).await?;
    }
    Ok(())
}

fn missing_shards(found: &Inventory<'_>) -> Vec<u32> {
    (0..).zip(&found.shards).filter(|(_, it)| it.is_none()).map(|(shard, _)| shard).collect()
}

/// The substitutes whose drives are no longer listed.
fn abandoned_substitutes(found: &Inventory<'_>, skipped: &[SkippedDrive]) -> Vec<u32> {
    let is_abandoned = |shard: &&FoundShard| {
        let entry = found.entry_of(shard);
        entry.awaited_drive().is_some_and(|home| !skipped.iter().any(|it| home.is_at(&it.dir)))
    };
    found.shards.iter().flatten().filter(is_abandoned).map(|it| it.identity.shard).collect()
}

fn refusal(found: &Inventory<'_>, missing: &[u32], consequence: String) -> NodeError {
    let dirs = Vec::from_iter(found.dirs.iter().map(|it| it.display().to_string())).join(",");
    NodeError::MissingShards { shards: describe(found, missing), dirs, consequence }
}

/// The schema, if the node has other nodes to copy from.
pub(super) fn cluster_schema(found: &Inventory<'_>, config: &Config) -> Option<Schema> {
    let (_, schema) = copies::newest_schema(&found.used_dirs())?;
    (schema.map()?.members.len() > 1 && !config.standalone).then_some(schema)
}

/// The listed directory that has the path and the mount point of this entry.
fn same_place(found: &Inventory<'_>, entry: &ShardEntry) -> Option<usize> {
    found.dirs.iter().position(|dir| {
        entry.place.is_at(dir) && DriveLocation::of(dir).mount_point == entry.place.mount_point
    })
}

/// The skipped drive that has this missing shard, if there is one.
fn home_of<'a>(
    found: &'a Inventory<'_>,
    skipped: &[SkippedDrive],
    shard: usize,
) -> Option<&'a DriveLocation> {
    let place = &found.table.shards.get(shard)?.place;
    skipped.iter().any(|it| place.is_at(&it.dir)).then_some(place)
}

/// Whether the directory is on a volume that the node has never used.
fn is_new_drive(
    found: &Inventory<'_>,
    volumes: &Volumes,
    entry: &ShardEntry,
    location: usize,
) -> bool {
    let used: Vec<usize> = found.locations().into_iter().flatten().collect();
    entry.place.mount_point != "/"
        && volumes.shards_beside(location, &used) == 0
        && !found.dirs[location].join(drive_table::FILE_NAME).exists()
        // An incomplete copy of a shard may lack its identity.
        && directory::shards(&found.dirs[location]).unwrap_or_default().is_empty()
}

/// Such as "shard-001, shard-004 of /mnt/b".
fn describe(found: &Inventory<'_>, shards: &[u32]) -> String {
    let mut by_dir: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for shard in shards.iter().map(|it| *it as usize) {
        let dir = found
            .table
            .shards
            .get(shard)
            .map(|it| format!(" of {}", it.awaited_drive().unwrap_or(&it.place).dir));
        by_dir.entry(dir.unwrap_or_default()).or_default().push(dir_name(shard));
    }
    let parts: Vec<String> = by_dir.iter().map(|(dir, names)| names.join(", ") + dir).collect();
    parts.join(" and ")
}
