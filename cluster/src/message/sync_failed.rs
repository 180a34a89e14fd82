//! The message `SyncFailed`, from format version 5 on: the kind 48, and the ID (8) of a `Sync` whose page is unreadable.

use super::kind;

/// The message, with its kind.
#[must_use]
pub fn encode(id: u64) -> Vec<u8> {
    [&[kind::SYNC_FAILED][..], &id.to_le_bytes()].concat()
}

/// The ID; `None` for any other bytes.
#[inline]
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.strip_prefix(&[kind::SYNC_FAILED])?.try_into().ok()?))
}
