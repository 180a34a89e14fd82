//! The candidate tables whose filters a prefetch has checked, so that the read that follows need not check them again.
//!
//! Invariant: an entry stays true, because it belongs to one immutable [`TableSet`](super::TableSet) and contains the
//! whole token. A filter that excludes the token of a group excludes all its items.

use std::cell::Cell;

use crate::model::Token;

/// The table has several entries for each key that is prefetched at once, and fills one page.
const BITS: u32 = 8;

/// For recent tokens, how many of their first candidates do not contain them. A token may replace an earlier one.
#[derive(Debug)]
pub(crate) struct Exclusions(Box<[Cell<(Token, usize)>; 1 << BITS]>);

impl Exclusions {
    pub(super) fn new() -> Exclusions {
        Exclusions(Box::new([const { Cell::new((Token::MIN, 0)) }; _]))
    }

    #[inline]
    pub(crate) fn set(&self, token: Token, count: usize) {
        self.0[token.slot(BITS)].set((token, count));
    }

    /// `None` unless the token was prefetched recently.
    #[inline]
    pub(crate) fn get(&self, token: Token) -> Option<usize> {
        let (found, count) = self.0[token.slot(BITS)].get();
        (found == token).then_some(count)
    }
}
