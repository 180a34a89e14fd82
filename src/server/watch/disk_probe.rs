//! Writes and syncs one block on each file system of the data directory at an interval, so that a stalled or failed
//! disk is noticed on an idle node too. `watch.rs` decides when a probe has taken too long.
//!
//! Invariant: each drive's probe has its own thread, for which nothing waits. Its file has no name, so it never
//! appears in the data directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_tuning::disk_profile::file_system;

use crate::node::disk_state::{DiskState, is_disk_error};
use crate::node::drives::Drive;
use crate::node::{Node, State, slot_maps};
use crate::pause::pause;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const BLOCK_SIZE: usize = 4096;

/// Starts a thread for each drive; they end when the node drains.
pub(crate) fn start(node: &Arc<Node>) -> io::Result<()> {
    for index in 0..node.drives().len() {
        let (node, mut probes) = (Arc::clone(node), probes_of(&node.drives()[index]));
        let work = move || {
            let drive = &node.drives()[index];
            while node.state() != State::Draining {
                let save_maps = || slot_maps::save(drive, &node.redis_map_readers);
                probe_all(drive.dir(), &mut probes, &drive.state, save_maps);
                if !drive.links.is_empty() {
                    measure_space(drive);
                }
                if node.writable_dirs().contains(&drive.dir()) {
                    drive.directory.exit_if_replaced();
                }
                pause(PROBE_INTERVAL);
            }
        };
        std::thread::Builder::new().name("annulus-disk".into()).spawn(work)?;
    }
    Ok(())
}

/// One probe for each file system, because a shard's directory may be a mount point.
fn probes_of(drive: &Drive) -> Vec<Probe> {
    let dirs = drive.links.iter().map(|it| it.dir.as_path()).chain([drive.dir()]);
    dirs.map(|dir| Probe { dir: dir.to_owned(), file: None }).collect()
}

/// Each shard measures only the file system of its own directory.
fn measure_space(drive: &Drive) {
    let links = drive.links.iter().map(|it| (it.dir.as_path(), &it.free_bytes));
    for (dir, free_bytes) in links.chain([(drive.dir(), &drive.file_system.free_bytes)]) {
        if let Ok((_, space)) = file_system(dir) {
            free_bytes.store(space.free, Ordering::Relaxed);
        }
    }
}

/// `other_writes` count as a part of the probe, so that it is noticed if they hang.
fn probe_all(dir: &Path, probes: &mut [Probe], disk: &DiskState, other_writes: impl FnOnce()) {
    let error = disk.while_probing(|| {
        other_writes();
        probes.iter_mut().filter_map(|probe| probe.write().err()).find(is_disk_error)
    });
    match (disk.set_failed(error.is_some()), error) {
        (false, Some(error)) => {
            tracing::error!(%error, dir = %dir.display(), "the disk has failed: a test write was refused")
        }
        (true, None) => tracing::info!(dir = %dir.display(), "the disk accepts writes again"),
        _ => {}
    }
}

struct Probe {
    dir: PathBuf,
    /// `None` until it could be created.
    file: Option<File>,
}

impl Probe {
    fn write(&mut self) -> io::Result<()> {
        // The open file stays writable when the directory is deleted.
        self.dir.metadata()?;
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(&self.dir)?),
        };
        file.write_all_at(&[0xa5; BLOCK_SIZE], 0)?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use annulus_node::health::Fault;

    use super::*;

    #[test]
    fn probe_leaves_no_file_and_reports_a_lost_directory() {
        let (root, disk) = (tempfile::tempdir().unwrap(), DiskState::default());
        let dir = root.path().join("data");
        let mut probes = [Probe { dir: dir.clone(), file: None }];
        std::fs::create_dir(&dir).unwrap();
        probe_all(&dir, &mut probes, &disk, || {});
        assert!(disk.faults().is_empty() && disk.pending_probe().is_none());
        // This fails unless the directory is empty.
        std::fs::remove_dir(&dir).unwrap();
        probe_all(&dir, &mut probes, &disk, || {});
        assert!(disk.faults().contains(Fault::DiskFailed));
        std::fs::create_dir(&dir).unwrap();
        probe_all(&dir, &mut probes, &disk, || {});
        assert!(disk.faults().is_empty());
    }
}
