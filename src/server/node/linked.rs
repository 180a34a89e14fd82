//! Directories inside a drive that are on another file system, through a link or a mount. Status and metrics list each
//! such file system like a drive.
//!
//! Invariant: they fail together with their drive, because its metadata and its probe cover them.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use annulus_engine::recover::LOG_DIR;
use annulus_tuning::disk_profile::file_system;

use crate::layout::dir_name;

/// One such file system.
pub(crate) struct LinkedDir {
    /// The first path that leads to it.
    pub(crate) dir: PathBuf,
    /// The shards whose own directory is on it.
    pub(crate) shards: Vec<u32>,
    pub(crate) total_bytes: u64,
    /// As the drive's probe has last measured them.
    pub(crate) free_bytes: AtomicU64,
    device: u64,
}

/// The linked directories of these shards of a drive, which is itself on `own_device`.
pub(crate) fn find(drive: &Path, shards: &[u32], own_device: u64) -> Vec<LinkedDir> {
    let mut links: Vec<LinkedDir> = Vec::new();
    for shard in shards {
        let top = drive.join(dir_name(*shard as usize));
        for dir in [top.clone(), top.join(LOG_DIR), top.join("table")] {
            let Some((device, space)) = file_system(&dir).ok().filter(|it| it.0 != own_device)
            else {
                continue;
            };
            let shards = Vec::from_iter((dir == top).then_some(*shard));
            match links.iter_mut().find(|it| it.device == device) {
                Some(known) => known.shards.extend(shards),
                None => links.push(LinkedDir {
                    dir,
                    shards,
                    total_bytes: space.total,
                    free_bytes: space.free.into(),
                    device,
                }),
            }
        }
    }
    links
}
