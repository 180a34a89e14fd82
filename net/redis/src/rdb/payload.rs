//! The payload of DUMP and RESTORE: one value, encoded as in a snapshot.
//!
//! ```text
//! type 1 | value | RDB version 2 | CRC-64 of all earlier bytes 8
//! ```
//!
//! Invariant: a payload is decoded exactly or refused, within a fixed multiple of the largest value's memory.

use super::entry::{Limits, Value};
use super::input::{Input, append_crc};
use super::{Dialect, REDIS_VERSION_MAX, Snapshot, VALKEY_VERSION_MAX};
use crate::data::Data;
use crate::hash::{Hash, MAGIC};

/// A server accepts versions up to its own. This is the version of Redis 2.6, which introduced RESTORE.
const WRITTEN_VERSION: u16 = 6;
const STRING: u8 = 0;
const PLAIN_HASH: u8 = 4;

/// Why a payload is refused. The text of each error is its reply.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PayloadError {
    #[error("ERR DUMP payload version or checksum are wrong")]
    Footer,
    #[error("ERR Bad data format")]
    Damaged,
    #[error("ERR cannot restore the value: it exceeds {0} bytes (`value-size-max`)")]
    TooLarge(usize),
    #[error("ERR cannot restore a value of type {0}: Annulus stores only strings and hashes")]
    Type(String),
    #[error(
        "ERR cannot restore the hash: fields cannot have TTLs; remove them with HPERSIST before DUMP"
    )]
    FieldTtl,
    #[error("ERR cannot restore the string: it begins with the 16 bytes that mark a stored hash")]
    HashPrefix,
}

/// `None` for an absent key.
pub(crate) fn encode(data: &Data) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    match data {
        Data::Absent => return None,
        Data::Text(text) => {
            out.push(STRING);
            put_string(&mut out, text);
        }
        Data::Hash(hash) => {
            out.push(PLAIN_HASH);
            put_length(&mut out, hash.len());
            for (name, value) in hash.iter() {
                put_string(&mut out, name);
                put_string(&mut out, value);
            }
        }
    }
    Some(with_footer(out, WRITTEN_VERSION))
}

/// `size_max` limits the value as Annulus stores it.
pub(crate) fn decode(payload: &[u8], size_max: usize) -> Result<Data, PayloadError> {
    let (covered, checksum) = payload.split_last_chunk().ok_or(PayloadError::Footer)?;
    let (body, version) = covered.split_last_chunk().ok_or(PayloadError::Footer)?;
    let version = u32::from(u16::from_le_bytes(*version));
    let dialect = match version {
        _ if u64::from_le_bytes(*checksum) != append_crc(0, covered) => {
            return Err(PayloadError::Footer);
        }
        0..=REDIS_VERSION_MAX => Dialect::Redis,
        80..=VALKEY_VERSION_MAX => Dialect::Valkey,
        _ => return Err(PayloadError::Footer),
    };
    let (&code, bytes) = body.split_first().ok_or(PayloadError::Damaged)?;
    let limits = Limits { key_size_max: 0, value_size_max: size_max };
    let mut reader = Snapshot { input: Input::new(bytes), dialect, version, limits, database: 0 };
    let value = reader.value(code).map_err(|_| PayloadError::Damaged)?;
    if code > reader.type_max() || reader.input.byte().is_ok() {
        return Err(PayloadError::Damaged);
    }
    match value {
        Value::String(text) if text.starts_with(&MAGIC) => Err(PayloadError::HashPrefix),
        Value::String(text) => Ok(Data::Text(text)),
        Value::Hash(fields) if fields.iter().any(|it| it.expiry_unix_ms.is_some()) => {
            Err(PayloadError::FieldTtl)
        }
        Value::Hash(fields) if !fields.is_empty() => {
            let hash =
                Hash::of_distinct(fields.into_iter().map(|it| (it.name, it.value)).collect());
            (hash.size() <= size_max)
                .then_some(Data::Hash(hash))
                .ok_or(PayloadError::TooLarge(size_max))
        }
        Value::TooLarge => Err(PayloadError::TooLarge(size_max)),
        Value::Other(name) => Err(PayloadError::Type(name)),
        Value::Hash(_) | Value::Unreadable(_) | Value::Gone => Err(PayloadError::Damaged),
    }
}

/// For the fuzzer, which cannot guess checksums: decodes any bytes as a type and a value.
///
/// # Panics
/// An accepted value exceeds the limit, or changes when it is dumped and restored.
pub fn assert_payload_bounded(body: &[u8], size_max: usize) {
    for version in [WRITTEN_VERSION, 12, 80] {
        let Ok(data) = decode(&with_footer(body.to_vec(), version), size_max) else { continue };
        let payload = encode(&data).expect("a restored key exists");
        assert!(payload.len() <= size_max + size_max / 1000 + 16);
        assert_eq!(decode(&payload, size_max), Ok(data));
    }
}

fn with_footer(mut payload: Vec<u8>, version: u16) -> Vec<u8> {
    payload.extend(version.to_le_bytes());
    payload.extend(append_crc(0, &payload).to_le_bytes());
    payload
}

fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_length(out: &mut Vec<u8>, length: usize) {
    match u32::try_from(length).expect("a value is smaller than 4 GiB").to_be_bytes() {
        [0, 0, 0, low @ ..0x40] => out.push(low),
        [0, 0, high @ ..0x40, low] => out.extend([0x40 | high, low]),
        bytes => out.extend([0x80].into_iter().chain(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_round_trips_up_to_the_size_limit() {
        for size in [1, 63, 64, 16_383, 16_384, 70_000] {
            let hash = Hash::of_distinct(vec![(vec![1; size], vec![]), (vec![], vec![2; size])]);
            for (size, data) in
                [(size, Data::Text(vec![0xff; size])), (hash.size(), Data::Hash(hash))]
            {
                let payload = encode(&data).unwrap();
                assert_eq!(decode(&payload, size), Ok(data));
                assert_eq!(decode(&payload, size - 1), Err(PayloadError::TooLarge(size - 1)));
            }
        }
    }

    #[test]
    fn invalid_payloads_are_refused_with_the_reason() {
        // 30,002 compressed bytes that expand to 2,640,001.
        let bomb =
            [b"\0\xc3\x80\0\0\x75\x32\x80\0\x28\x48\x81\0x", &b"\xe0\xff\0".repeat(10_000)[..]]
                .concat();
        for (body, version, error) in [
            (&b"\0\x01v"[..], 16, PayloadError::Footer),
            (b"", 9, PayloadError::Damaged),
            (b"\0\x01vv", 9, PayloadError::Damaged),
            (b"\0\x81\xff\xff\xff\xff\xff\xff\xff\xff", 9, PayloadError::Damaged),
            (b"\x04\0", 9, PayloadError::Damaged),
            (b"\x04\x02\x01a\x011\x01a\x012", 9, PayloadError::Damaged),
            (b"\x02\x01\x01a", 9, PayloadError::Type("set".into())),
            (b"\x16\x01\x01a\x011\0\0\0\0\0\x04\0\0", 80, PayloadError::FieldTtl),
            (&[b"\0\x10", &MAGIC[..]].concat(), 9, PayloadError::HashPrefix),
            (&bomb, 9, PayloadError::TooLarge(100)),
        ] {
            assert_eq!(decode(&with_footer(body.to_vec(), version), 100), Err(error));
        }
        let payload = encode(&Data::Text(b"value".to_vec())).unwrap();
        for at in 0..payload.len() {
            let mut changed = payload.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed, 100), Err(PayloadError::Footer));
            assert_eq!(decode(&payload[..at], 100), Err(PayloadError::Footer));
        }
    }
}
