//! What a snapshot and a running server both provide: Redis keys with their values and expiry times.
//!
//! Invariant: a value is never larger than the [`Limits`], so a source's memory does not depend on its data.

use annulus_net::internal::Record;
pub(super) use annulus_net::internal::{Entry, FIELD_OVERHEAD, Field, HashBuilder, Limits, Value};

/// The next thing that a source has found.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item {
    Key(Entry),
    Notice(Notice),
}

impl From<Record> for Item {
    fn from(record: Record) -> Item {
        match record {
            Record::Key(entry) => Item::Key(entry),
            Record::Functions => Item::Notice(Notice::Functions),
            Record::ClusterSnapshot => Item::Notice(Notice::ClusterSnapshot),
            Record::LogBase => Item::Notice(Notice::LogBase),
        }
    }
}

/// Something about a source as a whole that the user should know.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Notice {
    #[error("the snapshot contains Redis functions, which are not imported")]
    Functions,
    #[error(
        "the snapshot is from one node of a Redis Cluster; also import the snapshots of the other \
         primaries"
    )]
    ClusterSnapshot,
    #[error(
        "the file is the base of a Redis log (AOF), and lacks the later writes; run SAVE and \
         import dump.rdb, or copy from the running server"
    )]
    LogBase,
    #[error("the source is a replica, so it may lack the latest writes")]
    Replica,
    #[error(
        "the source is a replica that is not connected to its primary, so its keys may be \
         outdated or incomplete; copy from the primary"
    )]
    DisconnectedReplica,
    #[error(
        "cannot look for keys in databases from {database} on ({error}); allow SELECT, or name \
         the databases, as in --db 0"
    )]
    HiddenDatabases { database: u64, error: String },
    #[error("cannot check whether hash fields have TTLs ({0}); allow HPTTL")]
    HiddenFieldTtls(String),
    #[error("{0} slots of the Redis Cluster have no primary, so their keys are missing")]
    UnassignedSlots(u64),
    #[error(
        "the slots of the Redis Cluster moved during the copy, so keys may be missing; run the \
         import again"
    )]
    MovedSlots,
    #[error(
        "the source changed during the copy, {}; stop all writers, flush the imported databases \
         in Annulus, and run the import again",
        match keys {
            0 => "so a writer may still be running".to_owned(),
            1 => "and at least 1 key now differs from it".to_owned(),
            _ => format!("and at least {keys} keys now differ from it"),
        }
    )]
    Changed { keys: u64 },
    #[error("cannot check whether the source changed during the copy: {0}")]
    Unchecked(String),
    #[error("nothing was imported, because {0}")]
    Empty(&'static str),
}

impl Notice {
    /// Whether the copy lacks data that the source had when it was read. Other notices leave the exit code at 0.
    pub(super) fn is_incomplete(&self) -> bool {
        !matches!(
            self,
            Notice::Functions
                | Notice::ClusterSnapshot
                | Notice::Replica
                | Notice::Changed { .. }
                | Notice::Unchecked(_)
                | Notice::Empty(_)
        )
    }
}
