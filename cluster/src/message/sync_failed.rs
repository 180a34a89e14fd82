//! The message `SyncFailed`, from format version 5 on: the kind 48, and the ID (8) of a `Sync` whose page is unreadable.
//! If the page begins in a damaged range, the last token (8) of that range follows.

use annulus_engine::model::Token;

use super::kind;

/// The message, with its kind.
#[must_use]
pub fn encode(id: u64, damaged_until: Option<Token>) -> Vec<u8> {
    let fields = [Some(id), damaged_until.map(|it| it.0)].into_iter().flatten();
    std::iter::once(kind::SYNC_FAILED).chain(fields.flat_map(u64::to_le_bytes)).collect()
}

/// The ID and the token; `None` for any other bytes.
#[inline]
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<(u64, Option<Token>)> {
    match bytes.strip_prefix(&[kind::SYNC_FAILED])?.as_chunks() {
        ([id], []) => Some((u64::from_le_bytes(*id), None)),
        ([id, last], []) => Some((u64::from_le_bytes(*id), Some(Token(u64::from_le_bytes(*last))))),
        _ => None,
    }
}
