//! Verifies the checksums of a table's blocks while another program copies or reads the file from start to end.
//!
//! Invariant: nothing is decompressed, and a large value is checked part by part, so the buffer holds at most one
//! ordinary block besides the latest bytes. Off every request path.

use std::ops::Range;

use super::block;
use super::format::{BlockHandle, Invalid};
use super::index::TokenIndex;
use super::long::{HEAD_SIZE_MAX, Head};
use crate::model::{Piece, TokenRange};

/// A check of all blocks of one table.
#[derive(Debug)]
pub struct BlockCheck {
    index: TokenIndex,
    salt: u64,
    /// Position of the first block that has not been checked completely.
    block: usize,
    /// If that block is in parts: its head, and the number of parts that have been checked.
    parts: Option<(Head, usize)>,
    buffer: Vec<u8>,
    /// Offset of the buffer in the file.
    offset: u64,
}

impl BlockCheck {
    /// A check that expects the first byte of the file.
    #[must_use]
    pub fn new(index: TokenIndex, salt: u64) -> BlockCheck {
        BlockCheck { index, salt, block: 0, parts: None, buffer: Vec::new(), offset: 0 }
    }

    /// Takes the next bytes of the file. Passes the tokens of each block that fails to `damaged`, in ascending order.
    pub fn update(&mut self, bytes: &[u8], mut damaged: impl FnMut(TokenRange)) {
        self.buffer.extend_from_slice(bytes);
        while !self.is_complete()
            && let Some(outcome) = self.check(self.index.handle(self.block))
        {
            if outcome.is_err() {
                damaged(self.index.tokens_of(self.block));
            }
            (self.block, self.parts) = (self.block + 1, None);
        }
        let needed_from = match &self.parts {
            _ if self.is_complete() => u64::MAX,
            None => self.index.handle(self.block).offset,
            Some((head, next)) => {
                self.index.handle(self.block).offset + head.span(*next..*next).start as u64
            }
        };
        let passed = usize::try_from(needed_from - self.offset).unwrap_or(usize::MAX);
        self.offset += self.buffer.drain(..passed.min(self.buffer.len())).len() as u64;
    }

    /// Whether all blocks have been checked.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.block == self.index.block_count()
    }

    /// Continues the check of the current block. `None` if it needs more bytes.
    fn check(&mut self, handle: BlockHandle) -> Option<Result<(), Invalid>> {
        let (buffer, offset, len) = (&self.buffer, self.offset, handle.len as usize);
        let bytes = |within: Range<usize>| {
            let start = usize::try_from(handle.offset + within.start as u64 - offset).ok()?;
            buffer.get(start..start + within.len())
        };
        let (head, next) = match &mut self.parts {
            Some(parts) => parts,
            None => match Head::parse(bytes(0..len.min(HEAD_SIZE_MAX))?, handle, self.salt) {
                Ok(Some(head)) => self.parts.insert((head, 0)),
                Ok(None) => {
                    return Some(block::verify(bytes(0..len)?, 0, handle, self.salt).map(drop));
                }
                Err(what) => return Some(Err(what)),
            },
        };
        while *next < head.count() {
            let stored = Piece::new(bytes(head.span(*next..*next + 1))?.to_vec());
            if let Err(what) = head.check(*next, &stored, handle.offset, self.salt) {
                return Some(Err(what));
            }
            *next += 1;
        }
        Some(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::TableOptions;
    use super::super::testing::{MemFile, identity, open, record, write};
    use super::*;
    use crate::model::rng::Rng;

    #[test]
    fn block_check_names_exactly_the_damaged_block_for_any_size_of_the_parts() {
        let mut rng = Rng::new(1);
        let records = Vec::from_iter((0..60).map(|index| {
            let mut value = vec![7; [100, 3_000, 20_000, 200_000][rng.index(4)]];
            let random = rng.index(value.len());
            rng.fill(&mut value[..random]);
            record(10 * index, b"key", &value)
        }));
        let file = MemFile::new(512);
        write(&file, &records, TableOptions::default());
        let (index, intact) = (open(&file).unwrap().index().clone(), file.bytes.take());
        for block in (0..index.block_count()).map(Some).chain([None]) {
            let mut bytes = intact.clone();
            if let Some(BlockHandle { offset, len }) = block.map(|it| index.handle(it)) {
                let limit = u64::from(len).min([16, u64::MAX][rng.index(2)]);
                let within = rng.below(limit);
                bytes[usize::try_from(offset + within).unwrap()] ^= 1;
            }
            let (mut check, mut found) =
                (BlockCheck::new(index.clone(), identity().salt), Vec::new());
            for part in bytes.chunks(1 + rng.index(50_000)) {
                check.update(part, |range| found.push(range));
                assert!(check.buffer.len() < 40_000);
            }
            assert!(check.is_complete());
            assert_eq!(found, Vec::from_iter(block.map(|it| index.tokens_of(it))));
        }
    }
}
