//! Writes a table: sorted records in, a synced file out.
//!
//! Invariant: a file with a valid footer is complete, because the footer is written last and the
//! sync comes after it; a crash leaves an unfinished table without a footer and without a name in
//! the manifest. Used by flush and compaction in the background class: [`TableWriter::add`] is
//! pure, the caller awaits [`TableWriter::flush`] between records and limits its rate there.

use std::mem;

use super::block::{self, BlockBuilder};
use super::bloom_filter::BlockedBloom;
use super::codec::Packer;
use super::filter_scheme::FilterScheme;
use super::format::{
    BLOCK_UNIT, BLOCKS_MAX, BlockHeader, Codec, DATA_LEN_MAX, FORMAT_VERSION_ITEMS,
    FORMAT_VERSION_NAMESPACES, FORMAT_VERSION_PARTS, FORMAT_VERSION_PLAIN, Footer, LongHead,
    LongPart, MAGIC, PartitionRun, RAW_LEN_MAX, SECTOR, TableIdentity, TableMeta,
    encode_partitions,
};
use super::index::IndexBuilder;
use super::long::{self, Parts};
use super::namespaces::NamespaceIndexBuilder;
use super::options::{BLOCK_SIZE_MAX, EXPANSION_MAX};
pub use super::options::{CodecOf, TableOptions};
use super::sectors::{RATIO_ONE, SectorFit};
use super::stored::{StoredBlock, StoredBytes};
use crate::buffer::AlignedBuf;
use crate::checksum::{self, Location};
use crate::disk::File;
use crate::error::{Error, Result};
use crate::model::limits::KEY_SIZE_MAX;
use crate::model::{Kind, NamespaceId, RecordRef, Token, Value};
use crate::steps::{Steps, YieldOnce};

/// Bytes per write to the file.
const CHUNK: usize = 1 << 20;
/// Room in the buffer beyond a chunk, so that the block or the part that fills the chunk fits.
const CHUNK_SLACK: usize = 72 << 10;
/// Size of each buffer of a writer.
pub(crate) const BUFFER_BYTES: usize = CHUNK + CHUNK_SLACK;
/// Tokens inserted into the filter between two yields: below 200 us.
const TOKEN_CHUNK: usize = 8 << 10;

/// The greatest key so far.
#[derive(Debug, Default)]
struct LastKey {
    token: Token,
    namespace: NamespaceId,
    key: Vec<u8>,
}

/// A table being written. To abandon it, drop it and remove the file.
#[derive(Debug)]
pub struct TableWriter<F> {
    file: F,
    identity: TableIdentity,
    options: TableOptions,
    /// Bytes in the file; those of `out` follow.
    written: u64,
    out: AlignedBuf,
    block: BlockBuilder,
    packer: Packer,
    /// Bytes of the open block by requested codec.
    bytes_by_codec: [usize; Codec::ALL.len()],
    /// Average compressed size of this table's blocks, in 1/256 of their content; changes slowly.
    packed_ratio: usize,
    sector_fit: Option<SectorFit>,
    index: IndexBuilder,
    /// The filter's entry of each record.
    tokens: Vec<Vec<u64>>,
    /// The filter's entry of each group of items.
    group_tokens: Vec<Token>,
    partitions: Vec<PartitionRun>,
    namespaces: Option<NamespaceIndexBuilder>,
    last: LastKey,
    /// Counts and bounds, updated as records are added.
    footer: Footer,
    failure: Option<Error>,
}

impl<F: File> TableWriter<F> {
    /// Starts a table in an empty file.
    #[must_use]
    pub fn new(file: F, identity: TableIdentity, mut options: TableOptions) -> TableWriter<F> {
        options.block_size = options.block_size.clamp(SECTOR, BLOCK_SIZE_MAX);
        let mut footer: Footer = bytemuck::Zeroable::zeroed();
        footer.magic = MAGIC;
        footer.version = FORMAT_VERSION_PLAIN;
        footer.table_id = identity.id.0;
        footer.timestamp_min = u64::MAX;
        footer.expiry_ms_min = u64::MAX;
        footer.partition_bits = options.partition_bits;
        footer.block_size = u32::try_from(options.block_size).expect("at most 32 KiB");
        TableWriter {
            sector_fit: SectorFit::new(file.alignment(), options.block_size),
            out: file.bulk_buffer(BUFFER_BYTES),
            file,
            packer: Packer::new(options.zstd_level),
            identity,
            options,
            written: 0,
            block: BlockBuilder::default(),
            bytes_by_codec: [0; Codec::ALL.len()],
            packed_ratio: RATIO_ONE,
            index: IndexBuilder::default(),
            tokens: Vec::new(),
            group_tokens: Vec::new(),
            partitions: Vec::new(),
            namespaces: None,
            last: LastKey::default(),
            footer,
            failure: None,
        }
    }

    /// Adds the namespaces section to the table.
    pub(crate) fn index_namespaces(&mut self) {
        assert_eq!(self.footer.record_count, 0, "the section covers every record");
        self.namespaces = Some(NamespaceIndexBuilder::default());
    }

    /// Makes the filter distinguish equal keys of different namespaces.
    pub(crate) fn filter_by_namespace(&mut self) {
        assert_eq!(self.footer.record_count, 0, "all entries have one scheme");
        self.footer.version = FORMAT_VERSION_NAMESPACES;
    }

    /// Number of records added.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        self.footer.record_count
    }

    /// Bytes of the blocks so far, the open one uncompressed: the table's data size.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.written + self.out.len() as u64 + self.block.raw_len() as u64
    }

    /// Token of the last record added.
    #[must_use]
    pub fn last_token(&self) -> Option<Token> {
        (self.footer.record_count > 0).then_some(self.last.token)
    }

    /// Adds the next record in `(token, namespace, key)` order. A long one gets a block in parts, which
    /// are compressed and checksummed one by one with a `pause` after each, and written meanwhile.
    ///
    /// # Errors
    /// As [`TableWriter::add`], and of the file as [`TableWriter::flush`].
    #[inline]
    pub async fn append(&mut self, record: &RecordRef<'_>, pause: &impl AsyncFn()) -> Result<()> {
        if long::is_long(record) { self.add_long(record, pause).await } else { self.add(record) }
    }

    /// Adds the record of a block that a merge has read, as [`TableWriter::append`] would, by copying its stored bytes.
    /// Uncompressed bytes are compressed if that helps now.
    ///
    /// # Errors
    /// As [`TableWriter::append`].
    pub(crate) async fn carry(
        &mut self,
        stored: &StoredBlock,
        pause: &impl AsyncFn(),
    ) -> Result<()> {
        let record = &stored.record();
        let codec = match stored.codec {
            Codec::None => (self.options.codec_of)(record.namespace),
            Codec::Lz4 | Codec::Zstd => Codec::None,
        };
        self.check(record, stored.record_len + long::HEAD_SIZE_MAX)?;
        let location = match &stored.bytes {
            StoredBytes::Whole(buf, range) => {
                let (location, start) = (self.start_block(record), self.out.len());
                self.out.extend_from_slice(&buf[range.clone()]);
                if codec != Codec::None
                    && block::compress(&mut self.out, start, &mut self.packer, codec)
                {
                    block::seal(&mut self.out, start, location);
                } else {
                    let sum = self.out[start..].first_chunk_mut().expect("a block has a checksum");
                    let old = u32::from_le_bytes(*sum);
                    *sum = checksum::moved(old, range.len() - 4, stored.location(), location)
                        .to_le_bytes();
                }
                location
            }
            StoredBytes::InParts(head, parts) => {
                for part in parts.list().iter().filter(|_| codec != Codec::None) {
                    if self.packer.pack(codec, part.bytes()).is_some() {
                        return self.add_long(record, pause).await;
                    }
                    pause().await;
                }
                let location = self.start_block(record);
                self.out.extend_from_slice(&head.moved(stored.location(), location));
                for part in parts.list() {
                    self.append_part(part.bytes(), pause).await?;
                }
                self.end_parts();
                location
            }
        };
        self.index.push(record.token, unit(location.offset));
        self.note(record, stored.record_len);
        Ok(())
    }

    /// Closes the open block, so that the next one starts with this record. Returns the location of that block.
    fn start_block(&mut self, record: &RecordRef<'_>) -> Location {
        self.close_block(Value::EMPTY);
        if self.footer.record_count > 0 && self.last.token == record.token {
            self.index
                .separate((self.last.namespace, &self.last.key), (record.namespace, record.key));
        }
        self.next_location()
    }

    fn next_location(&self) -> Location {
        Location { file_id: self.identity.salt, offset: self.written + self.out.len() as u64 }
    }

    async fn append_part(&mut self, stored: &[u8], pause: &impl AsyncFn()) -> Result<()> {
        self.out.extend_from_slice(stored);
        if self.should_flush() {
            self.flush().await?;
        }
        pause().await;
        Ok(())
    }

    fn end_parts(&mut self) {
        self.out.pad_to(BLOCK_UNIT);
        self.footer.version = self.footer.version.max(FORMAT_VERSION_PARTS);
    }

    async fn add_long(&mut self, record: &RecordRef<'_>, pause: &impl AsyncFn()) -> Result<()> {
        let len = block::encoded_len(record);
        self.check(record, len + long::HEAD_SIZE_MAX)?;
        let offset = self.start_block(record).offset;
        let codec = (self.options.codec_of)(record.namespace);
        let mut encoded = Vec::new();
        block::encode(&RecordRef { value: Value::EMPTY, ..*record }, &mut encoded);
        let count = record.value.len().div_ceil(long::PART_SIZE);
        let mut head = LongHead {
            head_size: 0,
            value_size: len_u32(record.value.len()),
            token: record.token.0,
            part_count: len_u32(count),
            record_size: len_u32(encoded.len()),
        };
        head.head_size = len_u32(head.expected_size());
        let (parts, packed) = self.pack_parts(record.value, codec, offset, &head, pause).await;
        let stored: usize = parts.iter().map(|part| part.stored_size as usize).sum();
        let mut header = BlockHeader {
            checksum: 0,
            stored_len: len_u32(head.expected_size() - size_of::<BlockHeader>() + stored),
            raw_len: len_u32(len),
            record_count: 1,
            codec: if packed.iter().any(Option::is_some) { codec as u8 } else { 0 },
            layout: 1,
        };
        let mut front = bytemuck::bytes_of(&header).to_vec();
        front.extend_from_slice(bytemuck::bytes_of(&head));
        front.extend_from_slice(bytemuck::cast_slice(&parts));
        front.extend_from_slice(&encoded);
        front.resize(head.expected_size(), 0);
        header.checksum = checksum::salted(self.identity.salt, offset, &front[4..]);
        front[..4].copy_from_slice(&header.checksum.to_le_bytes());
        self.out.extend_from_slice(&front);
        let mut raw = Parts::new(record.value);
        for packed in packed {
            let part = raw.next();
            self.append_part(packed.as_deref().unwrap_or(part), pause).await?;
        }
        self.end_parts();
        self.index.push(record.token, unit(offset));
        self.note(record, len);
        Ok(())
    }

    /// The parts of a value whose block will be at `offset`, and the compressed form of those that
    /// became smaller by an eighth. Pauses after each, so that no other task waits for more than one.
    async fn pack_parts(
        &mut self,
        value: Value<'_>,
        codec: Codec,
        offset: u64,
        head: &LongHead,
        pause: &impl AsyncFn(),
    ) -> (Vec<LongPart>, Vec<Option<Vec<u8>>>) {
        let count = head.part_count as usize;
        let (mut parts, mut packed) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut raw = Parts::new(value);
        let mut at = offset + u64::from(head.head_size);
        for index in 0..count {
            let part = raw.next();
            let smaller = self.packer.pack(codec, part);
            let stored = smaller.unwrap_or(part);
            let mut sum = checksum::salted(self.identity.salt, at, stored);
            let end = at + stored.len() as u64;
            if index + 1 == count {
                let padding = end.next_multiple_of(BLOCK_UNIT as u64) - end;
                let padding = usize::try_from(padding).expect("below a unit");
                sum = checksum::proceed(sum, &[0; BLOCK_UNIT][..padding]);
            }
            parts.push(LongPart { stored_size: len_u32(stored.len()), checksum: sum });
            packed.push(smaller.map(<[u8]>::to_vec));
            at = end;
            pause().await;
        }
        (parts, packed)
    }

    /// Adds the next record in `(token, namespace, key)` order. Buffers it; never waits.
    ///
    /// # Errors
    /// `Invalid` when the record is not after the last one, its key is empty or too long, or it
    /// exceeds the maximum length of a record. State: unchanged.
    pub fn add(&mut self, record: &RecordRef<'_>) -> Result<()> {
        let len = block::encoded_len(record);
        self.check(record, len)?;
        let codec = (self.options.codec_of)(record.namespace);
        let is_first = self.block.is_empty()
            || !self.block.has_room(len)
            || self.is_full(self.block.raw_len(), self.block.raw_len_with(len), codec);
        if is_first {
            let offset = self.start_block(record).offset;
            if let Some(fit) = &mut self.sector_fit {
                let ratio = if codec == Codec::None { RATIO_ONE } else { self.packed_ratio };
                fit.open(offset, self.block.raw_len_with(len), ratio);
            }
        }
        self.bytes_by_codec[codec as usize] += len;
        let alone = block::COLUMNS + len;
        if is_first && self.is_full(alone, alone + block::COLUMNS + block::RECORD_LEN_MIN, codec) {
            // No record can follow, so the value need not wait in the builder.
            self.block.push(&RecordRef { value: Value::EMPTY, ..*record });
            self.close_block(record.value);
        } else {
            self.block.push(record);
        }
        self.note(record, len);
        Ok(())
    }

    fn note(&mut self, record: &RecordRef<'_>, len: usize) {
        self.count(record, len);
        if let Some(namespaces) = &mut self.namespaces {
            // The record is in the open block, or else in the one that was just closed.
            let block = self.index.block_count() - usize::from(self.block.is_empty());
            namespaces.note(record.namespace, block);
        }
        self.last.token = record.token;
        self.last.namespace = record.namespace;
        self.last.key.clear();
        self.last.key.extend_from_slice(record.key);
    }

    fn check(&self, record: &RecordRef<'_>, len: usize) -> Result<()> {
        let invalid = |what: &str| Err(Error::Invalid { what: what.to_owned() });
        let last = &self.last;
        if self.footer.record_count > 0
            && record.cmp_key(last.token, last.namespace, &last.key).is_le()
        {
            return invalid("a table's records must come in the order of token, namespace, key");
        }
        if record.key.is_empty() || record.key.len() > KEY_SIZE_MAX {
            return invalid("a key has 1 to 4096 bytes");
        }
        // The slack covers the record's entry in the columns.
        if len + 64 > RAW_LEN_MAX {
            return invalid("a record exceeds the maximum block size");
        }
        if self.index.block_count() >= BLOCKS_MAX || self.index.separator_bytes() > (1 << 31) {
            return invalid("a table has too many blocks");
        }
        if self.data_bytes() + len as u64 + SECTOR as u64 > DATA_LEN_MAX {
            return invalid("a table holds at most 64 GiB");
        }
        Ok(())
    }

    /// Updates counts and bounds of the footer and the partitions, and the filter's tokens.
    fn count(&mut self, record: &RecordRef<'_>, len: usize) {
        let footer = &mut self.footer;
        if footer.record_count == 0 {
            footer.first_token = record.token.0;
        }
        footer.last_token = record.token.0;
        footer.record_count += 1;
        footer.raw_bytes += len as u64;
        footer.tombstone_count += u64::from(record.kind == Kind::Delete);
        footer.timestamp_min = footer.timestamp_min.min(record.timestamp.0);
        footer.timestamp_max = footer.timestamp_max.max(record.timestamp.0);
        if record.expiry_ms != 0 {
            footer.expiring_count += 1;
            footer.expiry_ms_min = footer.expiry_ms_min.min(record.expiry_ms);
            footer.expiry_ms_max = footer.expiry_ms_max.max(record.expiry_ms);
        }
        let partition = record.token.partition(self.options.partition_bits).0;
        match self.partitions.last_mut() {
            Some(run) if run.partition == partition => {
                run.incarnation_min = run.incarnation_min.min(record.incarnation);
                run.incarnation_max = run.incarnation_max.max(record.incarnation);
                run.record_count += 1;
                run.raw_bytes += len as u64;
            }
            _ => self.partitions.push(PartitionRun {
                partition,
                incarnation_min: record.incarnation,
                incarnation_max: record.incarnation,
                reserved: 0,
                record_count: 1,
                raw_bytes: len as u64,
            }),
        }
        let (scheme, namespace) = (FilterScheme::of(footer), record.namespace);
        if namespace.has_items() {
            footer.version = footer.version.max(FORMAT_VERSION_ITEMS);
            let group = scheme.entry(record.token, namespace);
            if self.group_tokens.last() != Some(&group) {
                self.group_tokens.push(group);
            }
        }
        let entry = scheme.entry(record.token.for_key(namespace, record.key), namespace);
        match self.tokens.last_mut() {
            Some(chunk) if chunk.len() < TOKEN_CHUNK => chunk.push(entry.0),
            _ => {
                let mut chunk = Vec::with_capacity(TOKEN_CHUNK);
                chunk.push(entry.0);
                self.tokens.push(chunk);
            }
        }
    }

    /// Whether the open block should close instead of growing from `raw_len` to `with` bytes.
    fn is_full(&self, raw_len: usize, with: usize, codec: Codec) -> bool {
        let is_plain = codec == Codec::None || self.dominant_codec() == Codec::None;
        if let Some(fit) = &self.sector_fit {
            let ratio = if is_plain { RATIO_ONE } else { self.packed_ratio };
            return with > self.options.content_max() || fit.is_full(raw_len, with, ratio);
        }
        if is_plain {
            return with + block::HEADER > self.options.block_size;
        }
        // Aim at the target after compression, estimated from the last blocks.
        let ratio = self.packed_ratio.max(RATIO_ONE / EXPANSION_MAX);
        let aim = self.options.block_size * RATIO_ONE / ratio;
        with > aim.min(BLOCK_SIZE_MAX)
    }

    /// The codec requested for most bytes of the open block.
    fn dominant_codec(&self) -> Codec {
        let mut dominant = Codec::None;
        for codec in Codec::ALL {
            if self.bytes_by_codec[codec as usize] > self.bytes_by_codec[dominant as usize] {
                dominant = codec;
            }
        }
        dominant
    }

    /// Writes the open block to the buffer, if there is one. `tail` continues its last record.
    fn close_block(&mut self, tail: Value<'_>) {
        let Some(first_token) = self.block.first_token() else { return };
        let (location, start, codec) =
            (self.next_location(), self.out.len(), self.dominant_codec());
        let raw_len = self.block.raw_len() + tail.len();
        self.block.finish(tail, &mut self.out);
        block::compress(&mut self.out, start, &mut self.packer, codec);
        let stored_len = block::seal(&mut self.out, start, location);
        let is_plain = codec == Codec::None;
        let expected = if is_plain { RATIO_ONE } else { self.packed_ratio };
        let is_typical =
            self.sector_fit.as_mut().is_none_or(|fit| fit.close(raw_len, stored_len, expected));
        if !is_plain && is_typical {
            let ratio = (stored_len * RATIO_ONE / raw_len).clamp(32, RATIO_ONE);
            self.packed_ratio = (self.packed_ratio * 3 + ratio) / 4;
        }
        self.bytes_by_codec = [0; Codec::ALL.len()];
        self.index.push(first_token, unit(location.offset));
    }

    /// Whether enough bytes for a write are buffered: call [`TableWriter::flush`] soon.
    #[must_use]
    pub fn should_flush(&self) -> bool {
        self.out.len() >= CHUNK
    }

    /// Writes the finished blocks in the buffer, in one write.
    ///
    /// # Errors
    /// File errors. State: the table is unusable, drop it and remove the file.
    pub async fn flush(&mut self) -> Result<()> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let whole = self.out.len() - self.out.len() % self.file.alignment();
        if whole == 0 {
            return Ok(());
        }
        let mut buf = mem::replace(&mut self.out, AlignedBuf::with_capacity(0));
        let rest = buf[whole..].to_vec();
        buf.truncate(whole);
        let (mut buf, result) = self.file.write_bulk(self.written, buf).await;
        if let Err(error) = result {
            self.failure = Some(error.clone());
            return Err(error);
        }
        self.written += whole as u64;
        if buf.capacity() > 4 * CHUNK {
            buf = self.file.bulk_buffer(BUFFER_BYTES);
        }
        buf.clear();
        buf.extend_from_slice(&rest);
        self.out = buf;
        Ok(())
    }

    /// Appends a section in chunks, and returns its length.
    async fn append_section(&mut self, section: &[u8]) -> Result<u64> {
        let mut steps = Steps::default();
        for part in section.chunks(CHUNK_SLACK) {
            self.out.extend_from_slice(part);
            steps.advance(part.len()).await;
            if self.should_flush() {
                self.flush().await?;
            }
        }
        Ok(section.len() as u64)
    }

    /// Writes the remaining blocks, filter, index, partitions and footer, and syncs the file. The
    /// caller then makes its name durable.
    ///
    /// # Errors
    /// `Invalid` when no record was added; else file errors. State: the table is unusable, remove
    /// the file.
    pub async fn finish(mut self) -> Result<TableMeta> {
        if self.footer.record_count == 0 {
            return Err(Error::Invalid { what: "a table has at least one record".to_owned() });
        }
        self.close_block(Value::EMPTY);
        let salt = self.identity.salt;
        let filter = self.build_filter().await;
        let end_unit = unit(self.written + self.out.len() as u64);
        // Flushing keeps a remainder below a device unit, so the buffer's length and the file's
        // agree up to whole sectors.
        self.out.pad_to(SECTOR);
        let data_len = self.written + self.out.len() as u64;
        let filter_len = self.append_section(&filter.encode_in_steps(salt, data_len).await).await?;
        drop(filter);
        let index_at = data_len + filter_len;
        let index = self.index.encode(end_unit, self.last.token, salt, index_at).await;
        let index_len = self.append_section(&index).await?;
        let partitions = encode_partitions(&self.partitions, salt, index_at + index_len);
        let partitions_len = self.append_section(&partitions).await?;
        if let Some(namespaces) = self.namespaces.take() {
            let offset = index_at + index_len + partitions_len;
            let section = namespaces.encode(self.index.block_count(), salt, offset).await;
            self.append_section(&section).await?;
        }
        // The footer is the last sector of a file whose length is a multiple of the device's units.
        let end = self.written + self.out.len() as u64;
        let file_len = (end + SECTOR as u64).next_multiple_of(self.file.alignment() as u64);
        let padding = usize::try_from(file_len - SECTOR as u64 - end).expect("below the alignment");
        self.out.resize(self.out.len() + padding);
        let footer = &mut self.footer;
        footer.file_len = file_len;
        footer.data_len = data_len;
        footer.filter_len = filter_len;
        footer.index_len = index_len;
        footer.partitions_len = partitions_len;
        footer.block_count = u32::try_from(self.index.block_count()).expect("checked in add");
        if footer.expiring_count == 0 {
            footer.expiry_ms_min = 0;
        }
        footer.checksum = footer.expected_checksum(salt);
        self.out.extend_from_slice(bytemuck::bytes_of(&self.footer));
        self.flush().await?;
        assert_eq!(self.written, file_len, "the footer ends the file");
        self.file.sync().await?;
        Ok(TableMeta::new(&self.footer, self.partitions.into()))
    }

    async fn build_filter(&mut self) -> BlockedBloom {
        let key_count = usize::try_from(self.footer.record_count).expect("64-bit host");
        let entry_count = key_count + self.group_tokens.len();
        let mut filter =
            BlockedBloom::with_capacity_in_steps(entry_count, self.options.filter_bits_per_key)
                .await;
        for chunk in mem::take(&mut self.group_tokens).chunks(TOKEN_CHUNK) {
            chunk.iter().for_each(|token| filter.insert_group(*token));
            YieldOnce::default().await;
        }
        for chunk in mem::take(&mut self.tokens) {
            for token in chunk {
                filter.insert(Token(token));
            }
            YieldOnce::default().await;
        }
        filter
    }
}

fn len_u32(len: usize) -> u32 {
    u32::try_from(len).expect("a block is below 64 MiB")
}

/// Number of the [`BLOCK_UNIT`] at an offset.
fn unit(offset: u64) -> u32 {
    u32::try_from(offset / BLOCK_UNIT as u64).expect("a table's length is checked in `add`")
}
