//! Entries of a version vector that cover only one *block* of an origin's sequences.
//!
//! An ordinary entry covers every earlier write of its origin, so an origin may write one only if it has all its earlier
//! writes. After a restart it may lack some: a crash may have lost them, or its disk may be an old copy. It then begins a
//! new block, and writes *block entries* until the other nodes have returned what it lacks. A block entry covers the
//! writes from the beginning of its block up to its sequence.
//!
//! A block entry is stored like any other. In place of the origin it has the top bit, and the sum of the origin and a hash
//! of the block. No node has such an ID.
//!
//! Invariant: the sequence determines the block and thus the origin, so an entry never covers a write of another block or
//! origin. If two entries have the same ID, the vector covers too little, which loses no value.

use super::causality::{Dot, OriginId};

const BLOCK_BITS: u32 = 16;
const IS_BLOCK: u32 = 1 << 31;

/// The last sequence of the block that contains this one.
#[must_use]
pub fn block_end(sequence: u64) -> u64 {
    sequence | ((1 << BLOCK_BITS) - 1)
}

impl Dot {
    /// The block entry that ends with this write.
    pub(crate) fn block_entry(self) -> Dot {
        Dot { origin: OriginId(self.origin.0.wrapping_add(self.block_hash()) | IS_BLOCK), ..self }
    }

    /// The last write that this entry covers. An ordinary entry is that write.
    pub(crate) fn last_write(self) -> Dot {
        match self.origin.0 & IS_BLOCK {
            0 => self,
            _ => Dot {
                origin: OriginId(self.origin.0.wrapping_sub(self.block_hash()) & !IS_BLOCK),
                ..self
            },
        }
    }

    /// Whether a vector covers this write. `sequence_of` looks up its entries.
    #[inline]
    pub(crate) fn is_covered(self, sequence_of: impl Fn(OriginId) -> u64) -> bool {
        self.sequence <= sequence_of(self.origin)
            || (self.sequence..=block_end(self.sequence))
                .contains(&sequence_of(self.block_entry().origin))
    }

    fn block_hash(self) -> u32 {
        ((self.sequence >> BLOCK_BITS).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causality::{BoundContext, Context, KeyState, Sibling, VersionVector};
    use crate::{Timestamp, Value};

    const NEW_BLOCK: u64 = 7 << BLOCK_BITS;

    fn dot(sequence: u64) -> Dot {
        Dot { origin: OriginId(1), sequence }
    }

    fn put(dot: Dot) -> Sibling<'static> {
        let (timestamp, value) = (Timestamp(dot.sequence), Value::Whole(b"v"));
        Sibling { dot, timestamp, is_delete: false, is_blind: false, expiry_ms: 0, value }
    }

    fn sequences(state: &KeyState<'_>) -> Vec<u64> {
        state.siblings().iter().map(|it| it.dot.sequence).collect()
    }

    #[test]
    fn block_entry_has_a_fixed_id_and_covers_only_its_block() {
        let entry = dot(NEW_BLOCK + 5).block_entry();
        assert_eq!((entry.origin.0, entry.last_write()), (0xa9c2_2a0a, dot(NEW_BLOCK + 5)));
        let vector: VersionVector = [entry].into_iter().collect();
        let covered = [NEW_BLOCK - 1, NEW_BLOCK, NEW_BLOCK + 5, NEW_BLOCK + 6]
            .map(|it| vector.covers(dot(it)));
        assert_eq!(covered, [false, true, true, false]);
        assert!(!vector.covers(Dot { origin: OriginId(2), sequence: NEW_BLOCK }));
    }

    #[test]
    fn write_in_a_block_and_its_readers_keep_a_forgotten_sibling() {
        let (mut original, mut copy) = (KeyState::new(), KeyState::new());
        original.write(put(dot(3)), &Context::default()).unwrap();
        copy.write_in_block(put(dot(NEW_BLOCK)), &Context::default()).unwrap();
        copy.fill(&(2..20).map(|it| Dot { origin: OriginId(it), sequence: 1 }).collect());
        let both = original.merge(&copy);
        assert_eq!(sequences(&both), [3, NEW_BLOCK]);

        let abridged = BoundContext::within(copy.context(), &copy, 40);
        assert!(abridged.is_usable(|it| it == dot(NEW_BLOCK)) && !abridged.is_usable(|_| false));
        for context in [copy.context(), abridged.context] {
            let mut other = KeyState::new();
            other.write(put(Dot { origin: OriginId(2), sequence: 9 }), &context).unwrap();
            assert_eq!(sequences(&both.merge(&other)), [3, 9]);
        }
    }

    #[test]
    fn block_entry_is_dropped_once_the_partition_has_all_writes_of_its_origin() {
        let mut state = KeyState::new();
        state.write_in_block(put(dot(NEW_BLOCK)), &Context::default()).unwrap();
        state.prune(0, &VersionVector::new());
        for (base, entries) in [(NEW_BLOCK - 1, 1), (NEW_BLOCK, 0)] {
            state.strip(&[dot(base)].into_iter().collect());
            assert_eq!(state.vector().len(), entries);
        }
    }
}
