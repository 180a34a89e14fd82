//! Keeps releases that know only one data directory from starting without the shards of the other drives.
//!
//! Such a release would create the missing shards empty. While the cluster's format version still admits it, the primary
//! drive therefore has a file under the name of each shard that is elsewhere.
//!
//! Invariant: only these files and empty directories are deleted.

use std::io;
use std::path::Path;

use annulus_config::durable;
use annulus_node::internal::Feature;

use crate::layout::dir_name;
use crate::node::Node;
use crate::start::directory;

const CONTENT: &[u8] =
    b"This shard is on another drive. To return to a release without support for several drives,\n\
    delete this file, and move the shard's directory here.\n";

const LINK_TARGET: &str = crate::node::drive_table::FILE_NAME;

/// Creates the files, or deletes them once they are not needed.
pub(super) fn update(node: &Node) -> io::Result<()> {
    let primary = &node.config().data_dir;
    if node.schema().has(Feature::SeveralDrives) {
        return remove(primary);
    }
    let elsewhere = node.drives().iter().skip(1).flat_map(|drive| &drive.shards);
    for name in elsewhere.map(|shard| dir_name(*shard as usize)) {
        let path = primary.join(&name);
        remove_empty_tree(&path);
        if path.exists() {
            continue;
        }
        match durable::replace(primary, &name, CONTENT, durable::READABLE) {
            // A short link needs no block.
            Err(error) if durable::is_full(&error) => {
                std::os::unix::fs::symlink(LINK_TARGET, path)?
            }
            written => written?,
        }
    }
    Ok(())
}

/// A tool that moves only files leaves the shard's directories behind.
fn remove_empty_tree(path: &Path) {
    if path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        path.read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .for_each(|it| remove_empty_tree(&it.path()));
        // It fails if a file is left.
        let _ = std::fs::remove_dir(path);
    }
}

/// Deletes the files of a drive.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    let is_placeholder = |path: &Path| {
        path.read_link().is_ok_and(|it| it == Path::new(LINK_TARGET))
            || (path.metadata().is_ok_and(|it| it.is_file() && it.len() == CONTENT.len() as u64)
                && std::fs::read(path).is_ok_and(|it| it == CONTENT))
    };
    directory::shards(dir)?
        .iter()
        .filter(|it| is_placeholder(it))
        .try_for_each(std::fs::remove_file)
}
