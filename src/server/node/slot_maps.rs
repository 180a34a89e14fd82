//! The `SLOT_MAPS` file: the maps that Redis Cluster clients have read. Those clients outlive a restart of all nodes, and
//! would then miss keys in their listings.
//!
//! Invariant: each drive has its own copy, and a start merges all of them. No error keeps the node from serving, because
//! the other nodes have the record too. All calls block.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use annulus_config::durable;
use annulus_node::RedisMapReaders;

use crate::node::drives::Drive;

const FILE_NAME: &str = "SLOT_MAPS";

pub(crate) fn load(dirs: &[PathBuf], readers: &RedisMapReaders) {
    for path in dirs.iter().map(|dir| dir.join(FILE_NAME)).filter(|it| it.exists()) {
        if let Err(error) = fs::read(&path).and_then(|bytes| readers.import(&bytes)) {
            tracing::warn!(path = %path.display(), %error, "ignoring an unreadable record of Redis slot maps");
        }
    }
}

/// Writes the file if the record has changed and the drive works.
pub(crate) fn save(drive: &Drive, readers: &RedisMapReaders) {
    let (dir, revision) = (drive.dir(), readers.revision());
    if revision != drive.saved_maps_revision.load(Ordering::Relaxed)
        && drive.state.faults().breakdown().is_none()
        && drive.directory.is_in_place().unwrap_or(false)
        && let Some(bytes) = readers.export()
    {
        match durable::replace(dir, FILE_NAME, &bytes, durable::SECRET) {
            Ok(()) => drive.saved_maps_revision.store(revision, Ordering::Relaxed),
            Err(error) => {
                tracing::debug!(dir = %dir.display(), %error, "cannot store the record of Redis slot maps");
            }
        }
    }
}
