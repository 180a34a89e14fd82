//! The empty file `log/OWNER-node-shard-created`, which ties a commit log to its shard's directory.
//!
//! A segment names only its cluster and its shard number. After a wrong link, mount or copy, a shard would therefore
//! replay another node's log instead of its own. The name alone needs no free block and cannot be torn.
//!
//! Invariant: a log is marked only after its shard has opened it. A log without the file is accepted, because earlier
//! releases neither write nor read it.

use std::fs::File;
use std::io;
use std::path::Path;

use annulus_engine::Error;
use annulus_engine::identity::Identity;
use annulus_engine::recover::LOG_DIR;

const PREFIX: &str = "OWNER-";

/// Checks the log in a shard's directory. Opening the log reports one that cannot be read.
///
/// # Errors
/// `Mismatch` if it belongs to another shard's directory.
pub fn check(shard_dir: &Path, identity: &Identity) -> Result<(), Error> {
    let (path, own) = (shard_dir.join(LOG_DIR), file_name(identity));
    let entries = path.read_dir().into_iter().flatten().flatten();
    let mut names = entries.filter_map(|it| it.file_name().into_string().ok());
    let Some(other) = names.find(|it| is_marker(it) && *it != own) else { return Ok(()) };
    Err(Error::Mismatch {
        path,
        what: format!(
            "the commit log belongs to another node or shard: it contains {other} instead of {own}"
        ),
        remedy: "mount or link this shard's own log there; if that is lost, use an empty directory",
    })
}

/// Marks the log in a shard's directory.
///
/// # Errors
/// Those of the file system.
pub fn mark(shard_dir: &Path, identity: &Identity) -> io::Result<()> {
    let dir = shard_dir.join(LOG_DIR);
    match File::create_new(dir.join(file_name(identity))) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|_| File::open(dir)?.sync_all()),
    }
}

/// Whether this is the name of such a file.
#[must_use]
pub fn is_marker(name: &str) -> bool {
    name.starts_with(PREFIX)
}

fn file_name(identity: &Identity) -> String {
    format!("{PREFIX}{}-{}-{:x}", identity.node.0, identity.shard, identity.created.0)
}
