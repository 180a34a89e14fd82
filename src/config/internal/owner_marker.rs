//! The empty file `log/OWNER-node-shard-created`, which ties a commit log to its shard's directory.
//!
//! A segment names only its cluster and its shard number. After a wrong link, mount or copy, a shard would therefore
//! replay another node's log instead of its own. The name alone needs no free block and cannot be torn.
//!
//! A `table` directory that is linked or mounted gets the same name, because a shard would delete foreign tables. There
//! it names a directory, which every release ignores.
//!
//! Invariant: a log is marked only after its shard has opened it. A log without the file is accepted, because earlier
//! releases neither write nor read it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use annulus_engine::Error;
use annulus_engine::identity::Identity;
use annulus_engine::recover::LOG_DIR;
use annulus_engine::tables::store::TABLE_DIR;

const PREFIX: &str = "OWNER-";

/// Checks the log and the tables in a shard's directory. Opening the shard reports what cannot be read.
///
/// # Errors
/// `Mismatch` if one belongs to another shard's directory.
pub fn check(shard_dir: &Path, identity: &Identity) -> Result<(), Error> {
    for (dir, subject) in [(LOG_DIR, "commit log"), (TABLE_DIR, "table directory")] {
        let (path, own) = (shard_dir.join(dir), file_name(identity));
        let entries = path.read_dir().into_iter().flatten().flatten();
        let mut names = entries.filter_map(|it| it.file_name().into_string().ok());
        let Some(other) = names.find(|it| is_marker(it) && *it != own) else { continue };
        let what = format!(
            "the {subject} belongs to another node or shard: it contains {other} instead of {own}"
        );
        let remedy =
            "mount or link this shard's own directory there; if that is lost, use an empty one";
        return Err(Error::Mismatch { path, what, remedy });
    }
    Ok(())
}

/// Marks the log and any separate tables in a shard's directory.
///
/// # Errors
/// Those of the file system.
pub fn mark(shard_dir: &Path, identity: &Identity) -> io::Result<()> {
    let (log, tables) = (shard_dir.join(LOG_DIR), shard_dir.join(TABLE_DIR));
    let persist = |dir: &Path, created: io::Result<()>| match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| File::open(dir)?.sync_all()),
    };
    persist(&log, File::create_new(log.join(file_name(identity))).map(drop))?;
    if tables.is_symlink() || tables.metadata()?.dev() != shard_dir.metadata()?.dev() {
        persist(&tables, std::fs::create_dir(tables.join(file_name(identity))))?;
    }
    Ok(())
}

/// Whether this is the name of such a file.
#[must_use]
pub fn is_marker(name: &str) -> bool {
    name.starts_with(PREFIX)
}

fn file_name(identity: &Identity) -> String {
    format!("{PREFIX}{}-{}-{:x}", identity.node.0, identity.shard, identity.created.0)
}
