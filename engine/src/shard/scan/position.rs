//! A position between two records in scan order.
//!
//! Invariant: positions are ordered like the records around them.

use crate::model::{NamespaceId, RecordRef, Token};

/// Where a scan begins or continues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) token: Token,
    /// The position is after this key of the token; `None` is before all of its keys.
    after: Option<(NamespaceId, Vec<u8>)>,
}

impl Position {
    pub(super) fn new(token: Token, after: Option<(NamespaceId, &[u8])>) -> Position {
        Position { token, after: after.map(|(namespace, key)| (namespace, key.to_vec())) }
    }

    pub(super) fn after(&self) -> Option<(NamespaceId, &[u8])> {
        self.after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()))
    }

    /// Whether the record lies before this position.
    pub(super) fn has_passed(&self, record: &RecordRef<'_>) -> bool {
        match self.after() {
            Some((namespace, key)) => record.cmp_key(self.token, namespace, key).is_le(),
            None => record.token < self.token,
        }
    }

    /// Moves behind the record.
    pub(super) fn pass(&mut self, record: &RecordRef<'_>) {
        debug_assert!(!self.has_passed(record), "a scan returns each key once, in order");
        self.token = record.token;
        let (namespace, key) = self.after.get_or_insert_with(|| (record.namespace, Vec::new()));
        *namespace = record.namespace;
        key.clear();
        key.extend_from_slice(record.key);
    }
}
