//! What a reader of a key would have got, from the records that several shards have of it.
//!
//! Invariant: the order of the records does not matter.

use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Dot, Kind, Record, RecordRef, Timestamp, WallMicros};
use annulus_node::metadata::namespaces::Mode;
use annulus_node::with_client_record;

/// A live value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The value.
    pub value: Vec<u8>,
    /// When it expires, in milliseconds since 2024-01-01; 0: never.
    pub expiry_ms: u64,
    /// The write that made it.
    pub version: (Timestamp, Dot),
}

/// The values that are live at `now`: several if they are siblings. States of keys must be filled
/// ([`Shard::filled`](annulus_engine::shard::Shard::filled)).
#[must_use]
pub fn live_values(records: &[Record], mode: Mode, now: WallMicros) -> Vec<Found> {
    if mode == Mode::Siblings || records.iter().any(|record| record.kind == Kind::Siblings) {
        let states = records.iter().filter_map(|record| KeyState::of_borrowed(record).ok());
        let merged = states.reduce(|one, other| one.merge(&other)).unwrap_or_default();
        let found = merged.live(now).map(|sibling| Found {
            value: sibling.value.to_vec(),
            expiry_ms: sibling.expiry_ms,
            version: sibling.version(),
        });
        return found.collect();
    }
    let newest = last_write(records.iter().map(Record::as_ref));
    newest.and_then(|newest| live_value(&newest, mode, now)).into_iter().collect()
}

/// The record that wins among those of several shards. Partition generations do not count, because each shard has its
/// own.
pub(super) fn last_write<'a>(
    records: impl Iterator<Item = RecordRef<'a>>,
) -> Option<RecordRef<'a>> {
    records.max_by_key(RecordRef::version)
}

/// The value of a key without siblings, from its newest record.
pub(super) fn live_value(newest: &RecordRef<'_>, mode: Mode, now: WallMicros) -> Option<Found> {
    let found = |record: &RecordRef<'_>| {
        record.is_live(now).then(|| Found {
            value: record.value.to_vec(),
            expiry_ms: record.expiry_ms,
            version: record.version(),
        })
    };
    match mode {
        Mode::Linearizable => with_client_record(newest, found),
        Mode::Lww | Mode::Siblings => found(newest),
    }
}
