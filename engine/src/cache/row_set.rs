//! One set of the row cache: 4 KiB that hold rows of any length, and decide which of them to keep.
//!
//! ```text
//! | ghosts, counters | entry 0 | entry 1 | ...   free   ... | row 1 | row 0 |
//! ```
//!
//! Invariant: rows lie back to back at the end in the order of their insertion, and never overlap
//! the entries. The set does not interpret the bytes of a row.
//!
//! A full set admits a row only on its second recent miss, and evicts the rows with the fewest hits
//! for it. Hit counts are halved regularly, so rows that are no longer read lose their place.

use std::ops::Range;

use bytemuck::{Pod, Zeroable};

use crate::prefetch;

/// Longest row in bytes. A block holds few longer ones, so caching them singly would gain little.
pub(super) const ROW_SIZE_MAX: usize = SPACE / 3 - ENTRY_SIZE;
/// Bytes for entries and rows.
pub(super) const SPACE: usize = 4096 - 2 * GHOST_COUNT - 4;
/// Rejected rows that are remembered. More would admit more rows that are rarely read.
const GHOST_COUNT: usize = 16;
/// Misses of a full set after which the hit counts are halved.
const AGING_MISSES: u8 = 64;
const HITS_MAX: u8 = 15;
const ENTRY_SIZE: usize = size_of::<Entry>();

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct Entry {
    /// Eight bits of the row's hash.
    tag: u8,
    hits: u8,
    /// Position of the row, little-endian. The row ends where that of the previous entry starts.
    start: [u8; 2],
}

impl Entry {
    #[inline]
    fn start(self) -> usize {
        u16::from_le_bytes(self.start).into()
    }

    fn set_start(&mut self, start: usize) {
        self.start = u16::try_from(start).expect("a set is 4 KiB").to_le_bytes();
    }
}

/// A row with its tag and hit count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row<'a> {
    pub(super) tag: u8,
    pub(super) hits: u8,
    pub(super) bytes: &'a [u8],
}

/// The rows of all tokens with the same low hash bits.
#[derive(Debug)]
#[repr(C)]
pub(super) struct RowSet {
    /// Fingerprints of recently rejected rows; zero is none.
    ghosts: [u16; GHOST_COUNT],
    next_ghost: u8,
    misses: u8,
    len: u16,
    bytes: [u8; SPACE],
}

const _: () = assert!(size_of::<RowSet>() == 4096);

impl RowSet {
    pub(super) fn new() -> Box<RowSet> {
        let ghosts = [0; GHOST_COUNT];
        Box::new(RowSet { ghosts, next_ghost: 0, misses: 0, len: 0, bytes: [0; SPACE] })
    }

    /// Number of rows.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len.into()
    }

    /// Bytes of entries and rows.
    pub(super) fn used(&self) -> usize {
        self.len() * ENTRY_SIZE + SPACE - self.end_of(self.len())
    }

    /// Whether a row of `size` bytes fits without an eviction.
    pub(super) fn has_room(&self, size: usize) -> bool {
        self.used() + ENTRY_SIZE + size <= SPACE
    }

    #[inline]
    pub(super) fn row(&self, index: usize) -> Row<'_> {
        let Entry { tag, hits, .. } = self.entries()[index];
        Row { tag, hits, bytes: &self.bytes[self.span(index)] }
    }

    /// The index of the first row with this tag whose bytes `is_match` accepts.
    #[inline]
    pub(super) fn find(&self, tag: u8, is_match: impl Fn(&[u8]) -> bool) -> Option<usize> {
        let mut entries = self.entries().iter().enumerate();
        entries.position(|(index, it)| it.tag == tag && is_match(&self.bytes[self.span(index)]))
    }

    /// Counts a hit of the row.
    #[inline]
    pub(super) fn hit(&mut self, index: usize) {
        let entry = &mut self.entries_mut()[index];
        entry.hits = (entry.hits + 1).min(HITS_MAX);
    }

    /// Returns the hit count of the row and resets it, so that the row is evicted early.
    pub(super) fn take_hits(&mut self, index: usize) -> u8 {
        std::mem::take(&mut self.entries_mut()[index].hits)
    }

    /// Counts a miss of a row that does not fit. Returns whether the same row has missed recently.
    pub(super) fn note_miss(&mut self, fingerprint: u16) -> bool {
        self.misses = (self.misses + 1) % AGING_MISSES;
        if self.misses == 0 {
            self.entries_mut().iter_mut().for_each(|entry| entry.hits /= 2);
        }
        let fingerprint = fingerprint.max(1);
        if let Some(ghost) = self.ghosts.iter_mut().find(|ghost| **ghost == fingerprint) {
            *ghost = 0;
            return true;
        }
        self.ghosts[usize::from(self.next_ghost) % GHOST_COUNT] = fingerprint;
        self.next_ghost = self.next_ghost.wrapping_add(1);
        false
    }

    /// Evicts rows with at most `hits_max` hits until `size` bytes fit: the fewest hits first, and
    /// of those the oldest. Returns whether the bytes fit.
    pub(super) fn make_room(&mut self, size: usize, hits_max: u8) -> bool {
        while !self.has_room(size) {
            match self.entries().iter().enumerate().min_by_key(|(_, entry)| entry.hits) {
                Some((index, entry)) if entry.hits <= hits_max => self.remove(index),
                _ => return false,
            }
        }
        true
    }

    /// Appends a row for which there is room.
    pub(super) fn push(&mut self, Row { tag, hits, bytes }: Row<'_>) {
        assert!(self.has_room(bytes.len()), "rows must not overlap the entries");
        let (index, end) = (self.len(), self.end_of(self.len()));
        self.bytes[end - bytes.len()..end].copy_from_slice(bytes);
        self.len += 1;
        let entry = &mut self.entries_mut()[index];
        (entry.tag, entry.hits) = (tag, hits);
        entry.set_start(end - bytes.len());
    }

    /// Removes a row and closes the gap.
    pub(super) fn remove(&mut self, index: usize) {
        let (gap, first) = (self.span(index), self.end_of(self.len()));
        self.bytes.copy_within(first..gap.start, first + gap.len());
        let later = &mut self.entries_mut()[index..];
        later.copy_within(1.., 0);
        later.iter_mut().for_each(|entry| entry.set_start(entry.start() + gap.len()));
        self.len -= 1;
    }

    /// Prefetches the memory that [`RowSet::find`] reads first.
    #[inline]
    pub(super) fn prefetch_entries(&self) {
        prefetch::lines(&self.ghosts, 3);
    }

    #[inline]
    fn entries(&self) -> &[Entry] {
        bytemuck::cast_slice(&self.bytes[..self.len() * ENTRY_SIZE])
    }

    #[inline]
    fn entries_mut(&mut self) -> &mut [Entry] {
        let size = self.len() * ENTRY_SIZE;
        bytemuck::cast_slice_mut(&mut self.bytes[..size])
    }

    #[inline]
    fn span(&self, index: usize) -> Range<usize> {
        self.entries()[index].start()..self.end_of(index)
    }

    /// Where the row with this index ends, or would end.
    #[inline]
    fn end_of(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(SPACE, |before| self.entries()[before].start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rng::Rng;

    #[test]
    fn set_behaves_like_a_list_of_rows() {
        let (mut rng, mut set) = (Rng::new(1), RowSet::new());
        // Hits and bytes; the first byte is the tag.
        let mut list: Vec<(u8, Vec<u8>)> = Vec::new();
        let used = |list: &[(u8, Vec<u8>)]| -> usize {
            list.iter().map(|(_, bytes)| bytes.len() + ENTRY_SIZE).sum()
        };
        for round in 0..2_000 {
            let mut bytes = vec![0; 1 + rng.index(if round % 9 == 0 { ROW_SIZE_MAX } else { 90 })];
            rng.fill(&mut bytes);
            assert!(set.make_room(bytes.len(), u8::MAX));
            while used(&list) + bytes.len() + ENTRY_SIZE > SPACE {
                list.remove((0..list.len()).min_by_key(|index| list[*index].0).unwrap());
            }
            set.push(Row { tag: bytes[0], hits: 0, bytes: &bytes });
            list.push((0, bytes));

            let index = rng.index(list.len());
            let (hits, wanted) = &mut list[index];
            let found = set.find(wanted[0], |bytes| bytes == &wanted[..]).unwrap();
            assert_eq!(set.row(found).bytes, &wanted[..]);
            set.hit(index);
            *hits = (*hits + 1).min(HITS_MAX);

            let expected =
                list.iter().map(|(hits, bytes)| Row { tag: bytes[0], hits: *hits, bytes });
            assert!((0..set.len()).map(|index| set.row(index)).eq(expected), "round {round}");
            assert_eq!(set.used(), used(&list));
        }
    }

    #[test]
    fn only_a_recent_miss_is_remembered_and_hits_decay() {
        let mut set = RowSet::new();
        set.push(Row { tag: 0, hits: 8, bytes: b"row" });
        assert_eq!([7, 8, 7, 7].map(|it| set.note_miss(it)), [false, false, true, false]);
        assert!((100..230).all(|fingerprint| !set.note_miss(fingerprint)));
        assert!(!set.note_miss(8));
        assert_eq!(set.row(0).hits, 2);
    }
}
