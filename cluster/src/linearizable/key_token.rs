//! The identity of a linearizable key in the tables of promises and queues.
//!
//! A token is not enough. The items of a group share it, as do equal keys of several namespaces, and hashed keys with the
//! same first bytes. If such keys shared a promise, a record of one would end the promise of another.
//!
//! Invariant: a key token is in the same partition as its key, however often the partitions are split.

use annulus_engine::model::token::PARTITION_BITS_MAX;
use annulus_engine::model::{NamespaceId, RecordRef, Token, TokenRange};

/// A hash of a namespace and a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyToken(Token);

impl KeyToken {
    /// For a key with this token.
    #[inline]
    #[must_use]
    pub fn new(token: Token, namespace: NamespaceId, key: &[u8]) -> KeyToken {
        let is_shared = namespace.has_items() || Token::of_hashed(namespace, key) == Some(token);
        // A hashed key is mixed into its token like an item.
        let token =
            if is_shared { token.for_key(NamespaceId(NamespaceId::ITEMS_BIT), key) } else { token };
        const { assert!(PARTITION_BITS_MAX + u32::BITS <= u64::BITS) };
        KeyToken(Token(token.0 ^ u64::from(namespace.0)))
    }

    /// For the key of a record.
    #[inline]
    #[must_use]
    pub fn of(record: &RecordRef<'_>) -> KeyToken {
        KeyToken::new(record.token, record.namespace, record.key)
    }

    /// Some token of the key's partition.
    #[inline]
    pub(super) fn in_partition(self) -> Token {
        self.0
    }

    /// True if the key's token is in the range, and for a few keys next to the range.
    pub(super) fn may_be_in(self, range: TokenRange) -> bool {
        let [first, own, last] =
            [range.first, self.0, range.last].map(|it| it.partition(PARTITION_BITS_MAX));
        first <= own && own <= last
    }

    #[cfg(test)]
    pub(super) const fn raw(token: u64) -> KeyToken {
        KeyToken(Token(token))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use annulus_engine::model::items::item_key;

    use super::*;

    /// Pairs of keys that have the same token.
    pub(in crate::linearizable) fn twins() -> [(Token, [KeyToken; 2]); 3] {
        let (plain, items) = (NamespaceId(8), NamespaceId(NamespaceId::ITEMS_BIT | 8));
        let [first, second] = [b"a", b"b"].map(|item| item_key(b"group", item).unwrap());
        [
            (Token::of(items, &first, 7), [(items, &first[..]), (items, &second)]),
            (Token::of(plain, b"k", 7), [(plain, b"k"), (NamespaceId(16), b"k")]),
            (
                Token::of_hashed(plain, b"12345678").unwrap(),
                [(plain, b"12345678a"), (plain, b"12345678b")],
            ),
        ]
        .map(|(token, keys)| {
            assert!(keys.iter().all(|(namespace, key)| token.is_of(*namespace, key, 7)));
            (token, keys.map(|(namespace, key)| KeyToken::new(token, namespace, key)))
        })
    }

    #[test]
    fn key_tokens_of_one_token_differ_and_stay_in_its_range() {
        for (token, keys) in twins() {
            assert_ne!(keys[0], keys[1]);
            assert!(keys.iter().all(|it| it.may_be_in(TokenRange { first: token, last: token })));
            let other = Token(token.0 ^ 1 << (u64::BITS - PARTITION_BITS_MAX));
            assert!(!keys.iter().any(|it| it.may_be_in(TokenRange { first: other, last: other })));
        }
    }
}
