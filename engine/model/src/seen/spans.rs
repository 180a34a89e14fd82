//! Consecutive dots that one seen-set has and another lacks. A rebuild uses them to find the writes that may be lost.
//!
//! Invariant: [`Span::after`] is a lower bound, so no write of a span has a timestamp at or below it.

use super::{DIRECTORY_MIN, SeenSet};
use crate::{OriginId, Timestamp};

/// Consecutive dots of one origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The node that has issued them.
    pub origin: OriginId,
    /// The lowest sequence.
    pub first: u64,
    /// The highest sequence.
    pub last: u64,
    /// Their writes have later timestamps.
    pub after: Timestamp,
}

impl Span {
    /// The dots that `wanted` has and `seen` lacks, in ascending order.
    pub fn lacked<'a>(seen: &'a SeenSet, wanted: &'a SeenSet) -> impl Iterator<Item = Span> + 'a {
        wanted.iter().flat_map(|(origin, wanted)| {
            let seen = seen.of(origin);
            seen.lacked_runs(wanted).map(move |(first, last)| {
                let (end, stamp) = seen.end_before(first);
                let after = if last - end < DIRECTORY_MIN { stamp } else { Timestamp::ZERO };
                Span { origin, first, last, after }
            })
        })
    }

    /// Whether `seen` contains all of these dots.
    #[must_use]
    pub fn is_within(&self, seen: &SeenSet) -> bool {
        self.run_reaching(seen, self.first).is_some_and(|end| end >= self.last)
    }

    /// Whether `seen` contains any of these dots.
    #[must_use]
    pub fn overlaps(&self, seen: &SeenSet) -> bool {
        self.run_reaching(seen, self.last).is_some_and(|end| end >= self.first)
    }

    /// Adds sequences without writes. The origin's next write must also be later than [`Span::after`].
    pub fn add_to(&self, seen: &mut SeenSet) {
        if let Some(at) = seen.position_or_insert(self.origin) {
            seen.origins[at].1.add_run(self.first, self.last, self.after);
        }
    }

    /// The end of the last run that begins at or below a sequence.
    fn run_reaching(&self, seen: &SeenSet, sequence: u64) -> Option<u64> {
        let (end, _) = seen.of(self.origin).end_before(sequence.saturating_add(1));
        (end > 0).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Dot;

    fn set(bits: u16) -> SeenSet {
        let mut seen = SeenSet::new();
        for sequence in (1..=16).filter(|it| bits >> (it - 1) & 1 == 1) {
            seen.see(Dot { origin: OriginId(1), sequence }, Timestamp(10 * sequence));
        }
        seen
    }

    proptest! {
        #[test]
        fn spans_match_their_dots(seen: u16, wanted: u16, other: u16) {
            let (mut found, mut filled) = (0, set(seen));
            for span in Span::lacked(&set(seen), &set(wanted)) {
                let bits: u16 = (span.first..=span.last).map(|it| 1 << (it - 1)).sum();
                prop_assert!(span.after < Timestamp(10 * span.first));
                prop_assert_eq!(span.is_within(&set(other)), bits & !other == 0);
                prop_assert_eq!(span.overlaps(&set(other)), bits & other != 0);
                span.add_to(&mut filled);
                found |= bits;
            }
            prop_assert_eq!(found, wanted & !seen);
            prop_assert!(filled.is_same(&set(seen | wanted)));
        }
    }
}
