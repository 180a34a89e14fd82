//! Large values that a merge carries from table to table as they are stored.
//!
//! A record that fills a block by itself would get a block of its own again. The merge verifies such a block, decodes
//! only the fields before the value, and copies the stored bytes. Nothing is compressed again.
//!
//! Invariant: the new checksums of copied bytes are derived from the old ones, never from the bytes. Bytes that are
//! damaged after their verification therefore fail their check in the new table. `scan.rs` produces these blocks, and
//! `writer.rs` consumes them.

use std::ops::Range;
use std::rc::Rc;

use super::block::{self, Block, COLUMNS, HEADER};
use super::codec;
use super::format::{BlockHandle, BlockHeader, Codec, Invalid};
use super::long::{Head, RECORD_FIELDS_MAX, SHORT_VALUE_MAX};
use super::options::TableOptions;
use crate::buffer::AlignedBuf;
use crate::checksum::Location;
use crate::model::limits::KEY_SIZE_MAX;
use crate::model::{Kind, Piece, Pieces, RecordRef, Token, TokenRange, Value};
use crate::pooled::PooledBytes;

/// Bytes of a payload that are decoded to find the key: enough for most keys, and enough for all.
const FRONT_SIZES: [usize; 2] = [192, COLUMNS + RECORD_FIELDS_MAX + KEY_SIZE_MAX];

/// A block as a merge reads it. The methods are those of [`Block`].
#[derive(Debug)]
pub(crate) enum MergeBlock {
    Decoded(Block),
    Stored(StoredBlock),
}

/// A verified block of one record, in its stored form.
#[derive(Debug)]
pub(crate) struct StoredBlock {
    handle: BlockHandle,
    salt: u64,
    pub(super) codec: Codec,
    /// The start of the payload, at least up to the end of the key.
    front: PooledBytes,
    /// The record's [`block::encoded_len`] with its decoded value.
    pub(super) record_len: usize,
    pub(super) bytes: StoredBytes,
}

/// The bytes of a [`StoredBlock`].
#[derive(Debug)]
pub(super) enum StoredBytes {
    /// This range of a scan's buffer.
    Whole(Rc<AlignedBuf>, Range<usize>),
    /// The head, and each part without padding.
    InParts(Box<Head>, Pieces),
}

impl MergeBlock {
    /// Like [`Block::parse_shared`], for a merge into a table with these options.
    pub(super) fn parse(
        buf: &Rc<AlignedBuf>,
        at: usize,
        handle: BlockHandle,
        salt: u64,
        output: &TableOptions,
    ) -> Result<MergeBlock, Invalid> {
        let header = BlockHeader::parse(buf.get(at..).unwrap_or_default())?;
        let stored = if header.is_in_parts() {
            StoredBlock::of_parts(&buf[at..], handle, salt, output)?
        } else if header.record_count == 1 && output.is_filled_by(&header) {
            StoredBlock::of_whole(buf, at, handle, salt, output)?
        } else {
            None
        };
        match stored {
            Some(stored) => Ok(MergeBlock::Stored(stored)),
            None => Block::parse_shared(buf, at, handle, salt).map(MergeBlock::Decoded),
        }
    }

    pub(crate) fn handle(&self) -> BlockHandle {
        match self {
            MergeBlock::Decoded(block) => block.handle(),
            MergeBlock::Stored(stored) => stored.handle,
        }
    }

    pub(crate) fn size(&self) -> usize {
        match self {
            MergeBlock::Decoded(block) => block.size(),
            MergeBlock::Stored(stored) => stored.handle.len as usize + stored.front.capacity(),
        }
    }

    pub(crate) fn positions(&self, range: TokenRange) -> Range<usize> {
        match self {
            MergeBlock::Decoded(block) => block.positions(range),
            MergeBlock::Stored(_) => 0..usize::from(range.contains(self.token(0))),
        }
    }

    #[inline]
    pub(crate) fn token(&self, index: usize) -> Token {
        match self {
            MergeBlock::Decoded(block) => block.token(index),
            MergeBlock::Stored(stored) => stored.record().token,
        }
    }

    /// If the block is [stored](MergeBlock::stored), the value of a put may be replaced by stored bytes.
    #[inline]
    pub(crate) fn record(&self, index: usize) -> RecordRef<'_> {
        match self {
            MergeBlock::Decoded(block) => block.record(index),
            MergeBlock::Stored(stored) => stored.record(),
        }
    }

    /// The block, if it must be written with [`TableWriter::carry`](super::TableWriter::carry).
    #[inline]
    pub(crate) fn stored(&self) -> Option<&StoredBlock> {
        match self {
            MergeBlock::Decoded(_) => None,
            MergeBlock::Stored(stored) => Some(stored),
        }
    }
}

impl StoredBlock {
    /// `None` if the block must be decoded.
    fn of_whole(
        buf: &Rc<AlignedBuf>,
        at: usize,
        handle: BlockHandle,
        salt: u64,
        output: &TableOptions,
    ) -> Result<Option<StoredBlock>, Invalid> {
        let (header, payload) = block::verify(buf, at, handle, salt)?;
        let codec = Codec::from_u8(header.codec).ok_or("a block has an unknown codec")?;
        let raw_len = header.raw_len as usize;
        for len in FRONT_SIZES.into_iter().chain([raw_len]) {
            let front = codec::unpack_front(codec, payload, raw_len, len)?;
            // A merge reads the value of siblings.
            let is_enough =
                |record: &RecordRef<'_>| record.kind == Kind::Put || front.len() == raw_len;
            let Some(record) = only_record(&front).filter(is_enough) else { continue };
            let value_len = raw_len - (front.len() - record.value.len());
            if value_len > SHORT_VALUE_MAX || !keeps_codec(&record, codec, output) {
                break;
            }
            let bytes = StoredBytes::Whole(Rc::clone(buf), at..at + handle.len as usize);
            let record_len = raw_len - COLUMNS;
            return Ok(Some(StoredBlock { handle, salt, codec, front, record_len, bytes }));
        }
        Ok(None)
    }

    /// The same for a block in parts that starts `bytes`.
    fn of_parts(
        bytes: &[u8],
        handle: BlockHandle,
        salt: u64,
        output: &TableOptions,
    ) -> Result<Option<StoredBlock>, Invalid> {
        let head = Head::parse(bytes, handle, salt)?;
        let Some(head) = head.filter(|head| StoredBlock::accepts(head, output)) else {
            return Ok(None);
        };
        let bytes = bytes.get(..handle.len as usize).ok_or("the file ends inside a block")?;
        let bytes = Piece::new(bytes.to_vec());
        let part = |index: usize| {
            let span = head.span(index..index + 1);
            head.check(index, &bytes.part(span.start, span.len()), handle.offset, salt)
        };
        let parts = (0..head.count()).map(part).collect::<Result<_, Invalid>>()?;
        Ok(Some(StoredBlock::in_parts(head, parts, handle, salt)))
    }

    /// Whether a merge into a table with these options carries the block of this head.
    pub(super) fn accepts(head: &Head, output: &TableOptions) -> bool {
        only_record(&head.payload).is_some_and(|record| {
            record.kind == Kind::Put && keeps_codec(&record, head.codec, output)
        })
    }

    /// From an [accepted](StoredBlock::accepts) head and its checked parts.
    pub(super) fn in_parts(
        head: Head,
        parts: Vec<Piece>,
        handle: BlockHandle,
        salt: u64,
    ) -> StoredBlock {
        StoredBlock {
            handle,
            salt,
            codec: head.codec,
            front: PooledBytes::copy_of(&head.payload),
            record_len: head.payload.len() - COLUMNS + head.value_size,
            bytes: StoredBytes::InParts(Box::new(head), Pieces::new(parts)),
        }
    }

    /// The record. A value that was not decoded is replaced by stored bytes; only uncompressed parts are the same.
    pub(super) fn record(&self) -> RecordRef<'_> {
        let record = only_record(&self.front).expect("decoded when the block was made");
        let value = match &self.bytes {
            StoredBytes::InParts(_, parts) => parts.value(),
            StoredBytes::Whole(..) if self.front.len() == COLUMNS + self.record_len => record.value,
            StoredBytes::Whole(buf, range) => Value::Whole(&buf[range.start + HEADER..range.end]),
        };
        RecordRef { value, ..record }
    }

    /// Where the block was read.
    pub(super) fn location(&self) -> Location {
        Location { file_id: self.salt, offset: self.handle.offset }
    }
}

/// Decodes the start of the payload of a block of one record. The value is cut off where `front` ends.
fn only_record(front: &[u8]) -> Option<RecordRef<'_>> {
    let (token, rest) = front.split_first_chunk()?;
    block::decode(Token(u64::from_le_bytes(*token)), rest.strip_prefix(&[0, 0])?)
}

/// Uncompressed bytes suit any codec, because the writer can still compress them.
fn keeps_codec(record: &RecordRef<'_>, codec: Codec, output: &TableOptions) -> bool {
    codec == Codec::None || codec == (output.codec_of)(record.namespace)
}
