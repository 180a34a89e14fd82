//! The separators of a token index: the keys that distinguish the blocks in a run of one token.
//!
//! A large group of items has one separator for each block. The keys are stored side by side, so
//! that the last steps of a search stay within a few cache lines.
//!
//! Invariant: the blocks are strictly increasing and above 0, and each key lies inside `keys`.

use std::mem::{size_of, size_of_val};
use std::ops::Range;

use super::format::{Invalid, SeparatorEntry};
use crate::model::NamespaceId;

/// The separators of one index, in the order of their blocks.
#[derive(Clone, Debug, Default)]
pub(super) struct Separators {
    entries: Vec<SeparatorEntry>,
    keys: Vec<u8>,
}

impl Separators {
    /// Decodes the separators of `blocks`. `first_key` is the position of `keys` among the keys of the section.
    pub(super) fn decode(
        entries: &[u8],
        keys: &[u8],
        blocks: Range<usize>,
        first_key: u32,
    ) -> Result<Separators, Invalid> {
        let first_block = u32::try_from(blocks.start).expect("at most 2^31 blocks");
        let entries = entries.as_chunks::<{ size_of::<SeparatorEntry>() }>().0.iter();
        let mut decoded = Vec::with_capacity(entries.len());
        let (mut previous_block, mut key_start) = (0, 0);
        for entry in entries {
            let entry: SeparatorEntry = bytemuck::pod_read_unaligned(entry);
            // Values below the first wrap around, and are out of range then.
            let block = entry.block.wrapping_sub(first_block);
            let key_end = entry.key_end.wrapping_sub(first_key);
            if key_end < key_start || key_end as usize > keys.len() {
                return Err("a separator's key lies outside the index");
            }
            if block <= previous_block || block as usize >= blocks.len() {
                return Err("the separators are out of order");
            }
            decoded.push(SeparatorEntry { block, key_end, ..entry });
            (previous_block, key_start) = (block, key_end);
        }
        Ok(Separators { entries: decoded, keys: keys[..key_start as usize].to_vec() })
    }

    /// Appends the entries and the keys, as in the section.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(bytemuck::cast_slice(&self.entries));
        out.extend_from_slice(&self.keys);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The block, the namespace and the key of each separator, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, NamespaceId, &[u8])> {
        let entries = self.entries.iter().enumerate();
        entries
            .map(|(at, entry)| (entry.block as usize, NamespaceId(entry.namespace), self.key(at)))
    }

    /// The block that may hold a key, given the `blocks` that begin with the key's token. `None` if they have no
    /// separator.
    pub(super) fn locate(
        &self,
        blocks: Range<usize>,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<usize> {
        let below = |block| self.entries.partition_point(|entry| (entry.block as usize) < block);
        let run = below(blocks.start)..below(blocks.end);
        let head = self.entries[run.clone()].first()?;
        let Range { start: mut low, end: mut high } = run;
        while low < high {
            let middle = low.midpoint(high);
            let separator = (NamespaceId(self.entries[middle].namespace), self.key(middle));
            match separator <= (namespace, key) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        // A key before the first separator is in the block where the run begins.
        let block = if low == run.start { head.block - 1 } else { self.entries[low - 1].block };
        Some(block as usize)
    }

    /// The separators of an index that has one entry for each `step` blocks.
    pub(super) fn sample(&self, step: u32) -> Separators {
        let mut sample = Separators::default();
        for (at, entry) in self.entries.iter().enumerate() {
            if entry.block.is_multiple_of(step) {
                sample.keys.extend_from_slice(self.key(at));
                let key_end = u32::try_from(sample.keys.len()).expect("fewer bytes than `keys`");
                sample.entries.push(SeparatorEntry {
                    block: entry.block / step,
                    key_end,
                    ..*entry
                });
            }
        }
        sample.entries.shrink_to_fit();
        sample.keys.shrink_to_fit();
        sample
    }

    /// Bytes of memory.
    pub(super) fn size(&self) -> usize {
        size_of_val(&*self.entries) + self.keys.len()
    }

    #[inline]
    fn key(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.entries[before].key_end);
        &self.keys[start as usize..self.entries[at].key_end as usize]
    }
}
