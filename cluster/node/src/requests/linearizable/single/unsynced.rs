//! The records that a single node has appended without a round, until they are visible. The next write of the key is built
//! on them, and cannot read them from the log, whose buffers belong to the kernel during a write.
//!
//! Invariant: a record is kept at least until it is visible. The log's limit on pending bytes bounds the memory.

use std::ops::Range;

use annulus_cluster::linearizable::Version;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Kind, NamespaceId, RecordRef, Token, Value};

/// Most records and bytes for which a generation keeps its memory.
const SPARE_RECORDS_MAX: usize = 4 << 10;
const SPARE_BYTES_MAX: usize = 512 << 10;

struct Entry {
    lsn: Lsn,
    kind: Kind,
    version: Version,
    expiry_ms: u64,
    key_size: usize,
    /// The key and then the value, in the bytes of its generation.
    bytes: Range<usize>,
}

/// Records in the order of the log.
#[derive(Default)]
struct Generation {
    entries: Vec<Entry>,
    bytes: Vec<u8>,
}

/// New records join the newer generation. The older one is emptied as a whole.
#[derive(Default)]
pub(super) struct UnsyncedRecords {
    older: Generation,
    newer: Generation,
}

impl UnsyncedRecords {
    /// Keeps a record that the log has just accepted. The log is visible up to `visible`.
    #[inline]
    pub(super) fn push(&mut self, lsn: Lsn, record: &RecordRef<'_>, visible: Lsn) {
        if self.older.entries.last().is_none_or(|it| it.lsn <= visible) {
            std::mem::swap(&mut self.older, &mut self.newer);
            self.newer.entries.clear();
            self.newer.entries.shrink_to(SPARE_RECORDS_MAX);
            self.newer.bytes.clear();
            self.newer.bytes.shrink_to(SPARE_BYTES_MAX);
        }
        let Generation { entries, bytes } = &mut self.newer;
        let (start, RecordRef { kind, expiry_ms, .. }) = (bytes.len(), *record);
        bytes.extend_from_slice(record.key);
        record.value.copy_to(bytes);
        let (version, bytes) = (record.version(), start..bytes.len());
        entries.push(Entry { lsn, kind, version, expiry_ms, key_size: record.key.len(), bytes });
    }

    /// The record with this number, if it is kept and has this key. The log must have it under this token and namespace.
    pub(super) fn get(
        &self,
        lsn: Lsn,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<RecordRef<'_>> {
        [&self.newer, &self.older].into_iter().find_map(|Generation { entries, bytes }| {
            let entry = &entries[entries.binary_search_by_key(&lsn, |it| it.lsn).ok()?];
            let Entry { kind, version: (timestamp, dot), expiry_ms, .. } = *entry;
            let (stored_key, value) = bytes[entry.bytes.clone()].split_at(entry.key_size);
            (stored_key == key).then_some(RecordRef {
                token,
                namespace,
                incarnation: 0,
                kind,
                dot,
                timestamp,
                expiry_ms,
                key: stored_key,
                value: Value::Whole(value),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{Dot, OriginId, Timestamp};

    use super::*;

    fn record(lsn: u64, key: &[u8]) -> RecordRef<'_> {
        RecordRef {
            token: Token(1),
            namespace: NamespaceId(8),
            incarnation: 0,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(1), sequence: lsn },
            timestamp: Timestamp(lsn),
            expiry_ms: lsn,
            key,
            value: Value::Whole(b"value"),
        }
    }

    #[test]
    fn record_is_found_by_its_own_key_until_it_is_visible() {
        const LAG: u64 = 7;
        let mut records = UnsyncedRecords::default();
        for appended in 1..100u64 {
            let visible = appended.saturating_sub(LAG);
            records.push(Lsn(appended), &record(appended, b"key"), Lsn(visible));
            for lsn in visible + 1..=appended {
                let get = |key: &[u8]| records.get(Lsn(lsn), Token(1), NamespaceId(8), key);
                assert_eq!((get(b"key"), get(b"keyv")), (Some(record(lsn, b"key")), None));
            }
            let kept = records.older.entries.len() + records.newer.entries.len();
            assert!(kept as u64 <= 2 * LAG);
        }
    }
}
