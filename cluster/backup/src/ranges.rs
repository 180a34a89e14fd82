//! Reads byte ranges of the tables in a target, for the scans of a restore.
//!
//! Invariant: consecutive reads of a table fetch each byte once. Nothing is read ahead here, because
//! scans do that themselves. An encrypted object can be fetched only in whole chunks, so the chunk in
//! which a read ends is kept for the next read.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use super::Result;
use super::seal::CHUNK_SIZE;
use super::target::Target;

/// A decrypted chunk of an object.
struct Chunk {
    offset: u64,
    object: String,
    bytes: Vec<u8>,
}

/// See the module.
pub(super) struct RangeReader {
    target: Target,
    /// Oldest first.
    chunks: RefCell<VecDeque<Chunk>>,
    chunks_max: usize,
}

impl RangeReader {
    /// A reader that keeps about `memory_bytes` of chunks at most.
    pub(super) fn new(target: Target, memory_bytes: usize) -> RangeReader {
        let chunks_max = (memory_bytes / CHUNK_SIZE).max(1);
        RangeReader { target, chunks: RefCell::default(), chunks_max }
    }

    /// As [`Target::read`].
    pub(super) async fn read(&self, object: &str, size: u64, range: Range<u64>) -> Result<Vec<u8>> {
        let (chunk_size, end) = (CHUNK_SIZE as u64, range.end.min(size));
        if !self.target.is_encrypted() || range.start >= end {
            return self.target.read(object, size, range).await;
        }
        let first = range.start - range.start % chunk_size;
        let mut bytes = self.take_chunk(object, first).unwrap_or_default();
        let missing = first + bytes.len() as u64..end.next_multiple_of(chunk_size);
        bytes.extend(self.target.read(object, size, missing).await?);
        let fetched = bytes.len();
        let index =
            |offset: u64| usize::try_from(offset - first).expect("64-bit host").min(fetched);
        if index(end) < fetched {
            let offset = end - end % chunk_size;
            let bytes = bytes[index(offset)..].to_vec();
            self.keep(Chunk { offset, object: object.to_owned(), bytes });
        }
        bytes.truncate(index(end));
        bytes.drain(..index(range.start));
        Ok(bytes)
    }

    fn take_chunk(&self, object: &str, offset: u64) -> Option<Vec<u8>> {
        let mut chunks = self.chunks.borrow_mut();
        let at = chunks.iter().rposition(|it| it.offset == offset && it.object == object)?;
        chunks.remove(at).map(|chunk| chunk.bytes)
    }

    fn keep(&self, chunk: Chunk) {
        let mut chunks = self.chunks.borrow_mut();
        if chunks.len() == self.chunks_max {
            chunks.pop_front();
        }
        chunks.push_back(chunk);
    }
}
