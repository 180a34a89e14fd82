//! Storage of the memtable's entries: chunks that are filled front to back and never move.
//!
//! Invariant: an [`ArenaOffset`] stays valid until its entry is released or the arena is dropped, because
//! growth adds a chunk and never copies one. An address is 32 bits: chunk number, then offset in units
//! of two bytes. An entry too long for a shared chunk gets a separate one of its exact size. Used
//! by `memtable.rs` for writes, and as the last step of reads.

/// Offsets are multiples of this many bytes, so that 32 bits reach 8 GiB.
const UNIT: usize = 2;
const CHUNK_SIZE_MIN: usize = 16 << 10;
const CHUNK_SIZE_MAX: usize = 256 << 10;

/// Position of an entry. Never zero, so that a zeroed slot is a free one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ArenaOffset(pub(super) u32);

impl ArenaOffset {
    pub(super) const NONE: ArenaOffset = ArenaOffset(0);
}

/// Chunks of memory, with the total of allocated bytes.
pub(super) struct Arena {
    chunks: Vec<Vec<u8>>,
    /// Numbers of chunks that were released.
    vacant: Vec<usize>,
    /// The shared chunk being filled, or `usize::MAX`.
    open: usize,
    chunk_size: usize,
    /// Bits of an address that hold the offset inside its chunk.
    offset_bits: u32,
    allocated: usize,
}

impl Arena {
    /// An empty arena with a chunk size for `budget` bytes in all.
    pub(super) fn new(budget: usize) -> Arena {
        let chunk_size = (budget / 64).clamp(CHUNK_SIZE_MIN, CHUNK_SIZE_MAX).next_power_of_two();
        Arena {
            chunks: Vec::new(),
            vacant: Vec::new(),
            open: usize::MAX,
            chunk_size,
            offset_bits: (chunk_size / UNIT).ilog2(),
            allocated: 0,
        }
    }

    /// Bytes allocated, used or not, with the chunks' own headers.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.allocated
            + self.chunks.capacity() * size_of::<Vec<u8>>()
            + self.vacant.capacity() * size_of::<usize>()
    }

    /// Whether fewer than one in sixteen of all chunk numbers are left.
    #[inline]
    pub(super) fn is_nearly_exhausted(&self) -> bool {
        let most = 1usize << (32 - self.offset_bits);
        self.chunks.len() >= most - most / 16
    }

    /// Bytes that an entry of `len` bytes takes up.
    pub(super) fn rounded(len: usize) -> usize {
        len.next_multiple_of(UNIT)
    }

    /// Copies the parts, one after another, to a new address.
    pub(super) fn append(&mut self, parts: [&[u8]; 3]) -> ArenaOffset {
        let len = Arena::rounded(parts.iter().map(|part| part.len()).sum());
        let chunk = if len > self.chunk_size / 8 {
            self.add_chunk(len)
        } else {
            let room = self.chunks.get(self.open).map_or(0, |chunk| chunk.capacity() - chunk.len());
            if room < len {
                self.open = self.add_chunk(self.chunk_size);
            }
            self.open
        };
        let bytes = &mut self.chunks[chunk];
        let offset = bytes.len();
        for part in parts {
            bytes.extend_from_slice(part);
        }
        bytes.resize(offset + len, 0);
        let number = (chunk << self.offset_bits) | (offset / UNIT);
        ArenaOffset(u32::try_from(number + 1).expect("sealed before the places run out"))
    }

    pub(super) fn held(&self) -> usize {
        self.allocated
    }

    /// Drops chunks of about `bytes` bytes; false when there was none. Invalidates all addresses.
    pub(super) fn dismantle(&mut self, bytes: usize) -> bool {
        let mut dropped = 0;
        while dropped < bytes
            && let Some(chunk) = self.chunks.pop()
        {
            dropped += chunk.capacity();
        }
        self.allocated -= dropped;
        dropped > 0
    }

    fn add_chunk(&mut self, size: usize) -> usize {
        let chunk = Vec::with_capacity(size);
        self.allocated += chunk.capacity();
        if let Some(number) = self.vacant.pop() {
            self.chunks[number] = chunk;
            return number;
        }
        self.chunks.push(chunk);
        self.chunks.len() - 1
    }

    #[inline]
    fn locate(&self, address: ArenaOffset) -> (usize, usize) {
        debug_assert_ne!(address, ArenaOffset::NONE);
        let number = (address.0 - 1) as usize;
        (number >> self.offset_bits, (number & ((1 << self.offset_bits) - 1)) * UNIT)
    }

    /// The bytes from this address to the end of its chunk's content.
    #[inline]
    pub(super) fn tail(&self, address: ArenaOffset) -> &[u8] {
        let (chunk, offset) = self.locate(address);
        &self.chunks[chunk][offset..]
    }

    /// The same, mutable.
    #[inline]
    pub(super) fn tail_mut(&mut self, address: ArenaOffset) -> &mut [u8] {
        let (chunk, offset) = self.locate(address);
        &mut self.chunks[chunk][offset..]
    }

    /// Frees the memory if the entry had a separate chunk. `rounded` is its whole size. An entry in
    /// a shared chunk stays allocated until the arena is dropped.
    pub(super) fn release(&mut self, address: ArenaOffset, rounded: usize) {
        if rounded > self.chunk_size / 8 {
            let (chunk, _) = self.locate(address);
            self.allocated -= self.chunks[chunk].capacity();
            self.chunks[chunk] = Vec::new();
            self.vacant.push(chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_distinct_and_keep_their_bytes() {
        let mut arena = Arena::new(0);
        let mut given = Vec::new();
        for i in 0..5000usize {
            let len = if i % 500 == 0 { 40_000 } else { i % 300 };
            let bytes = vec![i.to_le_bytes()[0]; len];
            given.push((arena.append([&bytes, b"x", b""]), bytes));
        }
        for (address, bytes) in &given {
            assert_eq!(&arena.tail(*address)[..bytes.len()], &bytes[..]);
            assert_eq!(arena.tail(*address)[bytes.len()], b'x');
        }
    }

    #[test]
    fn released_large_entry_frees_its_memory() {
        let mut arena = Arena::new(0);
        arena.append([b"small", b"", b""]);
        let before = arena.bytes();
        let address = arena.append([&vec![7; 1 << 20], b"", b""]);
        assert!(arena.bytes() >= before + (1 << 20));
        arena.release(address, 1 << 20);
        assert!(arena.bytes() < before + 4096);
        let chunks = arena.chunks.len();
        assert_eq!(arena.append([&vec![7; 1 << 20], b"", b""]), address);
        assert_eq!(arena.chunks.len(), chunks);
    }
}
