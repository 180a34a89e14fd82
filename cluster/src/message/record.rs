//! A record inside a message, and lists of them.
//!
//! Invariant: a [`RecordList`] was checked from end to end when it was made, so reading it again
//! cannot fail; its records borrow from the message, so a page of a million costs no allocation.

use annulus_engine::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING};
use annulus_engine::model::{Dot, Kind, NamespaceId, OriginId, RecordRef, Timestamp, Token, Value};
use annulus_net::wire::codec::{Malformed, Reader, Write, size_u16, size_u32};

/// Bytes of a record before its key.
///
/// | offset | size | field       | meaning                                                     |
/// |--------|------|-------------|-------------------------------------------------------------|
/// | 0      | 8    | token       | hash of the key                                             |
/// | 8      | 8    | timestamp   | hybrid logical clock                                        |
/// | 16     | 8    | sequence    | with `origin` the record's dot; not 0 in a put or delete    |
/// | 24     | 8    | expiry_ms   | milliseconds since 2024-01-01, 0 is never                   |
/// | 32     | 4    | origin      | who coordinated the write                                   |
/// | 36     | 4    | namespace   | of the key                                                  |
/// | 40     | 4    | incarnation | of the partition at the sender                              |
/// | 44     | 4    | value_size  | bytes; 0 in a delete                                        |
/// | 48     | 2    | key_size    | bytes, 1 to `KEY_SIZE_MAX`                                  |
/// | 50     | 1    | kind        | 1 put, 2 delete, 3 siblings                                 |
/// | 51     | 1    | reserved    | 0                                                           |
pub const RECORD_HEADER_SIZE: usize = 52;

/// Largest value of a record on the wire: a put's own limit, and twice it for siblings.
const fn value_size_max(kind: Kind) -> usize {
    match kind {
        Kind::Put => VALUE_SIZE_CEILING,
        Kind::Delete => 0,
        Kind::Siblings => 2 * VALUE_SIZE_CEILING,
    }
}

/// Appends a record.
#[inline]
pub(super) fn encode(record: &RecordRef<'_>, out: &mut Vec<u8>) {
    let mut header = [0; RECORD_HEADER_SIZE];
    header[0..8].copy_from_slice(&record.token.0.to_le_bytes());
    header[8..16].copy_from_slice(&record.timestamp.0.to_le_bytes());
    header[16..24].copy_from_slice(&record.dot.sequence.to_le_bytes());
    header[24..32].copy_from_slice(&record.expiry_ms.to_le_bytes());
    header[32..36].copy_from_slice(&record.dot.origin.0.to_le_bytes());
    header[36..40].copy_from_slice(&record.namespace.0.to_le_bytes());
    header[40..44].copy_from_slice(&record.incarnation.to_le_bytes());
    header[44..48].copy_from_slice(&size_u32(record.value.len()).to_le_bytes());
    header[48..50].copy_from_slice(&size_u16(record.key.len()).to_le_bytes());
    header[50] = record.kind as u8;
    out.put(&header);
    out.put(record.key);
    record.value.copy_to(out);
}

/// The `N` bytes of a header at this offset.
#[inline]
fn field<const N: usize>(header: &[u8; RECORD_HEADER_SIZE], offset: usize) -> [u8; N] {
    std::array::from_fn(|at| header[offset + at])
}

/// The token of a record and its size with the header. Nothing is checked.
#[inline]
pub(super) fn peek(header: &[u8; RECORD_HEADER_SIZE]) -> (Token, usize) {
    let value_size = u32::from_le_bytes(field(header, 44)) as usize;
    let key_size = usize::from(u16::from_le_bytes(field(header, 48)));
    (Token(u64::from_le_bytes(field(header, 0))), RECORD_HEADER_SIZE + key_size + value_size)
}

/// Reads a record and checks what can be checked without knowing the cluster.
#[inline]
pub(super) fn decode<'a>(reader: &mut Reader<'a>) -> Result<RecordRef<'a>, Malformed> {
    // With one check of the length, those of the single fields are compiled away.
    let header = &mut Reader::new(reader.bytes(RECORD_HEADER_SIZE)?);
    let token = Token(header.u64()?);
    let timestamp = Timestamp(header.u64()?);
    let sequence = header.u64()?;
    let expiry_ms = header.u64()?;
    let origin = OriginId(header.u32()?);
    let namespace = NamespaceId(header.u32()?);
    let incarnation = header.u32()?;
    let value_size = header.u32()? as usize;
    let key_size = usize::from(header.u16()?);
    let kind = Kind::from_u8(header.u8()?).ok_or(Malformed("unknown kind of record"))?;
    header.reserved(1)?;
    if key_size == 0 || key_size > KEY_SIZE_MAX {
        return Err(Malformed("key of a record is empty or too long"));
    }
    if value_size > value_size_max(kind) {
        return Err(Malformed("value of a record is too long"));
    }
    // A state without siblings has no newest one, hence no dot.
    if sequence == 0 && kind != Kind::Siblings {
        return Err(Malformed("record without a dot"));
    }
    Ok(RecordRef {
        token,
        namespace,
        incarnation,
        kind,
        dot: Dot { origin, sequence },
        timestamp,
        expiry_ms,
        key: reader.bytes(key_size)?,
        value: Value::Whole(reader.bytes(value_size)?),
    })
}

/// Records of a message, read in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RecordList<'a> {
    count: u32,
    bytes: &'a [u8],
}

impl<'a> RecordList<'a> {
    /// Checks a list of `count` records.
    pub(super) fn decode(count: u32, bytes: &'a [u8]) -> Result<RecordList<'a>, Malformed> {
        if count as usize > bytes.len() / RECORD_HEADER_SIZE {
            return Err(Malformed("list is longer than the message"));
        }
        let mut reader = Reader::new(bytes);
        for _ in 0..count {
            decode(&mut reader)?;
        }
        reader.finish()?;
        Ok(RecordList { count, bytes })
    }

    /// Number of records.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Their bytes, one after the other.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// The records, in their order.
    pub fn iter(&self) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        let mut reader = Reader::new(self.bytes);
        (0..self.count).map(move |_| decode(&mut reader).expect("checked when the list was made"))
    }
}

/// Collects the records of a [`RecordList`] in a buffer of its own.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RecordPage {
    count: u32,
    bytes: Vec<u8>,
}

impl RecordPage {
    /// A page without records.
    #[must_use]
    pub fn new() -> RecordPage {
        RecordPage::default()
    }

    /// Appends a record.
    pub fn push(&mut self, record: &RecordRef<'_>) {
        encode(record, &mut self.bytes);
        self.count += 1;
    }

    /// Bytes of the records so far.
    #[must_use]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Removes the records, keeps the memory.
    pub fn clear(&mut self) {
        self.count = 0;
        self.bytes.clear();
    }

    /// The records, for a message.
    #[must_use]
    pub fn list(&self) -> RecordList<'_> {
        RecordList { count: self.count, bytes: &self.bytes }
    }
}

impl<'r> FromIterator<RecordRef<'r>> for RecordPage {
    fn from_iter<I: IntoIterator<Item = RecordRef<'r>>>(records: I) -> RecordPage {
        let mut page = RecordPage::new();
        records.into_iter().for_each(|record| page.push(&record));
        page
    }
}
