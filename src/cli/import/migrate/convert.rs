//! Converts a Redis key to the bytes and the expiry time that the Redis port would store.
//!
//! Invariant: a converted key reads back through the Redis port with its original type, value and expiry time. A key
//! for which that is impossible is recorded in the [`Report`]. Pure.

use annulus_engine::model::limits::{KEY_SIZE_MAX, TTL_MS_MAX};
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_net::redis::hash::MAGIC;
use annulus_node::units::Span;

use crate::cli::import::migrate::entry::{Entry, Limits, Value};
use crate::cli::import::migrate::report::{Report, Skip};
use crate::cli::lines::{Expiry, Line, encode_hash};

/// The write for a key, or `None` if the key has expired or is skipped.
pub(super) fn convert(
    entry: Entry,
    limits: Limits,
    now_unix_ms: i64,
    report: &mut Report,
) -> Option<Line> {
    let Entry { database, key, mut value, expiry_unix_ms } = entry;
    let has_passed = |time: Option<i64>| time.is_some_and(|time| time <= now_unix_ms);
    if let Value::Hash(fields) = &mut value {
        fields.retain(|field| !has_passed(field.expiry_unix_ms));
    }
    let is_empty_hash = matches!(&value, Value::Hash(fields) if fields.is_empty());
    let mut has_field_ttls = false;
    let stored = match value {
        _ if is_empty_hash || has_passed(expiry_unix_ms) => None,
        Value::Gone => None,
        Value::Other(name) => Some(Err(Skip::Type(name))),
        _ if !(1..=KEY_SIZE_MAX).contains(&key.len()) => Some(Err(Skip::KeySize)),
        Value::Unreadable(code) => Some(Err(Skip::Unreadable(code))),
        Value::TooLarge => Some(Err(Skip::ValueSize(limits.value_size_max))),
        Value::String(bytes) if bytes.starts_with(&MAGIC) => Some(Err(Skip::HashPrefix)),
        Value::String(bytes) => Some(Ok(bytes)),
        Value::Hash(fields) => {
            has_field_ttls = fields.iter().any(|field| field.expiry_unix_ms.is_some());
            let bytes = encode_hash(fields.iter().map(|field| (&field.name, &field.value)));
            let fits = bytes.len() <= limits.value_size_max;
            Some(if fits { Ok(bytes) } else { Err(Skip::ValueSize(limits.value_size_max)) })
        }
    };
    match stored {
        None => report.expired += 1,
        Some(Err(reason)) => report.skip(reason, database, &key),
        Some(Ok(bytes)) => {
            if has_field_ttls {
                report.field_ttls.add(database, &key);
            }
            if is_hyperloglog(&bytes) {
                report.hyperloglogs.add(database, &key);
            }
            return Some(Line { expiry: expiry(expiry_unix_ms), ..Line::pair(key, bytes) });
        }
    }
    None
}

/// Whether a string has the header of a HyperLogLog: magic, encoding, three zero bytes and a cached count of 8 bytes.
fn is_hyperloglog(bytes: &[u8]) -> bool {
    matches!(bytes, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, rest @ ..] if rest.len() >= 8)
}

fn expiry(unix_ms: Option<i64>) -> Expiry {
    match unix_ms {
        // The key never expires, even in a namespace with a default TTL.
        None => Expiry::After(Span(std::time::Duration::ZERO)),
        Some(time) => {
            let time = u64::try_from(time).unwrap_or(0).saturating_sub(EPOCH_UNIX_MICROS / 1000);
            Expiry::At(time.clamp(1, TTL_MS_MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_net::redis::hash::Hash;

    use super::*;
    use crate::cli::import::migrate::entry::Field;

    const LIMITS: Limits = Limits { key_size_max: KEY_SIZE_MAX, value_size_max: 40 };
    /// One second after 2024-01-01.
    const NOW: i64 = 1_704_067_201_000;

    fn run(key: &[u8], value: Value, expiry_unix_ms: Option<i64>) -> (Option<Line>, Report) {
        let mut report = Report::default();
        let entry = Entry { database: 0, key: key.to_vec(), value, expiry_unix_ms };
        (convert(entry, LIMITS, NOW, &mut report), report)
    }

    fn hash(fields: &[(&str, &str, Option<i64>)]) -> Value {
        let field = |&(name, value, expiry_unix_ms): &(&str, &str, _)| Field {
            name: name.into(),
            value: value.into(),
            expiry_unix_ms,
        };
        Value::Hash(fields.iter().map(field).collect())
    }

    #[test]
    fn hash_has_the_encoding_of_the_redis_port_without_expired_fields() {
        let value = hash(&[("a", "1", None), ("b", "2", Some(NOW)), ("", "", Some(NOW + 1))]);
        let (line, report) = run(b"k", value, None);
        let mut expected = Hash::default();
        expected.set(b"a", b"1");
        expected.set(b"", b"");
        assert_eq!(line.unwrap().value, Some(expected.encode()));
        assert_eq!((report.field_ttls.count, report.is_complete()), (1, false));
    }

    #[test]
    fn expiry_times_are_kept_and_expired_keys_are_no_loss() {
        let expiry = |time| run(b"k", Value::String(Vec::new()), time).0.unwrap().expiry;
        assert_eq!(expiry(None), Expiry::After("0s".parse().unwrap()));
        assert_eq!(expiry(Some(NOW + 5)), Expiry::At(1005));
        assert_eq!(expiry(Some(i64::MAX)), Expiry::At(TTL_MS_MAX));
        for (value, time) in [
            (Value::String(Vec::new()), Some(NOW)),
            (Value::Other("list".into()), Some(-5)),
            (hash(&[("a", "1", Some(1))]), None),
            (Value::Gone, None),
        ] {
            let (line, report) = run(b"k", value, time);
            assert_eq!((line, report.expired, report.is_complete()), (None, 1, true));
        }
    }

    #[test]
    fn hyperloglog_is_copied_with_a_warning() {
        let sparse = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff".to_vec();
        let (line, report) = run(b"visitors", Value::String(sparse.clone()), None);
        assert_eq!((line.unwrap().value, report.is_complete()), (Some(sparse), true));
        assert!(report.warnings()[0].contains("`visitors`"));
        assert!(
            !run(b"k", Value::String(b"HYLL is just a word here".into()), None).1.has_warnings()
        );
    }

    #[test]
    fn keys_that_would_read_back_differently_are_skipped() {
        assert!(run(b"k", hash(&[("a", "12345678901", None)]), None).0.is_some());
        for (key, value, reason) in [
            (&b"k"[..], hash(&[("a", "123456789012", None)]), "value_size"),
            (b"k", Value::String([&MAGIC[..], b"x"].concat()), "hash_prefix"),
            (b"", Value::String(Vec::new()), "key_size"),
            (&[b'k'; KEY_SIZE_MAX + 1], Value::TooLarge, "key_size"),
        ] {
            let (line, report) = run(key, value, None);
            assert_eq!((line, report.skipped_counts()), (None, [(reason, 1)].into()));
        }
    }
}
