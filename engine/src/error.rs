//! The engine's errors. Few, and each documents the state that it leaves.

use std::io;
use std::path::PathBuf;
use std::rc::Rc;

/// The remedies for damage that a start with `--accept-loss` can pass.
pub(crate) const LOST_LOG_REMEDY: &str = "restore a backup, or accept the loss with `serve --accept-loss`; `annulus inspect --verify` lists all damage";
pub(crate) const MISSING_TABLE_REMEDY: &str = "put the file back, or keep all other records with `serve --accept-loss`; \
    a cluster then rebuilds the table from other replicas";
pub(crate) const LOST_EDITS_REMEDY: &str = "replace the node if other replicas are intact, restore a backup, or keep all \
    readable records with `serve --accept-loss`";

/// Result of an engine operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an engine operation failed.
///
/// Clones share their source, because one failed sync fails every write that waited for it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The system refused an operation on a file. State: unchanged, unless the operation was a
    /// write or sync of the commit log, which then also poisons the log.
    #[error("{operation} {path}: {source}", path = path.display())]
    Io {
        /// The operation: "open", "read at offset 4096", "sync".
        operation: String,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: Rc<io::Error>,
    },
    /// Bytes on disk fail their check. State: unchanged; the bytes are not used.
    #[error("{path} is damaged at offset {offset}: {what}; {remedy}", path = path.display())]
    Corrupt {
        /// The damaged file.
        path: PathBuf,
        /// Offset of the damage, in bytes.
        offset: u64,
        /// The first violated rule.
        what: String,
        /// What the operator can do.
        remedy: &'static str,
    },
    /// The disk is full or below its reserve. State: unchanged, the write has not started.
    #[error("the disk is full: {what}; free space or add a node, and writes resume automatically")]
    Full {
        /// Which space, how much is left, how much is needed.
        what: String,
    },
    /// An earlier write or sync of the log failed. State: poisoned until the shard is reopened;
    /// waiting writes may or may not survive.
    #[error("the commit log is poisoned: {what}; the shard stops acknowledging until reopened")]
    Poisoned {
        /// The failure that poisoned it.
        what: String,
    },
    /// A file or directory belongs to another cluster, node or shard, or has a newer format. State:
    /// unchanged, nothing was opened.
    #[error("{path} is incompatible: {what}; {remedy}", path = path.display())]
    Mismatch {
        /// The file or directory.
        path: PathBuf,
        /// Expected and actual value.
        what: String,
        /// What the operator can do.
        remedy: &'static str,
    },
    /// A value of a request or an option is out of range. State: unchanged.
    #[error("{what}")]
    Invalid {
        /// Which value, and what is allowed.
        what: String,
    },
    /// A timestamp of the request or record is too far ahead of this node's clock. State:
    /// unchanged; it is accepted once the clock has caught up.
    #[error("{0}")]
    ClockSkew(#[from] crate::model::timestamp::ClockSkew),
    /// The write would leave the key with more siblings than allowed. State: unchanged, the write
    /// has not started.
    #[error("{0}")]
    TooManySiblings(#[from] crate::model::causality::TooManySiblings),
    /// Too much work is pending. State: unchanged, the write has not started.
    #[error("busy: {what}")]
    Busy {
        /// Which limit was reached.
        what: &'static str,
    },
}

impl Error {
    /// An [`Error::Io`].
    pub fn io(operation: impl Into<String>, path: impl Into<PathBuf>, source: io::Error) -> Error {
        Error::Io { operation: operation.into(), path: path.into(), source: Rc::new(source) }
    }

    /// An [`Error::Corrupt`] with the usual remedy.
    pub fn corrupt(path: impl Into<PathBuf>, offset: u64, what: impl Into<String>) -> Error {
        Error::Corrupt {
            path: path.into(),
            offset,
            what: what.into(),
            remedy: "a running cluster rebuilds the data of a table from other replicas; otherwise, restore a backup; \
                     `annulus inspect --verify` lists all damage",
        }
    }

    /// Whether the shard opens despite this damage once its loss is accepted.
    #[doc(hidden)]
    #[must_use]
    pub fn is_acceptable_damage(&self) -> bool {
        matches!(
            self,
            Error::Corrupt {
                remedy: LOST_LOG_REMEDY | MISSING_TABLE_REMEDY | LOST_EDITS_REMEDY,
                ..
            }
        )
    }

    /// Whether the error means that the file does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the system temporarily lacks descriptors or memory. State: nothing was done.
    #[must_use]
    pub fn is_shortage(&self) -> bool {
        // ENOMEM, ENFILE, EMFILE: Linux, `include/uapi/asm-generic/errno-base.h`.
        let is_short = |errno| [12, 23, 24].contains(&errno);
        matches!(self, Error::Io { source, .. } if source.raw_os_error().is_some_and(is_short))
    }

    /// Whether the error means that the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Error::Full { .. } => true,
            Error::Io { source, .. } => means_full(source),
            _ => false,
        }
    }
}

/// Whether the system's error means that the disk is full: no blocks or inodes are left (ENOSPC),
/// the quota of the user, group or project is used up (EDQUOT), the file would exceed the limit of
/// the process or of the file system (EFBIG), or a write wrote nothing.
#[must_use]
pub fn means_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge | WriteZero)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_space_errors_all_map_to_full() {
        let is_full = |source| Error::io("write", "x", source).is_full();
        for errno in [libc_errno::ENOSPC, libc_errno::EDQUOT, libc_errno::EFBIG] {
            assert!(is_full(io::Error::from_raw_os_error(errno)), "errno {errno}");
        }
        assert!(is_full(io::ErrorKind::WriteZero.into()));
        for errno in [libc_errno::EIO, libc_errno::EROFS, libc_errno::EACCES] {
            assert!(!is_full(io::Error::from_raw_os_error(errno)), "errno {errno}");
        }
    }

    /// Linux error numbers; `libc` is a dependency of the driver only.
    mod libc_errno {
        pub(super) const EIO: i32 = 5;
        pub(super) const EACCES: i32 = 13;
        pub(super) const EFBIG: i32 = 27;
        pub(super) const ENOSPC: i32 = 28;
        pub(super) const EROFS: i32 = 30;
        pub(super) const EDQUOT: i32 = 122;
    }
}
