//! The files of a shard's suspended series, which must follow the shard to another drive.
//!
//! ```text
//! DRIVE/snapshots/backup@SERIES/       SUSPENDED-n and the journals of all shards of the drive
//! DRIVE/shard-n/suspended/SERIES/      while the node is stopped: hard links of that shard's files
//! ```
//!
//! Earlier releases know only the first directory, so a start also searches the other drives.
//!
//! Invariant: `SUSPENDED-n` appears in a directory after the journals that it names. The newest copy is resumed, and
//! the others are deleted before that. All calls block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use annulus_backup::recorder::{ARCHIVE_PREFIX, Suspended};
use annulus_config::durable;
use annulus_node::commands::JOURNAL_DIR;
use serde::{Deserialize, Serialize};

use crate::backup::journal::create_journal_dir;
use crate::layout::{BACKUP_PREFIX, SNAPSHOT_DIR, dir_name};
use crate::node::Node;
use crate::snapshots::linked::remove_tree;

const CARRIED_DIR: &str = "suspended";

/// The content of a shard's file in the directory of a series.
#[derive(Serialize, Deserialize)]
struct SuspendedFile {
    /// A copy that is opened apart from its cluster must not continue that cluster's archive.
    is_standalone: bool,
    series: Suspended,
}

/// The directory of a series on the drive of a shard.
pub(super) fn directory(node: &Node, name: &str, shard: u32) -> PathBuf {
    directory_on(node.drive_of(shard as usize).dir(), name)
}

/// The names of the archives' series that have an entry with this prefix in `dir`.
pub(super) fn series_in(dir: &Path, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names =
        entries.filter_map(|it| Some(it.file_name().to_str()?.strip_prefix(prefix)?.to_owned()));
    names.filter(|name| name.starts_with(ARCHIVE_PREFIX)).collect()
}

/// `None` after a crash, or if the file is damaged: the archive then counts the node as missing.
pub(super) fn read(node: &Node, dir: &Path, shard: u32) -> Option<Suspended> {
    let bytes = fs::read(dir.join(file_name(shard))).ok()?;
    let file: SuspendedFile = serde_json::from_slice(&bytes).ok()?;
    (file.is_standalone == is_standalone(node)).then_some(file.series)
}

pub(super) fn save(node: &Node, name: &str, shard: u32, series: &Suspended) -> io::Result<()> {
    let (dir, carried) = (directory(node, name, shard), carried_dir(node, shard).join(name));
    write(node, &dir, shard, series)?;
    let linked = transfer(series, &dir, &carried, |from, to| fs::hard_link(from, to));
    if let Err(error) = linked.and_then(|()| write(node, &carried, shard, series)) {
        tracing::info!(shard, %error, "if this shard is moved, keep its old drive in data-dir for the next start");
    }
    Ok(())
}

/// Brings the suspended series of a shard to its present drive.
pub(super) fn gather(node: &Node, shard: u32) -> io::Result<()> {
    let carried = carried_dir(node, shard);
    let on_drives =
        node.data_dirs.iter().flat_map(|it| series_in(&it.join(SNAPSHOT_DIR), BACKUP_PREFIX));
    for name in BTreeSet::from_iter(on_drives.chain(series_in(&carried, ""))) {
        let own = directory(node, &name, shard);
        // Drives can share their directory of snapshots through links.
        let others = node.data_dirs.iter().map(|it| directory_on(it, &name));
        let others = others.filter(|it| it.canonicalize().ok() != own.canonicalize().ok());
        let dirs = others.chain([carried.join(&name), own.clone()]);
        let copies = Vec::from_iter(dirs.filter_map(|dir| Some((read(node, &dir, shard)?, dir))));
        // Of equal copies this takes the last, which is the nearest.
        if let Some((series, from)) =
            copies.iter().max_by_key(|it| it.0.moment()).filter(|it| it.1 != own)
        {
            transfer(series, from, &own, link_or_copy)?;
            write(node, &own, shard, series)?;
        }
        for (series, dir) in copies.iter().filter(|it| it.1 != own) {
            // The old drive may have become read-only. The recorder refuses an outdated series.
            let _ = fs::remove_file(dir.join(file_name(shard)));
            series.file_names().for_each(|it| _ = fs::remove_file(dir.join(JOURNAL_DIR).join(it)));
        }
        remove_tree(&carried.join(&name))?;
    }
    // It is missing after a crash.
    let _ = fs::remove_dir(carried);
    Ok(())
}

pub(super) fn file_name(shard: u32) -> String {
    format!("SUSPENDED-{shard}")
}

pub(super) fn is_standalone(node: &Node) -> bool {
    node.identity().is_some_and(|identity| identity.is_standalone)
}

fn directory_on(drive: &Path, name: &str) -> PathBuf {
    drive.join(SNAPSHOT_DIR).join(format!("{BACKUP_PREFIX}{name}"))
}

fn carried_dir(node: &Node, shard: u32) -> PathBuf {
    node.drive_of(shard as usize).dir().join(dir_name(shard as usize)).join(CARRIED_DIR)
}

fn write(node: &Node, dir: &Path, shard: u32, series: &Suspended) -> io::Result<()> {
    // The journal files are durable, but their names are not yet.
    File::open(dir.join(JOURNAL_DIR))?.sync_all()?;
    let file = SuspendedFile { is_standalone: is_standalone(node), series: series.clone() };
    durable::replace(dir, &file_name(shard), &serde_json::to_vec(&file)?, durable::SECRET)
}

/// Gives the directory `to` the journal files of a series.
fn transfer(
    series: &Suspended,
    from: &Path,
    to: &Path,
    add: fn(&Path, &Path) -> io::Result<()>,
) -> io::Result<()> {
    create_journal_dir(to)?;
    let (from, to) = (from.join(JOURNAL_DIR), to.join(JOURNAL_DIR));
    series.file_names().try_for_each(|name| {
        // An interrupted transfer may have left it.
        match fs::remove_file(to.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => add(&from.join(name), &to.join(name)),
        }
    })
}

fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).and_then(|_| File::open(to)?.sync_all()))
}
