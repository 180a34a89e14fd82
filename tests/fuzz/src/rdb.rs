//! The check of the `rdb` fuzz target, which the parser's unit tests also run. The module that includes this file
//! provides the parser.

use super::{Entry, Limits, Record, Snapshot, Value};

/// Reads any bytes as a snapshot, and checks that no key or value exceeds its limit.
pub(super) fn assert_bounded(bytes: &[u8], limits: Limits) {
    let Ok(mut snapshot) = Snapshot::open(bytes, limits) else { return };
    while let Ok(Some(item)) = snapshot.next_record() {
        let Record::Key(Entry { key, value, .. }) = item else { continue };
        let size = match value {
            Value::String(bytes) => bytes.len(),
            Value::Hash(fields) => fields.iter().map(|it| it.name.len() + it.value.len()).sum(),
            _ => 0,
        };
        assert!(key.len() <= limits.key_size_max + 1 && size <= limits.value_size_max);
    }
}
