//! Header of the stored value of a key that is a register.
//!
//! | size | field | flag | meaning |
//! |---|---|---|---|
//! | 1 | form | | the sum of the flags of the fields that follow |
//! | 20 | version | 1 | of the write that made the value; without it the record's own timestamp and dot |
//! | 8 | expiry | 2 | when the value expires, and only the remembered writes are left; 0: it is deleted |
//! | 16 | id | 4 | of the write that made the value: client and number |
//! | 1 | count | 8 | of other writes that the key remembers ([`super::once`]) |
//! | 8 | forgotten | 8 | the greatest number of those dropped for lack of space |
//! | 36 each | others | 8 | id and version |
//! | 8 | fence | 16 | the greatest number of a stored refusal; from format version 5 |
//! | 1 | sum count | 32 | of the increments that the key remembers; from format version 6 |
//! | 44 each | sums | 32 | id, version and result |
//!
//! Invariant: putting a record again under a greater ballot changes neither its value nor its
//! version nor what it remembers, so a condition on the version holds until the next write. A
//! tombstone remembers nothing: a deletion that must is stored as a put without a value, and a value
//! that expires before its writes may be forgotten becomes one.
//!
//! # Values of a single node
//! A single node of the first release stored what the client sent without a header. Those values stay as
//! they are and are recognized by the dot of the write: its origin is [`SINGLE_NODE`], and its sequence
//! is below [`MEMBER_SEQUENCE_MIN`], which those of members never are. Other members are sent such a
//! record [`with_header`], under its old version. That header repeats the record's own version, which no
//! client could have put into the value, because it did not exist then: so the header is recognized
//! wherever the record is stored, by older releases as well.

use std::borrow::Cow;

use annulus_engine::model::limits::{MEMBER_SEQUENCE_MIN, VALUE_SIZE_CEILING};
use annulus_engine::model::{Dot, Kind, OriginId, Record, RecordRef, Timestamp, Value, WallMicros};
use annulus_net::wire::codec::{Malformed, Reader, Write};
use annulus_net::wire::fields::OnceId;

use super::once::{CLIENTS_MAX, KEPT_MS, Memory, SUMS_MAX, Sum};
use super::{Head, Version};

const AGAIN: u8 = 1;
const GONE: u8 = 2;
const ONCE: u8 = 4;
const OTHERS: u8 = 8;
const FENCE: u8 = 16;
const SUMS: u8 = 32;
const VERSION_SIZE: usize = 20;
const ENTRY_SIZE: usize = 16 + VERSION_SIZE;
const SUM_SIZE: usize = ENTRY_SIZE + 8;
/// Origin of a single node, which is the first node of the cluster that it becomes.
pub const SINGLE_NODE: OriginId = OriginId(1);
/// Maximum size of a header without sums. A full memory has no separate id, which leaves room for the fence.
pub const HEAD_SIZE_MAX: usize = 1 + VERSION_SIZE + 8 + 16 + 9 + CLIENTS_MAX * ENTRY_SIZE;

/// Maximum size of the header that begins with this byte.
fn head_size_max(form: u8) -> usize {
    HEAD_SIZE_MAX + if form & SUMS == 0 { 0 } else { 1 + SUMS_MAX * SUM_SIZE }
}

/// The header of a value that was proposed once and remembers no write.
pub const PLAIN_HEADER: [u8; 1] = [0];

/// The client's value of a record that has [`PLAIN_HEADER`] and is not in pieces.
#[inline]
#[must_use]
pub fn plain<'a>(record: &RecordRef<'a>) -> Option<&'a [u8]> {
    let has_header = record.kind == Kind::Put && !is_of_single_node(record.dot);
    record.value.whole().filter(|_| has_header)?.strip_prefix(&PLAIN_HEADER)
}

/// Whether a record puts or deletes. A delete that remembers idempotency keys is stored as a put without a value.
#[inline]
#[must_use]
pub fn effect(record: &RecordRef<'_>, wall: WallMicros) -> Kind {
    let is_delete = record.value.len() <= head_size_max(SUMS) && !Head::of(record).is_live(wall);
    if is_delete { Kind::Delete } else { record.kind }
}

/// How a client's write is stored: kind, expiry and value of the record. `value`: none to delete.
#[must_use]
pub fn stored(
    value: Option<&[u8]>,
    expiry_ms: u64,
    version: Version,
    memory: &Memory,
) -> (Kind, u64, Vec<u8>) {
    let mut bytes = Vec::new();
    let (kind, expiry_ms) = store_into(value, expiry_ms, version, memory, &mut bytes);
    (kind, expiry_ms, bytes)
}

/// As [`stored`], but the value replaces the contents of `bytes`.
#[doc(hidden)]
pub fn store_into(
    value: Option<&[u8]>,
    expiry_ms: u64,
    version: Version,
    memory: &Memory,
    bytes: &mut Vec<u8>,
) -> (Kind, u64) {
    encode(value, expiry_ms, version, version.0, memory, bytes)
}

/// As [`again`], for a live value that has made a write with this `number` fail. Returns the expiry of the record too,
/// which must outlast the other attempts of that write.
#[doc(hidden)]
#[must_use]
pub fn with_refusal(record: &RecordRef<'_>, number: u64, ballot: Timestamp) -> (Vec<u8>, u64) {
    let (mut memory, mut bytes, mut version) = (Memory::default(), Vec::new(), Vec::new());
    let (head, _) = parse(record, &mut memory);
    memory.fence = memory.fence.max(number);
    let value = &record.value.side_by_side()[head_size(record)..];
    let (_, expiry_ms) =
        encode(Some(value), head.expiry_ms, head.version, ballot, &memory, &mut bytes);
    put_version(head.version, &mut version);
    bytes[0] |= AGAIN;
    bytes.splice(1..1, version);
    (bytes, expiry_ms)
}

#[inline]
fn encode(
    value: Option<&[u8]>,
    expiry_ms: u64,
    version: Version,
    ballot: Timestamp,
    memory: &Memory,
    bytes: &mut Vec<u8>,
) -> (Kind, u64) {
    bytes.clear();
    let remembers = !memory.is_empty();
    let kept_until = ballot.wall().as_millis() + KEPT_MS;
    let gone = match value {
        None if !remembers => return (Kind::Delete, 0),
        None => Some(0),
        Some(_) => (remembers && (1..kept_until).contains(&expiry_ms)).then_some(expiry_ms),
    };
    bytes.push(0);
    if let Some(gone) = gone {
        bytes[0] |= GONE;
        bytes.put_u64(gone);
    }
    let others = match &memory.made[..] {
        [others @ .., (id, made)] if *made == version => {
            bytes[0] |= ONCE;
            bytes.put_u64(id.client);
            bytes.put_u64(id.number);
            others
        }
        all => all,
    };
    if !others.is_empty() || memory.forgotten > 0 {
        bytes[0] |= OTHERS;
        bytes.put_u8(u8::try_from(others.len()).unwrap_or(u8::MAX));
        bytes.put_u64(memory.forgotten);
        for (id, version) in others {
            put_entry(*id, *version, bytes);
        }
    }
    if memory.fence > 0 {
        bytes[0] |= FENCE;
        bytes.put_u64(memory.fence);
    }
    if !memory.sums.is_empty() {
        bytes[0] |= SUMS;
        bytes.put_u8(u8::try_from(memory.sums.len()).expect("at most SUMS_MAX"));
        for sum in &memory.sums {
            put_entry(sum.id, sum.version, bytes);
            bytes.put_u64(sum.value.cast_unsigned());
        }
    }
    bytes.extend_from_slice(value.unwrap_or_default());
    (Kind::Put, if gone.is_some() { kept_until } else { expiry_ms })
}

/// The value with which a record is put again under a greater ballot.
#[must_use]
pub fn again(record: &RecordRef<'_>) -> Vec<u8> {
    if record.kind != Kind::Put {
        return Vec::new();
    }
    let mut bytes = vec![with_start(record, |start| start.form) | AGAIN];
    put_version(version_of(record), &mut bytes);
    let from = bytes.len();
    record.value.copy_to(&mut bytes);
    let had = with_start(record, |start| match start.version {
        _ if start.is_left_out => 0,
        Some(_) => 1 + VERSION_SIZE,
        None => 1,
    });
    bytes.drain(from..(from + had).min(bytes.len()));
    bytes
}

/// As [`again`], for a put whose value has expired: the value is deleted, and the version and the remembered writes stay.
#[doc(hidden)]
#[must_use]
pub fn expired(record: &RecordRef<'_>) -> Vec<u8> {
    let mut bytes = again(&header_only(record, &mut Vec::new()));
    let (at, had) = (1 + VERSION_SIZE, if bytes[0] & GONE == 0 { 0 } else { 8 });
    bytes[0] |= GONE;
    bytes.splice(at..at + had, [0; 8]);
    bytes
}

/// Whether a single node made this write.
#[inline]
#[must_use]
pub fn is_of_single_node(dot: Dot) -> bool {
    dot.origin == SINGLE_NODE && dot.sequence < MEMBER_SEQUENCE_MIN
}

/// A record that a single node stored, with the header that members use; `None` if it has one. A record
/// that would be too long with it stays as it is, which this release understands.
#[must_use]
pub fn with_header(record: &RecordRef<'_>) -> Option<Record> {
    let has_room = record.value.len() + 1 + VERSION_SIZE <= VALUE_SIZE_CEILING;
    if !is_of_single_node(record.dot) || !has_room || !with_start(record, |it| it.is_left_out) {
        return None;
    }
    let rest = RecordRef { value: Value::EMPTY, ..*record }.to_owned();
    Some(Record { value: again(record), ..rest })
}

/// A record of a single node whose sequence does not show that it has no header, with its header. `None`
/// if it needs none or got one before: then the header has a version that the node has assigned to an
/// earlier write.
#[must_use]
pub fn with_missing_header(record: &RecordRef<'_>) -> Option<Record> {
    if record.kind != Kind::Put || is_of_single_node(record.dot) {
        return None;
    }
    let start: Vec<u8> = record.value.parts().flatten().take(1 + VERSION_SIZE).copied().collect();
    let known = Start::read(&start).ok().and_then(|start| start.version);
    let is_earlier = |(timestamp, dot): Version| {
        dot.origin == SINGLE_NODE
            && dot.sequence < record.dot.sequence
            && timestamp < record.timestamp
    };
    if start.first() == Some(&AGAIN) && known.is_some_and(is_earlier) {
        return None;
    }
    let mut bytes = vec![AGAIN];
    put_version(record.version(), &mut bytes);
    record.value.copy_to(&mut bytes);
    let rest = RecordRef { value: Value::EMPTY, ..*record }.to_owned();
    Some(Record { value: bytes, ..rest })
}

/// Size of the header of a stored value, in bytes.
#[inline]
#[must_use]
pub fn head_size(record: &RecordRef<'_>) -> usize {
    with_start(record, |start| start.size)
}

/// The version that clients see of a stored record.
#[must_use]
pub fn version_of(record: &RecordRef<'_>) -> Version {
    with_start(record, |start| start.version).unwrap_or(record.version())
}

/// The head of a stored record.
#[inline]
#[must_use]
pub(super) fn head_of(record: &RecordRef<'_>) -> Head {
    with_start(record, |start| start.head(record))
}

/// The same and [`head_size`], from one pass over the header.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn head_and_size(record: &RecordRef<'_>) -> (Head, usize) {
    with_start(record, |start| (start.head(record), start.size))
}

/// The writes that a stored record remembers.
#[must_use]
pub fn memory_of(record: &RecordRef<'_>) -> Memory {
    let mut memory = Memory::default();
    parse(record, &mut memory);
    memory
}

/// The greatest number of an idempotency key that a stored record remembers or refuses; 0 if there is none.
#[inline]
pub(super) fn greatest_number(record: &RecordRef<'_>) -> u64 {
    let number_in = |entry: &[u8]| id(&mut Reader::new(entry)).map_or(0, |it| it.number);
    with_start(record, |start| {
        let own = start.id.map_or(0, |it| it.number).max(start.forgotten).max(start.fence);
        let entries = start.others.chunks(ENTRY_SIZE).chain(start.sums.chunks(SUM_SIZE));
        entries.map(number_in).fold(own, u64::max)
    })
}

/// Reads the header once: returns the head and whether the record [is valid](is_valid), and overwrites `memory` with
/// the writes that the record remembers.
#[inline]
pub(super) fn parse(record: &RecordRef<'_>, memory: &mut Memory) -> (Head, bool) {
    with_start(record, |start| {
        let head = start.head(record);
        memory.clear();
        (memory.forgotten, memory.fence) = (start.forgotten, start.fence);
        if start.form & (ONCE | OTHERS) != 0 {
            memory.made.extend(start.others.as_chunks().0.iter().map(read_entry));
            if let Some(id) = start.id {
                memory.made.push((id, head.version));
            }
        }
        if start.form & SUMS != 0 {
            let mut sums = Reader::new(start.sums);
            memory.sums.extend(std::iter::from_fn(|| read_sum(&mut sums).ok()));
        }
        (head, start.is_valid(record.kind))
    })
}

/// As [`without_value`], but `bytes` is used only if the value is in pieces.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn header_only<'a>(record: &RecordRef<'a>, bytes: &'a mut Vec<u8>) -> RecordRef<'a> {
    match record.value {
        Value::Whole(all) => {
            RecordRef { value: Value::Whole(&all[..head_size(record)]), ..*record }
        }
        Value::Pieces(_) => without_value(record, bytes),
    }
}

/// The record with the header of its value alone, for replies that need no value. `bytes` holds the
/// header.
#[must_use]
pub fn without_value<'a>(record: &RecordRef<'a>, bytes: &'a mut Vec<u8>) -> RecordRef<'a> {
    bytes.extend(record.value.parts().flatten().take(head_size(record)));
    RecordRef { value: Value::Whole(bytes), ..*record }
}

/// Whether the record can be one of a register.
#[inline]
#[must_use]
pub fn is_valid(record: &RecordRef<'_>) -> bool {
    with_start(record, |start| start.is_valid(record.kind))
}

/// The header.
#[derive(Default)]
struct Start<'a> {
    /// In bytes; 0 if there is none, or it is invalid.
    size: usize,
    /// A single node stored the value without a header.
    is_left_out: bool,
    form: u8,
    version: Option<Version>,
    gone: Option<u64>,
    id: Option<OnceId>,
    forgotten: u64,
    others: &'a [u8],
    fence: u64,
    sums: &'a [u8],
}

impl<'a> Start<'a> {
    fn read(bytes: &'a [u8]) -> Result<Start<'a>, Malformed> {
        let mut reader = Reader::new(bytes);
        let form = reader.u8()?;
        if form > AGAIN | GONE | ONCE | OTHERS | FENCE | SUMS {
            return Err(Malformed("unknown format of a register value"));
        }
        let mut start = Start { form, ..Start::default() };
        if form & AGAIN != 0 {
            start.version = Some(read_version(&mut reader)?);
        }
        if form & GONE != 0 {
            start.gone = Some(reader.u64()?);
        }
        if form & ONCE != 0 {
            start.id = Some(id(&mut reader)?);
        }
        if form & OTHERS != 0 {
            let count = usize::from(reader.u8()?);
            if count > CLIENTS_MAX {
                return Err(Malformed("too much history in a register value"));
            }
            start.forgotten = reader.u64()?;
            start.others = reader.bytes(count * ENTRY_SIZE)?;
        }
        if form & FENCE != 0 {
            start.fence = reader.u64()?;
        }
        if form & SUMS != 0 {
            let count = usize::from(reader.u8()?);
            start.sums = reader.bytes(count * SUM_SIZE)?;
        }
        start.size = bytes.len() - reader.remaining();
        Ok(start)
    }

    #[inline]
    fn head(&self, record: &RecordRef<'_>) -> Head {
        Head {
            stored: record.version(),
            version: self.version.unwrap_or(record.version()),
            is_put: record.kind == Kind::Put && self.gone != Some(0),
            expiry_ms: self.gone.unwrap_or(record.expiry_ms),
            kept_until_ms: match (record.kind, record.expiry_ms) {
                (Kind::Put, 0) => u64::MAX,
                (Kind::Put, expiry_ms) => expiry_ms,
                _ => 0,
            },
        }
    }

    #[inline]
    fn is_valid(&self, kind: Kind) -> bool {
        match kind {
            Kind::Put => self.is_left_out || self.size > 0,
            Kind::Delete => true,
            Kind::Siblings => false,
        }
    }
}

#[inline]
fn with_start<T>(record: &RecordRef<'_>, read: impl FnOnce(&Start<'_>) -> T) -> T {
    match plain(record) {
        Some(_) => read(&Start { size: PLAIN_HEADER.len(), ..Start::default() }),
        None => with_parsed_start(record, read),
    }
}

/// Not inlined, so that a plain header costs its callers only a few instructions.
#[inline(never)]
fn with_parsed_start<T>(record: &RecordRef<'_>, read: impl FnOnce(&Start<'_>) -> T) -> T {
    if record.kind != Kind::Put {
        return read(&Start::default());
    }
    let bytes = match record.value {
        Value::Whole(bytes) => Cow::Borrowed(bytes),
        Value::Pieces(_) => {
            let mut bytes = record.value.parts().flatten().copied().peekable();
            let size_max = head_size_max(bytes.peek().copied().unwrap_or(0));
            Cow::Owned(bytes.take(size_max).collect())
        }
    };
    let start = Start::read(&bytes).unwrap_or_default();
    if is_of_single_node(record.dot) && start.version != Some(record.version()) {
        return read(&Start { is_left_out: true, ..Start::default() });
    }
    read(&start)
}

/// Each write of a key copies all its entries, so they are written and read in one piece.
#[inline]
fn put_entry(id: OnceId, (timestamp, dot): Version, out: &mut Vec<u8>) {
    let mut entry = [0; ENTRY_SIZE];
    entry[..8].copy_from_slice(&id.client.to_le_bytes());
    entry[8..16].copy_from_slice(&id.number.to_le_bytes());
    entry[16..24].copy_from_slice(&timestamp.0.to_le_bytes());
    entry[24..28].copy_from_slice(&dot.origin.0.to_le_bytes());
    entry[28..].copy_from_slice(&dot.sequence.to_le_bytes());
    out.extend_from_slice(&entry);
}

#[inline]
fn read_entry(entry: &[u8; ENTRY_SIZE]) -> (OnceId, Version) {
    let reader = &mut Reader::new(entry);
    id(reader).ok().zip(read_version(reader).ok()).expect("an entry has both")
}

#[inline]
fn id(reader: &mut Reader<'_>) -> Result<OnceId, Malformed> {
    Ok(OnceId { client: reader.u64()?, number: reader.u64()? })
}

fn put_version((timestamp, dot): Version, out: &mut Vec<u8>) {
    out.put_u64(timestamp.0);
    out.put_u32(dot.origin.0);
    out.put_u64(dot.sequence);
}

#[inline]
fn read_version(reader: &mut Reader<'_>) -> Result<Version, Malformed> {
    let (timestamp, origin) = (Timestamp(reader.u64()?), OriginId(reader.u32()?));
    Ok((timestamp, Dot { origin, sequence: reader.u64()? }))
}

fn read_sum(reader: &mut Reader<'_>) -> Result<Sum, Malformed> {
    Ok(Sum { id: id(reader)?, version: read_version(reader)?, value: reader.u64()?.cast_signed() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::model::{NamespaceId, Piece, Pieces, Token, WallMicros};

    const EXPIRY: u64 = 5;

    fn version(millis: u64) -> Version {
        let stamp = Timestamp::new(WallMicros(millis * 1000), 0);
        (stamp, Dot { origin: OriginId(2), sequence: millis + 1 })
    }

    fn record(value: Value<'_>, (timestamp, dot): Version) -> RecordRef<'_> {
        RecordRef {
            token: Token(1),
            namespace: NamespaceId(0),
            incarnation: 0,
            kind: Kind::Put,
            dot,
            timestamp,
            expiry_ms: 0,
            key: b"k",
            value,
        }
    }

    /// Without writes, with the last one, with others, with both, with some dropped for lack of space, and with sums.
    fn memories() -> Vec<Memory> {
        let id = |client| OnceId { client, number: client };
        let own = Memory::default().after(Some(id(1)), version(5));
        let other = Memory::default().after(Some(id(2)), version(3));
        let both = other.after(Some(id(1)), version(5));
        let many = (2..40).fold(own.clone(), |memory, client| {
            memory.after(Some(id(client)), version(client - 1))
        });
        let mut counter = both.clone();
        (50..70).for_each(|client| counter.add_sum(id(client), version(4), -7));
        vec![Memory::default(), own, other, both, many, counter]
    }

    #[test]
    fn rewritten_value_keeps_its_version_and_idempotency_keys() {
        for (memory, expiry_ms) in memories().iter().flat_map(|it| [(it, 0), (it, EXPIRY)]) {
            let (_, _, first) = stored(Some(b"some value"), expiry_ms, version(5), memory);
            let written = record(Value::Whole(&first), version(5));
            let head = head_of(&written);
            assert_eq!(head.version, version(5));
            assert_eq!(&first[head_size(&written)..], b"some value");
            assert_eq!(
                header_only(&written, &mut Vec::new()),
                without_value(&written, &mut Vec::new())
            );
            let second = again(&written);
            let put_again = record(Value::Whole(&second), version(9));
            let third = again(&put_again);
            assert_eq!(second, third);
            // In pieces, split at any position.
            for cut in 0..third.len() {
                let (start, tail) = third.split_at(cut);
                let pieces =
                    Pieces::new(vec![Piece::new(start.to_vec()), Piece::new(tail.to_vec())]);
                let pieces = record(Value::Pieces(&pieces), version(12));
                assert_eq!(head_of(&pieces), Head { stored: version(12), ..head });
                assert_eq!(&pieces.value.to_vec()[head_size(&pieces)..], b"some value");
                assert_eq!(again(&pieces), third);
                assert_eq!(memory_of(&pieces), *memory);
                let mut bytes = Vec::new();
                let head_only = without_value(&pieces, &mut bytes);
                assert_eq!(
                    (head_of(&head_only), memory_of(&head_only)),
                    (head_of(&pieces), memory.clone())
                );
                assert_eq!(head_only.value.len(), head_size(&pieces));
            }
        }
    }

    #[test]
    fn deleted_or_expiring_value_keeps_its_idempotency_keys() {
        let [nothing, own, ..] = &memories()[..] else { unreachable!("six") };
        let kept_until = version(5).0.wall().as_millis() + KEPT_MS;
        for (memory, value, expiry_ms, kept) in [
            (nothing, None, 0, (Kind::Delete, 0)),
            (nothing, Some(&b"v"[..]), EXPIRY, (Kind::Put, EXPIRY)),
            (own, None, 0, (Kind::Put, kept_until)),
            (own, Some(b"v"), EXPIRY, (Kind::Put, kept_until)),
            (own, Some(b"v"), kept_until + 1, (Kind::Put, kept_until + 1)),
            (own, Some(b"v"), 0, (Kind::Put, 0)),
        ] {
            let (kind, until, bytes) = stored(value, expiry_ms, version(5), memory);
            assert_eq!((kind, until), kept);
            let record =
                RecordRef { kind, expiry_ms: until, ..record(Value::Whole(&bytes), version(5)) };
            let head = head_of(&record);
            assert_eq!((head.is_put, head.expiry_ms), (value.is_some(), expiry_ms));
            assert_eq!(memory_of(&record), *memory);
        }
    }

    #[test]
    fn stored_expiry_is_a_delete_that_keeps_the_version_and_idempotency_keys() {
        let single = (version(5).0, Dot { origin: SINGLE_NODE, sequence: 7 });
        let mut values = vec![(single, vec![GONE; 900], Memory::default())];
        for (memory, expiry_ms) in
            memories().iter().flat_map(|it| [(it, EXPIRY), (it, 2 * KEPT_MS)])
        {
            values.push((
                version(5),
                stored(Some(&[7; 900]), expiry_ms, version(5), memory).2,
                memory.clone(),
            ));
        }
        for (made, bytes, memory) in values {
            let bytes = expired(&record(Value::Whole(&bytes), made));
            let deleted = record(Value::Whole(&bytes), version(9));
            assert_eq!((version_of(&deleted), memory_of(&deleted)), (made, memory));
            assert_eq!(
                (effect(&deleted, WallMicros(0)), head_size(&deleted)),
                (Kind::Delete, bytes.len())
            );
        }
    }

    #[test]
    fn header_takes_17_bytes_with_an_id_and_1_without() {
        let [nothing, own, ..] = &memories()[..] else { unreachable!("six") };
        assert_eq!(stored(Some(b"v"), 0, version(5), nothing).2, b"\0v");
        assert_eq!(stored(Some(b"v"), 0, version(5), own).2.len(), 17 + 1);
    }

    /// The values stay readable when the node becomes a member of a cluster.
    #[test]
    fn single_node_values_are_read_without_a_header() {
        let version = (version(5).0, Dot { origin: SINGLE_NODE, sequence: 7 });
        let long = vec![0; 3 * HEAD_SIZE_MAX];
        let forms = (0..=u8::MAX).map(|form| vec![form; 100]);
        for value in forms.chain([vec![], vec![0], vec![1], long]) {
            let stored = RecordRef { expiry_ms: EXPIRY, ..record(Value::Whole(&value), version) };
            let sent = with_header(&stored).expect("it has none");
            assert_eq!(with_header(&sent.as_ref()), None);
            assert_eq!(sent.as_ref().version(), stored.version());
            for record in [stored, sent.as_ref()] {
                assert!(is_valid(&record));
                assert_eq!(&record.value.to_vec()[head_size(&record)..], value);
                assert_eq!(head_of(&record), Head { stored: version, ..head_of(&stored) });
                assert_eq!((head_of(&record).version, head_of(&record).is_put), (version, true));
                assert_eq!(head_of(&record).expiry_ms, EXPIRY);
                assert_eq!(memory_of(&record), Memory::default());
                let bytes = again(&record);
                let put_again = self::record(Value::Whole(&bytes), self::version(9));
                assert_eq!(&bytes[head_size(&put_again)..], value);
                assert_eq!(version_of(&put_again), version);
            }
            // An older release reads an ordinary header.
            let start = Start::read(&sent.value).expect("a header");
            assert_eq!((start.version, &sent.value[start.size..]), (Some(version), &value[..]));
        }
        let full = vec![b'v'; VALUE_SIZE_CEILING - VERSION_SIZE];
        let full = record(Value::Whole(&full), version);
        assert!(with_header(&full).is_none() && is_valid(&full) && head_size(&full) == 0);
        // A write of a member, with the first sequence above those of a single node.
        let dot = Dot { origin: SINGLE_NODE, sequence: MEMBER_SEQUENCE_MIN };
        let written = record(Value::Whole(&[0, 1]), (version.0, dot));
        assert!(with_header(&written).is_none() && head_size(&written) == 1);
    }

    #[test]
    fn value_without_a_header_is_not_a_register() {
        let mut crowded = [17; 1_000];
        crowded[0] = OTHERS;
        for value in [
            &b""[..],
            &[1; VERSION_SIZE],
            &[ONCE; 16],
            &[FENCE; 8],
            &[SUMS; 40],
            &[64; 40],
            &crowded,
        ] {
            assert!(!is_valid(&record(Value::Whole(value), version(5))));
        }
        assert!(is_valid(&record(Value::Whole(&[0]), version(5))));
    }
}
