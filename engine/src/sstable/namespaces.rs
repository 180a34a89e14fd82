//! The namespaces section: lists the blocks of each namespace, so that a scan of a small namespace skips the others.
//!
//! The section is optional. It follows the partitions section, where other tables have only padding, and the footer does
//! not mention it. Releases that do not know it therefore read such a table too.
//!
//! | offset | size      | field    | meaning                                                           |
//! |--------|-----------|----------|-------------------------------------------------------------------|
//! | 0      | 4         | checksum | of bytes 4.. to the section's end, a whole number of sectors      |
//! | 4      | 4         | count    | namespaces, at least 1                                            |
//! | 8      | 12 x count | entries | ID (ascending), end of its list among the lists, CRC32C of the list |
//! |        |           | lists    | see [`BlockList`]                                                 |
//!
//! Invariant: a list includes every block with a record of its namespace. If the section or a list is missing or damaged,
//! a scan reads all blocks.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use bytemuck::{Pod, Zeroable};

use super::format::{Invalid, SECTOR, seal_in_steps, verify_in_steps};
use crate::checksum;
use crate::model::NamespaceId;
use crate::steps::Steps;

const HEADER_SIZE: usize = 8;
/// Bytes of memory that a cached list needs beside its content.
const LIST_OVERHEAD: usize = 64;
/// A table caches this many bytes of lists, plus the size of four bitmaps: 3% of its index.
const CACHE_BYTES_MIN: usize = 512;

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct Entry {
    namespace: u32,
    list_end: u32,
    list_checksum: u32,
}

const _: () = assert!(size_of::<Entry>() == 12);

/// The blocks of one namespace: a bitmap of all blocks or, if that is shorter, their ascending positions (u32). A
/// namespace that occurs in at least three quarters of the blocks has an empty list in the file, and none here.
#[derive(Clone, Debug)]
pub(super) struct BlockList {
    pub(super) namespace: NamespaceId,
    block_count: usize,
    bytes: Rc<[u8]>,
}

impl BlockList {
    /// The first listed block at or after `block`, or else a position after the last block.
    pub(super) fn next(&self, block: usize) -> usize {
        let found = if self.bytes.len() == self.block_count.div_ceil(8) {
            self.bytes.iter().enumerate().skip(block / 8).find_map(|(at, byte)| {
                let bits = if at == block / 8 { byte & (u8::MAX << (block % 8)) } else { *byte };
                (bits != 0).then(|| at * 8 + bits.trailing_zeros() as usize)
            })
        } else {
            let position = |bytes: &[u8; 4]| u32::from_le_bytes(*bytes) as usize;
            let positions = self.bytes.as_chunks().0;
            positions.get(positions.partition_point(|it| position(it) < block)).map(position)
        };
        found.unwrap_or(self.block_count).max(block)
    }
}

/// Where the list of a namespace is.
pub(super) enum ListLocation {
    Cached(BlockList),
    /// Pass these bytes of the file to [`NamespaceIndex::admit`].
    File {
        offset: u64,
        len: usize,
    },
}

/// The namespaces of an open table, and some of their lists.
#[derive(Debug)]
pub(super) struct NamespaceIndex {
    entries: Box<[Entry]>,
    block_count: usize,
    /// Offset of the first list in the file.
    lists_offset: u64,
    /// The oldest first.
    cached: RefCell<VecDeque<BlockList>>,
    cache_bytes_max: usize,
}

impl NamespaceIndex {
    /// Decodes the bytes between the partitions section and the footer. `None` if they are padding.
    pub(super) async fn decode(
        bytes: &[u8],
        salt: u64,
        offset: u64,
        block_count: usize,
    ) -> Result<Option<NamespaceIndex>, Invalid> {
        const TRUNCATED: Invalid = "the namespaces section is shorter than declared";
        let Some(header) = bytes.first_chunk::<HEADER_SIZE>().filter(|it| **it != [0; HEADER_SIZE])
        else {
            return Ok(None);
        };
        let count = bytemuck::pod_read_unaligned::<u32>(&header[4..]) as usize;
        let lists_at = HEADER_SIZE + count * size_of::<Entry>();
        let entries = bytes.get(HEADER_SIZE..lists_at).ok_or(TRUNCATED)?;
        let entries: Box<[Entry]> = entries
            .as_chunks::<{ size_of::<Entry>() }>()
            .0
            .iter()
            .map(|it| bytemuck::pod_read_unaligned(it))
            .collect();
        let len = lists_at + entries.last().ok_or(TRUNCATED)?.list_end as usize;
        let section = bytes.get(..len.next_multiple_of(SECTOR)).ok_or(TRUNCATED)?;
        verify_in_steps(section, salt, offset, &mut Steps::default()).await?;
        if !entries.is_sorted_by(|a, b| a.namespace < b.namespace && a.list_end <= b.list_end) {
            return Err("the namespaces are out of order");
        }

        let spans = (0..count).map(|at| (NamespaceId(entries[at].namespace), span(&entries, at)));
        let mut spans: Vec<_> = spans.filter(|(_, span)| !span.is_empty()).collect();
        // The read of a list matters most to the smallest namespaces.
        spans.sort_by_key(|(_, span)| span.len());
        let (mut cached, mut bytes) = (VecDeque::new(), 0);
        let budget = CACHE_BYTES_MIN + block_count / 2;
        for (namespace, span) in spans {
            bytes += span.len() + LIST_OVERHEAD;
            if bytes <= budget {
                let bytes = section[lists_at..][span].into();
                cached.push_front(BlockList { namespace, block_count, bytes });
            }
        }
        Ok(Some(NamespaceIndex {
            entries,
            block_count,
            lists_offset: offset + lists_at as u64,
            cached: RefCell::new(cached),
            cache_bytes_max: bytes.min(budget),
        }))
    }

    /// Most bytes of memory.
    pub(super) fn size(&self) -> usize {
        size_of::<NamespaceIndex>() + size_of_val(&*self.entries) + self.cache_bytes_max
    }

    pub(super) fn contains(&self, namespace: NamespaceId) -> bool {
        self.position(namespace).is_some()
    }

    /// `None` if the namespace has no list.
    pub(super) fn locate(&self, namespace: NamespaceId) -> Option<ListLocation> {
        let span =
            Some(span(&self.entries, self.position(namespace)?)).filter(|it| !it.is_empty())?;
        let cached =
            self.cached.borrow().iter().rev().find(|it| it.namespace == namespace).cloned();
        let (offset, len) = (self.lists_offset + span.start as u64, span.len());
        Some(cached.map_or(ListLocation::File { offset, len }, ListLocation::Cached))
    }

    /// Caches a list that was read from the file. `None` if it is damaged.
    pub(super) fn admit(&self, namespace: NamespaceId, bytes: &[u8]) -> Option<BlockList> {
        if checksum::proceed(0, bytes) != self.entries[self.position(namespace)?].list_checksum {
            return None;
        }
        let list = BlockList { namespace, block_count: self.block_count, bytes: bytes.into() };
        let mut cached = self.cached.borrow_mut();
        cached.retain(|it| it.namespace != namespace);
        cached.push_back(list.clone());
        let size = |list: &BlockList| list.bytes.len() + LIST_OVERHEAD;
        let mut total: usize = cached.iter().map(size).sum();
        while total > self.cache_bytes_max {
            total -= size(&cached.pop_front().expect("bytes are in use"));
        }
        Some(list)
    }

    fn position(&self, namespace: NamespaceId) -> Option<usize> {
        self.entries.binary_search_by_key(&namespace.0, |entry| entry.namespace).ok()
    }
}

/// The bytes of an entry's list among the lists.
fn span(entries: &[Entry], at: usize) -> Range<usize> {
    let start = entries[..at].last().map_or(0, |before| before.list_end);
    start as usize..entries[at].list_end as usize
}

/// Collects the section while a table is written.
#[derive(Debug, Default)]
pub(super) struct NamespaceIndexBuilder {
    blocks: BTreeMap<NamespaceId, Vec<u32>>,
    last: Option<(NamespaceId, usize)>,
}

impl NamespaceIndexBuilder {
    /// Notes a record of the block at this position. Positions never decrease.
    #[inline]
    pub(super) fn note(&mut self, namespace: NamespaceId, block: usize) {
        if self.last.replace((namespace, block)) != self.last {
            let block = u32::try_from(block).expect("at most 2^31 blocks");
            let blocks = self.blocks.entry(namespace).or_default();
            if blocks.last() != Some(&block) {
                blocks.push(block);
            }
        }
    }

    /// Encodes the section for `offset`. It is empty if the lists exceed their 32-bit positions.
    pub(super) async fn encode(self, block_count: usize, salt: u64, offset: u64) -> Vec<u8> {
        let count = u32::try_from(self.blocks.len()).expect("namespace IDs have 32 bits");
        let mut section = [[0; 4], count.to_le_bytes()].concat();
        let (mut lists, mut steps) = (Vec::new(), Steps::default());
        for (NamespaceId(namespace), blocks) in self.blocks {
            let (start, bitmap_len) = (lists.len(), block_count.div_ceil(8));
            if size_of_val(&*blocks) < bitmap_len {
                lists.extend_from_slice(bytemuck::cast_slice(&blocks));
            } else if blocks.len() * 4 < block_count * 3 {
                lists.resize(start + bitmap_len, 0);
                blocks.iter().for_each(|it| lists[start + *it as usize / 8] |= 1 << (it % 8));
            }
            let Ok(list_end) = u32::try_from(lists.len()) else { return Vec::new() };
            let list_checksum = checksum::proceed(0, &lists[start..]);
            section.extend_from_slice(bytemuck::bytes_of(&Entry {
                namespace,
                list_end,
                list_checksum,
            }));
            steps.advance(size_of_val(&*blocks)).await;
        }
        section.append(&mut lists);
        seal_in_steps(&mut section, salt, offset, &mut steps).await;
        section
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::at_once;

    const BLOCKS: usize = 100;

    /// Namespace `n` is in every `n`th block.
    fn section(namespaces: &[u32]) -> Vec<u8> {
        let mut builder = NamespaceIndexBuilder::default();
        for block in 0..BLOCKS {
            let present = namespaces.iter().filter(|it| block.is_multiple_of(**it as usize));
            present.for_each(|it| builder.note(NamespaceId(*it), block));
        }
        at_once(builder.encode(BLOCKS, 7, 0))
    }

    fn decode(bytes: &[u8]) -> Result<Option<NamespaceIndex>, Invalid> {
        at_once(NamespaceIndex::decode(bytes, 7, 0, BLOCKS))
    }

    #[test]
    fn namespaces_section_format_is_stable() {
        let bytes = section(&[1, 4, 60]);
        let words = bytes[..44].as_chunks().0.iter().map(|it| u32::from_le_bytes(*it));
        assert_eq!(
            Vec::from_iter(words),
            [1_765_795_773, 3, 1, 0, 0, 4, 13, 874_694_470, 60, 21, 1_057_965_353]
        );
        assert_eq!(bytes[44..65], [&[0x11; 12][..], &[1], &[0, 0, 0, 0, 60, 0, 0, 0]].concat());
    }

    #[test]
    fn lists_are_exact_and_their_cache_is_bounded() {
        let bytes = section(&Vec::from_iter(1..80));
        let index = decode(&bytes).unwrap().unwrap();
        assert!(index.locate(NamespaceId(1)).is_none() && !index.contains(NamespaceId(80)));
        for namespace in (2..80).rev().map(NamespaceId) {
            let list = match index.locate(namespace).unwrap() {
                ListLocation::Cached(list) => list,
                ListLocation::File { offset, len } => {
                    assert!(index.admit(namespace, &vec![0; len]).is_none());
                    index.admit(namespace, &bytes[offset.try_into().unwrap()..][..len]).unwrap()
                }
            };
            for block in 0..=BLOCKS {
                assert_eq!(
                    list.next(block),
                    block.next_multiple_of(namespace.0 as usize).min(BLOCKS)
                );
            }
            assert!(matches!(index.locate(namespace), Some(ListLocation::Cached(_))));
            assert!(index.cached.borrow().len() * LIST_OVERHEAD <= CACHE_BYTES_MIN + BLOCKS / 2);
        }
    }

    #[test]
    fn namespaces_section_with_any_flipped_bit_is_refused() {
        let mut bytes = section(&[1, 4, 60]);
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes).is_err(), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
