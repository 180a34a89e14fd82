//! Protocol versions: each end sends those that it supports, and the greatest common one is used.
//!
//! Invariant: the versions that an end supports are contiguous. So a release that supports its own
//! version and the one before can replace either end first.

use std::fmt;

/// The versions that one end supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Versions {
    /// The oldest.
    pub lowest: u16,
    /// The newest.
    pub highest: u16,
}

impl Versions {
    /// The greatest version that both ends support.
    #[must_use]
    pub fn common(self, other: Versions) -> Option<u16> {
        let common = self.highest.min(other.highest);
        (common >= self.lowest.max(other.lowest)).then_some(common)
    }

    /// Whether this version is supported.
    #[must_use]
    pub fn include(self, version: u16) -> bool {
        (self.lowest..=self.highest).contains(&version)
    }

    /// These versions and the next one, as a later release supports them.
    #[must_use]
    pub fn and_next(self) -> Versions {
        Versions { highest: self.highest.saturating_add(1), ..self }
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lowest == self.highest {
            true => write!(f, "version {}", self.highest),
            false => write!(f, "versions {} to {}", self.lowest, self.highest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_picks_the_highest_common_version() {
        let of = |lowest, highest| Versions { lowest, highest };
        for (one, other, common) in [
            (of(1, 1), of(1, 1), Some(1)),
            (of(1, 2), of(1, 1), Some(1)),
            (of(1, 3), of(2, 4), Some(3)),
            (of(1, 9), of(4, 5), Some(5)),
            (of(1, 2), of(3, 4), None),
        ] {
            assert_eq!(one.common(other), common, "{one}, {other}");
            assert_eq!(other.common(one), common, "{one}, {other}");
            assert!(common.is_none_or(|it| one.include(it) && other.include(it)));
        }
        assert_eq!(of(1, 1).and_next(), of(1, 2));
    }
}
