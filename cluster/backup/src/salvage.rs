//! Finds the intact blocks of a table whose index or footer is damaged, by searching the file for block headers.
//!
//! Invariant: a block is accepted only with its checksum, which covers the table's identity and the offset. The result
//! covers the file without gaps, so that a cursor finds a hole wherever records may be missing.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::buffer::AlignedBuf;
use annulus_engine::model::Token;
use annulus_engine::sstable::format::{BLOCK_UNIT, BlockHeader, SHARED_BLOCK_MAX};
use annulus_engine::sstable::{Block, BlockHandle};

use super::Result;
use super::ranges::{Object, RangeReader, to_usize};

/// An intact block, or some of the bytes between two of them.
pub(super) struct Salvaged {
    /// No record in it has a lower token.
    pub(super) first: Token,
    pub(super) handle: BlockHandle,
}

/// The blocks of a table that was written with `record_count` records.
pub(super) async fn blocks(
    reader: &Arc<RangeReader>,
    object: &Object,
    salt: u64,
    record_count: u64,
) -> Result<Vec<Salvaged>> {
    let (mut buffer, mut buffered) = (Rc::new(AlignedBuf::with_capacity(0)), 0..0);
    let (mut found, mut records, mut last_token) = (Vec::new(), 0, Token::MIN);
    // `end` is that of the last intact block, and `needed` the bytes to examine at `offset`.
    let (mut offset, mut end, mut needed) = (0, 0, BLOCK_UNIT as u64);
    while records < record_count && offset + needed <= object.size {
        if offset + needed > buffered.end {
            buffered = offset..object.size.min(offset + needed.max(reader.read_size_max()));
            let mut bytes = AlignedBuf::with_capacity(to_usize(buffered.end - offset));
            let parts = reader.read(object, buffered.clone()).await?;
            parts.iter().for_each(|part| bytes.extend_from_slice(part));
            buffer = Rc::new(bytes);
        }
        let at = to_usize(offset - buffered.start);
        let len = BlockHeader::parse(&buffer[at..]).ok().map(|header| header.block_len() as u64);
        let len = len.filter(|len| offset + len <= object.size);
        if let Some(len) = len.filter(|len| offset + len > buffered.end) {
            needed = len;
            continue;
        }
        needed = BLOCK_UNIT as u64;
        let handle = len.and_then(|len| Some(BlockHandle { offset, len: len.try_into().ok()? }));
        let Some(block) = handle.and_then(|it| Block::parse_shared(&buffer, at, it, salt).ok())
        else {
            offset += BLOCK_UNIT as u64;
            continue;
        };
        found.extend(gap(end..offset, last_token));
        found.push(Salvaged { first: block.token(0), handle: block.handle() });
        (records, last_token) = (records + block.len() as u64, block.token(block.len() - 1));
        offset += u64::from(block.handle().len);
        end = offset;
    }
    if records < record_count {
        found.extend(gap(end..object.size, last_token));
    }
    Ok(found)
}

/// Entries for bytes without an intact block. None begins where a block did, because a node may have declared that one
/// block void, but not the others in the gap.
fn gap(bytes: Range<u64>, first: Token) -> impl Iterator<Item = Salvaged> {
    let starts = (bytes.start + 1..bytes.end).step_by(SHARED_BLOCK_MAX);
    starts.map(move |offset| {
        let len = u32::try_from((bytes.end - offset).min(SHARED_BLOCK_MAX as u64)).expect("64 KiB");
        Salvaged { first, handle: BlockHandle { offset, len } }
    })
}
