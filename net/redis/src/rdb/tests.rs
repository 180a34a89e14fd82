//! Snapshots from real servers, damaged snapshots, and old encodings.

#[path = "../../../../tests/fuzz/src/rdb.rs"]
mod check;

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::Index;

use self::check::assert_bounded;
use super::*;

const LIMITS: Limits = Limits { key_size_max: 4096, value_size_max: 50_000 };
/// 2100-01-01, the expiry time in the snapshots.
const EXPIRY: i64 = 4_102_444_800_000;

/// A file of the fuzz corpus. `tests/fuzz/write-rdb.sh` shows the keys of those from real servers.
fn fixture(name: &str) -> Vec<u8> {
    match name {
        "redis-8.8.rdb" => {
            include_bytes!("../../../../tests/fuzz/corpus/rdb/redis-8.8.rdb").to_vec()
        }
        "valkey-9.1.rdb" => {
            include_bytes!("../../../../tests/fuzz/corpus/rdb/valkey-9.1.rdb").to_vec()
        }
        _ => panic!("unknown fixture {name}"),
    }
}

fn read(file: impl Read, limits: Limits) -> Result<Vec<Record>, RdbError> {
    let mut snapshot = Snapshot::open(file, limits)?;
    std::iter::from_fn(|| snapshot.next_record().transpose()).collect()
}

/// The values and expiry times by database and key, with the fields of hashes sorted.
fn keys(items: Vec<Record>) -> BTreeMap<(u64, Vec<u8>), (Value, Option<i64>)> {
    let mut keys = BTreeMap::new();
    for item in items {
        let Record::Key(mut entry) = item else { continue };
        if let Value::Hash(fields) = &mut entry.value {
            fields.sort_by(|a, b| a.name.cmp(&b.name));
        }
        keys.insert((entry.database, entry.key), (entry.value, entry.expiry_unix_ms));
    }
    keys
}

fn string(text: &str) -> Value {
    Value::String(text.into())
}

fn field(name: impl AsRef<[u8]>, value: &str, expiry_unix_ms: Option<i64>) -> Field {
    Field { name: name.as_ref().to_vec(), value: value.into(), expiry_unix_ms }
}

fn hash(pairs: &[(&str, &str)]) -> Value {
    Value::Hash(pairs.iter().map(|(name, value)| field(name, value, None)).collect())
}

#[test]
fn snapshots_of_real_servers_are_read_exactly() {
    for (name, own_types) in
        [("redis-8.8.rdb", &["array", "vectorset"][..]), ("valkey-9.1.rdb", &[])]
    {
        let bytes = fixture(name);
        assert!(is_snapshot("backup", &bytes));
        let items = read(bytes.as_slice(), LIMITS).unwrap();
        assert!(items.contains(&Record::Functions));
        let mut found = keys(items);
        let mut take = |database, key: &[u8]| found.remove(&(database, key.to_vec())).unwrap();
        let x = |count| "x".repeat(count);
        let packed = hash(&[
            ("", ""),
            ("5", "text"),
            ("a", "127"),
            ("b", "-4096"),
            ("c", "32767"),
            ("d", "-8388608"),
            ("e", "2147483647"),
            ("f", "-9223372036854775808"),
        ]);
        assert_eq!(take(0, b"packed"), (packed, Some(EXPIRY)));
        assert_eq!(take(0, b"expiring"), (string("v"), Some(EXPIRY)));
        assert!(take(0, b"expired").1.is_some_and(|time| time < EXPIRY));
        assert_eq!(take(0, b"\xff\0\n").0, Value::String(b"\0\xfe\r\n".to_vec()));
        assert!(matches!(take(0, b"hash-prefix").0, Value::String(bytes) if bytes.len() == 16));
        assert_eq!(take(15, b"plain").0, string("fifteen"));
        assert_eq!(take(16, b"plain").0, string("sixteen"));
        let (a, b) = (|| field("a", "1", Some(EXPIRY)), || field("b", "2", None));
        for (key, value) in [
            ("plain", string("hello")),
            ("empty", string("")),
            ("", string("empty-key")),
            (x(4097).as_str(), string("long-key")),
            ("int8", string("-128")),
            ("int16", string("-32768")),
            ("int32", string("2147483647")),
            ("int64", string("-9223372036854775808")),
            ("7", string("007")),
            ("compressed", string(&(x(1000) + "abcabcabc"))),
            ("large", Value::TooLarge),
            ("packed-long", hash(&[("a", &x(64)), ("b", &x(4096)), ("c", &x(16_378))])),
            ("table", Value::Hash(vec![field("a", "1", None), field(b"\xff", "\0", None)])),
            ("packed-ttl", Value::Hash(vec![a(), b()])),
            ("table-ttl", Value::Hash(vec![a(), b(), field("c", "3", Some(EXPIRY + 7))])),
        ] {
            assert_eq!(take(0, key.as_bytes()), (value, None), "{name}: {key}");
        }
        let sets = ["set:int", "set:packed", "set:table", "zset:packed", "zset:table"];
        for key in sets.iter().chain(&["list", "stream"]).chain(own_types) {
            let kind = key.split(':').next().unwrap().to_owned();
            assert_eq!(take(0, key.as_bytes()), (Value::Other(kind), None), "{name}: {key}");
        }
        assert!(found.is_empty(), "{name}: {found:?}");
    }
}

#[test]
fn small_limits_cut_values_but_not_the_reading() {
    let bytes = fixture("redis-8.8.rdb");
    let limits = Limits { value_size_max: 5, ..LIMITS };
    let found = keys(read(bytes.as_slice(), limits).unwrap());
    assert_eq!(found.len(), keys(read(bytes.as_slice(), LIMITS).unwrap()).len());
    assert_eq!(found[&(0, b"plain".to_vec())].0, string("hello"));
    for key in ["int16", "compressed", "packed", "packed-long", "table", "table-ttl"] {
        assert_eq!(found[&(0, key.into())].0, Value::TooLarge, "{key}");
    }
}

/// A snapshot of version 9 with these records and without a checksum.
fn snapshot(records: &[&[u8]]) -> Vec<u8> {
    [b"REDIS0009", records.concat().as_slice(), b"\xff\0\0\0\0\0\0\0\0"].concat()
}

#[test]
fn encodings_of_old_servers_are_read() {
    let ziplist = b"\x20\0\0\0\0\0\0\0\x06\0\0\x01a\x03\xfd\x02\xfe\xff\x03\xf0\0\0\x80\xfe\x05\0\0\0\0\x02\0\xff";
    let bytes = snapshot(&[
        b"\xfd\x01\0\0\0\xf8\x05\x0d\x01z\x20",
        ziplist,
        b"\x09\x01m\x09\x01\x01a\x01\x02b..\xff",
        b"\x03\x01s\x02\x01a\x031.5\x01b\xfe",
        b"\x0e\x01l\x01\x01x",
        b"\x0f\x01x\0\0\0\0\x01\x01g\0\0\0\x01\x01c12345678\0",
        b"\xf7\x01\x02\x01\x03abcd\x05\x01x\0",
        b"\xf3\x01meta\x02\x05\0\0\x01k\x01v",
    ]);
    let found = Vec::from_iter(keys(read(bytes.as_slice(), LIMITS).unwrap()).into_values());
    let other = |name: &str| (Value::Other(name.to_owned()), None);
    let ziplist = (hash(&[("", ""), ("-1", "-8388608"), ("a", "12")]), Some(1000));
    let zipmap = (hash(&[("a", "b")]), None);
    assert_eq!(
        found,
        [(string("v"), None), other("list"), zipmap, other("zset"), other("stream"), ziplist]
    );
    assert!(read(&b"REDIS0004\xff"[..], LIMITS).unwrap().is_empty());
}

#[test]
fn invalid_snapshots_are_refused_with_the_reason() {
    let huge = b"\x81\xff\xff\xff\xff\xff\xff\xff\xff";
    let real = fixture("valkey-9.1.rdb");
    for (bytes, reason) in [
        (b"REDIS0016\xff".to_vec(), "version 16"),
        (b"VALKEY082\xff".to_vec(), "version 82"),
        (snapshot(&[b"\x1d\x01k"]), "record type 29"),
        (snapshot(&[b"\x06\x01k"]), "record type 6"),
        (snapshot(&[b"\0\x01k", huge]), "cut off"),
        (snapshot(&[b"\x04\x01k", huge]), "invalid length"),
        (snapshot(&[b"\0\x01k\xc3\x02", huge, b"\0x"]), "compressed"),
        (snapshot(&[b"\0\x01k\xc3\x02\x03\x20\0"]), "compressed"),
        (snapshot(&[b"\x04\x01k\x02\x01a\x011\x01a\x012"]), "repeats a field"),
        (snapshot(&[b"\x10\x01k\x09\x09\0\0\0\x01\0\x01\x01\xff"]), "packed hash"),
        ([&real[..], b"*1\r\n$5\r\nMULTI\r\n"].concat(), "AOF"),
    ] {
        let error = read(bytes.as_slice(), LIMITS).unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
    assert!(read([&real[..], &[b'a'; MARKER_SIZE]].concat().as_slice(), LIMITS).is_ok());
    assert!(!is_snapshot("dump.rdb", b"REDIS0011,value\n") && !is_snapshot("keys.csv", b""));
    assert!(is_snapshot("dump.rdb", b"") && is_snapshot("dump.rdb.gz", b"REDIS00"));
}

#[test]
fn every_truncation_and_changed_byte_is_detected() {
    let (mut bytes, limits) = (fixture("redis-8.8.rdb"), Limits { value_size_max: 200, ..LIMITS });
    for at in 0..bytes.len() {
        assert!(matches!(read(&bytes[..at], limits), Err(RdbError::Truncated(_))), "{at}");
        bytes[at] ^= 1 << (at % 8);
        assert!(read(bytes.as_slice(), limits).is_err(), "{at}");
        bytes[at] ^= 1 << (at % 8);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn arbitrary_payloads_stay_within_the_limits(
        code in prop_oneof![Just(0u8), Just(4), 0u8..30],
        value in prop::collection::vec(prop_oneof![4 => 0u8..4, 1 => 0xc0u8..0xc4, 1 => any::<u8>()], 0..12),
        size_max in 0usize..60,
    ) {
        payload::assert_payload_bounded(&[&[code], &value[..]].concat(), size_max);
    }

    #[test]
    fn mutated_snapshots_stay_within_the_limits(
        is_valkey: bool,
        value_size_max in 0usize..6000,
        edits in prop::collection::vec((any::<Index>(), 0usize..4, prop::collection::vec(any::<u8>(), 0..4)), 1..4),
    ) {
        let mut bytes = fixture(if is_valkey { "valkey-9.1.rdb" } else { "redis-8.8.rdb" });
        for (index, removed, inserted) in edits {
            let at = index.index(bytes.len() - removed);
            bytes.splice(at..at + removed, inserted);
        }
        assert_bounded(&bytes, Limits { value_size_max, ..LIMITS });
    }
}
