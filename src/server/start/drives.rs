//! The drives at a start: finds the shards in the directories of `data-dir`, replaces lost ones, and places new ones.
//!
//! ```text
//! configure     chooses the primary drive, without a lock or a write
//! lock          locks every directory
//! recover       gives the primary drive the newest metadata, and creates the successors of lost shards
//!               (the rest of the start then uses only the primary drive)
//! place_shards  assigns new shards, and copies the metadata to the other drives
//! ```
//!
//! Invariant: a shard that has served is never created again unnoticed. A node that has always had one directory gets
//! no further file.

mod assignment;
mod copies;
mod inventory;
mod loss;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_config::{Config, data_dirs, durable, room_needed};
use annulus_engine::disk::Disk;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::{self, Identity};
use annulus_engine::model::WallMicros;
use annulus_node::units::Size;
use annulus_tuning::numa::Numa;

use crate::error::NodeError;
use crate::layout::{BOOT_EPOCH_NAME, dir_name};
use crate::node::data_directory::DataDirectory;
use crate::node::disk_state::DiskState;
use crate::node::drive_table::ShardEntry;
use crate::node::drives::{Drive, FileSystem};
use crate::node::{Node, NodeIdentity};
use crate::pinning::Pinning;
use crate::start::drives::assignment::Volumes;
use crate::start::drives::inventory::{FoundShard, Inventory};
use crate::start::{directory, first_start};

/// The configuration with the primary drive as its `data_dir`, and all directories of the given one.
pub(crate) fn configure(given: &Config) -> Result<(Arc<Config>, Vec<PathBuf>), NodeError> {
    let dirs = data_dirs::split(&given.data_dir);
    let found = Inventory::read(&dirs)?;
    let primary = loss::locations(&found, given)?.first().copied().flatten().unwrap_or(0);
    Ok((Arc::new(Config { data_dir: dirs[primary].clone(), ..given.clone() }), dirs))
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
    let locations = loss::locations(&found, node.config())?;
    if locations.first().copied().flatten().is_some_and(|it| it != primary_index(node)) {
        return Err(NodeError::DrivesChanged);
    }
    if !found.has_served() {
        return Ok(());
    }
    copies::update_primary(&node.config().data_dir, &found.used_dirs())?;
    loss::replace_shards(&found, &locations, node.config(), disk, now).await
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

    copies::distribute(&node.config().data_dir, drives.iter().map(Drive::dir))?;
    if drives.len() > 1 || !found.table.shards.is_empty() {
        let entries = locations.iter().zip(&found.shards);
        let entries = entries.map(|(index, shard)| record_boot(&dirs[*index], *shard, identity));
        let table = found.table.with_shards(entries.collect::<Result<_, _>>()?);
        for drive in &drives {
            table.save(drive.dir()).map_err(NodeError::file(drive.dir()))?;
            tracing::info!(dir = %drive.dir().display(), shards = ?drive.shards, "using a drive");
        }
    }
    // Only this thread sets them.
    let _ = node.drives.set(drives);
    Ok(())
}

/// Stores the boot epoch in a shard's directory, if that exists, and returns the shard's entry for the table.
fn record_boot(
    dir: &Path,
    found: Option<FoundShard>,
    node: &NodeIdentity,
) -> Result<ShardEntry, NodeError> {
    let Some(FoundShard { identity, .. }) = found else {
        return Ok(ShardEntry::new(dir, node.created.0));
    };
    let (shard_dir, boot_epoch) = (dir.join(dir_name(identity.shard as usize)), node.boot_epoch);
    let text = format!("{boot_epoch}\n");
    let boot_epoch =
        match durable::replace(&shard_dir, BOOT_EPOCH_NAME, text.as_bytes(), durable::READABLE) {
            Ok(()) => boot_epoch,
            // The file does not exist before the shard's second start.
            Err(error) if durable::is_full(&error) => 0,
            Err(source) => return Err(NodeError::File { path: shard_dir, source }),
        };
    Ok(ShardEntry { boot_epoch, ..ShardEntry::new(dir, identity.created.0) })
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
        drives.push(Drive { directory, shards, file_system, state, saved_epoch });
    }
    drives.sort_by_key(|drive| drive.shards[0]);
    drives
}

fn primary_index(node: &Node) -> usize {
    let index = node.data_dirs.iter().position(|dir| *dir == node.config().data_dir);
    index.expect("the primary drive is listed")
}
