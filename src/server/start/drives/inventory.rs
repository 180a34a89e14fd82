//! Finds the shards in the directories of `data-dir`. Their order and their paths do not matter.
//!
//! Invariant: read-only. The shards that it returns belong to one node, and none has been replaced or rolled back.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use annulus_backup::mounts::{Mount, mount_of, resolved};
use annulus_config::SHARDS_MAX;
use annulus_config::boots::Boots;
use annulus_config::internal::owner_marker;
use annulus_engine::identity::{self, Identity};
use annulus_engine::recover::LOG_DIR;
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_node::internal::{Lineage, Provenance, ShardDirectory, Stage};

use crate::error::NodeError;
use crate::layout::dir_name;
use crate::node::drive_table::{self, DriveTable, ShardEntry};
use crate::node::replacement;
use crate::start::{directory, first_start, recycle, survey};

pub(super) struct Inventory<'a> {
    pub(super) dirs: &'a [PathBuf],
    /// By shard number. Empty for a new node, and for a single complete directory, which needs no inventory.
    pub(super) shards: Vec<Option<FoundShard>>,
    /// The newest table; empty if there is none.
    pub(super) table: DriveTable,
    /// The substitutes that are no longer needed. They are not among `shards`.
    pub(super) obsolete: Vec<FoundShard>,
}

/// What one directory contains.
#[derive(Default)]
pub(super) struct DriveContent {
    pub(super) shards: Vec<FoundShard>,
    /// Its own table; empty if it has none, or no shard.
    pub(super) table: DriveTable,
}

#[derive(Clone, Copy)]
pub(super) struct FoundShard {
    /// The index of its directory.
    pub(super) location: usize,
    pub(super) identity: Identity,
    pub(super) directory: ShardDirectory,
    /// Whether its own drive proves that it is a substitute, and so has stored nothing.
    pub(super) is_substitute: bool,
}

impl DriveContent {
    pub(super) fn read(location: usize, dir: &Path) -> Result<DriveContent, NodeError> {
        let failed = |source| NodeError::Drive { dir: dir.to_owned(), source };
        let identities = identities_in(dir).map_err(failed)?;
        if identities.is_empty() {
            return Ok(DriveContent::default());
        }
        let table =
            DriveTable::load(dir).map_err(|error| failed(about(drive_table::FILE_NAME, &error)))?;
        let (mut table, mut shards) = (table.unwrap_or_default(), Vec::new());
        if replacement::read(dir)? != Stage::Unconfirmed {
            table.shards.iter_mut().for_each(|it| it.lineage = it.lineage.without_original());
        }
        for identity in identities {
            let (number, created_us) = (identity.shard as usize, identity.created.0);
            let boot_epoch = survey::read_boot_epoch(&dir.join(dir_name(number)))?.unwrap_or(0);
            let entry =
                table.shards.get(number).filter(|it| it.lineage.current.created_us == created_us);
            let is_substitute = entry.is_some_and(|it| it.awaited_drive().is_some());
            let directory = ShardDirectory { created_us, boot_epoch };
            shards.push(FoundShard { location, identity, directory, is_substitute });
        }
        Ok(DriveContent { shards, table })
    }
}

impl FoundShard {
    pub(super) fn path(&self, dirs: &[PathBuf]) -> PathBuf {
        dirs[self.location].join(dir_name(self.identity.shard as usize))
    }

    pub(super) fn provenance(&self, table: &DriveTable) -> Provenance {
        let entry = table.shards.get(self.identity.shard as usize);
        entry.map_or(Provenance::Current, |it| it.lineage.provenance(self.directory))
    }
}

impl<'a> Inventory<'a> {
    pub(super) fn read(dirs: &'a [PathBuf]) -> Result<Inventory<'a>, NodeError> {
        let mut inventory = Inventory {
            dirs,
            shards: Vec::new(),
            table: DriveTable::default(),
            obsolete: Vec::new(),
        };
        check_overlap(dirs)?;
        let is_being_emptied = |dir: &PathBuf| matches!(recycle::interrupted(dir), Ok(Some(_)));
        if matches!(dirs, [only] if is_whole_node(only)) || dirs.iter().any(is_being_emptied) {
            return Ok(inventory);
        }
        let mut found = Vec::new();
        for (location, dir) in dirs.iter().enumerate() {
            let DriveContent { shards, table } = DriveContent::read(location, dir)?;
            if shards.is_empty() {
                if let Mount::Missing(point) = mount_of(dir) {
                    return Err(NodeError::NotMounted { dir: dir.clone(), point });
                }
                if !dir.join(drive_table::FILE_NAME).exists() {
                    survey::refuse_foreign(dir)?;
                }
            }
            if table.generation > inventory.table.generation {
                inventory.table = table;
            }
            found.extend(shards);
        }
        let (obsolete, kept): (Vec<_>, Vec<_>) =
            found.iter().copied().partition(|it| inventory.is_obsolete(it, &found));
        inventory.check_owner(&found)?;
        inventory.add(&kept)?;
        inventory.obsolete = obsolete;
        // Without its substitute, a shard is missing from its own drive again.
        for (entry, shard) in inventory.table.shards.iter_mut().zip(&inventory.shards) {
            if let Some(home) = entry.awaited_drive().filter(|_| shard.is_none()).cloned() {
                (entry.place, entry.home, entry.is_pending) = (home, None, false);
            }
        }
        Ok(inventory)
    }

    /// The identity of the first shard that was found.
    pub(super) fn identity(&self) -> Option<Identity> {
        self.shards.iter().flatten().next().map(|it| it.identity)
    }

    /// What the table records of a shard that was found.
    pub(super) fn lineage_of(&self, shard: &FoundShard) -> Lineage {
        let entry = self.table.shards.get(shard.identity.shard as usize);
        entry.map_or(Lineage::new(shard.directory.created_us), |it| it.lineage)
    }

    pub(super) fn locations(&self) -> Vec<Option<usize>> {
        self.shards.iter().map(|shard| shard.map(|it| it.location)).collect()
    }

    /// The directories that contain a shard.
    pub(super) fn used_dirs(&self) -> Vec<&'a Path> {
        let (dirs, locations) = (self.dirs.iter().enumerate(), self.locations());
        dirs.filter(|(index, _)| locations.contains(&Some(*index))).map(|it| &**it.1).collect()
    }

    /// Whether the shards may contain data, so that a missing one is a loss.
    pub(super) fn has_served(&self) -> bool {
        !self.used_dirs().into_iter().all(first_start::has_failed)
    }

    /// Whether a missing shard is back. Until the table records that, any stage but `Unconfirmed` would disown the shard.
    pub(super) fn has_returned_shard(&self) -> bool {
        self.shards.iter().flatten().any(|it| it.provenance(&self.table) == Provenance::Returned)
    }

    /// Refuses a shard that has served and has no commit log. The engine would take it for a new one.
    pub(super) fn require_logs(&self, boots: &Boots) -> Result<(), NodeError> {
        for shard in self.shards.iter().flatten() {
            let (number, lineage) =
                (shard.identity.shard, self.lineage_of(shard).with_found(shard.directory));
            let path = self.dirs[shard.location].join(dir_name(number as usize));
            let is_empty = match path.join(LOG_DIR).read_dir() {
                Ok(entries) => entries
                    .flatten()
                    .all(|it| owner_marker::is_marker(&it.file_name().to_string_lossy())),
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            if is_empty && (boots.has_opened(number) || lineage.current.boot_epoch > 0) {
                return Err(NodeError::IncompleteShard(path));
            }
        }
        Ok(())
    }

    /// The entry of a shard that was found.
    pub(super) fn entry_of(&self, shard: &FoundShard) -> ShardEntry {
        let home = self
            .table
            .shards
            .get(shard.identity.shard as usize)
            .and_then(ShardEntry::awaited_drive)
            .cloned();
        ShardEntry {
            home,
            ..ShardEntry::new(
                &self.dirs[shard.location],
                self.lineage_of(shard).with_found(shard.directory),
            )
        }
    }

    /// Whether the shard is a substitute that was replaced, or whose original or drive is present.
    fn is_obsolete(&self, shard: &FoundShard, all: &[FoundShard]) -> bool {
        let number = shard.identity.shard;
        let Some(entry) = self.table.shards.get(number as usize).filter(|_| shard.is_substitute)
        else {
            return false;
        };
        let is_original = |it: &FoundShard| {
            it.identity.shard == number && it.provenance(&self.table) == Provenance::Returned
        };
        match shard.provenance(&self.table) {
            Provenance::Outdated => shard.directory.created_us != entry.lineage.current.created_us,
            Provenance::Returned => false,
            Provenance::Current => {
                all.iter().any(is_original)
                    || entry
                        .awaited_drive()
                        .is_some_and(|home| self.dirs.iter().any(|dir| home.is_at(dir)))
            }
        }
    }

    fn check_owner(&self, found: &[FoundShard]) -> Result<(), NodeError> {
        let Some(first) = found.first() else { return Ok(()) };
        let path = |it: &FoundShard| it.path(self.dirs);
        let node = |it: &Identity| (it.cluster, it.node, it.shard_count);
        if let Some(other) = found.iter().find(|it| node(&it.identity) != node(&first.identity)) {
            return Err(NodeError::MixedDrives(path(first), path(other)));
        }
        Ok(())
    }

    fn add(&mut self, found: &[FoundShard]) -> Result<(), NodeError> {
        let (dirs, Some(first)) = (self.dirs, found.first()) else { return Ok(()) };
        let path = |it: &FoundShard| it.path(dirs);
        self.shards = vec![None; first.identity.shard_count as usize];
        for shard in found {
            let number = shard.identity.shard;
            if shard.provenance(&self.table) == Provenance::Outdated {
                return Err(NodeError::OutdatedShard(path(shard)));
            }
            if let Some(twin) = self.shards[number as usize].replace(*shard) {
                check_distinct(&path(&twin), &path(shard))?;
                return Err(NodeError::DuplicateShard(path(&twin), path(shard)));
            }
        }
        Ok(())
    }
}

/// Refuses a shard with the commit log of another one. Later steps report an unreadable identity.
pub(super) fn check_owner_markers(dir: &Path) -> Result<(), NodeError> {
    let check = |it: &Identity| owner_marker::check(&dir.join(dir_name(it.shard as usize)), it);
    Ok(identities_in(dir).unwrap_or_default().iter().try_for_each(check)?)
}

fn check_overlap(dirs: &[PathBuf]) -> Result<(), NodeError> {
    let real: Vec<PathBuf> = dirs.iter().map(|dir| resolved(dir)).collect();
    for (index, dir) in real.iter().enumerate() {
        let overlaps = |other: &PathBuf| dir.starts_with(other) || other.starts_with(dir);
        if let Some(other) = real[..index].iter().position(overlaps) {
            return Err(NodeError::OverlappingDirs(dirs[other].clone(), dirs[index].clone()));
        }
        real[..index].iter().try_for_each(|other| check_distinct(other, dir))?;
    }
    Ok(())
}

/// Refuses two paths that lead to one directory, which need not exist yet.
fn check_distinct(first: &Path, second: &Path) -> Result<(), NodeError> {
    let identify = |dir: &Path| {
        let (existing, file) = dir.ancestors().find_map(|it| Some((it, it.metadata().ok()?)))?;
        Some((file.dev(), file.ino(), dir.strip_prefix(existing).ok()?.to_owned()))
    };
    match identify(first).is_some_and(|it| Some(it) == identify(second)) {
        true => Err(NodeError::SameDir(first.to_owned(), second.to_owned())),
        false => Ok(()),
    }
}

/// Whether nothing suggests that the directory lacks some shards of its node. The survey reports all other faults.
fn is_whole_node(dir: &Path) -> bool {
    let boots = Boots::load(dir).ok().flatten().unwrap_or_default();
    let is_missing =
        |shard| boots.has_opened(shard) && !dir.join(dir_name(shard as usize)).exists();
    !dir.join(drive_table::FILE_NAME).exists() && !(0..SHARDS_MAX).any(is_missing)
}

fn identities_in(dir: &Path) -> io::Result<Vec<Identity>> {
    let paths = match directory::shards(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        paths => paths?,
    };
    let mut identities = Vec::new();
    for path in paths {
        let file = path.join(identity::FILE_NAME);
        match read_identity(&file) {
            Ok(found) if path.ends_with(dir_name(found.shard as usize)) => identities.push(found),
            Ok(_) => {}
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) => {}
            Err(error) => return Err(about(file.display(), &error)),
        }
    }
    Ok(identities)
}

fn read_identity(file: &Path) -> io::Result<Identity> {
    let bytes = bounded::read(std::fs::File::open(file)?, SMALL_FILE_SIZE_MAX)?;
    let mut copies = Identity::copies(&bytes).into_iter().flatten();
    copies
        .find(|it| it.shard_count <= SHARDS_MAX)
        .ok_or_else(|| io::Error::other("the file is damaged"))
}

fn about(file: impl std::fmt::Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{file}: {error}"))
}
