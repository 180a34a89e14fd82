//! Rebuilds a table's filter and index from its blocks, when their sections are damaged.
//!
//! Invariant: a rebuilt index or filter equals the one that was written, so no key of the table is
//! missed. If a block is damaged as well, the rebuilt filter matches every key, and the index
//! cannot be rebuilt: the table cannot be opened. Used by `table.rs` and `pages.rs`.

use std::ops::Range;
use std::rc::Rc;

use super::block::{Block, HEADER};
use super::bloom_filter::BlockedBloom;
use super::filter_scheme::FilterScheme;
use super::format::{BLOCK_UNIT, BlockHandle, BlockHeader, Footer, TableIdentity, corrupt};
use super::index::{IndexBuilder, TokenIndex};
use super::table::read_span;
use crate::buffer::AlignedBuf;
use crate::disk::File;
use crate::error::{Error, Result};
use crate::model::{NamespaceId, RecordRef, Token};

/// Bytes per read.
const WALK_READ: usize = 1 << 20;

/// Position of a pass over the blocks.
struct Walk<'a, F> {
    file: &'a F,
    identity: &'a TableIdentity,
    offset: u64,
    /// Offset that no block reaches past.
    end: u64,
    blocks_left: usize,
    /// The last read, and its offset in the file.
    chunk: Rc<AlignedBuf>,
    chunk_offset: u64,
}

impl<'a, F: File> Walk<'a, F> {
    fn new(
        file: &'a F,
        identity: &'a TableIdentity,
        bytes: Range<u64>,
        block_count: usize,
    ) -> Walk<'a, F> {
        let chunk = Rc::new(AlignedBuf::with_capacity(0));
        Walk {
            file,
            identity,
            offset: bytes.start,
            end: bytes.end,
            blocks_left: block_count,
            chunk,
            chunk_offset: 0,
        }
    }

    /// The next block; its length is in its header.
    async fn next(&mut self) -> Result<Option<Block>> {
        if self.blocks_left == 0 {
            return Ok(None);
        }
        let at = self.fill(HEADER).await?;
        let header = BlockHeader::parse(&self.chunk[at..]).map_err(|what| self.invalid(what))?;
        let len = header.block_len();
        let at = self.fill(len).await?;
        let len = u32::try_from(len).expect("checked by the header");
        let handle = BlockHandle { offset: self.offset, len };
        let block = Block::parse_shared(&self.chunk, at, handle, self.identity.salt)
            .map_err(|what| self.invalid(what))?;
        self.offset += u64::from(len);
        self.blocks_left -= 1;
        Ok(Some(block))
    }

    /// Loads `len` bytes from the current position into the chunk, and returns their position in it.
    async fn fill(&mut self, len: usize) -> Result<usize> {
        if len as u64 > self.end - self.offset {
            return Err(self.invalid("a block reaches past the blocks' end"));
        }
        let end = self.chunk_offset + self.chunk.len() as u64;
        if self.offset < self.chunk_offset || self.offset + len as u64 > end {
            let left = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
            let want = len.max(WALK_READ.min(left));
            let (buf, at) = read_span(self.file, self.identity, self.offset, want).await?;
            self.chunk = Rc::new(buf);
            self.chunk_offset = self.offset - at as u64;
        }
        Ok(usize::try_from(self.offset - self.chunk_offset).expect("inside the chunk"))
    }

    fn invalid(&self, what: &str) -> Error {
        corrupt(&self.identity.path, self.offset, what)
    }
}

/// Last key of the preceding block.
type PreviousKey = Option<(Token, NamespaceId, Vec<u8>)>;

/// Rebuilds the index.
///
/// # Errors
/// `Corrupt` when a block is damaged too.
pub(super) async fn index<F: File>(
    file: &F,
    identity: &TableIdentity,
    footer: &Footer,
) -> Result<TokenIndex> {
    let mut walk = Walk::new(file, identity, 0..footer.data_len, footer.block_count as usize);
    let builder = collect(&mut walk).await?;
    let offset = footer.index_offset();
    let section =
        builder.encode(unit(walk.offset), Token(footer.last_token), identity.salt, offset).await;
    TokenIndex::decode_in_steps(&section, identity.salt, offset, footer.data_len)
        .await
        .map_err(|what| corrupt(&identity.path, offset, what))
}

/// Rebuilds the page of the index that lists the `block_count` blocks in `bytes`.
///
/// # Errors
/// `Corrupt` when one of the blocks is damaged too.
pub(super) async fn page<F: File>(
    file: &F,
    identity: &TableIdentity,
    bytes: Range<u64>,
    block_count: usize,
    last_token: Token,
) -> Result<TokenIndex> {
    let mut walk = Walk::new(file, identity, bytes, block_count);
    let builder = collect(&mut walk).await?;
    builder.finish(unit(walk.offset), last_token).map_err(|what| walk.invalid(what))
}

/// Collects the index entries of all blocks of the walk.
async fn collect<F: File>(walk: &mut Walk<'_, F>) -> Result<IndexBuilder> {
    let mut builder = IndexBuilder::default();
    let mut before: PreviousKey = None;
    loop {
        let start = walk.offset;
        let Some(block) = walk.next().await? else { break };
        let first = block.record(0);
        separate(&mut builder, &before, &first);
        builder.push(first.token, unit(start));
        let last = block.record(block.len() - 1);
        before = Some((last.token, last.namespace, last.key.to_vec()));
    }
    Ok(builder)
}

fn unit(offset: u64) -> u32 {
    u32::try_from(offset / BLOCK_UNIT as u64).expect("bounded by the footer's check")
}

fn separate(builder: &mut IndexBuilder, before: &PreviousKey, first: &RecordRef<'_>) {
    if let Some((token, namespace, key)) = before
        && *token == first.token
    {
        builder.separate((*namespace, key), (first.namespace, first.key));
    }
}

/// Rebuilds the filter, with the size of the damaged one.
///
/// # Errors
/// File errors; never `Corrupt`.
pub(super) async fn filter<F: File>(
    file: &F,
    identity: &TableIdentity,
    footer: &Footer,
) -> Result<BlockedBloom> {
    let key_count = usize::try_from(footer.record_count).expect("64-bit host");
    let bits = footer.filter_len.saturating_mul(8) / footer.record_count;
    let bits = u32::try_from(bits.clamp(4, 32)).expect("clamped");
    let mut filter = BlockedBloom::with_capacity_in_steps(key_count, bits).await;
    let scheme = FilterScheme::of(footer);
    let mut walk = Walk::new(file, identity, 0..footer.data_len, footer.block_count as usize);
    loop {
        match walk.next().await {
            Ok(Some(block)) => {
                for RecordRef { token, namespace, key, .. } in block.iter() {
                    filter.insert(scheme.entry(token.for_key(namespace, key), namespace));
                    filter.insert_group(scheme.entry(token, namespace));
                }
            }
            Ok(None) => return Ok(filter),
            Err(Error::Corrupt { .. }) => return Ok(BlockedBloom::full()),
            Err(error) => return Err(error),
        }
    }
}
