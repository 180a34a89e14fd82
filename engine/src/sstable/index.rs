//! The token index: determines in memory which single block may hold a key.
//!
//! Invariant: [`TokenIndex::locate`] names exactly one block for a key, the only one that can hold
//! it. A column of first tokens is searched through a radix directory over the table's own
//! interval: one load, then about one probe in a table that fills its interval evenly, a few in one
//! that holds scattered ranges of the ring. Interpolation took 34 probes on average with partial
//! ownership. Where a run of equal tokens crosses from block to block, separators (shortest keys
//! between the blocks) distinguish them. On the read path after the filter.

use std::mem::size_of;
use std::ops::Range;

use super::format::{
    BLOCK_UNIT, BLOCKS_MAX, BlockHandle, IndexHeader, Invalid, RAW_LEN_MAX, SECTOR, SeparatorEntry,
    seal_in_steps, verify_in_steps,
};
use super::separators::Separators;
use crate::model::{NamespaceId, Token, TokenRange};
use crate::prefetch;
use crate::steps::{Steps, at_once};

/// [`BLOCK_UNIT`] in the type of a block's length.
const UNIT: u32 = 16;
const _: () = assert!(UNIT as usize == BLOCK_UNIT);

/// A block: its first token and first unit. Stored together, so that a lookup gets both from one
/// cache line; in three words, to avoid padding.
#[derive(Clone, Copy, Debug)]
struct Entry {
    token_low: u32,
    token_high: u32,
    unit: u32,
}

const _: () = assert!(size_of::<Entry>() == 12);

impl Entry {
    #[inline]
    fn token(self) -> u64 {
        (u64::from(self.token_high) << 32) | u64::from(self.token_low)
    }
}

/// The index of one table, in memory: 16 bytes per block, 20 at most.
#[derive(Clone, Debug)]
pub struct TokenIndex {
    /// The blocks, in order, and one entry after the last for its end. Equal first tokens are a run
    /// across blocks.
    entries: Box<[Entry]>,
    separators: Separators,
    last_token: Token,
    directory: Directory,
}

/// Start in the column of each equal slice of the table's interval.
#[derive(Clone, Debug)]
struct Directory {
    base: u64,
    shift: u32,
    /// Position of the first token at or above each slice's start; one more at the end.
    starts: Box<[u32]>,
}

impl Directory {
    /// About one slice per block.
    async fn new(first_tokens: &[u64], steps: &mut Steps) -> Directory {
        let base = first_tokens[0];
        let span = first_tokens[first_tokens.len() - 1] - base;
        let bits = first_tokens.len().next_power_of_two().ilog2();
        // Smallest shift that leaves less than 2^bits slices, at least one.
        let shift = (64 - span.leading_zeros()).saturating_sub(bits).min(63);
        let slices = usize::try_from(span >> shift).expect("below two per block") + 1;
        let mut starts = Vec::with_capacity(slices + 1);
        let mut position = 0u32;
        let place = |tokens: &[u64]| {
            for token in tokens {
                let slice = usize::try_from((token - base) >> shift).expect("below the slices");
                while starts.len() <= slice {
                    starts.push(position);
                }
                position += 1;
            }
        };
        steps.each_part(first_tokens, place).await;
        starts.push(position);
        Directory { base, shift, starts: starts.into_boxed_slice() }
    }

    /// Range of positions that includes the first token above `token`, or the end.
    #[inline]
    fn slice(&self, token: u64) -> Range<usize> {
        let slice = self.number(token);
        self.starts[slice] as usize..self.starts[slice + 1] as usize
    }

    /// Number of the token's slice. Tokens before or beyond all slices get the first or the last.
    #[inline]
    fn number(&self, token: u64) -> usize {
        let slice = token.saturating_sub(self.base) >> self.shift;
        usize::try_from(slice).unwrap_or(usize::MAX).min(self.starts.len() - 2)
    }
}

impl TokenIndex {
    /// Position of the first token above `token`: one more than that of the last block that may
    /// begin at or before it.
    #[inline]
    fn blocks_up_to(&self, token: Token) -> usize {
        if token.0 < self.directory.base {
            return 0;
        }
        let slice = self.directory.slice(token.0);
        slice.start + self.entries[slice].partition_point(|entry| entry.token() <= token.0)
    }

    /// Prefetches the token's place in the directory.
    #[inline]
    pub(crate) fn prefetch_directory(&self, token: Token) {
        prefetch::value(&self.directory.starts[self.directory.number(token.0)]);
    }

    /// Prefetches the entries around the token. Waits for the directory unless it was prefetched.
    #[inline]
    pub(crate) fn prefetch_entries(&self, token: Token) {
        prefetch::lines(&self.entries[self.directory.slice(token.0).start.saturating_sub(1)..], 2);
    }

    /// The one block that may hold a key. `None` when the token lies outside the table.
    #[inline]
    #[must_use]
    pub fn locate(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Option<BlockHandle> {
        self.position(token, namespace, key).map(|block| self.handle(block))
    }

    /// Position of the block that [`TokenIndex::locate`] returns.
    #[inline]
    pub(crate) fn position(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<usize> {
        if token > self.last_token {
            return None;
        }
        let last = self.blocks_up_to(token).checked_sub(1)?;
        if self.separators.is_empty() || self.entries[last].token() != token.0 {
            return Some(last);
        }
        Some(self.locate_in_run(last, token, namespace, key))
    }

    /// As [`TokenIndex::locate`], where `last` begins with the token itself and the table has
    /// runs of one token across blocks.
    #[cold]
    fn locate_in_run(
        &self,
        last: usize,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> usize {
        let first = token.0.checked_sub(1).map_or(0, |before| self.blocks_up_to(Token(before)));
        self.separators.locate(first..last + 1, namespace, key).unwrap_or(last)
    }

    /// Number of blocks.
    #[must_use]
    pub fn block_count(&self) -> usize {
        self.entries.len() - 1
    }

    /// The blocks, without the entry after the last.
    fn blocks(&self) -> &[Entry] {
        &self.entries[..self.block_count()]
    }

    /// The block at a position.
    #[inline]
    #[must_use]
    pub fn handle(&self, block: usize) -> BlockHandle {
        let (start, end) = (self.entries[block].unit, self.entries[block + 1].unit);
        BlockHandle { offset: u64::from(start) * BLOCK_UNIT as u64, len: (end - start) * UNIT }
    }

    /// The block that begins at this offset, if one does.
    #[must_use]
    pub fn handle_at(&self, offset: u64) -> Option<BlockHandle> {
        self.block_at(offset).map(|block| self.handle(block))
    }

    /// Position of the block that begins at this offset.
    #[must_use]
    pub fn block_at(&self, offset: u64) -> Option<usize> {
        let unit = u32::try_from(offset / BLOCK_UNIT as u64).ok()?;
        let block = self.blocks().binary_search_by_key(&unit, |entry| entry.unit).ok()?;
        (block < self.block_count() && self.handle(block).offset == offset).then_some(block)
    }

    /// Position of the block that contains the byte at this offset.
    pub(super) fn block_around(&self, offset: u64) -> Option<usize> {
        let unit = u32::try_from(offset / BLOCK_UNIT as u64).ok()?;
        let block = self.entries.partition_point(|entry| entry.unit <= unit).checked_sub(1)?;
        (block < self.block_count()).then_some(block)
    }

    /// The tokens that a block may hold, both ends included.
    pub(super) fn tokens_of(&self, block: usize) -> TokenRange {
        let is_last = block + 1 == self.block_count();
        let last = if is_last { self.last_token } else { self.first_token(block + 1) };
        TokenRange { first: self.first_token(block), last }
    }

    /// Positions of the blocks that may hold a token of the range.
    #[must_use]
    pub fn touching(&self, range: TokenRange) -> Range<usize> {
        if range.first > self.last_token || range.last.0 < self.directory.base {
            return 0..0;
        }
        // The block before the first one that begins at or above the range may extend into it.
        let start = self.blocks().partition_point(|entry| entry.token() < range.first.0);
        start.saturating_sub(1)..self.blocks_up_to(range.last)
    }

    /// Positions of the blocks that are known to lie entirely in the range.
    #[must_use]
    pub fn inside(&self, range: TokenRange) -> Range<usize> {
        let start = self.blocks().partition_point(|entry| entry.token() < range.first.0);
        let end = if self.last_token <= range.last {
            self.block_count()
        } else {
            // A block extends at most to the first token of the next.
            self.blocks_up_to(range.last).saturating_sub(1)
        };
        start..end.max(start)
    }

    /// Bytes of these blocks in the file.
    #[must_use]
    pub fn bytes(&self, blocks: Range<usize>) -> Range<u64> {
        let offset = |block: usize| u64::from(self.entries[block].unit) * BLOCK_UNIT as u64;
        offset(blocks.start)..offset(blocks.end)
    }

    /// First token of a block.
    #[must_use]
    pub fn first_token(&self, block: usize) -> Token {
        Token(self.blocks()[block].token())
    }

    /// Last token of the table.
    #[must_use]
    pub fn last_token(&self) -> Token {
        self.last_token
    }

    /// Bytes of memory.
    #[must_use]
    pub fn size(&self) -> usize {
        self.entries.len() * size_of::<Entry>()
            + self.directory.starts.len() * 4
            + self.separators.size()
    }

    /// Decodes an index section at `offset` of a table with `data_len` bytes of blocks.
    ///
    /// # Errors
    /// The first violated rule.
    pub fn decode(
        section: &[u8],
        salt: u64,
        offset: u64,
        data_len: u64,
    ) -> Result<TokenIndex, Invalid> {
        at_once(TokenIndex::decode_in_steps(section, salt, offset, data_len))
    }

    pub(crate) async fn decode_in_steps(
        section: &[u8],
        salt: u64,
        offset: u64,
        data_len: u64,
    ) -> Result<TokenIndex, Invalid> {
        let mut steps = Steps::default();
        verify_in_steps(section, salt, offset, &mut steps).await?;
        let mut rest = section;
        let header: IndexHeader =
            bytemuck::pod_read_unaligned(take(&mut rest, size_of::<IndexHeader>())?);
        let count = header.block_count as usize;
        if count == 0 || count > BLOCKS_MAX || header.reserved != [0; 8] {
            return Err("the index's header is out of range");
        }
        let tokens = take(&mut rest, count * 8)?;
        let units = take(&mut rest, (count + 1) * 4)?;
        let separators =
            take(&mut rest, header.separator_count as usize * size_of::<SeparatorEntry>())?;
        let keys = take(&mut rest, header.separator_bytes as usize)?;
        let columns = Columns { tokens, units, separators, keys, first_block: 0, first_key: 0 };
        let index = TokenIndex::build(&columns, Token(header.last_token), &mut steps).await?;
        let bytes = index.bytes(0..count);
        if bytes.start != 0 || bytes.end.next_multiple_of(SECTOR as u64) != data_len {
            return Err("the index does not cover the blocks");
        }
        Ok(index)
    }

    /// The index of the few blocks in `columns`, which hold no token above `last_token`.
    pub(super) fn from_columns(
        columns: &Columns<'_>,
        last_token: Token,
    ) -> Result<TokenIndex, Invalid> {
        at_once(TokenIndex::build(columns, last_token, &mut Steps::default()))
    }

    async fn build(
        columns: &Columns<'_>,
        last_token: Token,
        steps: &mut Steps,
    ) -> Result<TokenIndex, Invalid> {
        let (tokens, units) = (columns.tokens.as_chunks::<8>().0, columns.units.as_chunks::<4>().0);
        assert!(!tokens.is_empty() && units.len() == tokens.len() + 1);
        let blocks = columns.first_block..columns.first_block + tokens.len();
        let separators =
            Separators::decode(columns.separators, columns.keys, blocks, columns.first_key)?;
        steps.advance(columns.separators.len() + columns.keys.len()).await;
        let (mut sorted, mut is_sorted) = (Vec::with_capacity(tokens.len()), true);
        let read = |part: &[[u8; 8]]| {
            let last = sorted.len().saturating_sub(1);
            sorted.extend(part.iter().map(|token| u64::from_le_bytes(*token)));
            is_sorted &= sorted[last..].is_sorted();
        };
        steps.each_part(tokens, read).await;
        if !is_sorted {
            return Err("the index's tokens are out of order");
        }
        let index = TokenIndex {
            entries: entries(&sorted, units, steps).await,
            directory: Directory::new(&sorted, steps).await,
            separators,
            last_token,
        };
        index.check(steps).await?;
        Ok(index)
    }

    /// An index with one entry for each `step` blocks.
    pub(super) fn sample(&self, step: usize) -> TokenIndex {
        let firsts = || self.blocks().iter().step_by(step);
        let tokens: Vec<u64> = firsts().map(|entry| entry.token()).collect();
        let step = u32::try_from(step).expect("a page has few blocks");
        TokenIndex {
            entries: firsts().chain(self.entries.last()).copied().collect(),
            separators: self.separators.sample(step),
            last_token: self.last_token,
            directory: at_once(Directory::new(&tokens, &mut Steps::default())),
        }
    }

    /// The block, the namespace and the key of each separator, in order.
    pub(super) fn separators(&self) -> impl Iterator<Item = (usize, NamespaceId, &[u8])> {
        self.separators.iter()
    }

    /// The columns after the tokens, as in the section.
    pub(super) fn encode_positions(&self) -> Vec<u8> {
        let units: Vec<[u8; 4]> = self.entries.iter().map(|it| it.unit.to_le_bytes()).collect();
        let mut bytes = units.into_flattened();
        self.separators.encode(&mut bytes);
        bytes
    }

    async fn check(&self, steps: &mut Steps) -> Result<(), Invalid> {
        let units_max = (RAW_LEN_MAX / BLOCK_UNIT) as u64 + 2;
        let (mut start, mut in_order) = (u64::from(self.entries[0].unit), true);
        let compare = |entries: &[Entry]| {
            for end in entries.iter().map(|entry| u64::from(entry.unit)) {
                in_order &= start < end && end - start < units_max;
                start = end;
            }
        };
        steps.each_part(&self.entries[1..], compare).await;
        if !in_order {
            return Err("the index's blocks are out of order or too long");
        }
        if self.last_token < self.first_token(self.block_count() - 1) {
            return Err("the index's last token is before its last block");
        }
        Ok(())
    }
}

/// The encoded columns of consecutive blocks: of a whole section, or of a page.
pub(super) struct Columns<'a> {
    pub(super) tokens: &'a [u8],
    /// One more than there are blocks.
    pub(super) units: &'a [u8],
    /// Without a separator of the first block.
    pub(super) separators: &'a [u8],
    pub(super) keys: &'a [u8],
    /// Position of the first block in the section.
    pub(super) first_block: usize,
    /// Position of `keys` among the keys of the section.
    pub(super) first_key: u32,
}

/// Builds the searchable columns. `units` has one more element.
#[expect(clippy::cast_possible_truncation, reason = "a token is taken apart into its two halves")]
async fn entries(tokens: &[u64], units: &[[u8; 4]], steps: &mut Steps) -> Box<[Entry]> {
    let entry = |token: u64, unit: [u8; 4]| Entry {
        token_low: token as u32,
        token_high: (token >> 32) as u32,
        unit: u32::from_le_bytes(unit),
    };
    let mut entries = Vec::with_capacity(units.len());
    let pair = |part: &[u64]| {
        let pairs = part.iter().zip(&units[entries.len()..]);
        entries.extend(pairs.map(|(token, unit)| entry(*token, *unit)));
    };
    steps.each_part(tokens, pair).await;
    entries.push(entry(u64::MAX, units[tokens.len()]));
    entries.into()
}

fn take<'a>(bytes: &mut &'a [u8], len: usize) -> Result<&'a [u8], Invalid> {
    let (taken, rest) = bytes.split_at_checked(len).ok_or("the index is shorter than declared")?;
    *bytes = rest;
    Ok(taken)
}

/// Collects the index while a table is written.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    first_tokens: Vec<u64>,
    units: Vec<u32>,
    separators: Vec<SeparatorEntry>,
    separator_keys: Vec<u8>,
}

impl IndexBuilder {
    pub(crate) fn block_count(&self) -> usize {
        self.first_tokens.len()
    }

    /// Adds the next block, which begins at `unit`.
    pub(crate) fn push(&mut self, first_token: Token, unit: u32) {
        self.first_tokens.push(first_token.0);
        self.units.push(unit);
    }

    /// Marks the block that is pushed next as beginning with the token that ends the preceding
    /// block: `before` and `first` are the keys on either side, `before` the smaller.
    pub(crate) fn separate(&mut self, before: (NamespaceId, &[u8]), first: (NamespaceId, &[u8])) {
        // The shortest key that is above `before` and not above `first`.
        let len = if before.0 == first.0 {
            let common = before.1.iter().zip(first.1).take_while(|(a, b)| a == b).count();
            common + 1
        } else {
            0
        };
        self.separator_keys.extend_from_slice(&first.1[..len]);
        self.separators.push(SeparatorEntry {
            block: u32::try_from(self.block_count()).expect("at most 2^31 blocks"),
            namespace: first.0.0,
            key_end: u32::try_from(self.separator_keys.len()).expect("checked by the writer"),
        });
    }

    /// Bytes of the separators' keys so far.
    pub(crate) fn separator_bytes(&self) -> usize {
        self.separator_keys.len()
    }

    /// The index of the blocks so far, which end before `end_unit`.
    pub(super) fn finish(
        mut self,
        end_unit: u32,
        last_token: Token,
    ) -> Result<TokenIndex, Invalid> {
        self.units.push(end_unit);
        let columns = Columns {
            tokens: bytemuck::cast_slice(&self.first_tokens),
            units: bytemuck::cast_slice(&self.units),
            separators: bytemuck::cast_slice(&self.separators),
            keys: &self.separator_keys,
            first_block: 0,
            first_key: 0,
        };
        TokenIndex::from_columns(&columns, last_token)
    }

    /// Encodes the section for `offset`; the blocks end before `end_unit`.
    pub(crate) async fn encode(
        &self,
        end_unit: u32,
        last_token: Token,
        salt: u64,
        offset: u64,
    ) -> Vec<u8> {
        let count = |len: usize| u32::try_from(len).expect("checked by the writer");
        let header = IndexHeader {
            checksum: 0,
            block_count: count(self.first_tokens.len()),
            separator_count: count(self.separators.len()),
            separator_bytes: count(self.separator_keys.len()),
            last_token: last_token.0,
            reserved: [0; 8],
        };
        let parts: [&[u8]; 6] = [
            bytemuck::bytes_of(&header),
            bytemuck::cast_slice(&self.first_tokens),
            bytemuck::cast_slice(&self.units),
            &end_unit.to_le_bytes(),
            bytemuck::cast_slice(&self.separators),
            &self.separator_keys,
        ];
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let (mut section, mut steps) =
            (Vec::with_capacity(len.next_multiple_of(SECTOR)), Steps::default());
        for part in parts {
            steps.each_part(part, |bytes| section.extend_from_slice(bytes)).await;
        }
        seal_in_steps(&mut section, salt, offset, &mut steps).await;
        section
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Rng;
    use crate::sstable::format::seal_section;
    use proptest::prelude::*;

    const DATA_LEN: u64 = 1 << 20;

    /// An index of blocks with these first tokens, 16 bytes each.
    fn index_of(first_tokens: &[u64], last: u64) -> TokenIndex {
        let mut builder = IndexBuilder::default();
        for (unit, token) in (0u32..).zip(first_tokens) {
            builder.push(Token(*token), unit);
        }
        let end = u32::try_from(first_tokens.len()).unwrap();
        let data_len = u64::from(end * UNIT).next_multiple_of(SECTOR as u64);
        let section = at_once(builder.encode(end, Token(last), 1, DATA_LEN));
        TokenIndex::decode(&section, 1, DATA_LEN, data_len).unwrap()
    }

    fn block_of(index: &TokenIndex, token: u64) -> Option<usize> {
        let handle = index.locate(Token(token), NamespaceId(0), b"k")?;
        Some(usize::try_from(handle.offset / u64::from(UNIT)).unwrap())
    }

    /// Number of probes to search a slice.
    fn probes(index: &TokenIndex, token: u64) -> u32 {
        let slice = index.directory.slice(token);
        (slice.len() + 1).next_power_of_two().ilog2()
    }

    /// Mean and greatest number of probes over these tokens.
    fn probe_counts(index: &TokenIndex, tokens: &[u64]) -> (f64, u32) {
        let counts = || tokens.iter().map(|token| probes(index, *token));
        (f64::from(counts().sum::<u32>()) / tokens.len() as f64, counts().max().unwrap())
    }

    fn sorted_tokens(count: usize, arcs: &[(u64, u64)]) -> Vec<u64> {
        let mut rng = Rng::new(7);
        let mut tokens: Vec<u64> = (0..count)
            .map(|_| {
                let (start, len) = arcs[rng.index(arcs.len())];
                start + rng.below(len)
            })
            .collect();
        tokens.sort_unstable();
        tokens
    }

    #[test]
    fn contiguous_table_needs_about_one_probe() {
        for arc in [(0, u64::MAX), (37 << 58, 1 << 58), (12345 << 48, 1 << 48)] {
            let tokens = sorted_tokens(100_000, &[arc]);
            let index = index_of(&tokens, tokens[tokens.len() - 1]);
            let (mean, most) = probe_counts(&index, &tokens);
            assert!(mean < 1.6 && most <= 4, "mean {mean}, most {most}");
        }
    }

    #[test]
    fn table_of_scattered_arcs_needs_few_probes() {
        // A node among 48 with 3 replicas and 16 virtual nodes: 5 % of the ring in 48 arcs.
        let mut rng = Rng::new(3);
        let arcs: Vec<(u64, u64)> = (0..48).map(|_| (rng.next_u64() / 2, 1 << 54)).collect();
        let tokens = sorted_tokens(100_000, &arcs);
        let index = index_of(&tokens, tokens[tokens.len() - 1]);
        let (mean, most) = probe_counts(&index, &tokens);
        assert!(mean < 7.0 && most <= 9, "mean {mean}, most {most}");
    }

    #[test]
    fn directory_uses_at_most_eight_bytes_per_block() {
        for count in [1, 2, 3, 1000, 1025, 65_536, 70_000] {
            let tokens = sorted_tokens(count, &[(0, u64::MAX)]);
            let index = index_of(&tokens, u64::MAX);
            assert!(index.directory.starts.len() <= 2 * count + 2);
        }
    }

    proptest! {
        #[test]
        fn locate_returns_the_last_block_starting_at_or_before(
            mut tokens in prop::collection::vec(prop_oneof![any::<u64>(), 0u64..100, Just(u64::MAX)], 1..200),
            probes in prop::collection::vec(prop_oneof![any::<u64>(), 0u64..100, Just(u64::MAX)], 50),
            more in 0u64..3,
        ) {
            tokens.sort_unstable();
            let last = tokens[tokens.len() - 1].saturating_add(more);
            let index = index_of(&tokens, last);
            for token in probes.iter().chain(&tokens).copied() {
                let expected = tokens.partition_point(|first| *first <= token).checked_sub(1);
                prop_assert_eq!(block_of(&index, token), expected.filter(|_| token <= last));
            }
        }

        #[test]
        fn separator_lies_between_its_neighbours(
            mut keys in prop::collection::vec((0u32..2, prop::collection::vec(0u8..3, 1..6)), 2),
        ) {
            keys.sort();
            prop_assume!(keys[0] != keys[1]);
            let mut builder = IndexBuilder::default();
            builder.push(Token(5), 0);
            let side = |(namespace, key): &(u32, Vec<u8>)| (NamespaceId(*namespace), key.clone());
            let (before, first) = (side(&keys[0]), side(&keys[1]));
            builder.separate((before.0, &before.1), (first.0, &first.1));
            let key = builder.separator_keys.clone();
            prop_assert!((before.0, before.1) < (first.0, key.clone()));
            prop_assert!(key <= first.1);
        }

        #[test]
        fn forged_sections_never_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 32..600), blocks in 0u32..20,
            separators in 0u32..3, sorted in any::<bool>(),
        ) {
            bytes[4..8].copy_from_slice(&blocks.to_le_bytes());
            bytes[8..12].copy_from_slice(&separators.to_le_bytes());
            bytes[12..16].copy_from_slice(&(separators * 2).to_le_bytes());
            bytes[24..32].fill(0);
            if sorted {
                bytes[32..].fill(0);
                for (unit, place) in (0u32..).zip(bytes[32..].as_chunks_mut::<4>().0.iter_mut().skip(2 * blocks as usize)) {
                    place.copy_from_slice(&unit.to_le_bytes());
                }
            }
            seal_section(&mut bytes, 1, 0);
            let data_len = (u64::from(blocks) * 16).next_multiple_of(512);
            if let Ok(index) = TokenIndex::decode(&bytes, 1, 0, data_len) {
                for token in [0, 1, u64::MAX] {
                    let _ = index.locate(Token(token), NamespaceId(0), b"key");
                }
            }
        }
    }
}
