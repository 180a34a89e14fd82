//! What the entries of a table's filter are derived from. It is part of the table format.
//!
//! Invariant: the writer, the rebuild and every probe derive entries here, with the scheme of the table's own footer.

use super::format::{FORMAT_VERSION_NAMESPACES, Footer};
use crate::model::{NamespaceId, Token};

/// Odd, so that different namespaces give different entries: the fraction of the square root of 5.
const NAMESPACE_MIX: u64 = 0x3C6E_F372_FE94_F82B;

/// How a table's filter distinguishes keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilterScheme {
    /// Equal keys of different namespaces share an entry.
    Keys,
    /// From table version 4.
    KeysOfNamespaces,
}

impl FilterScheme {
    pub(super) fn of(footer: &Footer) -> FilterScheme {
        match footer.version {
            FORMAT_VERSION_NAMESPACES.. => FilterScheme::KeysOfNamespaces,
            _ => FilterScheme::Keys,
        }
    }

    /// The entry of a key, given its [`Token::for_key`], or of a group of items, given its token.
    #[inline]
    pub(super) fn entry(self, token: Token, namespace: NamespaceId) -> Token {
        match self {
            FilterScheme::Keys => token,
            FilterScheme::KeysOfNamespaces => {
                Token(token.0 ^ u64::from(namespace.0).wrapping_mul(NAMESPACE_MIX))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_fixed_by_the_format() {
        let entry = |version| {
            let scheme = FilterScheme::of(&Footer { version, ..bytemuck::Zeroable::zeroed() });
            scheme.entry(Token(0xFF), NamespaceId(5)).0
        };
        assert_eq!(entry(3), 0xFF);
        assert_eq!(entry(4), 0x2E2AC13EF8E8D828);
    }
}
