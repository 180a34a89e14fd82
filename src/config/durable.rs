//! Small files of a data directory that are replaced atomically, with blocking calls.
//!
//! Invariant: a crash leaves the old file or the new one. The new one is written aside, synced and renamed,
//! and the directory is synced.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use annulus_node::durable::aside;

/// Permissions of a file that other users may read, before the umask.
pub const READABLE: u32 = 0o666;
/// Permissions of a secret.
pub const SECRET: u32 = 0o600;

/// If `name` is the temporary file of an interrupted replacement: the name of the file to replace.
pub fn replaced_by(name: &str) -> Option<&str> {
    name.strip_suffix(".new")
}

/// Whether a write has failed for lack of space.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Replaces a file. On a full disk the old one is overwritten in place.
pub fn replace(dir: &Path, name: &str, bytes: &[u8], mode: u32) -> io::Result<()> {
    let (path, new) = (dir.join(name), aside(dir, name));
    let write = || -> io::Result<()> {
        let mut options = std::fs::File::options();
        let mut file = options.create(true).write(true).truncate(true).mode(mode).open(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&new, &path)?;
        std::fs::File::open(dir)?.sync_all()
    };
    let write_over = || -> io::Result<()> {
        let _ = std::fs::remove_file(&new);
        let mut file = std::fs::File::options().write(true).open(&path)?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()
    };
    match write() {
        Err(error) if is_full(&error) => write_over().map_err(|_| error),
        written => written,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replacement_leaves_the_new_file_and_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        for bytes in [&b"a first one"[..], b"another"] {
            replace(dir.path(), "FILE", bytes, SECRET).unwrap();
            assert_eq!(std::fs::read(dir.path().join("FILE")).unwrap(), bytes);
        }
        let mode = std::fs::metadata(dir.path().join("FILE")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, SECRET);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
