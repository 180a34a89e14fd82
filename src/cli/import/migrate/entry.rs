//! What a snapshot and a running server both provide: Redis keys with their values and expiry times.
//!
//! Invariant: a value is never larger than the [`Limits`], so a source's memory does not depend on its data.

/// Bytes that a stored hash needs for each field, besides its name and value.
pub(super) const FIELD_OVERHEAD: usize = 8;

/// The largest key and value that a source reads, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) key_size_max: usize,
    pub(super) value_size_max: usize,
}

/// The next thing that a source has found.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item {
    Key(Entry),
    Notice(Notice),
}

/// A Redis key.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) database: u64,
    /// A key above the limit is cut off one byte beyond the limit.
    pub(super) key: Vec<u8>,
    pub(super) value: Value,
    pub(super) expiry_unix_ms: Option<i64>,
}

/// The value of a Redis key.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum Value {
    String(Vec<u8>),
    Hash(Vec<Field>),
    /// A string or hash above the limit.
    TooLarge,
    /// A value of the type with this name.
    Other(String),
    /// The server refused to return the value, with this error code.
    Unreadable(String),
    /// The key expired or was deleted while it was read.
    Gone,
}

impl Value {
    /// A string, unless it is too large.
    pub(super) fn string(bytes: Vec<u8>, limits: Limits) -> Value {
        if bytes.len() > limits.value_size_max { Value::TooLarge } else { Value::String(bytes) }
    }
}

/// A field of a hash.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Field {
    pub(super) name: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) expiry_unix_ms: Option<i64>,
}

/// Collects the fields of a hash, and discards them once they exceed the limit.
pub(super) struct HashBuilder {
    fields: Vec<Field>,
    size: usize,
    size_max: usize,
}

impl HashBuilder {
    pub(super) fn new(limits: Limits) -> HashBuilder {
        HashBuilder { fields: Vec::new(), size: 0, size_max: limits.value_size_max }
    }

    pub(super) fn push(&mut self, field: Field) {
        let size = FIELD_OVERHEAD + field.name.len() + field.value.len();
        self.size = self.size.saturating_add(size);
        if self.size <= self.size_max {
            self.fields.push(field);
        }
    }

    pub(super) fn finish(self) -> Value {
        if self.size > self.size_max { Value::TooLarge } else { Value::Hash(self.fields) }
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
