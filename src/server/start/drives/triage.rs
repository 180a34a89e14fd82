//! Decides which directories of `data-dir` a start skips, because their drives have failed or are not mounted.
//!
//! Invariant: only a node that has served and has a working drive skips any. The start accesses a skipped drive no
//! further, and its shards can return until their substitutes are confirmed (`node/skipped.rs`).

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use annulus_backup::mounts::{Mount, mount_of};
use annulus_config::Config;
use annulus_config::boots::Boots;
use annulus_engine::identity;
use annulus_node::internal::Feature;
use annulus_node::internal::Provenance;

use crate::error::NodeError;
use crate::node::disk_state::{DiskState, is_disk_error};
use crate::node::drive_table::{DriveLocation, DriveTable};
use crate::node::exclusion;
use crate::node::skipped::{SkipReason, SkippedDrive};
use crate::pause::pause;
use crate::restart;
use crate::start::drives::copies;
use crate::start::drives::inventory::{DriveContent, FoundShard};
use crate::start::{directory, first_start, survey};

/// Waits are counted in steps, so that a pause of the process is not blamed on a drive.
const STEP: Duration = Duration::from_secs(1);
/// After this many steps without a result, a drive counts as stalled.
const STALLED_STEPS: u32 = 15;
/// A volume that was mounted at the last start may be late by this many steps.
const MOUNT_STEPS: u32 = 5;

/// The drives to skip.
pub(super) fn run(dirs: &[PathBuf], config: &Config) -> Vec<SkippedDrive> {
    if dirs.len() == 1 || config.standalone {
        return Vec::new();
    }
    let states: Vec<Arc<DiskState>> = dirs.iter().map(|_| Arc::default()).collect();
    let mut contents = examine_all(dirs, &states);
    let Some(table) = newest_table(&contents).filter(|it| may_serve(dirs, &contents, it)) else {
        return Vec::new();
    };
    for (dir, content) in dirs.iter().zip(&mut contents) {
        if restart::has_given_up(dir)
            || table.has_skipped(dir)
            || !content.as_ref().is_ok_and(|it| it.shards.is_empty())
        {
            continue;
        }
        (0..MOUNT_STEPS).take_while(|_| is_unmounted(dir, &table)).for_each(|_| pause(STEP));
        *content = examine(dir);
    }
    let mut skipped = Vec::new();
    for ((dir, content), state) in dirs.iter().zip(contents).zip(states) {
        let is_outdated = |it: &FoundShard| it.provenance(&table) == Provenance::Outdated;
        let reason = match content.map(|it| it.shards) {
            Err(reason) => Some(reason),
            Ok(_) if restart::has_given_up(dir) => Some(SkipReason::GivenUp),
            Ok(shards) if shards.is_empty() => {
                let remains = || remains_on(dir).filter(|_| table.has_skipped(dir));
                is_unmounted(dir, &table).then_some(SkipReason::NotMounted).or_else(remains)
            }
            Ok(shards) => (table.has_skipped(dir) && shards.iter().all(is_outdated))
                .then_some(SkipReason::Outdated),
        };
        // That flag would disown the drive at once, although the operator may not know that it is missing.
        if let Some(reason) = reason.filter(|_| !config.accept_loss || table.has_skipped(dir)) {
            skipped.push(SkippedDrive {
                dir: dir.clone(),
                place: last_place(dir, &table).cloned(),
                reason,
                state,
            });
        }
    }
    if skipped.len() < dirs.len() { skipped } else { Vec::new() }
}

/// Whether a skipped drive works, and has the originals of its shards. `table` is that of this start.
pub(crate) fn has_returned(dir: &Path, table: &DriveTable) -> bool {
    let Ok(DriveContent { shards, .. }) = examine(dir) else { return false };
    let returned = shards.iter().filter(|it| it.provenance(table) == Provenance::Returned).count();
    let awaited =
        table.shards.iter().filter(|it| it.awaited_drive().is_some_and(|home| home.is_at(dir)));
    returned > 0 && returned >= awaited.count()
}

/// Examines each directory on a thread of its own, which a stalled drive keeps.
fn examine_all(
    dirs: &[PathBuf],
    states: &[Arc<DiskState>],
) -> Vec<Result<DriveContent, SkipReason>> {
    let mut contents: Vec<_> = dirs.iter().map(|_| Err(SkipReason::Stalled)).collect();
    let (sender, receiver) = mpsc::channel();
    for (index, (dir, state)) in dirs.iter().cloned().zip(states.iter().cloned()).enumerate() {
        let sender = sender.clone();
        // The start may have stopped waiting.
        let work = move || _ = sender.send((index, state.while_probing(|| examine(&dir))));
        if std::thread::Builder::new().name("annulus-disk".into()).spawn(work).is_err() {
            contents[index] = examine(&dirs[index]);
        }
    }
    drop(sender);
    let mut steps = 0;
    while steps < STALLED_STEPS {
        match receiver.recv_timeout(STEP) {
            Ok((index, content)) => contents[index] = content,
            Err(mpsc::RecvTimeoutError::Timeout) => steps += 1,
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
        }
    }
    contents
}

/// Tests and reads a drive. After an error that is not the drive's, it counts as empty, and the start reports it.
fn examine(dir: &Path) -> Result<DriveContent, SkipReason> {
    let test = || {
        let shards = directory::shards(dir)?;
        let mut file = tempfile::tempfile_in(dir)?;
        file.write_all(&[0])?;
        file.sync_data()?;
        shards
            .iter()
            .try_for_each(|it| File::open(it.join(identity::FILE_NAME))?.read_exact(&mut [0]))
    };
    match test() {
        Err(error) if is_disk_error(&error) && error.kind() != io::ErrorKind::NotFound => {
            Err(SkipReason::Failed(error))
        }
        _ => match survey::read_boot_epoch(dir).and_then(|_| DriveContent::read(0, dir)) {
            Ok(content) => Ok(content),
            Err(NodeError::Drive { source, .. } | NodeError::File { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied || !dir.is_dir() =>
            {
                Ok(DriveContent::default())
            }
            Err(NodeError::Drive { source, .. }) => Err(SkipReason::Damaged(source.to_string())),
            Err(error) => Err(SkipReason::Damaged(error.to_string())),
        },
    }
}

/// Why a drive that was skipped before, and has no valid shard, cannot count as a new one.
fn remains_on(dir: &Path) -> Option<SkipReason> {
    let shard = directory::shards(dir).ok()?.into_iter().find(|it| it.is_dir())?;
    Some(SkipReason::Damaged(format!("{} has no valid identity", shard.display())))
}

fn newest_table(contents: &[Result<DriveContent, SkipReason>]) -> Option<DriveTable> {
    let drives = || contents.iter().flatten();
    // A replaced drive raises its own generation if the node starts with it alone while the other nodes are down.
    let valid = drives().filter(|old| !drives().any(|new| has_replaced(new, old)));
    valid.map(|it| &it.table).max_by_key(|it| it.generation).cloned()
}

/// Whether `new` contains the confirmed successor of a shard on `old`, and has disowned all shards of that drive.
fn has_replaced(new: &DriveContent, old: &DriveContent) -> bool {
    let has_successor = |shard: &FoundShard| {
        new.shards.iter().any(|it| {
            !it.is_substitute
                && it.identity.shard == shard.identity.shard
                && it.directory.created_us > shard.directory.created_us
        })
    };
    old.shards.iter().any(|it| !it.is_substitute && has_successor(it))
        && old.shards.iter().all(|it| it.provenance(&new.table) == Provenance::Outdated)
}

/// Whether the working drives belong to a node that has served, and may still do so.
fn may_serve(
    dirs: &[PathBuf],
    contents: &[Result<DriveContent, SkipReason>],
    table: &DriveTable,
) -> bool {
    let used = dirs
        .iter()
        .zip(contents)
        .filter(|(_, it)| it.as_ref().is_ok_and(|it| !it.shards.is_empty()));
    let used: Vec<&Path> =
        used.map(|(dir, _)| dir.as_path()).filter(|dir| !table.has_skipped(dir)).collect();
    let Some((_, schema)) = copies::newest_schema(&used) else { return false };
    schema.has(Feature::Breakdowns)
        && !used
            .iter()
            .any(|dir| Boots::load(dir).ok().flatten().is_some_and(|it| it.is_standalone))
        && !used
            .iter()
            .any(|dir| first_start::has_failed(dir) || dir.join(exclusion::FILE_NAME).exists())
}

fn last_place<'a>(dir: &Path, table: &'a DriveTable) -> Option<&'a DriveLocation> {
    let of_shards =
        table.shards.iter().flat_map(|it| it.awaited_drive().into_iter().chain([&it.place]));
    of_shards.chain(&table.skipped).find(|it| it.is_at(dir))
}

/// Whether the directory was on a volume, and is now on the file system that contains the volume's mount point.
fn is_unmounted(dir: &Path, table: &DriveTable) -> bool {
    last_place(dir, table).is_some_and(|last| {
        let present = DriveLocation::of(dir).mount_point;
        let is_above =
            present != last.mount_point && Path::new(&last.mount_point).starts_with(&present);
        let is_broken_link = dir.ancestors().any(|it| it.is_symlink() && !it.exists());
        is_above || is_broken_link || matches!(mount_of(dir), Mount::Missing(_))
    })
}
