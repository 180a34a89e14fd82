//! Placement groups: the ring in eight equal parts, so that namespaces can have different
//! replication settings.
//!
//! Replicas of a partition exchange which of its writes they have seen, for all namespaces
//! together. This requires that all records of a partition have the same replicas. So namespaces
//! with equal replication settings share a placement group, others are in different ones, and the
//! placement group is part of the namespace id: the location of a key depends only on the
//! namespace, the key and the cluster's seed.
//!
//! ```text
//! token      placement group 3 | the hash's upper 61 bits
//! partition  placement group 3 | the hash's upper q - 3 bits
//! ```
//!
//! Invariant: a namespace never leaves its placement group. The rest of the engine does not use
//! placement groups.

use super::items::split_item_key;
use super::{NamespaceId, PartitionId, Token, TokenRange};

/// Number of bits in a token, a partition number and a namespace id that select the placement
/// group.
pub const PLACEMENT_GROUP_BITS: u32 = 3;

/// An eighth of the ring, 0 to 7.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(transparent)]
pub struct PlacementGroup(u8);

impl PlacementGroup {
    /// All of them, in the order of the ring.
    pub fn all() -> impl Iterator<Item = PlacementGroup> {
        (0..1 << PLACEMENT_GROUP_BITS).map(PlacementGroup)
    }

    /// The index of the group.
    #[inline]
    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// The token range of the group.
    #[must_use]
    pub fn range(self) -> TokenRange {
        PartitionId(self.0.into()).range(PLACEMENT_GROUP_BITS)
    }
}

impl NamespaceId {
    /// The placement group of its records.
    #[inline]
    #[must_use]
    pub fn placement_group(self) -> PlacementGroup {
        PlacementGroup(self.0.to_le_bytes()[0] & ((1 << PLACEMENT_GROUP_BITS) - 1))
    }
}

impl PartitionId {
    /// The placement group of this partition, on a ring of `2^bits` partitions.
    #[inline]
    #[must_use]
    pub fn placement_group(self, bits: u32) -> PlacementGroup {
        PlacementGroup((self.0 >> bits_within(bits)).to_le_bytes()[0])
    }

    /// Its number within its placement group, on a ring of `2^bits` partitions.
    #[inline]
    #[must_use]
    pub fn in_placement_group(self, bits: u32) -> PartitionId {
        PartitionId(self.0 & ((1 << bits_within(bits)) - 1))
    }
}

/// Number of bits that identify a partition within its placement group. A ring of fewer than eight
/// partitions, in a test, has only one placement group.
#[inline]
#[must_use]
pub fn bits_within(bits: u32) -> u32 {
    bits.checked_sub(PLACEMENT_GROUP_BITS).unwrap_or(bits)
}

impl Token {
    /// The token of a key of a namespace under the cluster's seed. An item has the token of its group.
    #[inline]
    #[must_use]
    pub fn of(namespace: NamespaceId, key: &[u8], seed: u64) -> Token {
        let hashed = if namespace.has_items() { group_or_key(key) } else { key };
        Token::of_group(namespace, hashed, seed)
    }

    /// The token of all items of a group.
    #[inline]
    #[must_use]
    pub fn of_group(namespace: NamespaceId, group: &[u8], seed: u64) -> Token {
        Token::of_key(group, seed).within(namespace.placement_group())
    }

    /// The token of a key that is itself a uniform hash. `None` when it is shorter than 8 bytes, or
    /// when the namespace has items.
    #[inline]
    #[must_use]
    pub fn of_hashed(namespace: NamespaceId, key: &[u8]) -> Option<Token> {
        let token = Token::of_hashed_key(key).filter(|_| !namespace.has_items())?;
        Some(token.within(namespace.placement_group()))
    }

    /// Whether this token is valid for the key, that is, readers look for the key there. Accepts
    /// the token for both ways of hashing, because the record does not store which one its writer
    /// used.
    #[inline]
    #[must_use]
    pub fn is_of(self, namespace: NamespaceId, key: &[u8], seed: u64) -> bool {
        if namespace.has_items() && split_item_key(key).is_none() {
            return false;
        }
        self == Token::of(namespace, key, seed) || Some(self) == Token::of_hashed(namespace, key)
    }

    #[inline]
    fn within(self, placement_group: PlacementGroup) -> Token {
        Token(
            u64::from(placement_group.0) << (64 - PLACEMENT_GROUP_BITS)
                | self.0 >> PLACEMENT_GROUP_BITS,
        )
    }
}

/// The group of an item's key. A malformed key is refused elsewhere, and is returned whole.
#[cold]
fn group_or_key(key: &[u8]) -> &[u8] {
    split_item_key(key).map_or(key, |(group, _)| group)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn key_is_in_the_placement_group_of_its_namespace(id in 0..NamespaceId::ITEMS_BIT, key: [u8; 9], bits in 3u32..=19) {
            let namespace = NamespaceId(id);
            let placement_group = namespace.placement_group();
            for token in [Token::of(namespace, &key, 7), Token::of_hashed(namespace, &key).unwrap()] {
                prop_assert!(placement_group.range().contains(token) && token.is_of(namespace, &key, 7));
                let partition = token.partition(bits);
                prop_assert_eq!(partition.placement_group(bits), placement_group);
                let first = placement_group.range().first.partition(bits).0;
                prop_assert_eq!(partition.in_placement_group(bits).0, partition.0 - first);
            }
            prop_assert!(!Token::of(NamespaceId(id ^ 1), &key, 7).is_of(namespace, &key, 7));
        }
    }

    #[test]
    fn placement_groups_cover_the_ring_contiguously() {
        let ranges: Vec<TokenRange> = PlacementGroup::all().map(PlacementGroup::range).collect();
        assert_eq!((ranges[0].first, ranges[7].last), (Token::MIN, Token::MAX));
        assert!(ranges.windows(2).all(|two| two[0].last.0 + 1 == two[1].first.0));
        assert_eq!(
            (PartitionId(3).placement_group(2), PartitionId(3).in_placement_group(2)),
            (PlacementGroup(0), PartitionId(3))
        );
    }
}
