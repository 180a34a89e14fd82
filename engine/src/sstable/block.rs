//! Blocks: the unit that is read, checked, cached and searched.
//!
//! Invariant: an existing [`Block`] has passed its checksum (salted with table and offset) and
//! every record in it has been decoded once, so [`Block::get`] cannot fail, only miss. On the read
//! path between the cache and `causality.rs`; the layout is in `format.rs`.

use std::mem::size_of;
use std::ops::Range;
use std::rc::Rc;

use super::codec;
use super::format::{
    BLOCK_UNIT, BlockHandle, BlockHeader, Codec, Invalid, RAW_LEN_MAX, SHARED_BLOCK_MAX,
    verify_section,
};
use super::long::Head;
use crate::buffer::AlignedBuf;
use crate::checksum::Location;
use crate::model::{
    Dot, Kind, NamespaceId, OriginId, Piece, Pieces, RecordRef, Timestamp, Token, TokenRange, Value,
};
use crate::pooled::{POOLED_SIZE_MAX, PooledBytes};
use crate::{checksum, prefetch};

pub(crate) const HEADER: usize = size_of::<BlockHeader>();
/// Bytes of the two columns for each record: token and offset.
pub(super) const COLUMNS: usize = 8 + 2;
/// Length of the shortest encoded record.
pub(super) const RECORD_LEN_MIN: usize = 15;
/// Most bytes of the columns that are prefetched: a search touches few lines of longer ones.
const PREFETCHED_COLUMNS_MAX: usize = 512;
/// Most bytes of a block that are prefetched for its checksum.
const PREFETCHED_SIZE_MAX: usize = 8 << 10;
const EXPIRY_FLAG: u8 = 1 << 2;

/// Storage of a block's bytes.
#[derive(Clone, Debug)]
enum Storage {
    /// The buffer that was read.
    Read(AlignedBuf),
    /// Part of a larger read, of a scan.
    Shared(Rc<AlignedBuf>),
    /// Decompressed, or copied for the cache.
    Heap(PooledBytes),
}

/// A block in memory.
#[derive(Clone, Debug)]
pub struct Block {
    storage: Storage,
    /// Start of the payload in the storage.
    start: usize,
    raw_len: usize,
    count: usize,
    handle: BlockHandle,
    /// The value of the only record, if the block is in parts; then the payload has none.
    value: Option<Pieces>,
}

impl Block {
    /// A block in parts, from its head and the pieces of its value.
    pub(crate) fn in_parts(
        payload: &[u8],
        value: Vec<Piece>,
        handle: BlockHandle,
    ) -> Result<Block, Invalid> {
        let raw_len = payload.len();
        let value = Some(Pieces::new(value));
        let storage = Storage::Heap(PooledBytes::copy_of(payload));
        Block { storage, start: 0, raw_len, count: 1, handle, value }.validated()
    }

    /// The same from a block in one buffer: each part is copied or decompressed.
    fn of_parts(bytes: &[u8], handle: BlockHandle, salt: u64) -> Result<Option<Block>, Invalid> {
        let Some(head) = Head::parse(bytes, handle, salt)? else { return Ok(None) };
        let bytes = bytes.get(..handle.len as usize).ok_or("the file ends inside a block")?;
        let piece = |index: usize| {
            let stored = Piece::new(bytes[head.span(index..index + 1)].to_vec());
            head.unpack(index, head.check(index, &stored, handle.offset, salt)?)
        };
        let value = (0..head.count()).map(piece).collect::<Result<Vec<_>, Invalid>>()?;
        Block::in_parts(&head.payload, value, handle).map(Some)
    }

    /// Checks and decompresses the block at `at` in `buf`, of the table with this salt.
    ///
    /// # Errors
    /// The first violated rule; the bytes are not used.
    pub fn parse(
        buf: AlignedBuf,
        at: usize,
        handle: BlockHandle,
        salt: u64,
    ) -> Result<Block, Invalid> {
        prefetch_for_checksum(buf.get(at..).unwrap_or_default(), handle);
        if let Some(block) = Block::of_parts(buf.get(at..).unwrap_or_default(), handle, salt)? {
            return Ok(block);
        }
        let (header, unpacked) = check(&buf, at, handle, salt)?;
        let (storage, start) = match unpacked {
            Some(bytes) => (Storage::Heap(bytes), 0),
            None => (Storage::Read(buf), at + HEADER),
        };
        let raw_len = header.raw_len as usize;
        let count = header.record_count.into();
        Block { storage, start, raw_len, count, handle, value: None }.validated()
    }

    /// Like [`Block::parse`], for one of many blocks in a buffer that a scan has read.
    ///
    /// # Errors
    /// The first violated rule; the bytes are not used.
    pub fn parse_shared(
        buf: &Rc<AlignedBuf>,
        at: usize,
        handle: BlockHandle,
        salt: u64,
    ) -> Result<Block, Invalid> {
        if let Some(block) = Block::of_parts(buf.get(at..).unwrap_or_default(), handle, salt)? {
            return Ok(block);
        }
        let (header, unpacked) = check(buf, at, handle, salt)?;
        let (storage, start) = match unpacked {
            Some(bytes) => (Storage::Heap(bytes), 0),
            None => (Storage::Shared(Rc::clone(buf)), at + HEADER),
        };
        let raw_len = header.raw_len as usize;
        let count = header.record_count.into();
        Block { storage, start, raw_len, count, handle, value: None }.validated()
    }

    /// Decodes everything once, so that no later access can fail.
    fn validated(self) -> Result<Block, Invalid> {
        let payload = self.payload();
        let records = self
            .raw_len
            .checked_sub(self.count * COLUMNS)
            .ok_or("a block is shorter than its columns")?;
        let (tokens, offsets, mut rest) = self.columns(payload);
        if !tokens.is_sorted_by_key(|token| u64::from_le_bytes(*token)) {
            return Err("the tokens of a block are out of order");
        }
        if offsets.first().is_none_or(|first| *first != [0, 0]) {
            return Err("the first record of a block is not at offset 0");
        }
        let in_order = offsets.windows(2).all(|pair| {
            let (this, next) = (u16::from_le_bytes(pair[0]), u16::from_le_bytes(pair[1]));
            this < next && usize::from(next) < records
        });
        if !in_order {
            return Err("the offsets of a block are out of order");
        }
        for offset in offsets.iter().rev() {
            let record;
            (rest, record) = rest.split_at(u16::from_le_bytes(*offset).into());
            decode(Token::MIN, record).ok_or("a record of a block cannot be decoded")?;
        }
        Ok(self)
    }

    #[inline]
    fn payload(&self) -> &[u8] {
        let bytes: &[u8] = match &self.storage {
            Storage::Read(buf) => buf,
            Storage::Shared(buf) => buf,
            Storage::Heap(bytes) => bytes,
        };
        &bytes[self.start..self.start + self.raw_len]
    }

    /// Tokens, offsets, records.
    #[inline]
    fn columns<'a>(&self, payload: &'a [u8]) -> (&'a [[u8; 8]], &'a [[u8; 2]], &'a [u8]) {
        let (tokens, rest) = payload.split_at(self.count * 8);
        let (offsets, records) = rest.split_at(self.count * 2);
        (tokens.as_chunks::<8>().0, offsets.as_chunks::<2>().0, records)
    }

    #[inline(always)]
    fn try_record(&self, index: usize) -> Option<RecordRef<'_>> {
        let (tokens, offsets, records) = self.columns(self.payload());
        let token = Token(u64::from_le_bytes(*tokens.get(index)?));
        let start = usize::from(u16::from_le_bytes(*offsets.get(index)?));
        let end = match offsets.get(index + 1) {
            Some(next) => usize::from(u16::from_le_bytes(*next)),
            None => records.len(),
        };
        let mut record = decode(token, records.get(start..end)?)?;
        if let Some(value) = &self.value {
            record.value = value.value();
        }
        Some(record)
    }

    /// Position of the block in its table.
    #[must_use]
    pub fn handle(&self) -> BlockHandle {
        self.handle
    }

    /// Number of records, at least 1.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a block always has a record")]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Bytes of memory it occupies; for a scan's block, only its own part.
    #[must_use]
    pub fn size(&self) -> usize {
        let bytes = match &self.storage {
            Storage::Read(buf) => buf.capacity(),
            Storage::Shared(_) => self.raw_len,
            Storage::Heap(bytes) => bytes.capacity(),
        };
        let value = self.value.as_ref().map_or(0, |value| value.len() + value.overhead());
        bytes + value + size_of::<Block>()
    }

    /// Frees the bytes of a block that is about to be overwritten.
    pub(crate) fn release(&mut self) {
        (self.storage, self.value) = (Storage::Heap(PooledBytes::default()), None);
        (self.start, self.raw_len, self.count) = (0, 0, 0);
    }

    /// Whether the block is part of a scan's buffer, all of which it keeps in memory.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        matches!(self.storage, Storage::Shared(_))
    }

    /// The same block with bytes of its own, so that it can be cached.
    pub(crate) fn unshared(self) -> Block {
        if self.is_shared() { self.copied() } else { self }
    }

    /// Whether a cache should keep a [copy](Block::copied) instead. The buffer of a short read has whole pages, and its
    /// alignment wastes up to one more.
    pub(crate) fn wastes_memory(&self) -> bool {
        matches!(self.storage, Storage::Read(_)) && self.raw_len <= POOLED_SIZE_MAX
    }

    /// The [size](Block::size) of the block in a cache.
    pub(crate) fn cached_size(&self) -> usize {
        match self.wastes_memory() {
            true => PooledBytes::capacity_for(self.raw_len) + size_of::<Block>(),
            false => self.size(),
        }
    }

    /// A copy in a buffer of about its own size.
    pub(crate) fn copied(&self) -> Block {
        let storage = Storage::Heap(PooledBytes::copy_of(self.payload()));
        Block { storage, start: 0, value: self.value.clone(), ..*self }
    }

    /// The position of the first record that is not below the key, or `len()`.
    pub(crate) fn seek(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> usize {
        let Range { start: mut low, end: mut high } =
            self.positions(TokenRange { first: token, last: token });
        while low < high {
            let middle = low.midpoint(high);
            match self.record(middle).cmp_key(token, namespace, key).is_lt() {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }

    /// The record at a position, in 0..`len()`.
    #[inline]
    #[must_use]
    pub fn record(&self, index: usize) -> RecordRef<'_> {
        assert!(index < self.count, "a position below the block's length");
        self.try_record(index).expect("decoded once when the block was made")
    }

    /// The token at a position, in 0..`len()`.
    #[inline]
    #[must_use]
    pub fn token(&self, index: usize) -> Token {
        Token(u64::from_le_bytes(self.columns(self.payload()).0[index]))
    }

    /// Finds a key. About 50 ns: a branchless search of the token column, then one comparison.
    #[inline]
    #[must_use]
    pub fn get(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Option<RecordRef<'_>> {
        self.find(token, namespace, key).map(|(_, record)| record)
    }

    /// As [`Block::get`], with the position of the record.
    #[inline]
    pub(crate) fn find(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<(usize, RecordRef<'_>)> {
        let tokens = self.columns(self.payload()).0;
        let first = lower_bound(tokens, token);
        if tokens.get(first).is_none_or(|found| u64::from_le_bytes(*found) != token.0) {
            return None;
        }
        let run = match tokens.get(first + 1) {
            Some(next) if u64::from_le_bytes(*next) == token.0 => {
                tokens[first..].partition_point(|other| u64::from_le_bytes(*other) == token.0)
            }
            _ => 1,
        };
        // Equal tokens are ordered by key; a long run of them costs a binary search.
        let (mut low, mut high) = (first, first + run);
        while low < high {
            let middle = low + (high - low) / 2;
            let record = self.record(middle);
            match record.namespace.cmp(&namespace).then_with(|| record.key.cmp(key)) {
                std::cmp::Ordering::Equal => return Some((middle, record)),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// Prefetches the tokens and offsets.
    #[inline]
    pub(crate) fn prefetch_columns(&self) {
        prefetch::all(&self.payload()[..(self.count * COLUMNS).min(PREFETCHED_COLUMNS_MAX)]);
    }

    /// Prefetches the records of a short block, for a read that visits many of them.
    #[inline]
    pub(crate) fn prefetch_all(&self) {
        let payload = self.payload();
        prefetch::all(&payload[..payload.len().min(PREFETCHED_SIZE_MAX)]);
    }

    /// Prefetches the token's record. Waits for the columns unless they were prefetched.
    #[inline]
    pub(crate) fn prefetch_record(&self, token: Token) {
        let (tokens, offsets, records) = self.columns(self.payload());
        if let Some(offset) = offsets.get(lower_bound(tokens, token)) {
            prefetch::record(&records[usize::from(u16::from_le_bytes(*offset))..]);
        }
    }

    /// All records, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = RecordRef<'_>> + ExactSizeIterator {
        (0..self.count).map(|index| self.record(index))
    }

    /// Positions of the records whose tokens lie in the range.
    #[must_use]
    pub fn positions(&self, range: TokenRange) -> Range<usize> {
        let tokens = self.columns(self.payload()).0;
        let first = lower_bound(tokens, range.first);
        let end = tokens.partition_point(|token| u64::from_le_bytes(*token) <= range.last.0);
        first..end.max(first)
    }

    /// The records whose tokens lie in the range, in order.
    pub fn iter_range(&self, range: TokenRange) -> impl Iterator<Item = RecordRef<'_>> {
        self.positions(range).map(|index| self.record(index))
    }
}

/// Prefetches the block with which `bytes` begin. The device has written it, so no cache has it, and the checksum reads
/// four places in turn, which the processor does not predict.
#[inline]
pub(super) fn prefetch_for_checksum(bytes: &[u8], handle: BlockHandle) {
    prefetch::all(&bytes[..bytes.len().min(handle.len as usize).min(PREFETCHED_SIZE_MAX)]);
}

/// First position whose token is not below `token`.
#[inline]
fn lower_bound(tokens: &[[u8; 8]], token: Token) -> usize {
    tokens.partition_point(|other| u64::from_le_bytes(*other) < token.0)
}

/// A block's header, and its payload if it had to be decompressed.
type Checked = (BlockHeader, Option<PooledBytes>);

/// Checks lengths, checksum and header of a block that is not in parts. Returns the header and the stored payload.
pub(super) fn verify(
    buf: &[u8],
    at: usize,
    handle: BlockHandle,
    salt: u64,
) -> Result<(BlockHeader, &[u8]), Invalid> {
    let bytes = buf
        .get(at..)
        .and_then(|rest| rest.get(..handle.len as usize))
        .ok_or("the file ends inside a block")?;
    verify_section(bytes, salt, handle.offset)?;
    let header = BlockHeader::parse(bytes)?;
    if header.block_len() != bytes.len() {
        return Err("a block's length differs from the index");
    }
    Ok((header, &bytes[HEADER..HEADER + header.stored_len as usize]))
}

/// Verifies a block, and decompresses its payload if necessary.
fn check(buf: &[u8], at: usize, handle: BlockHandle, salt: u64) -> Result<Checked, Invalid> {
    let (header, stored) = verify(buf, at, handle, salt)?;
    let unpacked = match Codec::from_u8(header.codec) {
        Some(Codec::None) | None => None,
        Some(packed) => Some(codec::unpack(packed, stored, header.raw_len as usize)?),
    };
    Ok((header, unpacked))
}

/// Collects the records of a block.
#[derive(Debug, Default)]
pub(crate) struct BlockBuilder {
    tokens: Vec<u64>,
    offsets: Vec<u16>,
    records: Vec<u8>,
}

impl BlockBuilder {
    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Bytes of the payload so far, before compression.
    pub(crate) fn raw_len(&self) -> usize {
        self.tokens.len() * COLUMNS + self.records.len()
    }

    /// The same with one more record of this encoded length.
    pub(crate) fn raw_len_with(&self, record_len: usize) -> usize {
        self.raw_len() + COLUMNS + record_len
    }

    pub(crate) fn first_token(&self) -> Option<Token> {
        self.tokens.first().copied().map(Token)
    }

    /// Whether a record of this encoded length fits in this block.
    pub(crate) fn has_room(&self, record_len: usize) -> bool {
        self.is_empty() || self.raw_len_with(record_len) <= SHARED_BLOCK_MAX
    }

    /// Appends a record; the caller ensures the order and has called [`BlockBuilder::has_room`].
    pub(crate) fn push(&mut self, record: &RecordRef<'_>) {
        let offset = u16::try_from(self.records.len()).expect("a shared block is below 64 KiB");
        self.tokens.push(record.token.0);
        self.offsets.push(offset);
        encode(record, &mut self.records);
    }

    /// Appends the block to `out`, not yet [sealed](seal), and resets the builder. `tail` continues the last record.
    pub(crate) fn finish(&mut self, tail: Value<'_>, out: &mut AlignedBuf) {
        assert!(!self.is_empty(), "a block has a record");
        let raw_len = self.raw_len() + tail.len();
        assert!(raw_len <= RAW_LEN_MAX, "a record's length was checked when it was added");
        let header = BlockHeader {
            checksum: 0,
            stored_len: len_u32(raw_len),
            raw_len: len_u32(raw_len),
            record_count: u16::try_from(self.tokens.len()).expect("64 KiB hold fewer records"),
            codec: Codec::None as u8,
            layout: 0,
        };
        out.reserve(header.block_len());
        out.extend_from_slice(bytemuck::bytes_of(&header));
        out.extend_from_slice(bytemuck::cast_slice(&self.tokens));
        out.extend_from_slice(bytemuck::cast_slice(&self.offsets));
        out.extend_from_slice(&self.records);
        tail.parts().for_each(|part| out.extend_from_slice(part));
        self.tokens.clear();
        self.offsets.clear();
        self.records.clear();
    }
}

/// Replaces the payload of the uncompressed block from `start` to the end of `out` by its compressed form, if the
/// packer provides one. Returns whether it did; then the block must be [sealed](seal).
pub(crate) fn compress(
    out: &mut AlignedBuf,
    start: usize,
    packer: &mut codec::Packer,
    codec: Codec,
) -> bool {
    let header: BlockHeader = bytemuck::pod_read_unaligned(&out[start..][..HEADER]);
    debug_assert_eq!(header.codec, Codec::None as u8);
    let payload = &out[start + HEADER..][..header.raw_len as usize];
    let Some(packed) = packer.pack(codec, payload) else { return false };
    let header = BlockHeader { stored_len: len_u32(packed.len()), codec: codec as u8, ..header };
    out.truncate(start);
    out.extend_from_slice(bytemuck::bytes_of(&header));
    out.extend_from_slice(packed);
    true
}

/// Pads the block from `start` to the end of `out`, and sets its checksum. Returns its length.
pub(crate) fn seal(out: &mut AlignedBuf, start: usize, location: Location) -> usize {
    let len = (out.len() - start).next_multiple_of(BLOCK_UNIT);
    out.resize(start + len);
    let sum = checksum::salted(location.file_id, location.offset, &out[start + 4..]);
    out[start..start + 4].copy_from_slice(&sum.to_le_bytes());
    len
}

fn len_u32(len: usize) -> u32 {
    u32::try_from(len).expect("a block is below 64 MiB")
}

/// Length of a record inside a block, without its entry in the columns.
pub(crate) fn encoded_len(record: &RecordRef<'_>) -> usize {
    let expiry = if record.expiry_ms == 0 { 0 } else { varint_len(record.expiry_ms) };
    let key_len = record.key.len() as u64;
    9 + varint_len(record.namespace.0.into())
        + varint_len(record.incarnation.into())
        + varint_len(record.dot.origin.0.into())
        + varint_len(record.dot.sequence)
        + expiry
        + varint_len(key_len)
        + record.key.len()
        + record.value.len()
}

/// Appends the record's bytes; the token is stored in its column.
pub(crate) fn encode(record: &RecordRef<'_>, out: &mut Vec<u8>) {
    let flag = if record.expiry_ms == 0 { 0 } else { EXPIRY_FLAG };
    out.push(record.kind as u8 | flag);
    out.extend_from_slice(&record.timestamp.0.to_le_bytes());
    put_varint(out, record.namespace.0.into());
    put_varint(out, record.incarnation.into());
    put_varint(out, record.dot.origin.0.into());
    put_varint(out, record.dot.sequence);
    if record.expiry_ms != 0 {
        put_varint(out, record.expiry_ms);
    }
    put_varint(out, record.key.len() as u64);
    out.extend_from_slice(record.key);
    record.value.copy_to(out);
}

/// Decodes a record; `None` when the bytes are invalid.
#[inline(always)]
pub(crate) fn decode(token: Token, bytes: &[u8]) -> Option<RecordRef<'_>> {
    let (&first, rest) = bytes.split_first()?;
    let kind = Kind::from_u8(first & (EXPIRY_FLAG - 1))?;
    if first & !(EXPIRY_FLAG | (EXPIRY_FLAG - 1)) != 0 {
        return None;
    }
    let (timestamp, mut rest) = rest.split_first_chunk::<8>()?;
    let namespace = u32::try_from(take_varint(&mut rest)?).ok()?;
    let incarnation = u32::try_from(take_varint(&mut rest)?).ok()?;
    let origin = u32::try_from(take_varint(&mut rest)?).ok()?;
    let sequence = take_varint(&mut rest)?;
    let expiry_ms = if first & EXPIRY_FLAG != 0 { take_varint(&mut rest)? } else { 0 };
    let key_len = usize::try_from(take_varint(&mut rest)?).ok()?;
    let (key, value) = rest.split_at_checked(key_len)?;
    Some(RecordRef {
        token,
        namespace: NamespaceId(namespace),
        incarnation,
        kind,
        dot: Dot { origin: OriginId(origin), sequence },
        timestamp: Timestamp(u64::from_le_bytes(*timestamp)),
        expiry_ms,
        key,
        value: Value::Whole(value),
    })
}

/// Bytes of a varint: 7 bits each, 1 to 10.
fn varint_len(number: u64) -> usize {
    let bits = 64 - (number | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.push((number & 0x7f) as u8);
}

/// Reads a varint from the front; `None` when it is truncated, too long, or not minimal.
#[inline(always)]
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (&first, rest) = bytes.split_first()?;
    if first < 0x80 {
        *bytes = rest;
        return Some(first.into());
    }
    // A copy, so that the caller's slice can stay in registers.
    let mut rest = *bytes;
    let number = take_long_varint(&mut rest);
    *bytes = rest;
    number
}

/// Sequences and TTLs take up to eight bytes, which are decoded at once if as many can be loaded.
#[inline]
fn take_long_varint(bytes: &mut &[u8]) -> Option<u64> {
    let Some(word) = bytes.first_chunk::<8>().map(|word| u64::from_le_bytes(*word)) else {
        return take_varint_bytewise(bytes);
    };
    let ends = !word & 0x8080_8080_8080_8080;
    if ends == 0 {
        return take_varint_bytewise(bytes);
    }
    let len = ends.trailing_zeros() as usize / 8 + 1;
    let word = word & (ends ^ (ends - 1));
    if word >> (8 * (len - 1)) == 0 {
        return None;
    }
    *bytes = &bytes[len..];
    // Joins groups of 7 bits into groups of 14, 28 and 56.
    let word = (word & 0x007f_007f_007f_007f) | (word & 0x7f00_7f00_7f00_7f00) >> 1;
    let word = (word & 0x0000_3fff_0000_3fff) | (word & 0x3fff_0000_3fff_0000) >> 2;
    Some((word & 0x0000_0000_0fff_ffff) | (word & 0x0fff_ffff_0000_0000) >> 4)
}

fn take_varint_bytewise(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0u64;
    for (index, &byte) in bytes.iter().enumerate().take(10) {
        let bits = u64::from(byte & 0x7f);
        let shift = 7 * index;
        if index == 9 && bits > 1 {
            return None;
        }
        number |= bits << shift;
        if byte < 0x80 {
            if byte == 0 {
                return None;
            }
            *bytes = &bytes[index + 1..];
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Record;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn varints_round_trip_with_the_predicted_length(number: u64, shift in 0u32..64) {
            let number = number >> shift;
            let mut bytes = Vec::new();
            put_varint(&mut bytes, number);
            prop_assert_eq!(bytes.len(), varint_len(number));
            let mut rest = bytes.as_slice();
            prop_assert_eq!(take_varint(&mut rest), Some(number));
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn varints_decode_alike_by_word_and_by_byte(
            bytes in prop::collection::vec(prop_oneof![Just(0u8), 0u8.., 0x80u8.., 0x80u8..], 0..14),
        ) {
            let (mut by_word, mut by_byte) = (bytes.as_slice(), bytes.as_slice());
            prop_assert_eq!(take_long_varint(&mut by_word), take_varint_bytewise(&mut by_byte));
            prop_assert_eq!(by_word, by_byte);
        }

        #[test]
        fn random_record_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = decode(Token(1), &bytes);
        }

        #[test]
        fn random_block_bytes_never_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 600),
            count in 1u16..40, codec in 0u8..3, stored in 0u32..700, raw in 0u32..700,
        ) {
            // Forged with a right checksum, as an attacker with the disk could.
            let header = BlockHeader {
                checksum: 0, stored_len: stored, raw_len: raw, record_count: count, codec,
                layout: 0,
            };
            bytes[..HEADER].copy_from_slice(bytemuck::bytes_of(&header));
            let mut buf = AlignedBuf::with_capacity(1024);
            buf.extend_from_slice(&bytes);
            buf.resize(1024);
            let sum = checksum::salted(5, 512, &buf[4..]);
            buf[..4].copy_from_slice(&sum.to_le_bytes());
            let handle = BlockHandle { offset: 512, len: 1024 };
            if let Ok(block) = Block::parse(buf, 0, handle, 5) {
                let _ = block.iter().count();
            }
        }
    }

    fn record(token: u64, key: &[u8]) -> Record {
        Record {
            token: Token(token),
            namespace: NamespaceId(1),
            incarnation: 1,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(7), sequence: 300 },
            timestamp: Timestamp(1 << 40),
            expiry_ms: 0,
            key: key.to_vec(),
            value: b"value".to_vec(),
        }
    }

    fn block_of(records: &[Record]) -> Block {
        let mut builder = BlockBuilder::default();
        for record in records {
            assert_eq!(encoded_len(&record.as_ref()), {
                let mut bytes = Vec::new();
                encode(&record.as_ref(), &mut bytes);
                bytes.len()
            });
            builder.push(&record.as_ref());
        }
        let mut out = AlignedBuf::with_capacity(0);
        builder.finish(Value::EMPTY, &mut out);
        let len = len_u32(seal(&mut out, 0, Location { file_id: 9, offset: 1024 }));
        Block::parse(out, 0, BlockHandle { offset: 1024, len }, 9).unwrap()
    }

    #[test]
    fn equal_tokens_are_distinguished_by_key() {
        let keys: Vec<Vec<u8>> = (0..200u32).map(|n| n.to_be_bytes().to_vec()).collect();
        let records: Vec<Record> = keys.iter().map(|key| record(42, key)).collect();
        let block = block_of(&records);
        for key in &keys {
            assert_eq!(block.get(Token(42), NamespaceId(1), key).unwrap().key, key.as_slice());
        }
        assert!(block.get(Token(42), NamespaceId(2), &keys[3]).is_none());
        assert!(block.get(Token(42), NamespaceId(1), b"absent").is_none());
        assert!(block.get(Token(41), NamespaceId(1), &keys[3]).is_none());
        assert!(block.get(Token(43), NamespaceId(1), &keys[3]).is_none());
    }

    #[test]
    fn positions_follow_the_range() {
        let block = block_of(&[record(1, b"a"), record(5, b"b"), record(5, b"c"), record(9, b"d")]);
        let range = |first, last| TokenRange { first: Token(first), last: Token(last) };
        assert_eq!(block.positions(range(0, 10)), 0..4);
        assert_eq!(block.positions(range(5, 5)), 1..3);
        assert_eq!(block.positions(range(6, 8)), 3..3);
        assert_eq!(block.positions(range(10, 11)), 4..4);
    }
}
