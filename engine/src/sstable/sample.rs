//! Reads of single records without their large values, for estimates of what a table contains.
//!
//! Invariant: these reads bypass the block cache, and fetch only the head of a block in parts. Used
//! by `shard/garbage.rs` and `shard/groups.rs`.

use super::block::Block;
use super::format::BlockHandle;
use super::long::{HEAD_SIZE_MAX, Head, SHORT_BLOCK_MAX};
use super::table::{Located, Table};
use crate::disk::File;
use crate::error::Result;
use crate::model::{NamespaceId, RecordRef, Token};

impl<F: File> Table<F> {
    /// The block that contains the byte at this offset, with its first token.
    pub(crate) async fn block_around(&self, offset: u64) -> Result<Option<(BlockHandle, Token)>> {
        let index = match self.whole_index() {
            Some(index) => index,
            None => match self.pages().top().block_around(offset) {
                Some(page) => self.read_page(page).await?,
                None => return Ok(None),
            },
        };
        Ok(index.block_around(offset).map(|block| (index.handle(block), index.first_token(block))))
    }

    /// Reads a block, and returns it with the number of bytes read. The record of a block in parts
    /// has an empty value.
    pub(crate) async fn read_heads(&self, handle: BlockHandle) -> Result<(Block, u64)> {
        let (block, omitted) = self.read_without_long_value(handle).await?;
        Ok((block, if omitted > 0 { HEAD_SIZE_MAX as u64 } else { u64::from(handle.len) }))
    }

    /// As [`Table::read_heads`], but returns the size of the value that was left out, or 0.
    pub(crate) async fn read_without_long_value(
        &self,
        handle: BlockHandle,
    ) -> Result<(Block, usize)> {
        if handle.len > SHORT_BLOCK_MAX {
            let (buf, at) = self.read_span(handle.offset, HEAD_SIZE_MAX).await?;
            if let Ok(Some(head)) = Head::parse(&buf[at..], handle, self.identity().salt) {
                let block =
                    self.check(handle, Block::in_parts(&head.payload, Vec::new(), handle))?;
                return Ok((block, head.value_size));
            }
        }
        Ok((self.read_block(handle).await?, 0))
    }

    /// The one block that may contain the key.
    pub(crate) async fn block_of(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<BlockHandle>> {
        Ok(match self.find(token, namespace, key) {
            Located::Block(handle) => handle,
            Located::Page(page) => self.read_page(page).await?.locate(token, namespace, key),
        })
    }

    /// Calls `read` with the key's record, if the table has one. A large value is left out. Adds the bytes read to
    /// `bytes_read`.
    pub(crate) async fn read_head_of<T>(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        bytes_read: &mut u64,
        read: impl FnOnce(&RecordRef<'_>) -> T,
    ) -> Result<Option<T>> {
        if !self.may_contain_key(token, namespace, token.for_key(namespace, key)) {
            return Ok(None);
        }
        let Some(handle) = self.block_of(token, namespace, key).await? else { return Ok(None) };
        let (block, bytes) = self.read_heads(handle).await?;
        *bytes_read += bytes;
        Ok(block.get(token, namespace, key).as_ref().map(read))
    }
}
