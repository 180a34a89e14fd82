//! Blocks of one record with a long value: the value is in parts, each compressed and checked separately.
//!
//! Invariant: writing or reading such a block does a bounded amount of work between two awaits, and
//! needs no buffer of the value's size: a part holds [`PART_SIZE`] bytes of the value, and is kept
//! in memory as a piece of it. A block in use has passed all its checksums, as any other.
//! `block.rs` only needs the position of the record; `table.rs` reads the parts and `writer.rs`
//! writes them; the layout is in `format.rs`.

use std::mem::size_of;
use std::ops::Range;

use super::codec;
use super::format::{BLOCK_UNIT, BlockHandle, BlockHeader, Codec, Invalid, LongHead, LongPart};
use crate::checksum::{self, Location};
use crate::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING};
use crate::model::{Kind, Piece, RecordRef, Value};

/// Bytes of a value in a part; the last part may have fewer. Compressing one takes 60 to 150 us; a
/// large value in parts of this size compresses to within a few percent of the whole.
pub(crate) const PART_SIZE: usize = 32 << 10;
/// Longest value of a record that shares a block's layout with others, in bytes.
pub(super) const SHORT_VALUE_MAX: usize = 2 * PART_SIZE;
/// Larger blocks may be in parts: their head is read first.
pub(crate) const SHORT_BLOCK_MAX: u32 = 80 << 10;
/// Size that contains the head of any block.
pub(crate) const HEAD_SIZE_MAX: usize = 16 << 10;
/// Longest encoded record without key and value.
pub(super) const RECORD_FIELDS_MAX: usize = 64;

const HEADER: usize = size_of::<BlockHeader>();
/// Position of the list of parts in a block.
const PARTS_AT: usize = HEADER + size_of::<LongHead>();

const _: () = assert!(
    HEADER
        + size_of::<LongHead>()
        + VALUE_SIZE_CEILING.div_ceil(PART_SIZE) * size_of::<LongPart>()
        + RECORD_FIELDS_MAX
        + KEY_SIZE_MAX
        + BLOCK_UNIT
        <= HEAD_SIZE_MAX
);

/// Whether a record is stored in a block in parts.
#[inline]
pub(crate) fn is_long(record: &RecordRef<'_>) -> bool {
    (SHORT_VALUE_MAX + 1..=VALUE_SIZE_CEILING).contains(&record.value.len())
        && record.kind == Kind::Put
}

/// The checked head of a block in parts.
#[derive(Debug)]
pub(crate) struct Head {
    pub(super) codec: Codec,
    pub(super) value_size: usize,
    parts: Vec<LongPart>,
    /// Start of each part in the block, and end of the last one, padding included.
    starts: Vec<usize>,
    /// The payload of a block with the record without its value.
    pub(crate) payload: Box<[u8]>,
    /// The head as stored.
    bytes: Box<[u8]>,
}

impl Head {
    /// Reads and checks the head at the front of `bytes`, which contain all of it. `None` for a
    /// block that is not in parts.
    pub(crate) fn parse(
        bytes: &[u8],
        handle: BlockHandle,
        salt: u64,
    ) -> Result<Option<Head>, Invalid> {
        let header = BlockHeader::parse(bytes)?;
        if !header.is_in_parts() {
            return Ok(None);
        }
        let fields = bytes.get(HEADER..HEADER + size_of::<LongHead>());
        let head: LongHead =
            bytemuck::pod_read_unaligned(fields.ok_or("a multipart block has no head")?);
        let (value_size, count) = (head.value_size as usize, head.part_count as usize);
        if value_size > VALUE_SIZE_CEILING || count != value_size.div_ceil(PART_SIZE) {
            return Err("a multipart block declares the wrong number of parts");
        }
        if head.record_size as usize > RECORD_FIELDS_MAX + KEY_SIZE_MAX {
            return Err("a multipart block's record exceeds the maximum size");
        }
        if head.head_size as usize != head.expected_size() {
            return Err("a multipart block declares the wrong head length");
        }
        let whole = bytes
            .get(..head.head_size as usize)
            .ok_or("a multipart block is shorter than its head")?;
        if checksum::salted(salt, handle.offset, &whole[4..]) != header.checksum {
            return Err(
                "checksum mismatch: the block is damaged, or belongs to another table or offset",
            );
        }
        let record = PARTS_AT + count * size_of::<LongPart>();
        let parts: Vec<LongPart> = whole[PARTS_AT..record]
            .as_chunks::<{ size_of::<LongPart>() }>()
            .0
            .iter()
            .map(|it| bytemuck::pod_read_unaligned(it))
            .collect();
        let mut starts = Vec::with_capacity(count + 1);
        let mut end = head.head_size as usize;
        for (index, part) in parts.iter().enumerate() {
            if part.stored_size as usize > part_size(value_size, index) {
                return Err("a part of a block is longer than its content");
            }
            starts.push(end);
            end += part.stored_size as usize;
        }
        starts.push(end.next_multiple_of(BLOCK_UNIT));
        if starts.last() != Some(&(handle.len as usize))
            || header.block_len() != handle.len as usize
        {
            return Err("a block's length differs from the index");
        }
        let codec = Codec::from_u8(header.codec).ok_or("a block has an unknown codec")?;
        if codec == Codec::None && end - starts[0] != value_size {
            return Err("an uncompressed block has compressed parts");
        }
        let end = record + head.record_size as usize;
        let payload = [&head.token.to_le_bytes()[..], &[0; 2], &whole[record..end]].concat();
        Ok(Some(Head {
            codec,
            value_size,
            parts,
            starts,
            payload: payload.into(),
            bytes: whole.into(),
        }))
    }

    pub(crate) fn count(&self) -> usize {
        self.parts.len()
    }

    /// Range of these parts in the block; includes the padding after the block's last part.
    pub(crate) fn span(&self, parts: Range<usize>) -> Range<usize> {
        self.starts[parts.start]..self.starts[parts.end]
    }

    /// The parts that end in the first `len` bytes of the block.
    pub(crate) fn before(&self, len: usize) -> Range<usize> {
        0..self.starts[1..].partition_point(|end| *end <= len)
    }

    /// The parts from `first` on that fit in `bytes` bytes; at least one.
    pub(crate) fn fitting(&self, first: usize, bytes: usize) -> Range<usize> {
        let start = self.starts[first];
        let more =
            (first + 1..self.count()).take_while(|end| self.starts[end + 1] - start <= bytes);
        first..more.last().unwrap_or(first) + 1
    }

    /// Checks a part as stored, of the block at `block_offset`, and returns it without padding.
    pub(crate) fn check(
        &self,
        index: usize,
        stored: &Piece,
        block_offset: u64,
        salt: u64,
    ) -> Result<Piece, Invalid> {
        let offset = block_offset + self.starts[index] as u64;
        if checksum::salted(salt, offset, stored.bytes()) != self.parts[index].checksum {
            return Err(
                "checksum mismatch: the block is damaged, or belongs to another table or offset",
            );
        }
        Ok(stored.part(0, self.parts[index].stored_size as usize))
    }

    /// Turns a checked part into a piece of the value. A part that is not compressed is not copied.
    pub(crate) fn unpack(&self, index: usize, stored: Piece) -> Result<Piece, Invalid> {
        let raw_size = part_size(self.value_size, index);
        if stored.bytes().len() == raw_size {
            return Ok(stored);
        }
        Ok(Piece::new(codec::unpack(self.codec, stored.bytes(), raw_size)?.into_vec()))
    }

    /// The head of the same block at another location. The checksums of the parts are [derived](checksum::moved).
    pub(super) fn moved(&self, from: Location, to: Location) -> Box<[u8]> {
        let mut bytes = self.bytes.clone();
        let entries = bytes[PARTS_AT..].as_chunks_mut::<{ size_of::<LongPart>() }>().0.iter_mut();
        for (index, (entry, part)) in entries.zip(&self.parts).enumerate() {
            let span = self.span(index..index + 1);
            let (from, to) = (from.after(span.start), to.after(span.start));
            let checksum = checksum::moved(part.checksum, span.len(), from, to);
            entry.copy_from_slice(bytemuck::bytes_of(&LongPart { checksum, ..*part }));
        }
        let sum = checksum::salted(to.file_id, to.offset, &bytes[4..]);
        bytes[..4].copy_from_slice(&sum.to_le_bytes());
        bytes
    }
}

/// Bytes of the value that a part holds.
fn part_size(value_size: usize, index: usize) -> usize {
    PART_SIZE.min(value_size - index * PART_SIZE)
}

/// Splits a value into parts, each contiguous in memory.
pub(crate) struct Parts<'a> {
    value: Box<dyn Iterator<Item = &'a [u8]> + 'a>,
    rest: &'a [u8],
    gathered: Vec<u8>,
}

impl<'a> Parts<'a> {
    pub(crate) fn new(value: Value<'a>) -> Parts<'a> {
        Parts { value: Box::new(value.parts()), rest: &[], gathered: Vec::new() }
    }

    /// The next [`PART_SIZE`] bytes, or the rest; empty at the end.
    pub(crate) fn next(&mut self) -> &[u8] {
        self.gathered.clear();
        while self.gathered.len() < PART_SIZE {
            if self.rest.is_empty() {
                let Some(rest) = self.value.next() else { break };
                self.rest = rest;
            }
            let wanted = (PART_SIZE - self.gathered.len()).min(self.rest.len());
            let (head, rest) = self.rest.split_at(wanted);
            self.rest = rest;
            if self.gathered.is_empty() && head.len() == PART_SIZE {
                return head;
            }
            self.gathered.extend_from_slice(head);
        }
        &self.gathered
    }
}
