//! The drives at a start: finds the shards in the directories of `data-dir`, replaces lost ones, and places new ones.
//!
//! ```text
//! configure     skips failed drives and chooses the primary one, without a lock or a lasting write
//! lock          locks every directory
//! recover       gives the primary drive the newest metadata, and creates the successors of lost shards
//!               (the rest of the start then uses only the primary drive)
//! place_shards  assigns new shards, and copies the metadata to the other drives
//! record_admission  disowns all other copies of the shards, once these have opened and no member objects
//! ```
//!
//! Invariant: a shard that has served is never created again unnoticed. A node that has always had one directory gets
//! no further file.

mod assignment;
mod copies;
mod inventory;
mod loss;
mod placeholders;
mod returns;
pub(crate) mod triage;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use annulus_config::boots::Boots;
use annulus_config::{Config, data_dirs, durable, room_needed};
use annulus_engine::disk::Disk;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::{self, Identity};
use annulus_engine::model::WallMicros;
use annulus_node::internal::{Lineage, Stage};
use annulus_node::units::Size;
use annulus_tuning::numa::Numa;

use crate::error::NodeError;
use crate::layout::{BOOT_EPOCH_NAME, dir_name};
use crate::node::data_directory::DataDirectory;
use crate::node::disk_state::DiskState;
use crate::node::drive_table::{DriveTable, ShardEntry};
use crate::node::drives::{Drive, FileSystem};
use crate::node::linked;
use crate::node::skipped::{ListedDrives, SkippedDrive};
use crate::node::{Node, NodeIdentity, replacement};
use crate::pinning::Pinning;
use crate::start::drives::assignment::Volumes;
use crate::start::drives::inventory::Inventory;
use crate::start::{directory, first_start, survey};

/// The configuration with the primary drive as its `data_dir`, and all directories of the given one.
pub(crate) fn configure(given: &Config) -> Result<(Arc<Config>, ListedDrives), NodeError> {
    let mut usable = data_dirs::split(&given.data_dir);
    let skipped = triage::run(&usable, given);
    usable.retain(|dir| skipped.iter().all(|it| it.dir != *dir));
    for SkippedDrive { dir, reason, .. } in &skipped {
        tracing::error!(dir = %dir.display(), %reason, "starting without a drive");
    }
    let found = Inventory::read(&usable)?;
    usable.iter().try_for_each(|dir| inventory::check_owner_markers(dir))?;
    let primary = loss::locations(&found, &skipped, given)?.first().copied().flatten().unwrap_or(0);
    Ok((
        Arc::new(Config { data_dir: usable[primary].clone(), ..given.clone() }),
        ListedDrives { usable, skipped },
    ))
}

/// Creates and locks the directories.
pub(super) async fn lock(
    node: &Node,
    disk: &RingDisk,
) -> Result<(Vec<<RingDisk as Disk>::Lock>, Vec<DataDirectory>), NodeError> {
    let (mut locks, mut locked) = (Vec::new(), Vec::new());
    for dir in &node.data_dirs {
        locks.push(directory::take(disk, dir).await?);
        locked.push(DataDirectory::open(dir).map_err(NodeError::file(dir))?);
    }
    Ok((locks, locked))
}

/// Makes the primary drive of a node that has served complete, and replaces its lost shards.
pub(super) async fn recover(
    node: &Node,
    disk: &RingDisk,
    now: WallMicros,
) -> Result<(), NodeError> {
    let found = Inventory::read(&node.data_dirs)?;
    let locations = loss::locations(&found, &node.skipped.drives, node.config())?;
    if locations.first().copied().flatten().is_some_and(|it| it != primary_index(node)) {
        return Err(NodeError::DrivesChanged);
    }
    if !found.has_served() {
        return Ok(());
    }
    let primary = &node.config().data_dir;
    returns::discard_substitutes(&found)?;
    returns::forget_refused_start(&found)?;
    copies::update_primary(primary, &found.used_dirs())?;
    let is_replicated = loss::cluster_schema(&found, node.config()).is_some();
    // A replica without any log would not know that it has lost something.
    if is_replicated || !node.config().accept_loss {
        found.require_logs(&Boots::load(primary)?.unwrap_or_default())?;
    }
    if is_replicated && node.config().accept_loss && !found.has_returned_shard() {
        // A partition whose every record was lost looks new.
        replacement::write(primary, Stage::Rebuilding)?;
    }
    returns::take_back(&found, primary)?;
    loss::replace_shards(&found, &locations, node, disk, now).await
}

/// If the start creates a new node, deletes what a failed first start has left on the other drives.
pub(super) fn discard_first_start(node: &Node) -> Result<(), NodeError> {
    let primary = &node.config().data_dir;
    if primary.join(dir_name(0)).join(identity::FILE_NAME).exists() {
        return Ok(());
    }
    let others = node.data_dirs.iter().filter(|dir| *dir != primary);
    others.filter(|dir| first_start::has_failed(dir)).try_for_each(|dir| first_start::discard(dir))
}

/// The identity of the node, if shard 0 is lost or was moved to a new drive.
pub(super) fn identity_without_primary(node: &Node) -> Result<Option<Identity>, NodeError> {
    let found = Inventory::read(&node.data_dirs)?;
    let has_metadata = |dir: &Path| dir.join(BOOT_EPOCH_NAME).exists();
    let was_moved =
        !has_metadata(&node.config().data_dir) && found.used_dirs().into_iter().any(has_metadata);
    Ok(found.identity().filter(|it| found.has_served() && (it.shard != 0 || was_moved)))
}

/// Refuses a new node that does not fit on its drives. Returns their free bytes.
pub(super) fn check_room(node: &Node) -> Result<u64, NodeError> {
    let (config, volumes) = (node.config(), Volumes::read(&node.data_dirs)?);
    if let [only] = volumes.spaces[..] {
        config.check_room(only.free, only.total)?;
        return Ok(only.free);
    }
    let budget = config.budget(config.shard_count(None))?;
    let mut locations = vec![None; budget.shards as usize];
    locations[0] = Some(primary_index(node));
    let (locations, mut free) = (volumes.assign(&locations, |_, _| false), BTreeMap::new());
    for index in &locations {
        let (space, shards) = (volumes.spaces[*index], volumes.shards_beside(*index, &locations));
        let needed =
            room_needed(&config.engine_options_on_disk(&budget, shards, space.total)?, shards);
        if needed > space.free {
            let (free, needed) = (Size(space.free).rounded(), Size(needed).rounded());
            let dir = node.data_dirs[*index].clone();
            return Err(NodeError::SmallDrive { dir, free, shards, needed });
        }
        free.insert(volumes.devices[*index], space.free);
    }
    Ok(free.values().sum())
}

/// Gives the node its drives. To be called when the primary drive has the metadata of this boot.
pub(super) fn place_shards(
    node: &Node,
    identity: &mut NodeIdentity,
    locked: Vec<DataDirectory>,
    pinning: &Pinning,
) -> Result<(), NodeError> {
    let (dirs, count) = (&node.data_dirs, identity.shard_count);
    let (mut found, volumes, numa) = (Inventory::read(dirs)?, Volumes::read(dirs)?, Numa::probe());
    found.shards.resize(count as usize, None);
    let created = found.shards.iter().flatten().map(|it| it.identity.created);
    identity.created = created.fold(identity.created, WallMicros::min);

    let near = volumes.devices.iter().map(|it| numa.cores_near_device(Path::new("/"), *it));
    let near: Vec<&[usize]> = near.collect();
    let mut locations = found.locations();
    locations[0] = Some(primary_index(node));
    let locations =
        volumes.assign(&locations, |shard, index| pinning.of(shard, count).is_within(near[index]));
    let drives = drives_of(locked, &locations, &volumes);

    let primary = &node.config().data_dir;
    copies::distribute(primary, drives.iter().map(Drive::dir))?;
    let entries = found.shards.iter().zip(&locations).map(|(shard, index)| match shard {
        Some(shard) => found.entry_of(shard),
        None => ShardEntry::new(&dirs[*index], Lineage::new(identity.created.0)),
    });
    let mut table = found.table.with_shards(entries.collect());
    // The outdated shards of a skipped drive may reappear for as long as its directory is listed and unused.
    let unused = || dirs.iter().filter(|dir| drives.iter().all(|it| it.dir() != *dir));
    table.skipped.retain(|place| unused().any(|dir| place.is_at(dir)));
    table.skipped.extend(node.skipped.drives.iter().filter_map(|it| it.place.clone()));
    if node.config().accept_loss || identity.is_standalone {
        table.shards.iter_mut().for_each(|it| it.lineage = it.lineage.without_original());
    }
    if drives.len() > 1 || !found.table.shards.is_empty() {
        for shard in found.shards.iter().flatten() {
            record_boot(&dirs[shard.location], shard.identity.shard as usize, identity.boot_epoch)?;
        }
        for drive in &drives {
            table.save(drive.dir()).map_err(NodeError::file(drive.dir()))?;
            tracing::info!(dir = %drive.dir().display(), shards = ?drive.shards, "using a drive");
        }
        // Until all shards have opened, another copy of each may still take its place.
        node.set_provisional(true);
    }
    if !identity.is_standalone {
        let successors = (0..).zip(&table.shards).filter(|(_, it)| it.lineage.original.is_some());
        node.admission
            .replacement
            .load(replacement::read(primary)?, successors.map(|it| it.0).collect());
    }
    // Only this thread sets them.
    let _ = node.drives.set(drives);
    let _ = node.skipped.table.set(table);
    placeholders::update(node).map_err(NodeError::file(primary))
}

/// Makes every other copy of the shards outdated.
pub(crate) fn record_admission(node: &Node) -> Result<(), NodeError> {
    let primary = &node.config().data_dir;
    let Some(before) = DriveTable::load(primary).map_err(NodeError::file(primary))? else {
        return Ok(());
    };
    let (mut table, boot_epoch) =
        (before.with_shards(before.shards.clone()), node.identity().map_or(0, |it| it.boot_epoch));
    for (shard, entry) in table.shards.iter_mut().enumerate() {
        entry.lineage.current.boot_epoch =
            record_boot(node.drive_of(shard).dir(), shard, boot_epoch)?;
    }
    node.drives()
        .iter()
        .try_for_each(|drive| table.save(drive.dir()).map_err(NodeError::file(drive.dir())))
}

/// Lets an operator move shards freely after a stop, if the cluster has been finalized.
pub(crate) fn end_boot(node: &Node) {
    if node.drives().len() > 1
        && node.require_all_drives().is_ok()
        && let Err(error) = placeholders::update(node)
    {
        tracing::warn!(%error, "cannot delete the files that stand for the shards of other drives");
    }
}

/// Stores the boot epoch in the directory of a shard on this drive. Returns the epoch that the directory then has.
fn record_boot(dir: &Path, shard: usize, boot_epoch: u64) -> Result<u64, NodeError> {
    let (path, text) = (dir.join(dir_name(shard)), format!("{boot_epoch}\n"));
    if survey::read_boot_epoch(&path)? == Some(boot_epoch) {
        return Ok(boot_epoch);
    }
    match durable::replace(&path, BOOT_EPOCH_NAME, text.as_bytes(), durable::READABLE) {
        Ok(()) => Ok(boot_epoch),
        Err(error) if durable::is_full(&error) => Ok(0),
        Err(source) => Err(NodeError::File { path, source }),
    }
}

/// The directories that have shards, in the order of their first shards.
fn drives_of(locked: Vec<DataDirectory>, locations: &[usize], volumes: &Volumes) -> Vec<Drive> {
    let (mut drives, mut file_systems) = (Vec::new(), BTreeMap::new());
    for (index, directory) in locked.into_iter().enumerate() {
        let shards = (0..).zip(locations).filter(|(_, it)| **it == index).map(|(shard, _)| shard);
        let shards: Vec<u32> = shards.collect();
        if shards.is_empty() {
            tracing::warn!(
                dir = %directory.path().display(),
                "a directory in data-dir contains no shard; to use it, stop the node and move shard directories into it"
            );
            continue;
        }
        let (device, space) = (volumes.devices[index], volumes.spaces[index]);
        let file_system = Arc::clone(file_systems.entry(device).or_insert_with(|| {
            Arc::new(FileSystem {
                device,
                total_bytes: space.total,
                free_bytes: space.free.into(),
                shard_count: volumes.shards_beside(index, locations),
                claims: Arc::default(),
            })
        }));
        let (state, saved_epoch) = (DiskState::default(), 0.into());
        let links = linked::find(directory.path(), &shards, device);
        drives.push(Drive {
            directory,
            shards,
            links,
            file_system,
            state,
            saved_epoch,
            saved_maps_revision: 0.into(),
        });
    }
    drives.sort_by_key(|drive| drive.shards[0]);
    drives
}

fn primary_index(node: &Node) -> usize {
    let index = node.data_dirs.iter().position(|dir| *dir == node.config().data_dir);
    index.expect("the primary drive is listed")
}
