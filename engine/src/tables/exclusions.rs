//! The candidate tables whose filters a prefetch has checked, so that the read that follows need not check them again.
//!
//! Invariant: an entry stays true, because it belongs to one immutable [`TableSet`](super::TableSet) and contains the
//! whole token and its namespace. A filter that excludes the token of a group excludes all its items.

use std::cell::Cell;

use crate::model::{NamespaceId, Token};

/// The table has several entries for each key that is prefetched at once, and fills one page.
const BITS: u32 = 8;

/// For recent tokens, how many of their first candidates do not contain them. A token may replace an earlier one.
#[derive(Debug)]
pub(crate) struct Exclusions(Box<[Cell<(Token, NamespaceId, u32)>; 1 << BITS]>);

impl Exclusions {
    pub(super) fn new() -> Exclusions {
        Exclusions(Box::new([const { Cell::new((Token::MIN, NamespaceId(0), 0)) }; _]))
    }

    #[inline]
    pub(crate) fn set(&self, token: Token, namespace: NamespaceId, count: usize) {
        self.0[token.slot(BITS)].set((token, namespace, u32::try_from(count).unwrap_or(0)));
    }

    /// `None` unless the token was prefetched recently.
    #[inline]
    pub(crate) fn get(&self, token: Token, namespace: NamespaceId) -> Option<usize> {
        let (found, found_in, count) = self.0[token.slot(BITS)].get();
        (found == token && found_in == namespace).then_some(count as usize)
    }
}
