//! Keeps the copies of the node's metadata equal across its drives at a start.
//!
//! Invariant: the votes in `REGISTERS` are never copied, and are deleted from a drive that was not the primary one at the
//! last start. A node can recover lost votes from the other nodes, whereas outdated ones would break its promises.

use std::io;
use std::path::Path;

use annulus_config::cluster_key::SECRET_NAME;
use annulus_config::{boots, cluster_name, durable};
use annulus_node::metadata::acceptor;
use annulus_node::metadata::namespaces::{self, Schema};

use crate::error::NodeError;
use crate::layout::BOOT_EPOCH_NAME;
use crate::node::{exclusion, replacement};
use crate::start::first_start;
use crate::start::survey::read_boot_epoch;

/// The boot epoch comes last, so a drive that has it has the other files too.
const FILES: [&str; 8] = [
    namespaces::FILE_NAME,
    SECRET_NAME,
    cluster_name::FILE_NAME,
    boots::FILE_NAME,
    replacement::FILE_NAME,
    exclusion::FILE_NAME,
    first_start::FILE_NAME,
    BOOT_EPOCH_NAME,
];

/// Gives the primary drive what it has missed while it was failing, or before it was added. `used` contain shards.
pub(super) fn update_primary(primary: &Path, used: &[&Path]) -> Result<(), NodeError> {
    let epochs = used.iter().map(|dir| Ok((read_boot_epoch(dir)?, *dir == primary, *dir)));
    let newest = epochs.collect::<Result<Vec<_>, NodeError>>()?.into_iter().max();
    if let Some((_, _, newest)) = newest {
        distribute(newest, [primary])?;
    }
    if let Some((dir, _)) = newest_schema(used) {
        copy(dir, primary, namespaces::FILE_NAME)?;
    }
    // A running node sets these marks only on its working drives.
    for name in [replacement::FILE_NAME, exclusion::FILE_NAME] {
        if let Some(dir) = used.iter().find(|dir| dir.join(name).exists())
            && !primary.join(name).exists()
        {
            copy(dir, primary, name)?;
        }
    }
    Ok(())
}

/// The intact schema with the highest epoch, and its drive.
pub(super) fn newest_schema<'a>(dirs: &[&'a Path]) -> Option<(&'a Path, Schema)> {
    let load = |dir: &&'a Path| {
        let path = dir.join(namespaces::FILE_NAME);
        Some((*dir, Schema::decode(&std::fs::read(&path).ok()?, &path).ok()?))
    };
    dirs.iter().filter_map(load).max_by_key(|(_, schema)| schema.epoch())
}

/// Makes the metadata on `dirs` equal to that on `source`.
pub(super) fn distribute<'a>(
    source: &Path,
    dirs: impl IntoIterator<Item = &'a Path>,
) -> Result<(), NodeError> {
    for dir in dirs.into_iter().filter(|dir| *dir != source) {
        first_start::remove(dir, acceptor::FILE_NAME).map_err(NodeError::file(dir))?;
        FILES.iter().try_for_each(|name| copy(source, dir, name))?;
    }
    Ok(())
}

/// Copies a file, or its absence. Needs no free space if nothing changes.
fn copy(from: &Path, to: &Path, name: &str) -> Result<(), NodeError> {
    let copied = match std::fs::read(from.join(name)) {
        Ok(bytes)
            if std::fs::read(to.join(name)).is_ok_and(|it| unpadded(&it) == unpadded(&bytes)) =>
        {
            Ok(())
        }
        Ok(bytes) => durable::replace(to, name, &bytes, durable::SECRET),
        Err(error) if error.kind() == io::ErrorKind::NotFound => first_start::remove(to, name),
        Err(source) => return Err(NodeError::File { path: from.join(name), source }),
    };
    copied.map_err(NodeError::file(&to.join(name)))
}

/// The padding of the schema depends on the device.
fn unpadded(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

#[cfg(test)]
mod tests {
    use annulus_node::metadata::compression::Compression;

    use super::*;

    #[test]
    fn primary_gets_the_newest_schema_and_keeps_only_current_votes() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [primary, other] = [dirs[0].path(), dirs[1].path()];
        let write = |dir: &Path, name, bytes: &[u8]| std::fs::write(dir.join(name), bytes).unwrap();
        let mut schema = Schema::new(Compression::Lz4);
        write(primary, namespaces::FILE_NAME, &schema.encode());
        write(primary, acceptor::FILE_NAME, b"votes");
        write(primary, BOOT_EPOCH_NAME, b"7\n");
        distribute(primary, [other]).unwrap();
        assert!(!other.join(acceptor::FILE_NAME).exists());

        // The primary drive has failed for a while within a boot.
        schema.raise(3);
        write(other, namespaces::FILE_NAME, &schema.encode());
        write(other, exclusion::FILE_NAME, b"removed\n");
        update_primary(primary, &[other, primary]).unwrap();
        assert_eq!(newest_schema(&[primary]).unwrap().1.level(), 3);
        assert!(primary.join(exclusion::FILE_NAME).exists());
        assert!(primary.join(acceptor::FILE_NAME).exists());

        // It has missed a whole boot.
        write(other, BOOT_EPOCH_NAME, b"8\n");
        update_primary(primary, &[other, primary]).unwrap();
        assert_eq!(read_boot_epoch(primary).unwrap(), Some(8));
        assert!(!primary.join(acceptor::FILE_NAME).exists());
    }
}
