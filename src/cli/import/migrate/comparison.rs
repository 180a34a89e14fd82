//! Compares what was copied from a running server with what the server contains after the copy.
//!
//! Invariant: every key that was written, deleted or given another TTL counts once. A key that has merely expired does
//! not count, because its copy expires too. The [`Sorter`] bounds the memory.

use std::hash::{BuildHasher as _, RandomState};

use crate::cli::import::migrate::entry::{Entry, Value};
use crate::cli::import::sorter::{Sorter, SpillError, fingerprint};

/// The expiry time of a key without a TTL.
const NEVER: u64 = u64::MAX;

/// When a key was read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pass {
    Copy = 0,
    Check = 1,
}

/// What a pass has found for a key.
#[derive(Clone, Copy)]
struct State {
    digest: u64,
    expiry_unix_ms: u64,
}

/// The keys of both passes.
pub(super) struct Comparison {
    hasher: RandomState,
    /// The fingerprint of a key, a sequence number with the pass in its lowest bit, and the [`State`].
    entries: Sorter<5>,
    count: u64,
}

impl Comparison {
    pub(super) fn new() -> Comparison {
        Comparison { hasher: RandomState::new(), entries: Sorter::new(), count: 0 }
    }

    /// Adds a key. If SCAN returns a key twice, the later entry counts, as it does in the copy.
    pub(super) fn add(&mut self, pass: Pass, entry: &Entry) {
        let digest = match &entry.value {
            Value::Gone => return,
            // Redis may return the fields in another order each time, and fields with a TTL may expire.
            Value::Hash(fields) => fields
                .iter()
                .filter(|field| field.expiry_unix_ms.is_none())
                .fold(0, |digest, field| digest ^ self.hasher.hash_one(field)),
            value => self.hasher.hash_one(value),
        };
        let [high, low] = fingerprint(&self.hasher, (entry.database, &entry.key));
        let expiry = entry.expiry_unix_ms.map_or(NEVER, i64::unsigned_abs);
        self.count += 1;
        self.entries.push([high, low, 2 * self.count + pass as u64, digest, expiry]);
    }

    /// The number of keys that differ. Expiry times are accurate to `error_ms`.
    pub(super) fn finish(self, now_unix_ms: u64, error_ms: u64) -> Result<u64, SpillError> {
        let is_live = |state: &State| state.expiry_unix_ms > now_unix_ms.saturating_add(error_ms);
        let differs = |states: [Option<State>; 2]| match states {
            _ if !states.iter().flatten().any(is_live) => false,
            [Some(copy), Some(source)] => {
                copy.digest != source.digest
                    || copy.expiry_unix_ms.abs_diff(source.expiry_unix_ms) > error_ms
            }
            _ => true,
        };
        let (mut count, mut key, mut states) = (0, None, [None; 2]);
        self.entries.drain(|[high, low, sequence, digest, expiry_unix_ms]| {
            if key.replace([high, low]) != Some([high, low]) {
                count += u64::from(differs(std::mem::take(&mut states)));
            }
            states[usize::from(sequence % 2 == 1)] = Some(State { digest, expiry_unix_ms });
        })?;
        Ok(count + u64::from(differs(states)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::import::migrate::entry::Field;

    fn string(value: &str, expiry_unix_ms: Option<i64>) -> Entry {
        Entry { database: 0, key: b"k".into(), value: Value::String(value.into()), expiry_unix_ms }
    }

    fn hash(pairs: [(&str, &str); 2]) -> Entry {
        let field = |(name, value): (&str, &str)| Field {
            name: name.into(),
            value: value.into(),
            expiry_unix_ms: None,
        };
        Entry { value: Value::Hash(pairs.map(field).into()), ..string("", None) }
    }

    /// Compares at the time 1,000, with an error of 10.
    fn changes(copy: &[Entry], source: &[Entry]) -> u64 {
        let mut comparison = Comparison::new();
        copy.iter().for_each(|entry| comparison.add(Pass::Copy, entry));
        source.iter().for_each(|entry| comparison.add(Pass::Check, entry));
        comparison.finish(1_000, 10).unwrap()
    }

    #[test]
    fn writes_deletes_and_new_ttls_are_changes() {
        assert_eq!(changes(&[string("1", None)], &[string("2", None)]), 1);
        assert_eq!(changes(&[string("1", Some(5_000))], &[]), 1);
        assert_eq!(changes(&[], &[string("1", None)]), 1);
        assert_eq!(changes(&[string("1", None)], &[string("1", Some(5_000))]), 1);
        assert_eq!(changes(&[string("1", Some(900))], &[string("1", Some(5_000))]), 1);
        assert_eq!(changes(&[string("1", None)], &[Entry { database: 1, ..string("1", None) }]), 2);
        assert_eq!(
            changes(&[hash([("a", "1"), ("b", "2")])], &[hash([("a", "2"), ("b", "1")])]),
            1
        );
    }

    #[test]
    fn expiry_latency_field_order_and_repeats_are_not_changes() {
        assert_eq!(changes(&[string("1", Some(995))], &[]), 0);
        assert_eq!(changes(&[string("1", Some(5_000))], &[string("1", Some(5_010))]), 0);
        assert_eq!(
            changes(&[hash([("a", "1"), ("b", "2")])], &[hash([("b", "2"), ("a", "1")])]),
            0
        );
        let (old, new) = (|| string("1", None), || string("2", None));
        assert_eq!(changes(&[old(), new()], &[new(), new()]), 0);
    }
}
