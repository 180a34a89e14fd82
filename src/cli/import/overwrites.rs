//! Finds the lines of a file that overwrite an earlier line with the same key.
//!
//! Invariant: every line is checked, however far apart the two are. The [`Sorter`] bounds the memory.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::RandomState;

use crate::cli::import::Numbering;
use crate::cli::import::sorter::{Sorter, SpillError, fingerprint};
use crate::cli::lines::Line;

/// Number of pairs of lines that the warning lists.
const EXAMPLES_MAX: usize = 5;

/// The keys of all lines so far.
pub(super) struct OverwriteDetector {
    hasher: RandomState,
    /// The fingerprint of a key, and the number of its line.
    lines: Sorter<3>,
}

impl OverwriteDetector {
    pub(super) fn new() -> OverwriteDetector {
        OverwriteDetector { hasher: RandomState::new(), lines: Sorter::new() }
    }

    /// Adds a line whose key includes its item.
    pub(super) fn add(&mut self, number: u64, line: &Line) {
        let [high, low] = fingerprint(&self.hasher, (&line.key, line.is_hashed));
        self.lines.push([high, low, number]);
    }

    pub(super) fn finish(self, numbering: Numbering) -> Result<Overwrites, SpillError> {
        let mut found = Overwrites { count: 0, numbering, examples: BTreeSet::new() };
        let mut previous = None;
        self.lines.drain(|[high, low, number]| {
            if let Some((key, earlier)) = previous.replace(([high, low], number))
                && key == [high, low]
            {
                found.count += 1;
                found.examples.insert((number, earlier));
                if found.examples.len() > EXAMPLES_MAX {
                    found.examples.pop_last();
                }
            }
        })?;
        Ok(found)
    }
}

/// The lines that a later line has overwritten.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Overwrites {
    pub(super) count: u64,
    numbering: Numbering,
    /// The first overwriting lines, each with the line that it overwrites.
    examples: BTreeSet<(u64, u64)>,
}

impl fmt::Display for Overwrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = if self.count == 1 { "row is" } else { "rows are" };
        write!(f, "{} {rows} overwritten by a later row with a duplicate key (", self.count)?;
        let unit = self.numbering.unit();
        for (at, (later, earlier)) in self.examples.iter().enumerate() {
            write!(f, "{}{unit} {earlier} by {unit} {later}", if at > 0 { ", " } else { "" })?;
        }
        let more = if self.count > self.examples.len() as u64 { ", ..." } else { "" };
        write!(f, "{more}); to keep every row, give each a unique key, or a unique key and item")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_keys_are_counted_and_the_first_are_listed() {
        let mut detector = OverwriteDetector::new();
        let line = |key: u64| Line::pair(key.to_le_bytes().into(), Vec::new());
        (1..=30).for_each(|number| detector.add(number, &line(number % 10)));
        detector.add(31, &Line { is_hashed: true, ..line(1) });
        let found = detector.finish(Numbering::Lines).unwrap();
        assert_eq!((found.count, found.examples.len()), (20, EXAMPLES_MAX));
        assert!(found.to_string().contains("(line 1 by line 11, line 2 by line 12, "), "{found}");
    }
}
