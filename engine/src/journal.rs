//! The format of journal files: the records that a shard made visible, in order, each with its time.
//!
//! Backups and the archive copy journals (`shard/journal.rs` writes them). Invariant: an entry is
//! self-contained. A key state is filled, and no entry depends on a partition generation or a
//! seen-set, so entries of any shards and times can be merged in any order.
//!
//! A file is a `FileHeader`, then entries, then zeros up to the disk's alignment. An entry is an
//! `EntryHeader`, the key and the value.

use bytemuck::{Pod, Zeroable};

use crate::model::{Dot, Kind, NamespaceId, OriginId, RecordRef, Timestamp, Token, Value};
use crate::replicas::FIRST_INCARNATION;

const MAGIC: [u8; 8] = *b"ANNJRNL1";

/// | offset | size | field | meaning |
/// | --- | --- | --- | --- |
/// | 0 | 8 | magic | `ANNJRNL1` |
/// | 8 | 4 | size | of all entries, in bytes |
/// | 12 | 4 | checksum | CRC32C of all entries |
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct FileHeader {
    magic: [u8; 8],
    size: u32,
    checksum: u32,
}

/// | offset | size | field | meaning |
/// | --- | --- | --- | --- |
/// | 0 | 8 | elapsed | microseconds of the monotonic clock since the journal was opened |
/// | 8 | 8 | token | |
/// | 16 | 8 | timestamp | |
/// | 24 | 8 | sequence | of the dot |
/// | 32 | 8 | expiry | milliseconds since 2024-01-01; 0 is never |
/// | 40 | 4 | origin | of the dot |
/// | 44 | 4 | namespace | |
/// | 48 | 4 | value size | in bytes |
/// | 52 | 2 | key size | in bytes |
/// | 54 | 1 | kind | |
/// | 55 | 1 | reserved | 0 |
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct EntryHeader {
    elapsed_us: u64,
    token: u64,
    timestamp: u64,
    sequence: u64,
    expiry_ms: u64,
    origin: u32,
    namespace: u32,
    value_size: u32,
    key_size: u16,
    kind: u8,
    reserved: u8,
}

/// Bytes before the first entry of a file.
pub(crate) const FILE_HEADER_SIZE: usize = size_of::<FileHeader>();
const ENTRY_HEADER_SIZE: usize = size_of::<EntryHeader>();
const _: () = assert!(FILE_HEADER_SIZE == 16 && ENTRY_HEADER_SIZE == 56);

/// A record in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalEntry<'a> {
    /// When the record became visible, in microseconds since the journal was opened.
    pub elapsed_us: u64,
    /// The record. Its partition generation is not stored, and decodes as the first one.
    pub record: RecordRef<'a>,
}

/// The bytes are not a journal file, or are damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid journal file: {0}")]
pub struct InvalidJournal(&'static str);

impl<'a> JournalEntry<'a> {
    /// An entry for a record that became visible `elapsed_us` after the journal was opened.
    #[must_use]
    pub fn new(elapsed_us: u64, record: RecordRef<'a>) -> JournalEntry<'a> {
        JournalEntry { elapsed_us, record }
    }

    /// Passes the entry's bytes to `write`, in several parts.
    pub fn encode(&self, mut write: impl FnMut(&[u8])) {
        let record = &self.record;
        let header = EntryHeader {
            elapsed_us: self.elapsed_us,
            token: record.token.0,
            timestamp: record.timestamp.0,
            sequence: record.dot.sequence,
            expiry_ms: record.expiry_ms,
            origin: record.dot.origin.0,
            namespace: record.namespace.0,
            value_size: u32::try_from(record.value.len()).expect("values are below 4 GiB"),
            key_size: u16::try_from(record.key.len()).expect("keys are at most 4 KiB"),
            kind: record.kind as u8,
            reserved: 0,
        };
        write(bytemuck::bytes_of(&header));
        write(record.key);
        record.value.parts().for_each(write);
    }

    /// Decodes the first entry of `bytes`, and advances `bytes` past it.
    ///
    /// # Errors
    /// The entry is incomplete or has an unknown kind.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<JournalEntry<'a>, InvalidJournal> {
        let mut take = |size| bytes.split_off(..size).ok_or(InvalidJournal("incomplete entry"));
        let header: EntryHeader = bytemuck::pod_read_unaligned(take(ENTRY_HEADER_SIZE)?);
        let record = RecordRef {
            token: Token(header.token),
            namespace: NamespaceId(header.namespace),
            incarnation: FIRST_INCARNATION,
            kind: Kind::from_u8(header.kind).ok_or(InvalidJournal("unknown kind of record"))?,
            dot: Dot { origin: OriginId(header.origin), sequence: header.sequence },
            timestamp: Timestamp(header.timestamp),
            expiry_ms: header.expiry_ms,
            key: take(header.key_size.into())?,
            value: Value::Whole(take(header.value_size as usize)?),
        };
        Ok(JournalEntry { elapsed_us: header.elapsed_us, record })
    }
}

/// Verifies a journal file and returns its entries.
///
/// # Errors
/// The file is damaged or has another format.
pub fn decode_file(file: &[u8]) -> Result<Vec<JournalEntry<'_>>, InvalidJournal> {
    let short = InvalidJournal("the file is too short");
    let (header, rest) = file.split_at_checked(FILE_HEADER_SIZE).ok_or(short)?;
    let header: FileHeader = bytemuck::pod_read_unaligned(header);
    if header.magic != MAGIC {
        return Err(InvalidJournal("unknown format"));
    }
    let mut body = rest.get(..header.size as usize).ok_or(short)?;
    if crc32c::crc32c(body) != header.checksum {
        return Err(InvalidJournal("checksum mismatch"));
    }
    let mut entries = Vec::new();
    while !body.is_empty() {
        entries.push(JournalEntry::decode(&mut body)?);
    }
    Ok(entries)
}

/// Writes the header of a file that consists of space for the header and of complete entries.
pub(crate) fn seal_file(file: &mut [u8]) {
    let (header, body) = file.split_at_mut(FILE_HEADER_SIZE);
    let size = u32::try_from(body.len()).expect("a file has a few MiB and one more record");
    let sealed = FileHeader { magic: MAGIC, size, checksum: crc32c::crc32c(body) };
    header.copy_from_slice(bytemuck::bytes_of(&sealed));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry<'a>(key: &'a [u8], value: &'a [u8]) -> JournalEntry<'a> {
        let record = RecordRef {
            token: Token(2),
            namespace: NamespaceId(7),
            incarnation: FIRST_INCARNATION,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(6), sequence: 4 },
            timestamp: Timestamp(3),
            expiry_ms: 5,
            key,
            value: Value::Whole(value),
        };
        JournalEntry { elapsed_us: 1, record }
    }

    fn file_of(entries: &[JournalEntry<'_>]) -> Vec<u8> {
        let mut file = vec![0; FILE_HEADER_SIZE];
        entries.iter().for_each(|entry| entry.encode(|bytes| file.extend_from_slice(bytes)));
        seal_file(&mut file);
        file
    }

    #[test]
    fn journal_format_is_stable() {
        let file = file_of(&[entry(b"k", b"vv")]);
        let mut body: Vec<u8> = (1..=5u64).flat_map(u64::to_le_bytes).collect();
        body.extend([6, 0, 0, 0, 7, 0, 0, 0, 2, 0, 0, 0, 1, 0, 1, 0, b'k', b'v', b'v']);
        let checksum = crc32c::crc32c(&body).to_le_bytes();
        assert_eq!(file, [&b"ANNJRNL1"[..], &[59, 0, 0, 0], &checksum, &body].concat());
    }

    #[test]
    fn journal_file_with_any_damaged_or_missing_byte_is_refused() {
        let entries = [entry(b"one", b"value"), entry(b"two", b"")];
        let file = file_of(&entries);
        assert_eq!(decode_file(&[&file[..], &[0; 100]].concat()).unwrap(), entries);
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert!(decode_file(&damaged).is_err(), "byte {at}");
            assert!(decode_file(&file[..at]).is_err(), "{at} bytes");
        }
    }

    proptest! {
        #[test]
        fn journal_decoder_accepts_only_whole_entries(body in prop::collection::vec(0u8..3, 0..400)) {
            let mut file = [&[0; FILE_HEADER_SIZE][..], &body].concat();
            seal_file(&mut file);
            if let Ok(entries) = decode_file(&file) {
                prop_assert_eq!(file_of(&entries).len(), file.len());
            }
        }
    }
}
