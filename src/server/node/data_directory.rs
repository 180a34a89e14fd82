//! Notices that the path of the data directory leads to another directory, as after a mount over it.
//!
//! The node opens files by their paths, so it would then spread its data over two directories and damage both.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_config::logging;

/// As for any other failure of `annulus serve`.
const EXIT_CODE: i32 = 4;
const LOG_TIMEOUT: Duration = Duration::from_millis(300);

/// The directory that the node has locked. It stays open, so that its inode number is not reused.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    file: File,
}

impl DataDirectory {
    pub(crate) fn open(path: &Path) -> io::Result<DataDirectory> {
        Ok(DataDirectory { path: path.to_owned(), file: File::open(path)? })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the path still leads to this directory.
    pub(crate) fn is_in_place(&self) -> io::Result<bool> {
        let (own, found) = (self.file.metadata()?, self.path.metadata()?);
        Ok((own.dev(), own.ino()) == (found.dev(), found.ino()))
    }

    /// Ends the process if another directory has the path. A clean stop would write to that directory, whereas a crash
    /// loses no durable write.
    pub(crate) fn exit_if_replaced(&self) {
        if self.is_in_place().is_ok_and(|is_in_place| !is_in_place) {
            logging::log_fatal(&format!(
                "stopping at once: {} is now another directory, because a volume was mounted or unmounted there; \
                 restore the previous mounts, and start the node again",
                self.path.display()
            ));
            logging::finish(LOG_TIMEOUT);
            std::process::exit(EXIT_CODE);
        }
    }
}
