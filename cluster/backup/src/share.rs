//! A *share* of a restore: one of several equal parts of the ring, which one process reads and writes.
//!
//! Invariant: the shares of a restore cover every token exactly once.

use annulus_engine::model::{Token, TokenRange};

/// A share consists of whole slices of a placement group. A slice can be divided evenly into stripes.
const SLICES: u64 = 1 << 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share {
    index: u16,
    pub(super) count: u16,
}

impl Share {
    pub(super) const ALL: Share = Share { index: 0, count: 1 };

    pub(super) fn new(index: u16, count: u16) -> Option<Share> {
        (index < count).then_some(Share { index, count })
    }

    /// Its part of a placement group.
    pub(super) fn of(self, group: TokenRange) -> TokenRange {
        let slice_size = (group.last.0 - group.first.0) / SLICES + 1;
        let offset = |index: u16| SLICES * u64::from(index) / u64::from(self.count) * slice_size;
        TokenRange {
            first: Token(group.first.0 + offset(self.index)),
            last: Token(group.first.0 + (offset(self.index + 1) - 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::NamespaceId;

    use super::*;
    use crate::reader::STRIPES;

    #[test]
    fn shares_cover_a_group_once_and_divide_into_stripes() {
        for group in [0, 1, 255].map(|id| NamespaceId(id).placement_group().range()) {
            for count in [1, 2, 5, 33, u16::MAX] {
                let shares = (0..count).map(|index| Share::new(index, count).unwrap().of(group));
                let shares = Vec::from_iter(shares);
                assert_eq!(
                    (shares[0].first, shares.last().unwrap().last),
                    (group.first, group.last)
                );
                assert!(shares.is_sorted_by(|a, b| a.last.0 + 1 == b.first.0));
                let size = |it: &TokenRange| it.last.0 - it.first.0 + 1;
                assert!(shares.iter().all(|it| size(it).is_multiple_of(STRIPES as u64)));
            }
        }
        assert_eq!(Share::new(0, 0), None);
    }
}
