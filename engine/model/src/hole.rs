//! Holes: the parts of a replica that damage has made unreadable.
//!
//! Invariant: outside its holes, and above their timestamps, a replica has every write in its seen-sets, or one that
//! replaced it.

use crate::{Timestamp, Token, TokenRange};

/// A range in which the seen-sets may claim writes whose records are unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hole {
    /// The first token.
    pub first: Token,
    /// The last token.
    pub last: Token,
    /// Later writes are not affected.
    pub newest: Timestamp,
}

impl Hole {
    /// A hole in this range.
    #[must_use]
    pub fn new(TokenRange { first, last }: TokenRange, newest: Timestamp) -> Hole {
        Hole { first, last, newest }
    }

    /// Its tokens.
    #[must_use]
    pub fn range(&self) -> TokenRange {
        TokenRange { first: self.first, last: self.last }
    }

    /// The timestamp up to which the writes of a token may be missing.
    #[must_use]
    pub fn newest_at(holes: &[Hole], token: Token) -> Option<Timestamp> {
        holes.iter().filter(|it| it.range().contains(token)).map(|it| it.newest).max()
    }

    /// The parts of the holes that lie in the range, in order.
    #[must_use]
    pub fn within(holes: &[Hole], range: TokenRange) -> Vec<Hole> {
        let clip = |hole: &Hole| Some(Hole::new(hole.range().intersection(&range)?, hole.newest));
        let mut found: Vec<Hole> = holes.iter().filter_map(clip).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}
