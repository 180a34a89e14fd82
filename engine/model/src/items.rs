//! Ordered items: keys that consist of a group and an item.
//!
//! | offset     | size       | field      | meaning                             |
//! |------------|------------|------------|-------------------------------------|
//! | 0          | 2          | group_size | bytes of the group, at least 1      |
//! | 2          | group_size | group      | determines the token                |
//! | after that | the rest   | item       | at least 1 byte; sorted bytewise    |
//!
//! Invariant: the items of a group have one token and one key prefix, so they are adjacent and in
//! item order in every memtable and table. Whether a key has this form follows from its namespace ID
//! alone, so a token never depends on the schema.

use super::limits::KEY_SIZE_MAX;
use super::token::PARTITION_BITS_MAX;
use super::{NamespaceId, Token};

/// Most bytes of a group and an item together.
pub const GROUP_AND_ITEM_SIZE_MAX: usize = KEY_SIZE_MAX - HEADER_SIZE;

const HEADER_SIZE: usize = size_of::<u16>();

impl NamespaceId {
    /// The bit that is set in every ID of a namespace of ordered items, and in no other ID.
    pub const ITEMS_BIT: u32 = 1 << 31;

    /// Whether the keys of the namespace consist of a group and an item.
    #[inline]
    #[must_use]
    pub fn has_items(self) -> bool {
        self.0 & NamespaceId::ITEMS_BIT != 0
    }

    /// The ID without [`NamespaceId::ITEMS_BIT`]. It is unique in a cluster, and greater for a later namespace.
    #[inline]
    #[must_use]
    pub fn serial(self) -> u32 {
        self.0 & !NamespaceId::ITEMS_BIT
    }
}

impl Token {
    /// Distinguishes the keys of this token in filters, caches and queues: the token itself, mixed with a hash of
    /// the key if the namespace has items. The result is in the same partition, and a second call with the same key
    /// restores the token. It is part of the table format.
    #[inline]
    #[must_use]
    pub fn for_key(self, namespace: NamespaceId, key: &[u8]) -> Token {
        if namespace.has_items() { self.for_item(key) } else { self }
    }

    #[cold]
    #[inline(never)]
    fn for_item(self, key: &[u8]) -> Token {
        let seed = u64::from(self.partition(PARTITION_BITS_MAX).0);
        Token(self.0 ^ (Token::of_key(key, seed).0 >> PARTITION_BITS_MAX))
    }
}

/// The stored key of an item. `None` if the group or the item is empty, or if together they exceed
/// [`GROUP_AND_ITEM_SIZE_MAX`].
#[must_use]
pub fn item_key(group: &[u8], item: &[u8]) -> Option<Vec<u8>> {
    let fits = group.len() + item.len() <= GROUP_AND_ITEM_SIZE_MAX;
    (fits && !group.is_empty() && !item.is_empty()).then(|| join(group, item))
}

/// Splits the stored key of an item into its group and its item. `None` if it is not such a key.
///
/// Call it only for the keys of a namespace with items: an ordinary key can have the same form by chance.
#[inline]
#[must_use]
pub fn split_item_key(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let (size, rest) = key.split_first_chunk::<HEADER_SIZE>()?;
    let (group, item) = rest.split_at_checked(usize::from(u16::from_le_bytes(*size)))?;
    (!group.is_empty() && !item.is_empty()).then_some((group, item))
}

/// Whether a group of this size can have an item.
#[must_use]
pub fn is_valid_group(group: &[u8]) -> bool {
    (1..GROUP_AND_ITEM_SIZE_MAX).contains(&group.len())
}

/// The least byte string above all that begin with `prefix`; `None` if there is none.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

fn join(group: &[u8], item: &[u8]) -> Vec<u8> {
    let size = u16::try_from(group.len()).expect("a valid group is shorter than a key");
    [&size.to_le_bytes(), group, item].concat()
}

/// The order in which items are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The least item first.
    Forward,
    /// The greatest item first.
    Reverse,
}

/// Consecutive items of one group, as a half-open interval of stored keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemRange {
    first: Vec<u8>,
    end: Vec<u8>,
}

impl ItemRange {
    /// The items from `from` up to, but excluding, `to`. An empty bound is no bound. `None` if the group is invalid.
    #[must_use]
    pub fn new(group: &[u8], from: &[u8], to: &[u8]) -> Option<ItemRange> {
        if !is_valid_group(group) {
            return None;
        }
        let end = if to.is_empty() { prefix_end(&join(group, &[]))? } else { join(group, to) };
        Some(ItemRange { first: join(group, from), end })
    }

    /// The least stored key that the range may contain.
    #[inline]
    #[must_use]
    pub fn first(&self) -> &[u8] {
        &self.first
    }

    /// The least stored key above the range.
    #[inline]
    #[must_use]
    pub fn end(&self) -> &[u8] {
        &self.end
    }

    /// Whether the range contains this stored key.
    #[inline]
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.first <= *key && *key < *self.end
    }

    /// Whether the range contains no key.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.first >= self.end
    }

    /// Removes a key that it contains, and all that precede the key in this direction.
    #[doc(hidden)]
    pub fn pass(&mut self, key: &[u8], direction: Direction) {
        debug_assert!(self.contains(key));
        match direction {
            Direction::Forward => {
                key.clone_into(&mut self.first);
                self.first.push(0);
            }
            Direction::Reverse => key.clone_into(&mut self.end),
        }
    }
}

/// The estimated size of a group on one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupSize {
    /// The token of the group.
    pub token: Token,
    /// Its namespace.
    pub namespace: NamespaceId,
    /// The group.
    pub group: Vec<u8>,
    /// Number of items.
    pub items: u64,
    /// Bytes of their keys and values, before compression.
    pub bytes: u64,
}

impl GroupSize {
    /// The group of a stored key, with size zero. `None` if the key is not that of an item.
    #[must_use]
    pub fn of_key(token: Token, namespace: NamespaceId, key: &[u8]) -> Option<GroupSize> {
        let (group, _) = split_item_key(key).filter(|_| namespace.has_items())?;
        Some(GroupSize { token, namespace, group: group.to_vec(), items: 0, bytes: 0 })
    }

    /// Whether the key belongs to this group.
    #[inline]
    #[must_use]
    pub fn has_key(&self, namespace: NamespaceId, key: &[u8]) -> bool {
        self.namespace == namespace && split_item_key(key).is_some_and(|it| it.0 == self.group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ITEMS: NamespaceId = NamespaceId(NamespaceId::ITEMS_BIT | 10);

    fn bytes(sizes: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(&[0, 1, 254, 255][..]), sizes)
    }

    proptest! {
        #[test]
        fn item_range_contains_exactly_its_items(
            groups in [bytes(1..3), bytes(1..3)], item in bytes(1..4), from in bytes(0..3), to in bytes(0..3),
        ) {
            let key = item_key(&groups[0], &item).unwrap();
            prop_assert_eq!(split_item_key(&key), Some((&groups[0][..], &item[..])));
            let expected = groups[0] == groups[1] && from <= item && (to.is_empty() || item < to);
            prop_assert_eq!(ItemRange::new(&groups[1], &from, &to).unwrap().contains(&key), expected);
        }

        #[test]
        fn item_has_the_token_of_its_group(group in bytes(1..20), item in bytes(8..20), seed: u64) {
            let (key, token) = (item_key(&group, &item).unwrap(), Token::of_group(ITEMS, &group, seed));
            prop_assert_eq!(Token::of(ITEMS, &key, seed), token);
            prop_assert!(token.is_of(ITEMS, &key, seed) && Token::of_hashed(ITEMS, &key).is_none());
            let partition = |token: Token| token.partition(PARTITION_BITS_MAX);
            prop_assert_eq!(partition(token.for_key(ITEMS, &key)), partition(token));
            prop_assert_eq!(token.for_key(ITEMS, &key).for_key(ITEMS, &key), token);
        }
    }

    #[test]
    fn item_key_needs_a_group_and_an_item() {
        for key in [&b""[..], b"\x01", b"\0\0item", b"\x01\0g", b"\x05\0abc", b"room:7"] {
            assert_eq!(split_item_key(key), None);
            assert!(!Token::of(ITEMS, key, 7).is_of(ITEMS, key, 7));
        }
        assert_eq!((item_key(b"", b"i"), item_key(b"g", b"")), (None, None));
        assert_eq!(item_key(&[255; 4093], b"i").map(|key| key.len()), Some(KEY_SIZE_MAX));
        assert_eq!(item_key(&[255; 4093], b"ii"), None);
        assert!(ItemRange::new(&[255; 255], b"", b"").is_some());
    }
}
